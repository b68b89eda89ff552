"""The properties of metrics that follow from their names, in particular whether lower or higher values are better.

This module is the only source of that information. It does not import JAX.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from decentral.errors import Conflict, InvalidInput, check_choice, suggest

_BETTER = {
    "below": r"(.+_)?(loss|perplexity)|suboptimality|squared_gradient_norm|consensus_distance"
    r"|(mean_)?distance_to_(weighted_)?optimum|.+_to_target",
    "above": r"(.+_)?(accuracy|psnr)|alignment_\d+",
}
_OF = r"(_workers|_worst|_stored)?"
DECIDING = ("suboptimality", "validation_loss", "loss", "validation_accuracy")
"""The default metrics for ranking runs, in order of preference. The first one that was recorded is used."""


def better_direction(metric: str) -> str | None:
    """Return ``"below"`` if lower values of a metric are better, and ``"above"`` if higher values are better.

    The result is None if the name does not determine the direction, as for a count or a user-defined score.
    """
    return next((side for side, names in _BETTER.items() if re.fullmatch(f"({names}){_OF}", metric)), None)


def require_direction(metric: str, given: str | None = None, name: str = "direction") -> str:
    """Return ``"below"`` if lower values of a metric are better, and ``"above"`` if higher values are.

    The user's choice takes precedence. Without one, the direction is inferred from the name of the metric.

    Args:
        metric: The name of the metric.
        given: The direction that the user has specified, or None.
        name: The argument or key that sets the direction, for error messages.

    Raises:
        InvalidInput: The given direction is invalid, or none is given and the name of the metric does not determine it.
    """
    if given is not None:
        return check_choice(name, given, ("above", "below"))
    known = better_direction(metric)
    if known is None:
        raise Conflict(
            name,
            f"The name of the metric {metric!r} does not show whether higher or lower values are better. "
            f"Set {name} to 'above' if higher is better, or to 'below' if lower is better.",
        )
    return known


def require_recorded(name: str, metric: str, recorded: Iterable[str]) -> str:
    """Check that a metric is among the recorded ones, and return its name.

    Args:
        name: The argument or key that selects the metric, for the error message.
        metric: The name of the metric.
        recorded: The names of all recorded metrics.

    Raises:
        InvalidInput: The metric is not recorded.
    """
    recorded = tuple(recorded)
    if metric not in recorded:
        raise InvalidInput(name, metric, "a recorded metric", suggest(str(metric), recorded))
    return metric
