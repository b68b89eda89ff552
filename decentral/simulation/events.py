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
from decentral.errors import Conflict, RunWarning, without_numbers
from decentral.protocol import Environment, Protocol, Recorded, Stop
from decentral.protocol.observer import ObserverRequired
from decentral.simulation.evaluation_cost import evaluation_warning
from decentral.simulation.graph_constants import (
    realized_environments,
    warn_of_other_constants,
)
from decentral.simulation.hyperparameters import resolve_all
from decentral.simulation.memory import can_stream
from decentral.simulation.misleading_runs import (
    compression_warning,
    ignored_start_warning,
    no_communication_warning,
    warn_of_missing_weights,
)
from decentral.simulation.observer import observed_traces
from decentral.simulation.poor_mixing import mixing_warning
from decentral.simulation.setup import Setup
from decentral.simulation.weights import unequal_samples
from decentral.topology.nodes import naming
from decentral.trace import stream as windows
from decentral.trace.merging import merge
from decentral.trace.stream import Stream
from decentral.trace.trace import Replica, Trace

MANY = 10
"""The expected number of gradients per worker at or above which a run without any gradient is an error."""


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
            realized = realized_environments(source.events, setup.environments)
            algorithms = resolve_all((setup.given,) * len(realized), setup.problems, realized)
        else:
            warn_of_other_constants(setup, source.events)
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
