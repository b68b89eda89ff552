"""A state that became NaN or infinite: whose, and between which records."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import jax
import numpy as np

from decentral.errors import RunFailed
from decentral.experiment.devices import fetched
from decentral.experiment.result import Result
from decentral.topology.nodes import worker_name

if TYPE_CHECKING:
    from decentral.experiment.simulation import Simulation


class Diverged(RunFailed):
    """A state became NaN or infinite.

    Attributes:
        event, time_s: how many events were done, and the simulated time, when it was found: at the first record after it.
        worker, seed: whose state, in which replica; the first one's where there are several.
        result: everything recorded before.
    """

    def __init__(
        self, message: str, event: int, time_s: float, worker: int, seed: int | None, result: Result
    ) -> None:
        super().__init__(message)
        self.event, self.time_s, self.worker, self.seed, self.result = event, time_s, worker, seed, result


def diverged(run: Simulation) -> Diverged:
    """The error for a run in which some replica is bad, at the record that is due or at the end."""
    sizes = magnitude(run.held())
    model = int(np.argmax(np.where(np.repeat(run.bad, run.models), sizes, -1.0)))
    replica, worker = run.trace.replicas[model // run.models], model % run.models
    # A state that is finite still may be too large for its loss, a sum of squares.
    what = "too large for a finite loss" if np.isfinite(sizes[model]) else "NaN or infinite"
    records = len(run.recorded)
    since_s = run.times_s[model // run.models, records - 1] if records else 0.0
    at_end = records == len(run.events)
    time_s = float(replica.horizon_s if at_end else run.times_s[model // run.models, records])
    whose = {
        "worker": worker_name(replica.labels, worker),
        "server": "the server",
        "stage": f"pipeline {worker}",
    }[run.holder]
    smaller = "a smaller step size (optimizer.learning_rate"
    if getattr(getattr(run.algorithms[0], "optimizer", None), "kind", None) == "learned":
        smaller = "a smaller step (optimizer.step_multiplier; epsilons of 0 make NaN of zero gradients"
    more = {
        "worker": "), or more frequent exchanges",
        "server": ")",
        "stage": "), or a larger algorithm.accumulate",
    }[run.holder]
    return Diverged(
        f"{run.name}: the state of {whose} (seed {replica.seed}) became {what} between {since_s:.6g} and {time_s:.6g} s. "
        f"Try {smaller}{more}.",
        len(run.trace) if at_end else int(run.events[records]),
        time_s,
        worker,
        replica.seed,
        run.result(),
    )


def magnitude(states) -> np.ndarray:
    """``(models,)``: the largest number of each model's state, without its sign; infinite where one is not finite."""
    leaves = [leaf for leaf in jax.tree.leaves(fetched(states)) if np.issubdtype(leaf.dtype, np.inexact)]
    largest = [np.abs(leaf).max(tuple(range(1, leaf.ndim)), initial=0) for leaf in leaves]
    return np.nan_to_num(np.max(largest, axis=0), nan=math.inf, posinf=math.inf)


def finite(states) -> np.ndarray:
    """Bool ``(models,)``: every number of the model's state is finite."""
    return np.isfinite(magnitude(states))
