"""What optical random features converge to, in closed form: the kernel of |h.x|^2, its variance, and exact kernel ridge.

All for rows h of independent circular complex Gaussian entries with E|h_i|^2 = 1, real inputs, in NumPy's float64. A random
feature map of m rows approximates its kernel by a mean over rows, so it errs by its variance / m: the features can come close
to exact kernel ridge regression, and not beyond what the kernel can do. (A real h would double the term (x.y)^2.)
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike

from decentral.errors import InvalidInput, check_number


def optical_kernel(x: ArrayLike, y: ArrayLike | None = None) -> np.ndarray:
    """k(x, y) = E[|h.x|^2 |h.y|^2] = |x|^2 |y|^2 + (x.y)^2, exact (Ohana et al., ICASSP 2020).

    Args:
        x: ``(a, n)``.
        y: ``(b, n)``; None: x.

    Returns:
        ``(a, b)``.
    """
    inner, squares = _products(x, y)
    return squares + inner**2


def feature_variance(x: ArrayLike, y: ArrayLike | None = None) -> np.ndarray:
    """Variance of one row's |h.x|^2 |h.y|^2 around the kernel, ``(a, b)``; arguments as of :func:`optical_kernel`.

    (3 + 14 c + 3 c^2) |x|^4 |y|^4 with c the squared cosine (derived). So an entry of the kernel from m features is off by
    1.73 / sqrt(m) of itself for orthogonal inputs, and by 2.24 / sqrt(m) for equal ones.
    """
    inner, squares = _products(x, y)
    return 3 * squares**2 + 14 * squares * inner**2 + 3 * inner**4


def _products(x: ArrayLike, y: ArrayLike | None) -> tuple[np.ndarray, np.ndarray]:
    """x.y and |x|^2 |y|^2, each ``(a, b)``."""
    x = np.asarray(x, float)
    y = x if y is None else np.asarray(y, float)
    if x.ndim != 2 or y.ndim != 2 or x.shape[1] != y.shape[1]:
        raise InvalidInput("x, y", (x.shape, y.shape), "shapes (a, n) and (b, n)")
    return x @ y.T, np.outer(np.square(x).sum(1), np.square(y).sum(1))


def kernel_ridge(
    kernel: ArrayLike, labels: ArrayLike, test_kernel: ArrayLike, alphas: Sequence[float]
) -> np.ndarray:
    """Labels that exact kernel ridge regression predicts: what features with this kernel converge to.

    The dual of scikit-learn's ``RidgeClassifierCV``: with ``kernel = F F^T`` it predicts what that class does from features F.

    Args:
        kernel: ``(samples, samples)`` of the training samples.
        labels: ``(samples,)``, any values that sort, at least two different ones.
        test_kernel: ``(tests, samples)``, of test samples with training samples.
        alphas: penalties above 0; the one of the least squared leave-one-out residuals counts.

    Returns:
        ``(tests,)``.
    """
    own, tests = np.asarray(kernel, float), np.asarray(test_kernel, float)
    classes, of = np.unique(labels, return_inverse=True)
    if len(classes) < 2:
        raise InvalidInput("labels", classes.tolist(), "at least two classes")
    targets = np.where(of[:, None] == np.arange(len(classes)), 1.0, -1.0)
    level, rows, mean = targets.mean(axis=0), own.mean(axis=0), own.mean()
    # Of features without their training mean: the intercept is free.
    tests = tests - tests.mean(axis=1, keepdims=True) - rows + mean
    values, vectors = np.linalg.eigh(own - rows[:, None] - rows + mean)
    along, fits = vectors.T @ (targets - level), []
    for alpha in alphas:
        inverse = 1 / (np.maximum(values, 0) + check_number("alpha", alpha, above=True))
        dual = vectors @ (inverse[:, None] * along)
        free = vectors**2 @ inverse - 1 / (
            alpha * len(own)
        )  # what a sample's own residual is divided by when it is left out
        fits.append((float(np.sum((dual / free[:, None]) ** 2)), dual))
    _, dual = min(fits, key=lambda fit: fit[0])
    return classes[np.argmax(tests @ dual + level, axis=1)]
