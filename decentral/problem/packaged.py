"""Parts that the packaged models ``language_model`` and ``image_classifier`` have in common."""

from __future__ import annotations

import math
import weakref
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.data.datasets import Dataset
from decentral.data.shards import Shard
from decentral.errors import Conflict, check_number
from decentral.model.base import check_compute_dtype
from decentral.model.jax_adapter import JaxModel
from decentral.pytrees import PyTree

_models: weakref.WeakValueDictionary[Any, JaxModel] = weakref.WeakValueDictionary()


def shared_model(network: Any, compute_dtype: str | None, state: PyTree = None) -> JaxModel:
    """Return a cached ``JaxModel`` for a built-in neural network, such as a ``ConvNet``.

    ``network`` must be hashable and have the methods ``init``, ``loss`` and ``evaluate``. An experiment builds one problem per
    seed. With the cache, all problems that have the same architecture share one ``JaxModel``, which is compiled only once.
    """
    key = network, check_compute_dtype(compute_dtype)
    if (model := _models.get(key)) is None:
        model = _models[key] = JaxModel(
            network.loss, network.init, state=state, evaluate=network.evaluate, compute_dtype=compute_dtype
        )
    return model


class Subset(Dataset):
    """A view of selected samples of another data set, which does not copy them."""

    def __init__(self, dataset: Dataset, indices: np.ndarray | range) -> None:
        self._shard, self.tokens_per_sample = Shard(dataset, indices), dataset.tokens_per_sample

    def __len__(self) -> int:
        return len(self._shard)

    def read(self, indices: np.ndarray, seed: int = 0) -> PyTree:  # noqa: D102
        return self._shard.read(indices, seed)

    @property
    def array_bytes(self) -> int | None:  # noqa: D102
        whole = self._shard.dataset
        return None if whole.array_bytes is None else whole.array_bytes * len(self) // len(whole)


def training_size(samples: int, validation_fraction: float) -> int:
    """Return the number of samples that remain for training after a validation set is held out.

    The validation set takes the share ``validation_fraction`` of all ``samples``, but at least one sample.

    Raises:
        InvalidInput: The fraction is not strictly between 0 and 1, or no sample remains.
    """
    fraction = check_number(
        "problem.validation_fraction", validation_fraction, high=1.0, above=True, below=True
    )
    if (size := samples - max(1, round(fraction * samples))) < 1:
        raise Conflict(
            "problem.data",
            f"The data have {samples} samples, and validation_fraction = {fraction:g} leaves none for training. "
            "Use more data or a smaller fraction.",
        )
    return size


def normal_arrays(key: jax.Array, shapes: Sequence[tuple[int, ...]]) -> list[jax.Array]:
    """Return one standard normal float32 array for each of the given shapes.

    All arrays are slices of a single random vector, because XLA needs about a second to compile each separate draw.
    """
    sizes = [math.prod(shape) for shape in shapes]
    pieces = jax.lax.split(jax.random.normal(key, (sum(sizes),), jnp.float32), sizes)
    return [piece.reshape(shape) for piece, shape in zip(pieces, shapes, strict=True)]


def dropped(x: jax.Array, rate: float, key: jax.Array | None, site: int = 0) -> jax.Array:
    """Apply dropout to ``x`` and scale the kept entries by ``1 / (1 - rate)``. If ``key`` is None, return ``x`` unchanged.

    ``site`` is the index of this dropout layer in the model. It lets different layers derive different masks from one key.
    """
    if key is None or not rate:
        return x
    kept = jax.random.bernoulli(jax.random.fold_in(key, site), jnp.float32(1 - rate), x.shape)
    return jnp.where(kept, x / (1 - rate), 0)
