"""Max-min fair sharing of links and NICs, as in flow-level network simulators.

Each link transmits its messages in order. The messages at the heads of the links, called *flows*, get the max-min fair
rates: no resource carries more than its capacity, and no flow can be sped up without slowing one that is at most as fast.

Equivalently, every NIC has a *level*, which is the largest rate that it grants to one flow, and the rate of a flow is the
smallest of its link's capacity and the levels of its NICs. :class:`FairSharing` maintains these levels incrementally:

* A flow that is alone on its NICs has a constant rate.
* The flows that compete at exactly one NIC are its *members*. Those that the NIC slows down all have the same rate, so one
  counter of bytes served per flow (virtual time) tracks them all, and a change of the level does not touch them.
* A flow that competes at both of its NICs *couples* them. A change of one level is passed on to the other NIC, until no level
  changes. This takes finitely many steps (Charny et al.; not checked against the paper), each linear in the number of coupled
  flows at one NIC.

References:
    Bertsekas, Gallager: Data Networks (1992), section 6.5. Charny, Clark, Jain: Congestion control with explicit rate
    indication (ICC 1995). Velho et al.: On the validity of flow-level TCP network models for grid and cloud simulations
    (TOMACS 2013).
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from heapq import heapify, heappop, heappush
from math import inf
from typing import Any

import numpy as np

from decentral.cluster.compute import LONGEST_NS

NO_RESOURCE = -1
"""The resource number of a link or NIC whose capacity is unlimited."""
NEVER = 2**80
"""A time in nanoseconds that is later than the end of any transmission."""
_TOLERANCE = 1e-12
"""Rates that differ by less than this fraction count as equal, so that rounding errors do not propagate endlessly."""
_LONGEST_NS = float(LONGEST_NS)


def uncontended_bytes_per_s(resources: np.ndarray, capacity_bytes_per_s: np.ndarray) -> np.ndarray:
    """Return the rate of each link when no other link is in use.

    This rate is the smallest of three capacities: that of the link, of the sender's NIC and of the receiver's NIC.

    Args:
        resources: For each link, the indices in ``capacity_bytes_per_s`` of the link itself, its sender's NIC and its receiver's
            NIC, shape ``(links, 3)``. ``NO_RESOURCE`` marks an unlimited capacity.
        capacity_bytes_per_s: The capacities of the links and NICs. Unlimited capacities are left out.

    Returns:
        The rates in bytes per second, shape ``(links,)``.
    """
    return np.append(capacity_bytes_per_s, inf)[resources].min(axis=1)


def _contended_nics(resources: np.ndarray, capacity_bytes_per_s: np.ndarray) -> np.ndarray:
    """Find, for each link, the network interfaces (NICs) at which other links can slow it down.

    The bandwidth-sharing model can ignore all other NICs. A NIC is ignored in two cases:

    - It can serve all its links at their full rates.
    - All its links also pass through one other NIC that is no faster, such as that of a server.

    Args:
        resources: For each link, the indices in ``capacity_bytes_per_s`` of the link itself, its sender's NIC and its receiver's
            NIC, shape ``(links, 3)``.
        capacity_bytes_per_s: The capacities of the links and NICs.

    Returns:
        The last two columns of ``resources``, with the placeholder ``NO_RESOURCE`` for each NIC that can be ignored.
    """
    nics, count = resources[:, 1:], len(capacity_bytes_per_s)
    rows, columns = np.nonzero(nics != NO_RESOURCE)
    own, other = nics[rows, columns], nics[rows, 1 - columns]
    peak = np.bincount(own, uncontended_bytes_per_s(resources, capacity_bytes_per_s)[rows], count)
    links, partner = np.bincount(own, minlength=count), np.full(count, NO_RESOURCE)
    partner[own] = other
    is_dominated = (
        (partner != NO_RESOURCE)
        & (np.bincount(own, other != partner[own], count) == 0)
        & (capacity_bytes_per_s[partner] <= capacity_bytes_per_s)
        # Two NICs with the same links must not both be dropped in favor of each other.
        & (links[partner] > links)
    )
    matters = (peak > capacity_bytes_per_s * (1 + _TOLERANCE)) & ~is_dominated
    return np.where(np.append(matters, False)[nics], nics, NO_RESOURCE)


class _Flow:
    """The transmission state of one link whose messages share bandwidth with those of other links.

    A link transmits one message at a time and queues the rest. The current message competes for the capacity of the network
    interfaces (NICs) at the link's two ends. Rates are in bytes per nanosecond.

    Attributes:
        limit: The rate of the link when no other link is in use.
        rank: The link's position among all links, sorted by ``limit``.
        nics: The NICs at which the link can compete with other links.
        competes_at: Those of these NICs at which the current message is registered as a competitor.
        item: The caller's object that identifies the current message, or None if the link is idle.
        waiting: The queued messages, as pairs ``(bytes, item)``. It is None until a message has to wait.
        rate: The rate of the current message. It is None if a single NIC sets the rate and tracks the message's progress.
        remaining: The bytes that were left to send at the time ``since_ns``. If ``rate`` is None, it is instead the value of the
            NIC's byte counter ``served`` at which the message ends.
        stamp: A version number that is used to recognize outdated entries for this link in the heaps of end times.
    """

    __slots__ = (
        "competes_at",
        "item",
        "limit",
        "nics",
        "rank",
        "rate",
        "remaining",
        "since_ns",
        "stamp",
        "waiting",
    )

    def __init__(self, limit: float, rank: int, nics: tuple[_Nic, ...]) -> None:
        self.limit, self.rank, self.nics = limit, rank, nics
        self.competes_at: tuple[_Nic, ...] = ()
        self.item: Any = None
        self.waiting: deque[tuple[float, Any]] | None = None
        self.rate: float | None = 0.0
        self.remaining, self.since_ns, self.stamp = 0.0, 0, -1


class _Nic:
    """The state of one network interface (NIC), whose bandwidth is shared with max-min fairness.

    A *flow* is a message in transmission. Each flow has a *limit*, the rate that it would reach without competition. The NIC caps
    all its flows at a common *fair rate*, so a flow with a lower limit runs at that limit. Rates are in bytes per nanosecond.

    Attributes:
        level: The fair rate.
        is_outdated: Whether the fair rate has to be recomputed.
        n_flows: The number of flows through the NIC.
        lone: The flow that has had the NIC to itself since it started, or None.
        coupled: The flows that also compete at the NIC at their other end, as a dict ``{flow: other NIC}``.
        members: The flows that compete only at this NIC, sorted by limit.
        ranks: The sort keys of ``members``, for binary search.
        split: The index that divides ``members``. The flows before it run at their limits, and the rest at the fair rate.
        limited_rate: The total rate of ``members[:split]``.
        followers: The length of ``members[split:]``.
        served: The fair rate integrated over time up to ``since_ns``, in bytes. This one counter tracks the progress of all flows
            in ``members[split:]``.
        ends: A heap of these flows, ordered by the value of ``served`` at which they finish.
    """

    __slots__ = (
        "capacity", "coupled", "ends", "followers", "is_outdated", "level", "limited_rate", "lone", "members",
        "n_flows", "ranks", "served", "since_ns", "split", "stamp",
    )  # fmt: skip

    def __init__(self, capacity: float) -> None:
        self.capacity, self.level, self.limited_rate, self.served = capacity, inf, 0.0, 0.0
        self.n_flows, self.split, self.followers, self.since_ns, self.stamp = 0, 0, 0, 0, -1
        self.is_outdated = False
        self.lone: _Flow | None = None
        self.coupled: dict[_Flow, _Nic] = {}
        self.members: list[_Flow] = []
        self.ranks: list[int] = []
        # An entry is (value of served at the end, stamp, flow). It is outdated if its stamp differs from the flow's stamp.
        self.ends: list[tuple[float, int, _Flow]] = []

    def fair_level(self, coupled_limits: Sequence[float]) -> float:
        """Return the cap on each message's rate at which this network interface (NIC) is exactly full (max-min fairness).

        Messages that cannot reach the cap keep their lower rates, and the others share the remaining capacity equally. The result
        is infinite if no message needs to be capped.

        Args:
            coupled_limits: The highest possible rates of the messages that also compete at a second NIC, in ascending order. All
                other messages are already accounted for in the NIC's attributes.
        """
        # The caller keeps limited_rate and followers up to date. Only the coupled flows are classified here.
        spare, sharers = self.capacity - self.limited_rate, self.followers + len(coupled_limits)
        for limit in coupled_limits:
            if limit * sharers > spare:
                break
            spare -= limit
            sharers -= 1
        if sharers:
            return spare / sharers
        return inf if spare >= -_TOLERANCE * self.capacity else 0.0


_LAST_ENTRY = NEVER, -1, _Nic(inf)
"""A heap entry that is valid but never due, so that the heaps are never empty."""


def _drop_outdated(heap: list) -> None:
    heap[:] = [entry for entry in heap if entry[1] == entry[2].stamp]
    heapify(heap)


class FairSharing:
    """A simulator of messages that share the bandwidth of links and NICs max-min fairly, for use in an event loop.

    Call :meth:`send` for each new message, then :meth:`next_finish_ns` before time advances, and :meth:`finish` at the time
    that it returns. Times are integer nanoseconds and must not decrease. Latency is not included.

    Args:
        resources: For each link, the indices in ``capacity_bytes_per_s`` of the link itself, its sender's NIC and its receiver's
            NIC, shape ``(links, 3)``.
        capacity_bytes_per_s: The capacity of each resource (link or NIC), shape ``(resources,)``.

    Attributes:
        can_contend: Whether other links can ever slow a link down, shape ``(links,)``.
        unfinished: The number of messages that have not been transmitted completely.
    """

    def __init__(self, resources: np.ndarray, capacity_bytes_per_s: np.ndarray) -> None:
        self._capacities = capacity_bytes_per_s / 1e9
        self._limits = uncontended_bytes_per_s(resources, self._capacities)
        self._nics_of = _contended_nics(resources, capacity_bytes_per_s)
        self.can_contend: np.ndarray = (self._nics_of != NO_RESOURCE).any(axis=1)
        self.unfinished = 0
        self._flows: dict[int, _Flow] = {}
        self._nics: dict[int, _Nic] = {}
        self._outdated: list[_Nic] = []
        # Heaps of (time, stamp, owner). The few but volatile entries of NICs are kept apart from the many of single flows.
        self._flow_ends: list[tuple[int, int, Any]] = [_LAST_ENTRY]
        self._nic_ends: list[tuple[int, int, Any]] = [_LAST_ENTRY]
        self._stamp, self._now_ns = 0, 0

    @cached_property
    def _ranks(self) -> np.ndarray:
        return np.argsort(np.argsort(self._limits))

    def send(self, link: int, size_bytes: float, item: Any, now_ns: int) -> bool:
        """Queue a message on a link, and return whether its transmission begins at once.

        Args:
            link: The index of the link.
            size_bytes: The size of the message.
            item: Any object except None that identifies the message. :meth:`finish` returns it when the transmission ends.
            now_ns: The current time.
        """
        self._now_ns = now_ns
        flow = self._flows.get(link) or self._create_flow(link)
        self.unfinished += 1
        if flow.item is not None:
            if flow.waiting is None:
                flow.waiting = deque()
            flow.waiting.append((size_bytes, item))
            return False
        flow.item = item
        is_alone = True
        for nic in flow.nics:
            nic.n_flows += 1
            if nic.n_flows == 1:
                nic.lone = flow
                continue
            is_alone = False
            if nic.lone is not None:
                other, nic.lone = nic.lone, None
                remaining = self._remaining_bytes(other)
                self._detach(other)
                self._attach(other, remaining)
        if is_alone:  # This is the common case at low load, and it changes no other rate.
            flow.competes_at = ()
            self._run_at(flow, flow.limit, size_bytes)
        else:
            self._attach(flow, size_bytes)
        return True

    def next_finish_ns(self) -> int:
        """Return the time in nanoseconds at which the next transmission of a message ends, or ``NEVER`` if none is in progress.

        The fair rates of the messages are first recomputed if any message has started or ended since the last call.
        """
        outdated, flow_ends, nic_ends = self._outdated, self._flow_ends, self._nic_ends
        if outdated:
            is_coupled = False
            for nic in outdated:  # The list grows as changes propagate.
                self._balance(nic)
                if nic.coupled:
                    is_coupled = True
            if is_coupled:
                self._update_coupled_flows()
            outdated.clear()
            if len(flow_ends) + len(nic_ends) > 4 * self.unfinished + 64:
                _drop_outdated(flow_ends)
                _drop_outdated(nic_ends)
        flow_ns, stamp, flow = flow_ends[0]
        while stamp != flow.stamp:
            heappop(flow_ends)
            flow_ns, stamp, flow = flow_ends[0]
        nic_ns, stamp, nic = nic_ends[0]
        while stamp != nic.stamp:
            heappop(nic_ends)
            nic_ns, stamp, nic = nic_ends[0]
        return flow_ns if flow_ns < nic_ns else nic_ns

    def finish(self, now_ns: int) -> list[tuple[Any, Any]]:
        """End the transmissions that are complete at ``now_ns``, and start the next queued message on each of their links.

        Returns:
            A pair ``(finished, started)`` for each transmission that ended. Both are objects that were passed to :meth:`send` as
            ``item``. ``started`` is None if no message was waiting on the link.
        """
        self._now_ns = now_ns
        flow_ends, nic_ends, finished = self._flow_ends, self._nic_ends, []
        while flow_ends[0][0] <= now_ns:
            _, stamp, flow = heappop(flow_ends)
            if stamp == flow.stamp:
                finished.append(self._complete(flow))
        while nic_ends[0][0] <= now_ns:
            _, stamp, nic = heappop(nic_ends)
            if stamp != nic.stamp:
                continue
            if not nic.is_outdated:
                self._touch(nic)
            members, reached = nic.ends, nic.served + nic.level * 0.5
            # The first member is due by construction. Taking it unconditionally guards against rounding errors.
            while True:
                _, stamp, flow = heappop(members)
                if stamp == flow.stamp:
                    finished.append(self._complete(flow))
                if not members or members[0][0] > reached:
                    break
        return finished

    def advance(
        self, messages: Iterable[tuple[int, float, Any, int]], until_ns: int = NEVER - 1
    ) -> Iterator[tuple[Any, int, int]]:
        """Send messages whose send times are known in advance, and yield the transmissions that end.

        Args:
            messages: The arguments of :meth:`send` for each message, in order of time and not after ``until_ns``.
            until_ns: The time up to which to advance, inclusive. By default, all transmissions are completed.

        Yields:
            Tuples ``(item, finish_ns, substep)`` in order of time. Times are rounded, so an update of the rates can end
            further transmissions at the same instant. ``substep`` counts the earlier updates at that instant.
        """
        messages = iter(messages)
        end_marker = (-1, 0.0, None, NEVER)
        link, size_bytes, item, send_ns = next(messages, end_marker)
        previous_ns = -1
        substep = 0
        while True:
            finish_ns = self.next_finish_ns()
            now_ns = finish_ns if finish_ns < send_ns else send_ns
            if now_ns > until_ns:
                return
            substep = substep + 1 if now_ns == previous_ns else 0
            previous_ns = now_ns
            if finish_ns == now_ns:
                for finished, _ in self.finish(now_ns):
                    yield finished, now_ns, substep
            while send_ns == now_ns:
                self.send(link, size_bytes, item, now_ns)
                link, size_bytes, item, send_ns = next(messages, end_marker)

    def in_progress(self, now_ns: int) -> list[tuple[Any, float]]:
        """Return the item and the remaining bytes of every unfinished message, in each link's order of transmission."""
        self.next_finish_ns()  # This brings the rates up to date.
        self._now_ns = now_ns
        messages = []
        for flow in self._flows.values():
            if flow.item is not None:
                messages.append((flow.item, self._remaining_bytes(flow)))
                messages.extend((item, size_bytes) for size_bytes, item in flow.waiting or ())
        return messages

    def queue_length(self, link: int) -> int:
        """Return the number of messages that a link has not transmitted completely."""
        flow = self._flows.get(link)
        return 0 if flow is None or flow.item is None else 1 + len(flow.waiting or ())

    def _create_flow(self, link: int) -> _Flow:
        numbers = [number for number in self._nics_of[link].tolist() if number != NO_RESOURCE]
        for number in numbers:
            if number not in self._nics:
                self._nics[number] = _Nic(float(self._capacities[number]))
        nics = tuple(self._nics[number] for number in numbers)
        flow = self._flows[link] = _Flow(float(self._limits[link]), int(self._ranks[link]), nics)
        return flow

    def _complete(self, flow: _Flow) -> tuple[Any, Any]:
        """End the transmission of a link's current message, and start the link's next queued message at the same rate.

        Returns:
            A pair ``(finished, started)`` of the two messages. Each is represented by the object ``item`` that the caller passed
            to :meth:`send`. ``started`` is None if no message was waiting.
        """
        item = flow.item
        self.unfinished -= 1
        if flow.waiting:
            size_bytes, flow.item = flow.waiting.popleft()
            if flow.rate is None:
                self._follow_level(flow, flow.competes_at[0], size_bytes)
            else:
                self._run_at(flow, flow.rate, size_bytes)
        else:
            flow.item = None
            if flow.competes_at:
                self._detach(flow)
            for nic in flow.nics:
                nic.n_flows -= 1
                nic.lone = None
        return item, flow.item

    def _touch(self, nic: _Nic) -> None:
        """Prepare a network interface (NIC) for a change in how its bandwidth is shared among messages.

        The method accounts for the bytes that were sent at the old rate up to now. It then marks the NIC, so that its rate per
        message is recomputed.
        """
        nic.is_outdated = True
        self._outdated.append(nic)
        # The virtual time restarts whenever no flow depends on it, which limits rounding errors.
        nic.served = nic.served + nic.level * (self._now_ns - nic.since_ns) if nic.followers else 0.0
        nic.since_ns = self._now_ns

    def _run_at(self, flow: _Flow, rate: float, remaining: float) -> None:
        flow.rate, flow.remaining, flow.since_ns = rate, remaining, self._now_ns
        flow.stamp = self._stamp = self._stamp + 1
        duration_ns = remaining / rate if remaining > 0.0 else 0.0
        end_ns = self._now_ns + (int(duration_ns + 0.5) if duration_ns < _LONGEST_NS else LONGEST_NS)
        heappush(self._flow_ends, (end_ns, flow.stamp, flow))

    def _follow_level(self, flow: _Flow, nic: _Nic, remaining: float) -> None:
        flow.rate, flow.remaining = None, nic.served + remaining
        flow.stamp = self._stamp = self._stamp + 1
        heappush(nic.ends, (flow.remaining, flow.stamp, flow))

    def _attach(self, flow: _Flow, remaining: float) -> None:
        """Register a message in transmission (``flow``) at the network interfaces where it competes with other messages.

        These interfaces are marked, so that the shares of their bandwidth are recomputed. A message without competitors runs at
        its link's full rate. ``remaining`` is the number of bytes that the message still has to send.
        """
        nics = flow.nics
        for nic in nics:
            if nic.n_flows == 1:
                nic.lone = flow
                nics = nics[1:] if nic is nics[0] else nics[:1]
            elif not nic.is_outdated:
                self._touch(nic)
        flow.competes_at = nics
        if len(nics) == 1:
            nic = nics[0]
            place = bisect_left(nic.ranks, flow.rank)
            nic.ranks.insert(place, flow.rank)
            nic.members.insert(place, flow)
            if place < nic.split or (place == nic.split and flow.limit < nic.level):
                nic.split += 1
                nic.limited_rate += flow.limit
                self._run_at(flow, flow.limit, remaining)
            else:
                nic.followers += 1
                self._follow_level(flow, nic, remaining)
        elif nics:
            first, second = nics
            first.coupled[flow], second.coupled[flow] = second, first
            flow.rate, flow.remaining = 0.0, remaining
        else:
            self._run_at(flow, flow.limit, remaining)

    def _remaining_bytes(self, flow: _Flow) -> float:
        if flow.rate is not None:
            return flow.remaining - flow.rate * (self._now_ns - flow.since_ns)
        nic = flow.competes_at[0]
        return flow.remaining - nic.served - nic.level * (self._now_ns - nic.since_ns)

    def _detach(self, flow: _Flow) -> None:
        """Remove a flow (a message in transmission) from the NICs that it shares, and mark their fair rates for recomputation."""
        nics, flow.stamp = flow.competes_at, -1
        if len(nics) == 1:
            nic = nics[0]
            if not nic.is_outdated:
                self._touch(nic)
            place = bisect_left(nic.ranks, flow.rank)
            del nic.ranks[place], nic.members[place]
            if flow.rate is None:
                nic.followers -= 1
            else:
                nic.split -= 1
                nic.limited_rate = nic.limited_rate - flow.limit if nic.split else 0.0
            return
        for nic in nics:
            del nic.coupled[flow]
            if not nic.is_outdated:
                self._touch(nic)

    def _balance(self, nic: _Nic) -> None:
        """Recompute the max-min fair rate that a NIC grants to each message, and schedule the end of its next transmission.

        A message may be limited by both its sender's and its receiver's NIC, so the fair rates of different NICs depend on each
        other. If the rate of this NIC changes, the other NICs that it affects are marked for recomputation.
        """
        nic.is_outdated = False
        members, coupled = nic.members, nic.coupled
        if coupled:
            limits = [
                other.level if other.level < flow.limit else flow.limit for flow, other in coupled.items()
            ]
            limits.sort()
            level = nic.fair_level(limits)
        else:
            limits = ()
            level = (nic.capacity - nic.limited_rate) / nic.followers if nic.followers else nic.fair_level(())
        while nic.split and members[nic.split - 1].limit > level:
            nic.split, nic.followers = nic.split - 1, nic.followers + 1
            flow = members[nic.split]
            nic.limited_rate = nic.limited_rate - flow.limit if nic.split else 0.0
            self._follow_level(flow, nic, flow.remaining - flow.limit * (self._now_ns - flow.since_ns))
            level = nic.fair_level(limits) if coupled else (nic.capacity - nic.limited_rate) / nic.followers
        while nic.followers and members[nic.split].limit < level:
            flow = members[nic.split]
            nic.split, nic.followers = nic.split + 1, nic.followers - 1
            nic.limited_rate += flow.limit
            self._run_at(flow, flow.limit, flow.remaining - nic.served)
            # If the NIC is exactly full, rounding errors can give a level below the rate that was just granted.
            level = max(nic.fair_level(limits), flow.limit)

        if not coupled:
            nic.level = level
        elif not nic.level * (1 - _TOLERANCE) <= level <= nic.level * (1 + _TOLERANCE):
            lower, nic.level = min(level, nic.level), level
            for flow, other in coupled.items():
                if lower < other.level and lower < flow.limit and not other.is_outdated:
                    self._touch(other)

        ends = nic.ends
        nic.stamp = self._stamp = self._stamp + 1
        if not nic.followers:
            ends.clear()
            return
        if len(ends) > 4 * nic.followers + 16:
            _drop_outdated(ends)
        while ends[0][1] != ends[0][2].stamp:
            heappop(ends)
        remaining = ends[0][0] - nic.served
        duration_ns = remaining / nic.level if remaining > 0.0 else 0.0
        end_ns = self._now_ns + (int(duration_ns + 0.5) if duration_ns < _LONGEST_NS else LONGEST_NS)
        heappush(self._nic_ends, (end_ns, nic.stamp, nic))

    def _update_coupled_flows(self) -> None:
        now_ns = self._now_ns
        for nic in dict.fromkeys(self._outdated):
            for flow, other in nic.coupled.items():
                rate, before = min(flow.limit, nic.level, other.level), flow.rate or 0.0
                if rate != before:
                    self._run_at(flow, rate, flow.remaining - before * (now_ns - flow.since_ns))
