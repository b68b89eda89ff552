"""Construction of the graphs, problems, rates and step sizes of a spec. All errors are reported in one message.

To that end, ``_call_all`` takes functions by the prefix of their error messages, and returns their results.

A ``Setup`` holds the inputs of one algorithm's simulation, with a problem, an algorithm and an environment
per seed. ``shared`` caches what several runs have in common. With ``may_stream``, the events may be generated
piece by piece instead of being held in memory.
"""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import numpy as np

from decentral.algorithm import Algorithm, Optimizer
from decentral.algorithm.base import OPTIMIZERS
from decentral.cluster import MeasuredTime
from decentral.errors import Conflict, InvalidInput, InvalidInputs, attempt
from decentral.executor.memory import size_of
from decentral.host_memory import require_memory
from decentral.optimizer.base import as_optimizer
from decentral.problem import Problem
from decentral.protocol import Environment, StepCosts, Stop
from decentral.results.record import Record
from decentral.results.writer import NOT_RUNNABLE
from decentral.simulation.hyperparameters import hyperparameters
from decentral.simulation.memory import check_memory
from decentral.simulation.setup import Setup, make_setup, replay_setup
from decentral.simulation.simulation import Simulation
from decentral.simulation.unused_settings import warn_of_unused
from decentral.spec.objects import ObjectSpec
from decentral.spec.spec import Spec
from decentral.spec.tune import deciding
from decentral.topology import DirectedTopology, Topology, named
from decentral.trace.trace import Trace

_NO_PREFIX = ""
"""The prefix of error messages that concern no particular seed or algorithm."""


def step_size_origins(spec: Spec, setups: Sequence[Setup]) -> dict[str, str]:
    """Return the origin of each algorithm's step sizes, by algorithm name."""
    tuned = spec.grids()
    origins = {}
    for setup in setups:
        if setup.name in tuned:
            origins[setup.name] = "tuned"
        elif _uses_theory(setup.given, setup.algorithms[0]):
            origins[setup.name] = "theory"
        else:
            origins[setup.name] = "given"
    return origins


def with_measurement(spec: Spec, setup: Setup) -> Spec:
    """Store a measured gradient time in the spec, so that it is not measured again."""
    if setup.cluster is None or not isinstance(setup.cluster.compute, MeasuredTime):
        return spec
    table = {"kind": "measured", **dataclasses.asdict(setup.cluster.compute)}
    return dataclasses.replace(spec, cluster=dataclasses.replace(spec.cluster, compute=table))


def resolved_toml(spec: Spec, setups: Sequence[Setup]) -> bytes:
    """Return ``spec.toml``, with any measurement and the step sizes that all seeds share."""
    import tomli_w

    tables = with_measurement(spec, setups[0]).as_dict()
    if isinstance(spec, ObjectSpec):
        return (NOT_RUNNABLE + tomli_w.dumps(tables)).encode()
    for table, setup in zip(tables["algorithm"], setups, strict=True):
        table |= hyperparameters(setup.algorithms)
    return tomli_w.dumps(tables).encode()


def _uses_theory(given: Algorithm, resolved: Algorithm) -> bool:
    """Return whether step sizes were derived from theory because the user left them unset."""
    optimizer = getattr(given, "optimizer", None)
    if optimizer is not None:
        return as_optimizer(optimizer).needs_learning_rate
    names = [field.name for field in dataclasses.fields(given)]  # type: ignore[arg-type]
    return any(getattr(given, name) is None and getattr(resolved, name) is not None for name in names)


class Shared:
    """A cache of graphs and problems for runs with the same settings."""

    def __init__(self) -> None:
        self._built: dict[Any, Any] = {}

    def topology(self, spec: Spec, seed: int) -> Topology | DirectedTopology:
        """Return the communication graph of a spec for one seed."""
        return self._of("topology", spec, seed, spec.topology_of)

    def problem(self, spec: Spec, seed: int) -> Problem:
        """Return the optimization problem of a spec for one seed."""
        return self._of("problem", spec, seed, spec.problem_of)

    def _of(self, category: str, spec: Spec, seed: int, build: Callable[[int], Any]) -> Any:
        drawn_with = seed if spec.drawn_per_seed(category) else None
        key = (category, spec.identity_of(category), spec.topology.n, drawn_with)
        return self.built(key, lambda: build(seed))

    def built(self, key: Any, build: Callable[[], Any]) -> Any:
        """Return the cached result of ``build()``, and repeat the warnings that it issued."""
        if key not in self._built:
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                try:
                    self._built[key] = build(), caught
                except MemoryError as error:
                    raise Conflict(
                        "memory",
                        f"The graph or the data do not fit into the free memory ({error}). "
                        "Use fewer workers or a smaller problem.",
                    ) from None
        built, caught = self._built[key]
        for warning in caught:  # Every run that uses the object gets its warnings.
            warnings.warn(warning.message, stacklevel=4)
        return built


def build_setups(
    spec: Spec,
    shared: Shared | None = None,
    *,
    may_stream: bool = False,
    dry: bool = False,
    check_unused: bool = True,
) -> list[Setup]:
    """Return one ``Setup`` per algorithm, without events, or raise all errors together.

    With ``dry``, all seeds reuse the first seed's graph and problem. Such setups serve to check the spec
    and to estimate its memory, but must not be run. ``check_unused`` warns of settings without effect.
    """
    shared = shared or Shared()
    algorithms = spec.algorithms()
    protocols = spec.protocols()
    _call_all(spec, {_NO_PREFIX: [partial(_check_size, spec, may_stream)]})
    n_data_sets = spec.seeds if spec.drawn_per_seed("problem") else 1
    topologies, problems = _topologies_and_problems(spec, shared, n_data_sets, dry)
    tuning_grids = spec.grids()

    def checked_setup(name: str) -> Setup:
        setup = make_setup(
            name,
            problems,
            topologies,
            algorithms[name],
            protocols[name],
            cluster=spec.cluster_object(),
            stop=spec.stop_object(),
            record=spec.record_object(),
            seeds=spec.seed_list,
            constants=spec.constants_of(name),
            data_sets=n_data_sets,
            may_stream=may_stream,
            devices=spec.devices_object(),
            executor=spec.executor or "auto",
            initial=spec.initial_params(),
            tuned={key: spec.value_of(name, key) for key in tuning_grids.get(name, ())},
        )
        check_update(problems[0], setup.algorithms[0])
        return setup

    setups = _call_all(spec, {f"algorithm {name}: ": [partial(checked_setup, name)] for name in algorithms})
    _call_all(spec, {_NO_PREFIX: [partial(_check_metrics, spec, shared, setup) for setup in setups]})
    if check_unused:
        warn_of_unused(
            [
                (_settings(table, setup), setup.environments[0])
                for table, setup in zip(spec.algorithm, setups, strict=True)
            ]
        )
    return setups


def _topologies_and_problems(
    spec: Spec, shared: Shared, data_sets: int, dry: bool
) -> tuple[list[Topology | DirectedTopology], list[Problem]]:
    """Build each seed's graph and problem, if the first seed shows that the data will fit.

    ``data_sets`` is the number of distinct problems. With ``dry``, all seeds reuse the objects of the first.
    """

    def builders(seed: int) -> list[Callable[[], Any]]:
        return [partial(shared.topology, spec, seed), partial(shared.problem, spec, seed)]

    topology, problem = _call_all(spec, {_NO_PREFIX: builders(spec.seed)})
    # The problem and the run each hold a copy of the data.
    data_bytes = {f"the data of {data_sets:,} seeds": 2.0 * data_sets * size_of(problem.shards)}
    advice = "Use fewer seeds, or give all of them the same data with problem.seed."
    _call_all(spec, {_NO_PREFIX: [partial(require_memory, data_bytes, advice)]})
    if dry:
        return [topology] * spec.seeds, [problem] * spec.seeds
    alternating = _call_all(spec, {f"seed {seed}: ": builders(seed) for seed in spec.seed_list[1:]})
    return [topology, *alternating[::2]], [problem, *alternating[1::2]]


def _settings(table: Any, setup: Setup) -> dict[str, Any]:
    """Return a run's cluster, protocol and algorithm by their dotted keys in the spec."""
    algorithm = f"algorithm.{setup.name.partition(' (')[0]}"  # The name of a tuning trial starts with its algorithm's.
    protocol = "protocol" if table.protocol is None else f"{algorithm}.protocol"
    return {"cluster": setup.cluster, protocol: setup.protocol, algorithm: setup.given}


def _check_size(spec: Spec, may_stream: bool) -> None:
    """Check that the events can fit into memory, before the graph and problem are built."""
    stop = spec.stop_object()
    cluster = spec.cluster_object()
    times_need_problem = cluster is not None and (cluster.hardware or cluster.compute.needs_problem)
    is_data_budget = not isinstance(stop, Stop)
    if is_data_budget or times_need_problem:
        return  # The number of events depends on the problem, and is checked with it.
    pair = named("path", n=2)  # Its event rates per worker are a lower bound on those of the real graph.
    for name, algorithm in spec.algorithms().items():
        protocol = spec.protocols()[name]
        try:
            requirements = algorithm.requirements(Environment(pair))
            environment = protocol.environment(pair, requirements, cluster, StepCosts())
        except InvalidInput:
            continue  # The protocol may need more than two workers. Real errors are reported with the real graph.
        check_memory(
            protocol,
            stop,
            spec.record_object(),
            environment,
            replicas=spec.seeds,
            may_stream=may_stream,
            n=spec.topology.n,
        )


def _check_metrics(spec: Spec, shared: Shared, setup: Setup) -> None:
    """Check that the run will record its target metric and its tuning metric."""
    record = spec.record_object()
    tune = spec.tune_object()
    problem = setup.problems[0]
    algorithm = setup.algorithms[0]
    environment = setup.environments[0]
    metric = record.target_metric or (tune and tune.metric)
    # The metrics of pipelines and of runs on several devices are checked later.
    if metric is None or spec.devices is not None or problem.workers_per_model > 1:
        return
    is_usual_target = metric == "loss" or (metric == "suboptimality" and problem.optimal_value is not None)
    if tune is None and record.evaluate and is_usual_target:
        return  # The usual targets are certain to be recorded, and a trial simulation takes a second or two.
    has_unequal_speeds = environment.cluster is not None and environment.cluster.unequal

    def recorded_names() -> tuple[str, ...]:
        """Return the names of the metrics, from a simulation without events."""
        empty_trace = Trace.from_arrays([], [], np.zeros((0, 2), int), n_workers=spec.topology.n)
        plain_record = Record(evaluate=record.evaluate, gradient_norm=record.gradient_norm)
        return Simulation(
            replay_setup(empty_trace, problem, algorithm, environment=environment, record=plain_record)
        ).metric_names()

    # The key holds what decides which metrics exist, so that similar runs share one simulation.
    cache_key = (
        "metrics",
        id(problem),
        has_unequal_speeds,
        record.evaluate,
        record.gradient_norm,
        jax.tree.structure(algorithm),
    )
    recorded = shared.built(cache_key, recorded_names)
    record.check_target(recorded)
    if tune is not None:
        deciding(tune, record, recorded)  # This rejects a tuning metric that is not recorded.


def _call_all(spec: Spec, calls: Mapping[str, Sequence[Callable[[], Any]]]) -> list[Any]:
    """Return the results of all calls, or raise their errors together.

    ``calls`` groups the functions by the prefix of their error messages, such as ``"seed 3: "``.
    """
    problems: list[str] = []
    results = [
        attempt(call, problems, lambda name, prefix=prefix: f"{prefix}{name}")
        for prefix, functions in calls.items()
        for call in functions
    ]
    if problems:
        raise InvalidInputs(spec.name, dict.fromkeys(problems))
    return results


def check_update(problem: Problem, algorithm: Algorithm) -> None:
    """Trace a step of each optimizer, because optax checks its arguments only on use."""
    for name in OPTIMIZERS:
        optimizer = getattr(algorithm, name, None)
        if not isinstance(optimizer, Optimizer):
            continue
        optimizer = optimizer.bound_to(problem)

        def step(key, optimizer=optimizer):
            params = problem.initial(key)
            # The parameters also stand in for the gradient, which has their shapes.
            return optimizer.descend(params, params, optimizer.transformation().init(params))

        try:
            jax.eval_shape(step, jax.random.key(0))
        except (TypeError, ValueError, AttributeError) as error:
            cause = str(error).splitlines()[0]
            raise InvalidInput(
                name,
                optimizer,
                "an optimizer with valid optax arguments",
                f"A test step of the optimizer failed: {cause}",
            ) from None
