"""Gradient-based hyperparameter tuning, with reverse-mode differentiation through all events of a run."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.tree_util import keystr, tree_leaves_with_path, tree_map_with_path

from decentral import ranks
from decentral.algorithm import Algorithm
from decentral.cluster import Cluster
from decentral.errors import Conflict, InvalidInput, RunFailed, check_integer, check_number, suggest
from decentral.metrics import require_direction, require_recorded
from decentral.problem import Problem
from decentral.progress import bar
from decentral.protocol import Protocol, Stop
from decentral.results.record import Record
from decentral.simulation.api import prepare
from decentral.simulation.unroll import Unroll
from decentral.topology import Topology

__all__ = ["GradientTuning", "tune_by_gradient"]

SHARES = ("momentum", "b1", "b2", "b3", "decay", "decay_rate")
"""The optimizer arguments that range from 0 to 1. They are tuned in logit space, and all other hyperparameters in log space."""
STENCIL = {np.dtype("float64"): 1e-3, np.dtype("float32"): 3e-2}
"""The step size, by dtype, of the fourth-order finite difference that is used to check the hypergradient."""


@dataclass(frozen=True, eq=False)
class GradientTuning:
    """The result of :func:`tune_by_gradient`: the best hyperparameters that were found, and the history of the tuning.

    Attributes:
        algorithm: The algorithm with the best hyperparameters. Any step size that the user neither set nor tuned is filled in
            with its default for the first seed.
        values: The best value of each tuned hyperparameter, by name.
        objective: The optimized metric at the start and after each tuning step; float64, shape ``(steps + 1,)``. It is shorter if
            a run diverged.
        history: The value of each tuned hyperparameter at the start and after each tuning step, as arrays by name.
        best: The index of the tuning step with the best objective, from which ``values`` is taken.
        gradient_error: A check of the autodiff gradient at the initial hyperparameters. It is the relative error with respect to
            a fourth-order finite difference in the direction of the gradient. In float64, it is at most about 1e-6. In float32,
            it mostly reflects rounding.
        events: The number of simulated events (such as gradient steps and exchanges) that were differentiated, over all seeds.
    """

    algorithm: Algorithm
    values: Mapping[str, float]
    objective: np.ndarray
    history: Mapping[str, np.ndarray]
    best: int
    gradient_error: float
    events: int

    @property
    def improvement(self) -> float:
        """The value of the optimized metric before tuning, divided by its best value during tuning.

        For a positive metric, this ratio is at least 1 if the metric is minimized, and at most 1 if it is maximized.
        """
        return float(self.objective[0] / self.objective[self.best])


def tune_by_gradient(
    problem: Problem | Sequence[Problem],
    topology: Topology | Sequence[Topology],
    algorithm: Algorithm,
    protocol: Protocol | None = None,
    *,
    tune: Sequence[str],
    cluster: Cluster | None = None,
    stop: Stop | float,
    seeds: int | Sequence[int] = 1,
    record: Record | None = None,
    metric: str | None = None,
    direction: str | None = None,
    steps: int = 100,
    step_size: float = 0.05,
    progress: bool = False,
) -> GradientTuning:
    """Tune an algorithm's hyperparameters by gradient descent on a metric of a simulated run, such as the final loss.

    The run's events (which worker computes or communicates when) are simulated once and then held fixed. The exact gradient of
    the metric is computed by backpropagation through all these events.

    Adam minimizes or maximizes the metric, with a step size that decays to 0 on a cosine schedule. Hyperparameters that range
    from 0 to 1, such as momentum, are tuned in logit space. All others are tuned in log space.

    If a run diverges, tuning stops and returns the best values so far. The tuned values can overfit the noise of the fixed seeds,
    so use several seeds.

    Args:
        problem: The objective, or one objective per seed, as in :func:`decentral.simulate`.
        topology: The communication graph, or one graph per seed.
        algorithm: The algorithm, whose hyperparameters are the starting point of the tuning. If an unset hyperparameter has a
            theoretical default, as step sizes do, tuning starts from that default.
        protocol: The protocol that determines the events.
        tune: The names of the real-valued hyperparameters to tune, such as ``"optimizer.learning_rate"``,
            ``"optimizer.momentum"``, ``"eta"`` or ``"alpha_tilde"``.
        cluster: The compute times, links and failures.
        stop: The length of the run: simulated seconds, a ``StopAtTime`` or a ``StopAtGradients``.
        seeds: The number of seeds, or a list of seeds. The objective is the mean over them.
        record: A ``Record``, which specifies when the metric is evaluated. The tuning optimizes the mean over all evaluations
            after time 0. The default is a single evaluation at the end.
        metric: The name of a recorded, differentiable metric. Metrics of the average model, such as ``"loss"``, do not penalize
            workers that drift apart. To tune the gossip step, use a metric that does, such as ``"distance_to_optimum"``.
            The default is ``"loss"``, or ``"validation_loss"`` if only that is recorded.
        direction: ``"below"`` to minimize the metric or ``"above"`` to maximize it. It is required only for a custom metric.
        steps: The number of tuning steps.
        step_size: Adam's initial step size in log or logit space. At 0.05, values change by about 5% per step.
        progress: Whether to show a progress bar.

    Returns:
        The algorithm with the best values, and the history of the tuning.

    Raises:
        InvalidInput: A hyperparameter in ``tune`` cannot be tuned. Each one must start from a positive real value, must affect
            the metric, and must not affect the timing of the events.
        RunFailed: The run diverges or has a non-finite gradient at the initial values.

    Example:
        >>> from decentral import A2CiD2, problem, simulate, topology
        >>> from decentral.apps.gradient_tuning import tune_by_gradient
        >>> quadratic = problem.quadratic(n=16, d=5)
        >>> ring = topology.named("ring", n=16)
        >>> names = "eta", "alpha_tilde"
        >>> tuned = tune_by_gradient(quadratic, ring, A2CiD2(), tune=names, stop=10.0, seeds=3, metric="distance_to_optimum")
        >>> print(tuned.values, tuned.improvement)
        >>> result = simulate(quadratic, ring, tuned.algorithm, stop=10.0, seeds=[7, 8, 9])
    """
    ranks.require_one_process("Tuning by gradient")
    check_integer("steps", steps, 1)
    check_number("step_size", step_size, 0, math.inf, above=True)
    simulation = prepare(
        problem, topology, algorithm, protocol,
        cluster=cluster, stop=stop, seeds=seeds, record=record or Record(count=1), executor="batched",
    )  # fmt: skip
    recorded = list(simulation.metric_names())
    if metric is None:
        metric = "validation_loss" if "validation_loss" in recorded and "loss" not in recorded else "loss"
    require_recorded("metric", metric, recorded)
    sign = 1.0 if require_direction(metric, direction) == "below" else -1.0
    unroll = Unroll(simulation)
    if isinstance(tune, str) or not tune or len(set(tune)) < len(tune):
        raise InvalidInput("tune", tune, 'a list of distinct names, e.g. ["optimizer.learning_rate"]')
    knobs = {name: _knob(name, unroll) for name in tune}

    def objective(at: dict[str, jax.Array]) -> jax.Array:
        changed = unroll.algorithm
        for name, knob in knobs.items():
            changed = _replaced(changed, name, knob.value(at[name]))
        return sign * unroll.values(changed, unroll.start(changed), metric).mean()

    value_and_gradient = jax.jit(jax.value_and_grad(objective))
    at = {name: jnp.asarray(knob.start, simulation.dtype) for name, knob in knobs.items()}
    value, gradient = value_and_gradient(at)
    _check_start(float(value), gradient, metric)
    # Reuse the compiled gradient function for the values, because a second program would double the compilation time.
    error = _difference(lambda x: value_and_gradient(x)[0], at, gradient, STENCIL[simulation.dtype])

    schedule, adam = optax.cosine_decay_schedule(step_size, steps), optax.adam(1.0)
    move, memory = jax.jit(adam.update), adam.init(at)
    objectives, points = [float(value)], [at]
    with bar(shown=progress, total=steps, desc="tuning by gradient", unit="step") as shown:
        for step in range(steps):
            update, memory = move(gradient, memory)
            size = float(schedule(step))
            at = jax.tree.map(lambda x, change, size=size: x + size * change, at, update)
            value, gradient = value_and_gradient(at)
            if not np.isfinite([value, *gradient.values()]).all():
                break
            objectives.append(float(value))
            points.append(at)
            shown.update()
    best = int(np.argmin(objectives))
    history = {
        name: np.array([knob.value(point[name]) for point in points], np.float64)
        for name, knob in knobs.items()
    }
    values = {name: float(of[best]) for name, of in history.items()}
    found = simulation.algorithms[0]
    for name, number in values.items():
        found = _replaced(found, name, number)
    events = len(simulation.trace)
    return GradientTuning(found, values, sign * np.array(objectives), history, best, error, events)


class _Knob(NamedTuple):
    """The unconstrained parametrization in which one hyperparameter is tuned: its logarithm or its logit.

    Attributes:
        start: The logarithm or logit of the initial value.
        value: The function (exp or sigmoid) that converts a logarithm or logit back into the hyperparameter's value.
    """

    start: float
    value: Callable[[Any], jax.Array]


def _knob(name: str, unroll: Unroll) -> _Knob:
    """Map a hyperparameter to an unconstrained variable, so that gradient descent can tune it.

    The variable is the logit of a hyperparameter between 0 and 1, such as momentum, and the logarithm of any other.

    Args:
        name: The dotted path of the hyperparameter, such as ``"optimizer.learning_rate"``.
        unroll: The differentiable training run, which holds the algorithm.

    Returns:
        The variable's initial value, together with the function that converts the variable back to the hyperparameter.

    Raises:
        InvalidInput: The hyperparameter does not exist, starts outside its range, or affects the timing of the run's events,
            which must stay fixed during tuning.
    """
    simulation = unroll.simulation
    hyperparameters = {
        _name(path): np.asarray(leaf, np.float64)
        for path, leaf in tree_leaves_with_path(unroll.algorithm)
        if leaf.ndim <= unroll.program.per_replica
        and "multipliers" not in _name(path)  # The µP multipliers are not tuned.
    }
    if name not in hyperparameters:
        advice = f"{suggest(str(name), hyperparameters)} Integers, strings, booleans and unset values are not differentiable."
        raise InvalidInput("tune", name, "a real-valued hyperparameter of the algorithm", advice)
    value, environment, resolved = hyperparameters[name], simulation.environments[0], simulation.algorithms[0]
    if environment is not None:
        other = _replaced(resolved, name, 1.01 * float(value.mean()) + 1e-3)
        if other.requirements(environment) != resolved.requirements(environment):
            message = (
                f"The hyperparameter {name!r} affects the timing of the events, but gradient-based tuning keeps the events "
                "fixed. Remove this hyperparameter from tune."
            )
            raise Conflict("tune", message, name)
    share = name.rpartition(".")[2] in SHARES
    if not (value > 0).all() or (share and not (value < 1).all()):
        start = f"{name} = {float(value.min()):g}"
        needed = (
            "logit space and must start strictly between 0 and 1"
            if share
            else "log space and must start above 0"
        )
        raise Conflict(
            "tune",
            f"The initial value is {start}, but this hyperparameter is tuned in {needed}. Change the initial value.",
            start,
        )
    # If the seeds have different initial values, start from their mean in log or logit space.
    if share:
        return _Knob(np.log(value / (1 - value)).mean(), jax.nn.sigmoid)
    return _Knob(np.log(value).mean(), jnp.exp)


def _name(path: tuple[Any, ...]) -> str:
    return keystr(path, simple=True, separator=".")


def _replaced(algorithm: Any, name: str, value: Any) -> Any:
    """Return a copy of the algorithm with one hyperparameter set to ``value`` for all seeds.

    ``name`` is the hyperparameter's dotted path, such as ``"optimizer.learning_rate"``.
    """

    def one(path: tuple[Any, ...], leaf: Any) -> Any:
        if _name(path) != name:
            return leaf
        return jnp.broadcast_to(value, jnp.shape(leaf)) if isinstance(leaf, jax.Array) else value

    return tree_map_with_path(one, algorithm)


def _check_start(value: float, gradient: dict[str, jax.Array], metric: str) -> None:
    """Raise an error if the initial objective or its gradient is not finite, or if a component of the gradient is zero."""
    if not math.isfinite(value):
        raise RunFailed(
            f"The run diverges at the initial hyperparameters ({metric} = {value}). Start from smaller step sizes."
        )
    for name, derivative in gradient.items():
        if not np.isfinite(derivative):
            raise RunFailed(
                f"The gradient with respect to {name} is not finite at the initial hyperparameters. If you use Adam or "
                "RMSProp, set optimizer.eps_root > 0, e.g. 1e-12. These optimizers take a square root, which is not "
                "differentiable where a training gradient is exactly 0."
            )
        if not derivative:
            raise Conflict(
                "tune",
                f"The metric {metric} does not depend on {name!r} in this run (the derivative is 0), so this hyperparameter "
                "cannot be tuned. Remove it from tune.",
                name,
            )


def _difference(
    objective: Callable, at: dict[str, jax.Array], gradient: dict[str, jax.Array], step: float
) -> float:
    """Check ``gradient`` against a fourth-order finite difference of ``objective``, and return the relative error.

    The finite difference is taken at the point ``at``, in the direction of the gradient, with the step size ``step``.
    """
    norm = math.sqrt(sum(float((leaf**2).sum()) for leaf in gradient.values()))

    def along(distance: float) -> float:
        return float(objective(jax.tree.map(lambda x, g: x + distance / norm * g, at, gradient)))

    near, far = along(step) - along(-step), along(2 * step) - along(-2 * step)
    return abs((8 * near - far) / (12 * step) / norm - 1)
