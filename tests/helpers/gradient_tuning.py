"""Gradient-based hyperparameter tuning, with reverse-mode differentiation through all
events of a run.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.tree_util import KeyPath, keystr, tree_leaves_with_path, tree_map_with_path

from decentral._internal import ranks
from decentral._internal.metrics import require_direction, require_recorded
from decentral.algorithm import Algorithm
from decentral.cluster import Cluster
from decentral.errors import Conflict, InvalidInput, RunFailed, check_integer, check_number, suggest
from decentral.problem import Problem
from decentral.protocol import Protocol, Stop
from decentral.results.record import Record
from decentral.simulation.api import prepare
from decentral.simulation.simulation import Simulation
from decentral.simulation.unroll import Unroll
from decentral.topology import Topology

Point = dict[str, jax.Array]
"""The logarithm or logit of each tuned hyperparameter, by name."""
ValueAndGradient = Callable[[Point], tuple[jax.Array, Point]]

FRACTIONS = ("momentum", "b1", "b2", "b3", "decay", "decay_rate")
"""The optimizer arguments that range from 0 to 1.

They are tuned in logit space, and all other hyperparameters in log space.
"""
DIFFERENCE_STEP = {np.dtype("float64"): 1e-3, np.dtype("float32"): 3e-2}
"""The step size, by dtype, of the fourth-order finite difference that is used to check
the hypergradient.
"""


@dataclass(frozen=True, eq=False)
class GradientTuning:
    """The result of :func:`tune_by_gradient`: the best hyperparameters that were found, and the
    history of the tuning.

    Attributes:
        algorithm: The algorithm with the best hyperparameters. Any step size that the user neither
            set nor tuned is filled in with its default for the first seed.
        values: The best value of each tuned hyperparameter, by name.
        objective: The optimized metric at the start and after each tuning step; float64, shape
            ``(steps + 1,)``. It is shorter if a run diverged.
        history: The value of each tuned hyperparameter at the start and after each tuning step,
            as arrays by name.
        best: The index of the tuning step with the best objective, from which ``values`` is taken.
        gradient_error: A check of the autodiff gradient at the initial hyperparameters. It is the
            relative error with respect to a fourth-order finite difference in the direction of the
            gradient. In float64, it is at most about 1e-6. In float32, it mostly reflects rounding.
        events: The number of simulated events (such as gradient steps and exchanges) that were
            differentiated, over all seeds.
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

        For a positive metric, this ratio is at least 1 if the metric is minimized, and at most 1 if
        it is maximized.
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
) -> GradientTuning:
    """Tune an algorithm's hyperparameters by gradient descent on a metric of a simulated run, such
    as the final loss.

    The run's events (which worker computes or communicates when) are simulated once and then held
    fixed. The exact gradient of the metric is computed by backpropagation through all these events.

    Adam minimizes or maximizes the metric, with a step size that decays to 0 on a cosine schedule.
    Hyperparameters that range from 0 to 1, such as momentum, are tuned in logit space. All others
    are tuned in log space.

    If a run diverges, tuning stops and returns the best values so far. The tuned values can overfit
    the noise of the fixed seeds, so use several seeds.

    Args:
        problem: The objective, or one objective per seed, as in :func:`decentral.simulate`.
        topology: The communication graph, or one graph per seed.
        algorithm: The algorithm, whose hyperparameters are the starting point of the tuning. If an
            unset hyperparameter has a theoretical default, as step sizes do, tuning starts
            from that default.
        protocol: The protocol that determines the events.
        tune: The names of the real-valued hyperparameters to tune, such as
            ``"optimizer.learning_rate"``, ``"optimizer.momentum"``, ``"eta"`` or ``"alpha_tilde"``.
        cluster: The compute times, links and failures.
        stop: The length of the run: simulated seconds, a ``StopAtTime`` or a ``StopAtGradients``.
        seeds: The number of seeds, or a list of seeds. The objective is the mean over them.
        record: A ``Record``, which specifies when the metric is evaluated. The tuning optimizes the
            mean over all evaluations after time 0. The default is a single evaluation at the end.
        metric: The name of a recorded, differentiable metric. Metrics of the average model, such as
            ``"loss"``, do not penalize workers that drift apart. To tune the gossip step, use a
            metric that does, such as ``"distance_to_optimum"``. The default is ``"loss"``, or
            ``"validation_loss"`` if only that is recorded.
        direction: ``"below"`` to minimize the metric or ``"above"`` to maximize it. It is required
            only for a custom metric.
        steps: The number of tuning steps.
        step_size: Adam's initial step size in log or logit space. At 0.05, values change by
            about 5% per step.

    Returns:
        The algorithm with the best values, and the history of the tuning.

    Raises:
        InvalidInput: A hyperparameter in ``tune`` cannot be tuned. Each one must start from a
            positive real value, must affect the metric, and must not affect the
            timing of the events.
        RunFailed: The run diverges or has a non-finite gradient at the initial values.
    """
    ranks.require_one_process("Tuning by gradient")
    check_integer("steps", steps, 1)
    check_number("step_size", step_size, 0, math.inf, above=True)
    simulation = prepare(
        problem,
        topology,
        algorithm,
        protocol,
        cluster=cluster,
        stop=stop,
        seeds=seeds,
        record=record or Record(count=1),
        executor="batched",
    )
    recorded = list(simulation.metric_names())
    if metric is None:
        metric = (
            "validation_loss"
            if "validation_loss" in recorded and "loss" not in recorded
            else "loss"
        )
    require_recorded("metric", metric, recorded)
    sign = 1.0 if require_direction(metric, direction) == "below" else -1.0
    unroll = Unroll(simulation)
    if isinstance(tune, str) or not tune or len(set(tune)) < len(tune):
        raise InvalidInput(
            "tune", tune, 'a list of distinct names, e.g. ["optimizer.learning_rate"]'
        )
    variables = {name: _variable(name, unroll) for name in tune}

    @jax.jit
    @jax.value_and_grad
    def value_and_gradient(point: Point) -> jax.Array:
        values = {name: variable.to_value(point[name]) for name, variable in variables.items()}
        candidate = _with_values(unroll.algorithm, values)
        return sign * unroll.values(candidate, unroll.start(candidate), metric).mean()

    start = {
        name: jnp.asarray(variable.start, simulation.dtype) for name, variable in variables.items()
    }
    objective, gradient = value_and_gradient(start)
    _check_start(float(objective), gradient, metric)
    gradient_error = _gradient_error(
        value_and_gradient, start, gradient, DIFFERENCE_STEP[simulation.dtype]
    )

    points = [start]
    objectives = [float(objective)]
    for point, objective in _adam_steps(value_and_gradient, start, gradient, steps, step_size):
        points.append(point)
        objectives.append(objective)

    history = {
        name: np.array([variable.to_value(point[name]) for point in points], np.float64)
        for name, variable in variables.items()
    }
    best = int(np.argmin(objectives))
    best_values = {name: float(values[best]) for name, values in history.items()}
    return GradientTuning(
        algorithm=_with_values(simulation.algorithms[0], best_values),
        values=best_values,
        objective=sign * np.array(objectives),
        history=history,
        best=best,
        gradient_error=gradient_error,
        events=len(simulation.trace),
    )


def _adam_steps(
    value_and_gradient: ValueAndGradient,
    point: Point,
    gradient: Point,
    steps: int,
    step_size: float,
) -> Iterator[tuple[Point, float]]:
    """Yield the point and its objective after each step, until a run diverges."""
    schedule = optax.cosine_decay_schedule(step_size, steps)
    adam = optax.adam(1.0)
    adam_update = jax.jit(adam.update)
    adam_state = adam.init(point)
    for step in range(steps):
        update, adam_state = adam_update(gradient, adam_state)
        point = _moved(point, update, float(schedule(step)))
        objective, gradient = value_and_gradient(point)
        if not np.isfinite([objective, *gradient.values()]).all():
            return
        yield point, float(objective)


def _moved(point: Point, direction: Point, scale: float) -> Point:
    return {name: point[name] + scale * direction[name] for name in point}


class _Variable(NamedTuple):
    """The initial logarithm or logit of a hyperparameter, and the function that
    converts it back.
    """

    start: float
    to_value: Callable[[jax.Array], jax.Array]


def _variable(name: str, unroll: Unroll) -> _Variable:
    """Return the unconstrained variable through which a hyperparameter is tuned."""
    values = _initial_values(name, unroll)
    _check_timing_is_fixed(name, float(values.mean()), unroll.simulation)
    # If the seeds have different initial values, start from their mean in log or logit space.
    if name.rpartition(".")[2] in FRACTIONS:
        if (values > 0).all() and (values < 1).all():
            return _Variable(np.log(values / (1 - values)).mean(), jax.nn.sigmoid)
        requirement = "logit space and must start strictly between 0 and 1"
    else:
        if (values > 0).all():
            return _Variable(np.log(values).mean(), jnp.exp)
        requirement = "log space and must start above 0"
    setting = f"{name} = {float(values.min()):g}"
    raise Conflict(
        "tune",
        f"The initial value is {setting}, but this hyperparameter is tuned in {requirement}. "
        "Change the initial value.",
        setting,
    )


def _initial_values(name: str, unroll: Unroll) -> np.ndarray:
    """Return the value of a real-valued hyperparameter, shape ``()`` or ``(seeds,)``."""
    hyperparameters = {
        _dotted_name(path): leaf
        for index, (path, leaf) in enumerate(tree_leaves_with_path(unroll.algorithm))
        if leaf.ndim == int(index in unroll.program.per_seed)
        and "multipliers" not in _dotted_name(path)  # The µP multipliers are not tuned.
    }
    if name not in hyperparameters:
        advice = (
            f"{suggest(str(name), hyperparameters)} Integers, strings, booleans and unset values "
            "are not differentiable."
        )
        raise InvalidInput("tune", name, "a real-valued hyperparameter of the algorithm", advice)
    return np.asarray(hyperparameters[name], np.float64)


def _check_timing_is_fixed(name: str, value: float, simulation: Simulation) -> None:
    """Reject a hyperparameter that changes what the algorithm requires of its protocol."""
    environment = simulation.environments[0]
    if environment is None:
        return
    algorithm = simulation.algorithms[0]
    perturbed = _with_values(algorithm, {name: 1.01 * value + 1e-3})
    if perturbed.requirements(environment) != algorithm.requirements(environment):
        message = (
            f"The hyperparameter {name!r} affects the timing of the events, but gradient-based "
            "tuning keeps the events fixed. Remove this hyperparameter from tune."
        )
        raise Conflict("tune", message, name)


def _dotted_name(path: KeyPath) -> str:
    return keystr(path, simple=True, separator=".")


def _with_values(algorithm: Algorithm, values: Mapping[str, float | jax.Array]) -> Algorithm:
    """Return a copy of the algorithm with some hyperparameters replaced for all seeds."""

    def replace(path: KeyPath, leaf: float | jax.Array) -> float | jax.Array:
        name = _dotted_name(path)
        if name not in values:
            return leaf
        if isinstance(leaf, jax.Array):
            return jnp.broadcast_to(values[name], leaf.shape)
        return values[name]

    return tree_map_with_path(replace, algorithm)


def _check_start(value: float, gradient: Point, metric: str) -> None:
    """Require a finite objective and finite, nonzero derivatives at the initial values."""
    if not math.isfinite(value):
        raise RunFailed(
            f"The run diverges at the initial hyperparameters ({metric} = {value}). Start from "
            "smaller step sizes."
        )
    for name, derivative in gradient.items():
        if not np.isfinite(derivative):
            raise RunFailed(
                f"The gradient with respect to {name} is not finite at the initial "
                "hyperparameters. If you use Adam or RMSProp, set optimizer.eps_root > 0, e.g. "
                "1e-12. These optimizers take a square root, which is not differentiable where a "
                "training gradient is exactly 0."
            )
        if not derivative:
            raise Conflict(
                "tune",
                f"The metric {metric} does not depend on {name!r} in this run (the derivative is "
                "0), so this hyperparameter cannot be tuned. Remove it from tune.",
                name,
            )


def _gradient_error(
    value_and_gradient: ValueAndGradient, point: Point, gradient: Point, step: float
) -> float:
    """Return the relative error of a gradient against a fourth-order finite difference along it."""
    norm = math.sqrt(sum(float((leaf**2).sum()) for leaf in gradient.values()))

    def objective_at(distance: float) -> float:
        # A second program for the value alone would double the compilation time.
        objective, _ = value_and_gradient(_moved(point, gradient, distance / norm))
        return float(objective)

    near_difference = objective_at(step) - objective_at(-step)
    far_difference = objective_at(2 * step) - objective_at(-2 * step)
    slope = (8 * near_difference - far_difference) / (12 * step)
    return abs(slope / norm - 1)
