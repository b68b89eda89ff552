"""Lower bounds on the squared gradient norm that a cluster can reach in a given time, used by ``bounds.py``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import jax
import numpy as np
from matplotlib.axes import Axes

from decentral.errors import InvalidInput
from decentral.plotting.style import INK
from decentral.problem import Problem
from decentral.problem.measure import gradient_noise, heterogeneity
from decentral.protocol import Environment
from decentral.results.result import RunFolder
from decentral.runner.batch import precision
from decentral.simulation.environment import environment_of
from decentral.spec.spec import load_spec
from decentral.timing import Cluster, Faults
from decentral.timing.bounds import batch_times, link_seconds

BATCHES = np.geomspace(1e-9, 1e15, 2401)
"""Variance over squared norm, where bounds are computed: 2 % apart."""
BOUNDS = {
    "bound_worst_case": ("any method, hardest function", ":"),
    "bound_synchronous": ("synchronous methods, noise alone", "--"),
    "bound_any": ("any method, noise alone", "-"),
}
"""Lower bounds of the squared norm of the gradient -> their words and lines."""
BOUNDS_NOTE = (
    "Lower bounds after arXiv:2405.16218, for whole vectors along the graph's edges (servers and all-reduces have other links "
    "too). Their constants are unknown, drawn as 1. Easy functions go below that of the hardest. Between the other two lies what "
    "asynchrony can gain on this cluster."
)


class Bounds(NamedTuple):
    """Squared norms of the gradient, falling, and the seconds of one batch that is as exact: of any method, and synchronous."""

    levels: np.ndarray
    any_s: np.ndarray
    synchronous_s: np.ndarray
    smoothness: float

    def at(self, time_s: np.ndarray, gap: float) -> dict[str, np.ndarray]:
        r"""The squared norm :math:`\epsilon` that can be reached by these times, with unknown constants taken as 1.

        * ``bound_worst_case``: :math:`L \Delta / \epsilon` batches of :math:`\sigma^2 / \epsilon` gradients, which any method
          needs on the hardest smooth function (arXiv:2405.16218, theorems 1 and 7, without the factor log n). Convex
          problems are easier, and go below it.
        * ``bound_any``: one such batch, which the noise asks for even of a quadratic (derived).
        * ``bound_synchronous``: the same where all workers take equally many gradients.

        Args:
            time_s: ``(records,)``.
            gap: :math:`\Delta`, suboptimality at the start; no bound is above :math:`2 L \Delta`, where a run starts at most.
        """
        steps = np.maximum(self.smoothness * gap / self.levels, 1)
        needs_s = {"worst_case": steps * self.any_s, "any": self.any_s, "synchronous": self.synchronous_s}
        levels = np.minimum(np.append(np.inf, self.levels), 2 * self.smoothness * gap)
        return {
            f"bound_{name}": levels[np.searchsorted(seconds, time_s, "right")]
            for name, seconds in needs_s.items()
        }


def check_setting(problem: Problem, environment: Environment) -> None:
    """Raise an :class:`InvalidInput` where the theorems say nothing of a run."""
    if problem.L is None or problem.optimum is None:
        why = f"Smoothness and optimum of {problem.name} are not known; those of convex problems are."
    elif not problem.is_stochastic:
        why = "They are about gradients with noise: give problem.batch_size or problem.noise."
    elif environment.cluster is not None and environment.cluster.faults != Faults():
        why = "They know nothing of cluster.faults."
    else:
        return
    raise InvalidInput("lower bounds", problem.name, "a setting that the theorems cover", why)


def bounds_of(problem: Problem, environment: Environment, seed: int) -> Bounds:
    """Those of one seed: from mean times of gradients and of models along the graph's edges, and the noise at the optimum.

    Raises:
        InvalidInput: the theorems say nothing of this run.
    """
    check_setting(problem, environment)
    assert problem.L is not None
    n, cluster = problem.n_workers, environment.cluster or Cluster()
    optimum = jax.tree.map(lambda leaf: np.asarray(leaf, problem.dtype), problem.optimum)
    link_s = link_seconds(environment.topology, cluster, environment.requirements.model_bytes, seed)
    times = batch_times(BATCHES, cluster.gradient_s(n, seed), link_s)
    levels = max(gradient_noise(problem, optimum, jax.random.key(seed)), 1e-200) / BATCHES
    # Leaving one worker out moves the gradient by zeta / n: below that, everyone is needed.
    differ = levels < heterogeneity(problem, optimum) / n**2
    return Bounds(levels, np.where(differ, times.everyone_s, times.anyone_s), times.synchronous_s, problem.L)


def bounds_of_run(run: RunFolder, algorithm: str) -> dict[str, np.ndarray]:
    """Return ``time_s`` and the bounds of :meth:`Bounds.at` at the record times of one algorithm, each ``(seeds, records)``.

    Raises:
        InvalidInput: The theorems do not cover the problem or the cluster of the run.
    """
    spec = load_spec(
        run.path / "spec.toml"
    )  # Unlike the packaged spec, this one has the tuned learning rates.
    time_s, gaps = run.metric(algorithm, "time_s"), run.metric(algorithm, "suboptimality")[:, 0]
    protocol, method, per_seed = spec.protocols()[algorithm], spec.algorithms()[algorithm], []
    with precision(spec):
        for seed, times, gap in zip(spec.seed_list, time_s, gaps, strict=True):
            problem = spec.problem_of(seed)
            environment = environment_of(
                protocol, spec.topology_of(seed), method, problem, spec.cluster_object()
            )
            per_seed.append(bounds_of(problem, environment, seed).at(times, gap))
    return {"time_s": time_s} | {name: np.stack([one[name] for one in per_seed]) for name in BOUNDS}


def draw_bounds(axes: Axes, bounds: Mapping[str, np.ndarray]) -> None:
    """Draw the means over the seeds of :func:`bounds_of_run` against time, with their own legend."""
    means = {name: values.mean(0) for name, values in bounds.items()}
    lines = [
        axes.plot(means["time_s"], means[name], line, color=INK, linewidth=0.9, label=label)[0]
        for name, (label, line) in BOUNDS.items()
    ]
    axes.set_ylim(bottom=min(axes.get_ylim()[0], 0.7 * means["bound_any"].min()))
    axes.legend(handles=lines, title="lower bound of", alignment="left", fontsize=7, title_fontsize=7)
