"""The compiled core of the max-min fair sharing of links, NICs and lines.

Rates are in bytes per nanosecond.

Each link transmits its messages in order. The messages at the heads of the links, called *flows*,
get the max-min fair rates: no resource carries more than its capacity, and no flow can be sped up
without slowing one that is at most as fast.

A *resource* is a NIC or a line that several links share. Each has a *level*, which is the largest
rate that it grants to one flow, and the rate of a flow is the smallest of its link's capacity and
the levels of its resources. A change of one level is passed on to the resources that share a flow
with it, until no level changes (Charny et al.; not checked against the paper).

A flow's *limit* is its rate on an idle network. The heap ``network.ends`` holds the end times of
the flows, and its smallest entry has the index 1.

References:
    Bertsekas, Gallager: Data Networks (1992), section 6.5. Charny, Clark, Jain: Congestion control
    with explicit rate indication (ICC 1995). Velho et al.: On the validity of flow-level TCP
    network models for grid and cloud simulations (TOMACS 2013).
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

import numpy as np

from decentral._internal.compiling import NONE, record_type, subroutine
from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.traffic import heaps

NEVER = 2**63 - 1
"""A time in nanoseconds that is later than the end of any transmission."""
TOLERANCE = 1e-12
"""The relative difference below which rates are equal, so that rounding errors die out."""

_STATUS = record_type(
    now_ns=int,
    serial=int,  # breaks ties in the heap
    first_outdated=int,  # the queue of the resources whose levels have to be recomputed
    last_outdated=int,
)
_FLOW = record_type(
    link=int,
    limit=float,  # the rate when no other link is in use
    start=int,  # its part of `routes`
    stop=int,
    message=int,  # the head of the link's queue, or NONE
    last_message=int,
    rate=float,
    remaining=float,  # the bytes left at since_ns
    since_ns=int,
)
_RESOURCE = record_type(
    number=int,
    start=int,  # where its part of `users` begins
    capacity=float,
    level=float,
    n_flows=int,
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
        routes: The resources at which each link can compete.
        resources: One record per resource.
        messages: The queued messages. The caller assigns their indices, and enlarges the
            array if necessary.
        users: The flows of each resource, in order of arrival.
        ends: A heap of the end times of the flows.
        positions: The position of each flow in that heap.
        limits: Space for the highest possible rates of one resource's flows.
    """

    status: np.ndarray
    flows: np.ndarray
    routes: np.ndarray
    resources: np.ndarray
    messages: np.ndarray
    users: np.ndarray
    ends: np.ndarray
    positions: np.ndarray
    limits: np.ndarray


def idle_network(
    limits: np.ndarray, resources_of_links: np.ndarray, capacities: np.ndarray
) -> Network:
    """Create a network from each link's limit and its resources (negative for none)."""
    flows = np.zeros(len(limits), _FLOW)
    flows["link"] = np.arange(len(flows))
    flows["limit"] = limits
    flows["message"] = NONE
    has_resource = resources_of_links >= 0
    links_per_resource = np.bincount(resources_of_links[has_resource], minlength=len(capacities))
    is_used = links_per_resource > 0
    consecutive_numbers = np.cumsum(is_used) - 1
    routes = consecutive_numbers[resources_of_links[has_resource]]
    flows["stop"] = np.cumsum(has_resource.sum(axis=1))
    flows["start"][1:] = flows["stop"][:-1]

    segment_lengths = links_per_resource[is_used]
    resources = np.zeros(len(segment_lengths), _RESOURCE)
    resources["number"] = np.arange(len(resources))
    resources["start"] = np.cumsum(segment_lengths) - segment_lengths
    resources["capacity"] = capacities[is_used]
    resources["level"] = inf

    status = np.zeros(1, _STATUS)
    status["first_outdated"] = NONE
    return Network(
        status,
        flows,
        routes,
        resources,
        messages=np.zeros(0, _MESSAGE),
        users=np.zeros(segment_lengths.sum(), np.int64),
        ends=np.zeros(len(flows) + 1, heaps.ENTRY),
        positions=np.zeros(len(flows), np.int64),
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
    for hop in range(flow.start, flow.stop):
        resource = network.resources[network.routes[hop]]
        network.users[resource.start + resource.n_flows] = link
        resource.n_flows += 1
        _mark_outdated(network.status[0], network.resources, resource)
    _run_at(network, flow, flow.limit, size_bytes)
    return True


@subroutine
def next_finish_ns(network):
    """Update the rates, and return when the next transmission ends, or ``NEVER``."""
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
        message = _complete(network, network.flows[network.ends[1].owner])
        network.messages[message].next_finished = NONE
        if first_finished == NONE:
            first_finished = message
        else:
            network.messages[last_finished].next_finished = message
        last_finished = message
    return first_finished


@subroutine
def remaining_bytes(flow, now_ns):
    """Return how much of a flow's current message has yet to be transmitted."""
    return flow.remaining - flow.rate * (now_ns - flow.since_ns)


# -- flows -----------------------------------------------------------------------------------------


@subroutine
def _complete(network, flow):
    """End and return a link's current message, and start the next one at the same rate."""
    message = flow.message
    flow.message = network.messages[message].successor
    if flow.message == NONE:
        # The link's queue is empty, so the flow leaves its resources.
        heaps.discard(network.ends, network.positions, flow.link)
        for hop in range(flow.start, flow.stop):
            resource = network.resources[network.routes[hop]]
            _remove(network.users[resource.start :], resource.n_flows, flow.link)
            resource.n_flows -= 1
            _mark_outdated(network.status[0], network.resources, resource)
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
def _remove(values, length, value):
    """Remove a value from the first ``length`` elements, and keep the order of the others."""
    kept = 0
    for k in range(length):
        values[kept] = values[k]
        kept += values[k] != value


# -- levels ----------------------------------------------------------------------------------------


@subroutine
def _mark_outdated(status, resources, resource):
    """Queue a resource for a new level."""
    if resource.is_outdated:
        return
    resource.is_outdated = True
    resource.next_outdated = NONE
    if status.first_outdated == NONE:
        status.first_outdated = resource.number
    else:
        resources[status.last_outdated].next_outdated = resource.number
    status.last_outdated = resource.number


@subroutine
def _update_rates(network):
    """Balance resources until no level changes, and then give their flows the new rates.

    To *balance* a resource is to recompute its level. This can make the levels of other resources
    outdated, so a resource may pass through the queue several times. ``is_balanced`` marks those
    that have passed at least once.
    """
    status = network.status[0]
    resources = network.resources
    # Empty the queue of outdated resources, and collect each of them once in the linked
    # list next_balanced.
    first_balanced = last_balanced = status.first_outdated
    while status.first_outdated != NONE:
        resource = resources[status.first_outdated]
        status.first_outdated = resource.next_outdated
        resource.is_outdated = False
        _balance(network, resource)
        if not resource.is_balanced:
            resource.is_balanced = True
            resources[last_balanced].next_balanced = resource.number
            resource.next_balanced = NONE
            last_balanced = resource.number
    # The levels are now final. Walk through the list, and clear the marks for the next update.
    while first_balanced != NONE:
        resource = resources[first_balanced]
        first_balanced = resource.next_balanced
        resource.is_balanced = False
        for k in range(resource.n_flows):
            flow = network.flows[network.users[resource.start + k]]
            rate = min(resource.level, _rate_without(network, flow, resource))
            if rate != flow.rate:
                _run_at(network, flow, rate, remaining_bytes(flow, status.now_ns))


@subroutine
def _balance(network, resource):
    """Recompute a resource's level, and queue the resources that the change affects."""
    status = network.status[0]
    for k in range(resource.n_flows):
        flow = network.flows[network.users[resource.start + k]]
        network.limits[k] = _rate_without(network, flow, resource)
    new_level = _fair_level(resource.capacity, network.limits[: resource.n_flows])

    # Resources ignore tiny changes, which they could otherwise pass back and forth endlessly.
    if not resource.level * (1 - TOLERANCE) <= new_level <= resource.level * (1 + TOLERANCE):
        lower_level = min(new_level, resource.level)
        resource.level = new_level
        for k in range(resource.n_flows):
            flow = network.flows[network.users[resource.start + k]]
            if lower_level >= flow.limit:
                continue
            for hop in range(flow.start, flow.stop):
                other = network.resources[network.routes[hop]]
                # Another resource is affected only if this one was or becomes the
                # narrower of the two.
                if other.number != resource.number and lower_level < other.level:
                    _mark_outdated(status, network.resources, other)


@subroutine
def _fair_level(capacity, limits):
    """Return the level at which flows with these limits fill a capacity, or infinity.

    Flows whose limits are below the level keep them, and the others share the rest equally. Each
    pass raises the level to that share, until no further flow falls below it.
    """
    level = 0.0
    while True:
        spare = capacity
        sharers = len(limits)
        for limit in limits:
            if limit <= level:
                spare -= limit
                sharers -= 1
        if sharers == 0:
            return inf
        if spare / sharers <= level:
            return level
        level = spare / sharers


@subroutine
def _rate_without(network, flow, resource):
    """Return the rate that a flow would have without one of its resources."""
    rate = flow.limit
    for hop in range(flow.start, flow.stop):
        if network.routes[hop] != resource.number:
            rate = min(rate, network.resources[network.routes[hop]].level)
    return rate
