"""Max-min fair sharing of links, NICs and lines, as in flow-level network simulators.

:mod:`decentral.cluster.traffic.max_min` describes the model and computes the rates. It is compiled
when the first message is sent.

``resources`` has the shape ``(links, 3 + hops)``. It holds the indices in ``capacity_bytes_per_s``
of each link, its sender's NIC, its receiver's NIC and the lines that it shares, or ``NO_RESOURCE``.
"""

from __future__ import annotations

from math import inf
from typing import Any

import numpy as np

from decentral._internal.compiling import NONE, enlarged, kernel
from decentral.cluster.traffic import max_min
from decentral.cluster.traffic.max_min import NEVER, TOLERANCE, Network

NO_RESOURCE = -1
"""The resource number of a link, NIC or line whose capacity is unlimited."""


def uncontended_bytes_per_s(resources: np.ndarray, capacity_bytes_per_s: np.ndarray) -> np.ndarray:
    """Return the rate of each link when no other link is in use."""
    return np.append(capacity_bytes_per_s, inf)[resources].min(axis=1)


def _contended(resources: np.ndarray, capacity_bytes_per_s: np.ndarray) -> np.ndarray:
    """Return each link's NICs and lines, with ``NO_RESOURCE`` for those it has to itself.

    That is so if a resource can serve all its links in full, or if they all share another one
    that is no faster.
    """
    shared = resources[:, 1:]
    n_resources = len(capacity_bytes_per_s)
    if shared.max(initial=NO_RESOURCE) == NO_RESOURCE:
        return shared

    # These arrays have one entry for each use of a resource. Column 0 sends, and column 1 receives.
    link, column = np.nonzero(shared != NO_RESOURCE)
    resource = shared[link, column]
    # The two NICs of a link are compared with each other, and a line with the resource before it.
    compared = shared[link, np.abs(column - 1)]
    demand = uncontended_bytes_per_s(resources, capacity_bytes_per_s)[link]

    # These have one entry per resource. Its partner is the compared resource of any
    # one of its links.
    peak_demand = np.bincount(resource, weights=demand, minlength=n_resources)
    n_links = np.bincount(resource, minlength=n_resources)
    partner = np.full(n_resources, NO_RESOURCE)
    partner[resource] = compared
    # If no link leads elsewhere, all links of the resource share the partner, whichever link
    # it was taken from.
    n_links_elsewhere = np.bincount(
        resource, weights=compared != partner[resource], minlength=n_resources
    )
    is_limited_by_partner = (
        (partner != NO_RESOURCE)
        & (n_links_elsewhere == 0)
        & (capacity_bytes_per_s[partner] <= capacity_bytes_per_s)
        # Two resources with the same links must not both be dropped in favor of each other.
        & (n_links[partner] > n_links)
    )
    is_contended = (peak_demand > capacity_bytes_per_s * (1 + TOLERANCE)) & ~is_limited_by_partner
    # NO_RESOURCE is -1, so it selects the appended False.
    return np.where(np.append(is_contended, False)[shared], shared, NO_RESOURCE)


def network_of(resources: np.ndarray, capacity_bytes_per_s: np.ndarray) -> Network:
    """Return an idle network for compiled code, from the same arguments as :class:`FairSharing`."""
    capacities = capacity_bytes_per_s / 1e9
    limits = uncontended_bytes_per_s(resources, capacities)
    return max_min.idle_network(limits, _contended(resources, capacity_bytes_per_s), capacities)


# The kernels take plain tuples, whose types numba recognizes much faster than those
# of named tuples.


@kernel
def _send(arrays, link, size_bytes, message, now_ns):
    return max_min.send(Network(*arrays), link, size_bytes, message, now_ns)


@kernel
def _next_finish_ns(arrays):
    return max_min.next_finish_ns(Network(*arrays))


@kernel
def _finish(arrays, now_ns):
    return max_min.finish(Network(*arrays), now_ns)


@kernel
def _advance(arrays, links, sizes_bytes, messages, sent_ns, until_ns, ends):
    """Send messages at ``sent_ns``, advance to ``until_ns``, and return how many have ended.

    ``arrays`` holds the fields of a ``Network``. Each ended message fills a row (message, time,
    substep) of ``ends``, where the substep counts the earlier passes of the loop at
    the same instant.
    """
    n_sent = n_ended = substep = 0
    previous_ns = -1
    while True:
        finish_ns = _next_finish_ns(arrays)
        now_ns = min(finish_ns, sent_ns[n_sent])  # The last send time is NEVER.
        if now_ns > until_ns:
            return n_ended
        substep = substep + 1 if now_ns == previous_ns else 0
        previous_ns = now_ns
        # The messages that end now form a linked list.
        message = _finish(arrays, now_ns) if finish_ns == now_ns else NONE
        while message != NONE:
            ends[n_ended, 0] = message
            ends[n_ended, 1] = now_ns
            ends[n_ended, 2] = substep
            n_ended += 1
            message = Network(*arrays).messages[message]["next_finished"]
        while sent_ns[n_sent] == now_ns:
            _send(arrays, links[n_sent], sizes_bytes[n_sent], messages[n_sent], now_ns)
            n_sent += 1


class FairSharing:
    """The max-min fair sharing of links and NICs among the messages of an event loop.

    Call :meth:`send` for each new message, then :meth:`next_finish_ns` before time advances, and
    :meth:`finish` at the time that it returns. Times are integer nanoseconds and must not decrease.
    Latency is not included.

    Attributes:
        can_contend: Whether other links can ever slow a link down, shape ``(links,)``.
        unfinished: The number of messages that have not been transmitted completely.
    """

    def __init__(self, resources: np.ndarray, capacity_bytes_per_s: np.ndarray) -> None:
        self._resources = resources
        self._capacity_bytes_per_s = capacity_bytes_per_s
        contended = _contended(resources, capacity_bytes_per_s)
        self.can_contend: np.ndarray = (contended != NO_RESOURCE).any(axis=1)
        self.unfinished = 0
        self._arrays: tuple[np.ndarray, ...] = ()
        self._items: list[Any] = []  # by message index
        self._free_messages: list[int] = []
        self._finish_ns: int | None = NEVER  # None after a change

    def warm_up(self) -> None:
        """Compile now if any link can contend, so that no real message waits for that."""
        if self.can_contend.any():
            trial = FairSharing(self._resources, self._capacity_bytes_per_s)
            trial.send(0, 1.0, "trial", 0)
            trial.finish(trial.next_finish_ns())

    def send(self, link: int, size_bytes: float, item: Any, now_ns: int) -> bool:
        """Queue the message ``item``, which is not None, and return whether it starts now."""
        message = self._store(item)
        return _send(self._arrays, link, float(size_bytes), message, now_ns)

    def next_finish_ns(self) -> int:
        """Bring the rates up to date, and return when the next transmission ends, or ``NEVER``."""
        if self._finish_ns is None:
            self._finish_ns = int(_next_finish_ns(self._arrays))
        return self._finish_ns

    def finish(self, now_ns: int) -> list[tuple[Any, Any]]:
        """End the due transmissions, and pair each item with the one that now starts, or None."""
        finished = []
        message = _finish(self._arrays, now_ns)
        while message != NONE:
            successor = self._successors[message]
            finished.append(
                (self._release(message), None if successor == NONE else self._items[successor])
            )
            message = self._next_finished[message]
        self._finish_ns = None
        return finished

    def advance(
        self,
        links: np.ndarray,
        sizes_bytes: np.ndarray,
        numbers: np.ndarray,
        sent_ns: np.ndarray,
        until_ns: int = NEVER - 1,
    ) -> np.ndarray:
        """Send numbered messages at ascending times, and advance to ``until_ns`` inclusive.

        The result has rows ``(number, finish_ns, substep)`` in order of time. Times are rounded, so
        an update of the rates can end further transmissions at the same instant. ``substep`` counts
        the earlier updates.
        """
        messages = np.array([self._store(number) for number in numbers.tolist()], np.int64)
        ends = np.empty((self.unfinished, 3), np.int64)
        if self.unfinished:
            sends = (
                np.array(links, np.int64),
                np.array(sizes_bytes, float),
                messages,
                np.append(sent_ns, NEVER),
            )
            ends = ends[: _advance(self._arrays, *sends, until_ns, ends)]
            ends[:, 0] = [self._release(message) for message in ends[:, 0].tolist()]
            self._finish_ns = None
        return ends

    def _store(self, item: Any) -> int:
        """Return the index of a new message."""
        if not self._free_messages:
            self._make_room()
        message = self._free_messages.pop()
        self._items[message] = item
        self.unfinished += 1
        self._finish_ns = None
        return message

    def _release(self, message: int) -> Any:
        """Free the index of a finished message, and return its item."""
        self._free_messages.append(message)
        self.unfinished -= 1
        return self._items[message]

    def queue_length(self, link: int) -> int:
        """Return the number of messages that a link has not transmitted completely."""
        length = 0
        message = self._heads[link] if self.unfinished else NONE
        while message != NONE:
            length += 1
            message = self._successors[message]
        return length

    def _make_room(self) -> None:
        """Create the network on first use, and double the number of messages that it can hold."""
        arrays = self._arrays or network_of(self._resources, self._capacity_bytes_per_s)
        network = Network(*arrays)
        messages = enlarged(network.messages, max(2 * len(self._items), 64))
        self._arrays = tuple(network._replace(messages=messages))
        self._free_messages.extend(range(len(self._items), len(messages)))
        self._items.extend([None] * len(self._free_messages))
        # Memory views read single integers faster than arrays do.
        self._heads = network.flows["message"].data
        self._successors = messages["successor"].data
        self._next_finished = messages["next_finished"].data
