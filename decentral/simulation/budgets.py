"""Conversion between gradients and the other units of stops and schedules, such as rounds, epochs and tokens."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence

import numpy as np

from decentral.algorithm import Algorithm
from decentral.algorithm.base import declared_requirements
from decentral.cluster.limits import MOST_EVENTS
from decentral.errors import Conflict, InvalidInput
from decentral.problem import Problem
from decentral.protocol import (
    AnyStop,
    Environment,
    Protocol,
    Stop,
    StopAtGradients,
    StopAtRounds,
)
from decentral.protocol.base import traits_of
from decentral.trace.trace import Trace

_OTHER_STOP = "Set the stop to a simulated time or a number of gradients instead."


def round_gradients(protocol: Protocol | None, environment: Environment | None) -> int | None:
    """Return the number of gradients in every round of a run, or None if it has no equal rounds."""
    if protocol is None or environment is None or environment.cluster_or_default.faults.outage:
        return None
    return traits_of(protocol).round_gradients(environment)


def resolved_stop(
    stop: AnyStop,
    problems: Sequence[Problem],
    algorithm: Algorithm,
    protocol: Protocol | None,
    environment: Environment | None,
) -> Stop:
    """Convert a budget of rounds or data to the smallest number of gradients that uses it up."""
    if isinstance(stop, Stop):
        return stop
    if isinstance(stop, StopAtRounds):
        per_round = round_gradients(protocol, environment)
        if per_round is None:
            reason = (
                f"This run of {type(algorithm).__name__} under {type(protocol).__name__} has no synchronous rounds with a "
                "fixed number of gradients. Only Rounds without round_s and AllReduce have them, and only without crashes."
            )
            raise Conflict("stop.rounds", f"{reason} {_OTHER_STOP}", stop.rounds)
        return StopAtGradients(stop.rounds * per_round)
    # A budget has a single field, which is named after its unit.
    ((unit, amount),) = dataclasses.asdict(stop).items()
    name = f"stop.{unit}"
    requirements = declared_requirements(algorithm)
    if "dual_exchange" in requirements.patterns:
        reason = f"{type(algorithm).__name__} also computes gradients for its messages, which a budget of {unit} cannot count."
        raise Conflict(name, f"{reason} {_OTHER_STOP}", amount)
    counts = {_gradients(unit, amount, problem) for problem in problems}
    if len(counts) > 1:
        reason = (
            f"The problems of the seeds need {min(counts):,} to {max(counts):,} gradients for this budget"
        )
        raise Conflict(
            name,
            f"{reason}, but all seeds must stop after the same number of gradients. {_OTHER_STOP}",
            amount,
        )
    return StopAtGradients(counts.pop() * requirements.gradients_per_batch)


def schedule_positions(
    unit: str, problems: Sequence[Problem], gradients_per_batch: int, trace: Trace
) -> np.ndarray:
    """Return the progress in a schedule's unit before the instant of each event, for a trace in any order."""
    if unit == "seconds":
        return trace.time_s
    positions = np.zeros(len(trace))
    event, worker = trace.applied
    seed_of_gradient, worker_in_seed = np.divmod(worker, trace.n_workers)
    time_s = trace.time_s[event]
    by_time = np.argsort(time_s)
    for seed_index, problem in enumerate(problems):
        gradients = by_time[seed_of_gradient[by_time] == seed_index]
        totals = np.arange(len(gradients) + 1.0)
        if unit == "budget":
            totals /= max(1, len(gradients))
        elif unit != "gradients":
            divisor = samples_per_unit(unit, problem, "optimizer.schedule.unit") * gradients_per_batch
            totals[1:] = np.cumsum(problem.samples_of_workers[worker_in_seed[gradients]]) / divisor
        is_of_seed = trace.seed_of_event == seed_index
        positions[is_of_seed] = totals[np.searchsorted(time_s[gradients], trace.time_s[is_of_seed])]
    return positions


def samples_per_unit(unit: str, problem: Problem, name: str) -> float:
    """Return the samples in one of the units ``"samples"``, ``"epochs"`` and ``"tokens"``. Errors blame ``name``."""
    if problem.samples_per_epoch is None:
        reason = f"Counting samples, epochs or tokens needs a fixed data set, but the problem {problem.name!r} has none."
        raise Conflict(name, f"{reason} Count simulated seconds or gradients instead.")
    if unit != "tokens":
        return problem.samples_per_epoch if unit == "epochs" else 1
    if problem.tokens_per_sample is None:
        message = (
            f"The problem {problem.name!r} does not count tokens. Train on decentral.problem.Tokens, pass tokens_per_sample "
            "to Problem.from_loss, or count samples or epochs instead."
        )
        raise Conflict(name, message)
    return 1 / problem.tokens_per_sample


def _gradients(unit: str, amount: float, problem: Problem) -> int:
    """Return the gradients that use up ``amount`` of a budget's unit."""
    name = f"stop.{unit}"
    samples = amount * samples_per_unit(unit, problem, name)
    batch_sizes = problem.samples_of_workers
    if batch_sizes.min() != batch_sizes.max():
        message = (
            "Stopping by samples, epochs or tokens needs the same number of samples in every gradient, but the workers have "
            "different batch sizes. Give all workers the same batch_size, or stop by time or by gradients."
        )
        raise Conflict(name, message, amount)
    # Without the tolerance, rounding would turn 1.1 epochs of 100 gradients into 111 gradients.
    gradients = math.ceil(samples / batch_sizes[0] * (1 - 1e-13))
    if gradients > MOST_EVENTS:
        raise InvalidInput(
            name,
            amount,
            f"a budget of at most {MOST_EVENTS:,} gradients",
            f"This budget corresponds to {gradients:,} gradients.",
        )
    return gradients
