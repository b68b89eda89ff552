"""From a spec to what is to be run: graphs, data, clocks and traces, everything that is decided before the first number."""

from __future__ import annotations

import dataclasses
import itertools
import json
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, NamedTuple

import jax
import numpy as np

from decentral.algorithm import ALGORITHMS, Algorithm, Compressor, Optimizer
from decentral.algorithm.optimizer import as_optimizer
from decentral.engine.trace import Trace
from decentral.errors import InvalidInput, InvalidInputs, attempt
from decentral.optical.feedback import Feedback
from decentral.optical.maps import Direction, Features
from decentral.optical.newma import DETECTORS, Newma
from decentral.problem import Problem
from decentral.protocol import Network
from decentral.simulation.api import Decided, decide, network_of
from decentral.simulation.conditions import Conditions
from decentral.simulation.memory import check_memory
from decentral.simulation.record import Record
from decentral.simulation.simulation import Simulation
from decentral.simulation.unused_settings import warn_of_unused
from decentral.spec.hashing import (
    hash_of,
)
from decentral.spec.spec import OPTIMIZERS, Spec
from decentral.spec.tune import deciding
from decentral.topology import DirectedTopology, Topology, named


def spec_hash(prepared: Prepared) -> str:
    """Of the resolved spec: what a run folder's ``spec.toml`` has to hold."""
    return hash_of(prepared.resolved_toml())


@dataclass(frozen=True, eq=False)
class Prepared(Decided):
    """A spec with everything that is decided before the first number."""

    spec: Spec

    @property
    def record(self) -> Record:
        """When to record what."""
        return self.spec.record_object()

    @cached_property
    def pairing(self) -> dict[str, Any]:
        """Which algorithm ran on which trace; algorithms on different traces still share their random tapes."""
        names = list(self.trace_of)
        labels = next(iter(self.networks.values()))[0].topology.labels
        return {
            "seeds": self.spec.seed_list,
            "trace": self.trace_of,
            "paired": None if len(names) == 1 else "trace" if len(self.traces) == 1 else "tape",
            "trace_hash": {name: list(trace.hashes) for name, trace in self.traces.items()},
        } | ({"labels": list(map(str, labels))} if labels else {})

    def simulations(self) -> Iterator[Simulation]:
        """Every algorithm's run, at its start: the first one is made now, the others when their turn comes.

        Raises:
            InvalidInput: something is still wrong with the input.
        """
        later = (self.simulation(name, devices=self.spec.devices_object()) for name in self.algorithms)
        return itertools.chain([next(later)], later)

    @cached_property
    def steps(self) -> dict[str, str]:
        """Where the step sizes of each algorithm come from: ``"theory"`` (resolved from constants), ``"tuned"``, ``"given"``."""
        return {
            name: "tuned"
            if name in self.spec.grids()
            else "theory"
            if _open(given, self.algorithms[name][0])
            else "given"
            for name, given in self.spec.algorithms().items()
        }

    def resolved_toml(self) -> bytes:
        """The spec with the step sizes that all seeds share."""
        import tomli_w

        tables = self.spec.as_dict()
        for table, algorithms in zip(tables["algorithm"], self.algorithms.values(), strict=True):
            table |= resolved_arguments(algorithms)
        return tomli_w.dumps(tables).encode()


def _open(given: Algorithm, resolved: Algorithm) -> bool:
    """The learning rate was left to the theory; without an optimizer: some hyper-parameter was."""
    optimizer = getattr(given, "optimizer", None)
    if optimizer is not None:
        return as_optimizer(optimizer).needs_learning_rate
    names = [field.name for field in dataclasses.fields(given)]  # type: ignore[arg-type]
    return any(getattr(given, name) is None and getattr(resolved, name) is not None for name in names)


def resolved_arguments(algorithms: Sequence[Algorithm]) -> dict[str, Any]:
    """The hyper-parameters all seeds agree on, as a spec table; what differs between seeds is left open."""
    kinds = {made: kind for kind, made in (ALGORITHMS | DETECTORS).items()}

    def plain(value: Any) -> Any:
        if isinstance(value, Algorithm):
            value = {"kind": kinds[type(value)], **resolved_arguments([value])}
        elif isinstance(value, Newma):
            value = {"kind": kinds[type(value)], **dataclasses.asdict(value)}
        elif isinstance(value, Features | Direction):
            value = dataclasses.asdict(value)
        elif isinstance(value, Optimizer | Compressor | Feedback):
            value = value.as_dict()
        return {k: v for k, v in value.items() if v is not None} if isinstance(value, dict) else value

    found = []
    for algorithm in algorithms:
        values = {field.name: getattr(algorithm, field.name) for field in dataclasses.fields(algorithm)}  # type: ignore[arg-type]
        # Tables of numbers (a step per edge) follow from the rest again.
        found.append({k: plain(v) for k, v in values.items() if not isinstance(v, np.ndarray)})
    first, *others = found
    return {k: v for k, v in first.items() if v is not None and all(other.get(k) == v for other in others)}


class Shared:
    """Graphs and problems that specs have in common are built once."""

    def __init__(self) -> None:
        self._built: dict[Any, Any] = {}

    def topology(self, spec: Spec, seed: int) -> Topology | DirectedTopology:
        """The graph of one seed."""
        return self._of("topology", spec, seed, spec.topology_of)

    def problem(self, spec: Spec, seed: int) -> Problem:
        """The problem of one seed."""
        return self._of("problem", spec, seed, spec.problem_of)

    def _of(self, room: str, spec: Spec, seed: int, build: Callable[[int], Any]) -> Any:
        table = getattr(spec, room)
        what = dataclasses.asdict(table), spec.topology.n, seed if spec.drawn_per_seed(room) else None
        key = json.dumps([room, *what], sort_keys=True, default=str)
        return self.built(key, lambda: build(seed))

    def built(self, key: Any, build: Callable[[], Any]) -> Any:
        """What ``build`` makes, once for each key."""
        if key not in self._built:
            with warnings.catch_warnings(record=True) as told:
                warnings.simplefilter("always")
                try:
                    self._built[key] = build(), told
                except MemoryError as error:
                    raise InvalidInput("memory", str(error), "what this machine has free") from None
        built, told = self._built[key]
        for one in told:  # to each that has it
            warnings.warn(one.message, stacklevel=4)
        return built


class Size(NamedTuple):
    """What a run of one algorithm takes: events of all seeds, and bytes of memory, both expected."""

    events: float
    memory_bytes: float


def conditions_of(spec: Spec, stream: bool, live: bool = False) -> dict[str, Conditions]:
    """Algorithm -> the conditions under which it runs; ``stream`` and ``live`` as for :func:`prepare_run`."""
    seeds = range(spec.seed, spec.seed + spec.seeds)  # a list of them all may be too long for the memory
    rest = spec.cluster_object(), spec.stop_object(), spec.record_object(), seeds, stream
    return {
        name: Conditions(protocol, *rest, spec.constants_of(name), live)
        for name, protocol in spec.protocols().items()
    }


def check(spec: Spec, shared: Shared, *, stream: bool = False, live: bool = False) -> dict[str, Size]:
    """Build the first seed's graph and problem, and see whether every algorithm can run on them, without running it.

    Args:
        spec: what to run.
        shared: what is built already.
        stream: as for :func:`prepare_run`.
        live: the same.

    Returns:
        algorithm -> what it takes.

    Raises:
        InvalidInputs: what does not fit together, or into memory; everything that was found, at once.
    """
    conditions, algorithms, runs = conditions_of(spec, stream, live), spec.algorithms(), []
    _all(spec, {"": [partial(_check_size, spec, conditions)]})
    first = [partial(build, spec, spec.seed) for build in (shared.topology, shared.problem)]
    topology, objective = _all(spec, {"": first})
    data_sets = spec.seeds if spec.drawn_per_seed("problem") else 1

    def size(name: str) -> Size:
        run, algorithm = conditions[name], algorithms[name]
        network = network_of(run.protocol, topology, algorithm, objective, run.cluster)
        table = spec.algorithm[spec.algorithm_names().index(name)]
        whose = f"algorithm.{name.partition(' (')[0]}"  # of a trial's name the algorithm's
        protocol = "protocol" if table.protocol is None else f"{whose}.protocol"
        runs.append(({"cluster": run.cluster, protocol: run.protocol, whose: algorithm}, network))
        check_update(objective, algorithm.resolve(objective, network))
        memory_bytes = check_memory(run, network, objective, algorithm, data_sets)
        return Size(run.expected_events(network), memory_bytes)

    sizes = _all(spec, {f"algorithm {name}: ": [partial(size, name)] for name in algorithms})
    metrics = [
        partial(_check_metrics, spec, shared, objective, algorithm, network)
        for algorithm, (_, network) in zip(algorithms.values(), runs, strict=True)
    ]
    _all(spec, {"": metrics})
    if all(run.is_modelled for run in conditions.values()):
        warn_of_unused(runs)
    return dict(zip(algorithms, sizes, strict=True))


def _check_size(spec: Spec, conditions: Mapping[str, Conditions]) -> None:
    """Refuse what is too large whatever the problem is, before a graph is built."""
    pair = named("path", n=2)  # stands for any graph: its rates per worker are the run's, or lower
    for name, algorithm in spec.algorithms().items():
        run = conditions[name]
        try:
            network = run.protocol.network(pair, algorithm.demand(Network(pair)), run.cluster)
        except InvalidInput:
            continue  # not on two workers; what else is wrong comes up with the run's own graph
        check_memory(run, network, n=spec.topology.n)


def _check_metrics(
    spec: Spec, shared: Shared, problem: Problem, algorithm: Algorithm, network: Network
) -> None:
    """See whether the metrics that a spec names are recorded; of pipelines and of several devices their run says it."""
    record, tune = spec.record_object(), spec.tune_object()
    named_one = record.target_metric or (tune and tune.metric)
    if named_one is None or spec.devices is not None or problem.workers_per_model > 1:
        return
    unequal = network.cluster is not None and network.cluster.unequal

    def names() -> tuple[str, ...]:
        nothing = Trace.from_arrays([], [], np.zeros((0, 2), int), n_workers=spec.topology.n)
        every = Record(evaluate=record.evaluate, gradient_norm=record.gradient_norm)
        return Simulation(nothing, problem, algorithm, network=network, record=every).metric_names()

    key = (
        "metrics",
        id(problem),
        unequal,
        record.evaluate,
        record.gradient_norm,
        jax.tree.structure(algorithm),
    )
    recorded = shared.built(key, names)
    record.check_target(recorded)
    if tune is not None:
        deciding(tune, record, recorded)


def _all(spec: Spec, calls: Mapping[str, Sequence[Callable[[], Any]]]) -> list[Any]:
    """What every call gives; everything that is wrong is told at once.

    Args:
        spec: whose they are.
        calls: words to stand before what is wrong with some calls -> the calls.
    """
    problems: list[str] = []
    found = [
        attempt(call, problems, lambda name, words=words: f"{words}{name}")
        for words, some in calls.items()
        for call in some
    ]
    if problems:
        raise InvalidInputs(spec.name, dict.fromkeys(problems))
    return found


def prepare_run(
    spec: Spec, shared: Shared | None = None, *, stream: bool = False, live: bool = False
) -> Prepared:
    """Everything that is decided before the first number.

    Args:
        spec: what to run.
        shared: what is built already.
        stream: with ``record.trace = false`` events need not all be there at once.
        live: no events are drawn.

    Raises:
        InvalidInput: what does not fit together, or into memory; everything that was found, at once.
    """
    shared = shared or Shared()
    check(spec, shared, stream=stream, live=live)
    calls = {
        f"seed {seed}: ": [partial(build, spec, seed) for build in (shared.topology, shared.problem)]
        for seed in spec.seed_list
    }
    built = _all(spec, calls)
    decided = decide(built[1::2], built[::2], spec.algorithms(), conditions_of(spec, stream, live))
    return Prepared(**vars(decided), spec=spec)


def check_update(problem: Problem, algorithm: Algorithm) -> None:
    """A gradient step in shapes alone: optax checks its arguments only when it computes with them.

    Raises:
        InvalidInput: the optimizer does not work with the arguments it was given.
    """
    for name in OPTIMIZERS:
        optimizer = getattr(algorithm, name, None)
        if not isinstance(optimizer, Optimizer):
            continue
        optimizer = optimizer.bound_to(problem)

        def step(key, optimizer=optimizer):
            params = problem.initial(key)
            return optimizer.descend(params, params, optimizer.transformation().init(params))

        try:
            jax.eval_shape(step, jax.random.key(0))
        except (TypeError, ValueError, AttributeError) as error:
            words = str(error).splitlines()[0]
            raise InvalidInput(
                name, optimizer, "arguments it can compute with", f"optax says: {words}"
            ) from None
