"""The links and messages of gossip without a barrier, as arrays for the compiled loop.

The mixing steps either repeat the *cycle* of a schedule, or pair the workers at random, in which
case the cycle is empty. A *link set* holds the links of a whole schedule, or those of one step
of random pairs. A worker has one *port* for each message that it sends or receives in a step, and
the port tracks whether that message has arrived.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from decentral._internal.compiling import enlarged
from decentral.cluster.links import LinkModel
from decentral.cluster.traffic.sharing import Network, network_of
from decentral.cluster.traffic.transport import LinkTable
from decentral.protocol.synchronous import drifting_events as events
from decentral.protocol.synchronous.mixing import MixingLinks, MixingStep, MixingSteps


@dataclass(frozen=True, eq=False)
class Wiring:
    """A mixing step with one port for each end of each of its messages.

    Attributes:
        ports: The initial state of the ports, grouped by worker.
        port_counts: The number of ports that each worker uses, shape ``(n,)``.
        sending_ports: The index in ``ports`` of each message's sending end.
    """

    plan: MixingStep
    ports: np.ndarray
    port_counts: np.ndarray
    sending_ports: np.ndarray


def _port_owners(plan: MixingStep) -> np.ndarray:
    """Return the senders and receivers of the messages, interleaved in one array."""
    return np.stack([plan.matrix.source, plan.matrix.target], axis=1).ravel()


def _most_ports(cycle: list[MixingStep], n: int) -> np.ndarray:
    """Return the number of ports to reserve for each worker, which suffices for every step."""
    counts = np.full(n, 2)  # In a random pair, a worker sends one message and receives one.
    for plan in cycle:
        counts = np.maximum(counts, np.bincount(_port_owners(plan), minlength=n))
    return counts


def _empty_network() -> Network:
    resources_per_link = 3  # A transmission uses its link and two NICs.
    return network_of(np.empty((0, resources_per_link), np.int64), np.empty(0))


class Traffic:
    """The links that unfinished rounds use, and the messages that are in flight.

    Attributes:
        port_counts: The largest number of ports that each worker needs in any step, shape ``(n,)``.
        links: The records of the links.
        first_link: The index in ``links`` at which each link set begins.
        messages: The records of the messages, with the same indices as in ``network``.
        network: The state of the transmissions.
    """

    def __init__(
        self, steps: MixingSteps, link_model: LinkModel, n_workers: int, seed: int
    ) -> None:
        self._steps = steps
        self._link_model = link_model
        self._n_workers = n_workers
        self._seed = seed
        # A schedule repeats its mixing steps, so their ports are connected only once.
        self.port_counts = _most_ports(steps.cycle, n_workers)
        self._cycle_wirings = [self._wire(step) for step in steps.cycle]

        # The compiled loop cannot allocate memory, and pauses when it needs more. There are thus no
        # links until `use_links` is called, and no room for messages until `make_room` is.
        self.links = np.zeros(0, events.LINK)
        self.first_link: dict[MixingLinks, int] = {}
        self.messages = np.zeros(0, events.MESSAGE)
        self.network = _empty_network()

    def wiring(self, number: int) -> Wiring:
        """Return the mixing step with the given index."""
        return (
            self._cycle_wirings[number % len(self._cycle_wirings)]
            if self._cycle_wirings
            else self._wire(self._steps[number])
        )

    def _wire(self, plan: MixingStep) -> Wiring:
        """Create the two ports of each message of a step, and connect them to each other."""
        # Entries 2k and 2k + 1 are the sender and the receiver of message k.
        owners = _port_owners(plan)
        n_used = np.bincount(owners, minlength=self._n_workers)
        # Each worker has a block of port_counts[worker] ports, and this step may use only the first
        # ones. A port's index is thus its position when sorted by worker, plus the unused ports of
        # all lower ranks.
        n_unused = self.port_counts - n_used
        gaps_before_worker = np.cumsum(n_unused) - n_unused
        sorted_position = np.empty(len(owners), np.int64)
        sorted_position[np.argsort(owners, kind="stable")] = np.arange(len(owners))
        port_indices = sorted_position + gaps_before_worker[owners]
        sending_ports = port_indices[::2]
        opposite = np.arange(len(owners)) ^ 1  # the other end of the same message
        ports = np.zeros(self.port_counts.sum(), events.PORT)
        ports["peer"][port_indices] = owners[opposite]
        ports["peer_port"][port_indices] = port_indices[opposite]
        # the index of the message's link in its link set
        ports["link"][port_indices] = plan.rows.repeat(2)
        ports["is_outgoing"][sending_ports] = True
        return Wiring(plan, ports, n_used, sending_ports)

    def draw(self) -> None:
        """Replace the sizes, latencies and losses that the links have used up."""
        for link_set in self.first_link:
            self._draw(link_set, self.links[self._slice_of(link_set)])

    def _draw(self, link_set: MixingLinks, links: np.ndarray) -> None:
        """Fill the ring buffers of ``links`` with the draws of the next messages."""
        if not link_set.is_random:
            links["sizes_bytes"] = link_set.table.message_bytes[:, None]
            links["latencies_ns"] = link_set.table.latency_ns[:, None]
            links["n_drawn"] = np.iinfo(np.int64).max  # Constant values never run out.
            return
        # The link of a random pair is used once.
        draws_ahead = events.DRAWS_PER_LINK if self._cycle_wirings else 1
        # Each pass draws one more message for every link whose buffer is not full.
        while True:
            unfilled = np.flatnonzero(links["n_drawn"] < links["n_sent"] + draws_ahead)
            if len(unfilled) == 0:
                return
            ring_positions = links["n_drawn"][unfilled] % events.DRAWS_PER_LINK
            links["sizes_bytes"][unfilled, ring_positions] = link_set.sizes_bytes(unfilled)
            links["latencies_ns"][unfilled, ring_positions] = link_set.latencies_ns(unfilled)
            links["losses"][unfilled, ring_positions] = ~link_set.draw_deliveries(unfilled)
            links["n_drawn"][unfilled] += 1

    def make_room(self, state: events.State) -> events.State:
        """Return the state with room for twice as many messages in flight."""
        before = len(self.messages)
        added = max(before, self._n_workers)
        self.messages = enlarged(self.messages, before + added)
        self.network = self.network._replace(
            messages=enlarged(self.network.messages, before + added)
        )
        status = state.status[0]
        self.messages["next_free"][before:] = np.append(
            before + np.arange(1, added), status.first_free
        )
        status.first_free = before
        status.n_free += added
        return state._replace(
            queue=enlarged(state.queue, len(state.queue) + added),
            positions=enlarged(state.positions, len(state.positions) + added),
        )

    def use_links(self, link_sets: list[MixingLinks], state: events.State) -> None:
        """Switch to new sets of links, but keep the old links that still transmit."""
        # maps the old index of a link to its new one
        new_indices = np.zeros(len(self.links), np.int64)
        records: dict[MixingLinks, np.ndarray] = {}
        first_link = {}
        n_links = 0
        for link_set in self._sets_in_use(link_sets):
            length = len(link_set.table)
            if link_set in self.first_link:
                old_indices = self._slice_of(link_set)
                new_indices[old_indices] = n_links + np.arange(length)
                records[link_set] = self.links[old_indices]
            else:
                records[link_set] = self._new_records(link_set)
            first_link[link_set] = n_links
            n_links += length
        if len(new_indices):  # On the first call, there are no old indices to translate.
            state.ports["link"] = new_indices[state.ports["link"]]
            self.messages["link"] = new_indices[self.messages["link"]]
        self.first_link = first_link
        # Joining the records as raw bytes keeps their exact memory layout.
        self.links = np.concatenate([part.view(np.uint8) for part in records.values()]).view(
            events.LINK
        )
        self._rebuild_network(state.status[0].now_ns)

    def _sets_in_use(self, link_sets: list[MixingLinks]) -> list[MixingLinks]:
        """Return the present sets that are needed or still transmit, followed by the new ones."""
        is_transmitting = np.zeros(len(self.links), bool)
        is_transmitting[self.messages["link"][self.messages["is_transmitting"]]] = True
        needed = dict.fromkeys(link_sets)
        return [
            link_set
            for link_set in self.first_link | needed
            if link_set in needed or is_transmitting[self._slice_of(link_set)].any()
        ]

    def _slice_of(self, link_set: MixingLinks) -> slice:
        first = self.first_link[link_set]
        return slice(first, first + len(link_set.table))

    def _new_records(self, link_set: MixingLinks) -> np.ndarray:
        links = np.zeros(len(link_set.table), events.LINK)
        links["is_limited"] = link_set.table.transmission_ns > 0
        self._draw(link_set, links)
        return links

    def _rebuild_network(self, now_ns: int) -> None:
        """Move the transmissions to a network with one flow for each pair of workers."""
        keys = [
            link_set.table.source * self._n_workers + link_set.table.target
            for link_set in self.first_link
        ]
        pairs, self.links["flow"] = np.unique(np.concatenate(keys), return_inverse=True)
        source, target = np.divmod(pairs, self._n_workers)
        table = LinkTable.between(
            self._link_model, source, target, self._steps.message_bytes, self._seed
        )
        network = network_of(table.resources, table.capacity_bytes_per_s)
        network = network._replace(messages=enlarged(network.messages, len(self.messages)))
        if self.messages["is_transmitting"].any():
            events.move_transmissions(
                tuple(self.network), tuple(network), self.links, self.messages, now_ns
            )
        self.network = network
