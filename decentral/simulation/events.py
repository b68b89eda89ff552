"""Generation of a run's events by its protocol, and the checks that are possible only once the events are known."""

from __future__ import annotations

import contextlib
import dataclasses
import time
import warnings
from collections.abc import Hashable, Iterator, Sequence

from decentral.errors import Conflict, RunWarning, without_numbers
from decentral.protocol import Environment, Protocol, Recorded, Stop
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
from decentral.simulation.poor_mixing import mixing_warning
from decentral.simulation.setup import Setup
from decentral.simulation.weights import unequal_samples
from decentral.topology.nodes import naming
from decentral.trace import stream as windows
from decentral.trace.merging import merge
from decentral.trace.stream import Stream
from decentral.trace.trace import Replica, Trace

MANY_GRADIENTS = 10
"""The expected number of gradients per worker at or above which a run without any gradient is an error."""


class NoGradients(Conflict):
    """The error for a run that ends before any worker completes a gradient, and so would learn nothing."""


def with_events(setups: Sequence[Setup]) -> list[Setup]:
    """Return the setups with their events. All must have the same seeds and stop.

    Runs with the same protocol and rates share their events, unless the protocol observes the workers' states.

    This also issues the warnings about the events. With ``constants="realized"``, it derives the step sizes
    again from the rates in the events.
    """
    # A source is the first setup with a given timing. Later ones reuse its events.
    source_by_key: dict[Hashable, Setup] = {}
    completed = []
    for setup in setups:
        # A single setup needs no key, and the settings of a user's protocol may be mutable.
        key = _timing_key(setup) if len(setups) > 1 else setup.name
        is_first = key not in source_by_key
        source = _generated(setup) if is_first else source_by_key[key]
        source_by_key[key] = source
        assert source.events is not None

        messages = _warning_messages(setup, source)
        for message in messages:
            warnings.warn(message, RunWarning, stacklevel=4)
        algorithms = setup.algorithms
        if setup.constants == "realized":
            # `setup.given` is the user's algorithm, whose default step sizes are still unset.
            realized = realized_environments(source.events, setup.environments)
            algorithms = resolve_all((setup.given,) * len(realized), setup.problems, realized)
        else:
            warn_of_other_constants(setup, source.events)
        if isinstance(setup.protocol, Recorded):
            warn_of_missing_weights(setup.protocol.trace, algorithms[0])

        if is_first:
            setup_with_events = source
        else:
            setup_with_events = dataclasses.replace(setup, events=source.events, events_wall_s=0.0)
        completed.append(
            dataclasses.replace(
                setup_with_events, algorithms=algorithms, trace_name=source.name, warnings=messages
            )
        )
    return completed


def _timing_key(setup: Setup) -> Hashable:
    """Return a key that is equal for runs that can share their events."""
    key = (setup.protocol, *(environment.timing_key for environment in setup.environments))
    try:
        hash(key)
    except TypeError:
        return setup.name
    return key


def _warning_messages(setup: Setup, source: Setup) -> tuple[str, ...]:
    """Return the warnings about a run that uses the events of ``source``."""
    texts = (
        *source.warnings,
        evaluation_warning(dataclasses.replace(setup, events=source.events)),
        compression_warning(setup),
        ignored_start_warning(setup),
    )
    return tuple(f"{setup.name}: {text}" for text in texts if text)


def _generated(setup: Setup) -> Setup:
    """Return a setup with its own events and the warnings about them."""
    began = time.perf_counter()
    with _collected_warnings() as messages:
        events = _events_of(setup)
    # Poor mixing takes precedence, because the other warning's advice to stop later would not help.
    message = mixing_warning(events, setup.environments, setup.protocol)
    message = message or no_communication_warning(events)
    if message:
        messages.append(message)
    wall_s = time.perf_counter() - began
    setup.record.schedule(events)  # This rejects records beyond the end.
    return dataclasses.replace(setup, events=events, events_wall_s=wall_s, warnings=tuple(messages))


def _events_of(setup: Setup) -> Trace | Stream:
    """Generate the events of all seeds, as a stream if they are many and need not be kept."""
    environment = setup.environments[0]
    assert setup.size is not None
    is_long = setup.size.events > windows.window_events(environment.topology.n * len(setup.seeds))
    if is_long and setup.may_stream and can_stream(setup.protocol, setup.record, environment):
        events = _stream_of(setup)
    else:
        replicas = zip(setup.environments, setup.seeds, strict=True)
        events = merge(
            [_timeline(setup.protocol, environment, setup.stop, seed) for environment, seed in replicas]
        )
    if isinstance(setup.protocol, Recorded):  # Its number of gradients does not follow from any rate.
        require_gradients(events, [None] * len(setup.seeds))
    else:
        require_gradients(events, setup.environments)
    return events


def _stream_of(setup: Setup) -> Stream:
    """Return the events of all seeds as a stream, which generates them in parts instead of storing them."""
    sources = []
    replicas = []
    for environment, seed in zip(setup.environments, setup.seeds, strict=True):
        source = setup.protocol.stream(environment, setup.stop, seed)
        sources.append(source)
        # A replica is the metadata of one seed, to which `marked` adds the worker labels and the time unit.
        replicas.append(environment.marked(Replica(seed, source.horizon_s)))
    record = setup.record
    # Creating the stream runs through all events once, to count them and to locate the evaluations.
    with naming(setup.environments[0].topology.labels):
        stream = Stream(sources, tuple(replicas), record.marks, unequal_samples(setup.problems))
    # Evaluations may be requested after given numbers of events, which the run must reach.
    if record.events is not None and record.events[-1] > len(stream):
        raise record.beyond(len(stream))
    return stream


def _timeline(protocol: Protocol, environment: Environment, stop: Stop, seed: int) -> Trace:
    with naming(environment.topology.labels):
        return _marked(protocol.timeline(environment, stop, seed), environment)


def _marked(trace: Trace, environment: Environment) -> Trace:
    return dataclasses.replace(trace, replicas=(environment.marked(trace.replicas[0]),))


def require_gradients(trace: Trace | Stream, environments: Sequence[Environment | None]) -> None:
    """Warn of a seed without gradients, or raise ``NoGradients`` if many were expected."""
    gradients_per_seed = trace.gradients_of_workers.reshape(len(environments), -1).sum(1)
    for replica, environment, n_gradients in zip(
        trace.replicas, environments, gradients_per_seed.tolist(), strict=True
    ):
        only_gossips = environment is not None and not environment.gradients_per_s and len(trace) > 0
        if n_gradients or only_gossips:
            continue
        finding = f"No worker computed a gradient in {replica.horizon_s:.3g} s"
        expected = 0.0 if environment is None else environment.gradients_per_s * replica.horizon_s
        if expected >= MANY_GRADIENTS:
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
    """Collect a block's user warnings, keeping the first of those that differ only in numbers.

    If the block fails, they are shown instead, because they may explain the error.
    """
    messages = []
    caught = []
    seen_templates = set()
    failed = True
    try:
        with warnings.catch_warnings(record=True, action="always") as caught:
            yield messages
        failed = False
    finally:
        for warning in caught:
            if failed or not issubclass(warning.category, UserWarning):
                warnings.warn_explicit(warning.message, warning.category, warning.filename, warning.lineno)
                continue
            template = without_numbers(str(warning.message))
            if template not in seen_templates:
                seen_templates.add(template)
                messages.append(str(warning.message))
