"""Synthetic regression and classification problems, generated as in the code of the DADAO paper."""

from __future__ import annotations

import numpy as np

from decentral._internal.calls import within_call
from decentral._internal.placement import on_host
from decentral._internal.progress import tracked
from decentral.errors import check_integer, checks_keywords
from decentral.problem.base import Initial
from decentral.problem.checks import check_dtype, check_memory, random_generator, scikit_datasets
from decentral.problem.finite_sum import FiniteSum
from decentral.problem.linear import least_squares_from_arrays, logistic_from_arrays


@checks_keywords
@within_call()
@on_host()
def least_squares(
    n: int,
    *,
    samples_per_worker: int = 100,
    d: int = 2,
    l1: float = 0.0,
    batch_size: int | None = None,
    seed: int = 0,
    dtype: str | None = None,
    initial: Initial | np.ndarray = "per_worker",
) -> FiniteSum:
    """Create a least-squares problem in which each worker has an independent random task.

    For each worker, the samples are generated with scikit-learn's ``make_regression`` and
    ``noise=10``. The worker's targets are then multiplied by one draw from U(0.01, 5). This follows
    the code of the algorithm DADAO (https://github.com/AdelNabli/DADAO, commit eed1ed1). The data
    of worker ``i`` depend only on ``seed``, ``i``, ``samples_per_worker`` and ``d``.

    See :func:`least_squares_from_arrays` for the objective and its strong convexity and
    smoothness constants.

    Args:
        n: The number of workers.
        samples_per_worker: The number of samples of each worker.
        d: The number of features, which is also the number of parameters.
        l1: The coefficient of a further term ``l1 ||x||_1``, which needs an algorithm with a
            :class:`Proximal` step.
        batch_size: The number of samples per gradient, drawn with replacement. None
            gives full gradients.
        seed: The seed from which the data are generated.
        dtype: ``"float32"`` or ``"float64"``. The default follows JAX's x64 mode, and is
            ``"float64"`` in a spec. Without a choice, a sent value counts as four bytes.
        initial: The initial parameters: ``"per_worker"`` (one N(0, I) draw per worker, as in
            DADAO's code), ``"common"`` (one draw for all), ``"zeros"``, or an array ``(d,)``.

    Returns:
        A convex problem. It also supports algorithms that solve the dual problem, such as MSDA.

    Raises:
        InvalidInput: An argument is out of range, or the data do not fit in memory.
        MissingExtra: scikit-learn is not installed.

    Example:
        >>> import decentral
        >>> problem = decentral.problem.least_squares(
        ...     n=4, samples_per_worker=50, d=3, dtype="float32"
        ... )
        >>> problem.shards["samples"]["features"].shape
        (4, 50, 3)
        >>> 0 < problem.mu < problem.L
        True
    """
    features, targets = _arrays(n, samples_per_worker, d, dtype)
    for worker in tracked(range(n), "data", n):
        rng = _random_state(seed, "least squares", worker)
        features[worker], response = scikit_datasets().make_regression(
            samples_per_worker, d, noise=10, random_state=rng
        )
        targets[worker] = rng.uniform(0.01, 5) * response
    return least_squares_from_arrays(
        features, targets, l1=l1, batch_size=batch_size, dtype=dtype, initial=initial
    )


@checks_keywords
@within_call()
@on_host()
def logistic(
    n: int,
    *,
    samples_per_worker: int = 100,
    d: int = 2,
    l2: float = 1.0,
    l1: float = 0.0,
    batch_size: int | None = None,
    seed: int = 0,
    dtype: str | None = None,
    initial: Initial | np.ndarray = "per_worker",
) -> FiniteSum:
    """Create a logistic regression in which each worker has an independent random task.

    For each worker, the samples are generated with scikit-learn's ``make_classification``, with the
    labels -1 and 1 and without redundant features. Each class consists of two clusters, or of one
    cluster if ``d = 1``. The data of worker ``i`` depend only on ``seed``, ``i``,
    ``samples_per_worker`` and ``d``.

    This way of generating the data follows the code of the algorithm
    DADAO (https://github.com/AdelNabli/DADAO).

    See :func:`logistic_from_arrays` for the objective and its smoothness constant.

    Args:
        n: The number of workers.
        samples_per_worker: The number of samples of each worker.
        d: The number of features, which is also the number of parameters.
        l2: The nonnegative coefficient of the regularizer ``(l2 / 2) ||x||^2``.
            DADAO's code uses 1.
        l1: The coefficient of a further term ``l1 ||x||_1``, which needs an algorithm with a
            :class:`Proximal` step.
        batch_size: The number of samples per gradient, drawn with replacement. None
            gives full gradients.
        seed: The seed from which the data are generated.
        dtype: ``"float32"`` or ``"float64"``. The default follows JAX's x64 mode, and is
            ``"float64"`` in a spec. Without a choice, a sent value counts as four bytes.
        initial: The initial parameters: ``"per_worker"`` (one N(0, I) draw per worker, as in
            DADAO's code), ``"common"`` (one draw for all), ``"zeros"``, or an array ``(d,)``.

    Returns:
        A convex problem whose strong convexity constant ``mu`` equals ``l2``.

    Raises:
        InvalidInput: An argument is out of range, or the data do not fit in memory.
        MissingExtra: scikit-learn is not installed.

    Example:
        >>> import decentral
        >>> problem = decentral.problem.logistic(n=4, d=5, l2=0.1, batch_size=10, dtype="float32")
        >>> problem.mu, problem.is_stochastic, problem.samples_per_epoch
        (0.1, True, 400)
    """
    features, labels = _arrays(n, samples_per_worker, d, dtype)
    small = {"n_informative": 1, "n_clusters_per_class": 1} if d == 1 else {}
    for worker in tracked(range(n), "data", n):
        rng = _random_state(seed, "logistic", worker)
        features[worker], classes = scikit_datasets().make_classification(
            samples_per_worker, d, n_redundant=0, random_state=rng, **small
        )
        labels[worker] = 2 * classes - 1
    return logistic_from_arrays(
        features, labels, l2=l2, l1=l1, batch_size=batch_size, dtype=dtype, initial=initial
    )


def _arrays(n: int, m: int, d: int, dtype: str | None) -> tuple[np.ndarray, np.ndarray]:
    value_bytes = check_dtype(dtype).itemsize
    for name, value in (("n", n), ("samples_per_worker", m), ("d", d)):
        check_integer(f"problem.{name}", value)
    check_memory(
        "problem.n * problem.samples_per_worker * problem.d",
        n * m * d,
        2 * n * m * (d + 1) * value_bytes,
        "Use fewer workers, fewer samples or float32.",
    )
    return np.empty((n, m, d), dtype), np.empty((n, m), dtype)


def _random_state(seed: int, purpose: str, worker: int) -> np.random.RandomState:
    """Return the generator of one worker's synthetic data, in the form scikit-learn needs."""
    return np.random.RandomState(random_generator(seed, purpose, worker).bit_generator)
