"""The micro-batches of a worker's gradient, read on the host or gathered in a compiled program.

A worker's ``stream`` is its random key for the whole run, and ``step`` counts its
previous gradients.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from operator import itemgetter
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from decentral._internal.arrays import host_device
from decentral._internal.jaxpr.kernel import QUICK_COMPILATION
from decentral._internal.pytrees import PyTree
from decentral._internal.random_keys import BLOCK_STEPS, HostKey, HostStream, seed_of
from decentral.data.batch_sizes import SizeClass, size_classes
from decentral.data.prefetch import BatchRequest, Prefetcher
from decentral.data.shards import Shard
from decentral.problem.base import ALL_SAMPLES, take
from decentral.problem.sampling import AUGMENTATION_STREAM, batch_indices, model_key, step_key

BLOCK_INDICES = 2**12
"""The limit on the sample indices that are drawn at once, which matters for large batches."""


class _Draws(NamedTuple):
    """The random numbers of consecutive gradients, which the first axis of each array counts."""

    indices: np.ndarray
    augmentation_seeds: np.ndarray
    key_data: np.ndarray
    model_seeds: np.ndarray


class WaveBatches(NamedTuple):
    """The inputs of several gradients, each of which is a *row*.

    Attributes:
        stacked: The micro-batches, each with a leading axis for the rows. The rows that are not
            ``usual`` repeat one that is.
        seeds: The seed of each row's forward pass.
        usual: The rows that are neither padding nor smaller.
        smaller: The micro-batches of each row that has fewer samples than the batch size.
    """

    stacked: list[PyTree]
    seeds: list[int]
    usual: list[int]
    smaller: dict[int, list[PyTree]]


@dataclass(frozen=True, eq=False)
class BatchReader:
    """The source of each gradient's micro-batches and of the model's random key.

    ``batch_sizes`` holds the samples in a micro-batch of each shard. None exceeds ``batch_size``.
    """

    data: Sequence[Shard]
    sampling: str
    batch_size: int
    batch_sizes: Sequence[int]
    accumulate: int
    is_full_batch: bool
    prefetcher: Prefetcher = field(default_factory=Prefetcher)

    @cached_property
    def example(self) -> PyTree:
        """A fixed micro-batch of the first worker, on which the model is checked and measured."""
        return self.data[0].read(np.arange(self.batch_size) % len(self.data[0]))

    @cached_property
    def typical(self) -> list[SizeClass]:
        """One padded micro-batch for each class of similar sizes, in ascending order.

        Each entry holds the largest micro-batch of the class, the frequency of the class, and the
        mean size in the class divided by the largest.
        """
        return size_classes(self.data, self.batch_size)

    @cached_property
    def distinct_shards(self) -> Sequence[Shard]:
        """The workers' data, in which a data set that all of them share appears once."""
        return self.data[:1] if len(set(self.data)) == 1 else self.data

    @cached_property
    def distinct_sizes(self) -> list[int]:
        """The numbers of samples that occur among the workers, in ascending order."""
        return sorted(set(map(len, self.data)))

    @property
    def has_unequal_batches(self) -> bool:
        """Whether the batches of some workers have fewer samples than ``batch_size``."""
        return min(self.batch_sizes) < self.batch_size

    def read_with_jax_key(
        self, worker: int | jax.Array, stream: jax.Array, step: int | jax.Array
    ) -> tuple[list[PyTree], jax.Array]:
        """Do the same as :meth:`read`, but take and return JAX's random keys."""
        batches, key = self.read(int(worker), HostStream.of(stream), int(step))
        return batches, key.as_jax()

    def read(self, worker: int, stream: HostStream, step: int) -> tuple[list[PyTree], HostKey]:
        """Return one gradient's micro-batches and key, and start reading the next ones."""
        request, key = self._request(worker, stream, step)
        batches = self.prefetcher.read(request)
        if self.data[worker].dataset.prefetch:
            self.read_next(worker, stream, step)
        return batches, key

    def read_wave(self, workers: np.ndarray, streams: np.ndarray, steps: np.ndarray) -> WaveBatches:
        """Do :meth:`read` for several gradients on arrays. A negative worker stands for padding.

        ``streams`` holds the data of the workers' keys.
        """
        is_real = workers >= 0
        is_usual = is_real & (self._size_of_batches[workers] == self.batch_size)
        smaller = {}
        for k in np.flatnonzero(is_real & ~is_usual).tolist():
            stream = HostStream.of(jax.random.wrap_key_data(streams[k]))
            smaller[k], _ = self.read(int(workers[k]), stream, int(steps[k]))
        shards = [self.data[worker] for worker in workers.tolist()]
        positions, seeds = self._draw_rows(
            streams, steps, np.array(list(map(len, shards)), np.int32)
        )
        if not is_usual.any():
            return WaveBatches([], seeds.tolist(), [], smaller)
        if self.is_full_batch:
            positions = np.tile(np.arange(self.batch_size), (len(workers), 1, 1))
        source = np.where(is_usual, np.arange(len(workers)), is_usual.argmax())
        shards, positions = [shards[k] for k in source], positions[source]
        # One read serves all consecutive rows of a data set, and these are usually all rows.
        parts = [
            dataset.read(np.concatenate([shard.indices_at(row.ravel()) for shard, row in rows]))
            for dataset, rows in itertools.groupby(
                zip(shards, positions, strict=True), lambda row: row[0].dataset
            )
        ]
        samples = jax.tree.map(lambda *leaves: np.concatenate(leaves), *parts)
        samples = jax.tree.map(lambda leaf: leaf.reshape(positions.shape + leaf.shape[1:]), samples)
        stacked = [jax.tree.map(itemgetter(np.s_[:, k]), samples) for k in range(self.accumulate)]
        return WaveBatches(stacked, seeds.tolist(), np.flatnonzero(is_usual).tolist(), smaller)

    def _draw_rows(self, *columns: np.ndarray) -> list[np.ndarray]:
        """Do :func:`_draw_wave` in blocks of one size, which are compiled only once."""
        size = 1 if self.is_full_batch else self.batch_size  # A full batch needs only the seeds.
        draw = partial(_draw_wave, self.sampling, size, self.accumulate)
        count = len(columns[0])
        block_rows = min(BLOCK_STEPS, self._most_steps)
        blocks = np.arange(count + -count % block_rows).reshape(-1, block_rows) % count
        with jax.default_device(host_device()):
            drawn = [draw(*(column[block] for column in columns)) for block in blocks]
        return [np.concatenate(parts)[:count] for parts in zip(*drawn, strict=True)]

    @property
    def _most_steps(self) -> int:
        """The number of gradients whose indices may be drawn at once."""
        return max(1, BLOCK_INDICES // (self.batch_size * self.accumulate))

    @cached_property
    def _size_of_batches(self) -> np.ndarray:
        return np.array(self.batch_sizes)

    def read_next(self, worker: int, stream: HostStream, step: int) -> None:
        """Prefetch the micro-batches of the gradient after ``step``."""
        if not self.is_full_batch and step != ALL_SAMPLES:
            request, _ = self._request(worker, stream, step + 1)
            self.prefetcher.start(request)

    def _request(self, worker: int, stream: HostStream, step: int) -> tuple[BatchRequest, HostKey]:
        shard = self.data[worker]
        size = self.batch_sizes[worker]
        takes_all = self.sampling == "shuffle" and size == len(shard) < self.batch_size
        block_steps = min(stream.block_steps, self._most_steps)
        block, row = divmod(step, block_steps)
        if block not in stream.drawn:
            steps = (block * block_steps + np.arange(block_steps)).astype(np.uint32)
            # Each batch size is compiled, so small shards use only the seeds of a usual draw.
            drawn_size = self.batch_size if takes_all or self.is_full_batch else size
            settings = self.sampling, drawn_size, self.accumulate
            arrays = _draw_block(*settings, stream.key, steps, np.int32(len(shard)))
            stream.drawn = {block: _Draws(*map(np.asarray, arrays))}
        draws = stream.drawn[block]
        positions = draws.indices[row]
        seeds = draws.augmentation_seeds[row].tolist()
        if self.is_full_batch or step == ALL_SAMPLES:
            positions = np.arange(len(shard))[None]
            seeds = seeds[:1]
        elif takes_all:
            positions = [np.random.default_rng(seed).permutation(size) for seed in seeds]
        request = BatchRequest(shard.dataset, list(map(shard.indices_at, positions)), seeds)
        return request, HostKey(draws.key_data[row], int(draws.model_seeds[row]))

    def gather(
        self, shards: PyTree, worker: jax.Array, stream: jax.Array, step: jax.Array
    ) -> tuple[PyTree, jax.Array]:
        """Return a gradient's stacked micro-batches and the model's key, inside a compiled program.

        ``shards`` holds each worker's padded ``"samples"`` and their ``"count"``.
        """
        # Clipping selects the only shard if all workers share it.
        shard_size = take(shards["count"], worker)
        # A full batch needs only the key, and ignores the drawn indices.
        sampling = "replacement" if self.is_full_batch else self.sampling
        indices, _, key = _draw_step(
            sampling, self.batch_size, self.accumulate, stream, step, shard_size
        )
        if self.is_full_batch:
            # The whole padded shard is the only micro-batch.
            return jax.tree.map(lambda leaf: take(leaf, worker)[None], shards["samples"]), key
        return jax.tree.map(
            lambda leaf: leaf.at[worker, indices].get(mode="clip"), shards["samples"]
        ), key


@partial(jax.jit, static_argnums=(0, 1, 2), inline=True)  # Every run traces it several times.
def _draw_step(
    sampling: str,
    batch_size: int,
    accumulate: int,
    stream: jax.Array,
    step: jax.Array,
    size: jax.Array,
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Draw the indices ``(accumulate, batch_size)``, the augmentation seeds and the model's key."""
    counts = jnp.asarray(step, jnp.uint32) * accumulate + jnp.arange(accumulate, dtype=jnp.uint32)
    indices = jax.vmap(lambda count: batch_indices(sampling, batch_size, stream, count, size))(
        counts
    )
    seeds = jax.random.bits(step_key(stream, AUGMENTATION_STREAM, step), (accumulate,), jnp.uint32)
    return indices, seeds, model_key(stream, step)


@partial(jax.jit, static_argnums=(0, 1, 2), compiler_options=QUICK_COMPILATION)
def _draw_wave(
    sampling: str,
    batch_size: int,
    accumulate: int,
    streams: jax.Array,
    steps: jax.Array,
    sizes: jax.Array,
) -> tuple[jax.Array, jax.Array]:
    """Draw the indices ``(rows, accumulate, batch_size)`` and the model's seeds."""
    draw = jax.vmap(partial(_draw_step, sampling, batch_size, accumulate))
    indices, _, keys = draw(jax.random.wrap_key_data(streams), steps, sizes)
    return indices, jax.vmap(seed_of)(keys)


@partial(jax.jit, static_argnums=(0, 1, 2), compiler_options=QUICK_COMPILATION)
def _draw_block(
    sampling: str,
    batch_size: int,
    accumulate: int,
    stream: jax.Array,
    steps: jax.Array,
    size: jax.Array,
) -> tuple[jax.Array, ...]:
    """Return the fields of ``_Draws`` for some steps."""

    def draw(step: jax.Array) -> tuple[jax.Array, ...]:
        indices, seeds, key = _draw_step(sampling, batch_size, accumulate, stream, step, size)
        return indices, seeds, jax.random.key_data(key), seed_of(key)

    return jax.lax.map(draw, steps)
