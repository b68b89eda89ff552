"""Detection of divergence, which is an error if a state is not finite and else a warning."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from decentral._internal import ties
from decentral._internal.pytrees import PyTree
from decentral.algorithm import DADAO, Algorithm
from decentral.algorithm.base import optimizers_of, settings_of
from decentral.cluster import Cluster
from decentral.errors import RunFailed
from decentral.executor.base import RunLayout
from decentral.protocol import Environment
from decentral.results.result import Result

GROWTH = 1e3
"""The factor by which an error must grow for its run to count as diverged."""
HUGE = 1e7
"""The error that counts as divergence if the initial error is too small to compare with."""
_NEAR_ZERO = 1e-2
"""The smallest initial error that serves as a reference for detecting divergence.

A smaller one may come from a start near the optimum, far below the noise floor.
"""
_TOLERATED_INCREASE = {"distance_to_optimum": 1.0, "loss": 0.25, "validation_loss": 0.25}
"""The relative increase of each metric at which a run counts as clearly worse than at its start."""


class Diverged(RunFailed):
    """The error that ends a run in which a state became NaN or infinite.

    Attributes:
        event: The number of events that had been executed when the divergence was detected. States
            are checked whenever metrics are recorded, so the divergence itself may have
            happened earlier.
        time_s: The simulated time of the detection, in seconds.
        worker: The index of the worker whose state became NaN or infinite, or the first of several.
            If all states are finite and only a metric is not, it is the worker with
            the largest state.
        seed: The seed in which that worker diverged.
        result: The result with the metrics that were recorded earlier. Pickling keeps its metrics
            and summary values, but not its states or its problem.
    """

    def __init__(
        self, message: str, event: int, time_s: float, worker: int, seed: int | None, result: Result
    ) -> None:
        super().__init__(message)
        self.event = event
        self.time_s = time_s
        self.worker = worker
        self.seed = seed
        self.result = result

    def __getstate__(self) -> dict[str, Any]:
        # The session holds the problem, whose functions are often closures and cannot be pickled.
        return super().__getstate__() | {"result": dataclasses.replace(self.result, session=None)}


def remedy(layout: RunLayout, seed_index: int) -> str:
    """Return sentences that name the likely cause of a seed's divergence and what to change."""
    algorithm = layout.setup.algorithms[seed_index]
    environment = layout.setup.environments[seed_index]
    advice = _remedy_of_steps(algorithm, environment, layout.holders.kind)
    context = layout.context
    scales = context.gradient_scale if context.step_scale is None else context.step_scale
    if algorithm.rescale == "none" or scales is None:
        return advice
    factors = np.reshape(scales, (layout.n_seeds, -1))[seed_index]
    return (
        f"Under rescale, the steps of the slowest worker ({ties.argmax(factors)}) were multiplied "
        f"by {factors.max():.3g}. {advice}"
    )


def _remedy_of_steps(algorithm: Algorithm, environment: Environment | None, holder: str) -> str:
    settings = settings_of(algorithm)
    changes = [_smaller_steps(algorithm, environment)]
    if settings.get("outer_optimizer") is not None:
        changes.append("a smaller outer_optimizer.learning_rate")
    elif "outer_learning_rate" in settings:
        changes.append("a smaller outer_learning_rate")
    elif holder == "stage":
        changes.append("a larger algorithm.accumulate")
    elif "alpha_tilde" in settings and "optimizer" in settings:
        changes.append("less momentum (a smaller alpha_tilde)")
    if settings.get("compressor") is not None:
        changes.append("a more accurate compressor")
    if isinstance(algorithm, DADAO) and not algorithm.warm_start:
        changes.append("warm_start=True")
    advice = ", or ".join(changes)
    if environment is None or environment.cluster is None:
        return f"The steps are probably too large. Try {advice}."
    # step_sizes="cluster" corrects only for the delays of exchanges that overlap.
    if algorithm.step_sizes == "paper" and environment.exchanges_overlap:
        return (
            'The likely cause is step_sizes="paper", which assumes that gradients and messages '
            'take no time. Use step_sizes="cluster", which accounts for delays. '
            f"Otherwise try {advice}."
        )
    if environment.cluster == Cluster():
        # The default cluster has no link delays or faults to blame.
        return f"The steps are probably too large. Try {advice}."
    if environment.exchanges_overlap is False and not environment.rates_are_known:
        return (
            "If ctx.exchange gets overlap=True, remove it, because overlapping exchanges can "
            f"overshoot. Otherwise try {advice}."
        )
    causes = "delays and faults" if environment.cluster.has_faults else "delays"
    return (
        f"The steps are probably too large for this problem, or for the {causes} of this "
        f"cluster. Try {advice}."
    )


def _smaller_steps(algorithm: Algorithm, environment: Environment | None) -> str:
    """Return a phrase that names the setting which makes an algorithm's steps smaller."""
    optimizer = optimizers_of(algorithm).get("optimizer")
    if optimizer is not None and optimizer.kind == "learned":
        return (
            "a smaller step (optimizer.step_multiplier; an epsilon of 0 also turns zero "
            "gradients into NaN)"
        )
    if optimizer is not None:
        return "a smaller step size (optimizer.learning_rate)"
    if (
        "time_unit" in settings_of(algorithm)
        and environment is not None
        and environment.exchanges_overlap
    ):
        return "a larger algorithm.time_unit"
    return f"smaller step sizes (the arguments of {type(algorithm).__name__})"


class Growth(NamedTuple):
    """A quantity that grew during the run of one seed."""

    quantity: str
    initial: float
    final: float


def growth(
    curves: Mapping[str, np.ndarray], progress: np.ndarray, rounding: float
) -> Growth | None:
    """Return the first error metric of one seed that ended ``GROWTH`` times above its early values.

    ``progress`` is each point's share of the run's duration, and ``rounding`` the machine epsilon.
    """
    is_early = progress <= 0.25
    # An error that starts at zero needs time to reach its normal level, so the first quarter of the
    # run is a reference only if its second half has an evaluation.
    has_early_level = progress[is_early].max(initial=0.0) >= 0.125
    for name in error_metrics(curves) or curves.keys() & {"consensus_distance"}:
        values = curves[name]
        initial = abs(values[0])
        final = values[-1]
        early_level = np.abs(values[is_early]).max(initial=0.0)
        if name == "consensus_distance":
            # It legitimately rises by any factor between two synchronizations, or
            # during a partition.
            early_level = max(early_level, 1.0)
        # The first test compares with the largest magnitude in the first quarter of the run. It
        # does not depend on units, and is not triggered by an error that settles at a noise floor
        # or drifts slowly.
        kept_growing = has_early_level and early_level > rounding and final > GROWTH * early_level
        # The second test compares with the initial value, or with HUGE if that value is nearly
        # zero. It catches an error that exploded early, and works in a run with few evaluations.
        limit = GROWTH * max(initial, 1.0) if initial >= _NEAR_ZERO else HUGE
        if kept_growing or final > limit:
            return Growth(name, float(values[0]), float(final))
    return None


def worsening(curves: Mapping[str, np.ndarray], optimum: PyTree) -> Growth | None:
    """Return the main error metric of a seed if it clearly grew, and otherwise None."""
    name = next((name for name in _TOLERATED_INCREASE if name in curves), None)
    if name is None:
        return None
    initial = float(curves[name][0])
    final = float(curves[name][-1])
    # Any noise moves a run away from a start at the solution. That matters only if the error is
    # large for this problem.
    noise_floor = -math.inf
    if abs(initial) < _NEAR_ZERO:
        squared_norm = sum(float(np.square(leaf).sum()) for leaf in jax.tree.leaves(optimum))
        # The optimum may be zero or unknown.
        noise_floor = min(1.0, _NEAR_ZERO * squared_norm) or 1.0
    if final > max(initial + _TOLERATED_INCREASE[name] * abs(initial), noise_floor):
        return Growth(name, initial, final)
    return None


def error_metrics(metrics: Mapping[str, np.ndarray]) -> list[str]:
    """Return the names of the recorded metrics that measure how far a run is from a solution."""
    if "distance_to_optimum" in metrics:
        return ["distance_to_optimum"]
    return [name for name in ("loss", "loss_workers", "validation_loss") if name in metrics]
