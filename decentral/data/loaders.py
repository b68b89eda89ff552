"""The conversion of PyTorch's ``DataLoader`` to a data set and the settings of its batches.

A loader is never iterated, so that each batch still depends only on the seed, the worker and the
step. PyTorch is not imported, because a user who has a loader has imported it already.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from decentral._internal.pytrees import PyTree
from decentral.data.datasets import Arrays, Dataset, Indexable, as_column, is_stored
from decentral.data.shards import PARTITIONS, Shard, make_shards
from decentral.errors import Conflict
from decentral.problem.conversion import as_columns, is_a

COPIED_BYTES = 2**31
"""The size in bytes up to which a subset of tensors is copied, so that it is read as arrays."""


@dataclass(frozen=True)
class Batching:
    """The settings of the training loaders, with one entry per worker.

    Attributes:
        batch_sizes: The largest number of samples in a batch.
        batches: The number of batches in an epoch, which is at least 1.
        drop_last: Whether that number is rounded down.
    """

    batch_sizes: tuple[int, ...]
    batches: tuple[int, ...]
    drop_last: tuple[bool, ...]


def count_batches(samples: Any, batch_size: Any, drop_last: Any) -> np.ndarray:
    """Return the batches that a loader makes of some samples, but at least 1."""
    return np.maximum(1, np.where(drop_last, samples // batch_size, -(-samples // batch_size)))


def is_loader(data: Any) -> bool:
    """Return whether the data are a ``DataLoader`` of PyTorch."""
    return isinstance(data, getattr(sys.modules.get("torch.utils.data"), "DataLoader", ()))


def loaders_in(data: Any) -> list[Any]:
    """Return the loaders among the data, which may be one loader or a collection."""
    entries = data.values() if isinstance(data, dict) else data
    is_collection = isinstance(data, list | tuple | dict)
    return list(filter(is_loader, entries if is_collection else [data]))


def has_own_collate(loader: Any) -> bool:
    """Return whether the user has given a loader a ``collate_fn``."""
    return loader.collate_fn is not sys.modules["torch.utils.data"].default_collate


def draws_with_replacement(loaders: Sequence[Any]) -> bool:
    """Return whether the samplers draw with replacement, on which they must agree."""
    choices = {getattr(loader.batch_sampler.sampler, "replacement", False) for loader in loaders}
    if len(choices) > 1:
        message = "Only some loaders draw with replacement. Give all of them the same sampler."
        raise Conflict("data", message)
    return True in choices


def loaded_shards(
    data: Any,
    n: int | None,
    partition: Any,
    seed: int,
    batch_size: int | str | None,
    collate: Callable | None,
) -> tuple[list[Shard], Batching]:
    """Do the same as ``make_shards`` for one loader, or for a list with one loader per worker."""
    loaders = loaders_in(data)
    if is_loader(data):
        dataset = loaded_set(data, "data")
        sampler = data.batch_sampler.sampler
        is_distributed = _iterates_like(sampler, "DistributedSampler")
        if is_distributed:
            _require_agreement("n", n, sampler.num_replicas, "DistributedSampler's num_replicas")
            n = sampler.num_replicas
        if n is None and partition is None:
            message = "One loader is split among the workers. Pass their number as n=."
            raise Conflict("data", f"{message} You can also pass a list of one loader per worker.")
        shards = make_shards(dataset, n, partition, seed, None)
        loaders *= len(shards)
        if not is_distributed:  # The epoch of a RandomSampler may have any number of samples.
            samples = [len(shard) * len(sampler) // len(dataset) for shard in shards]
        elif partition is None or (isinstance(partition, str) and partition in PARTITIONS):
            samples = [len(sampler)] * len(shards)
        else:
            samples = list(map(len, shards))
    else:
        if isinstance(data, Mapping) or len(loaders) < len(data):
            raise Conflict("data", "Pass one loader, or a list with one loader for every worker.")
        _require_agreement("n", n, len(loaders), "number of loaders")
        if partition is not None:
            message = "Each loader holds the data of one worker. Omit partition."
            raise Conflict("problem.partition", message)
        datasets = [
            loaded_set(loader, f"data[{worker}]", is_share=True)
            for worker, loader in enumerate(loaders)
        ]
        shards = make_shards(datasets, None, None, seed, None)
        samples = [len(loader.batch_sampler.sampler) for loader in loaders]

    sizes = [loader.batch_sampler.batch_size for loader in loaders]
    for loader, size, shard in zip(loaders, sizes, shards, strict=True):
        if not (isinstance(batch_size, int) and min(batch_size, size) >= len(shard)):
            _require_agreement("batch_size", batch_size, size, "loader's batch_size")
        if collate is not None and collate != loader.collate_fn:
            message = "A loader uses its own collate_fn. Give it this function, and omit collate."
            raise Conflict("problem.collate", message)
    drop_last = [loader.batch_sampler.drop_last for loader in loaders]
    batches = count_batches(np.array(samples), np.array(sizes), drop_last)
    return shards, Batching(tuple(sizes), tuple(batches.tolist()), tuple(drop_last))


def _require_agreement(name: str, given: Any, supplied: int, source: str) -> None:
    if given is not None and given != supplied:
        message = f"{name} is {given!r}, but the {source} is {supplied}. Omit {name}, or change it."
        raise Conflict(f"problem.{name}", message, got=given)


def loaded_set(loader: Any, name: str, *, is_share: bool = False) -> Dataset:
    """Return the samples that a loader draws from, which are read with its ``collate_fn``.

    A ``DistributedSampler`` selects the samples of its rank only with ``is_share``.
    """
    torch_data = sys.modules["torch.utils.data"]
    source = loader.dataset
    if is_a(source, "IterableDataset"):
        message = (
            "The loader reads a stream, but workers draw their samples by index. Use a data set "
            "with __len__ and __getitem__, or write the tokens to a file for Tokens."
        )
        raise Conflict(name, message)
    if not _iterates_like(loader, "DataLoader"):
        message = (
            f"{type(loader).__name__} has its own __iter__, which would be ignored. Pass a plain "
            "DataLoader of its data set, and move any processing of batches into collate_fn."
        )
        raise Conflict(name, message)
    if not _iterates_like(loader.batch_sampler, "BatchSampler"):
        message = (
            "Workers form their own batches, so a loader cannot have batch_size=None or a custom "
            "batch_sampler. Give it a batch_size, and a data set of single samples."
        )
        raise Conflict(name, message)
    indices = _selection(loader.batch_sampler.sampler, name, is_share)
    if not (isinstance(indices, range) and indices == range(len(source))):
        source = torch_data.Subset(source, indices)
    if not len(source):
        raise Conflict(name, "The loader has no samples. Give it some, or leave it out.")
    if has_own_collate(loader):
        return Indexable(source, name, loader.collate_fn)
    tensors = _tensors(source, None)
    if tensors is None:
        return Indexable(source, name, partial(_in_tuples, loader.collate_fn))
    return Arrays(as_columns(name, tensors, as_column), name)


def _iterates_like(value: Any, class_name: str) -> bool:
    """Return whether a value iterates as one of PyTorch's classes does."""
    cls = getattr(sys.modules["torch.utils.data"], class_name)
    return getattr(type(value), "__iter__", None) is cls.__iter__


def _selection(sampler: Any, name: str, is_share: bool) -> Sequence[int]:
    """Return the indices that a sampler draws from."""
    if _iterates_like(sampler, "RandomSampler") or _iterates_like(sampler, "SequentialSampler"):
        return range(len(sampler.data_source))
    if _iterates_like(sampler, "DistributedSampler"):
        everything = range(len(sampler.dataset))
        if not is_share:
            return everything
        first_epoch = copy.copy(sampler)
        first_epoch.set_epoch(0)
        # The sampler pads the shorter shares with samples of other ranks.
        return list(first_epoch)[: len(everything[sampler.rank :: sampler.num_replicas])]
    indices = sampler.indices if _iterates_like(sampler, "SubsetRandomSampler") else sampler
    if isinstance(indices, list | tuple | range | np.ndarray) or is_a(indices, "Tensor"):
        return np.asarray(indices, np.int64).tolist()
    message = (
        f"Workers draw their samples uniformly, so the loader's {type(sampler).__name__} would be "
        "ignored. Remove it, and select or repeat samples with torch.utils.data.Subset, or "
        "weight the loss."
    )
    raise Conflict(name, message)


def _tensors(source: Any, rows: np.ndarray | None) -> tuple | None:
    """Return some rows of a data set as one tensor per field, or None unless it is plain tensors.

    Without ``rows``, all samples are returned.
    """
    torch = sys.modules["torch"]
    cls = type(source)  # A subclass may transform its samples.
    if cls is torch.utils.data.Subset:
        indices = np.asarray(source.indices, np.int64)
        return _tensors(source.dataset, indices if rows is None else indices[rows])
    if cls is torch.utils.data.ConcatDataset:
        rows = np.arange(len(source)) if rows is None else np.arange(len(source))[rows]
        owners = np.searchsorted(source.cumulative_sizes, rows, side="right")
        starts = [0, *source.cumulative_sizes]
        parts: list[Any] = [
            _tensors(source.datasets[owner], rows[owners == owner] - starts[owner])
            for owner in np.unique(owners)
        ]
        if None in parts or len({tuple(x.shape[1:] for x in part) for part in parts}) > 1:
            return None
        if sum(x.nbytes for part in parts for x in part) > COPIED_BYTES:
            return None
        order = np.argsort(np.argsort(owners, kind="stable"))
        return tuple(torch.cat(fields)[order] for fields in zip(*parts, strict=True))
    if cls is not torch.utils.data.TensorDataset or not all(map(is_stored, source.tensors)):
        return None
    if rows is None:
        return source.tensors
    if len(rows) * sum(x[:1].nbytes for x in source.tensors) > COPIED_BYTES:
        return None
    return tuple(x.detach()[torch.tensor(rows)] for x in source.tensors)


def _in_tuples(collate: Callable, samples: list) -> PyTree:
    """Collate samples, and replace the lists of fields by tuples, since a list is one column."""

    def convert(node: Any) -> PyTree:
        if isinstance(node, Mapping):
            return {key: convert(value) for key, value in node.items()}
        return tuple(map(convert, node)) if isinstance(node, list) else node

    return convert(collate(samples))
