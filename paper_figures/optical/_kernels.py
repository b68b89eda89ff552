"""The limit of optical random features in closed form: the kernel of |h.x|^2, its variance, and
exact kernel ridge regression.

The inputs are real, and the rows h have independent circular complex Gaussian entries with E|h_i|^2
= 1. (A real h would double the term (x.y)^2.) A feature map with m rows approximates its kernel by
a mean over the rows, so its squared error is the variance divided by m. Ridge regression on the
features therefore approaches exact kernel ridge regression. Everything is computed in
NumPy with float64.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike

from decentral.errors import InvalidInput, check_number


def optical_kernel(x: ArrayLike, y: ArrayLike | None = None) -> np.ndarray:
    """Return the exact optical kernel k(x, y) = E[|h.x|^2 |h.y|^2] = |x|^2 |y|^2 + (x.y)^2 (Ohana
    et al., ICASSP 2020).

    Args:
        x: The first inputs, shape ``(a, n)``.
        y: The second inputs, shape ``(b, n)``. The default is ``x``.

    Returns:
        The kernel matrix, shape ``(a, b)``.
    """
    inner, squares = _products(x, y)
    return squares + inner**2


def feature_variance(x: ArrayLike, y: ArrayLike | None = None) -> np.ndarray:
    """Return the variance of |h.x|^2 |h.y|^2 for one random row h, shape ``(a, b)``.

    The arguments are those of :func:`optical_kernel`. By our derivation, the variance is (3 + 14
    c + 3 c^2) |x|^4 |y|^4, where c is the squared cosine of x and y. A kernel entry estimated from
    m features thus has a relative error of 1.73 / sqrt(m) for orthogonal inputs and of 2.24 /
    sqrt(m) for equal inputs.
    """
    inner, squares = _products(x, y)
    return 3 * squares**2 + 14 * squares * inner**2 + 3 * inner**4


def _products(x: ArrayLike, y: ArrayLike | None) -> tuple[np.ndarray, np.ndarray]:
    """Return x.y and |x|^2 |y|^2 for all pairs of inputs, each of shape ``(a, b)``."""
    x = np.asarray(x, float)
    y = x if y is None else np.asarray(y, float)
    if x.ndim != 2 or y.ndim != 2 or x.shape[1] != y.shape[1]:
        raise InvalidInput("x, y", (x.shape, y.shape), "shapes (a, n) and (b, n)")
    return x @ y.T, np.outer(np.square(x).sum(1), np.square(y).sum(1))


def kernel_ridge(
    kernel: ArrayLike, labels: ArrayLike, test_kernel: ArrayLike, alphas: Sequence[float]
) -> np.ndarray:
    """Predict labels by exact kernel ridge regression, which is the limit of ridge regression on
    random features.

    This is the dual form of scikit-learn's ``RidgeClassifierCV``. With ``kernel = F F^T``, it makes
    the same predictions as that class does from the features F.

    Args:
        kernel: The kernel matrix of the training samples, shape ``(samples, samples)``.
        labels: The training labels, shape ``(samples,)``. They must be sortable and contain at
            least two classes.
        test_kernel: The kernel between the test and training samples, shape ``(tests, samples)``.
        alphas: The positive candidate penalties. The one with the smallest squared leave-one-out
            residuals is used.

    Returns:
        The predicted labels, shape ``(tests,)``.
    """
    own, tests = np.asarray(kernel, float), np.asarray(test_kernel, float)
    classes, of = np.unique(labels, return_inverse=True)
    if len(classes) < 2:
        raise InvalidInput("labels", classes.tolist(), "at least two classes")
    targets = np.where(of[:, None] == np.arange(len(classes)), 1.0, -1.0)
    level, rows, mean = targets.mean(axis=0), own.mean(axis=0), own.mean()
    # Center the kernels on the training mean of the features, so that the intercept
    # is not penalized.
    tests = tests - tests.mean(axis=1, keepdims=True) - rows + mean
    values, vectors = np.linalg.eigh(own - rows[:, None] - rows + mean)
    along, fits = vectors.T @ (targets - level), []
    for alpha in alphas:
        inverse = 1 / (np.maximum(values, 0) + check_number("alpha", alpha, above=True))
        dual = vectors @ (inverse[:, None] * along)
        # Dividing a sample's dual coefficient by this value gives its leave-one-out residual.
        free = vectors**2 @ inverse - 1 / (alpha * len(own))
        fits.append((float(np.sum((dual / free[:, None]) ** 2)), dual))
    _, dual = min(fits, key=lambda fit: fit[0])
    return classes[np.argmax(tests @ dual + level, axis=1)]
