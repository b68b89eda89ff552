"""The warnings of the package, and the functions that issue and collect them."""

from __future__ import annotations

import contextlib
import inspect
import re
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any

Needs = Mapping[str, tuple[str, Callable[[Any, Any], Any]]]
"""The type of ``needs``, which lists the settings that have an effect only under a condition.

It maps the name of a setting to a pair. The first item is the reason that the warning gives if the
setting has no effect. The second is a predicate ``needed(self, environment)`` that is true if the
setting is used. A protocol can also list the cluster settings that it ignores, under
their dotted keys.
"""


class RunWarning(UserWarning):
    """A warning that a run's results may be poor or misleading, or that the run is needlessly slow.

    For example, the run diverged, the workers communicated much less than assumed, the
    communication links were overloaded, or evaluating the metrics took most of the time.

    If it concerns a run, the message is also kept in :attr:`decentral.Result.warnings`.
    """


class DivergenceWarning(RunWarning):
    """A warning that a run's error grew by orders of magnitude, although it stayed finite."""


class RestartWarning(RunWarning):
    """A warning that an extended run cannot continue from its final state.

    The longer run is computed from the beginning instead. This takes more time, but the
    result is correct.
    """


class GridEdgeWarning(RunWarning):
    """A warning that the best value of a tuned setting is the smallest or largest one tried."""


WARNING_KINDS: dict[str, type[UserWarning]] = {
    "divergence": DivergenceWarning,
    "grid_edge": GridEdgeWarning,
    "restart": RestartWarning,
    "run": RunWarning,
}
"""The names under which a manifest stores the classes of warnings.

Subclasses come before their bases.
"""


_collected: ContextVar[list[UserWarning] | None] = ContextVar("collected_warnings", default=None)


def warn(finding: str | UserWarning) -> None:
    """Issue a warning that points to the user's line of code.

    It is the only function of the package that issues warnings.

    Call it in your own algorithm, protocol or problem instead of ``warnings.warn``. While a run is
    being set up, the message then also reaches :attr:`decentral.Result.warnings`.

    Args:
        finding: The warning, or the message of a :class:`RunWarning`.
    """
    warning = RunWarning(finding) if isinstance(finding, str) else finding
    collected = _collected.get()
    if collected is not None:
        collected.append(warning)
        return
    level = 1
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] in (
        "decentral",
        "contextlib",
    ):
        frame = frame.f_back
        level += 1
    warnings.warn(warning, stacklevel=level)


@contextlib.contextmanager
def collected_warnings() -> Iterator[list[UserWarning]]:
    """Hold back the warnings of :func:`warn` in a list.

    If the block fails, issue them, since they may explain the error.
    """
    collected: list[UserWarning] = []
    unexplained = collected
    token = _collected.set(collected)
    try:
        yield collected
        unexplained = []
    finally:
        _collected.reset(token)
        for warning in unexplained:
            warn(warning)


def warning_kind(category: type[Warning]) -> str:
    """Return the name under which a manifest stores a class of warnings."""
    return next(
        (kind for kind, known in WARNING_KINDS.items() if issubclass(category, known)), "other"
    )


def without_numbers(message: str) -> str:
    """Remove the numbers from a message, so that near-duplicate warnings become equal."""
    return re.sub(r"\d+(\.\d+)?(e[+-]?\d+)?", "", message)


def renamed_warnings(info: Mapping[str, Any], old: str, new: str) -> dict[str, list[str]]:
    """Return the entry ``warnings`` of a result that gets a new name, or ``{}`` if it stays."""
    prefix = f"{old}: "
    texts = [
        f"{new}: {text.removeprefix(prefix)}" if text.startswith(prefix) else text
        for text in info.get("warnings", ())
    ]
    return {"warnings": texts} if texts and new != old else {}
