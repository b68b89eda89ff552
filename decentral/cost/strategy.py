"""An adapter through which the cost model can use any algorithm of the simulator. Each worker may consist of many devices."""

from __future__ import annotations

import copy
import dataclasses
import math
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any

import numpy as np

from decentral.algorithm import ALGORITHMS
from decentral.algorithm.base import as_algorithm
from decentral.cluster import Cluster, Faults, LinkModel, Links, NodeLinks
from decentral.cluster.compute import ComputeModel, Constant, Exponential
from decentral.cost.algorithms import Between, Exchange, ExtraMemory, Strategy
from decentral.cost.communication import communication_of, extra_memory, price
from decentral.cost.simulated_cluster import DescribedCluster
from decentral.cost.step.layout import Layout
from decentral.cost.step.network import hop_s
from decentral.cost.stragglers import EVEN, Spread, expected_max
from decentral.protocol import AllReduce, Environment


@dataclass(frozen=True)
class _SlowestReplica(ComputeModel):
    """The step time distribution of a worker that runs several data-parallel copies of the model and waits for the slowest.

    Attributes:
        spread: The distribution from which each copy's step time is drawn independently, up to a scale factor.
        replicas: The number of copies.
        alone_s: The mean step time of a single copy in seconds, which sets the scale factor.
    """

    spread: Spread
    replicas: float
    alone_s: float

    def __post_init__(self) -> None:
        """Skip the base class's check that all fields are numbers, because the field ``spread`` is a distribution."""

    @cached_property
    def mean_s(self) -> float:  # type: ignore[override]
        return float(expected_max(self.spread, self.replicas)) * self.alone_s / self.spread.mean_s

    def draw(self, seed, workers, first, draws, n) -> np.ndarray:  # type: ignore[override]
        uniform = -np.expm1(-Exponential(1.0).draw(seed, workers, first, draws, n))
        slowest = self.spread.quantile(np.minimum(uniform ** (1 / self.replicas), np.nextafter(1, 0)))
        return np.maximum(slowest, 0.0) * self.alone_s / self.spread.mean_s


@dataclass(frozen=True, init=False, eq=False)
class SimulatedStrategy(Strategy):
    """An adapter that lets :func:`decentral.cost.estimate` evaluate any algorithm of the simulator, such as DiLoCo or gossip.

    Pass an instance as the argument ``algorithm`` of that function. The time of a worker's own computation still comes from
    closed-form formulas. The time for communication, waiting and failures comes from a simulation of the algorithm's events (see
    :func:`~decentral.cost.price`). If the estimate covers an array of configurations, each one is simulated separately.

    Args:
        algorithm: An algorithm object, a name such as ``"diloco"``, or a dictionary of settings such as
            ``{"kind": "diloco", "local_steps": 100}``. It needs no learning rate.
        protocol: The rule for when workers compute and communicate, as an object or a dictionary. The default depends on the
            algorithm, as in :func:`~decentral.cost.price`.
        topology: The communication graph, as an object, a name such as ``"ring"``, or a dictionary of settings. A name or a
            dictionary need not specify the number of workers, which is taken from the ``layout`` of the estimate.
        name: The name in reports. The default is the name of the algorithm.
        message_bits: The bits of an uncompressed value in a message.

    Raises:
        InvalidInput: The name or the settings in ``algorithm`` are invalid.
    """

    algorithm: Any = None
    protocol: Any = None
    topology: Any = None
    cluster: DescribedCluster | None = None
    """The links, speeds, faults and prices of a cluster file. With None, the links are those of the estimate's machine."""

    def __init__(
        self,
        algorithm: Any,
        protocol: Any = None,
        topology: Any = None,
        *,
        name: str | None = None,
        message_bits: float = 16,
    ) -> None:
        algorithm = as_algorithm(algorithm)
        kinds = {made: kind for kind, made in ALGORITHMS.items()}
        super().__init__(kinds.get(type(algorithm), type(algorithm).__name__), name, message_bits)
        vars(self).update(algorithm=algorithm, protocol=protocol, topology=topology)

    __eq__, __hash__ = object.__eq__, object.__hash__  # type: ignore[assignment]  # Algorithms may hold arrays.

    def __post_init__(self) -> None:
        """Skip the base class's check of ``kind``, which would allow only ddp, fsdp, petra and dfa."""

    def problems(self) -> list[str]:
        """Return the error messages about invalid settings. The list is always empty, because the constructor checks them."""
        return []

    def has_server(self, layout: Layout) -> bool:
        """Return whether the algorithm's workers communicate through a parameter server.

        Args:
            layout: The parallel layout, which gives the number of workers.
        """
        protocol, _ = communication_of(
            self.algorithm, self.protocol, self.topology, int(np.max(layout.n_workers))
        )
        return getattr(protocol, "has_server", False)

    def extra_memory(self, layout: Layout) -> ExtraMemory:
        """Return the memory that the algorithm needs in addition to the parameters, gradients and optimizer state.

        Args:
            layout: The parallel layout, which gives the number of workers.

        Returns:
            The sizes of the algorithm's own state and of its message buffers, both in bytes per model parameter.

        Raises:
            InvalidInput: The algorithm, the protocol, the topology and the number of workers do not fit together.
        """
        protocol, graph = communication_of(
            self.algorithm, self.protocol, self.topology, int(np.max(layout.n_workers))
        )
        return extra_memory(self.algorithm, protocol, graph, self.message_bits)

    def exchange(
        self,
        group: Between,
        spread: Spread = EVEN,
        device_mtbf_s: float | None = None,
        restart_s: float = 0.0,
    ) -> Exchange:
        """Simulate the algorithm's events to estimate what communication, stragglers and failures add to a training step.

        A *replica* is one copy of the model on one or more devices. A *worker* consists of one or more replicas, and waits for
        its slowest replica in every step. The effect of a device failure depends on the algorithm:

        * If the algorithm needs every worker in every round, all workers restart from a checkpoint.
        * Otherwise, only the worker with the failed device stops.

        Args:
            group: The number of workers, their message size, their communication network, and the step time of a worker that does
                not communicate with the others.
            spread: The probability distribution of the step time of one replica.
            device_mtbf_s: The mean time between two failures of a device in seconds, or None if devices do not fail.
            restart_s: The seconds for which a failed worker is down.

        Returns:
            The added seconds of communication and of waiting, the bytes that one device sends per step, and the fraction of the
            throughput that remains under failures. This fraction is None if failures restart all workers.
        """
        machine, layout, notes = group.cluster, group.layout, []
        _, graph = communication_of(self.algorithm, self.protocol, self.topology, int(np.max(group.n)))
        requirements = self.algorithm.requirements(Environment(graph))
        restarts = device_mtbf_s is None or requirements.fixed_weights or requirements.exact_rounds
        if restarts and device_mtbf_s is not None:
            notes.append(
                "This algorithm needs every worker in every round, so a failure restarts all of them from a checkpoint."
            )
        # ACCO makes an update of two gradients, so each has half of the batch.
        parts = self.algorithm.events_per_update

        @cache
        def one(n, per_node, island, replicas, parameters, alone_s, *machine_numbers) -> tuple[float, ...]:
            cluster = self.cluster or Cluster(links=_links(machine, per_node, island, *machine_numbers))
            faults = cluster.faults
            cluster = dataclasses.replace(cluster, compute=Constant(alone_s / parts), faults=Faults())
            if not restarts and device_mtbf_s is not None:
                faults = _with_crashes(faults, device_mtbf_s / island, restart_s)

            def priced(**changes: Any) -> Any:
                return price(
                    self.algorithm, dataclasses.replace(cluster, **changes), self.protocol, self.topology, workers=int(n),
                    parameters=parameters * island, message_bits=self.message_bits,
                )  # fmt: skip

            if spread.kind == "constant":
                even = found = priced(faults=faults)
            else:
                even, found = (
                    priced(),
                    priced(faults=faults, compute=_SlowestReplica(spread, replicas, alone_s / parts)),
                )
            if found.useful_share > 1.05:
                notes.append(
                    "Outages leave fewer workers, which communicate faster. The figures are those without faults."
                )
                found = (
                    priced()
                    if spread.kind == "constant"
                    else priced(compute=_SlowestReplica(spread, replicas, alone_s / parts))
                )
            notes.extend(found.notes)
            leaving = found.between_sites_bytes / (found.sent_bytes or 1.0) if per_node > 1 else 1.0
            # Stragglers and faults can shorten a step by staggering the workers' messages. The parts must still add up to it.
            uneven_s = min(found.fault_free_step_s, found.step_s)
            even_s = min(even.fault_free_step_s, uneven_s)
            return (
                max(parts * even_s - alone_s, 0.0),
                parts * (uneven_s - even_s),
                parts * found.sent_bytes / island,
                leaving,
                found.gradients_per_update / parts,
                min(found.useful_share, 1.0),
                math.nan if found.traffic_money is None else parts * found.traffic_money,
            )

        exposed_s, straggler_s, sent_bytes, leaving, batch, useful, money = np.vectorize(one, [float] * 7)(
            group.n, group.per_node, layout.devices / group.n, layout.replicas, group.parameters, group.step.total_s,
            machine.node_size, machine.node_bytes_per_s, machine.scaleup_bytes_per_s, machine.latency_s,
        )  # fmt: skip
        restarts = restarts and device_mtbf_s is not None
        if restarts:  # The faults of the cluster file come on top of the restarts.
            straggler_s = straggler_s + (group.step.total_s + exposed_s + straggler_s) * (1 / useful - 1)
        return Exchange(
            exposed_s,
            straggler_s,
            sent_bytes,
            leaving,
            batch,
            None if restarts else useful,
            tuple(dict.fromkeys(notes)),
            None if np.isnan(money).any() else money,
        )


@dataclass(frozen=True)
class _SimulatedJob(Strategy):
    """A cost model of synchronous data parallelism that finds the time of the all-reduce by simulating it on ``cluster``.

    It differs from its base class ``Strategy``, which computes that time from a closed-form formula.
    """

    cluster: DescribedCluster | None = None

    def exchange(
        self,
        group: Between,
        spread: Spread = EVEN,
        device_mtbf_s: float | None = None,
        restart_s: float = 0.0,
    ) -> Exchange:
        """Simulate the all-reduce between workers, and return the time and traffic that it adds to a training step.

        Device failures are not simulated. If ``device_mtbf_s`` (a device's mean time between failures) is given, the result has
        ``useful=None``. This tells the caller that each failure restarts the whole job.
        """
        assert self.cluster is not None
        overlaps = group.layout.overlap if self.overlap is None else self.overlap
        protocol = AllReduce(
            overlap=float(np.min(group.step.window_s / group.step.total_s)) if overlaps else 0.0
        )
        simulated = on_cluster(
            SimulatedStrategy("sgd", protocol, message_bits=self.message_bits), self.cluster
        )
        found = simulated.exchange(group, spread)
        if self.cluster.faults.outage:
            note = (
                "The job is assumed to continue without the workers that cluster.faults takes down. For a job that restarts "
                "from a checkpoint, use failures.device_mtbf_s instead."
            )
            found = found._replace(notes=(*found.notes, note))
        if device_mtbf_s is None:
            return found
        lost_s = (group.step.total_s + found.exposed_s + found.straggler_s) * (1 / found.useful - 1)
        return found._replace(straggler_s=found.straggler_s + lost_s, useful=None)


def on_cluster(strategy: Strategy, cluster: DescribedCluster) -> Strategy:
    """Return a copy of an algorithm's cost model (``strategy``) that simulates its communication on ``cluster``.

    The cluster provides the links, the workers' relative speeds and the faults. The compute times still come from the cost model.
    """
    if not isinstance(strategy, SimulatedStrategy):
        return _SimulatedJob(**vars(strategy), cluster=cluster)
    placed = copy.copy(strategy)
    vars(placed).update(cluster=cluster)
    return placed


def _with_crashes(faults: Faults, every_s: float, down_s: float) -> Faults:
    """Return a copy of a fault model with an additional, independent source of random crashes.

    The new crashes hit a worker every ``every_s`` seconds on average and last ``down_s`` seconds.
    """
    rates = np.array([1 / faults.crash_every_s, 1 / every_s])
    mean_down_s = float(np.average([faults.down_s, down_s], weights=rates))
    combined_s = every_s if faults.crash_every_s == math.inf else 1 / float(rates.sum())
    return dataclasses.replace(faults, crash_every_s=combined_s, down_s=mean_down_s)


def _links(
    machine: Any, per_node: float, island: float, node_size: float, node_bytes_per_s: float, scaleup_bytes_per_s: float,
    latency_s: float,
) -> LinkModel:  # fmt: skip
    """Build the network that the simulator uses between workers, from the hardware description of a cost estimate.

    Args:
        machine: The hardware, which consists of identical nodes.
        per_node: The number of workers on one node, or 1 if each worker occupies one or more whole nodes.
        island: The number of devices of one worker.
        node_size: The number of devices of one node.
        node_bytes_per_s: The network bandwidth of one node. A worker that spans several nodes gets the sum of their bandwidths.
        scaleup_bytes_per_s: The bandwidth of one device to the other devices of its node.
        latency_s: The latency between nodes, which replaces that of ``machine``.
    """
    inside_s, outside_s = hop_s("ring", latency_s)
    if per_node == 1:
        return Links(outside_s, nic_bytes_per_s=node_bytes_per_s * island / node_size)
    return NodeLinks(
        int(per_node), inside_s, inter_latency_s=outside_s, nic_bytes_per_s=node_bytes_per_s,
        port_bytes_per_s=scaleup_bytes_per_s * island,
    )  # fmt: skip
