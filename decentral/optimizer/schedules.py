"""Learning-rate schedules."""

from __future__ import annotations

import inspect
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral.errors import Conflict, InvalidInput, check_choice, suggest
from decentral.optimizer.recipe import Recipe, check_hyperparameter


def _after_warmup(warmup_steps: int, schedule: optax.Schedule) -> optax.Schedule:
    """Prepend a linear warm-up from 0 to 1. ``schedule`` counts its steps from the end of it."""
    if warmup_steps == 0:
        return schedule
    return optax.join_schedules([optax.linear_schedule(0.0, 1.0, warmup_steps), schedule], [warmup_steps])


def constant(warmup_steps: int = 0) -> optax.Schedule:
    """Return a schedule whose learning-rate factor rises linearly from 0 to 1 in ``warmup_steps`` updates and then stays at 1.

    Args:
        warmup_steps: The number of updates of the warm-up.
    """
    return _after_warmup(warmup_steps, optax.constant_schedule(1.0))


def step(milestones: Sequence[int], decay: float = 0.1, warmup_steps: int = 0) -> optax.Schedule:
    """Return a learning-rate schedule that decays in steps, after an optional linear warm-up from 0 to 1.

    The schedule maps the number of updates so far to a factor that multiplies the learning rate.

    Args:
        milestones: The numbers of updates after which the factor drops. They include the updates of the warm-up.
        decay: The number by which the factor is multiplied at each milestone.
        warmup_steps: The number of updates of the warm-up.
    """
    levels = itertools.accumulate([1.0, *(decay for _ in milestones)], lambda level, factor: level * factor)
    boundaries = [milestone - warmup_steps for milestone in milestones]
    return _after_warmup(
        warmup_steps, optax.join_schedules(list(map(optax.constant_schedule, levels)), boundaries)
    )


def goyal(
    warmup_steps: int, factor: float = 1.0, milestones: Sequence[int] = (), decay: float = 0.1
) -> optax.Schedule:
    """Return a learning-rate schedule with a linear warm-up from 1 to ``factor``, followed by step decay.

    The schedule's value is a factor on the learning rate. This factor is multiplied by ``decay`` at each update count in
    ``milestones``.

    This is the schedule of Goyal et al., "Accurate, large minibatch SGD" (2017), as implemented by the authors of the algorithm
    A2CiD2, https://github.com/AdelNabli/ACiD. They set ``factor`` to ``batch size * workers / 256``, which may be below 1.

    Args:
        warmup_steps: The number of updates of the warm-up.
        factor: The factor on the learning rate at the end of the warm-up.
        milestones: The increasing update counts at which the learning rate is reduced.
        decay: The factor by which the learning rate is multiplied at each milestone.
    """
    warmup = [optax.linear_schedule(1.0, factor, warmup_steps), optax.constant_schedule(factor)]
    warm = optax.join_schedules(warmup, [warmup_steps])
    decayed = step(milestones, decay)
    return lambda count: (warm(count) if warmup_steps else factor) * decayed(count)


def cosine(steps: int, final: float = 0.0, warmup_steps: int = 0) -> optax.Schedule:
    """Return a learning-rate schedule with a linear warm-up to 1 and a cosine decay that ends at ``final`` at update ``steps``.

    This is ``optax.warmup_cosine_decay_schedule``. As there, ``steps`` includes the warm-up.

    Args:
        steps: The total number of updates, including the warm-up.
        final: The factor on the learning rate at the end of the decay.
        warmup_steps: The number of updates of the warm-up.
    """
    return _after_warmup(warmup_steps, optax.cosine_decay_schedule(1.0, steps - warmup_steps, final))


def linear(steps: int, final: float = 0.0, warmup_steps: int = 0) -> optax.Schedule:
    """Return a learning-rate schedule with a linear warm-up to 1 and a linear decay to ``final`` at update ``steps``.

    Args:
        steps: The total number of updates, including the warm-up.
        final: The factor on the learning rate at the end of the decay.
        warmup_steps: The number of updates of the warm-up.
    """
    return _after_warmup(warmup_steps, optax.linear_schedule(1.0, final, steps - warmup_steps))


def wsd(steps: int, decay_steps: int, final: float = 0.0, warmup_steps: int = 0) -> optax.Schedule:
    """Return a warmup-stable-decay learning-rate schedule, which rises to 1, stays constant, and decays linearly to ``final``.

    The decay takes the last ``decay_steps`` of the ``steps`` updates.

    Args:
        steps: The total number of updates, including the warm-up.
        decay_steps: The number of updates of the decay.
        final: The factor on the learning rate at the end of the decay.
        warmup_steps: The number of updates of the warm-up.
    """
    stable_steps = steps - decay_steps - warmup_steps
    return _after_warmup(warmup_steps, optax.linear_schedule(1.0, final, decay_steps, stable_steps))


SCHEDULES: dict[str, Callable[..., optax.Schedule]] = {
    function.__name__: function for function in (constant, step, goyal, cosine, linear, wsd)
}


@jax.tree_util.register_pytree_with_keys_class
class LearningRateSchedule(Recipe):
    """A factor that multiplies the learning rate, as a function of the number of updates that the optimizer has made.

    For a worker's (inner) optimizer, the updates are its local steps. For an outer optimizer, they are the outer steps. A warm-up
    starts at the factor 0, as in optax, so the first update changes only the optimizer's state, such as its momentum.

    Floating-point arguments are pytree leaves, so one batched simulation can try several values of them. Step counts are static,
    so changing one causes a new compilation.

    Args:
        kind: The name of the schedule: "constant", "step", "goyal", "cosine", "linear" or "wsd" (see :doc:`/optimizers`).
        **arguments: The arguments of the function with that name in this module, such as ``steps`` and ``warmup_steps``.

    Raises:
        InvalidInput: The kind or an argument is unknown, a step count or a factor is out of range, the milestones do not increase
            or are inside the warm-up, or the phases do not fit into ``steps``.
    """

    def __init__(self, kind: str, **arguments: Any) -> None:
        check_choice("optimizer.schedule.kind", kind, SCHEDULES)
        parameters = inspect.signature(SCHEDULES[kind]).parameters
        for name, value in arguments.items():
            key = f"optimizer.schedule.{name}"
            if name not in parameters:
                raise InvalidInput(
                    key,
                    value,
                    f"only the arguments of the schedule {kind!r}, which has no {name!r}",
                    suggest(name, parameters),
                )
            if name == "milestones":
                arguments[name] = _milestones(key, value, arguments.get("warmup_steps", 0))
            elif name in ("steps", "warmup_steps", "decay_steps"):
                minimum = 0 if name == "warmup_steps" else 1
                if type(value) is not int or value < minimum:
                    raise InvalidInput(key, value, f"an integer, at least {minimum}")
            else:
                arguments[name] = check_hyperparameter(key, value)
        defaults = {}
        for name, parameter in parameters.items():
            if parameter.default is not inspect.Parameter.empty:
                defaults[name] = parameter.default
            elif name not in arguments:
                raise Conflict(
                    f"optimizer.schedule.{name}",
                    f"The schedule {kind!r} needs the argument {name}. Add it to optimizer.schedule.",
                )
        self.kind = kind
        self.arguments = defaults | arguments
        # The decay takes at least one step. A schedule without `steps` always passes this check.
        min_total_steps = arguments.get("warmup_steps", 0) + arguments.get("decay_steps", 1)
        if arguments.get("steps", min_total_steps) < min_total_steps:
            advice = "The setting steps is the total number of updates, so it must cover both the warm-up and the decay."
            raise InvalidInput(
                "optimizer.schedule.steps", arguments["steps"], f"at least {min_total_steps}", advice
            )

    def __call__(self, count: Any) -> Any:
        """Return the factor that multiplies the learning rate after ``count`` updates. JAX may trace the count."""
        # With an int32 count, JAX would compute the factor in float32 even if the parameters are float64.
        return SCHEDULES[self.kind](**self.arguments)(jnp.asarray(count, dtype=float))


def _milestones(key: str, value: Any, warmup_steps: Any) -> tuple[int, ...]:
    is_list = isinstance(value, Sequence) and not isinstance(value, str)
    are_positive = is_list and all(type(count) is int and count > 0 for count in value)
    if not are_positive or any(earlier >= later for earlier, later in itertools.pairwise(value)):
        raise InvalidInput(key, value, "a strictly increasing list of positive integers")
    if value and isinstance(warmup_steps, int) and int(value[0]) < warmup_steps:
        raise InvalidInput(
            key,
            value,
            f"update counts of at least warmup_steps = {warmup_steps}, so that none is in the warm-up",
        )
    return tuple(value)


def times(factor: Any, schedule: optax.Schedule | None) -> Any:
    """Multiply a schedule by a factor, or return the factor if there is no schedule."""
    return factor if schedule is None else lambda count: factor * schedule(count)


def as_schedule(value: Any) -> LearningRateSchedule:
    """Convert a dictionary of arguments to a schedule."""
    if isinstance(value, LearningRateSchedule):
        return value
    if not isinstance(value, Mapping):
        raise InvalidInput(
            "optimizer.schedule", value, "a LearningRateSchedule, or a table (dict) with the key 'kind'"
        )
    table = dict(value)
    return LearningRateSchedule(table.pop("kind", None), **table)
