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
_SUFFIX = r"(_workers|_worst|_stored)?"
DECIDING = ("suboptimality", "validation_loss", "loss", "validation_accuracy")
"""The default metrics for ranking runs, in order of preference. The first one that was recorded is used."""


def better_direction(metric: str) -> str | None:
    """Return whether ``"below"`` or ``"above"`` is better, or None if the name does not tell."""
    for direction, names in _BETTER.items():
        if re.fullmatch(f"({names}){_SUFFIX}", metric):
            return direction
    return None


def require_direction(metric: str, given: str | None = None, name: str = "direction") -> str:
    """Return the direction that the user gave under the key ``name``, or else infer it."""
    if given is not None:
        return check_choice(name, given, ("above", "below"))
    direction = better_direction(metric)
    if direction is None:
        raise Conflict(
            name,
            f"The name of the metric {metric!r} does not show whether higher or lower values are better. "
            f"Set {name} to 'above' if higher is better, or to 'below' if lower is better.",
        )
    return direction


def require_recorded(name: str, metric: str, recorded: Iterable[str]) -> str:
    """Check that the metric selected by the key ``name`` is recorded, and return it."""
    recorded = tuple(recorded)
    if metric not in recorded:
        raise InvalidInput(name, metric, "a recorded metric", suggest(str(metric), recorded))
    return metric
