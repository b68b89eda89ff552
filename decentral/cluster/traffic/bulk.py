"""The transfer times of many messages whose send times do not depend on arrivals.

The results equal those of the discrete-event simulator, which uses the same queues and sharing
model.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from decentral.cluster.cluster import Cluster
from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.traffic.saturation import SaturationMonitor
from decentral.cluster.traffic.transport import Link, LinkTable, Transport

AFTER_ANY_RUN_NS = LONGEST_NS + 1
"""A time that no run reaches, and that fits in 64 bits."""


class TransferEnds(NamedTuple):
    """Transfers whose end times have become known, as int64 arrays of shape ``(messages,)``.

    Attributes:
        number: The serial number of each message.
        time_ns: The time at which its last byte is sent, at most ``AFTER_ANY_RUN_NS``.
        substep: The substep of that instant in which the transfer ends, as defined
            by ``FairSharing.advance``.
    """

    number: np.ndarray
    time_ns: np.ndarray
    substep: np.ndarray


class Transfers:
    """The messages of one run on links of limited bandwidth.

    Attributes:
        saturation: The monitor that watches the queues of the links and NICs.
    """

    def __init__(
        self, table: LinkTable, cluster: Cluster, seed: int, n_workers: int, horizon_ns: int
    ) -> None:
        self._transport = Transport(table, cluster, seed)
        self.saturation = SaturationMonitor(self._transport, n_workers, horizon_ns, pushes=False)

    def until(
        self, border_ns: int, sent_ns: np.ndarray, rows: np.ndarray, numbers: np.ndarray
    ) -> TransferEnds:
        """Send messages, advance to ``border_ns`` inclusive, and return the newly known ends.

        Each message has a send time (ascending), a row of the link table and a serial number.
        """
        messages = np.stack([sent_ns, rows, numbers])
        flat_ends: list[int] = []
        n_sent = 0
        # Pause whenever the monitor has to sample the queues.
        while self.saturation.next_sample_ns <= border_ns:
            sample_ns = self.saturation.next_sample_ns
            n_due = np.searchsorted(sent_ns, sample_ns, side="right")
            flat_ends += self._advance(messages[:, n_sent:n_due], sample_ns)
            n_sent = n_due
            is_run_over = self.saturation.sample()
            if is_run_over:
                break
        flat_ends += self._advance(messages[:, n_sent:], border_ns)
        # The flat list holds the fields of one transfer after another.
        return TransferEnds(*np.array(flat_ends, np.int64).reshape(-1, len(TransferEnds._fields)).T)

    def _advance(self, messages: np.ndarray, until_ns: int) -> list[int]:
        """Send messages, and return the new ends as one flat list, which NumPy converts fastest."""
        rows = messages[1]
        used_rows, counts = np.unique(rows, return_counts=True)
        links = {row: self._transport.link_at(row) for row in used_rows.tolist()}
        for link, count in zip(links.values(), counts.tolist(), strict=True):
            link.transmissions += count
        can_contend = self._transport.sharing.can_contend[rows]
        queued_ends = self._enqueue(links, messages[:, ~can_contend])
        return queued_ends + self._share(messages[:, can_contend], until_ns)

    def _enqueue(self, links: dict[int, Link], messages: np.ndarray) -> list[int]:
        """Send messages that wait only on their own link, so that their ends are known at once."""
        ends: list[int] = []
        for sent_ns, row, number in zip(*messages.tolist(), strict=True):
            link = links[row]
            transmission_ns = link.steady_transmission_ns
            end_ns = link.enqueue(sent_ns, transmission_ns) + transmission_ns
            ends += number, min(end_ns, AFTER_ANY_RUN_NS), 0
        return ends

    def _share(self, messages: np.ndarray, until_ns: int) -> list[int]:
        """Send messages that compete for NICs, and return the ends up to ``until_ns``."""
        sent_ns, rows, numbers = messages
        sizes_bytes = self._transport.table.message_bytes[rows]
        return (
            self._transport.sharing.advance(rows, sizes_bytes, numbers, sent_ns, until_ns)
            .ravel()
            .tolist()
        )
