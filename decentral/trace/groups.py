"""The tables that list the participants of all-reduces and mixing steps, with their weights."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from decentral.compiling import njit
from decentral.trace.ops import GATHER, MIX, Op

GROUP_COLUMNS = (
    ("start", "<i8"),
    ("receiver", "<i4"),
    ("sender", "<i4"),
    ("weight", "<f8"),
    ("duration_s", "<f8"),
)
"""The names and dtypes of the columns of :class:`Groups` in trace files."""


@dataclass(frozen=True, eq=False)
class Groups:
    """The tables of participants and weights of the all-reduces and mixing steps in a trace.

    Each such event computes weighted sums, and its table has one entry per term. The tables differ in length and are
    concatenated, so that table g consists of the entries ``start[g] ... start[g + 1] - 1``.

    The meaning of an entry depends on the type of the event:

    * The types ``step`` and ``reduce`` sum gradients. An entry is one gradient of ``sender``, multiplied by ``weight``. A worker
      that has computed several gradients has several entries.
    * The type ``average`` is an all-reduce of messages. An entry is the message of ``sender``, multiplied by ``weight``. Every
      worker listed in ``receiver`` gets the sum over all entries.
    * The type ``mix`` is a gossip step. An entry is an element of the mixing matrix. Each ``receiver`` gets the sum, over its own
      entries, of ``weight`` times the message of ``sender``.

    Attributes:
        start: The offset of each table, followed by the number of entries, int64 of shape ``(tables + 1,)``.
        receiver: The index of the receiver within its replica (seed), or -1 for none, int32 of shape ``(entries,)``.
        sender: The index of the sender within its replica, int32 of shape ``(entries,)``.
        weight: The weight of each entry, float64 of shape ``(entries,)``.
        duration_s: The seconds that the sender spent computing each gradient, float64 of shape ``(entries,)``. It is 0 for
            entries that are messages. Like ``Trace.duration_s``, it is used only for charts and summaries.
    """

    start: np.ndarray
    receiver: np.ndarray
    sender: np.ndarray
    weight: np.ndarray
    duration_s: np.ndarray

    def __len__(self) -> int:
        return len(self.start) - 1

    @classmethod
    def of(cls, tables: Sequence[tuple]) -> Groups:
        """Create a ``Groups`` object, which lists the workers and weights of all-reduces and mixing steps.

        Each item of ``tables`` describes one weighted sum, as a tuple of arrays ``(receiver, sender, weight)`` with one entry per
        term. An optional fourth array holds the compute time of each term in seconds.
        """
        sizes = [len(table[1]) for table in tables]
        padded = [(*table, np.zeros(size))[:4] for table, size in zip(tables, sizes, strict=True)]
        columns = (
            np.concatenate([np.asarray(table[k], kind) for table in padded]) if tables else np.zeros(0, kind)
            for k, kind in enumerate((np.int32, np.int32, np.float64, np.float64))
        )
        return cls(np.concatenate([[0], np.cumsum(sizes)]).astype(np.int64), *columns)

    @classmethod
    def means(cls, sizes: np.ndarray, sender: np.ndarray, duration_s: np.ndarray) -> Groups:
        """Create the tables of participants for all-reduces that average their gradients with equal weights.

        Args:
            sizes: The number of gradients in each table, shape ``(tables,)``.
            sender: The worker that computed each gradient, for all tables in order, shape ``(entries,)``.
            duration_s: The compute time of each gradient in seconds, shape ``(entries,)``.
        """
        start = np.concatenate([[0], np.cumsum(sizes)]).astype(np.int64)
        receiver, weight = np.full(len(sender), -1, np.int32), np.repeat(1 / np.maximum(sizes, 1), sizes)
        return cls(start, receiver, sender.astype(np.int32), weight, duration_s)

    @property
    def sizes(self) -> np.ndarray:
        """The number of terms (weighted gradients or messages) of each all-reduce or mixing step that this object describes."""
        return np.diff(self.start)

    @cached_property
    def digests(self) -> np.ndarray:
        """A hash of each table of participants and weights, used to find equal tables, uint64 of shape ``(tables,)``."""
        return _digests(self.start, self.receiver, self.sender, self.weight.view(np.uint64))

    def taken(self, tables: np.ndarray) -> Groups:
        """Return a new :class:`Groups` with only the tables at the indices ``tables``, in that order.

        Each table lists the workers and weights of an all-reduce or a mixing step.
        """
        sizes = self.sizes[tables]
        start = np.concatenate([[0], np.cumsum(sizes)]).astype(np.int64)
        entries = np.arange(start[-1]) + np.repeat(self.start[tables] - start[:-1], sizes)
        return Groups(start, *(getattr(self, name)[entries] for name, _ in GROUP_COLUMNS[1:]))

    def used(self, tables: np.ndarray) -> tuple[Groups, np.ndarray]:
        """Return a compact copy of this collection, without the tables that no event uses and without duplicates.

        A table lists the workers and weights of an all-reduce or a mixing step. Events refer to tables by index.

        Args:
            tables: For each all-reduce or mixing step of a trace, the index of its table in this collection.

        Returns:
            The new collection, ordered by first use, and the array ``tables`` translated to indices into it.
        """
        durations = _digests(self.start, self.receiver, self.sender, self.duration_s.view(np.uint64))
        both = (self.digests ^ (durations >> np.uint64(1)))[tables]
        _, first, same = np.unique(both, return_index=True, return_inverse=True)
        order = np.argsort(first)
        return self.taken(tables[first[order]]), np.argsort(order)[same]

    def messages(self, op: Op) -> np.ndarray:
        """Return the number of messages that are sent in each of the all-reduces or mixing steps that this object describes.

        The result has one value per stored table of participants. ``op`` is the event type, which selects the formula:

        * A mixing step sends one message for each off-diagonal entry of its mixing matrix.
        * A ring or tree all-reduce sends the equivalent of 2 (k - 1) full messages.
        * An all-gather sends k (k - 1) messages.

        Here k is the number of workers that contribute a value. Workers that only receive the result are not counted.
        """
        if op.pattern == MIX.pattern:
            away = np.concatenate([[0], np.cumsum((self.receiver != self.sender) & (self.receiver >= 0))])
            return away[self.start[1:]] - away[self.start[:-1]]
        if not op.is_reduction:
            senders = np.diff(np.concatenate([[0], np.cumsum(self.weight != 0)])[self.start])
            return (senders if op.name == GATHER.name else 2) * np.maximum(senders - 1, 0)
        table = np.repeat(np.arange(len(self)), self.sizes)
        pairs = np.unique(np.stack([table, self.sender]), axis=1)[0] if table.size else table
        distinct = np.bincount(pairs, minlength=len(self))
        return 2 * np.maximum(distinct - 1, 0)


NO_GROUPS = Groups.of([])


@njit
def _digests(start, receiver, sender, value):
    found = np.empty(start.size - 1, np.uint64)
    for table in range(found.size):
        digest = np.uint64(start[table + 1] - start[table])
        for k in range(start[table], start[table + 1]):
            for word in (np.uint64(receiver[k]), np.uint64(sender[k]), value[k]):
                digest = (digest ^ word) * np.uint64(0x9E3779B97F4A7C15)
                digest ^= digest >> np.uint64(32)
        found[table] = digest
    return found
