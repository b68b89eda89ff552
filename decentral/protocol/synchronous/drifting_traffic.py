"""The links and messages of synchronous gossip without a barrier, laid out as arrays for the compiled event loop."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from decentral.cluster.links import LinkModel
from decentral.cluster.sharing import network_of
from decentral.cluster.transport import LinkTable
from decentral.compiling import enlarged
from decentral.protocol.synchronous import drifting_events as events
from decentral.protocol.synchronous.mixing import MixingLinks, MixingStep, MixingSteps


@dataclass(frozen=True, eq=False)
class Wiring:
    """A mixing step with one *port* for each end of each of its messages.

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
    """Return the sender and the receiver of the first message, then those of the second, and so on."""
    return np.stack([plan.matrix.source, plan.matrix.target], axis=1).ravel()


class Traffic:
    """The links that the open rounds use, and the messages that are in flight.

    Attributes:
        port_counts: The largest number of ports that each worker needs in any step, shape ``(n,)``.
        links: The records of the links. A schedule has one set of links, and random pairs have one for each step.
        first_link: The index in ``links`` at which each set begins.
        messages: The records of the messages, with the same indices as in ``network``.
        network: The state of the transmissions.
    """

    def __init__(self, steps: MixingSteps, model: LinkModel, n: int, seed: int) -> None:
        self._steps = steps
        self._model = model
        self._n = n
        self._seed = seed
        self.port_counts = np.full(n, 2)  # This is what random pairs need.
        for plan in steps.cycle:
            self.port_counts = np.maximum(self.port_counts, np.bincount(_port_owners(plan), minlength=n))
        self._cycle = [self._wire(plan) for plan in steps.cycle]
        self.links = np.zeros(0, events.LINK)
        self.first_link: dict[MixingLinks, int] = {}
        self.messages = np.zeros(0, events.MESSAGE)
        self.network = network_of(np.empty((0, 3), np.int64), np.empty(0))

    def wiring(self, number: int) -> Wiring:
        """Return the mixing step with the given index."""
        return self._cycle[number % len(self._cycle)] if self._cycle else self._wire(self._steps[number])

    def _wire(self, plan: MixingStep) -> Wiring:
        owners = _port_owners(plan)
        counts = np.bincount(owners, minlength=self._n)
        # The ports are sorted by worker, with a gap for those that a worker does not use in this step.
        unused = self.port_counts - counts
        indices = (np.cumsum(unused) - unused)[owners]
        indices[np.argsort(owners, kind="stable")] += np.arange(len(owners))
        opposite = np.arange(len(owners)) ^ 1  # the other end of the same message
        ports = np.zeros(self.port_counts.sum(), events.PORT)
        ports["peer"][indices] = owners[opposite]
        ports["peer_port"][indices] = indices[opposite]
        ports["link"][indices] = plan.rows.repeat(2)
        ports["is_outgoing"][indices[::2]] = True
        return Wiring(plan, ports, counts, indices[::2])

    def draw(self) -> None:
        """Replace the sizes and losses that the links have used up."""
        for link_set in self.first_link:
            self._draw(link_set, self.links[self._rows_of(link_set)])

    def _draw(self, link_set: MixingLinks, links: np.ndarray) -> None:
        if not link_set.is_random:
            links["sizes_bytes"] = link_set.table.message_bytes[:, None]
            links["n_drawn"] = np.iinfo(np.int64).max
            return
        ahead = events.DRAWS_PER_LINK if self._cycle else 1  # The link of a random pair is used once.
        while True:
            rows = np.flatnonzero(links["n_drawn"] < links["n_sent"] + ahead)
            if len(rows) == 0:
                return
            columns = links["n_drawn"][rows] % events.DRAWS_PER_LINK
            links["sizes_bytes"][rows, columns] = link_set.sizes_bytes(rows)
            links["losses"][rows, columns] = ~link_set.draw_deliveries(rows)
            links["n_drawn"][rows] += 1

    def make_room(self, state: events.State) -> events.State:
        """Double the number of messages that can be in flight, and return the state with room for their arrivals."""
        before = len(self.messages)
        added = max(before, self._n)
        self.messages = enlarged(self.messages, before + added)
        self.network = self.network._replace(messages=enlarged(self.network.messages, before + added))
        status = state.status[0]
        self.messages["next_free"][before:] = np.append(before + np.arange(1, added), status.first_free)
        status.first_free = before
        status.n_free += added
        return state._replace(
            queue=enlarged(state.queue, len(state.queue) + added),
            positions=enlarged(state.positions, len(state.positions) + added),
        )

    def use_links(self, link_sets: list[MixingLinks], state: events.State) -> None:
        """Switch to the given sets of links and those that still transmit, and update the links' indices in ``state``."""
        new_indices = np.zeros(len(self.links), np.int64)
        records: dict[MixingLinks, np.ndarray] = {}
        first_link = {}
        count = 0
        for link_set in self._sets_in_use(link_sets):
            length = len(link_set.table)
            if link_set in self.first_link:
                rows = self._rows_of(link_set)
                new_indices[rows] = count + np.arange(length)
                records[link_set] = self.links[rows]
            else:
                records[link_set] = self._new_records(link_set)
            first_link[link_set] = count
            count += length
        if len(new_indices):
            state.ports["link"] = new_indices[state.ports["link"]]
            self.messages["link"] = new_indices[self.messages["link"]]
        self.first_link = first_link
        self.links = np.concatenate([part.view(np.uint8) for part in records.values()]).view(events.LINK)
        self._rebuild_network(state.status[0].now_ns)

    def _sets_in_use(self, link_sets: list[MixingLinks]) -> list[MixingLinks]:
        """Return the present sets that are needed or still transmit, followed by the new ones."""
        is_transmitting = np.zeros(len(self.links), bool)
        is_transmitting[self.messages["link"][self.messages["is_transmitting"]]] = True
        needed = dict.fromkeys(link_sets)
        return [
            link_set
            for link_set in self.first_link | needed
            if link_set in needed or is_transmitting[self._rows_of(link_set)].any()
        ]

    def _rows_of(self, link_set: MixingLinks) -> slice:
        first = self.first_link[link_set]
        return slice(first, first + len(link_set.table))

    def _new_records(self, link_set: MixingLinks) -> np.ndarray:
        links = np.zeros(len(link_set.table), events.LINK)
        links["latency_ns"] = link_set.table.latency_ns
        links["empty_latency_ns"] = link_set.table.empty_latency_ns
        links["is_limited"] = link_set.table.transmission_ns > 0
        self._draw(link_set, links)
        return links

    def _rebuild_network(self, now_ns: int) -> None:
        """Move the transmissions to a network in which all links between the same two workers are one flow."""
        keys = [link_set.table.source * self._n + link_set.table.target for link_set in self.first_link]
        pairs, self.links["flow"] = np.unique(np.concatenate(keys), return_inverse=True)
        source, target = np.divmod(pairs, self._n)
        table = LinkTable.between(self._model, source, target, self._steps.message_bytes, self._seed)
        network = network_of(table.resources, table.capacity_bytes_per_s)
        network = network._replace(messages=enlarged(network.messages, len(self.messages)))
        if self.messages["is_transmitting"].any():
            events.move_transmissions(tuple(self.network), tuple(network), self.links, self.messages, now_ns)
        self.network = network
