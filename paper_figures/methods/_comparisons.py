"""Comparisons of two tuned methods that are robust to fluctuations of the loss and to the edges of a tuning grid."""

from __future__ import annotations

import numpy as np

from decentral.analysis.statistics import Paired, paired, time_to_target
from decentral.results.result import RunFolder
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import final

FLAT = 0.01
"""The relative gain in loss below which a step to the edge of a tuning grid counts as no gain."""


def undertuned(run: RunFolder, name: str) -> list[str]:
    """Return the hyperparameters of a method that might be noticeably better outside their grid.

    A best value on the edge does not count if it is zero, which cannot be lowered, or if a trial with another
    value of that hyperparameter is within :data:`FLAT` of the best loss.
    """
    entry = run.tuning["algorithms"].get(name)
    if entry is None:
        return []
    trials = [trial for trial in entry["trials"] if trial["score"] is not None]

    def gain(key: str) -> float:
        others = [trial["score"] for trial in trials if trial["values"][key] != entry["chosen"][key]]
        return min(others, default=np.inf) / min((trial["score"] for trial in trials), default=1.0) - 1

    return [key for key in entry["edges"] if entry["chosen"][key] != 0 and gain(key) > FLAT]


def settled(x: np.ndarray, loss: np.ndarray, level: np.ndarray) -> np.ndarray:
    """Return the ``x`` of the first record from which the loss stays at or below a level.

    Momentum can swing the loss below a level long before training gets there, so the first crossing would mislead.

    Args:
        x: Time or another count at each evaluation, ``(seeds, evaluations)``.
        loss: The loss at each evaluation, ``(seeds, evaluations)``.
        level: The level for each seed, ``(seeds,)``.

    Returns:
        An array ``(seeds,)``, which is infinite where the last loss is above the level.
    """
    stays = np.logical_and.accumulate((loss <= level[:, None])[:, ::-1], axis=1)[:, ::-1]
    return np.where(stays, x, np.inf).min(axis=1)


def speedup(run: RunFolder, name: str, baseline: str, axis: str) -> Paired:
    """Return how many times more of ``axis`` the baseline needs than the method to reach the same loss.

    If the methods were tuned for a target loss, this is the loss to reach. Otherwise the loss must stay below a common level,
    which on each seed is the largest loss that either method has in the last tenth of its records.
    """
    losses = {one: run.metric(one, "loss") for one in (baseline, name)}
    if (target := run.tuning["target"]) is not None:
        return paired(*(time_to_target(run.metric(one, axis), loss, target) for one, loss in losses.items()))
    level = np.max([loss[:, -max(1, loss.shape[1] // 10) :].max(axis=1) for loss in losses.values()], axis=0)
    return paired(*(settled(run.metric(one, axis), loss, level) for one, loss in losses.items()))


def compare(
    checked: Claims,
    id: str,
    run: RunFolder,
    name: str,
    baseline: str,
    *,
    at_most: float = 1.0,
    axis: str = "",
    **own,
) -> None:
    """Check that a method is as good as a baseline, and add that statement to ``checked``.

    Better tuning of the method could only rescue a failed statement, and better tuning of the baseline could only overturn
    one that holds. The statement is therefore undecided if the side that lost is :func:`undertuned`.

    Args:
        checked: The list to which the statement is added.
        id: The label of the statement.
        run: A run with both methods.
        name: The method.
        baseline: The method that it is compared with.
        at_most: The largest accepted ratio of the final losses.
        axis: If it is given, the :func:`speedup` on this axis must be at least 1, and ``at_most`` is not used.
        own: Further attributes of the claim, including its ``statement``.
    """
    if axis:
        pair, accepted = speedup(run, name, baseline, axis), (1.0, None)
        won = (pair.ratio or 0.0) >= 1
    else:
        pair, accepted = paired(*(final(run, one, "loss") for one in (name, baseline))), (None, at_most)
        won = (pair.ratio or np.inf) <= at_most
    loser = baseline if won else name
    keys = undertuned(run, loser)
    undecided = f"the best {' and '.join(keys)} of {loser} is on the edge of its grid" if keys else ""
    checked.check(id, accepted=accepted, measured=pair, undecided=undecided, **own)
