"""The long-run rates of gradients and messages of a protocol, measured on a short trace.

Three techniques make a short trace sufficient. Events are counted under a Hann window, so that neither the start of the run nor
an unfinished last round biases the rates. The known availability of the workers serves as a control variate for random crashes.
Consecutive local steps are merged into one event, so that long rounds cost no more than short ones.
"""

from __future__ import annotations

import dataclasses
import math
import warnings
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from decentral.analysis.link_load import traffic_routes
from decentral.cluster import Faults
from decentral.cluster.compute import ComputeModel
from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.sharing import NO_RESOURCE
from decentral.cost.outages import mean_uptime_s, rescale_faults
from decentral.errors import Conflict
from decentral.protocol import Environment, Federated, NodeProtocol, Rounds, StepCosts, StopAtTime
from decentral.protocol.simulator import Simulator
from decentral.trace.ops import EXCHANGE, FETCH, SERVER, Op
from decentral.trace.trace import Trace

WORKER_ROUNDS = 12_000
"""The number of communication rounds, summed over the workers, that are simulated to measure throughput with random timing.

A round is the time between two messages of a worker.
"""
FEWEST_ROUNDS, MOST_ROUNDS = 12, 1500
"""The minimum and maximum number of communication rounds per worker that are simulated to measure throughput.

With 12 rounds, counting events under a Hann window has an error of about 0.1% on a periodic trace.
"""
MOST_EVENTS, MOST_GRADIENTS = 200_000, 4_000_000
"""The numbers of events and of gradients at which a throughput simulation is no longer extended, even if it has few rounds."""
SHORTEST_UPTIME = 0.2
"""The shortest allowed mean time between crashes, as a multiple of the mean compute time of a gradient.

With more frequent crashes, less than 1% of the gradients of mean duration would finish.
"""
BATCHES = 16
"""The number of parts into which a trace is divided to estimate the standard error of its throughput.

Each part must contain at least 20 communication rounds.
"""
STANDARD_ERROR, MOST_EXTENSION = 0.01, 8
"""The target relative standard error of the throughput, and the largest factor by which a trace is lengthened to reach it.

A trace is lengthened for this reason at most once.
"""


class Rates(NamedTuple):
    """The long-run rates of gradients and messages in a timing simulation, per worker and simulated second.

    Attributes:
        gradients: The rate of gradients that are applied to a model.
        exchanges: The rate of a worker's pairwise exchanges, pushes or synchronizations.
        sent_bytes: The rate of sent bytes, including the worker's share of what servers send.
        updates: The rate of updates of the global model, or 0 if every worker has its own model.
        between_sites: The share of the bytes that leaves a site or node.
        routes: The distribution of the traffic over the links, from :func:`~decentral.analysis.link_load.traffic_routes`, or None
            if the cluster has neither sites nor prices.
        round_s: The mean time between two communications of a worker, in seconds.
        horizon_s: The length of the simulation in simulated seconds.
        notes: Sentences about approximations and about warnings of the protocol.
    """

    gradients: float
    exchanges: float
    sent_bytes: float
    updates: float
    between_sites: float
    routes: tuple[np.ndarray, ...] | None
    round_s: float
    horizon_s: float
    notes: tuple[str, ...]


@dataclass(frozen=True)
class _MergedSteps(ComputeModel):
    """A compute time model that treats ``steps`` consecutive gradients as one long step.

    Each draw is the sum of ``steps`` compute times from the model ``single``.
    """

    single: ComputeModel
    steps: int

    def __post_init__(self) -> None:
        """Skip the base class's check that all fields are numbers, because the field ``single`` holds a compute time model."""

    @property
    def mean_s(self) -> float:  # type: ignore[override]
        return self.steps * self.single.mean_s

    def draw(self, seed, workers, first, draws, n) -> np.ndarray:  # type: ignore[override]
        first, draws = np.asarray(first) * self.steps, np.asarray(draws) * self.steps
        return self.single.draw(seed, workers, first, draws, n).reshape(-1, self.steps).sum(axis=1)


def measure(protocol: Any, environment: Environment, seed: int, fault_free: Rates | None = None) -> Rates:
    """Measure how many gradients, messages and bytes a worker produces per second, by simulating the timing of a training run.

    No model is trained. The simulated duration is chosen automatically.

    Args:
        protocol: The rule for when workers compute and communicate.
        environment: The communication graph, the cluster and the message sizes.
        seed: The seed of the simulation.
        fault_free: The result of an earlier call for the same cluster without faults, which is used to choose the simulated
            duration. It is required if the cluster has outages or network partitions.

    Raises:
        InvalidInput: Workers crash too often to finish a gradient, no gradient is applied, or no message arrives within the
            longest time that can be simulated.
    """
    n, faults = environment.topology.n, environment.cluster_or_default.faults
    if faults.crash_every_s < SHORTEST_UPTIME * (gradient_s := environment.cluster_or_default.compute.mean_s):
        message = (
            f"A worker crashes every {faults.crash_every_s:.3g} s, too often to finish a gradient that takes "
            f"{gradient_s:.3g} s. Increase cluster.faults.crash_every_s."
        )
        raise Conflict("cluster.faults.crash_every_s", message, got=faults.crash_every_s)
    worker_rounds = WORKER_ROUNDS
    if not _is_noisy(environment, seed):
        # Each of a worker's OPUs adds events to a round.
        opus = len(environment.optical_units) if environment.costs.service else 0
        worker_rounds /= 8 * max(opus / n, 1)
    rounds = float(np.clip(worker_rounds / n, FEWEST_ROUNDS, MOST_ROUNDS))
    if environment.costs.stages:
        rounds = FEWEST_ROUNDS
    # The rounds before the first delayed average is due never wait, so they must be a small part of the trace.
    rounds_in_flight = environment.requirements.delay_steps // _local_steps(protocol, environment)
    rounds = max(rounds, 3 * FEWEST_ROUNDS * rounds_in_flight)
    protocol, environment, merged = _with_merged_steps(protocol, environment)
    notes, span_s = [], 0.0
    if fault_free is None:
        horizon_s = FEWEST_ROUNDS * _local_steps(protocol, environment) * environment.time_unit_s
    else:
        round_s = fault_free.round_s
        # On the same horizon both runs draw the same compute times, so their ratio is precise even if faults are rare.
        horizon_s = (
            fault_free.horizon_s if fault_free.horizon_s >= 0.7 * rounds * round_s else rounds * round_s
        )
        faults, factor, span_s, notes = rescale_faults(
            faults, n, horizon_s, round_s, getattr(protocol, "waits", False)
        )
        # Downloads shrink with the outages, so that they take the same share of the time and of the traffic.
        costs = dataclasses.replace(
            environment.costs, state_bytes=round(environment.costs.state_bytes / factor)
        )
        environment = dataclasses.replace(with_faults(environment, faults), costs=costs)
        horizon_s = max(span_s, FEWEST_ROUNDS * round_s) if span_s else horizon_s

    is_extended = False
    while True:
        horizon_s = min(horizon_s, LONGEST_NS / 2e9)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            trace = protocol.timeline(environment, StopAtTime(horizon_s), seed)
        seen, gradients = _rounds_in(trace, environment), int(trace.gradients_of_events.sum())
        allowed_growth = min(MOST_EVENTS / max(len(trace), 1), MOST_GRADIENTS / max(gradients, 1))
        crashes = n * horizon_s / (faults.crash_every_s + faults.down_s)
        allowed_growth = min(allowed_growth, MOST_EVENTS / max(crashes, 1))
        allowed_growth *= 4 if seen < FEWEST_ROUNDS / 2 else 1
        error = 0.0 if span_s else _standard_error(trace, seen)
        if span_s or allowed_growth < 1.5 or horizon_s >= LONGEST_NS / 2e9:
            break
        if seen < 0.7 * rounds:
            # A first round may be much longer than the trace so far, so the horizon grows cautiously until there are several.
            horizon_s *= min(rounds / seen if seen >= 2 else 4, allowed_growth)
        elif error > 1.3 * STANDARD_ERROR and not is_extended:
            horizon_s *= min((error / STANDARD_ERROR) ** 2, MOST_EXTENSION, allowed_growth)
            is_extended = True
        else:
            break
    if not gradients:
        message = f"No gradient was applied in {horizon_s:.3g} simulated seconds. Check the compute times, links and faults."
        raise Conflict("cluster", message)
    if n > 1 and not seen and horizon_s >= LONGEST_NS / 2e9:
        message = f"No message arrived in {horizon_s:.3g} simulated seconds. Check the latencies and bandwidths (in bytes/s)."
        raise Conflict("cluster.links", message)
    notes += [str(warning.message) for warning in caught]
    if error > 2 * STANDARD_ERROR:
        notes.append(
            f"The throughput varies strongly over time, so the step time has a standard error of {error:.0%}."
        )
    if n > 1 and seen < FEWEST_ROUNDS / 2 and not span_s:
        notes.append(
            f"A worker communicated only {seen:.2g} times in {horizon_s:.3g} s, so the traffic is approximate."
        )

    # A pipeline completes no batch while it fills.
    start_s = float(trace.time_s[trace.gradients_of_events.argmax()]) if environment.costs.stages else 0.0
    progress = np.maximum(trace.time_s - start_s, 0) / (horizon_s - start_s)
    weights = (np.ones(len(trace)) if span_s else _hann(progress)) / (n * (horizon_s - start_s))
    weights *= _availability_correction(trace, faults, seed, seen, windowed=not span_s)
    overload = _overload(protocol, environment, seed, horizon_s)
    if overload > 1:
        weights /= overload
        notes.append(
            f"The workers send {overload:.3g} times as much as the busiest link or NIC carries. The step time is that of "
            "workers that slow down to this limit. In a simulated run they do not, and their messages queue without bound."
        )
    is_update = np.array([op.is_reduction for op in trace.ops])[trace.op]
    cluster = environment.cluster_or_default
    has_sites = cluster.links.n_sites > 1 or cluster.prices.traffic_gb is not None
    routes = traffic_routes(trace, protocol, environment) if has_sites else None
    return Rates(
        gradients=merged * float(weights @ trace.gradients_of_events),
        exchanges=float(weights @ _exchanges_of_events(trace, environment)),
        sent_bytes=float(weights @ _bytes_of_events(trace, environment.costs)),
        updates=n * float(weights @ is_update),
        between_sites=_share_between_sites(routes, environment),
        routes=routes,
        round_s=horizon_s / max(seen, 1),
        horizon_s=horizon_s,
        notes=tuple(notes),
    )


def with_faults(environment: Environment, faults: Faults) -> Environment:
    """Return a copy of a run's environment (its topology, cluster and message sizes) whose cluster has the given faults."""
    cluster = dataclasses.replace(environment.cluster_or_default, faults=faults)
    return dataclasses.replace(environment, cluster=cluster)


def _hann(progress: np.ndarray) -> np.ndarray:
    """Return the Hann window at positions ``progress`` in [0, 1], scaled to mean 1. It is 0 at both ends."""
    return 1 - np.cos(2 * np.pi * progress)


def _standard_error(trace: Trace, rounds: float) -> float:
    """Estimate the relative standard error of a simulated run's gradient throughput, by the method of batch means.

    The result is 0 if the run has too few communication rounds (``rounds`` per worker) for such an estimate.
    """
    if rounds < 20 * BATCHES:
        return 0.0
    return float(_batch_throughputs(trace).std(ddof=1) / math.sqrt(BATCHES))


def _batch_throughputs(trace: Trace) -> np.ndarray:
    """Return the relative throughput in each of ``BATCHES`` equal time intervals of a simulated run.

    Each value is the number of gradients in one interval, divided by the mean over all intervals.
    """
    counts, _ = np.histogram(trace.time_s, BATCHES, (0, trace.horizon_s), weights=trace.gradients_of_events)
    return counts / max(counts.mean(), 1)


def _is_noisy(environment: Environment, seed: int) -> bool:
    """Return whether the cluster's timing is random enough to need a longer simulation.

    This is the case if it has faults, link jitter, or compute times whose standard deviation is above 5% of their mean.
    """
    cluster, n = environment.cluster_or_default, environment.topology.n
    seconds = cluster.compute.draw(seed, np.array([0]), np.array([0]), np.array([1024]), n)
    return (
        cluster.faults != Faults() or cluster.links.jitter != "none" or seconds.std() > 0.05 * seconds.mean()
    )


def _local_steps(protocol: Any, environment: Environment) -> int:
    return getattr(protocol, "local_steps", None) or environment.requirements.local_steps


def _with_merged_steps(protocol: Any, environment: Environment) -> tuple[Any, Environment, int]:
    """Make a timing simulation cheaper by treating several consecutive local steps of a worker as one long step.

    The long step lasts as long as the steps that it replaces, so messages are still sent at statistically the same times.

    Returns:
        A tuple ``(protocol, environment, k)``. The first two are the arguments, adapted so that one simulated step stands for k
        real steps. If steps cannot be merged, they are unchanged and k is 1.
    """
    in_rounds = type(protocol) is Rounds and protocol.round_s is None
    if not (in_rounds or (type(protocol) is Federated and protocol.steps == "equal")) or protocol.overlap:
        return protocol, environment, 1
    cluster, steps = environment.cluster_or_default, _local_steps(protocol, environment)
    # A crash loses a whole merged step. To limit this error, a merged step lasts at most 1% of the mean time between faults.
    most = 0.01 * mean_uptime_s(cluster.faults, environment.topology.n) / environment.time_unit_s
    delay = environment.requirements.delay_steps
    merged = max(k for k in range(1, int(min(steps, max(most, 1))) + 1) if steps % k == delay % k == 0)
    if merged == 1 or environment.requirements.exact_rounds:
        return protocol, environment, 1
    environment = dataclasses.replace(
        environment,
        cluster=dataclasses.replace(cluster, compute=_MergedSteps(cluster.compute, merged)),
        requirements=dataclasses.replace(environment.requirements, delay_steps=delay // merged),
        gradients_per_s=environment.gradients_per_s / merged,
        time_unit_s=environment.time_unit_s * merged,
    )
    return dataclasses.replace(protocol, local_steps=steps // merged), environment, merged


def _availability_correction(
    trace: Trace, faults: Faults, seed: int, rounds: float, *, windowed: bool
) -> float:
    """Return a factor that corrects a simulated throughput for having had more or fewer worker crashes than expected.

    Crashes are random, so the workers' uptime in a short simulation differs from its long-run mean. The factor is above 1 if the
    workers were down for longer than expected, and below 1 in the opposite case. It is 1 if the cluster has no random crashes.
    """
    if faults.crash_every_s == math.inf:
        return 1.0
    n, horizon_s = trace.n_workers, trace.horizon_s
    _, *ends_ns = dataclasses.replace(faults, down=()).outages(seed, n, horizon_s)
    ends = np.minimum(np.array(ends_ns) / 1e9 / horizon_s, 1.0)
    start, end = (
        ends - np.sin(2 * np.pi * ends) / (2 * np.pi) if windowed else ends
    )  # The integral of the window.
    observed = max(1 - float((end - start).sum()) / n, 1e-9)
    elasticity = 1.0
    if windowed and rounds >= 20 * BATCHES:
        # Throughput is not proportional to the workers that are up if a server or a link limits it. The regression is
        # shrunk toward proportionality, which holds when the trace has too few outages to tell.
        down_until = np.clip(np.linspace(0, 1, BATCHES + 1)[:, None], *ends).sum(axis=1)
        up = 1 - np.diff(down_until) * BATCHES / n
        (variance, covariance), _ = np.cov(up / up.mean(), _batch_throughputs(trace))
        elasticity = float(np.clip((covariance + 1e-4) / (variance + 1e-4), 0, 1))
    # The base is the expected fraction of uptime divided by the observed one.
    return (faults.crash_every_s / (faults.crash_every_s + faults.down_s) / observed) ** elasticity


def _rounds_in(trace: Trace, environment: Environment) -> float:
    """Return the mean number of communication rounds per worker in a simulated run. A message and its reply are one round."""
    collectives = sum(trace.counts[op.name] for op in trace.ops if op.is_group)
    if collectives:
        return collectives / environment.requirements.mixings
    counts_gradients = trace.n_workers == 1 or environment.costs.stages
    events = trace.gradients_of_events if counts_gradients else trace.messages_of_events / 2
    return float(events.sum()) / trace.n_workers


def _exchanges_of_events(trace: Trace, environment: Environment) -> np.ndarray:
    """Return the number of workers that exchange, push or synchronize at each event."""
    is_group = np.array([op.is_group for op in trace.ops])[trace.op]
    messages = trace.messages_of_events
    if environment.costs.stages:
        return messages * _is_pairwise(trace)
    if is_group.any():
        return is_group * trace.n_workers
    return messages / 2 if environment.has_server else messages


def _bytes_of_events(trace: Trace, costs: StepCosts) -> np.ndarray:
    """Return the bytes of each event. A pipeline's activations are counted when their batch is complete."""
    messages = trace.messages_of_events
    if costs.stages:
        batch_bytes = np.sum(costs.activation_bytes) + (len(costs.stages) - 1) * costs.error_bytes
        return trace.gradients_of_events * float(batch_bytes) + messages * _is_pairwise(trace) * float(
            costs.message_bytes
        )
    message_bytes = np.array([_message_bytes(op, costs) for op in trace.ops])
    state_bytes = np.array([costs.state_bytes * (op == FETCH) for op in trace.ops], float)
    return messages * message_bytes[trace.op] + state_bytes[trace.op]


def _is_pairwise(trace: Trace) -> np.ndarray:
    return np.array([op.pattern == EXCHANGE.pattern for op in trace.ops])[trace.op]


def _message_bytes(op: Op, costs: StepCosts) -> float:
    """Return the mean size in bytes of a message that is sent in a simulated communication event of the type ``op``.

    One event can send several messages, such as a worker's message and a parameter server's reply. ``costs`` gives the
    size of ordinary messages, and may give a different size for replies.
    """
    sizes = [
        costs.reply_bytes if sent.sender == SERVER and costs.reply_bytes else costs.message_bytes
        for sent in op.sends
    ]
    return float(np.mean(sizes or [costs.message_bytes]))


def _overload(protocol: Any, environment: Environment, seed: int, horizon_s: float) -> float:
    """Return the traffic that workers push into the busiest link or NIC, as a multiple of its bandwidth."""
    if not isinstance(protocol, NodeProtocol) or protocol.pattern != "push" or environment.costs.stages:
        return 0.0
    # A trace lacks the receivers of queued messages, so the counts come from the simulator's links.
    simulator = Simulator(protocol, environment, seed, horizon_s)
    for _ in simulator.run(MOST_EVENTS):
        pass
    links = simulator.transport.table
    sent, _ = simulator.transport.message_counts(simulator.horizon_ns)
    # With random receivers, the largest count overestimates the load, so differences within the noise are removed.
    is_limited = (links.resources != NO_RESOURCE).any(axis=1)
    links_of_sender = np.maximum(np.bincount(links.source, is_limited), 1)
    mean = (np.bincount(links.source, sent) / links_of_sender)[links.source]
    is_outlier = is_limited & (np.abs(sent - mean) > 4 * np.sqrt(mean))
    sent = np.where(np.isin(links.source, links.source[is_outlier]), sent, mean)
    offered_bytes_per_s = links.sum_by_resource(sent * links.message_bytes) / horizon_s
    return float((offered_bytes_per_s / links.capacity_bytes_per_s).max(initial=0))


def _share_between_sites(routes: Any, environment: Environment) -> float:
    """Return the fraction of a run's traffic that travels between different sites or nodes.

    ``routes`` holds the arrays ``(source, target, weight)`` of the traffic on each link. If it is None, the result is 0.
    """
    n, cluster = environment.topology.n, environment.cluster_or_default
    if routes is None:
        return 0.0
    sites = np.append(cluster.links.site_of(np.arange(n)), cluster.server_site)
    return float(np.average(sites[routes[0]] != sites[routes[1]], weights=routes[2]))
