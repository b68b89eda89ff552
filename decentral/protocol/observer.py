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
    """The error raised if a protocol reads a worker's state (such as its parameters) while only the timing is simulated.

    States exist only if the events are generated together with a problem and an algorithm.
    """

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
    """The interface through which a protocol queries the workers' states, so that its timing can depend on them.

    An observer runs the algorithm on the events of one seed while the protocol generates them. With each query, the protocol
    passes the events since its previous query and the current time in seconds. If the observer needs no further events, it raises
    :class:`EndOfEvents`. The protocol must then yield the events that it has generated, and stop.
    """

    def begin(self, empty: Trace) -> None:
        """Reset the observer to time 0, before a protocol generates the events of a run from the start.

        ``empty`` is a trace without events, which declares the run's event types and state arrays.
        """
        ...

    def observe(self, events: Trace, time_s: float, worker: int, function: Callable, arguments: tuple) -> Any:
        """Evaluate ``function(view, *arguments)``, where ``view`` holds the current state of ``worker``.

        The workers' states are first brought up to date by executing ``events``, the events since the previous query. The
        function's result is returned as Python numbers and lists. This implements :meth:`decentral.protocol.Context.observe`.
        """
        ...

    def take_snapshot(self, events: Trace, time_s: float, worker: int) -> None:
        """Store a copy of a worker's parameters, so that later queries can measure how far they have moved.

        The workers' states are first brought up to date by executing ``events``, the events since the previous query.
        """
        ...

    def will_send(self, events: Trace, time_s: float) -> np.ndarray:
        """Return whether each worker sends its next message or skips it.

        The workers' states are first brought up to date by executing ``events``, the events since the previous query. The
        algorithm's method ``will_send`` then decides from these states. The result is a boolean array of shape ``(n,)``.
        """
        ...
