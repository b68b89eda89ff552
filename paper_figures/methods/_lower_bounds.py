"""Lower bounds on the squared gradient norm that a cluster can reach in a given time, used by ``bounds.py``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import jax
import numpy as np
import scipy.sparse
from matplotlib.axes import Axes

from decentral.cluster import Cluster, Faults
from decentral.errors import Conflict
from decentral.experiment.batch import precision_of
from decentral.experiment.spec import load_spec
from decentral.plotting.style import INK
from decentral.problem import Problem
from decentral.problem.measure import gradient_noise, heterogeneity
from decentral.protocol import Environment
from decentral.protocol.tree_root import fastest_roots, link_seconds
from decentral.results.result import RunFolder
from decentral.simulation.environment import environment_of

BATCHES = np.geomspace(1e-9, 1e15, 2401)
"""The batch sizes (gradient variance over squared gradient norm) at which the bounds are computed, spaced 2 % apart."""
BOUNDS = {
    "bound_worst_case": ("any method, worst-case function", ":"),
    "bound_synchronous": ("synchronous methods, noise term only", "--"),
    "bound_any": ("any method, noise term only", "-"),
}
"""The label and the line style of each lower bound on the squared gradient norm."""
BOUNDS_NOTE = (
    "The lower bounds follow arXiv:2405.16218 and assume that uncompressed vectors are sent along the edges of the graph "
    "(servers and all-reduces also use other links). Their unknown constants are set to 1. Easy functions can fall below the "
    "worst-case bound. The gap between the other two bounds is the possible gain from asynchrony on this cluster."
)


class Bounds(NamedTuple):
    """The time that a cluster needs to compute one batch that is accurate enough for a given squared gradient norm.

    Attributes:
        levels: The squared gradient norms, in decreasing order.
        any_s: The seconds that any method needs for one batch, at each level.
        synchronous_s: The seconds that a synchronous method needs for one batch, at each level.
        smoothness: The smoothness constant L of the problem.
    """

    levels: np.ndarray
    any_s: np.ndarray
    synchronous_s: np.ndarray
    smoothness: float

    def at(self, time_s: np.ndarray, gap: float) -> dict[str, np.ndarray]:
        r"""Return lower bounds on the squared gradient norm :math:`\epsilon` at the given times, with unknown constants set to 1.

        * ``bound_worst_case`` requires :math:`L \Delta / \epsilon` batches of :math:`\sigma^2 / \epsilon` gradients, which any
          method needs on the worst-case smooth function (https://arxiv.org/abs/2405.16218, theorems 1 and 7, without the factor
          log n). Convex problems are easier and can fall below it.
        * ``bound_any`` requires one such batch, which the noise makes necessary even for a quadratic (our derivation).
        * ``bound_synchronous`` requires one such batch in which all workers compute the same number of gradients.

        Args:
            time_s: The times in seconds, shape ``(evaluations,)``.
            gap: The initial suboptimality :math:`\Delta`. The bounds are capped at :math:`2 L \Delta`, which is the largest
                possible initial squared gradient norm.
        """
        steps = np.maximum(self.smoothness * gap / self.levels, 1)
        needs_s = {"worst_case": steps * self.any_s, "any": self.any_s, "synchronous": self.synchronous_s}
        levels = np.minimum(np.append(np.inf, self.levels), 2 * self.smoothness * gap)
        return {
            f"bound_{name}": levels[np.searchsorted(seconds, time_s, "right")]
            for name, seconds in needs_s.items()
        }


def check_setting(problem: Problem, environment: Environment) -> None:
    """Raise :class:`InvalidInput` if the theorems behind the lower bounds do not cover a problem and its cluster."""
    if problem.L is None or problem.optimum is None:
        why = f"The bounds need the smoothness and the optimum of {problem.name}, which are unknown. Use a convex problem."
    elif not problem.is_stochastic:
        why = (
            f"The bounds assume noisy gradients, but those of {problem.name} are exact. Set problem.batch_size or "
            "problem.noise."
        )
    elif environment.cluster is not None and environment.cluster.faults != Faults():
        why = "The bounds assume that no worker or link fails, but cluster.faults is set. Remove it."
    else:
        return
    raise Conflict("lower bounds", why, got=problem.name)


class BatchTimes(NamedTuple):
    """Lower bounds on the time to compute each of ``BATCHES`` and collect it at one worker.

    Attributes:
        anyone_s: With IID data, where slow and distant workers need not contribute.
        everyone_s: With non-IID data, where the workers compute until the mean of their own mean gradients has no more variance
            than a plain mean over the batch.
        synchronous_s: If all workers compute the same number of gradients.
    """

    anyone_s: np.ndarray
    everyone_s: np.ndarray
    synchronous_s: np.ndarray


def batch_times(gradient_s: np.ndarray, link_s: scipy.sparse.csr_matrix) -> BatchTimes:
    """Return lower bounds on the duration of one optimizer step."""
    _, anyone_s = fastest_roots(BATCHES, gradient_s, link_s)
    # The other bounds wait for the worker that is farthest from the best root. Tyurin and Richtárik (2024) use the diameter of
    # the graph instead, which is at most twice as large.
    path_s = scipy.sparse.csgraph.dijkstra(link_s.T.tocsr())  # (roots, workers)
    last_arrival_s = np.maximum(path_s, gradient_s).max(axis=1).min()
    gradients_per_worker = BATCHES / len(gradient_s)
    everyone_s = np.maximum(last_arrival_s, gradients_per_worker * gradient_s.mean())
    synchronous_s = np.maximum(last_arrival_s, gradients_per_worker * gradient_s.max())
    return BatchTimes(anyone_s, everyone_s, synchronous_s)


def bounds_of(problem: Problem, environment: Environment, seed: int) -> Bounds:
    """Return the bounds for one seed, from the mean compute times, the transfer times on the edges, and the noise at the optimum.

    Raises:
        InvalidInput: The theorems do not cover the problem or the cluster.
    """
    check_setting(problem, environment)
    assert problem.L is not None
    n = problem.n_workers
    cluster = environment.cluster or Cluster()
    optimum = jax.tree.map(lambda leaf: np.asarray(leaf, problem.dtype), problem.optimum)
    link_s = link_seconds(environment.topology, cluster, environment.costs.model_bytes, seed)
    times = batch_times(cluster.gradient_s(n, seed), link_s)
    levels = max(gradient_noise(problem, optimum, jax.random.key(seed)), 1e-200) / BATCHES
    # Omitting one worker changes the gradient by zeta / n. Below that level, every worker must contribute.
    differ = levels < heterogeneity(problem, optimum) / n**2
    return Bounds(levels, np.where(differ, times.everyone_s, times.anyone_s), times.synchronous_s, problem.L)


def bounds_of_run(run: RunFolder, algorithm: str) -> dict[str, np.ndarray]:
    """Return ``time_s`` and the bounds of :meth:`Bounds.at` at the record times of one algorithm, each ``(seeds, evaluations)``.

    Raises:
        InvalidInput: The theorems do not cover the problem or the cluster of the run.
    """
    spec = load_spec(
        run.path / "spec.toml"
    )  # Unlike the packaged spec, this one has the tuned learning rates.
    time_s, gaps = run.metric(algorithm, "time_s"), run.metric(algorithm, "suboptimality")[:, 0]
    protocol, method, per_seed = spec.protocols()[algorithm], spec.algorithms[algorithm], []
    with precision_of(spec):
        for seed, times, gap in zip(spec.seed_range, time_s, gaps, strict=True):
            problem = spec.problem_of(seed)
            environment = environment_of(
                protocol, spec.topology_of(seed), method, problem, spec.experiment().cluster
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
    axes.legend(handles=lines, title="lower bound for", alignment="left", fontsize=7, title_fontsize=7)
