"""The compiled core of the max-min fair sharing of links and NICs. Rates are in bytes per nanosecond.

Each link transmits its messages in order. The messages at the heads of the links, called *flows*, get the max-min fair
rates: no resource carries more than its capacity, and no flow can be sped up without slowing one that is at most as fast.

Equivalently, every NIC has a *level*, which is the largest rate that it grants to one flow, and the rate of a flow is the
smallest of its link's capacity and the levels of its NICs. This module maintains these levels incrementally:

* A flow that is alone on its NICs has a constant rate.
* The flows that compete at exactly one NIC are *NIC members*. Those that the NIC slows down all have the same rate, so one
  counter of bytes served per flow (virtual time) tracks them all, and a change of the level does not touch them.
* A flow that competes at both of its NICs *couples* them. A change of one level is passed on to the other NIC, until no level
  changes. This takes finitely many steps (Charny et al.; not checked against the paper), each linear in the number of coupled
  flows at one NIC.

A flow's *limit* is its rate on an idle network. A member is *limited* if it runs at its limit, and a *follower*
if it runs at the level. A NIC's members are sorted by limit, so the limited ones come first. The counter of
virtual time is ``nic.served``. The lists and heaps of all NICs share flat arrays, from ``nic.start`` on.

The heap ``network.ends`` holds the end times of the flows, except that each NIC has one entry for its earliest
follower. The *owner* of an entry is a flow's link, or the number of flows plus a NIC's number. The smallest
entry of a heap has the index 1.

References:
    Bertsekas, Gallager: Data Networks (1992), section 6.5. Charny, Clark, Jain: Congestion control with explicit rate
    indication (ICC 1995). Velho et al.: On the validity of flow-level TCP network models for grid and cloud simulations
    (TOMACS 2013).
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

import numpy as np

from decentral._internal.compiling import NONE, record_type, subroutine
from decentral.cluster import heaps
from decentral.cluster.limits import LONGEST_NS

NEVER = 2**63 - 1
"""A time in nanoseconds that is later than the end of any transmission."""
TOLERANCE = 1e-12
"""Rates that differ by less than this fraction count as equal, so that rounding errors do not propagate endlessly."""
_AFTER_FLOWS = 2**62
"""The offset in the order of simultaneous ends that puts NICs after single flows."""

_STATUS = record_type(
    now_ns=int,
    serial=int,  # breaks ties in the heaps
    first_outdated=int,  # the queue of the NICs whose levels have to be recomputed
    last_outdated=int,
)
_FLOW = record_type(
    link=int,
    limit=float,  # the rate when no other link is in use
    rank_by_limit=int,  # the position among all links, sorted by limit
    nics=(int, 2),  # where it can compete, or NONE
    message=int,  # the head of the link's queue, or NONE
    last_message=int,
    member_of=int,  # the only NIC at which it competes, or NONE
    is_coupled=bool,
    follows_level=bool,  # whether that NIC sets its rate and tracks its progress
    rate=float,
    remaining=float,  # the bytes left at since_ns, or for a follower the value of `served` at which it ends
    since_ns=int,
)
_NIC = record_type(
    number=int,
    start=int,  # where its parts of members, coupled and follower_ends begin
    capacity=float,
    level=float,
    n_flows=int,
    lone_flow=int,  # the flow that has had the NIC to itself since it started, or NONE
    n_coupled=int,
    n_limited=int,  # the first members, which run at their limits
    n_followers=int,  # the other members, which run at the level
    limited_rate=float,  # the total rate of the limited members
    served=float,  # the level integrated over time up to since_ns, in bytes
    since_ns=int,
    next_outdated=int,
    next_balanced=int,
    is_outdated=bool,
    is_balanced=bool,  # whether the update in progress has reached it
)
_MESSAGE = record_type(
    size_bytes=float,
    successor=int,  # the next message on its link, or NONE
    next_finished=int,  # the next message in the result of finish, or NONE
)


class Network(NamedTuple):
    """The state of all transmissions.

    Attributes:
        status: One record of scalars.
        flows: One record per link.
        nics: One record per NIC.
        messages: The queued messages. The caller assigns their indices, and enlarges the array if necessary.
        members: The members of each NIC, sorted by limit.
        coupled: The coupled flows of each NIC, in order of arrival.
        follower_ends: For each NIC, a heap of its followers by the value of ``served`` at which they end.
        ends: A heap of the end times of all other flows, and of each NIC's first follower.
        positions: The position in these heaps of each flow, and then of each NIC.
        limits: Space in which to sort the highest possible rates of one NIC's coupled flows.
    """

    status: np.ndarray
    flows: np.ndarray
    nics: np.ndarray
    messages: np.ndarray
    members: np.ndarray
    coupled: np.ndarray
    follower_ends: np.ndarray
    ends: np.ndarray
    positions: np.ndarray
    limits: np.ndarray


def idle_network(limits: np.ndarray, nics_of_links: np.ndarray, capacities: np.ndarray) -> Network:
    """Create a network from each link's limit and its two NICs (negative for none)."""
    flows = np.zeros(len(limits), _FLOW)
    flows["link"] = np.arange(len(flows))
    flows["limit"] = limits
    flows["rank_by_limit"][np.argsort(limits)] = np.arange(len(flows))
    flows["message"] = flows["member_of"] = NONE
    has_nic = nics_of_links >= 0
    links_per_nic = np.bincount(nics_of_links[has_nic], minlength=len(capacities))
    is_used = links_per_nic > 0
    # Number the NICs in use consecutively. The index -1 of a missing NIC selects the appended NONE.
    nic_numbers = np.append(np.cumsum(is_used) - 1, NONE)
    flows["nics"] = nic_numbers[nics_of_links]

    # In the flat arrays, a NIC needs one element per link, and one for the length of its heap.
    segment_lengths = links_per_nic[is_used] + 1
    nics = np.zeros(len(segment_lengths), _NIC)
    nics["number"] = np.arange(len(nics))
    nics["start"] = np.cumsum(segment_lengths) - segment_lengths
    nics["capacity"] = capacities[is_used]
    nics["level"] = inf
    nics["lone_flow"] = NONE

    status = np.zeros(1, _STATUS)
    status["first_outdated"] = NONE
    return Network(
        status,
        flows,
        nics,
        messages=np.zeros(0, _MESSAGE),
        members=np.zeros(segment_lengths.sum(), np.int64),
        coupled=np.zeros(segment_lengths.sum(), np.int64),
        follower_ends=np.zeros(segment_lengths.sum(), heaps.FLOAT_ENTRY),
        ends=np.zeros(len(flows) + len(nics) + 1, heaps.INT_ENTRY),
        positions=np.zeros(len(flows) + len(nics), np.int64),
        limits=np.zeros(segment_lengths.max(initial=0)),
    )


@subroutine
def send(network, link, size_bytes, message, now_ns):
    """Queue a message on a link, and return whether its transmission begins at once."""
    network.status[0].now_ns = now_ns
    network.messages[message].size_bytes = size_bytes
    network.messages[message].successor = NONE
    flow = network.flows[link]
    if flow.message != NONE:
        # The link is busy, so the message joins the end of its queue, which is a linked list.
        network.messages[flow.last_message].successor = message
        flow.last_message = message
        return False
    flow.message = flow.last_message = message
    for nic_number in flow.nics:
        if nic_number == NONE:
            continue
        nic = network.nics[nic_number]
        nic.n_flows += 1
        if nic.lone_flow != NONE:
            # The flow that had this NIC to itself now has a competitor, so it is registered anew.
            competitor = network.flows[nic.lone_flow]
            nic.lone_flow = NONE
            remaining = remaining_bytes(network.nics, competitor, now_ns)
            _detach(network, competitor)
            _attach(network, competitor, remaining)
    _attach(network, flow, size_bytes)
    return True


@subroutine
def next_finish_ns(network):
    """Bring the rates up to date, and return the time at which the next transmission ends, or ``NEVER``."""
    if network.status[0].first_outdated != NONE:
        _update_rates(network)
    return network.ends[1].key if heaps.length(network.ends) else NEVER


@subroutine
def finish(network, now_ns):
    """End the due transmissions, and return the first finished message, or ``NONE``.

    The others follow it in a linked list, through their field ``next_finished``.
    """
    network.status[0].now_ns = now_ns
    first_finished = last_finished = NONE
    while heaps.length(network.ends) and network.ends[1].key <= now_ns:
        owner = network.ends[1].owner
        if owner < len(network.flows):
            message = _complete(network, network.flows[owner])
        else:
            # The entry is a NIC's. Its followers have a heap whose keys are their ends in virtual time.
            nic = network.nics[owner - len(network.flows)]
            _mark_outdated(network.status[0], network.nics, nic)
            followers = network.follower_ends[nic.start :]
            # The first follower is due by construction. Taking it unconditionally guards against rounding errors.
            message = _complete(network, network.flows[followers[1].owner])
            # Keep the NIC's entry only if its next follower ends within half a nanosecond, which rounds to
            # now.
            if nic.n_followers == 0 or followers[1].key > nic.served + nic.level * 0.5:
                heaps.discard(network.ends, network.positions, owner)
        network.messages[message].next_finished = NONE
        if first_finished == NONE:
            first_finished = message
        else:
            network.messages[last_finished].next_finished = message
        last_finished = message
    return first_finished


@subroutine
def remaining_bytes(nics, flow, now_ns):
    """Return how much of a flow's current message has yet to be transmitted."""
    if not flow.follows_level:
        return flow.remaining - flow.rate * (now_ns - flow.since_ns)
    nic = nics[flow.member_of]
    return flow.remaining - nic.served - nic.level * (now_ns - nic.since_ns)


# -- flows ----------------------------------------------------------------------------------------------------------------


@subroutine
def _complete(network, flow):
    """End and return a link's current message, and start the next one at the same rate."""
    message = flow.message
    flow.message = network.messages[message].successor
    if flow.message == NONE:
        # The link's queue is empty, so the flow leaves its NICs.
        _detach(network, flow)
        for nic_number in flow.nics:
            if nic_number != NONE:
                network.nics[nic_number].n_flows -= 1
                network.nics[nic_number].lone_flow = NONE
    elif flow.follows_level:
        _follow_level(network, flow, network.messages[flow.message].size_bytes)
    else:
        _run_at(network, flow, flow.rate, network.messages[flow.message].size_bytes)
    return message


@subroutine
def _end_ns(now_ns, remaining, rate):
    duration_ns = remaining / rate if remaining > 0.0 else 0.0
    rounded_ns = int(duration_ns + 0.5) if duration_ns < LONGEST_NS else LONGEST_NS
    return now_ns + min(rounded_ns, NEVER - 1 - now_ns)


@subroutine
def _run_at(network, flow, rate, remaining):
    status = network.status[0]
    status.serial += 1
    flow.rate = rate
    flow.remaining = remaining
    flow.since_ns = status.now_ns
    end_ns = _end_ns(status.now_ns, remaining, rate)
    heaps.put(network.ends, network.positions, flow.link, end_ns, status.serial)


@subroutine
def _follow_level(network, flow, remaining):
    status = network.status[0]
    status.serial += 1
    nic = network.nics[flow.member_of]
    flow.follows_level = True
    flow.remaining = nic.served + remaining
    heaps.put(network.follower_ends[nic.start :], network.positions, flow.link, flow.remaining, status.serial)


@subroutine
def _attach(network, flow, remaining):
    """Register a flow at the NICs where it has competitors, or let it run at its limit if there are none.

    ``remaining`` is the number of bytes left to transmit. ``nic.n_flows`` must already count this flow. A NIC
    that is marked as outdated gets a new level at the next update of the rates.
    """
    for nic_number in flow.nics:
        if nic_number == NONE:
            continue
        nic = network.nics[nic_number]
        if nic.n_flows == 1:
            nic.lone_flow = flow.link
        else:
            _mark_outdated(network.status[0], network.nics, nic)
            # The first NIC with competitors makes the flow a member, and a second one makes it coupled.
            flow.is_coupled = flow.member_of != NONE
            flow.member_of = NONE if flow.is_coupled else nic_number
    if flow.is_coupled:
        for nic_number in flow.nics:
            nic = network.nics[nic_number]
            network.coupled[nic.start + nic.n_coupled] = flow.link
            nic.n_coupled += 1
        # _update_rates sets the rate once both levels are known.
        flow.rate = 0.0
        flow.remaining = remaining
        return
    if flow.member_of != NONE:
        nic = network.nics[flow.member_of]
        members = network.members[nic.start :]
        index = _index_among_members(network.flows, members, nic, flow)
        n_later_members = nic.n_limited + nic.n_followers - index
        _insert_first(members[index:], n_later_members, flow.link)
        # The flow becomes a follower if it was sorted among the followers, and limited if among the limited
        # members. At the border between the two groups, the level decides.
        if index > nic.n_limited or (index == nic.n_limited and flow.limit >= nic.level):
            nic.n_followers += 1
            _follow_level(network, flow, remaining)
            return
        nic.n_limited += 1
        nic.limited_rate += flow.limit
    _run_at(network, flow, flow.limit, remaining)


@subroutine
def _detach(network, flow):
    """Remove a flow from its heap and from the NICs at which it competes."""
    if not flow.follows_level:
        heaps.discard(network.ends, network.positions, flow.link)
    if flow.is_coupled:
        for nic_number in flow.nics:
            nic = network.nics[nic_number]
            _mark_outdated(network.status[0], network.nics, nic)
            # Find the flow in the NIC's list of coupled flows, and shift the later ones over it.
            index = 0
            while network.coupled[nic.start + index] != flow.link:
                index += 1
            _remove_first(network.coupled[nic.start + index :], nic.n_coupled - index)
            nic.n_coupled -= 1
    elif flow.member_of != NONE:
        nic = network.nics[flow.member_of]
        _mark_outdated(network.status[0], network.nics, nic)
        members = network.members[nic.start :]
        index = _index_among_members(network.flows, members, nic, flow)
        _remove_first(members[index:], nic.n_limited + nic.n_followers - index)
        if flow.follows_level:
            heaps.discard(network.follower_ends[nic.start :], network.positions, flow.link)
            nic.n_followers -= 1
        else:
            nic.n_limited -= 1
            # Resetting an empty sum to exactly 0 discards its accumulated rounding errors.
            nic.limited_rate = nic.limited_rate - flow.limit if nic.n_limited else 0.0
    flow.member_of = NONE
    flow.is_coupled = flow.follows_level = False


# -- levels ---------------------------------------------------------------------------------------------------------------


@subroutine
def _mark_outdated(status, nics, nic):
    """Account for the bytes served at a NIC's old level, and queue it for a new level."""
    if nic.is_outdated:
        return
    nic.is_outdated = True
    nic.next_outdated = NONE
    if status.first_outdated == NONE:
        status.first_outdated = nic.number
    else:
        nics[status.last_outdated].next_outdated = nic.number
    status.last_outdated = nic.number
    # The virtual time restarts whenever no flow depends on it, which limits rounding errors.
    nic.served = nic.served + nic.level * (status.now_ns - nic.since_ns) if nic.n_followers else 0.0
    nic.since_ns = status.now_ns


@subroutine
def _update_rates(network):
    """Balance NICs until no level changes, and then give their coupled flows the new rates.

    To *balance* a NIC is to recompute its level. This can make the levels of other NICs outdated, so a NIC
    may pass through the queue several times. ``is_balanced`` marks those that have passed at least once.
    """
    status = network.status[0]
    nics = network.nics
    # Empty the queue of outdated NICs, and collect each of them once in the linked list next_balanced.
    first_balanced = last_balanced = status.first_outdated
    while status.first_outdated != NONE:
        nic = nics[status.first_outdated]
        status.first_outdated = nic.next_outdated
        nic.is_outdated = False
        _balance(network, nic)
        if not nic.is_balanced:
            nic.is_balanced = True
            nics[last_balanced].next_balanced = nic.number
            nic.next_balanced = NONE
            last_balanced = nic.number
    # The levels are now final. Walk through the list, and clear the marks for the next update.
    while first_balanced != NONE:
        nic = nics[first_balanced]
        first_balanced = nic.next_balanced
        nic.is_balanced = False
        for k in range(nic.n_coupled):
            flow = network.flows[network.coupled[nic.start + k]]
            rate = min(flow.limit, nic.level, nics[_other_nic(flow, nic)].level)
            if rate != flow.rate:
                _run_at(network, flow, rate, remaining_bytes(nics, flow, status.now_ns))


@subroutine
def _balance(network, nic):
    """Recompute a NIC's level, queue the NICs that this affects, and schedule its next end."""
    status = network.status[0]
    # _divide_members needs the sorted rates that the coupled flows could reach without this NIC.
    for k in range(nic.n_coupled):
        flow = network.flows[network.coupled[nic.start + k]]
        network.limits[k] = min(flow.limit, network.nics[_other_nic(flow, nic)].level)
    _sort(network.limits, nic.n_coupled)
    new_level = _divide_members(network, nic)

    # Coupled NICs ignore tiny changes, which they could otherwise pass back and forth endlessly.
    if nic.n_coupled == 0 or not nic.level * (1 - TOLERANCE) <= new_level <= nic.level * (1 + TOLERANCE):
        lower_level = min(new_level, nic.level)
        nic.level = new_level
        for k in range(nic.n_coupled):
            flow = network.flows[network.coupled[nic.start + k]]
            other_nic = network.nics[_other_nic(flow, nic)]
            # The other NIC is affected only if this one was or becomes the bottleneck of the flow.
            if lower_level < other_nic.level and lower_level < flow.limit:
                _mark_outdated(status, network.nics, other_nic)

    # Update the NIC's entry in network.ends, which is the time at which its earliest follower ends.
    owner = len(network.flows) + nic.number
    if nic.n_followers:
        status.serial += 1
        earliest_follower = network.follower_ends[nic.start + 1]
        bytes_left = earliest_follower.key - nic.served
        end_ns = _end_ns(status.now_ns, bytes_left, nic.level)
        # Among simultaneous ends, NICs come after single flows, in the order in which they were scheduled.
        heaps.put(network.ends, network.positions, owner, end_ns, _AFTER_FLOWS + status.serial)
    else:
        heaps.discard(network.ends, network.positions, owner)


@subroutine
def _divide_members(network, nic):
    """Divide a NIC's members into limited ones and followers, and return the fair level.

    ``network.limits`` must hold the sorted rates that its coupled flows could reach without this NIC.
    """
    level = _fair_level(nic, network.limits)
    # Limited members whose limit exceeds the level become followers, the fastest first.
    while nic.n_limited:
        flow = network.flows[network.members[nic.start + nic.n_limited - 1]]
        if flow.limit <= level:
            break
        nic.n_limited -= 1
        nic.n_followers += 1
        # Resetting an empty sum to exactly 0 discards its accumulated rounding errors.
        nic.limited_rate = nic.limited_rate - flow.limit if nic.n_limited else 0.0
        heaps.discard(network.ends, network.positions, flow.link)
        _follow_level(network, flow, remaining_bytes(network.nics, flow, network.status[0].now_ns))
        level = _fair_level(nic, network.limits)
    # Followers whose limit is below the level become limited, the slowest first.
    while nic.n_followers:
        flow = network.flows[network.members[nic.start + nic.n_limited]]
        if flow.limit >= level:
            break
        nic.n_limited += 1
        nic.n_followers -= 1
        nic.limited_rate += flow.limit
        heaps.discard(network.follower_ends[nic.start :], network.positions, flow.link)
        flow.follows_level = False
        # A follower's `remaining` is the value of nic.served at which it ends.
        _run_at(network, flow, flow.limit, flow.remaining - nic.served)
        # If the NIC is exactly full, rounding errors can give a level below the rate that was just granted.
        level = max(_fair_level(nic, network.limits), flow.limit)
    return level


@subroutine
def _fair_level(nic, coupled_limits):
    """Return the level that fills a NIC exactly, or infinity. The limits must be sorted."""
    spare = nic.capacity - nic.limited_rate
    sharers = nic.n_followers + nic.n_coupled
    for k in range(nic.n_coupled):
        if coupled_limits[k] * sharers > spare:
            break
        spare -= coupled_limits[k]
        sharers -= 1
    if sharers:
        return spare / sharers
    return inf if spare >= -TOLERANCE * nic.capacity else 0.0


@subroutine
def _other_nic(flow, nic):
    return flow.nics[0] + flow.nics[1] - nic.number


# -- lists in the first `length` elements of an array ---------------------------------------------------------------------


@subroutine
def _index_among_members(flows, members, nic, flow):
    low = 0
    high = nic.n_limited + nic.n_followers
    while low < high:
        middle = (low + high) // 2
        if flows[members[middle]].rank_by_limit < flow.rank_by_limit:
            low = middle + 1
        else:
            high = middle
    return low


@subroutine
def _insert_first(values, length, first):
    # Unsigned indices need no check for wraparound, so the loop becomes one block move.
    for k in range(length):
        values[np.uint64(length - k)] = values[np.uint64(length - k - 1)]
    values[0] = first


@subroutine
def _remove_first(values, length):
    for k in range(length - 1):
        values[k] = values[k + 1]


@subroutine
def _sort(values, length):
    """Sort with Shell's method, because numba's own sort allocates memory."""
    gap = length
    while gap > 1:
        gap = gap // 4 | 1
        for k in range(gap, length):
            value = values[k]
            index = k
            while index >= gap and values[index - gap] > value:
                values[index] = values[index - gap]
                index -= gap
            values[index] = value
