"""Who meets whom, until when, and on which seeds: what a spec and the arguments of ``simulate`` both come to."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from decentral.protocol import Network, Protocol, Recorded, Stop, Time
from decentral.simulation.record import Record
from decentral.timing import Cluster


@dataclass(frozen=True, eq=False)
class Conditions:
    """Under which an algorithm runs, beside its problem and graph.

    Attributes:
        protocol: decides when things happen.
        cluster: compute times, links and failures.
        stop: when the run ends.
        record: when to record what.
        seeds: one for each replica.
        stream: events that nobody wants to keep need not all be there at once.
        constants: open step sizes come from the rates that are ``"assumed"``, or from those ``"realised"`` in the trace.
        live: events are not drawn; real processes will make them.
    """

    protocol: Protocol
    cluster: Cluster | None
    stop: Stop
    record: Record
    seeds: Sequence[int]
    stream: bool = False
    constants: str = "assumed"
    live: bool = False

    @property
    def is_modelled(self) -> bool:
        """Times are a cluster's, not those of the machines at hand: so it is known which settings matter."""
        return self.cluster is not None or not self.live

    def windowed(self, network: Network) -> bool:
        """Events may be drawn, planned and done window by window."""
        # The account of optical units is made from all events.
        unasked = network.demand.service is None
        return self.stream and not self.record.trace and unasked and hasattr(self.protocol, "stream")

    def expected_events(self, network: Network, n: int | None = None) -> float:
        """Events of all seeds, or gradients where an event has many.

        Args:
            network: the clocks.
            n: workers that have them; by default the network's.
        """
        n, seeds = network.topology.n if n is None else n, len(self.seeds)
        if isinstance(self.protocol, Recorded):
            return float(seeds * len(self.protocol.trace))
        rate, stop = n * network.gradients_per_s, self.stop
        if not rate:  # gossip alone
            return seeds * n * network.exchanges_per_s / 2 * (stop.time_s if isinstance(stop, Time) else 0.0)
        gradients = rate * stop.time_s if isinstance(stop, Time) else stop.gradients
        return seeds * gradients * max(1.0, self.protocol.events_per_gradient(network))
