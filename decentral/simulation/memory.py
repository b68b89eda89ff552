"""Will a run fit into memory? Estimated before anything large is built, because a process that the system kills says nothing."""

from __future__ import annotations

from collections.abc import Mapping

import jax

from decentral.algorithm import Algorithm
from decentral.engine.stream import window_events
from decentral.errors import InvalidInput, check_integer
from decentral.host_memory import available_bytes
from decentral.problem import Problem
from decentral.protocol import Network
from decentral.simulation.conditions import Conditions
from decentral.simulation.shapes import size_of
from decentral.timing.compute import MOST_EVENTS

BYTES_PER_EVENT = 200
"""Trace and plan, of ops with up to four operands; and of a gradient that an all-reduce takes, which is an entry in a table."""
BYTES_PER_RECORD = 4000
"""Its metrics and their names, measured; beside that when each worker was written last."""
BYTES_PER_WORKER = 700
"""A graph while it is built: networkx on a ring, measured."""
COPIES = 3
"""Copies of every stored array to allow for: the array itself, temporaries of a step or a record, and a checkpoint."""


def check_memory(
    run: Conditions,
    network: Network,
    problem: Problem | None = None,
    algorithm: Algorithm | None = None,
    data_sets: int = 1,
    *,
    n: int | None = None,
) -> float:
    """Refuse a run that needs more memory than there is, before its events are drawn and its state is made.

    Gradients and messages in flight depend on the events. :func:`check_banks` counts them once the events are known.

    Args:
        run: its conditions.
        network: the first seed's clocks.
        problem: the first seed's; None: it is not built yet, and only what does not depend on it is looked at.
        algorithm: what runs on it.
        data_sets: how many different problems the seeds have between them.
        n: workers of one seed, where ``network`` has others with the same clocks.

    Returns:
        The bytes it is expected to need.

    Raises:
        InvalidInput: the machine has less memory; more workers or events than have a number.
    """
    n = network.topology.n if n is None else n
    workers, events, records = n * len(run.seeds), run.expected_events(network, n), run.record.number
    held = min(events, window_events(workers)) if run.windowed(network) else events
    parts = {
        f"a graph of {n:,} workers": BYTES_PER_WORKER * n,
        f"{events:.3g} events": BYTES_PER_EVENT * held,
        f"{records:,} records": records * (BYTES_PER_RECORD + 8.0 * workers),
    }
    if problem is not None and algorithm is not None:
        params = jax.eval_shape(problem.initial, jax.random.key(0))
        state = jax.eval_shape(algorithm.resolve(problem, network).init, params, jax.random.key(0))
        parts[f"the state of {workers:,} workers"] = (
            COPIES * workers * size_of(state) / problem.workers_per_model
        )
        # The problem's own arrays, and the run's.
        parts["data"] = 2 * data_sets * size_of(problem.shards)
    advice = "Use fewer workers, seeds or events, or smaller parameters. (Events need not be kept: record.trace = false.)"
    needed = _require_memory(parts, advice)
    check_integer("topology.n * seeds", workers, maximum=MOST_EVENTS)
    if events > MOST_EVENTS:
        advice = "Stop earlier, or take fewer workers or slower clocks."
        raise InvalidInput("stop", f"about {events:.3g} events", f"at most {MOST_EVENTS:,}", advice)
    return needed


def check_banks(
    states: Mapping[str, int], slots: Mapping[str, int], element_bytes: Mapping[str, int]
) -> None:
    """Check that the states of a run and everything in flight fit into memory, before they are allocated.

    Args:
        states: Number of states in each bank of workers, servers or stages.
        slots: Peak number of gradients, messages or activations in flight, for each bank of slots.
        element_bytes: Size of one element of each bank.

    Raises:
        InvalidInput: The machine has less free memory.
    """
    labels = {bank: f"{count:,} {bank} states" for bank, count in states.items()}
    labels |= {bank: f"{count:,} {bank} buffers in flight" for bank, count in slots.items()}
    parts = {
        labels[bank]: COPIES * count * element_bytes[bank] for bank, count in {**states, **slots}.items()
    }
    advice = (
        "Use fewer workers or seeds, or smaller parameters. If messages pile up on slow links, send fewer of them, "
        "raise the bandwidth or stop earlier."
    )
    _require_memory(parts, advice)


def _require_memory(parts: Mapping[str, float], advice: str) -> float:
    """Return the total of ``parts`` in bytes, or raise an error that lists the largest if it exceeds the free memory."""
    needed, available, gib = sum(parts.values()), available_bytes(), 2**30
    if needed > available:
        largest = sorted(parts.items(), key=lambda part: -part[1])
        words = ", ".join(f"{size / gib:,.1f} for {what}" for what, size in largest if size > needed / 100)
        got = f"about {needed / gib:,.1f} GiB ({words})"
        raise InvalidInput("memory", got, f"the {available / gib:,.1f} GiB that are free", advice)
    return needed
