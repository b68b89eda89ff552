"""The display names of metrics, and whether lower or higher values are better.

This module does not import JAX.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Literal, get_args

from decentral._internal.escaping import map_parts
from decentral.errors import Conflict, InvalidInput, check_choice, suggest

Direction = Literal["above", "below"]
DIRECTIONS = get_args(Direction)
_BETTER: dict[Direction, str] = {
    "below": r"(.+_)?(loss|perplexity)|suboptimality|squared_gradient_norm|consensus_distance"
    r"|(mean_)?distance_to_(weighted_)?optimum|.+_to_target",
    "above": r"(.+_)?(accuracy|psnr)|alignment_\d+",
}
_SUFFIX = r"(_workers|_worst|_stored)?"
_NEEDS_DATA = "loss|suboptimality|(train|validation|test)_.+"
HELD_OUT = ("validation_", "test_")
"""The prefixes of the metrics on held-out sets."""
DECIDING = ("suboptimality", "validation_loss", "loss", "validation_accuracy")
"""The default metrics for ranking runs, in order of preference.

The first one that was recorded is used.
"""

REPORTED = ("suboptimality", "test_loss", *DECIDING[1:])
"""The same for reporting a run, which prefers the data that chose no setting."""

_NAMES = {
    "time_s": "simulated time",
    "last_average_s": "time of the last average",
    "last_average_gradients": "gradients up to the last average",
    "batch_loss": "mini-batch loss",
    "batch_gradient_norm": "mini-batch gradient norm",
    "distance_to_optimum": "squared distance to the optimum",
    "distance_to_weighted_optimum": "squared distance to the weighted optimum",
    "mean_distance_to_optimum": "squared distance of the mean to the optimum",
    "mean_distance_to_weighted_optimum": "squared distance of the mean to the weighted optimum",
    "mixing_steps": "communication rounds",
}
"""The display names that do not follow from a metric's key."""
FORMULAS = {
    "loss": r"$f(\bar{x})$",
    "loss_workers": "mean of $f(x_i)$",
    "loss_worst": "max of $f(x_i)$",
    "suboptimality": r"$f(\bar{x}) - f(x^{*})$",
    "squared_gradient_norm": r"$\|\nabla f(\bar{x})\|^2$",
    "distance_to_optimum": r"mean of $\|x_i - x^{*}\|^2$",
    "consensus_distance": r"mean of $\|x_i - \bar{x}\|^2$",
    "consensus_distance_stored": r"mean of $\|x_i - \bar{x}\|^2$",
}
"""The axis labels of the panels that have the metric's name as their title."""


def metric_name(metric: str, sampled_workers: int | None = None) -> str:
    """Return the name of a metric in tables and plots, such as "loss of the worst worker".

    ``sampled_workers`` is the number of workers that were evaluated, if not all of them were.
    """
    base, _, suffix = metric.rpartition("_")
    # Only the metrics that need data are limited to a sample.
    count = sampled_workers if re.fullmatch(_NEEDS_DATA, base) else None
    if base and suffix == "workers":
        name = metric_name(base)
        return f"mean {name} of {count} sampled workers" if count else f"workers' {name}"
    if base and suffix == "worst":
        worst = f"worst of {count} sampled workers" if count else "worst worker"
        return f"{metric_name(base)} of the {worst}"
    if base and suffix == "stored":
        return f"{metric_name(base)} as stored"
    words = map_parts(re.sub("^train_", "training_", metric), lambda part: part.replace("_", " "))
    return _NAMES.get(metric, words)


def is_of_workers(metric: str) -> bool:
    """Return whether a metric summarizes the workers' own values, as ``loss_worst`` does."""
    return metric.endswith(("_workers", "_worst"))


def is_of_model(metric: str) -> bool:
    """Return whether a metric depends only on the average or global model."""
    names = f"{_NEEDS_DATA}|squared_gradient_norm|(mean_)?distance_to_.+"
    return re.fullmatch(names, metric) is not None and not is_of_workers(metric)


def is_own_score(metric: str) -> bool:
    """Return whether a metric is a held-out score of the mean model that the user has named."""
    built_in = r"(loss|perplexity|accuracy|load_expert_\d+)$"
    return bool(re.match(f"(validation|test)_(?!{built_in})", metric)) and not is_of_workers(metric)


def is_percentage(metric: str) -> bool:
    """Return whether tables and plots show a metric in percent."""
    return re.fullmatch(f"(.+_)?accuracy{_SUFFIX}", metric) is not None


def target_name(metric: str, level: float, name: str | None = None) -> str:
    """Return the name of a target, such as "loss 0.1" or "90% test accuracy".

    ``name`` replaces the metric's own name.
    """
    name = name or metric_name(metric)
    if is_percentage(metric):
        return f"{100 * level:.4g}% {name}"
    return f"{name} {level:.4g}"


def criterion_name(metric: str, target: float | None) -> str:
    """Return what tuning optimizes, such as "final loss" or "time to loss 0.1"."""
    if target is None:
        return f"final {metric_name(metric)}"
    return f"time to {target_name(metric, target)}"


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
