"""The search for the time horizon at which a run has computed a given number of gradients."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Protocol as TypingProtocol
from typing import Self, TypeVar

from decentral.errors import Conflict, RunFailed
from decentral.protocol.base import Environment
from decentral.protocol.stop import Stop, StopAtTime
from decentral.trace.stream import Source

PATIENCE = 256
"""The factor by which :func:`until` extends the simulated time without finding a new gradient before it gives up.

It then concludes that the workers have stopped computing gradients.
"""


class RoundIncomplete(Exception):
    """The signal that a run must be simulated for longer, because the communication of its last round is not finished.

    A protocol raises it if the requested number of gradients is reached, but the messages that follow the last gradient arrive
    after the time up to which the run was simulated.
    """


class Counted(Source, TypingProtocol):
    """The interface of objects that yield a run's events and can be truncated after a given number of gradients."""

    def up_to(self, gradients: int) -> tuple[int, Self]:
        """Truncate the events after ``gradients`` gradients, or keep all events if they contain fewer gradients than that.

        Returns:
            The number of gradients that were kept, and an object that yields the kept events.
        """
        ...


S = TypeVar("S", bound=Counted)


def _before_failure(build: Callable[[float], S], horizon_s: float, gradients: int) -> tuple[int, S]:
    """Simulate a run that stops after ``gradients`` gradients, without failing on a deadlock that comes only afterward.

    The time of the last gradient is not known in advance, so the simulation may go past it and reach such a deadlock. It is then
    repeated up to the start of the deadlock. If that gives too few gradients, the deadlock's error is raised.

    Args:
        build: A function that simulates the run up to a given time in seconds, and returns its events.
        horizon_s: The time up to which to simulate.
        gradients: The number of gradients after which the events are cut off.

    Returns:
        The number of gradients that were kept, and an object that yields the kept events.
    """
    try:
        return build(horizon_s).up_to(gradients)
    except RunFailed as failure:
        if failure.since_s >= horizon_s:
            raise
        taken, found = build(failure.since_s).up_to(gradients)
        if taken < gradients:
            raise
        return taken, found


def until(stop: Stop, environment: Environment, build: Callable[[float], S], headroom: float = 1.0) -> S:
    """Generate the events of a run up to its stopping condition, by calling ``build`` with a sufficiently long time horizon.

    If the run stops at a given time, ``build`` is called once with that time. If the run stops after a number of gradients, its
    duration is not known in advance. ``build`` is then called repeatedly, with twice the horizon each time, until the events
    contain enough gradients. The surplus events are dropped.

    Args:
        stop: The stopping condition.
        environment: The run's topology and rates. The expected gradient rate determines the initial horizon.
        build: A function ``build(horizon_s)`` that returns the events up to a time in seconds, as a trace or as another object
            that can be truncated with a method ``up_to(gradients)``. A longer horizon may only append events.
        headroom: The factor by which to lengthen the initial horizon.

    Returns:
        The events up to the stop, of the type that ``build`` returns.

    Raises:
        InvalidInput: The workers compute no gradients, or they stop computing before the requested number is reached.
        RunFailed: The workers are deadlocked before the stop.
    """
    if isinstance(stop, StopAtTime):
        return build(float(stop.time_s))
    faults, n = environment.cluster_or_default.faults, environment.topology.n
    rate = environment.gradients_per_s * n
    if rate <= 0:
        raise Conflict(
            "stop.gradients",
            f"The run is to stop after {stop.gradients} gradients, but the workers compute none. Stop by time instead.",
            got=stop.gradients,
        )
    all_down_s = faults.all_down_s(n).tolist()
    # The search doubles the time in which some worker is up, so that a long outage of all workers costs nothing.
    working_s = headroom * 1.1 * (stop.gradients + 6 * math.sqrt(stop.gradients) + 10) / rate
    before, progress_s = -1, 0.0
    while True:
        horizon_s = working_s
        for from_s, until_s in all_down_s:
            if from_s < horizon_s and until_s < math.inf:
                horizon_s += until_s - from_s
        try:
            taken, found = _before_failure(build, horizon_s, stop.gradients)
        except RoundIncomplete:
            working_s *= 2
            continue
        if taken >= stop.gradients:
            return found
        if taken > before:
            progress_s = working_s
        elif working_s > PATIENCE * (progress_s + faults.down_s):
            reason = f"no further one finishes within {horizon_s:.3g} s"
            if all_down_s and all_down_s[-1][0] < horizon_s < all_down_s[-1][1]:
                reason = f"all workers are permanently down from {all_down_s[-1][0]:g} s on"
            raise Conflict(
                "stop.gradients",
                f"The run is to stop after {stop.gradients} gradients, but only {taken} are computed, and {reason}. "
                "Stop after fewer gradients, or by time.",
                got=stop.gradients,
            )
        working_s, before = 2 * working_s, taken
