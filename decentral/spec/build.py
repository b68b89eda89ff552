"""Construction of the graphs, problems, rates and step sizes of a spec. All errors are reported in one message."""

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


def step_size_origins(spec: Spec, setups: Sequence[Setup]) -> dict[str, str]:
    """Return the origin of each algorithm's step sizes, by algorithm name.

    The origin is ``"tuned"`` (a hyperparameter search), ``"theory"`` (derived automatically) or ``"given"`` (set in the spec).
    """
    tuned = spec.grids()
    return {
        setup.name: "tuned"
        if setup.name in tuned
        else "theory"
        if _uses_theory(setup.given, setup.algorithms[0])
        else "given"
        for setup in setups
    }


def with_measurement(spec: Spec, setup: Setup) -> Spec:
    """Store the measured time per gradient in a run's configuration, so that it does not have to be measured again.

    The user can let the simulator time a real gradient on this machine, and use that as the compute time of the simulated
    workers.

    Args:
        spec: The run's configuration.
        setup: The prepared run of one algorithm, whose cluster holds the measurement.

    Returns:
        A copy of ``spec`` with the measurement in its ``[cluster]`` table, or ``spec`` itself if nothing was measured.
    """
    if setup.cluster is None or not isinstance(compute := setup.cluster.compute, MeasuredTime):
        return spec
    table = {"kind": "measured", **dataclasses.asdict(compute)}
    return dataclasses.replace(spec, cluster=dataclasses.replace(spec.cluster, compute=table))


def resolved_toml(spec: Spec, setups: Sequence[Setup]) -> bytes:
    """Return the content of the file ``spec.toml``, which records a run's configuration in its output folder.

    The content is the user's spec with two additions. One is the duration of a gradient, if it was measured. The other is each
    derived step size that is the same for all seeds.
    """
    import tomli_w

    tables = with_measurement(spec, setups[0]).as_dict()
    if isinstance(spec, ObjectSpec):
        return (NOT_RUNNABLE + tomli_w.dumps(tables)).encode()
    for table, setup in zip(tables["algorithm"], setups, strict=True):
        table |= hyperparameters(setup.algorithms)
    return tomli_w.dumps(tables).encode()


def _uses_theory(given: Algorithm, resolved: Algorithm) -> bool:
    """Return whether an algorithm's step sizes were derived from theory, because the user left them unset.

    If the algorithm has an optimizer, only the optimizer's learning rate is considered. Otherwise, any hyperparameter counts.

    Args:
        given: The algorithm as the user specified it.
        resolved: The same algorithm after its unset hyperparameters were filled in.
    """
    optimizer = getattr(given, "optimizer", None)
    if optimizer is not None:
        return as_optimizer(optimizer).needs_learning_rate
    names = [field.name for field in dataclasses.fields(given)]  # type: ignore[arg-type]
    return any(getattr(given, name) is None and getattr(resolved, name) is not None for name in names)


class Shared:
    """A cache of communication graphs and problems, so that runs with the same settings build each of them only once."""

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
        """Call ``build()`` the first time that ``key`` is requested, and return the cached result afterwards.

        Any warnings that ``build()`` issued are repeated on every request.
        """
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
        for one in caught:  # Every run that uses the object gets its warnings.
            warnings.warn(one.message, stacklevel=4)
        return built


def build_setups(
    spec: Spec,
    shared: Shared | None = None,
    *,
    may_stream: bool = False,
    dry: bool = False,
    check_unused: bool = True,
) -> list[Setup]:
    """Prepare the run of every algorithm in a spec (a run's configuration), and return one ``Setup`` per algorithm.

    A ``Setup`` holds the communication graphs, the problems and the final step sizes of all seeds. It does not yet hold the run's
    events (gradients and exchanges), which are generated later.

    Args:
        spec: The spec.
        shared: A cache of graphs and problems, so that several specs can reuse them.
        may_stream: Whether the events may be generated in chunks instead of being stored, which needs less memory.
        dry: Whether to build only the first seed's graph and problem, and reuse them for all seeds. Such setups serve to check
            the spec and estimate its memory, but must not be run.
        check_unused: Whether to warn of settings that have no effect.

    Raises:
        InvalidInputs: Parts of the spec do not fit together, or a run does not fit into memory. The error lists every such fault.
    """
    shared, algorithms, protocols = shared or Shared(), spec.algorithms(), spec.protocols()
    _all(spec, {"": [partial(_check_size, spec, may_stream)]})

    def builders(seed: int) -> list[Callable[[], Any]]:
        return [partial(build, spec, seed) for build in (shared.topology, shared.problem)]

    built = _all(spec, {"": builders(spec.seed)})
    objective, data_sets = built[1], spec.seeds if spec.drawn_per_seed("problem") else 1
    data = {f"the data of {data_sets:,} seeds": 2.0 * data_sets * size_of(objective.shards)}
    _all(
        spec,
        {
            "": [
                partial(
                    require_memory,
                    data,
                    "Use fewer seeds, or give all of them the same data with problem.seed.",
                )
            ]
        },
    )
    if dry:
        built *= spec.seeds
    else:
        built += _all(spec, {f"seed {seed}: ": builders(seed) for seed in spec.seed_list[1:]})

    grids = spec.grids()

    def checked(name: str) -> Setup:
        setup = make_setup(
            name,
            built[1::2],
            built[::2],
            algorithms[name],
            protocols[name],
            cluster=spec.cluster_object(),
            stop=spec.stop_object(),
            record=spec.record_object(),
            seeds=spec.seed_list,
            constants=spec.constants_of(name),
            data_sets=data_sets,
            may_stream=may_stream,
            devices=spec.devices_object(),
            executor=spec.executor or "auto",
            initial=spec.initial_params(),
            tuned={key: spec.value_of(name, key) for key in grids.get(name, ())},
        )
        check_update(objective, setup.algorithms[0])
        return setup

    setups = _all(spec, {f"algorithm {name}: ": [partial(checked, name)] for name in algorithms})
    _all(spec, {"": [partial(_check_metrics, spec, shared, setup) for setup in setups]})
    if check_unused:
        warn_of_unused(
            [
                (_settings(table, setup), setup.environments[0])
                for table, setup in zip(spec.algorithm, setups, strict=True)
            ]
        )
    return setups


def _settings(table: Any, setup: Setup) -> dict[str, Any]:
    """Collect the cluster, the protocol and the algorithm of a run, for the check that warns about settings without effect.

    Args:
        table: The algorithm's table in the run's configuration.
        setup: The prepared run of this algorithm.

    Returns:
        A dictionary with the three objects. Each key is the object's dotted path in the configuration, such as ``"cluster"`` or
        ``"algorithm.gossip"``, so that a warning can point to it.
    """
    algorithm = f"algorithm.{setup.name.partition(' (')[0]}"  # The name of a tuning trial starts with its algorithm's.
    protocol = "protocol" if table.protocol is None else f"{algorithm}.protocol"
    return {"cluster": setup.cluster, protocol: setup.protocol, algorithm: setup.given}


def _check_size(spec: Spec, may_stream: bool) -> None:
    """Raise an error if the events of a run would not fit into memory.

    This early check runs before the communication graph and the problem are built.
    """
    stop, cluster = spec.stop_object(), spec.cluster_object()
    if not isinstance(stop, Stop) or (
        cluster is not None and (cluster.hardware or cluster.compute.needs_problem)
    ):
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
            protocol, stop, spec.record_object(), environment, replicas=spec.seeds, may_stream=may_stream,
            n=spec.topology.n,
        )  # fmt: skip


def _check_metrics(spec: Spec, shared: Shared, setup: Setup) -> None:
    """Raise an error before a run starts if its configuration names a metric that the run will not record.

    The check covers the metric that has a target value (``record.target_metric``) and the metric that ranks the tuning trials
    (``tune.metric``).

    Args:
        spec: The run's configuration.
        shared: A cache, which stores the names of the recorded metrics for later checks.
        setup: The prepared run of one algorithm.
    """
    record, tune = spec.record_object(), spec.tune_object()
    problem, algorithm, environment = setup.problems[0], setup.algorithms[0], setup.environments[0]
    named_one = record.target_metric or (tune and tune.metric)
    # The metrics of pipelines and of runs on several devices are checked later.
    if named_one is None or spec.devices is not None or problem.workers_per_model > 1:
        return
    if (
        tune is None
        and record.evaluate
        and (named_one == "loss" or (named_one == "suboptimality" and problem.optimal_value is not None))
    ):
        return  # The usual targets are certain to be recorded, and a trial simulation takes a second or two.
    unequal = environment.cluster is not None and environment.cluster.unequal

    def names() -> tuple[str, ...]:
        nothing = Trace.from_arrays([], [], np.zeros((0, 2), int), n_workers=spec.topology.n)
        every = Record(evaluate=record.evaluate, gradient_norm=record.gradient_norm)
        return Simulation(
            replay_setup(nothing, problem, algorithm, environment=environment, record=every)
        ).metric_names()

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
    """Call several functions and return their results, or raise one :class:`InvalidInputs` with all of their errors.

    Args:
        spec: The run's configuration, whose name appears in the error.
        calls: The functions, which take no arguments, in groups such as ``{"seed 3: ": [f, g]}``. The key of a group is put in
            front of the error messages of its functions.
    """
    problems: list[str] = []
    found = [
        attempt(call, problems, lambda name, prefix=prefix: f"{prefix}{name}")
        for prefix, some in calls.items()
        for call in some
    ]
    if problems:
        raise InvalidInputs(spec.name, dict.fromkeys(problems))
    return found


def check_update(problem: Problem, algorithm: Algorithm) -> None:
    """Check the arguments of an algorithm's optimizers by tracing one step with ``jax.eval_shape``, which computes nothing.

    This reveals errors early, because optax validates its arguments only when it uses them.

    Raises:
        InvalidInput: An optimizer of the algorithm fails with the arguments that it was given.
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
            cause = str(error).splitlines()[0]
            raise InvalidInput(
                name,
                optimizer,
                "an optimizer with valid optax arguments",
                f"A test step of the optimizer failed: {cause}",
            ) from None
