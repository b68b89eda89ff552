"""The interface through which a protocol reads the states of workers, so that its timing can depend on their values.

A run is first simulated without an observer. If the protocol asks for a value, :class:`ObserverRequired` ends that attempt,
and ``decentral.simulation`` repeats it with an observer. A protocol therefore does not have to declare that it observes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import numpy as np

from decentral.errors import ProtocolError
from decentral.trace.trace import Trace


class ObserverRequired(ProtocolError):
    """A protocol has read a worker's state while only the timing is simulated."""

    def __init__(self, protocol: str) -> None:
        super().__init__(
            f"{protocol}: the timing of this run depends on the workers' states, so its events cannot be generated without "
            "a problem and an algorithm. Call decentral.simulate, and read result.trace."
        )


class EndOfEvents(BaseException):
    """The signal that tells a protocol to stop generating events, because training has diverged or the run is complete.

    It is not an ``Exception``, so that a handler which catches errors does not swallow it.
    """


class Observer(Protocol):
    """An executor that runs the algorithm on one seed's events while a protocol generates them.

    Each query first executes ``events``, those since the previous query. After :class:`EndOfEvents`,
    the protocol must yield the events that it has generated, and stop.
    """

    def begin(self, empty: Trace) -> None:
        """Reset to time 0. The trace ``empty`` declares the run's ops and banks."""
        ...

    def observe(self, events: Trace, time_s: float, worker: int, function: Callable, arguments: tuple) -> Any:
        """Return ``function(view, *arguments)`` for a worker, as Python numbers and lists."""
        ...

    def take_snapshot(self, events: Trace, time_s: float, worker: int) -> None:
        """Store a copy of a worker's parameters."""
        ...

    def will_send(self, events: Trace, time_s: float) -> np.ndarray:
        """Return whether each worker sends its next message, shape ``(n,)``."""
        ...
