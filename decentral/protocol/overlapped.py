"""Overlapped all-reduce: one copy of the parameters, and everyone computes while the last gradients are being averaged."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import ClassVar, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from decentral.compiling import UNWRAPPED, njit
from decentral.engine.groups import Groups
from decentral.engine.ops import LOAD, REDUCE, Op
from decentral.engine.trace import Replica, Trace
from decentral.errors import InvalidInput, Needs, check_choice, check_integer
from decentral.protocol.base import Gradients, Network, Stop
from decentral.protocol.cluster_protocol import Pieces
from decentral.protocol.collectives import (
    COLLECTIVES,
    LINKS_TIME,
    MEAN_LINKS,
    ONE_COPY,
    Collective,
    check_times,
)
from decentral.protocol.loop import (
    BATCHED,
    COMPUTED,
    DOWN,
    FIRST,
    HORIZON,
    LATER,
    MEETING,
    NOW,
    START,
    Loop,
    at,
    emit,
    may_start,
    read_log,
    upcoming,
)
from decentral.protocol.synchronous import (
    BEGIN,
    FRESH,
    MISSING,
    OVER,
    READY,
    TAKEN,
    Meetings,
    Synchronous,
    compute_alone,
    gathered,
    is_ready,
    together_ns,
)
from decentral.timing import Cluster

_NUMBER, _SIZE, _LENGTH_NS, _END_NS = range(TAKEN + 1, TAKEN + 5)
"""Counters: collectives so far; gradients in the one that is under way, or 0; how long the last one takes, and when it ends."""
_LOAD, _REDUCE = range(2)
"""Codes of the ops."""


class Rules(NamedTuple):
    """How the collectives go.

    Attributes:
        group: micro-batches that a worker takes between two looks.
        warm_up: collectives that are synchronous.
        by_number: see :class:`~decentral.protocol.collectives.Collective`.
        optimizer_ns: that an update takes beside.
    """

    group: int
    warm_up: int
    by_number: np.ndarray
    optimizer_ns: int


@njit(_nrt=False, **UNWRAPPED)
def _join(loop, rules):
    """Whoever is up computes."""
    counters = loop.counters
    if counters[NOW] == 0:
        emit(loop, _LOAD, 0, 0, 0)
    # What was computed by those who have all crashed since.
    counters[BATCHED] -= counters[FRESH]
    counters[FRESH] = 0
    for worker in range(loop.workers.size):
        mine = loop.workers[worker]
        if mine.up and not mine.there:
            mine.there, mine.ended_ns = True, counters[NOW]
            mine.left = 1 if counters[_NUMBER] == 0 and rules.warm_up == 0 else rules.group
            counters[MISSING] += 1
            may_start(loop, worker)


@njit(**UNWRAPPED)
def _load(loop, rules):
    """A collective starts. Its members compute on, and who is back joins them; if it is synchronous all wait for its end.

    Whether Python has to say how long it takes.
    """
    counters, members = loop.counters, 0
    counters[_SIZE] = gathered(loop)
    counters[_NUMBER] += 1
    counters[READY], overlaps = 0, counters[_NUMBER] > rules.warm_up
    for worker in range(loop.workers.size):
        mine = loop.workers[worker]
        mine.member, mine.ready, mine.there = mine.ready, False, mine.ready and overlaps
        members += mine.member
        if mine.there:
            mine.left = rules.group
            counters[MISSING] += 1
            may_start(loop, worker)
    if overlaps:
        emit(loop, _LOAD, 0, 0, counters[_NUMBER])
        at(loop, counters[NOW], LATER, 0, BEGIN)
    if rules.by_number[members] < 0 or loop.partitions.shape[1] > 0:
        return True
    _reduce_at(loop, counters[NOW], rules.by_number[members] + rules.optimizer_ns)
    return False


@njit(_nrt=False)
def _reduce_at(loop, since_ns, length_ns):
    """The collective ends so long after a time."""
    loop.counters[_LENGTH_NS], loop.counters[_END_NS] = length_ns, since_ns + length_ns
    at(loop, since_ns + length_ns, FIRST, 0, OVER)


@njit
def _events(loop, rules):
    counters, workers = loop.counters, loop.workers
    while True:
        kind, worker, _ = upcoming(loop)
        if kind < 0:
            return kind
        mine = workers[worker]
        if kind == START:
            compute_alone(loop, worker, rules.group, min(counters[_END_NS], counters[HORIZON] + 1))
        elif kind == LATER:
            _join(loop, rules)
        elif kind == FIRST:
            emit(loop, _REDUCE, 0, 0, counters[_NUMBER] - 1, counters[_SIZE], counters[_LENGTH_NS])
            counters[_SIZE] = 0
            if counters[_NUMBER] <= rules.warm_up:
                emit(loop, _LOAD, 0, 0, counters[_NUMBER])
        elif kind == COMPUTED:
            mine.gradient = -1
            is_ready(loop, worker)
        elif kind == DOWN and mine.there:
            counters[READY] -= mine.ready
            counters[MISSING] -= not mine.ready
            mine.there = mine.ready = False
            if counters[_NUMBER] >= rules.warm_up:
                may_start(loop, worker)  # it had gone on computing
        if counters[MISSING] == 0 and counters[READY] > 0:
            if _load(loop, rules):
                return MEETING
        elif counters[MISSING] + counters[_SIZE] == 0 and kind != LATER and counters[NOW] > 0:
            at(loop, counters[NOW], LATER, 0, BEGIN)  # nobody computes, and nothing is waited for


@dataclass(frozen=True)
class Overlapped(Synchronous):
    r"""Accumulate while you communicate: the timing of ACCO, DPU and WP. After a warm-up nobody is idle.

    There is one copy of the parameters. A worker computes groups of micro-batches one after the other. After each group it
    looks whether its last collective has ended. If so it takes the new parameters, posts the sum of the gradients that it
    has taken since the last post, and goes on; if not it goes on with the same parameters. A collective starts when the
    last worker has posted and takes :math:`T`: with :math:`p_i(r)` the time worker i posts for collective r,

    .. math:: e(r) = \max_i p_i(r) + T, \qquad p_i(r + 1) = \text{the first end of a group of } i \text{ at } e(r)
        \text{ or later}

    and at least one group lies between two posts. For the first collective everyone computes one micro-batch (after a
    warm-up a group). Of what happens at the same nanosecond the end of a collective comes first.

    Events: a ``load`` when a collective starts, of the parameters at which everyone computes from its own post on (all see
    the same: nothing changes between two ends of collectives), and a ``reduce`` at its end, of the gradients taken at the
    parameters loaded one collective before. Its table has an entry for each micro-batch, so who computes faster weighs
    more; the durations are :math:`T` and, in the table, the micro-batches'.

    Stopped by a number of gradients, a run with slow collectives takes fewer and larger updates. Compare at equal updates
    and at equal time too. Only the number of workers of the topology counts.

    *Faults.* Who is down when the others have posted is left out, what it has computed since its last post is lost (it has
    taken its draws), and it is no longer waited for; when it is back it joins at the next load. If all are down, those who
    are back first compute a group at the parameters loaded last. A lost message is sent again (see
    :class:`~decentral.protocol.collectives.Collective`); a collective across a partition waits until that ends.

    Args:
        group: micro-batches between two looks (``n_grad_accumulation``).
        warm_up: so many synchronous rounds first: one group each, the collective, then the next round begins with what came
            out of it. For DPU; ZeRO-Offload recommends 40.
        collective: ``"ring"`` or ``"tree"``, of ``model_bytes``: a reduce-scatter and an all-gather are its two halves.
        collective_s: seconds of it instead of what the links say.
        optimizer_s: seconds of the (sharded) optimizer, which comes between the two halves: :math:`T` is the sum. A learned
            optimizer's are added.

    References:
        Nabli et al.: ACCO: Accumulate while you communicate (NeurIPS 2025; arXiv 2406.02613), read, and its released code;
        Ren et al.: ZeRO-Offload (USENIX ATC 2021), recalled.
    """

    needs: ClassVar[Needs] = {**MEAN_LINKS, **ONE_COPY, **LINKS_TIME}
    meets: ClassVar = "batches"
    group: int = 1
    warm_up: int = 0
    collective: str = "ring"
    collective_s: float | None = None
    optimizer_s: float = 0.0

    def __post_init__(self) -> None:
        check_integer("protocol.group", self.group, 1)
        check_integer("protocol.warm_up", self.warm_up, 0)
        check_choice("protocol.collective", self.collective, COLLECTIVES)
        check_times(self.collective_s, self.optimizer_s)

    def events_per_gradient(self, network: Network) -> float:
        """A load and a reduce for at least a group of every worker."""
        return 2 / (network.topology.n * self.group)

    def _source(self, network: Network, stop: Stop, seed: int, *, keeps: bool) -> Pieces:
        """All rounds up to the stop.

        Raises:
            InvalidInput: a stop before every worker has given one gradient.
        """
        n = network.topology.n
        if isinstance(stop, Gradients) and stop.gradients < n:
            raise InvalidInput(
                "stop.gradients", stop.gradients, f"at least {n}, the number of workers",
                "Each gives a micro-batch to the first collective.",
            )  # fmt: skip
        return super()._source(network, stop, seed, keeps=keeps)

    @property
    def ops(self) -> tuple[Op, ...]:
        """When a collective starts, and when it ends."""
        return LOAD, REDUCE

    def meetings(self, network: Network, loop: Loop) -> _Meetings:
        """Those of a run."""
        return _Meetings(self, network, loop)


class _Meetings(Meetings):
    """The collectives of a run of :class:`Overlapped`."""

    events = staticmethod(_events)

    def __init__(self, protocol: Overlapped, network: Network, loop: Loop) -> None:
        cluster, n = network.cluster or Cluster(), network.topology.n
        self.collective = Collective(
            cluster,
            n,
            protocol.collective,
            network.demand.model_bytes,
            loop.chances.seed,
            protocol.collective_s,
        )
        optimizer_ns = round((protocol.optimizer_s + network.demand.optimizer_s) * 1e9)
        rules = Rules(protocol.group, protocol.warm_up, self.collective.by_number, optimizer_ns)
        super().__init__(network, loop, rules)
        self.read = partial(read_log, ops=protocol.ops, n=n)

    def meet(self, loop: Loop) -> None:
        """A collective whose length is not known yet, or that waits for the end of a partition."""
        members = loop.workers["member"]
        length_ns = self.collective.ns(members) + self.rules.optimizer_ns
        _reduce_at(loop, together_ns(loop, int(loop.counters[NOW]), members), length_ns)


def rounds_of_counts(counts: ArrayLike, *, seed: int | None = None) -> Trace:
    """A trace of overlapped collectives with imposed numbers of micro-batches: a recorded run, a worked example.

    Collective r carries the gradients that the workers took since the one before it, at the parameters that were there
    after collective r - 2 (for the first two: the initial ones). Times are made up: a collective every second.

    Args:
        counts: (collectives, workers) micro-batches of each worker in each collective, at least 1. The k-th micro-batch of
            a worker is its k-th gradient. The first row is what is taken before the first collective, in ACCO one each.
        seed: keys the draws made on this trace.

    Raises:
        InvalidInput: not whole numbers from 1 on in a table of two axes.

    Example:
        >>> trace = rounds_of_counts([[1, 1, 1], [3, 3, 1], [2, 4, 1]])
        >>> trace.counts
        {'load': 4, 'reduce': 3}
    """
    counts = np.asarray(counts)
    if counts.ndim != 2 or counts.shape[1] < 2 or counts.dtype.kind not in "iu":
        got = f"{counts.dtype} of shape {counts.shape}"
        raise InvalidInput("counts", got, "integers (collectives, workers), of at least two workers")
    if counts.size and counts.min() < 1:
        r, i = np.argwhere(counts < 1)[0]
        raise InvalidInput(
            "counts",
            f"{counts[r, i]} of worker {i} in collective {r}",
            "at least one micro-batch of each worker",
        )
    rounds, n = counts.shape
    number = np.arange(2 * rounds + 1)  # load 0, load 1, reduce 0, load 2, reduce 1, ...
    reduces = (number > 0) & (number % 2 == 0)
    operands = np.zeros((len(number), 4), np.int32)
    operands[:, 2] = np.where(reduces, number // 2 - 1, (number + 1) // 2)
    operands[:, 3] = np.where(reduces, operands[:, 2], -1)
    sender = np.repeat(np.tile(np.arange(n), rounds), counts.ravel())
    groups = Groups.means(counts.sum(1), sender, np.zeros(len(sender)))
    replica = Replica(seed, float(rounds))
    return Trace(
        number / 2, reduces.astype(np.uint8), operands, (LOAD, REDUCE), n, (replica,), groups, reduces / 2
    )
