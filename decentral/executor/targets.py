"""The reference values against which metrics are computed, such as held-out samples and the optimum."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from decentral.cluster import Purpose, uniforms
from decentral.problem import Problem
from decentral.trace.trace import Trace


class Targets(NamedTuple):
    """The reference values that metrics need: held-out samples, the workers to evaluate, and the optima if they are known."""

    validation: Any
    recorded: Any
    optimum: Any
    optimal_value: Any
    weighted_optimum: Any
    members: Any = None

    def among(self, members: np.ndarray | None) -> Targets:
        """Restrict the metrics to the workers in the mask ``members``, of shape ``(seeds, workers)``.

        A worker that was to be evaluated individually but is down is replaced by one that is up, if there are enough.
        """
        if members is None:
            return self
        recorded = np.asarray(self.recorded)
        is_recorded = np.zeros_like(members)
        np.put_along_axis(is_recorded, recorded, True, axis=1)
        preferred = np.lexsort((~is_recorded, ~members))[:, : recorded.shape[1]]
        return self._replace(recorded=np.sort(preferred).astype(recorded.dtype), members=members)


def targets_of(
    problems: Sequence[Problem],
    trace: Trace,
    per_problem: bool,
    models: int,
    workers: int,
    rates: np.ndarray | None,
) -> Targets:
    """Collect the data that the metrics need besides the models, such as the optimum and the held-out samples.

    This function also draws the random subset of workers whose models are evaluated individually.

    Args:
        problems: The problem of each seed.
        trace: The events of the run. Only its seeds are used, to draw the subset.
        per_problem: Whether the seeds have different problems.
        models: The number of models per seed.
        workers: The largest number of workers in the subset.
        rates: Each worker's gradient rate relative to the mean, or None. If rates are given, the result also includes the optimum
            of the objective in which each worker's loss is weighted by its rate.
    """
    dtype = problems[0].dtype
    chosen = []
    for replica in trace.replicas:
        draws = uniforms(replica.seed or 0, int(Purpose.RECORDED_WORKERS), (0, 0), 0, models)
        chosen.append(np.sort(np.argsort(draws)[:workers]))

    def stacked(items: Sequence[Any], per_seed: bool = per_problem, dtype: Any = dtype) -> Any:
        """Convert a list with one pytree per seed to JAX arrays with a leading seed axis.

        If ``per_seed`` is false, only the first pytree is converted, without that axis. If any item is None, None is returned.
        """
        if any(item is None for item in items):
            return None
        cast = [jax.tree.map(lambda leaf: jnp.asarray(leaf, dtype), item) for item in items]
        return jax.tree.map(lambda *leaves: jnp.stack(leaves), *cast) if per_seed else cast[0]

    own = problems if per_problem else problems[:1]
    weighted = None
    if rates is not None:
        optima = [problem.weighted_optimum(of) for problem, of in zip(problems, rates, strict=True)]
        weighted = stacked(optima, per_seed=True)
    return Targets(
        stacked([problem.device_validation for problem in own], dtype=None),
        jnp.asarray(np.stack(chosen)),
        stacked([problem.optimum for problem in own]),
        stacked([problem.optimal_value for problem in own]),
        weighted,
    )
