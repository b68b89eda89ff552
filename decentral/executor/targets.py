"""The reference values against which metrics are computed, such as held-out samples and the optimum."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from decentral.cluster import Purpose, uniforms
from decentral.problem import Problem
from decentral.pytrees import PyTree
from decentral.trace.trace import Trace


class Targets(NamedTuple):
    """The held-out samples, the workers to evaluate, and the known optima."""

    validation: PyTree
    recorded: Any
    optimum: PyTree
    optimal_value: Any
    weighted_optimum: PyTree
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
    """Collect the reference values, and draw up to ``workers`` of each seed's ``models`` to evaluate.

    If relative gradient ``rates`` are given, they define the weighted optimum. ``per_problem`` is true if the
    seeds have different problems.
    """
    dtype = problems[0].dtype
    evaluated_models = []
    for replica in trace.replicas:
        # One uniform number per model, which depends only on the seed.
        draws = uniforms(replica.seed or 0, int(Purpose.RECORDED_WORKERS), (0, 0), 0, models)
        shuffled_models = np.argsort(draws)
        evaluated_models.append(np.sort(shuffled_models[:workers]))

    def stacked(items: Sequence[Any], per_seed: bool = per_problem, dtype: Any = dtype) -> Any:
        """Stack one pytree per seed, or take the first unless ``per_seed``. Any None gives None."""
        if any(item is None for item in items):
            return None
        cast = [jax.tree.map(lambda leaf: jnp.asarray(leaf, dtype), item) for item in items]
        return jax.tree.map(lambda *leaves: jnp.stack(leaves), *cast) if per_seed else cast[0]

    distinct_problems = problems if per_problem else problems[:1]
    weighted_optimum = None
    if rates is not None:
        # This is the minimizer of the objective in which each worker counts in proportion to its rate.
        optima = [
            problem.weighted_optimum(seed_rates) for problem, seed_rates in zip(problems, rates, strict=True)
        ]
        weighted_optimum = stacked(optima, per_seed=True)
    return Targets(
        validation=stacked([problem.device_validation for problem in distinct_problems], dtype=None),
        recorded=jnp.asarray(np.stack(evaluated_models)),
        optimum=stacked([problem.optimum for problem in distinct_problems]),
        optimal_value=stacked([problem.optimal_value for problem in distinct_problems]),
        weighted_optimum=weighted_optimum,
    )
