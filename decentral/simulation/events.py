"""Generation of a run's events by its protocol, and the checks that are possible only once the events are known."""

from __future__ import annotations

import contextlib
import dataclasses
import time
import warnings
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from decentral import ranks
from decentral.algorithm import Algorithm
from decentral.errors import Conflict, RunWarning, without_numbers
from decentral.protocol import Environment, Protocol, Recorded, Stop
from decentral.protocol.observer import ObserverRequired
from decentral.simulation.evaluation_cost import evaluation_warning
from decentral.simulation.memory import can_stream
from decentral.simulation.misleading_runs import (
    compression_warning,
    ignored_start_warning,
    no_communication_warning,
)
from decentral.simulation.observer import observed_traces
from decentral.simulation.poor_mixing import mixing_warning
from decentral.simulation.setup import Setup, hyperparameters, resolve_all
from decentral.simulation.weights import unequal_samples
from decentral.topology import Topology
from decentral.topology.nodes import naming
from decentral.trace import stream as windows
from decentral.trace.merging import merge
from decentral.trace.ops import CANCEL, EXCHANGE_COMMIT, EXCHANGE_START, OFFER, Op
from decentral.trace.stream import Stream
from decentral.trace.trace import Replica, Trace

MANY = 10
"""The expected number of gradients per worker at or above which a run without any gradient is an error."""
MOST_WORKERS_FOR_CHI = 1000
"""The largest number of workers for which a run computes and reports the graph constants chi_1 and chi_2.

On larger graphs, this takes longer than a small run. ``decentral topology`` prints the constants of a graph.
"""
RATES_WARNING = 0.2
"""The relative difference between a realized and an assumed graph constant above which a warning is issued."""
ENOUGH = 100
"""The number of exchanges per edge above which realized graph constants are reliable enough to compare with assumed ones."""


class NoGradients(Conflict):
    """The error for a run that ends before any worker completes a gradient, and so would learn nothing."""


def with_events(setups: Sequence[Setup]) -> list[Setup]:
    """Simulate the timing of several runs, which determines when each gradient is computed and each message arrives.

    Runs with the same protocol and rates share these events, so they are generated only once. The exception is a protocol whose
    decisions depend on the workers' states. Each such run gets its own events, and will execute them one at a time.

    Args:
        setups: The inputs of each run. All runs must have the same seeds and stop condition.

    Returns:
        A copy of each setup with its field ``events`` filled in.

    Raises:
        InvalidInput: No worker computes a gradient, or metrics are to be recorded after the end of the run.

    Warns:
        RunWarning: The protocol found saturated links or starved workers, the realized graph mixes poorly, or evaluation
            would take far longer than training.
    """
    generated: dict[Any, Setup] = {}
    found = []
    for setup in setups:
        key = setup.name
        # A single setup needs no key, and the settings of a user's protocol may be mutable.
        if len(setups) > 1:
            timing = (setup.protocol, *(environment.timing_key for environment in setup.environments))
            key = timing if _is_hashable(timing) else key
        is_first = key not in generated
        source = _generated(setup) if is_first else generated[key]
        if not source.is_observed:
            generated[key] = source
        assert source.events is not None
        expensive = evaluation_warning(dataclasses.replace(setup, events=source.events))
        texts = (*source.warnings, expensive, compression_warning(setup), ignored_start_warning(setup))
        messages = tuple(f"{setup.name}: {text}" for text in texts if text)
        for message in messages:
            warnings.warn(message, RunWarning, stacklevel=4)
        algorithms = setup.algorithms
        if setup.constants == "realized":
            realized = _realized_environments(source.events, setup.environments)
            algorithms = resolve_all((setup.given,) * len(realized), setup.problems, realized)
        else:
            _warn_of_other_constants(setup, source.events)
        if isinstance(setup.protocol, Recorded):
            warn_of_missing_weights(setup.protocol.trace, algorithms[0])
        found.append(
            dataclasses.replace(
                source if is_first else setup, algorithms=algorithms, events=source.events, trace_name=source.name,
                warnings=messages, events_wall_s=source.events_wall_s if is_first else 0.0,
            )
        )  # fmt: skip
    return found


def _generated(setup: Setup) -> Setup:
    """Generate the events of one run, and return a copy of its setup with the events and any warnings about them."""
    began = time.perf_counter()
    with _collected_warnings() as messages:
        try:
            events = _events_of(setup)
        except ObserverRequired:
            events = None
        if events is None:
            setup = _with_observed_events(setup)
            events = setup.trace
    if np.isinf(setup.diverged_s).all():
        # A run that is long enough for the first warning needs its causes, and not a later stop.
        message = mixing_warning(events, setup.environments, setup.protocol) or no_communication_warning(
            events
        )
        if message:
            messages.append(message)
    wall_s = time.perf_counter() - began
    setup.record.schedule(events)  # This rejects records beyond the end.
    return dataclasses.replace(setup, events=events, events_wall_s=wall_s, warnings=tuple(messages))


def _with_observed_events(setup: Setup) -> Setup:
    """Return a copy of ``setup`` with the run's events, for a protocol whose decisions depend on the workers' states.

    Normally the timing of all events is simulated before any training. Here that is impossible, so the models are trained while
    the events are generated.
    """
    if ranks.count() > 1:
        message = (
            f"{setup.name} cannot run on {ranks.count()} ranks, because its protocol {type(setup.protocol).__name__} observes "
            "the workers' values, and ranks need all events in advance. Start it without torchrun, srun or mpirun."
        )
        raise Conflict("protocol", message)
    setup = dataclasses.replace(setup, executor="sequential", may_stream=False, is_observed=True)
    setup = dataclasses.replace(setup, size=setup.checked_size())
    with naming(setup.environments[0].topology.labels):
        traces, diverged_s = observed_traces(setup)
    events = merge(list(map(_marked, traces, setup.environments)))
    if np.isinf(diverged_s).all():
        require_gradients(events, setup.environments)
    return dataclasses.replace(setup, events=events, diverged_s=diverged_s)


def _events_of(setup: Setup) -> Trace | Stream:
    """Generate the events of all seeds of a run, and return them as one trace that is held in memory.

    If the run is long and need not keep its events, a stream is returned instead, which generates them part by part.
    """
    protocol, stop, record, environments = setup.protocol, setup.stop, setup.record, setup.environments
    replicas = list(zip(environments, setup.seeds, strict=True))
    assert setup.size is not None
    is_long = setup.size.events > windows.window_events(environments[0].topology.n * len(replicas))
    if not (is_long and setup.may_stream and can_stream(protocol, record, environments[0])):
        whole = merge([_timeline(protocol, environment, stop, seed) for environment, seed in replicas])
        # The number of gradients in a recorded trace does not follow from any rate.
        require_gradients(whole, [None] * len(replicas) if isinstance(protocol, Recorded) else environments)
        return whole
    sources = [protocol.stream(environment, stop, seed) for environment, seed in replicas]
    marked = tuple(
        environment.marked(Replica(seed, source.horizon_s))
        for source, (environment, seed) in zip(sources, replicas, strict=True)
    )
    with naming(environments[0].topology.labels):
        stream = Stream(sources, marked, record.marks, unequal_samples(setup.problems))
    if record.events is not None and record.events[-1] > len(stream):
        raise record.beyond(len(stream))
    require_gradients(stream, environments)
    return stream


def _timeline(protocol: Protocol, environment: Environment, stop: Stop, seed: int) -> Trace:
    with naming(environment.topology.labels):
        return _marked(protocol.timeline(environment, stop, seed), environment)


def _marked(trace: Trace, environment: Environment) -> Trace:
    return dataclasses.replace(trace, replicas=(environment.marked(trace.replicas[0]),))


def require_gradients(trace: Trace | Stream, environments: Sequence[Environment | None]) -> None:
    """Check that every seed of a run computes at least one gradient, because otherwise nothing is learned.

    A seed without gradients causes a warning if the run may simply be too short, and an error if it is long enough.

    Args:
        trace: The events of all seeds.
        environments: The expected rates of each seed, or None for a seed whose rates are unknown. A seed with an expected
            gradient rate of zero is not meant to compute gradients, and is not reported.

    Raises:
        InvalidInput: A seed has no gradient, although at least ``MANY`` (10) per worker were expected.
    """
    computed = trace.gradients_of_workers.reshape(len(environments), -1).sum(1)
    for replica, environment, count in zip(trace.replicas, environments, computed.tolist(), strict=True):
        if count or (environment is not None and not environment.gradients_per_s and len(trace)):
            continue
        finding = f"No worker computed a gradient in {replica.horizon_s:.3g} s"
        expected = 0.0 if environment is None else environment.gradients_per_s * replica.horizon_s
        if expected >= MANY:
            advice = "If you wrote the protocol, check that its workers call ctx.compute()."
            if environment is not None and environment.cluster_or_default.faults.outage:
                advice = f"Check the outages in cluster.faults (down, crash_every_s, down_s). {advice}"
            message = (
                f"{finding}, although each would compute about {expected:.3g} if it never waited. Workers may be down, or "
                f"waiting for messages that do not arrive in time. {advice}"
            )
            raise NoGradients("cluster", message)
        warnings.warn(f"{finding}, so nothing is learned. Try a later stop.", stacklevel=3)
        return


def _realized_environments(trace: Trace | Stream, environments: Sequence[Environment]) -> list[Environment]:
    """Return each seed's environment with its assumed exchange rates replaced by those measured in the events of ``trace``.

    Raises:
        InvalidInput: The trace has too few pairwise exchanges to determine the rates.
    """
    found = []
    for index, environment in enumerate(environments):
        realized = trace.realized_topology(environment.time_unit_s, index)
        if realized is None:
            message = (
                "With constants='realized', step sizes are derived from the pairwise exchanges that occur in the run, but this "
                "run has too few or none. Use constants='assumed', or run for longer."
            )
            raise Conflict("constants", message, "realized")
        nominal = None if environment.exchanges_overlap is None else environment.undirected
        found.append(dataclasses.replace(environment, topology=realized, nominal_topology=nominal))
    return found


def has_graph_constants(environment: Environment | None) -> bool:
    """Return whether a run's graph constants chi_1 and chi_2, which measure its connectivity, should be reported.

    They are defined for undirected graphs with more than one worker, and take too long to compute for very large graphs.
    """
    return (
        environment is not None
        and isinstance(environment.topology, Topology)
        and 1 < environment.topology.n <= MOST_WORKERS_FOR_CHI
    )


def _warn_of_other_constants(setup: Setup, events: Trace | Stream) -> None:
    """Warn if the default step sizes assume a better or worse connected communication graph than the run really had.

    Connectivity is measured by the graph constants chi_1 and chi_2. The values that the step sizes assume are compared with the
    values computed from the exchanges that occurred in the first seed.
    """
    environment = setup.environments[0]
    # On a time-varying graph the step sizes assume the worst graph, not the average one.
    if not has_graph_constants(environment) or environment.worst is not None:
        return
    if events.realized_rates()["exchange"] * events.horizon_s < ENOUGH:  # Even a tree has too few.
        return
    if hyperparameters([setup.given]) == hyperparameters(setup.algorithms[:1]):
        return
    realized = events.realized_topology(environment.time_unit_s, 0)
    if realized is None or realized.total_rate * events.horizon_s < ENOUGH * len(realized.edges):
        return
    for constant in ("chi_1", "chi_2"):
        assumed, happened = getattr(environment, constant), getattr(realized, constant)
        # Step sizes on a cluster already account for the expected losses and waits.
        expected = getattr(environment.delayed.expected_topology, constant)
        if min(abs(happened / assumed - 1), abs(happened / expected - 1)) > RATES_WARNING:
            warnings.warn(
                f"{setup.name}: {constant} of the realized exchanges is {happened:.3g} time units, but the step sizes assume "
                f'{assumed:.3g}. To derive them from the realized value, set constants="realized".',
                stacklevel=5,
            )


@contextlib.contextmanager
def _collected_warnings() -> Iterator[list[str]]:
    """Collect the messages of the ``UserWarning`` warnings in a block, instead of showing them.

    If several messages differ only in their numbers, only the first is kept.

    Warnings of other categories are shown as usual. If the block raises an exception, all warnings are shown, because they may
    explain the error.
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


def _is_hashable(value: Any) -> bool:
    try:
        hash(value)
    except TypeError:
        return False
    return True


def warn_of_missing_weights(trace: Trace, algorithm: Algorithm) -> None:
    """Warn if a trace is replayed without the per-edge and per-worker weights that the algorithm's step sizes need.

    An algorithm with ``step_sizes="cluster"`` uses such weights to compensate for delays and unequal speeds. The weights are
    computed from the cluster and the rates of the original run, which a trace does not store.
    """
    has_own_unit = trace.duration_s is not None and getattr(algorithm, "time_unit", 1.0) != 1.0
    if algorithm.step_sizes == "cluster" and (has_own_unit or _overlaps(trace)):
        warnings.warn(
            "These events have overlapping exchanges or unequal speeds, but a trace does not store the weights that the step "
            "sizes need for them. All weights are 1, so the results differ and may diverge. Use decentral.replay with "
            "environment=result.environments, or simulate on the original cluster.",
            stacklevel=3,
        )


def _overlaps(trace: Trace) -> bool:
    """Return whether some worker begins a pairwise exchange before its previous one has been applied or canceled."""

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
