"""Synchronous gossip without a barrier, simulated message by message.

This is needed if messages of different rounds can compete for a NIC, or if crashes and partitions change who waits for whom.

The workers that can reach each other do a round as one *cohort*, which is formed when the first of them begins that round.
Cohorts that are cut off from each other advance at their own pace. The trace records round after round, so the events of a
worker that runs ahead are held back until all earlier rounds are complete.
"""

from __future__ import annotations

import heapq
import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import scipy.sparse as sp
from scipy.sparse.csgraph import connected_components

from decentral.cluster.compute import LONGEST_NS
from decentral.cluster.sharing import FairSharing
from decentral.cluster.transport import Link, LinkTable
from decentral.engine.ops import ABANDON, COPY, GRADIENT, GRADIENT_COMMIT, GRADIENT_START, MIX, Op
from decentral.errors import Conflict
from decentral.protocol.base import RoundIncomplete
from decentral.protocol.observer import EndOfEvents
from decentral.protocol.synchronous.base import NEVER
from decentral.protocol.synchronous.mixing import MixingStep
from decentral.protocol.synchronous.round_log import COMPUTE, CRASH, RECOVERY, SYNC, RoundLog
from decentral.protocol.synchronous.rounds_run import RoundsRun


class _HeldEvent(NamedTuple):
    """An event that has happened but is not logged yet."""

    op: Op
    time_ns: int
    operands: tuple[int, ...]
    duration_ns: int = 0


@dataclass(eq=False)
class _Step:
    """The progress of one cohort through one mixing step. A message is identified by its link.

    Attributes:
        unfinished: The workers that have yet to end the step.
        sent_ns: When each worker that has reached the step sent its messages.
        awaited: The messages whose transmission or arrival each of these workers still waits for.
        arrived: The messages whose travel is over, including those in ``lost``.
        canceled: The messages that a crash or a partition has removed from the step.
        senders: The mask of the workers whose messages have a payload, or None for all.
    """

    plan: MixingStep
    unfinished: set[int]
    senders: np.ndarray | None = None
    sent_ns: dict[int, int] = field(default_factory=dict)
    ended_ns: dict[int, int] = field(default_factory=dict)
    awaited: dict[int, set[Link]] = field(default_factory=dict)
    arrived: set[Link] = field(default_factory=set)
    lost: set[Link] = field(default_factory=set)
    canceled: set[Link] = field(default_factory=set)
    longest_transit_ns: int = 0


@dataclass(eq=False)
class _Round:
    """One round of the trace, which holds at most one cohort of each worker.

    Attributes:
        busy: The workers that have yet to end the round.
        commits: The gradients that overlapped with the mixing step, and are logged after it.
    """

    index: int
    cohorts: list[_Cohort] = field(default_factory=list)
    busy: set[int] = field(default_factory=set)
    commits: list[_HeldEvent] = field(default_factory=list)
    logged_steps: int = 0


@dataclass(eq=False)
class _Cohort:
    """Workers that do a round together. ``number`` counts their rounds, and so selects their mixing matrices."""

    round: _Round
    number: int
    members: set[int]
    steps: list[_Step]


@dataclass(eq=False)
class _Worker:
    """A worker from the time when it joins until it crashes.

    Attributes:
        cohorts: Its current or next cohort, followed by the later ones that have been formed.
        has_begun: Whether it has begun the round of ``cohorts[0]``.
        step: The mixing step in which it waits, if any.
        steps_done: The number of mixing steps that it has ended in this round.
        gradient: The gradient that overlaps with the mixing step, if any, with the time at which it will be computed.
    """

    rank: int
    cohorts: deque[_Cohort] = field(default_factory=deque)
    has_begun: bool = False
    step: _Step | None = None
    steps_done: int = 0
    gradient: _HeldEvent | None = None


class DriftingRoundsRun(RoundsRun):
    """A run of ``Rounds`` in which a queue of events tracks every worker and message."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        assert self.mixing is not None
        self._steps = self.mixing
        self._now_ns = 0
        self._queue: list[tuple[int, int, int, Callable[..., None], tuple]] = []
        self._serial = itertools.count()
        self._workers: dict[int, _Worker] = {}
        self._components: np.ndarray | None = None
        self._next_number = np.zeros(self.n, np.int64)  # of each worker's next new cohort
        self._free_from = np.zeros(self.n, np.int64)  # the first round in which each worker can join a cohort

        self._open_rounds: deque[_Round] = deque()  # The first has the index ``self.number``.
        self._held: dict[int, list[_HeldEvent]] = defaultdict(list)
        self._logged_ns = 0  # No further event is logged before this time.
        self._can_log = False
        self._last_round = NEVER

        self._sharing = FairSharing(np.empty((0, 3), np.int64), np.empty(0))
        self._shared_tables: list[LinkTable] = []
        self._shared_rows: dict[tuple[int, int], int] = {}

        # The observer needs each round before its times are known, so it gets a log of its own.
        self.log = RoundLog(self.log.ops, self.n, self.log.piece_size)
        self._preview = RoundLog(self.log.ops, self.n, self.log.piece_size)
        if self._steps.queries_senders and (self.overlap or self.round_ns is not None):
            raise Conflict(
                "protocol.barrier",
                f"{self.requirements.algorithm_name} skips messages. On shared NICs, this can be combined with "
                "protocol.overlap or protocol.round_s only if all workers mix at the same time. "
                "Remove that setting, or set protocol.barrier = true.",
                got=False,
            )

    def rounds(self) -> Iterator[int]:
        """Process the events in order of time, see :meth:`SynchronousRun.rounds`."""
        self._apply_outages()
        for rank in self.outages.up_workers.tolist():
            self._join(rank)
        for from_ns, until_ns, _ in self.partitions.intervals:
            # A partition begins and ends before anything else happens at the same instant.
            self._schedule(from_ns, COMPUTE, self._apply_partitions)
            self._schedule(until_ns, COMPUTE, self._apply_partitions)

        while (next_ns := self._advance()) <= self.horizon_ns:
            while self._log_oldest_round():
                if self.gradients_left <= 0 or self.number > self._last_round:
                    return
            yield min(self._logged_ns, self._now_ns)
        self._log_oldest_round()
        if self.gradients_left == 0 and next_ns < LONGEST_NS:
            raise RoundIncomplete

    def _schedule(self, time_ns: int, phase: int, action: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self._queue, (time_ns, phase, next(self._serial), action, arguments))

    def _advance(self) -> int:
        """Simulate until a step or a round is complete and return that time, or return the next time after the horizon."""
        queue = self._queue
        self._can_log = False
        while not self._can_log:
            transmitted_ns = self._sharing.next_finish_ns()
            now_ns = min(queue[0][0], transmitted_ns)  # The next change of membership is always queued.
            if now_ns > self.horizon_ns:
                return now_ns
            self._now_ns = now_ns
            if transmitted_ns == now_ns:
                for (step, link), _ in self._sharing.finish(now_ns):
                    self._travel(step, link, link.latency_ns)
                    self._release(step, link.source, link)
            while queue[0][0] == now_ns:
                _, _, _, action, arguments = heapq.heappop(queue)
                action(*arguments)
        return self._now_ns

    # -- one worker's round -----------------------------------------------------------------------------------------------

    def _is_up(self, worker: _Worker) -> bool:
        return self._workers.get(worker.rank) is worker

    def _begin_round(self, worker: _Worker) -> None:
        if not self._is_up(worker):
            return
        if not worker.cohorts:
            self._form_cohort(worker.rank)
        worker.has_begun = True
        worker.steps_done = 0
        held = self._held[worker.cohorts[0].round.index]
        if self.overlap:
            operands = (worker.rank, self.gradients_started)
            self.gradients_started += 1
            duration_ns = self.compute_times.take(worker.rank)
            held.append(_HeldEvent(GRADIENT_START, self._now_ns, operands))
            worker.gradient = _HeldEvent(GRADIENT_COMMIT, self._now_ns + duration_ns, operands, duration_ns)
            self._send(worker)
        else:
            self._schedule(self._compute(worker.rank, held), COMPUTE, self._send, worker)

    def _compute(self, rank: int, held: list[_HeldEvent]) -> int:
        """Hold the local steps that a worker completes in this round, and return when it is ready to send."""
        deadline_ns = NEVER if self.round_ns is None else self._now_ns + self.round_ns
        stop_ns = min(int(self.outages.crash_ns[rank]), deadline_ns, self.horizon_ns)
        clock_ns = self._now_ns
        for _ in range(self.local_steps if self.round_ns is None else NEVER):
            if clock_ns >= stop_ns:
                return deadline_ns
            duration_ns = self.compute_times.take(rank)
            clock_ns += duration_ns
            if clock_ns <= stop_ns:
                held.append(_HeldEvent(GRADIENT, clock_ns, (rank,), duration_ns))
        return clock_ns

    def _send(self, worker: _Worker) -> None:
        """Let a worker reach its next mixing step, send its messages and begin to wait."""
        if not self._is_up(worker):
            return
        rank = worker.rank
        cohort = worker.cohorts[0]
        worker.step = step = cohort.steps[worker.steps_done]
        step.sent_ns[rank] = self._now_ns
        step.awaited[rank] = awaited = set()
        for link in step.plan.links_of_worker[rank]:
            if link.source not in cohort.members or link.target not in cohort.members:
                step.canceled.add(link)
            if link in step.canceled or link in step.arrived:
                continue
            if link.target == rank or self._transmit(step, link):
                awaited.add(link)
        if not awaited:
            self._end_step(step, rank)

    def _transmit(self, step: _Step, link: Link) -> bool:
        """Hand a message to its link, and return whether the sender has to wait for the transmission."""
        transmission_ns, is_lost = link.draw()
        if is_lost:
            step.lost.add(link)
        if step.senders is not None and not step.senders[link.source]:
            self._travel(step, link, link.empty_latency_ns)
            return False
        if link.is_limited:
            row = self._shared_rows[link.source, link.target]
            self._sharing.send(row, link.size_bytes(transmission_ns), (step, link), self._now_ns)
        else:
            self._travel(step, link, link.latency_ns)
        return link.is_limited

    def _travel(self, step: _Step, link: Link, latency_ns: int) -> None:
        if latency_ns:
            self._schedule(self._now_ns + latency_ns, COMPUTE, self._arrive, step, link)
        else:
            self._arrive(step, link)

    def _arrive(self, step: _Step, link: Link) -> None:
        step.arrived.add(link)
        step.longest_transit_ns = max(step.longest_transit_ns, self._now_ns - step.sent_ns[link.source])
        self._release(step, link.target, link)

    def _release(self, step: _Step, rank: int, link: Link) -> None:
        """Let a worker stop waiting for one message."""
        awaited = step.awaited.get(rank)
        if awaited and link in awaited:
            awaited.remove(link)
            if not awaited:
                self._end_step(step, rank)

    def _end_step(self, step: _Step, rank: int) -> None:
        step.ended_ns[rank] = self._now_ns
        step.unfinished.remove(rank)
        self._can_log |= not step.unfinished
        worker = self._workers.get(rank)
        if worker is None or worker.step is not step:  # It has crashed since it sent.
            return
        worker.step = None
        worker.steps_done += 1
        if worker.steps_done < self.requirements.mixings:
            self._schedule(self._now_ns, COMPUTE, self._send, worker)
        elif worker.gradient is not None:
            self._schedule(max(self._now_ns, worker.gradient.time_ns), COMPUTE, self._end_round, worker)
        else:
            self._end_round(worker)

    def _end_round(self, worker: _Worker) -> None:
        if not self._is_up(worker):
            return
        ended = worker.cohorts.popleft().round
        if worker.gradient is not None:
            ended.commits.append(worker.gradient._replace(time_ns=self._now_ns))
            worker.gradient = None
        worker.has_begun = False
        ended.busy.remove(worker.rank)
        self._can_log |= not ended.busy
        self._schedule(self._now_ns, SYNC, self._begin_round, worker)

    # -- cohorts ----------------------------------------------------------------------------------------------------------

    def _form_cohort(self, rank: int) -> None:
        """Give a new round to all workers that are connected to one worker."""
        if self._components is None:
            self._components = self._find_components()
        members = np.flatnonzero(self._components == self._components[rank])
        ranks = members.tolist()
        number = int(self._next_number[members].max())
        mixings = self.requirements.mixings
        steps = [_Step(self._steps[number * mixings + k], set(ranks)) for k in range(mixings)]
        cohort = _Cohort(self._round_from(int(self._free_from[members].max())), number, set(ranks), steps)
        cohort.round.cohorts.append(cohort)
        cohort.round.busy.update(ranks)
        self._next_number[members] = number + 1
        self._free_from[members] = cohort.round.index + 1
        for member in ranks:
            self._workers[member].cohorts.append(cohort)
        if steps[0].plan.links.table not in self._shared_tables:
            self._share_new_links()
        if self._steps.queries_senders and self._last_round == NEVER:
            self._query_senders(cohort)

    def _round_from(self, first_index: int) -> _Round:
        """Return the newest round if it can take another cohort, which saves the executor a mixing step, or else a new one."""
        rounds = self._open_rounds
        if not rounds or rounds[-1].index < first_index or rounds[-1].logged_steps:
            rounds.append(_Round(self.number + len(rounds)))
        return rounds[-1]

    def _sides(self) -> np.ndarray:
        """Return labels, shape ``(n,)``, that are equal for workers that are up and that no partition separates."""
        ranks = np.fromiter(self._workers, np.int64)
        sides = -1 - np.arange(self.n)
        sides[ranks] = np.searchsorted(sorted(self.cuts(self._now_ns)), ranks, side="right")
        return sides

    def _find_components(self) -> np.ndarray:
        sides = self._sides()
        if self._steps.links is None:  # Any two workers can form a random pair.
            return sides
        table = self._steps.links.table
        usable = sides[table.source] == sides[table.target]
        ends = (table.source[usable], table.target[usable])
        graph = sp.coo_array((usable[usable], ends), shape=(self.n, self.n))
        return connected_components(graph, directed=False)[1]

    def _open_steps(self) -> Iterator[tuple[_Cohort, _Step]]:
        for open_round in self._open_rounds:
            for cohort in open_round.cohorts:
                yield from ((cohort, step) for step in cohort.steps)

    def _share_new_links(self) -> None:
        """Move the transmissions to a sharing model of all links in use, which change with every set of random pairs."""
        transmissions = self._sharing.in_progress(self._now_ns)
        steps = [step for _, step in self._open_steps()] + [step for (step, _), _ in transmissions]
        self._shared_tables = list(dict.fromkeys(step.plan.links.table for step in steps))
        keys = np.concatenate([table.source * self.n + table.target for table in self._shared_tables])
        source, target = np.divmod(np.unique(keys), self.n)
        table = LinkTable.between(self.cluster.links, source, target, self._steps.message_bytes, self.seed)
        self._sharing = FairSharing(table.resources, table.capacity_bytes_per_s)
        pairs = zip(source.tolist(), target.tolist(), strict=True)
        self._shared_rows = {pair: row for row, pair in enumerate(pairs)}
        for (step, link), remaining_bytes in transmissions:
            row = self._shared_rows[link.source, link.target]
            self._sharing.send(row, remaining_bytes, (step, link), self._now_ns)

    def _query_senders(self, cohort: _Cohort) -> None:
        """Execute a round in advance to learn who skips its messages. Such runs have no faults, so its events are certain."""
        assert self.observer is not None
        times_ns = np.full((self.local_steps, self.n), self._now_ns)
        self._preview.add_many(GRADIENT, times_ns, self.outages.up_workers)
        for step in cohort.steps:
            try:
                step.senders = self.observer.will_send(self._preview.take_all(), self._now_ns / 1e9)
            except EndOfEvents:
                self._last_round = cohort.round.index
                return
            weights = step.plan.matrix.table(np.ones(len(step.plan.rows), bool), self.outages.up)
            self._preview.add(MIX, self._now_ns, 0, self._preview.add_table(*weights))

    # -- faults -----------------------------------------------------------------------------------------------------------

    def _apply_outages(self) -> None:
        self.outages.advance(self._now_ns, self.on_crash, self.on_recovery)
        self._schedule(self.outages.next_change_ns, CRASH, self._apply_outages)

    def _apply_partitions(self) -> None:
        self._components = None
        for cohort, step in self._open_steps():
            self._update_messages(cohort, step, sorted(cohort.members))

    def _update_messages(self, cohort: _Cohort, step: _Step, ranks: Iterable[int]) -> None:
        """Cancel or restore the messages of some workers. Both directions of a link share their fate, which keeps the mean."""
        cuts = self.cuts(self._now_ns)
        for rank in ranks:
            for link in step.plan.links_of_worker[rank]:
                ends_reached = (link.source in step.sent_ns) + (link.target in step.sent_ns)
                is_cut = any((link.source < k) != (link.target < k) for k in cuts)
                is_usable = not is_cut and cohort.members >= {link.source, link.target}
                if is_usable and ends_reached == 0:
                    step.canceled.discard(link)
                elif not is_usable and ends_reached < 2:
                    step.canceled.add(link)
                    self._release(step, link.source, link)
                    self._release(step, link.target, link)

    def on_crash(self, worker: int, time_ns: int) -> None:
        """Remove a worker from its cohorts, so that its neighbors stop waiting for it."""
        super().on_crash(worker, time_ns)
        crashed = self._workers.pop(worker, None)
        self._components = None
        if crashed is None or not crashed.cohorts:
            return
        index = crashed.cohorts[0].round.index
        self._free_from[worker] = index + crashed.has_begun
        self._next_number[worker] = crashed.cohorts[0].number + crashed.has_begun
        if crashed.gradient is not None:
            self._held[index].append(_HeldEvent(ABANDON, time_ns, crashed.gradient.operands))
        for cohort in crashed.cohorts:
            cohort.members.remove(worker)
            cohort.round.busy.remove(worker)
            for step in cohort.steps:
                if worker not in step.sent_ns:
                    step.unfinished.remove(worker)
                self._update_messages(cohort, step, [worker])
        self._can_log = True

    def on_recovery(self, worker: int, time_ns: int) -> None:
        """Let a worker join once its state is restored."""
        super().on_recovery(worker, time_ns)
        self._schedule(int(self.joined_ns[worker]), RECOVERY, self._join, worker)

    def _join(self, rank: int) -> None:
        """Add a worker to the rounds that its slowest neighbor has not begun."""
        self._workers[rank] = worker = _Worker(rank)
        self._components = None
        self._schedule(self._now_ns, SYNC, self._begin_round, worker)
        if not self._open_rounds:
            return
        slowest = self._workers[min(self._neighbors(rank), key=self._current_round, default=rank)]
        for cohort in list(slowest.cohorts)[slowest.has_begun :]:
            if cohort.round.index < self._free_from[rank]:
                continue
            worker.cohorts.append(cohort)
            cohort.members.add(rank)
            cohort.round.busy.add(rank)
            self._free_from[rank] = cohort.round.index + 1
            self._next_number[rank] = cohort.number + 1
            for step in cohort.steps:
                step.unfinished.add(rank)
                self._update_messages(cohort, step, [rank])

    def _neighbors(self, rank: int) -> list[int]:
        """Return the workers that one worker can reach and mixes with in some step."""
        if self._steps.links is None:
            candidates = np.delete(np.arange(self.n), rank)
        else:
            table = self._steps.links.table
            candidates = np.union1d(table.source[table.target == rank], table.target[table.source == rank])
        reachable = self.reachable(rank, candidates, self._now_ns).tolist()
        return [other for other in reachable if other in self._workers]

    # -- the trace --------------------------------------------------------------------------------------------------------

    def _current_round(self, rank: int) -> int:
        """Return the index of the round to which a worker's present state belongs."""
        worker = self._workers.get(rank)
        if worker is not None and worker.cohorts:
            return worker.cohorts[0].round.index
        return max(int(self._free_from[rank]), self.number)

    def log_membership(self, op: Op, time_ns: int, *workers: int, duration_ns: int = 0) -> None:
        """Hold a departure or a return until the earlier rounds of its workers are logged."""
        index = max(map(self._current_round, workers))
        if op == COPY:
            self._free_from[workers[0]] = index
        self._held[index].append(_HeldEvent(op, time_ns, workers, duration_ns))

    def _log_oldest_round(self) -> bool:
        """Log what has happened so far in the oldest round, and return whether that round has ended."""
        self._log_events(self._held.pop(self.number, []))
        if not self._open_rounds:
            return False
        oldest = self._open_rounds[0]
        while oldest.logged_steps < self.requirements.mixings:
            steps = [cohort.steps[oldest.logged_steps] for cohort in oldest.cohorts]
            if any(step.unfinished for step in steps):
                return False
            self._logged_ns = max(
                self._now_ns, self._logged_ns + (oldest.logged_steps == 0 and not self.overlap)
            )
            self._log_mixing([step for step in steps if step.sent_ns])
            oldest.logged_steps += 1
        self._log_events(oldest.commits)
        oldest.commits.clear()
        if oldest.busy:
            return False
        self._logged_ns = max(self._now_ns, self._logged_ns)
        self._open_rounds.popleft()
        self.number += 1
        return True

    def _log_events(self, events: list[_HeldEvent]) -> None:
        for op, time_ns, operands, duration_ns in events:
            is_local_step = op is GRADIENT
            # As in a vectorized round, late gradients follow the previous mixing step by one nanosecond.
            earliest_ns = self._logged_ns + is_local_step
            self.log.add(op, time_ns, *operands, duration_ns=duration_ns, earliest_ns=earliest_ns)
            self.gradients_left -= is_local_step

    def _log_mixing(self, steps: list[_Step]) -> None:
        """Log the simultaneous mixing steps of several cohorts as one."""
        duration_ns = max((step.longest_transit_ns for step in steps), default=0)
        outcomes = []
        for plan in dict.fromkeys(step.plan for step in steps):
            delivered = np.zeros(len(plan.links.table), bool)
            ends_ns = np.full(self.n, -1)
            for step in steps:
                if step.plan is plan:
                    delivered[[link.row for link in step.arrived - step.lost - step.canceled]] = True
                    ends_ns[list(step.ended_ns)] = list(step.ended_ns.values())
            if self._steps.paired:
                plan.log_exchanges(self.log, delivered[plan.rows], ends_ns, duration_ns, self._logged_ns)
            else:
                outcomes.append((plan, delivered[plan.rows], ends_ns >= 0))
        if not outcomes:
            return
        if len(outcomes) == 1:
            plan, arrived, members = outcomes[0]
            table = plan.add_table(self.log, arrived, members)
        else:
            tables = [plan.matrix.table(arrived, members) for plan, arrived, members in outcomes]
            table = self.log.add_table(*map(np.concatenate, zip(*tables, strict=True)))
        self.log.add(MIX, self._logged_ns, 0, table, duration_ns=duration_ns)
