"""Synchronous gossip on real processes, in which a worker waits only for its neighbors.

Tensors go directly from worker to worker. The coordinator tracks the step that each worker has
reached, and decides which messages count after a fault, so that both ends of a link agree. A worker
that has begun a mixing step finishes it even in an outage.

A round consists of local gradient steps and then ``requirements.mixings`` mixing steps, called
*steps* here. They are numbered across rounds.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import numpy as np

from decentral.live.coordinator import Coordinator
from decentral.live.host import Host
from decentral.live.job import Tensors
from decentral.live.kernels import DECODE
from decentral.live.log import APPLIED
from decentral.live.rounds import PairwiseExchanges, RoundsWorker, Row
from decentral.protocol.engine.context import COORDINATOR
from decentral.protocol.gossip.exchange import ExchangeCoordinator
from decentral.protocol.synchronous.mixing import Mixing, random_pairs
from decentral.trace.groups import LOST
from decentral.trace.ops import MIX


class GossipWorker(Host, RoundsWorker):
    """A worker process that alternates between local steps and mixing with its neighbors."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._messages = defaultdict[int, dict[int, Tensors]](dict)

    def do_gossip(self, step: int, count: int, targets: list[int]) -> None:
        """Send the message of a mixing step, and then report to the coordinator where it was lost.

        ``count`` is the number of earlier ``mix`` events, which selects the random
        draws of the message.
        """
        message = self._message(count)
        pending_targets = set(targets)
        lost_targets = []

        def post(target: int, route: dict) -> None:
            """Really send the message. ``route`` has the timing with which the target delays it."""
            # A lost message is sent without tensors, so that its target stops waiting for it.
            tensors = None if target in lost_targets else message
            self.send_to(target, "link", tensors, what="gossip", route=route, fields={"step": step})

        def on_transmitted(target: int) -> None:
            pending_targets.remove(target)
            if not pending_targets:
                self.report(lost_targets)

        for target in targets:
            link = self.ctx.link(target)
            transmission_ns, is_lost = link.draw()
            if is_lost:
                lost_targets.append(target)
            self.links.send(
                link,
                transmission_ns,
                partial(post, target),
                on_transmitted=partial(on_transmitted, target),
            )
        if not targets:
            self.report(lost_targets)

    def on_gossip(self, sender: int, tensors: Tensors | None, step: int) -> None:
        """Store a neighbor's message, which is None if it was lost, and tell the coordinator."""
        if tensors is not None:
            self._messages[step][sender] = tensors
        self.send_to(COORDINATOR, "delivery", step=step, source=sender, is_lost=tensors is None)

    def on_mix(self, _: int, step: int, row: Row) -> None:
        """Apply this worker's row of the mixing matrix to the messages of a step."""
        self.received = {
            sender: self.kernels(DECODE, sender, 0, message)[0]
            for sender, message in self._messages[step].items()
        }
        for finished in [number for number in self._messages if number <= step]:
            del self._messages[finished]
        self.write(self.combined(row), self.stamp(), APPLIED, step=step)


class _Phase(enum.IntEnum):
    """The phases of a step, in order. Only the first step of a round has a computation."""

    IDLE = enum.auto()
    COMPUTING = enum.auto()
    READY = enum.auto()
    SENDING = enum.auto()
    RECEIVING = enum.auto()


@dataclass(order=True)
class _Position:
    """The progress of a worker that takes part in the rounds."""

    step: int
    phase: _Phase = _Phase.IDLE


@dataclass
class _Step:
    """The state of a mixing step that some worker has reached.

    A link is a pair ``(source, target)``.

    Attributes:
        links: The links of the step if there are no faults.
        mixing: The weights of the links, or None if the step consists of pairwise exchanges.
        reached: The workers that have begun the step.
        awaited: The links whose message the target still waits for.
        usable: The links whose message has been neither lost nor canceled.
        lost: The links whose message was sent and lost.
        rows: The row of the mixing matrix with which each worker has finished the step.
        began_ns: The time at which the latest worker began the step.
    """

    links: list[tuple[int, int]]
    mixing: Mixing | None
    reached: set[int] = field(default_factory=set)
    awaited: set[tuple[int, int]] = field(default_factory=set)
    usable: set[tuple[int, int]] = field(default_factory=set)
    lost: set[tuple[int, int]] = field(default_factory=set)
    rows: dict[int, Row] = field(default_factory=dict)
    began_ns: int = 0

    def targets_of(self, worker: int) -> list[int]:
        """Return the workers that will use the message of ``worker``."""
        return sorted(target for source, target in self.usable if source == worker)

    def cancel(self, worker: int) -> None:
        """Cancel the messages from and to a worker."""
        self.awaited = {link for link in self.awaited if worker not in link}
        self.usable = {link for link in self.usable if worker not in link}


class GossipLeader(Host, Coordinator):
    """The coordinator of ``Rounds`` for algorithms that mix with neighbors or exchange in pairs.

    A worker that returns from an outage restores its state, and joins the first round that no
    worker has begun.
    """

    node_protocol: Any = PairwiseExchanges()

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        job = self.job
        self._schedule: Any = self.protocol.schedule_of(job.environment)
        self._is_pairwise = self.requirements.patterns[0] in ("exchange", "pairs")
        self._local_steps = self.requirements.local_steps
        self._has_outages = any(job.outages_ns())
        # the step and phase of each worker that takes part
        self._positions: dict[int, _Position] = {}
        self._steps: dict[int, _Step] = {}  # the steps in progress, by number
        self._oldest_step = 0  # the first step that some worker has yet to finish
        self._next_round_step = 0  # the first step of the first round that no worker has begun
        self._skipped_steps = 0  # finished steps for which no mix event was logged
        self._latest_order = [0] * job.n  # by worker; replies to earlier orders are ignored
        self._unreported = set(range(job.n))  # workers that have not yet reported being up or down
        # "keep", "reset" or "copy" for each worker that went down
        self._recovery: dict[int, str] = {}
        self._restoring: set[int] = set()  # workers that are restoring their state
        # a worker may copy a state once all have reached this step
        self._restore_from_step = [0] * job.n
        random_pairs(job.seed, job.n, 0)  # This compiles the function before the clock starts.

    def _order(self, worker: int, what: str, **fields: Any) -> None:
        self._latest_order[worker] += 1
        self.send_to(worker, "order", order=self._latest_order[worker], what=what, **fields)

    # -- messages from the workers -----------------------------------------------------------------

    def on_beat(self, node: int, gradients: int) -> None:
        """Handle a heartbeat.

        Gradients before a ``mix`` event count only once their round is in the log.
        """
        super().on_beat(node, gradients if self._is_pairwise else 0)

    def on_report(self, worker: int, order: int, value: Any) -> None:
        """Note that a worker has restored its state, computed, or transmitted its messages."""
        if order != self._latest_order[worker]:
            return
        position = self._positions.get(worker)
        if position is None:
            self._restoring.discard(worker)
            self._restore_from_step[worker] = self._next_round_step
        elif position.phase == _Phase.COMPUTING:
            position.phase = _Phase.READY
        else:
            position.phase = _Phase.RECEIVING
            self._steps[position.step].usable -= {(worker, target) for target in value}

    def on_delivery(self, worker: int, step: int, source: int, is_lost: bool) -> None:
        """Note that a worker no longer waits for the message of ``source``."""
        if step in self._steps:
            self._steps[step].awaited.discard((source, worker))
            if is_lost:
                self._steps[step].lost.add((source, worker))
                self._steps[step].usable.discard((source, worker))

    # -- membership --------------------------------------------------------------------------------

    def on_up(self, worker: int) -> None:
        """Note that a worker is up, so that it joins a later round."""
        self.up.add(worker)
        self._unreported.discard(worker)

    def on_down(self, worker: int) -> None:
        """Note that a worker is down, so that it leaves as soon as it is not in a mixing step."""
        super().on_down(worker)
        self._unreported.discard(worker)
        environment = self.job.environment
        self._recovery.setdefault(
            worker, "copy" if environment.shares_state else environment.on_return
        )

    def gone(self, worker: int) -> None:
        """Cancel all unused messages of a worker whose process is lost."""
        super().gone(worker)
        self._recovery[worker] = "copy"
        self._restoring.discard(worker)
        self._leave(worker, first_step=0)

    def _leave(self, worker: int, first_step: int) -> None:
        self._positions.pop(worker, None)
        self._restore_from_step[worker] = self._next_round_step
        for number, step in self._steps.items():
            if number >= first_step:
                step.cancel(worker)

    def _restore_returned(self) -> None:
        for worker in (self.up & self._recovery.keys()) - self._positions.keys() - self._restoring:
            # A copy from a neighbor in an earlier round would have no place in a trace that is
            # ordered by round.
            if (
                self._recovery[worker] != "copy"
                or self._oldest_step >= self._restore_from_step[worker]
            ):
                self._restoring.add(worker)
                self._order(worker, "restore", how=self._recovery.pop(worker), sources=None)

    def _open_round(self) -> None:
        """Begin the next round, with all workers that are ready to join."""
        joining = self.up - self._positions.keys() - self._recovery.keys() - self._restoring
        self.admit(joining)
        self._positions |= {worker: _Position(self._next_round_step) for worker in sorted(joining)}
        if self._positions:
            self._next_round_step += self.requirements.mixings

    # -- steps -------------------------------------------------------------------------------------

    def settle(self) -> None:
        """Let every worker proceed as far as the latest message allows."""
        super().settle()
        while not self._unreported:
            self._close_steps()
            self._restore_returned()
            if not self._positions:
                self._open_round()
            advanced = [self._advance(worker) for worker in list(self._positions)]
            if not any(advanced):
                return

    def _advance(self, worker: int) -> bool:
        """Move a worker to its next phase if it need not wait, and return whether it moved.

        The phases are IDLE, COMPUTING, READY, SENDING and RECEIVING. Only the first step of
        a round computes.
        """
        position = self._positions[worker]
        went_down = worker in self._recovery
        if went_down and position.phase < _Phase.SENDING:
            self._leave(worker, position.step)
            return True
        if position.phase == _Phase.RECEIVING:
            return self._finish_step(worker, position.step)
        if position.phase in (_Phase.COMPUTING, _Phase.SENDING):
            return False  # The worker's report ends these phases.
        # With a barrier, the worker waits until no other is at an earlier step or phase.
        if self.protocol.barrier and min(self._positions.values()) < position:
            return False
        is_first_of_round = position.step % self.requirements.mixings == 0
        if position.phase == _Phase.IDLE and is_first_of_round:
            if position.step == self._next_round_step:
                # This worker is the first to reach the round.
                self._open_round()
            position.phase = _Phase.COMPUTING
            self._order(worker, "compute", steps=self._local_steps)
        else:
            self._begin_step(worker, position)
        return True

    def _new_step(self, number: int) -> _Step:
        """Create a step with the directed links of its mixing matrix or of its pairs."""
        schedule = self._schedule
        if not self._is_pairwise:
            mixing = Mixing.of(schedule, number % schedule.period)
            return _Step(
                list(zip(mixing.source.tolist(), mixing.target.tolist(), strict=True)), mixing
            )
        if schedule is None or self.requirements.patterns == ("pairs",):
            pairs = random_pairs(self.job.seed, self.job.n, number)
        else:
            pairs = schedule.pairs(number % schedule.period)
        links = []
        for low, high in pairs.tolist():
            links += [(low, high), (high, low)]
        return _Step(links, mixing=None)

    def _begin_step(self, worker: int, position: _Position) -> None:
        """Order a worker to send its messages, or start its exchange if its partner waits."""
        number = position.step
        if number not in self._steps:
            self._steps[number] = self._new_step(number)
        step = self._steps[number]
        self._choose_links(worker, number)
        step.reached.add(worker)
        step.began_ns = self.cause_ns
        targets = step.targets_of(worker)
        if self._is_pairwise:
            position.phase = _Phase.RECEIVING
            for partner in step.reached.intersection(targets):
                # From now on, the two wait for the end of their exchange instead of for each other.
                step.awaited -= {(worker, partner), (partner, worker)}
                self._exchanges.pair(*sorted((worker, partner)))
        else:
            position.phase = _Phase.SENDING
            # selects the random draws of the message
            earlier_mix_events = number - self._skipped_steps
            self._order(worker, "gossip", step=number, count=earlier_mix_events, targets=targets)

    def _choose_links(self, worker: int, number: int) -> None:
        """Decide which links a step uses, among those that ``worker`` reaches first.

        A link is used if its other end will reach the step too, and no network partition
        separates the ends.
        """
        step = self._steps[number]
        not_past = {other for other, position in self._positions.items() if position.step <= number}
        coming = not_past - step.reached
        for link in step.links:
            if worker in link and coming.issuperset(link) and not self.apart(*link):
                step.awaited.add(link)
                step.usable.add(link)

    @property
    def _exchanges(self) -> ExchangeCoordinator:
        return cast(ExchangeCoordinator, self.ctx.node)

    def _finish_step(self, worker: int, number: int) -> bool:
        """Let a worker mix and move on if it has all its messages, and return whether it has."""
        step = self._steps[number]
        if any(target == worker for _, target in step.awaited):
            return False
        if any(worker in pair for pair in self._exchanges.in_progress.values()):
            return False
        if step.mixing is not None:
            # Otherwise the step is pairwise, and there is nothing left to apply. Under push-sum,
            # the sender keeps the share of a target that goes down before it reaches the step. Its
            # own weight is therefore unknown until all its targets have reached the step.
            may_keep_shares = step.mixing.push_sum and self._has_outages
            if may_keep_shares and not step.reached.issuperset(step.targets_of(worker)):
                return False
            arrived = np.array([link in step.usable for link in step.links], bool)
            all_workers = np.ones(self.job.n, bool)
            receivers, senders, weights = step.mixing.table(arrived, arrived, all_workers)
            # The worker's row of the mixing matrix lists its senders and their weights.
            in_row = receivers == worker
            step.rows[worker] = (senders[in_row].tolist(), weights[in_row].tolist())
            self.send_to(worker, "mix", step=number, row=step.rows[worker])
        self._positions[worker] = _Position(number + 1)
        return True

    def _close_steps(self) -> None:
        """Log the steps that all workers have finished."""
        end = min(
            (position.step for position in self._positions.values()), default=self._next_round_step
        )
        for number in range(self._oldest_step, end):
            step = self._steps.pop(number, None)
            if step is not None and step.rows:
                self._log_mix(number, step)
            else:
                self._skipped_steps += 1
        self._oldest_step = end

    def _log_mix(self, number: int, step: _Step) -> None:
        # A sender whose process was lost before it finished the step needs a row too.
        rows = {
            sender: ([sender], [1.0]) for senders, _ in step.rows.values() for sender in senders
        }
        entries = [
            (receiver, sender, weight)
            for receiver, row in sorted((rows | step.rows).items())
            for sender, weight in zip(*row, strict=True)
        ]
        entries += [(LOST - target, source, 0.0) for source, target in sorted(step.lost)]
        time_ns = self.stamp()
        table = list(zip(*entries, strict=True))
        self.log(time_ns, MIX.name, 0, took_ns=time_ns - step.began_ns, table=table, step=number)
        if number % self.requirements.mixings == 0:
            self.gradients += self._local_steps * len(step.rows)
