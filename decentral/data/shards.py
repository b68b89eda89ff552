"""The partition of training data over the workers.

A worker's shard is a data set and indices into it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from itertools import pairwise
from operator import itemgetter
from typing import Any

import jax
import jax.core
import numpy as np

from decentral._internal.arrays import host_device
from decentral._internal.jaxpr.kernel import QUICK_COMPILATION
from decentral._internal.pytrees import PyTree
from decentral.data.datasets import Arrays, Dataset, as_column, as_dataset, holds_columns
from decentral.errors import Conflict, InvalidInput, check_choice, check_integer
from decentral.problem.checks import check_workers
from decentral.problem.conversion import (
    as_array,
    as_columns,
    is_columns,
    is_list_of_workers,
    is_record,
    leading_shape,
    listed_by_worker,
    map_columns,
    with_common_dtypes,
)
from decentral.problem.sampling import shuffled

PARTITIONS = ("iid", "contiguous")
MOST_SAMPLES = 2**31 - 1
"""The maximum number of samples in a data set, because samples are drawn with 32-bit indices."""
STORED_PERMUTATION = 2**16
"""The largest data set whose IID partition is stored, which saves compilations."""
_PASS_N = "To partition one data set over the workers, pass their number as n=."


@dataclass(frozen=True)
class Permuted:
    """A worker's slice of a shuffled ``range(size)``, which is computed on demand."""

    positions: range
    size: int
    seed: int

    def __len__(self) -> int:
        return len(self.positions)


@dataclass(frozen=True, eq=False)
class Shard:
    """One worker's training data, as a data set and the indices of its samples in it."""

    dataset: Dataset
    indices: np.ndarray | range | Permuted

    def read_all(self) -> PyTree:
        """Return all samples as one batch."""
        return self.read(np.arange(len(self)))

    def __len__(self) -> int:
        return len(self.indices)

    def indices_at(self, samples: np.ndarray) -> np.ndarray:
        """Convert the worker's own sample numbers to indices into the underlying data set."""
        if isinstance(self.indices, np.ndarray):
            return self.indices[samples]
        if isinstance(self.indices, range):
            return self.indices.start + self.indices.step * np.asarray(samples, np.int64)
        positions = (self.indices.positions.start + samples).astype(np.uint32)
        if self.indices.size <= STORED_PERMUTATION:
            return _permutation(self.indices.seed, self.indices.size)[positions]
        with jax.default_device(host_device()):
            return np.asarray(_permuted(self.indices.seed, positions, self.indices.size), np.int64)

    def read(self, samples: np.ndarray, seed: int = 0) -> PyTree:
        """Return one batch with the worker's samples at the indices ``samples``.

        ``seed`` controls any random augmentation.
        """
        return self.dataset.read(self.indices_at(samples), seed)


@partial(jax.jit, compiler_options=QUICK_COMPILATION)
def _permuted(seed: jax.Array, positions: jax.Array, size: jax.Array) -> jax.Array:
    return shuffled(jax.random.key(seed), positions, size)


@lru_cache(maxsize=8)
def _permutation(seed: int, size: int) -> np.ndarray:
    with jax.core.eval_context(), jax.default_device(host_device()):
        return np.asarray(_permuted(seed, np.arange(size, dtype=np.uint32), size), np.int64)


def make_shards(
    data: Any, n: int | None, partition: Any, seed: int, collate: Callable | None
) -> list[Shard]:
    """Return one shard per worker. The arguments are those of ``ModelProblem``."""
    if n is not None:
        n = check_integer("problem.n", n)
    data = listed_by_worker(data)
    if _is_by_worker(data, n, partition):
        datasets = _as_datasets(_data_of_workers(data, n, collate), collate)
        shards = [Shard(dataset, range(len(dataset))) for dataset in datasets]
    elif isinstance(partition, str) and partition == "shared":
        dataset = as_dataset(data, "data", collate)
        shards = [Shard(dataset, range(len(dataset)))] * check_integer("problem.n", n)
    else:
        dataset = as_dataset(data, "data", collate)
        shards = [Shard(dataset, indices) for indices in _parts(len(dataset), n, partition, seed)]
    check_workers([len(shard) for shard in shards], "Give every worker data, or use fewer workers.")
    size = max(len(shard.dataset) for shard in shards)
    if size > MOST_SAMPLES:
        raise Conflict(
            "data", f"The data set has {size} samples, but at most {MOST_SAMPLES} are supported."
        )
    return shards


def merged(shards: Sequence[Shard]) -> Shard:
    """Join the data of consecutive workers. Data that they share appear once."""
    # Drop repeated shards. Arrays of indices are not hashable, so they are compared by identity.
    shards = list({(shard.dataset, id(shard.indices)): shard for shard in shards}.values())
    dataset = shards[0].dataset
    index_sets: list[Any] = [shard.indices for shard in shards]
    if any(shard.dataset is not dataset for shard in shards):
        return Shard(_Concatenated(shards), range(sum(map(len, shards))))
    if isinstance(index_sets[0], Permuted):
        # Consecutive workers hold adjacent slices of the same permutation.
        positions = range(index_sets[0].positions.start, index_sets[-1].positions.stop)
        return Shard(dataset, replace(index_sets[0], positions=positions))
    # Adjacent ranges stay a range, which takes no memory per sample.
    are_ranges = all(isinstance(part, range) and part.step == 1 for part in index_sets)
    if are_ranges and all(left.stop == right.start for left, right in pairwise(index_sets)):
        return Shard(dataset, range(index_sets[0].start, index_sets[-1].stop))
    return Shard(
        dataset, np.concatenate([shard.indices_at(np.arange(len(shard))) for shard in shards])
    )


class _Concatenated(Dataset):
    """The samples of several shards with different data sets, one shard after another."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._shards = shards
        self.prefetch = all(shard.dataset.prefetch for shard in shards)
        self._starts = np.cumsum([0, *map(len, shards)])

    def __len__(self) -> int:
        return int(self._starts[-1])

    def read(self, indices: np.ndarray, seed: int = 0) -> PyTree:
        owners = np.searchsorted(self._starts, indices, side="right") - 1
        parts = [
            self._shards[owner].read(indices[owners == owner] - self._starts[owner], seed ^ owner)
            for owner in np.unique(owners).tolist()
        ]
        if len({tuple(leaf.shape[1:] for leaf in jax.tree.leaves(part)) for part in parts}) > 1:
            raise Conflict(
                "data",
                "A pipeline needs the same shapes in every step, so pad all samples to one length.",
            )
        order = np.argsort(np.argsort(owners, kind="stable"))
        return jax.tree.map(lambda *leaves: np.concatenate(leaves)[order], *parts)

    @property
    def array_bytes(self) -> int | None:
        sizes = [shard.dataset.array_bytes for shard in self._shards]
        return None if None in sizes else sum(filter(None, sizes))

    def require_unchanged(self) -> None:
        for dataset in dict.fromkeys(shard.dataset for shard in self._shards):
            dataset.require_unchanged()

    def digest(self) -> str:
        return "".join(shard.dataset.digest() for shard in self._shards)


def _is_by_worker(data: Any, n: int | None, partition: Any) -> bool:
    """Return whether the data are already split by worker, rejecting ambiguous lists."""
    if n is None and partition is None:
        return True
    # With n or partition, only a list can be split by worker, and not one like [inputs, labels].
    if not isinstance(data, list) or not data or is_columns(data):
        return False
    if (
        len(data) == 2
        and leading_shape(data[0])
        and leading_shape(data[0]) == leading_shape(data[1])
    ):
        advice = (
            "For inputs and targets, pass the tuple (x, y). For the data of two workers, omit n."
        )
        message = (
            "A list of two arrays of the same shape could be inputs and targets, or the "
            "data of two workers."
        )
        raise Conflict("data", f"{message} {advice}")
    if partition is None and len(data) == n:
        return True
    # Reject entries that look like whole data sets or paths instead of samples.
    if isinstance(data[0], Dataset | str) or (
        hasattr(data[0], "__getitem__") and _is_object(data[0])
    ):
        raise Conflict(
            "data",
            "The arguments n and partition split a single data set among the workers, but data is "
            f"a list of {len(data)} objects of type {type(data[0]).__name__}. Omit n and partition "
            "if each entry belongs to one worker. To join several token files, use "
            "Tokens([paths], ...).",
        )
    return False


def _is_object(value: Any) -> bool:
    return leading_shape(value) is None and not is_record(value) and not isinstance(value, list)


def _data_of_workers(data: Any, n: int | None, collate: Callable | None) -> list:
    """List each worker's data, rejecting what looks like a single data set."""
    allowed = "a list with one data set per worker, or arrays of the shape (workers, samples, ...)"
    if not is_list_of_workers(data):
        if not holds_columns(data, "data"):
            raise Conflict(
                "data", f"Expected {allowed}, but data is a single {type(data).__name__}. {_PASS_N}"
            )
        # A column is the array of one field, here of the shape (workers, samples, ...).
        columns = as_columns("data", data)
        leading_shapes = {leaf.shape[:2] for leaf in jax.tree.leaves(columns)}
        # If no array has a third axis, the data are more likely one data set (samples, features).
        if len(leading_shapes) != 1 or max(leaf.ndim for leaf in jax.tree.leaves(columns)) <= 2:
            raise InvalidInput("data", jax.tree.map(np.shape, columns), allowed, _PASS_N)
        n_workers = leading_shapes.pop()[0]
        return [jax.tree.map(itemgetter(worker), columns) for worker in range(n_workers)]
    # An entry of vectors could be one token sequence, or a worker's data set of scalars. If the
    # user has passed n or collate, it is read as a data set.
    vectors_are_datasets = n is not None or collate is not None
    if data and _is_sample(data[0], vectors_are_datasets):
        raise Conflict(
            "data", f"Expected {allowed}, but data is a list of {len(data)} samples. {_PASS_N}"
        )
    return data


def _as_datasets(data: list, collate: Callable | None) -> list[Dataset]:
    """Wrap each worker's data in a ``Dataset``, and check that their samples agree."""
    names = [f"data[{worker}]" for worker in range(len(data))]
    if collate is None and all(map(holds_columns, data, names)):
        # All workers have one array per field (column). These are converted together, to
        # align their dtypes.
        columns_by_worker = [
            as_columns(name, part, as_column) for name, part in zip(names, data, strict=True)
        ]
        sample_counts = [
            min((len(leaf) for leaf in jax.tree.leaves(part) if leaf.shape), default=0)
            for part in columns_by_worker
        ]
        check_workers(sample_counts, "Give every worker data, or use fewer workers.")
        if all(isinstance(leaf, np.ndarray) for leaf in jax.tree.leaves(columns_by_worker)):
            columns_by_worker = with_common_dtypes(columns_by_worker)
        datasets: list[Dataset] = list(map(Arrays, columns_by_worker, names))
    else:
        datasets = [as_dataset(part, name, collate) for name, part in zip(names, data, strict=True)]
    # A collate function may pad each batch differently, so its shapes are not compared.
    if not any(getattr(dataset, "collate", None) for dataset in datasets):
        _check_same_shapes(
            [(name, part) for name, part in zip(names, datasets, strict=True) if len(part)]
        )
    return datasets


def _is_sample(entry: Any, vectors_are_datasets: bool) -> bool:
    """Guess whether an entry of the user's list is one sample instead of a worker's data.

    Vectors alone count as a token sequence, or with ``vectors_are_datasets`` as a
    data set of scalars.
    """
    if leading_shape(entry) is None and not is_record(entry):
        return False
    ranks: list[int | None] = []
    fields = tuple(entry) if isinstance(entry, list) and is_record(entry) else entry

    def record_rank(_: str, field: Any) -> None:
        shape = leading_shape(field)
        ranks.append(None if shape is None else len(shape))

    map_columns(record_rank, "", fields)
    return 0 in ranks or (
        not vectors_are_datasets and set(ranks) == {1} and leading_shape(entry) != (0,)
    )


def _check_same_shapes(datasets: Sequence[tuple[str, Dataset]]) -> None:
    """Check that the first samples of all workers have the same structure and shapes."""
    samples = [(name, dataset.read(np.zeros(1, np.int64))) for name, dataset in datasets]
    shapes = [(name, jax.tree.map(lambda leaf: leaf.shape[1:], sample)) for name, sample in samples]
    for name, shape in shapes[1:]:
        if shape != shapes[0][1]:
            message = (
                f"This worker's samples have the shapes {shape}, but the first worker's "
                f"have {shapes[0][1]}."
            )
            raise Conflict(
                name, f"{message} All workers need samples of the same shapes.", got=shape
            )


def _parts(
    size: int, n: int | None, partition: Any, seed: int
) -> Sequence[np.ndarray | range | Permuted]:
    """Return each worker's indices into a data set of ``size`` samples."""
    if callable(partition):
        partition = partition(check_integer("problem.n", n))
    if partition is None or isinstance(partition, str):
        if partition in ("dirichlet", "label"):
            advice = (
                "To split by label, pass partition=decentral.problem.partition(labels, "
                f"n, {partition!r})."
            )
            raise InvalidInput(
                "problem.partition", partition, "'iid', 'contiguous' or lists of indices", advice
            )
        kind = check_choice(
            "problem.partition", "iid" if partition is None else partition, PARTITIONS
        )
        n = check_integer("problem.n", n)
        ranges = [range(size * worker // n, size * (worker + 1) // n) for worker in range(n)]
        # For "iid", the ranges are positions in one random permutation of all samples.
        return (
            ranges
            if kind == "contiguous"
            else [Permuted(positions, size, seed) for positions in ranges]
        )
    return _explicit_parts(size, n, partition)


def _explicit_parts(size: int, n: int | None, partition: Any) -> list[np.ndarray | range]:
    """Validate a partition that lists the samples of each worker."""
    if not hasattr(partition, "__len__"):
        raise InvalidInput(
            "problem.partition", partition, "'iid', 'contiguous' or a list of each worker's indices"
        )
    if isinstance(partition, Mapping):
        if set(partition) != set(range(len(partition))):
            raise InvalidInput(
                "problem.partition",
                list(partition),
                "a dictionary whose keys are the worker indices 0, 1, ..., without gaps",
            )
        partition = [partition[worker] for worker in range(len(partition))]
    if n is not None and n != len(partition):
        raise Conflict(
            "problem.partition",
            f"The partition has {len(partition)} entries, but there are n = {n} workers. Give one "
            "entry per worker, or omit n.",
        )
    return [
        _indices(f"problem.partition[{worker}]", entry, size)
        for worker, entry in enumerate(partition)
    ]


def _indices(name: str, entry: Any, size: int) -> np.ndarray | range:
    """Convert a worker's indices or boolean mask to valid indices below ``size``."""
    if isinstance(entry, range):
        indices = entry
        extremes = [*entry[:1], *entry[-1:]]  # Slicing also works for an empty range.
    else:
        array = as_array(
            name, sorted(entry) if isinstance(entry, Set) else entry, "Give a flat list of indices."
        )
        if array.dtype == bool and array.shape == (size,):
            array = np.flatnonzero(array)
        if array.ndim != 1 or (array.size and array.dtype.kind not in "iu"):
            raise Conflict(
                name,
                "Each worker's entry in the partition must be a list of sample indices or a "
                f"boolean mask of length {size}, but this entry is an array of {array.dtype} with "
                f"shape {array.shape}.",
            )
        indices = array.astype(np.int64)
        extremes = [array.min(), array.max()] if array.size else []
    for index in extremes:
        if not 0 <= index < size:
            raise InvalidInput(name, int(index), f"sample indices from 0 to {size - 1}")
    return indices
