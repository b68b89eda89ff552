"""Ridge classification on optical random features: the problem ``random_features`` of ``experiments/optical/ridge.toml``.

Each optical processing unit (OPU) has its own random matrix. Weights that were fitted to the features of different OPUs are
therefore unrelated, and their consensus under gossip is a poor classifier.
"""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

import decentral
from decentral.problem import FiniteSum, from_sample_loss
from paper_figures.optical._splits import equal_shares, held_out

CLASSES = 10
UNITS = ("shared", "private")


@decentral.register("problem")
def random_features(
    n: int,
    *,
    components: int = 512,
    units: str = "shared",
    l2: float = 1e-4,
    seed: int = 0,
    dtype: str = "float32",
) -> FiniteSum:
    """Return a ridge classification problem on optical random features of scikit-learn's digits.

    The loss of a sample is ``|W^T phi - t|^2 + l2 |W|^2``. The vector phi holds its features and a constant, and t is 1 for the
    correct class and -1 for the others. One fifth of the samples is held out, and is scored with every OPU.

    Args:
        n: The number of workers, among which the samples are split at random.
        components: The number of features, not counting the constant.
        units: ``"shared"`` if all workers use the same OPU, or ``"private"`` if each has its own.
        l2: The weight of the ridge penalty.
        seed: The seed of the splits and of the OPUs' matrices.
        dtype: The type of the weights and the features.
    """
    from sklearn.datasets import load_digits

    from decentral.optical.features import OpticalRandomFeatures

    if units not in UNITS:
        raise decentral.InvalidInput("problem.units", units, "'shared' or 'private'")
    pixels, labels = load_digits(return_X_y=True)
    labels = labels.astype(np.int32)
    training, validation = held_out(len(labels), 0.2, seed)
    centered = pixels - pixels[training].mean(axis=0)
    inputs = centered / centered[training].std()
    transformer = OpticalRandomFeatures(components, encoder="thermometer", random_state=seed)
    transformer.fit(inputs[training])
    n_units = n if units == "private" else 1

    def project(unit: int, indices: np.ndarray) -> np.ndarray:
        features = transformer.set_params(device_id=unit).transform(inputs[indices])
        constant = np.ones((len(indices), 1))
        return np.hstack([features, constant]).astype(dtype)

    shares = [training[share] for share in equal_shares(len(training), n, seed)]
    shards = [
        {"features": project(worker % n_units, share), "target": labels[share]}
        for worker, share in enumerate(shares)
    ]
    # Every OPU projects the validation set, which gives the shape (samples, OPUs, components + 1).
    validation_features = np.stack([project(unit, validation) for unit in range(n_units)], axis=1)
    return from_sample_loss(
        partial(_squared_residual, l2=l2),
        np.zeros((components + 1, CLASSES), dtype),
        shards,
        validation={"features": validation_features, "target": labels[validation]},
        accuracy=_accuracy,
        name=f"random_features, {units}",
    )


def _scores(weights: jax.Array, sample: dict) -> jax.Array:
    return jnp.matmul(sample["features"], weights, precision="highest")


def _squared_residual(weights: jax.Array, sample: dict, l2: float) -> jax.Array:
    """Return the ridge loss of one sample, averaged over its feature vectors from different OPUs."""
    scores = _scores(weights, sample)
    targets = 2 * jax.nn.one_hot(sample["target"], CLASSES, dtype=scores.dtype) - 1
    error = jnp.mean(jnp.sum(jnp.square(scores - targets), axis=-1))
    return error + l2 * jnp.vdot(weights, weights, precision="highest")


def _accuracy(weights: jax.Array, sample: dict) -> jax.Array:
    is_correct = _scores(weights, sample).argmax(axis=-1) == sample["target"]
    return jnp.mean(is_correct, dtype=weights.dtype)
