"""The speed and the memory with which protocols generate events, without running an algorithm."""

from __future__ import annotations

import heapq
import random
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from decentral import Cluster, Environment, Links, Poisson, StopAtTime, Topology, topology
from decentral.cluster import NodeLinks
from decentral.cluster.compute import LogNormal
from decentral.cluster.links import LinkModel
from decentral.protocol import Protocol, Requirements, StepCosts
from decentral.trace.slots import assign_slots
from speed.measuring import Stopwatch, best_times, in_new_process, peak_memory_bytes
from speed.table import Table
from speed.workloads import PROTOCOLS, Timeline

TIMELINES = ((64, 4096.0), (1024, 256.0), (16_384, 16.0))
"""Pairs of a number of workers and simulated seconds, each of which gives about
260,000 gradients.
"""
LONGER = {"rounds": 8, "rounds, barrier": 8, "all-reduce": 8}
"""Factors that lengthen the runs of synchronous protocols, whose five rounds in 16 s would be
dominated by the setup.
"""
HEAP_LOOP = "bare heapq loop"
HEAP_EVENTS = 1_000_000


def timelines(table: Table, quick: bool) -> None:
    """Compare each protocol with a bare event loop, and measure how its time and memory scale."""
    table.section(
        "Timelines on a ring, about 260,000 gradients (with rounds a million), log-normal compute "
        "times, latency 50 ms"
    )
    sizes = TIMELINES[:2] if quick else TIMELINES
    rates = _timeline_rates(sizes, rounds=1 if quick else 3)
    for (name, n), rate in rates.items():
        unit = "gradients/s" if name == "all-reduce" else "events/s"
        at_least = 1e6 if (name, n) == ("poisson", 1024) else None
        table.add(f"{name}, n={n:,}", rate, unit, at_least=at_least)
    for name in ("rendezvous, paired", "rendezvous, atomic", "mailbox", "server", "rounds"):
        for n, at_least in ((64, 1 / 8), (1024, 1 / 12)):
            ratio = rates[name, n] / rates[HEAP_LOOP, n]
            table.add(
                f"{name}, n={n:,}: events/s / those of the bare heapq loop",
                ratio,
                "x",
                at_least=at_least,
            )
    # With 64 workers everything fits into the fastest CPU cache, so the largest two
    # sizes are compared.
    small, large = (n for n, _ in sizes[-2:])
    for name in PROTOCOLS:
        ratio = rates[name, small] / rates[name, large]
        table.add(f"{name}: cost per event, n={large:,} / n={small:,}", ratio, "x", at_most=2.5)

    table.section(
        "Memory of a timeline, n=1024, for 64 s and for 256 s, each in a separate process"
    )
    _add_memory(table, "rendezvous, paired")
    if not quick:
        _add_memory(table, "poisson")
        _add_memory(table, "mailbox")


def _generation_s(protocol: Protocol, environment: Environment, time_s: float) -> float:
    """Time the generation of a trace, without keeping it in memory."""
    timer = Stopwatch(protocol.timeline, environment, StopAtTime(time_s), 0)
    return timer()


def _timeline_rates(
    sizes: Sequence[tuple[int, float]], rounds: int
) -> dict[tuple[str, int], float]:
    """Return the events per second, by protocol and number of workers."""
    timers = {}
    events = {}
    for name in PROTOCOLS:
        for n, time_s in sizes:
            time_s *= LONGER.get(name, 1)
            timeline = Timeline(name, n)
            trace = timeline.checked_trace(time_s)
            timers[name, n] = partial(
                _generation_s, timeline.protocol, timeline.environment, time_s
            )
            if name == "all-reduce":  # A whole round is one event, so count its gradients.
                events[name, n] = int(trace.gradients_of_events.sum())
            else:
                events[name, n] = len(trace)
    for n, _ in sizes:
        timers[HEAP_LOOP, n] = Stopwatch(_heap_loop, n)
        events[HEAP_LOOP, n] = HEAP_EVENTS
    return {key: events[key] / seconds for key, seconds in best_times(timers, rounds).items()}


def _heap_loop(n: int) -> None:
    """Do the least that a simulator does per event: pop it, draw a duration, push its successor."""
    draw = random.Random(0).expovariate
    heap = [(0.0, worker) for worker in range(n)]
    for _ in range(HEAP_EVENTS):
        now, worker = heapq.heappop(heap)
        heapq.heappush(heap, (now + draw(1.0), worker))


class _TraceMemory(NamedTuple):
    events: int
    trace_bytes: int
    peak_bytes: int
    slots: Mapping[str, int]


def _trace_memory(name: str, time_s: float) -> _TraceMemory:
    """Measure the memory of one timeline. This needs a new process."""
    timeline = Timeline(name, 1024)
    timeline.trace(1.0)  # Keep imports and compilation out of the measurement.
    initial_bytes = peak_memory_bytes()
    trace = timeline.checked_trace(time_s)
    peak_bytes = peak_memory_bytes() - initial_bytes
    columns = (trace.time_s, trace.op, trace.operands, trace.duration_s)
    trace_bytes = sum(column.nbytes for column in columns if column is not None)
    return _TraceMemory(len(trace), trace_bytes, peak_bytes, slots=assign_slots(trace)[1])


def _add_memory(table: Table, name: str) -> None:
    """Require that memory grows linearly with a run's length, and the buffers hardly at all."""
    short = in_new_process(_trace_memory, name, 64.0)
    long = in_new_process(_trace_memory, name, 256.0)
    table.add(f"{name}: bytes of the trace", long.trace_bytes / long.events, "bytes/event")
    table.add(
        f"{name}: peak memory during generation", long.peak_bytes / long.events, "bytes/event"
    )
    label = f"{name}: peak memory, {long.events:,} events / {short.events:,}"
    table.add(
        label, long.peak_bytes / short.peak_bytes, "x", at_most=1.25 * long.events / short.events
    )
    for bank, slots in long.slots.items():
        label = (
            f"{name}: buffer slots for {bank}s in flight ({short.slots[bank]:,} in the short run)"
        )
        table.add(label, slots, "slots", at_most=1.25 * short.slots[bank])


def _event_rates(
    protocol: Protocol, cases: Mapping[str, tuple[Environment, float]], rounds: int
) -> dict[str, float]:
    """Return the events per second for each pair of an environment and simulated seconds."""
    timers = {}
    events = {}
    for name, (environment, time_s) in cases.items():
        events[name] = len(protocol.timeline(environment, StopAtTime(time_s), 0))
        timers[name] = partial(_generation_s, protocol, environment, time_s)
    return {name: events[name] / seconds for name, seconds in best_times(timers, rounds).items()}


def edge_clocks(table: Table, quick: bool) -> None:
    """Compare Poisson clocks on a cluster with latencies to ideal Poisson clocks."""
    table.section(
        "Edge clocks on a ring, a million gradients, log-normal compute times, "
        "latencies of about 0.5 s"
    )
    cluster = Cluster(
        LogNormal(1.0, 0.3), Links(latency_s=0.5, latency_sigma=0.5), speeds=(1.5, 0.5)
    )
    protocol = Poisson()
    sizes = (64,) if quick else (64, 1024)
    for n in sizes:
        graph = topology.named("ring", n=n)
        time_s = 2**20 / n
        cases = {
            "ideal": (protocol.environment(graph, Requirements()), time_s),
            "cluster": (protocol.environment(graph, Requirements(), cluster), time_s),
        }
        rates = _event_rates(protocol, cases, rounds=3)
        table.add(f"edge clocks, n={n:,}", rates["cluster"], "events/s")
        table.add(
            f"edge clocks, n={n:,}: events/s / those of ideal clocks",
            rates["cluster"] / rates["ideal"],
            "x",
            at_least=0.5,
        )


class _Scenario(NamedTuple):
    """One of ``PROTOCOLS`` on limited links, and the share of its speed that it must keep."""

    title: str
    protocol: str
    graph: Topology
    links: Mapping[str, LinkModel]
    time_s: float = 200.0
    at_least: float | None = None


def _contention_scenarios() -> list[_Scenario]:
    client_rates = np.random.default_rng(0).uniform(100, 1000, 999)
    server_links = {
        "equal rates": Links(0.01, nic_bytes_per_s=(2e5, *[1e3] * 999)),
        "different rates": Links(0.01, nic_bytes_per_s=(2e5, *client_rates)),
        "nodes of 8": NodeLinks(8, inter_latency_s=0.01, nic_bytes_per_s=2e5),
    }
    ring = topology.named("ring", n=1024)
    ring_links = {"NICs": Links(0.01, nic_bytes_per_s=2e4)}
    return [
        _Scenario(
            "server, 1,000 clients",
            "server",
            topology.named("ring", n=1000),
            server_links,
            at_least=1 / 6,
        ),
        _Scenario(
            "mailbox, exponential, n=1,024",
            "mailbox",
            topology.named("exponential", n=1024),
            {"NICs at 40% load": Links(0.01, nic_bytes_per_s=5e3)},
            time_s=40.0,
            at_least=1 / 8,
        ),
        _Scenario("D-PSGD, ring, n=1,024", "rounds", ring, ring_links),
        _Scenario("D-PSGD with a barrier, ring, n=1,024", "rounds, barrier", ring, ring_links),
    ]


def _contention_rates(scenario: _Scenario, quick: bool) -> dict[str, float]:
    """Return the events per second on unlimited links and on each of the scenario's links."""
    protocol, algorithm = PROTOCOLS[scenario.protocol]
    requirements = algorithm.requirements(Environment(scenario.graph))
    costs = StepCosts(message_bytes=1000, model_bytes=1000)

    def environment(links: LinkModel) -> Environment:
        return protocol.environment(
            scenario.graph, requirements, Cluster(LogNormal(1.0, 0.3), links), costs
        )

    time_scale = 0.25 if quick else 1.0
    cases = {"unlimited": (environment(Links(0.01)), 40.0 * time_scale)}
    for name, links in scenario.links.items():
        cases[name] = (environment(links), scenario.time_s * time_scale)
    return _event_rates(protocol, cases, rounds=1 if quick else 3)


def contention(table: Table, quick: bool) -> None:
    """Measure how much the max-min sharing of NICs slows down the generation of events."""
    table.section("Contention: messages of 1,000 bytes, log-normal compute times, latency 10 ms")
    for scenario in _contention_scenarios():
        rates = _contention_rates(scenario, quick)
        table.add(f"{scenario.title}, unlimited bandwidth", rates["unlimited"], "events/s")
        for name in scenario.links:
            ratio = rates[name] / rates["unlimited"]
            table.add(
                f"{scenario.title}, {name} / unlimited", ratio, "x", at_least=scenario.at_least
            )
