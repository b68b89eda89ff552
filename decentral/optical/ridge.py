"""Distributed ridge classification on optical random features, with one shared OPU or one OPU per worker.

Each optical processing unit (OPU) has its own random matrix. Weights that were fitted to the features of different OPUs are
therefore unrelated, and neither their mean nor their consensus under gossip is a good classifier. Predictions do not depend on a
particular matrix and can always be averaged.
"""

from __future__ import annotations

import dataclasses
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from decentral.arrays import precise_matmul
from decentral.data.builtin import digits
from decentral.data.checks import check_dtype
from decentral.errors import check_choice, check_number
from decentral.problem.finite_sum import FiniteSum, from_sample_loss
from decentral.problem.linear import gram_eigenvalues, softmax_accuracy, with_intercept
from decentral.pytrees import PyTree

__all__ = ["random_features"]


def random_features(
    n: int,
    *,
    components: int = 512,
    units: str = "shared",
    l2: float = 1e-4,
    batch_size: int | None = None,
    seed: int = 0,
    dtype: str = "float32",
) -> FiniteSum:
    """Return a ridge classification problem on optical random features of the digits data set.

    Worker i has m_i samples and the loss ``f_i(W) = (1/m_i) sum_j |W^T phi_ij - t_ij|^2 + l2 |W|^2``, where:

    * W is the weight matrix.
    * phi_ij holds the features of sample j, followed by a constant for the intercept. The features are computed on a simulated
      optical processing unit (OPU), by ``OpticalRandomFeatures`` with ``encoder="thermometer"``.
    * t_ij is the target vector, which is 1 for the correct class and -1 for the others.

    One fifth of the samples is held out. If the workers use different OPUs, the validation accuracy is averaged over the
    OPUs.

    Args:
        n: The number of workers. The samples are split among them at random (IID).
        components: The number of features, not counting the constant.
        units: With ``"shared"``, all workers use the same OPU. With ``"private"``, each worker has its own. The workers' features
            are then unrelated, so a common W is only a poor compromise between them.
        l2: The weight of the ridge penalty, at least 0.
        batch_size: The number of samples per gradient, drawn with replacement, or None for full gradients.
        seed: The seed of the train-test split, of the assignment to workers and of the OPUs' matrices.
        dtype: ``"float32"`` or ``"float64"``. The latter needs ``jax_enable_x64``.
    """
    from decentral.optical.features import OpticalRandomFeatures

    check_choice("problem.units", units, ("shared", "private"))
    l2 = check_number("problem.l2", l2)
    float_type = check_dtype(dtype)
    dataset = digits(seed=seed).mapped(lambda x: x.reshape(len(x), -1))
    parts = dataset.partitioned(n, "iid", seed)
    transformer = OpticalRandomFeatures(components, encoder="thermometer", random_state=seed)
    transformer.fit(dataset.train_features)
    devices = range(n if units == "private" else 1)

    def project(device: int, samples: np.ndarray) -> np.ndarray:
        return with_intercept(transformer.set_params(device_id=device).transform(samples)).astype(float_type)

    shards = [
        {"features": project(worker % len(devices), x), "target": y} for worker, (x, y) in enumerate(parts)
    ]
    # Every OPU projects the validation set, which gives the shape (samples, OPUs, components + 1).
    validation_features = np.stack(
        [project(device, dataset.validation_features) for device in devices], axis=1
    )
    problem = from_sample_loss(
        partial(_squared_residual, classes=dataset.classes, l2=l2),
        np.zeros((components + 1, dataset.classes), float_type),
        shards,
        batch_size=batch_size,
        validation={"features": validation_features, "target": dataset.validation_labels},
        accuracy=softmax_accuracy,
        name=f"random_features, {units}",
    )

    def constants() -> tuple[np.ndarray, np.ndarray]:
        """Return the strong convexity and the smoothness of each worker's loss."""
        smallest, largest = gram_eigenvalues(shard["features"] for shard in shards)
        return 2 * (smallest + l2), 2 * (largest + l2)

    return dataclasses.replace(problem, constants=constants, convex=True)


PROBLEMS = {"random_features": random_features}
"""The problems that this subpackage provides, keyed by the value of ``problem.kind`` in a spec."""


def _squared_residual(params: PyTree, sample: PyTree, classes: int, l2: float) -> jax.Array:
    """Return the ridge loss of one sample, averaged over its feature vectors from different OPUs."""
    scores = precise_matmul(sample["features"], params)
    is_correct = jnp.arange(classes, dtype=jnp.int32) == sample["target"]
    targets = jnp.where(is_correct, 1.0, -1.0).astype(scores.dtype)
    error = jnp.mean(jnp.sum(jnp.square(scores - targets), axis=-1))
    return error + l2 * jnp.vdot(params, params, precision="highest")
