"""The titles of metrics, and whether lower or higher values are better.

This module does not import JAX.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Literal, get_args

from decentral.errors import Conflict, InvalidInput, check_choice, suggest

Direction = Literal["above", "below"]
DIRECTIONS = get_args(Direction)
_BETTER: dict[Direction, str] = {
    "below": r"(.+_)?(loss|perplexity)|suboptimality|squared_gradient_norm|consensus_distance"
    r"|(mean_)?distance_to_(weighted_)?optimum|.+_to_target",
    "above": r"(.+_)?(accuracy|psnr)|alignment_\d+",
}
_SUFFIX = r"(_workers|_worst|_stored)?"
DECIDING = ("suboptimality", "validation_loss", "loss", "validation_accuracy")
"""The default metrics for ranking runs, in order of preference.

The first one that was recorded is used.
"""

METRICS = {
    "validation_loss": ("Validation loss of the averaged model", "loss"),
    "validation_perplexity": ("Validation perplexity", "perplexity"),
    "validation_accuracy": ("Validation accuracy", "accuracy"),
    "train_perplexity": ("Training perplexity", "perplexity"),
    "batch_loss": ("Mini-batch loss of the workers", "loss"),
    "batch_gradient_norm": ("Mini-batch gradient norm", "norm"),
    "loss": ("Loss of the averaged model", r"$f(\bar{x})$"),
    "loss_workers": ("Loss of the workers", "mean of $f(x_i)$"),
    "loss_worst": ("Loss of the worst worker", "max of $f(x_i)$"),
    "suboptimality": ("Suboptimality of the averaged model", r"$f(\bar{x}) - f(x^{*})$"),
    "squared_gradient_norm": ("Gradient of the averaged model", r"$\|\nabla f(\bar{x})\|^2$"),
    "distance_to_optimum": ("Distance to the optimum", r"mean of $\|x_i - x^{*}\|^2$"),
    "consensus_distance": ("Consensus distance", r"mean of $\|x_i - \bar{x}\|^2$"),
    "consensus_distance_stored": (
        "Consensus distance, as stored",
        r"mean of $\|x_i - \bar{x}\|^2$",
    ),
    "train_accuracy": ("Training accuracy", "accuracy"),
    "validation_accuracy_workers": ("Validation accuracy of the workers", "mean accuracy"),
    "validation_accuracy_worst": ("Validation accuracy of the worst worker", "lowest accuracy"),
}
"""The panel title and the axis label of each metric. Any other metric has its key as its title."""


def better_direction(metric: str) -> Direction | None:
    """Return whether ``"below"`` or ``"above"`` is better, or None if the name does not tell."""
    for direction, names in _BETTER.items():
        if re.fullmatch(f"({names}){_SUFFIX}", metric):
            return direction
    return None


def require_direction(metric: str, given: str | None = None, name: str = "direction") -> Direction:
    """Return the direction that the user gave under the key ``name``, or else infer it."""
    if given is not None:
        return check_choice(name, given, DIRECTIONS)
    direction = better_direction(metric)
    if direction is None:
        raise Conflict(
            name,
            f"The name of the metric {metric!r} does not show whether higher or lower values are "
            f"better. Set {name} to 'above' if higher is better, or to 'below' if lower is better.",
        )
    return direction


def require_recorded(name: str, metric: str, recorded: Iterable[str]) -> str:
    """Check that the metric selected by the key ``name`` is recorded, and return it."""
    recorded = tuple(recorded)
    if isinstance(metric, list | tuple):
        raise InvalidInput(name, metric, "one metric", "Make one call for each.")
    if metric not in recorded:
        raise InvalidInput(name, metric, "a recorded metric", suggest(str(metric), recorded))
    return metric
