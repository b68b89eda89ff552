"""The split of one data set into training and validation samples."""

from __future__ import annotations

import numpy as np

from decentral._internal.pytrees import PyTree
from decentral.data.datasets import Dataset
from decentral.data.shards import Shard
from decentral.errors import Conflict, check_number


class Subset(Dataset):
    """A view of selected samples of another data set, which does not copy them."""

    def __init__(self, dataset: Dataset, indices: np.ndarray | range) -> None:
        self._shard = Shard(dataset, indices)
        self.tokens_per_sample = dataset.tokens_per_sample
        self.prefetch = dataset.prefetch

    def __len__(self) -> int:
        return len(self._shard)

    def read(self, indices: np.ndarray, seed: int = 0) -> PyTree:
        return self._shard.read(indices, seed)

    def _storage(self) -> PyTree:
        return self._shard.dataset._storage()

    @property
    def array_bytes(self) -> int | None:
        whole = self._shard.dataset
        return None if whole.array_bytes is None else whole.array_bytes * len(self) // len(whole)


def training_size(samples: int, fraction: float, name: str = "validation_fraction") -> int:
    """Return the number of samples that remain after holding out a fraction, and at least one."""
    fraction = check_number(f"problem.{name}", fraction, high=1.0, above=True, below=True)
    size = samples - max(1, round(fraction * samples))
    if size < 1:
        raise Conflict(
            "problem.data",
            f"The data have {samples} samples, and {name} = {fraction:g} leaves none "
            "for training. Use more data or a smaller fraction.",
        )
    return size


def without_test_size(samples: int, remaining: int, test_fraction: float) -> int:
    """Return how many of the ``remaining`` samples are left after holding out a test set too."""
    test_size = samples - training_size(samples, test_fraction, "test_fraction")
    if test_size >= remaining:
        message = "The validation and test sets leave no samples for training. Use smaller ones."
        raise Conflict("problem.test_fraction", message, got=test_fraction)
    return remaining - test_size
