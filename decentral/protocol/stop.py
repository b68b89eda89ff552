"""The conditions that stop a run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from numbers import Real

from decentral._internal.config.kinds import build_from_table
from decentral.cluster.limits import LONGEST_NS, MOST_EVENTS
from decentral.errors import InvalidInput, check_integer, check_number, checks_keywords


@checks_keywords
@dataclass(frozen=True)
class StopAtTime:
    """A stopping condition that ends the run after ``time_s`` simulated seconds.

    Args:
        time_s: The duration of the run in simulated seconds, above 0.
    """

    time_s: float

    def __post_init__(self) -> None:
        stop_s = check_number("stop.time_s", self.time_s, 0, LONGEST_NS / 1e9, above=True)
        object.__setattr__(self, "time_s", stop_s)


@checks_keywords
@dataclass(frozen=True)
class StopAtGradients:
    """Stop the run after a total number of gradients, counted over all workers.

    A synchronous run ends on a whole step, so it may compute a few more gradients. If the last one
    completes a round of local steps, the run also includes the communication at the end of that
    round. The details depend on the protocol:

    * In :class:`~decentral.Rounds`, and in :class:`~decentral.Federated` with a full quorum, all
      workers take the same number of local steps. DiLoCo with n workers and H local steps ends with
      an outer step if ``gradients / n``, rounded up, is a multiple of H. Otherwise it ends with
      local steps that were never synchronized. With crashes or ``round_s``, workers take unequal
      numbers of steps anyway, and the last round ends as soon as the count is reached.
    * :class:`~decentral.Federated` delivers the uploads of all workers that have finished their
      local steps, and the server's replies. No further gradient is completed meanwhile. Unfinished
      local steps never reach the server. If the server still waits for a minimum number of uploads
      (a quorum), it sends no reply.
    * ``AllReduce``, ``Overlapped`` and ``Server`` train a single global model, and count a gradient
      when it is applied to this model. One update may apply several gradients. The run ends with
      the first update that brings the count to at least ``gradients``.
    * Asynchronous gossip has no rounds, so the run ends with the last gradient.
    * :class:`~decentral.Pipeline` counts a batch when the last stage has computed its gradient.
      With flushes, all stages complete their last update. Without them, earlier stages do not
      finish the batches that are then in flight.

    The run does not wait for messages that a permanent network partition blocks. Some algorithms,
    such as Streaming DiLoCo, apply an average several local steps after they send their messages.
    The run does not wait for such a delayed average either.

    The same rules apply to runs that stop after a number of samples, epochs or tokens.

    Args:
        gradients: The number of gradients, at least 1. A float with an integer value, such as
            ``1e4``, is accepted.

    Raises:
        InvalidInput: ``gradients`` is not a positive integer, or exceeds the largest number of
            events in a run.

    Example:
        >>> import decentral
        >>> problem = decentral.problem.quadratic(n=4, d=3)
        >>> ring = decentral.topology.named("ring", n=4)
        >>> result = decentral.simulate(
        ...     problem, ring, decentral.Gossip(), stop=decentral.StopAtGradients(100)
        ... )
        >>> int(result.metrics["gradients"][0, -1])  # first seed, last evaluation
        100
    """

    gradients: int

    def __post_init__(self) -> None:
        count = self.gradients
        if isinstance(count, float) and count.is_integer():  # Accept 1e4.
            count = int(count)
        object.__setattr__(
            self, "gradients", check_integer("stop.gradients", count, 1, MOST_EVENTS)
        )


@checks_keywords
@dataclass(frozen=True)
class StopAtRounds:
    """Stop a synchronous run after a number of rounds, including their communication.

    It applies to :class:`~decentral.Rounds`, :class:`~decentral.AllReduce` and
    :class:`~decentral.Federated` with a full quorum. The rounds are converted to gradients, so all
    must have the same number of them. This excludes crashes and ``round_s``.

    Args:
        rounds: The number of rounds, at least 1.
    """

    rounds: int

    def __post_init__(self) -> None:
        object.__setattr__(self, "rounds", check_integer("stop.rounds", self.rounds))


@checks_keywords
@dataclass(frozen=True)
class StopAtSamples:
    """Stop the run once the workers together have processed a number of samples.

    The number of samples is converted to a number of gradients, and the run then ends as with
    :class:`StopAtGradients`. If the last gradient completes a round of local steps, the
    communication at the end of that round is included.

    Batches of unequal sizes need synchronous rounds in which all workers take part.

    Args:
        samples: The number of samples, above 0.
    """

    samples: float

    def __post_init__(self) -> None:
        object.__setattr__(self, "samples", check_number("stop.samples", self.samples, above=True))


@checks_keywords
@dataclass(frozen=True)
class StopAtEpochs:
    """Stop the run once the workers together have processed a number of epochs.

    An epoch is as many samples as all workers hold together, and ``epochs`` may be a fraction. In
    an asynchronous run, fast workers pass over their own data more often than slow ones.

    The number of epochs is converted to a number of gradients, and the run then ends as
    with :class:`StopAtGradients`. For batches of unequal sizes, see :class:`StopAtSamples`.

    Args:
        epochs: The number of passes over the data, above 0.
    """

    epochs: float

    def __post_init__(self) -> None:
        object.__setattr__(self, "epochs", check_number("stop.epochs", self.epochs, above=True))


@checks_keywords
@dataclass(frozen=True)
class StopAtTokens:
    """Stop the run once the workers together have processed a number of tokens.

    The number of tokens is converted to a number of gradients, and the run then ends as with
    :class:`StopAtGradients`. If the last gradient completes a round of local steps, the
    communication at the end of that round is included.

    Args:
        tokens: The number of tokens, above 0.
    """

    tokens: float

    def __post_init__(self) -> None:
        object.__setattr__(self, "tokens", check_number("stop.tokens", self.tokens, above=True))


@checks_keywords
@dataclass(frozen=True)
class StopAtBytes:
    """Stop the run as soon as the workers together have sent a number of bytes.

    Each seed ends at its own time. All events of that instant take place, so a synchronous run
    completes its communication.

    Args:
        bytes: The value that the metric ``bytes`` must reach, above 0.
    """

    bytes: float

    def __post_init__(self) -> None:
        object.__setattr__(self, "bytes", check_number("stop.bytes", self.bytes, above=True))


Stop = StopAtTime | StopAtGradients
"""The stopping conditions that a protocol receives: a simulated time or a number of gradients."""
Budget = StopAtSamples | StopAtEpochs | StopAtTokens
"""The stopping conditions that specify an amount of data.

They are converted to gradients once the problem is known.
"""
AnyStop = Stop | StopAtRounds | StopAtBytes | Budget
"""All stopping conditions that a user can specify."""


def as_stop(value: object) -> AnyStop:
    """Convert simulated seconds or the ``[stop]`` table of a spec to a stopping condition."""
    if isinstance(value, Real):
        return StopAtTime(value)  # type: ignore[arg-type]
    if isinstance(value, Mapping) and "kind" in value:
        return build_from_table("stop", value, STOPS, AnyStop)
    if not isinstance(value, AnyStop):
        classes = ", ".join(f"decentral.{cls.__name__}" for cls in STOPS.values())
        raise InvalidInput(
            "stop",
            value,
            "a number of simulated seconds, a dict such as {'kind': 'gradients', 'gradients': "
            f"100}}, or one of {classes}",
        )
    return value


def end_of(stop: AnyStop) -> float:
    """Return the number of seconds, gradients or other units at which a run stops."""
    (end,) = vars(stop).values()
    return end


def stop_of(fields: Mapping[str, float]) -> AnyStop:
    """Return the stopping condition that ``vars`` describes, such as ``{"time_s": 40.0}``."""
    (stop,) = (cls(*fields.values()) for cls in STOPS.values() if cls.__match_args__ == (*fields,))  # type: ignore[arg-type]
    return stop


def table_of_stop(stop: AnyStop) -> dict[str, str | float]:
    """Return the ``[stop]`` table of a spec."""
    kind = next(kind for kind, cls in STOPS.items() if isinstance(stop, cls))
    return {"kind": kind, **vars(stop)}


def with_end(stop: AnyStop, end: float) -> AnyStop:
    """Return a stopping condition in the same unit, with another end."""
    return type(stop)(end)  # type: ignore[arg-type]


STOPS = {
    "time": StopAtTime,
    "gradients": StopAtGradients,
    "rounds": StopAtRounds,
    "samples": StopAtSamples,
    "epochs": StopAtEpochs,
    "tokens": StopAtTokens,
    "bytes": StopAtBytes,
}
"""The classes of stopping conditions, by the value of ``stop.kind`` in a spec."""
