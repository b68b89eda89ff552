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

    def read(self, indices: np.ndarray, seed: int = 0) -> PyTree:  # noqa: D102
        return self._shard.read(indices, seed)

    @property
    def array_bytes(self) -> int | None:  # noqa: D102
        whole = self._shard.dataset
        return None if whole.array_bytes is None else whole.array_bytes * len(self) // len(whole)


def training_size(samples: int, validation_fraction: float) -> int:
    """Return the number of training samples, after holding out at least one for validation."""
    fraction = check_number(
        "problem.validation_fraction", validation_fraction, high=1.0, above=True, below=True
    )
    size = samples - max(1, round(fraction * samples))
    if size < 1:
        raise Conflict(
            "problem.data",
            f"The data have {samples} samples, and validation_fraction = {fraction:g} leaves none "
            "for training. Use more data or a smaller fraction.",
        )
    return size
