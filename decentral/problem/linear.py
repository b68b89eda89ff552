"""Least squares, logistic regression and softmax regression on the user's arrays."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.typing import DTypeLike

from decentral._internal.arrays import precise_matmul
from decentral._internal.calls import within_call
from decentral._internal.placement import on_host
from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict, InvalidInput, check_number, checks_keywords
from decentral.problem.base import Weighting, starting_point
from decentral.problem.checks import check_dtype
from decentral.problem.conversion import as_array, is_a, leading_shape, with_same_column_order
from decentral.problem.finite_sum import FiniteSum, data_fields, named_scores, present

Arrays = np.ndarray | list


@jax.custom_jvp
def logistic_of(margin: jax.Array) -> jax.Array:
    """Return the logistic loss ``log(1 + exp(-margin))``.

    Its derivative rule needs one exponential instead of three.
    """
    odds = jnp.exp(-jnp.abs(margin))
    # XLA does not vectorize the logarithm in float64, so this sums the series of log(1 + odds) = 2
    # artanh(ratio). The ratio is at most 1/3, for which 16 terms are exact to rounding.
    ratio = odds / (2 + odds)
    series = 0.0
    for power in range(31, 0, -2):
        series = 2 / power + ratio**2 * series
    return jnp.maximum(-margin, 0.0) + ratio * series


@logistic_of.defjvp
def _logistic_of_jvp(primals: tuple, tangents: tuple) -> tuple[jax.Array, jax.Array]:
    (margin,) = primals
    (tangent,) = tangents
    return logistic_of(margin), -jax.nn.sigmoid(-margin) * tangent


def squared_residual(params: jax.Array, sample: PyTree) -> jax.Array:
    """Return one sample's squared error, without a factor 1/2 as in DADAO's code."""
    return jnp.square(precise_matmul(sample["features"], params) - sample["target"])


def least_squares_dual(dual: jax.Array, shard: PyTree) -> jax.Array:
    """Return the gradient of the conjugate of a worker's least-squares objective at ``dual``.

    For the worker's feature matrix ``D`` and targets ``b`` with ``m`` samples, this is the
    minimizer of ``(1/m) ||D x - b||^2 - <dual, x>``. It is found by
    solving ``(2/m) D^T D x = dual + (2/m) D^T b``.
    """
    features = shard["samples"]["features"]
    target = shard["samples"]["target"]
    weighted = features.T * (
        2.0 * present(target, shard["count"]) / shard["count"].astype(features.dtype)
    )
    return jnp.linalg.solve(
        precise_matmul(weighted, features), dual + precise_matmul(weighted, target)
    )


def logistic_loss(params: jax.Array, sample: PyTree, l2: float) -> jax.Array:
    """Return the L2-regularized logistic loss of one sample.

    For parameters ``x``, features ``a`` and label ``b`` (-1 or 1), it
    is ``log(1 + exp(-b a . x)) + (l2/2) ||x||^2``.
    """
    margin = sample["target"] * precise_matmul(sample["features"], params)
    return logistic_of(margin) + 0.5 * l2 * jnp.vdot(params, params, precision="highest")


def logistic_accuracy(params: jax.Array, sample: PyTree) -> jax.Array:
    """Return whether a linear classifier predicts the label (-1 or 1) of one sample correctly."""
    return sample["target"] * precise_matmul(sample["features"], params) > 0


def softmax_loss(params: jax.Array, sample: PyTree, l2: float) -> jax.Array:
    """Return one sample's softmax cross-entropy plus ``(l2/2) ||params||^2``.

    ``params`` has the shape ``(d, classes)``.
    """
    scores = precise_matmul(sample["features"], params)
    return cross_entropy(scores, sample["target"]) + 0.5 * l2 * jnp.vdot(
        params, params, precision="highest"
    )


def softmax_accuracy(params: jax.Array, sample: PyTree) -> jax.Array:
    """Return the fraction of one sample's labels that are predicted correctly."""
    return jnp.mean(accuracy(precise_matmul(sample["features"], params), sample["target"]))


@within_call()
@on_host()
def least_squares_from_arrays(features: Arrays, targets: Arrays, **options: Any) -> FiniteSum:
    """Create a least-squares problem from each worker's features and targets.

    Worker ``i`` has ``m_i`` samples with ``d`` features each. They form the rows of the matrix
    ``D_i``, and their targets form the vector ``b_i``. The worker's objective is
    ``f_i(x) = (1/m_i) ||D_i x - b_i||^2``, without a factor 1/2.

    The strong convexity constant is ``mu = min_i (2/m_i) lambda_min(D_i^T D_i)``, which is 0 if
    some ``m_i < d``. The smoothness constant is ``L = max_i (2/m_i) lambda_max(D_i^T D_i)``. Both
    are computed as in the code of the algorithm DADAO (https://github.com/AdelNabli/DADAO,
    commit eed1ed1).

    Args:
        features: The matrices ``D_i``, as an array ``(n, m, d)`` or a list of ``n``
            arrays ``(m_i, d)``.
        targets: The vectors ``b_i``, as an array ``(n, m)`` or a list of ``n`` arrays ``(m_i,)``.
        **options: Further settings, such as ``batch_size``, ``validation`` and ``dtype``.
            See :func:`logistic_from_arrays`.

    Returns:
        A convex problem with parameters of shape ``(d,)``. It also supports algorithms that solve
        the dual problem, such as MSDA.

    Raises:
        InvalidInput: The shapes do not match, a value is not finite, or a worker has no samples.
    """
    options.setdefault("name", "least_squares")
    problem = linear_model(features, targets, squared_residual, None, 2.0, 0.0, **options)
    return dataclasses.replace(problem, dual=least_squares_dual)


@within_call()
@on_host()
def logistic_from_arrays(
    features: Arrays, labels: Arrays, *, l2: float = 1.0, **options: Any
) -> FiniteSum:
    """Create an L2-regularized logistic regression problem from each worker's features and labels.

    Worker ``i`` has ``m_i`` samples, with the feature vectors ``a_ij`` and the labels ``b_ij``. The
    feature vectors form the rows of the matrix ``D_i``. The worker's objective
    is ``f_i(x) = (1/m_i) sum_j log(1 + exp(-b_ij a_ij . x)) + (l2/2) ||x||^2``.

    The strong convexity constant is ``mu = l2``, and the smoothness constant is
    ``L = max_i lambda_max(D_i^T D_i) / (4 m_i) + l2``.

    If you compare with the published code of the algorithm DADAO, note that it computes ``L``
    differently. It omits ``l2``, and uses the mean of ``||a_ij||^2`` instead of the
    largest eigenvalue.

    Args:
        features: The matrices ``D_i``, as an array ``(n, m, d)`` or a list of ``n``
            arrays ``(m_i, d)``.
        labels: The labels -1 or 1, as an array ``(n, m)`` or a list of ``n`` arrays ``(m_i,)``.
        l2: The nonnegative regularization coefficient.
        **options: Further settings:

            - ``l1``, ``batch_size``, ``weights`` and ``name`` are described
              in :func:`from_sample_loss`.
            - ``validation`` and ``test`` are pairs ``(features, labels)`` of held-out samples.
            - ``dtype`` is ``"float32"`` or ``"float64"``. The default is ``"float64"``, which
              needs JAX's x64 mode.
            - ``initial`` gives the initial parameters: ``"zeros"`` (the default), ``"common"`` (one
              N(0, I) draw), ``"per_worker"`` (one draw per worker), or an array.

    Returns:
        A convex problem with parameters ``(d,)``.

    Raises:
        InvalidInput: A label is not -1 or 1, the shapes do not match, a value is not finite, or a
            worker has no samples.
    """
    for part in labels if isinstance(labels, list) else [labels]:
        if not np.isin(part, (-1, 1)).all():
            raise InvalidInput(
                "labels",
                np.unique(part)[:5].tolist(),
                "only the labels -1 and 1, for logistic regression",
            )
    l2 = check_number("problem.l2", l2)
    loss = partial(logistic_loss, l2=l2)
    options.setdefault("name", "logistic")
    return linear_model(features, labels, loss, logistic_accuracy, 0.25, l2, **options)


@within_call()
@on_host()
def softmax_from_arrays(
    features: Arrays, labels: Arrays, *, classes: int, l2: float = 1e-3, **options: Any
) -> FiniteSum:
    """Create an L2-regularized softmax regression problem from each worker's features and labels.

    Worker ``i`` has ``m_i`` samples, with the feature vectors ``a_ij`` and the labels ``b_ij``. The
    feature vectors form the rows of the matrix ``D_i``. For the parameter matrix ``X``, the
    worker's objective is ``f_i(X) = (1/m_i) sum_j [logsumexp(X^T a_ij) - (X^T a_ij)[b_ij]] +
    (l2/2) ||X||_F^2``.

    The strong convexity constant is ``mu = l2``. The smoothness constant is
    ``L = max_i lambda_max(D_i^T D_i) / (2 m_i) + l2``, because the eigenvalues of the Hessian of
    logsumexp are at most 1/2 (Boehning 1992).

    Args:
        features: The matrices ``D_i``, as an array ``(n, m, d)`` or a list of ``n``
            arrays ``(m_i, d)``.
        labels: The class indices from 0 to ``classes - 1``, as an array ``(n, m)`` or a list of
            ``n`` arrays ``(m_i,)``.
        classes: The number of classes.
        l2: The nonnegative regularization coefficient. If it is 0, the minimizer is not unique and
            ``optimum`` is None.
        **options: Further settings, such as ``batch_size``, ``validation`` and ``dtype``.
            See :func:`logistic_from_arrays`.

    Returns:
        A convex problem with parameters ``X`` of shape ``(d, classes)``.

    Raises:
        InvalidInput: A label is out of range, the shapes do not match, a value is not finite, or a
            worker has no samples.
    """
    for part in labels if isinstance(labels, list) else [labels]:
        if np.asarray(part).dtype.kind not in "iu" or np.min(part) < 0 or np.max(part) >= classes:
            raise InvalidInput(
                "labels", np.unique(part)[:20].tolist(), f"integers from 0 to {classes - 1}"
            )
    l2 = check_number("problem.l2", l2)
    loss = partial(softmax_loss, l2=l2)
    options.setdefault("name", "softmax")
    return linear_model(
        features, labels, loss, softmax_accuracy, 0.5, l2, columns=classes, **options
    )


@checks_keywords
def linear_model(
    features: Arrays,
    targets: Arrays,
    loss: Callable,
    accuracy: Callable | None,
    curvature: float,
    l2: float,
    *,
    name: str,
    columns: int | None = None,
    l1: float = 0.0,
    batch_size: int | None = None,
    weights: Weighting = "workers",
    validation: Any = None,
    test: Any = None,
    dtype: DTypeLike | None = None,
    initial: str | np.ndarray = "zeros",
) -> FiniteSum:
    """Create the finite-sum problem of a linear model.

    ``curvature`` bounds the second derivative of the loss with respect to the prediction, and is
    exact for least squares. ``columns`` is the number of classes in softmax regression.

    ``features`` is an array ``(workers, samples, d)``, or a list with one matrix per worker.
    ``loss`` already includes the penalty ``l2``, which is needed here only for the constants.
    """
    has_default_dtype = dtype is None
    dtype = check_dtype(dtype)
    has_classes = columns is not None

    def as_samples(inputs: npt.ArrayLike, outputs: npt.ArrayLike) -> dict[str, np.ndarray]:
        inputs = as_array("features", inputs)
        outputs = as_array("targets", outputs)
        return {
            "features": np.asarray(inputs, dtype),
            "target": np.asarray(outputs, np.int32 if has_classes else dtype),
        }

    if isinstance(features, tuple) and any(is_a(part, "DataFrame") for part in features):
        features, targets = list(features), list(targets)
    held_out = [None if pair is None else tuple(pair) for pair in (validation, test)]
    (features, targets), validation, test = with_same_column_order((features, targets), *held_out)
    if isinstance(features, list):
        _check_one_matrix_per_worker(features, targets)
        data = [
            as_samples(inputs, outputs) for inputs, outputs in zip(features, targets, strict=True)
        ]
        features = [worker["features"] for worker in data]
    else:
        data = as_samples(features, targets)
        features = data["features"]
    validation = None if validation is None else as_samples(*validation)
    test = None if test is None else as_samples(*test)
    fields = data_fields(data, validation, test, dtype, batch_size, weights, "replacement")
    shards = fields["shards"]
    if shards["samples"]["features"].ndim != 3 or shards["samples"]["target"].ndim != 2:
        shapes = {k: leaf.shape for k, leaf in shards["samples"].items()}
        raise InvalidInput(
            "features, targets",
            shapes,
            "shapes (n, m, d) and (n, m), for n workers with m samples of d features",
        )
    d = shards["samples"]["features"].shape[-1]
    start, initial_per_worker = starting_point(
        initial, (d, columns) if has_classes else (d,), dtype
    )

    def constants() -> tuple[Any, Any]:
        """Return the strong convexity constant mu and the smoothness constant L."""
        # Use the host arrays, because a closure over the shards would keep them in device memory.
        min_eigenvalue, max_eigenvalue = gram_eigenvalues(features)
        # Only a quadratic loss contributes to mu. The curvature of the classification losses
        # vanishes for large margins.
        is_least_squares = accuracy is None
        convexity = curvature * min_eigenvalue if is_least_squares else 0.0
        return convexity + l2, curvature * max_eigenvalue + l2

    return FiniteSum(
        **fields,
        name=name,
        has_default_dtype=has_default_dtype,
        sample_loss=loss,
        start=start,
        initial_per_worker=initial_per_worker,
        sample_scores=named_scores(accuracy),
        constants=constants,
        convex=True,
        l1=l1,
    )


def _check_one_matrix_per_worker(features: list, targets: Arrays) -> None:
    if len(features) != len(targets):
        raise Conflict(
            "targets",
            f"There are features for {len(features)} workers, but targets for {len(targets)}. "
            "Pass one array of each per worker.",
        )
    if features and len(leading_shape(features[0]) or ()) == 1 and len(features[0]):
        raise Conflict(
            "features",
            f"The list holds {len(features)} single samples, but it must hold one matrix (m_i, d) "
            "per worker, with that worker's samples as rows. Split the samples among the workers "
            "with decentral.problem.partition.",
        )


def gram_eigenvalues(features: Iterable[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Return the extreme eigenvalues of ``D^T D / m`` for each feature matrix ``(m, d)``."""
    extremes = []
    for matrix in features:
        matrix = matrix.astype(np.float64)
        eigenvalues = np.linalg.eigvalsh(matrix.T @ matrix / len(matrix))
        # A rank-deficient matrix has a tiny eigenvalue due to rounding, which is set to 0.
        extremes.append(
            (eigenvalues[0] * (eigenvalues[0] > 1e-12 * eigenvalues[-1]), eigenvalues[-1])
        )
    smallest, largest = np.array(extremes).T
    return smallest, largest


def with_intercept(features: np.ndarray) -> np.ndarray:
    """Append a constant feature of 1 to an array ``(samples, d)``."""
    return np.concatenate([features, np.ones((len(features), 1), features.dtype)], axis=1)


def accuracy(scores: jax.Array, labels: jax.Array) -> jax.Array:
    """Return the top-1 accuracy of logits ``(..., classes)`` for labels ``(...)``.

    Labels of -1 are ignored.
    """
    right = jax.lax.argmax(scores, scores.ndim - 1, jnp.int32).astype(labels.dtype) == labels
    return _mean_of_labeled(right.astype(scores.dtype), labels)


def cross_entropy(scores: jax.Array, labels: jax.Array) -> jax.Array:
    """Return the mean cross-entropy in nats of logits ``(..., classes)`` and labels ``(...)``.

    Labels of -1 are ignored.
    """
    # A mask replaces indexing, whose derivative is a scatter operation that is slow in XLA on CPU.
    of_label = jnp.sum(
        scores * jax.nn.one_hot(labels, scores.shape[-1], dtype=scores.dtype), axis=-1
    )
    return _mean_of_labeled(jax.nn.logsumexp(scores, axis=-1) - of_label, labels)


def _mean_of_labeled(values: jax.Array, labels: jax.Array) -> jax.Array:
    if labels.ndim == 0:
        return values
    mask = (labels >= 0).astype(values.dtype)
    return jnp.sum(values * mask) / jnp.sum(mask)
