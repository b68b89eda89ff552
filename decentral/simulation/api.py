"""``simulate`` and ``replay``: one run of one algorithm, from clocks to metrics."""

from __future__ import annotations

import contextlib
import dataclasses
import time
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import jax
import numpy as np

from decentral.algorithm import Algorithm
from decentral.cost.simulated_cluster import Projected
from decentral.engine import stream as windows
from decentral.engine.ops import CANCEL, EXCHANGE_COMMIT, EXCHANGE_START, OFFER, Op
from decentral.engine.stream import Stream
from decentral.engine.trace import Replica, Trace, merge
from decentral.errors import InvalidInput, RunWarning, check_choice, check_integer, without_numbers
from decentral.problem import Problem
from decentral.protocol import Network, Poisson, Protocol, Recorded, Stop
from decentral.protocol.base import as_stop
from decentral.results.result import Result
from decentral.simulation.conditions import Conditions
from decentral.simulation.gradient_time import charged
from decentral.simulation.initial_state import each, unequal_samples
from decentral.simulation.memory import check_memory
from decentral.simulation.poor_mixing import mixing_warning
from decentral.simulation.record import Record
from decentral.simulation.shapes import (
    bytes_per_parameter,
    flows,
    shapes_of,
    size_of,
    slot_shapes,
    token_bytes,
    wire_bytes,
)
from decentral.simulation.sharding import Devices
from decentral.simulation.simulation import Simulation
from decentral.simulation.unused_settings import warn_of_unused
from decentral.timing import Cluster
from decentral.timing.cluster import linked
from decentral.topology import DirectedTopology, Topology
from decentral.topology.nodes import naming

CONSTANTS = ("assumed", "realised")
MANY = 10
"""Gradients of each worker that should have been: that there is none is then no chance."""


def simulate(
    problem: Problem | Sequence[Problem],
    topology: Topology | Sequence[Topology],
    algorithm: Algorithm,
    protocol: Protocol | None = None,
    *,
    cluster: Cluster | None = None,
    stop: Stop | float,
    record: Record | None = None,
    initial: Any = None,
    seeds: int | Sequence[int] = 1,
    constants: str = "assumed",
    name: str | None = None,
    devices: Devices | int | None = None,
    progress: bool = False,
) -> Result:
    """Run an algorithm on a problem over a network of workers.

    Seeds are disjoint copies of the network in one run: seed k alone and seed k among many see the same events and
    draws, and agree to rounding.

    Args:
        problem: the objective, or one per seed.
        topology: the graph, or one per seed.
        algorithm: step sizes left open are resolved from the problem and the network.
        protocol: decides when things happen; independent Poisson clocks by default.
        cluster: Compute times, links and failures. Without it, Poisson clocks are ideal, so that no event takes time. Other
            protocols then have gradients of one second and links that take no time.
        stop: simulated seconds, :class:`Time` or :class:`Gradients`.
        record: when to record what.
        initial: the starting point, as in :func:`replay`.
        seeds: how many (0, 1, ...), or which.
        constants: open step sizes come from the rates that are ``"assumed"``, or from those ``"realised"`` in the trace.
        name: the result's name.
        devices: over which the workers are shared out: :class:`decentral.Devices`, or their number; one by default.
        progress: show a progress bar.

    Raises:
        InvalidInput: something does not fit together; nothing was run.
        Diverged: a state became NaN or infinite; holds everything recorded before.

    Warns:
        RunWarning: The error grew by orders of magnitude, the realized graph mixes much worse than assumed, or the protocol
            found saturated links or starved workers. ``Result.warnings`` keeps the messages.

    Example:
        >>> from decentral import A2CiD2, problem, simulate, topology
        >>> quadratic = problem.quadratic(n=16, d=5, dtype="float32")
        >>> result = simulate(quadratic, topology.named("ring", n=16), A2CiD2(), stop=100.0)
        >>> result.metrics["loss"].shape
        (1, 101)
    """
    simulation = prepare(
        problem, topology, algorithm, protocol, cluster=cluster, stop=stop, record=record, initial=initial, seeds=seeds,
        constants=constants, name=name, devices=devices, stream=devices is None,
    )  # fmt: skip
    return simulation.run(progress=progress)


def prepare(
    problem: Problem | Sequence[Problem],
    topology: Topology | Sequence[Topology],
    algorithm: Algorithm,
    protocol: Protocol | None = None,
    *,
    cluster: Cluster | None = None,
    stop: Stop | float,
    record: Record | None = None,
    initial: Any = None,
    seeds: int | Sequence[int] = 1,
    constants: str = "assumed",
    name: str | None = None,
    devices: Devices | int | None = None,
    stream: bool = False,
) -> Simulation:
    """The run of :func:`simulate`, with the same arguments, before its first event.

    Its trace is there as a whole, unless ``stream`` and ``record.trace = False``.

    Raises:
        InvalidInput: something does not fit together.
    """
    run = Conditions(
        protocol or Poisson(),
        cluster,
        as_stop(stop),
        record or Record(),
        check_seeds(seeds),
        stream,
        constants,
    )
    name, decided = decide_one(problem, topology, algorithm, run, name)
    return decided.simulation(name, initial=initial, devices=devices)


def decide_one(
    problem: Problem | Sequence[Problem],
    topology: Topology | Sequence[Topology],
    algorithm: Algorithm,
    run: Conditions,
    name: str | None,
) -> tuple[str, Decided]:
    """:func:`decide` for arguments as a user gives them; with the name that the algorithm has there."""
    if not isinstance(algorithm, Algorithm):
        raise InvalidInput("algorithm", algorithm, "an instance of decentral.Algorithm")
    if isinstance(run.protocol, type):
        kind = run.protocol.__name__
        raise InvalidInput(
            "protocol", run.protocol, "an instance, not a class", f"Write {kind}() instead of {kind}."
        )
    name, seeds = name or type(algorithm).__name__.lower(), len(run.seeds)
    problems, topologies = each("problem", problem, seeds), each("topology", topology, seeds)
    for graph in topologies:
        if not isinstance(graph, Topology | DirectedTopology):
            advice = "Topology.from_graph(graph) makes one of a networkx graph."
            raise InvalidInput("topology", graph, "a decentral.Topology", advice)
    ready = decide(problems, topologies, {name: algorithm}, {name: run})
    settings = {"cluster": run.cluster, "protocol": run.protocol, "algorithm": algorithm}
    if run.is_modelled:
        warn_of_unused([(settings, ready.networks[name][0])])
    return name, ready


@dataclass(frozen=True, eq=False)
class Decided:
    """Everything that is decided before the first number: data, clocks, events, step sizes.

    Attributes:
        conditions: algorithm -> under which it runs.
        problems: one per seed.
        networks, algorithms: algorithm -> its clocks, and itself with all step sizes, for each seed.
        trace_of: algorithm -> the name of its events; those with the same clocks share them.
        traces: name -> events.
        wall_s: name -> how long it took to draw them.
        trace_warnings: For each algorithm, the warnings that were issued about its events.
    """

    conditions: dict[str, Conditions]
    problems: Sequence[Problem]
    networks: dict[str, list[Network]]
    algorithms: dict[str, list[Algorithm]]
    trace_of: dict[str, str]
    traces: dict[str, Trace | Stream]
    wall_s: dict[str, float]
    trace_warnings: dict[str, list[str]]

    def simulation(self, name: str, **options: Any) -> Simulation:
        """An algorithm's run at its start; ``options``: more arguments of :class:`Simulation`."""
        simulation = Simulation(
            self.traces[self.trace_of[name]],
            self.problems,
            self.algorithms[name],
            network=self.networks[name],
            record=self.conditions[name].record,
            name=name,
            **options,
        )
        simulation.wall_s["timeline"] += self.wall_s.get(name, 0.0)
        simulation.protocol = self.conditions[name].protocol
        simulation.trace_warnings = self.trace_warnings[name]
        return simulation


def decide(
    problems: Sequence[Problem],
    topologies: Sequence[Topology | DirectedTopology],
    algorithms: Mapping[str, Algorithm],
    conditions: Mapping[str, Conditions],
) -> Decided:
    """Draw the events of every algorithm and resolve its step sizes.

    Args:
        problems: one per seed.
        topologies: one per seed.
        algorithms: name -> algorithm.
        conditions: name -> under which it runs.

    Raises:
        InvalidInput: what does not fit together, or into memory.
    """
    found = Decided(dict(conditions), problems, {}, {}, {}, {}, {}, {})
    findings: dict[str, list[str]] = {}
    clocks: dict[Any, str] = {}
    # Seeds that share graph and problem share their network, for which the algorithm has to be traced.
    pairs = [(tuple(map(id, pair)), pair) for pair in zip(topologies, problems, strict=True)]
    for name, algorithm in algorithms.items():
        run = conditions[name]
        made = {
            key: network_of(run.protocol, topology, algorithm, problem, run.cluster)
            for key, (topology, problem) in dict(pairs).items()
        }
        networks = [made[key].for_seed(seed) for (key, _), seed in zip(pairs, run.seeds, strict=True)]
        same = (run.protocol, *(network.clocks for network in networks))
        if len(algorithms) == 1 or not _is_hashable(
            same
        ):  # The settings of a user's protocol may be mutable.
            same = name
        if same not in clocks and not run.live:
            check_memory(run, networks[0], problems[0], algorithm, len(set(map(id, problems))))
            began = time.perf_counter()
            clocks[same] = name
            with _collected_warnings() as findings[name]:
                found.traces[name] = events_of(run, networks, problems)
            if run.is_modelled and (message := mixing_warning(found.traces[name], networks, run.protocol)):
                findings[name].append(message)
            found.wall_s[name] = time.perf_counter() - began
            run.record.schedule(found.traces[name])  # refuses records beyond the end
        found.networks[name], found.trace_of[name] = networks, clocks.get(same, name)
        found.trace_warnings[name] = [f"{name}: {text}" for text in findings.get(found.trace_of[name], ())]
        for message in found.trace_warnings[name]:
            warnings.warn(message, RunWarning, stacklevel=5)
        known = networks if run.live else constants_of(run.constants, found.traces[clocks[same]], networks)
        found.algorithms[name] = [
            algorithm.resolve(problem, network) for problem, network in zip(problems, known, strict=True)
        ]
        if isinstance(run.protocol, Recorded):
            _warn_of_missing_weights(run.protocol.trace, found.algorithms[name][0])
        if run.constants == "assumed":
            _warn_of_unknown_rates(name, algorithm, run.protocol, problems[0], networks[0])
    return found


@contextlib.contextmanager
def _collected_warnings() -> Iterator[list[str]]:
    """Collect the messages of user warnings instead of showing them. Of those that differ only in numbers, keep the first.

    Warnings of other categories pass through. If the block raises, all warnings do, because they may explain the error.
    """
    messages, caught, kinds, failed = [], [], set(), True
    try:
        with warnings.catch_warnings(record=True, action="always") as caught:
            yield messages
        failed = False
    finally:
        for warning in caught:
            if failed or not issubclass(warning.category, UserWarning):
                warnings.warn_explicit(warning.message, warning.category, warning.filename, warning.lineno)
            elif (kind := without_numbers(str(warning.message))) not in kinds:
                kinds.add(kind)
                messages.append(str(warning.message))


def _warn_of_unknown_rates(
    name: str, algorithm: Algorithm, protocol: Protocol, problem: Problem, network: Network
) -> None:
    """Warn if the algorithm's default step sizes depend on edge rates that the protocol has not declared."""
    graph = network.topology
    if network.rates_are_known or not isinstance(graph, Topology) or graph.n == 1:
        return
    slower = dataclasses.replace(network, topology=graph.with_total_rate(graph.total_rate / 100))
    assumed, other = (jax.tree.leaves(algorithm.resolve(problem, rates)) for rates in (network, slower))
    if not all(map(np.array_equal, assumed, other)):
        warnings.warn(
            f"{name}: its default step sizes depend on how often each edge is used, which {type(protocol).__name__} does not "
            "declare, so the run may diverge. Set them explicitly (the learning rate, and for A2CiD2 also eta and "
            "alpha_tilde), or declare the edge rates in the protocol's network method.",
            stacklevel=5,
        )


def _is_hashable(value: Any) -> bool:
    try:
        hash(value)
    except TypeError:
        return False
    return True


def replay(
    trace: Trace,
    problem: Problem | Sequence[Problem],
    algorithm: Algorithm | Sequence[Algorithm],
    *,
    network: Network | Sequence[Network] | Topology | None = None,
    record: Record | None = None,
    initial: Any = None,
    states: Any = None,
    executor: str = "rows",
    name: str | None = None,
    devices: Devices | int | None = None,
    progress: bool = False,
) -> Result:
    """Run an algorithm on a trace that exists: a recorded run, another algorithm's, another learning rate's.

    Args:
        trace: the events.
        problem: the objective, or one per replica.
        algorithm: one, or one per replica (same class, same static fields).
        network: where step sizes left open come from; not needed when all are given. Unless it is a ``Network``,
            ``flow`` counts in the unit of time that the trace has stored, and in seconds where it has none.
        record: when to record what.
        initial: the starting point, shaped like the parameters (common to all workers) or with a leading axis of
            ``n_workers``; by default the problem's.
        states: all workers' states to start from, such as ``Result.final`` of another run, instead.
        executor: ``"rows"`` or ``"eager"`` (one event after another; slow, the oracle of the tests).
        name: the result's name.
        devices: over which the workers are shared out: :class:`decentral.Devices`, or their number; one by default.
        progress: show a progress bar.

    Raises:
        InvalidInput: sizes that do not match, a step size that is not known.
        Diverged: a state became NaN or infinite.

    Example:
        >>> from decentral import A2CiD2, Record, Trace, problem, replay
        >>> trace = Trace.from_arrays([0.3, 0.5], [0, 1], [[2, -1], [0, 1]], n_workers=3)  # A gradient and an exchange.
        >>> algorithm = A2CiD2({"kind": "sgd", "learning_rate": 0.05}, eta=0.14, alpha_tilde=1.87)
        >>> quadratic = problem.quadratic(n=3, d=5, dtype="float32")
        >>> result = replay(trace, quadratic, algorithm, record=Record(events=(1, 2), states=True))
        >>> result.states[-1].x_tilde.shape  # Each worker's state after its own last event.
        (3, 5)
    """
    simulation = Simulation(
        trace,
        problem,
        algorithm,
        network=network,
        record=record,
        initial=initial,
        states=states,
        executor=executor,
        name=name,
        devices=devices,
    )
    rate = trace.realised_rates()["gradient"]
    unit_known = trace.replicas[0].unit_s or not isinstance(network, Topology | None)
    if (
        not unit_known
        and trace.duration_s is not None
        and rate
        and not 0.5 <= rate <= 2
        and flows(simulation.problems[0], simulation.algorithms[0])
    ):
        warnings.warn(
            f"This trace has no unit of time, so flow counts in seconds; the theory counts in gradients, "
            f"here of {1 / rate:.3g} s. To say which: network=decentral.Network(topology).with_unit(seconds).",
            stacklevel=2,
        )
    if not any(each and each.cluster for each in simulation.networks):
        _warn_of_missing_weights(trace, simulation.algorithms[0])
    under_way = sum(
        trace.counts[op.name] * (each.opens - each.closes)
        for op in trace.ops for each in op.operands if each.bank == "gradient"
    )  # fmt: skip
    if under_way or not len(trace):  # there is nothing wrong with a trace of meetings alone
        require_gradients(trace, [None] * len(trace.replicas))
    return simulation.run(progress=progress)


def _warn_of_missing_weights(trace: Trace, algorithm: Algorithm) -> None:
    """Warn if events from a cluster need step weights, which only the network of the original run can supply."""
    has_own_unit = trace.duration_s is not None and getattr(algorithm, "time_unit", 1.0) != 1.0
    if algorithm.step_sizes == "cluster" and (has_own_unit or _overlaps(trace)):
        warnings.warn(
            "These events have overlapping exchanges or unequal speeds, but a trace does not store the weights that the step "
            "sizes need for them. All weights are 1, so the results differ and may diverge. Use decentral.replay with "
            "network=result.networks, or simulate on the original cluster.",
            stacklevel=3,
        )


def _overlaps(trace: Trace) -> bool:
    """Return whether some worker begins an exchange before its previous one has been applied or canceled."""

    def events(*ops: Op) -> np.ndarray:
        return np.flatnonzero(np.isin(trace.op, [code for code, op in enumerate(trace.ops) if op in ops]))

    started, offered, ended = events(EXCHANGE_START), events(OFFER), events(EXCHANGE_COMMIT, CANCEL)
    if not len(ended):
        return False
    event = np.concatenate([started, started, offered, ended])
    worker = trace.operands[
        event, np.repeat([0, 1, 0], [len(started), len(started), len(offered) + len(ended)])
    ]
    order = np.lexsort((event, worker))
    worker, change = worker[order], np.where(order < len(event) - len(ended), 1, -1)
    total = np.cumsum(change)
    in_flight = total - (total - change)[np.searchsorted(worker, worker)]
    # In a live run, the next exchange of a rendezvous can overtake the cancellation of the previous one.
    return bool(in_flight.max() > (2 if len(offered) else 1))


def network_of(
    protocol: Protocol,
    topology: Topology | DirectedTopology,
    algorithm: Algorithm,
    problem: Problem,
    cluster: Cluster | None = None,
) -> Network:
    """The clocks an algorithm runs on, and the bytes it sends.

    Raises:
        InvalidInput: the protocol does not serve this algorithm.
    """
    if not isinstance(protocol, Recorded):
        cluster = linked(cluster, topology)
    demand = algorithm.demand(Network(topology))
    if {"stages", "feedback"} & set(demand.meetings):
        resolved = algorithm.resolve(problem, None)  # refuses a problem without stages
        elements = slot_shapes(problem, resolved, shapes_of(problem, resolved))
        demand = dataclasses.replace(
            demand,
            stages=problem.stages.shapes,
            token_bytes=token_bytes(problem, elements),
            error_bytes=size_of(elements.get("error")),
        )
    demand, cluster = charged(protocol, topology, algorithm, problem, demand, cluster)
    network = protocol.network(topology, demand, cluster)
    # Other graphs than the topology, or a mixing matrix: how often to meet follows from those.
    if (network.worst or network.schedule) is not None:
        again = dataclasses.replace(
            algorithm.demand(network),
            service=demand.service,
            optimizer_share=demand.optimizer_share,
            optimizer_s=demand.optimizer_s,
        )
        if again != demand:
            network = protocol.network(topology, again, cluster)
    shapes = shapes_of(problem, algorithm.resolve(problem, network))
    if network.topology.labels != topology.labels:  # a schedule's graph
        named = dataclasses.replace(network.topology, labels=topology.labels)
        network = dataclasses.replace(network, topology=named)
    sizes = wire_bytes(shapes, size_of)
    if isinstance(cluster, Projected):
        if cluster.workers != topology.n or demand.stages:
            allowed = f"the {cluster.workers} workers of the cluster, each with a whole model"
            raise InvalidInput("topology.n", topology.n, allowed, "Or set cluster.workers.")
        each_bytes = bytes_per_parameter(algorithm.resolve(problem, network), cluster.message_bits)
        sizes = {name: round(value * cluster.parameters) for name, value in each_bytes.items()}
    demand = dataclasses.replace(network.demand, **sizes)
    if network.exchanges_overlap and network.worst is None:  # The links limit the rates of the edge clocks.
        return protocol.network(topology, demand, cluster)
    return dataclasses.replace(network, demand=demand)


def constants_of(kind: str, trace: Trace | Stream, networks: Sequence[Network]) -> list[Network]:
    """What step sizes are resolved from: the networks as assumed, or with the rates that happened in the trace.

    Raises:
        InvalidInput: an unknown kind; nothing happened that would give the rates.
    """
    check_choice("constants", kind, CONSTANTS)
    if kind == "assumed":
        return list(networks)
    found = []
    for index, network in enumerate(networks):
        realised = trace.realised_topology(network.time_unit_s, index)
        if realised is None:
            raise InvalidInput(
                "constants",
                kind,
                "'assumed'",
                "In this trace pairs of workers meet too rarely, or not in pairs.",
            )
        nominal = None if network.exchanges_overlap is None else network.undirected
        found.append(dataclasses.replace(network, topology=realised, nominal_topology=nominal))
    return found


def events_of(run: Conditions, networks: Sequence[Network], problems: Sequence[Problem]) -> Trace | Stream:
    """One trace with a replica per seed, or a stream: where that may be, nobody wants the trace, and it is long."""
    protocol, stop, seeds, record = run.protocol, run.stop, run.seeds, run.record
    most = windows.window_events(networks[0].topology.n * len(seeds))
    if not run.windowed(networks[0]) or run.expected_events(networks[0]) <= most:
        traces = [
            _timeline(protocol, network, stop, seed) for network, seed in zip(networks, seeds, strict=True)
        ]
        whole = merge(traces)
        # What a file has, nobody asked for.
        require_gradients(whole, [None] * len(traces) if isinstance(protocol, Recorded) else networks)
        return whole
    sources = [protocol.stream(network, stop, seed) for network, seed in zip(networks, seeds, strict=True)]  # type: ignore[attr-defined]
    replicas = tuple(
        network.marked(Replica(seed, source.horizon_s))
        for source, network, seed in zip(sources, networks, seeds, strict=True)
    )
    with naming(networks[0].topology.labels):
        found = Stream(sources, replicas, record.marks, unequal_samples(problems))
    if record.events is not None and record.events[-1] > len(found):
        raise record.beyond(len(found))
    require_gradients(found, networks)
    return found


def _timeline(protocol: Protocol, network: Network, stop: Stop, seed: int) -> Trace:
    with naming(network.topology.labels):
        trace = protocol.timeline(network, stop, seed)
    return dataclasses.replace(trace, replicas=(network.marked(trace.replicas[0]),))


def require_gradients(trace: Trace | Stream, networks: Sequence[Network | None]) -> None:
    """Say so where no gradient is taken: such a run learns nothing.

    Args:
        trace: the events.
        networks: how many there should be, one per replica. 0: none were asked for. None: that is not known.

    Raises:
        InvalidInput: each worker should have taken ``MANY``.
    """
    taken = trace.gradients_of_workers.reshape(len(networks), -1).sum(1)
    for replica, network, count in zip(trace.replicas, networks, taken.tolist(), strict=True):
        if count or (network is not None and not network.gradients_per_s and len(trace)):
            continue
        got = f"no gradient of any worker in {replica.horizon_s:.3g} s"
        expected = 0.0 if network is None else network.gradients_per_s * replica.horizon_s
        if expected >= MANY:
            allowed = "workers that stay up, and messages that arrive, long before that"
            advice = f"Workers that never wait would take about {expected:.3g} each."
            advice += " If you wrote the protocol, check that its workers call ctx.compute()."
            if network is not None and network.cluster_or_default.faults.outage:
                advice = f"Check the outages in cluster.faults (down, crash_every_s, down_s). {advice}"
            raise InvalidInput("cluster", got, allowed, advice)
        warnings.warn(f"{got}: nothing is learned. A later stop may have some.", stacklevel=3)
        return


def check_seeds(seeds: int | Sequence[int]) -> list[int]:
    """The list of seeds.

    Raises:
        InvalidInput: no seed, a repeated one, one that is not an integer from 0 to 2**31 - 1.
    """
    if not isinstance(seeds, Sequence | np.ndarray):
        return list(range(check_integer("seeds", seeds)))
    if not len(seeds):
        raise InvalidInput("seeds", seeds, "at least one seed")
    chosen = [check_integer("seeds", seed, 0) for seed in seeds]
    if len(set(chosen)) != len(chosen):
        raise InvalidInput(
            "seeds", chosen, "seeds that are all different", "The same seed twice is the same run."
        )
    return chosen
