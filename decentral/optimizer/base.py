"""Optimizers built from optax functions, with weight decay, clipping and schedules, whose hyperparameters JAX can trace."""

from __future__ import annotations

import copy
import inspect
import itertools
import os
import re
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from numbers import Integral, Real
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import optax.contrib

from decentral.cost.step.optimizers import OptimizerCost
from decentral.cost.step.optimizers import learned as learned_cost
from decentral.engine.arrays import unwrap_keys
from decentral.errors import Conflict, InvalidInput, check_choice, check_flag, shown, suggest
from decentral.model.mup import PARAMETRIZATIONS, check_mup, multipliers_of
from decentral.optimizer.learned import LearnedState, learned
from decentral.optimizer.meta_parameters import SHIPPED, MetaParameters, load_meta_parameters

DECAYS = ("all", "matrices")
"""The values of an optimizer's ``decay``, which applies weight decay to all arrays or only to weight matrices."""

_STEP_SCALE = "step_scale"
"""The entry of an optimizer's arguments that :func:`with_scaled_steps` sets."""

DECOUPLED_IN_OPTAX = ("adabelief", "adamaxw", "adamw", "adan", "lion", "muon")
"""The optimizers whose optax function has a decoupled ``weight_decay``, as in AdamW."""

DECOUPLED_BY_DEFAULT = ("adafactor", "rprop", "sign_sgd", "signum")
"""Optimizers without a ``weight_decay`` in optax, to which a decoupled one is added, as in PyTorch and DeMo."""

_CONSTANT_RATE = ("rprop", "sm3")
"""The optimizers whose optax function accepts no learning-rate schedule. Their updates are multiplied by the schedule."""

SHAPE_SCALINGS = ("at_least_one", "ratio")
"""The values of Muon's ``shape_scaling``, which selects how the update of a matrix is scaled according to its shape."""

_CONTINUED = ("ScaleByScheduleState", "WeightDecaySchedule", "AddNoiseState")
"""The parts of an optax state that :meth:`Optimizer.reset` keeps, by class name because optax does not export all of them."""


class _Recipe:
    """The base class of optimizers and learning-rate schedules, which are stored as a function's name and its arguments.

    An instance is a pytree whose leaves are the floating-point arguments, so JAX can trace and batch them.
    """

    kind: Any
    arguments: dict[str, Any]
    multipliers: Any = None
    """The per-tensor µP factors as a pytree like the parameters, once an optimizer in µP has been bound to a problem."""

    def tree_flatten_with_keys(self) -> tuple[list, tuple]:
        """Flatten this optimizer or schedule as a JAX pytree, and return its children and its static data.

        The children are the values that JAX may trace: the floating-point arguments, an optimizer's learning-rate schedule, and
        the per-tensor factors of the maximal update parametrization (µP). Everything else is static data.
        """
        rest = {k: v for k, v in self.arguments.items() if _is_fixed(v)}
        traced = {k: v for k, v in self.arguments.items() if k not in rest}
        children = [(jax.tree_util.GetAttrKey(k), v) for k, v in traced.items()]
        children.append((jax.tree_util.GetAttrKey("multipliers"), self.multipliers))
        return children, (self.kind, tuple(traced), tuple(rest.items()))

    @classmethod
    def tree_unflatten(cls, fixed: tuple, children: Iterable) -> Any:
        """Rebuild an optimizer or schedule from its flattened form, without validation because JAX may trace the values."""
        recipe = object.__new__(cls)
        recipe.kind, names, rest = fixed
        *values, recipe.multipliers = children
        recipe.arguments = {**dict(rest), **dict(zip(names, values, strict=True))}
        return recipe

    def as_dict(self) -> dict[str, Any]:
        """Return a dict with the name (under ``"kind"``) and the arguments of this optimizer or schedule."""
        plain = {k: _plain(v) for k, v in self.arguments.items()}
        return {"kind": self.kind if isinstance(self.kind, str) else repr(self.kind), **plain}

    def __repr__(self) -> str:
        arguments = "".join(f", {name}={value!r}" for name, value in self.arguments.items())
        return f"{type(self).__name__}({self.kind!r}{arguments})"

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and (self.kind, self.arguments) == (other.kind, other.arguments)  # type: ignore[attr-defined]

    __hash__ = None  # type: ignore[assignment]  # The arguments may be arrays.


def _is_fixed(value: Any) -> bool:
    """Return whether an argument of an optimizer or schedule is a compile-time constant instead of a value that JAX traces.

    Strings, booleans, integers, tuples, None and plain functions are constants. Floats, arrays and nested schedules are traced.
    """
    return not isinstance(value, _Recipe) and (
        isinstance(value, str | bool | int | tuple | None) or callable(value)
    )


def _plain(value: Any) -> Any:
    """Convert an argument of an optimizer or schedule to plain data that can be written to an experiment file.

    A nested schedule becomes a dict, a tuple becomes a list, and a learned optimizer's weights are replaced by their name.
    """
    if isinstance(value, MetaParameters):
        return value.name or repr(value)
    return (
        value.as_dict() if isinstance(value, _Recipe) else list(value) if isinstance(value, tuple) else value
    )


def _after_warmup(warmup_steps: int, schedule: optax.Schedule) -> optax.Schedule:
    """Return a learning-rate schedule that rises linearly from 0 to 1 in ``warmup_steps`` updates and then follows ``schedule``.

    The step count that ``schedule`` receives starts at 0 when the warm-up ends.
    """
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
    warm, decayed = optax.join_schedules(warmup, [warmup_steps]), step(milestones, decay)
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
class LearningRateSchedule(_Recipe):
    """A factor that multiplies the learning rate, as a function of the number of updates that the optimizer has made.

    For a worker's (inner) optimizer, the updates are its local steps. For an outer optimizer, they are the outer steps. A warm-up
    starts at the factor 0, as in optax, so the first update changes only the optimizer's state, such as its momentum.

    Floating-point arguments are pytree leaves, so one batched simulation can try several values of them. Step counts are static,
    so changing one causes a new compilation.

    Args:
        kind: The name of the schedule: "constant", "step", "goyal", "cosine", "linear" or "wsd" (see :doc:`/recipes`).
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
                least = int(name != "warmup_steps")
                if type(value) is not int or value < least:
                    raise InvalidInput(key, value, f"an integer, at least {least}")
            else:
                arguments[name] = _number(key, value)
        for name, parameter in parameters.items():
            if name not in arguments and parameter.default is inspect.Parameter.empty:
                raise Conflict(
                    f"optimizer.schedule.{name}",
                    f"The schedule {kind!r} needs the argument {name}. Add it to optimizer.schedule.",
                )
        defaults = {k: p.default for k, p in parameters.items() if p.default is not inspect.Parameter.empty}
        self.kind, self.arguments = kind, defaults | arguments
        needed = arguments.get("warmup_steps", 0) + arguments.get("decay_steps", 1)
        if arguments.get("steps", needed) < needed:
            advice = "The setting steps is the total number of updates, so it must cover both the warm-up and the decay."
            raise InvalidInput("optimizer.schedule.steps", arguments["steps"], f"at least {needed}", advice)

    def __call__(self, count: Any) -> Any:
        """Return the factor that multiplies the learning rate after ``count`` updates. JAX may trace the count."""
        # With an int32 count, JAX would compute the factor in float32 even if the parameters are float64.
        return SCHEDULES[self.kind](**self.arguments)(jnp.asarray(count, dtype=float))


def _milestones(key: str, value: Any, warmup_steps: Any) -> tuple[int, ...]:
    given: list[Any] = list(value) if isinstance(value, Sequence) and not isinstance(value, str) else [None]
    are_positive = all(type(count) is int and count > 0 for count in given)
    if not are_positive or any(a >= b for a, b in itertools.pairwise(given)):
        raise InvalidInput(key, value, "a strictly increasing list of positive integers")
    if given and isinstance(warmup_steps, int) and given[0] < warmup_steps:
        raise InvalidInput(
            key,
            value,
            f"update counts of at least warmup_steps = {warmup_steps}, so that none is in the warm-up",
        )
    return tuple(given)


def _number(key: str, value: Any) -> Any:
    """Check that a hyperparameter is a finite, nonnegative number, and return it as a float.

    Floats are traced by JAX, whereas ints are compiled into the program as constants. Converting an int to a float thus lets runs
    with the values 1 and 0.1 share one compiled program.

    If ``value`` is an array, it is returned without a check. ``key`` is the hyperparameter's name for error messages.
    """
    if isinstance(value, bool | str | list | tuple | Mapping) or value is None:
        raise InvalidInput(key, value, "a finite number, at least 0")
    if not isinstance(value, Real):
        return value  # This is an array with one value per replica, or a traced value.
    if not 0 <= value < float("inf"):
        raise InvalidInput(key, value, "a finite number, at least 0")
    return float(value)


@jax.tree_util.register_pytree_with_keys_class
class Optimizer(_Recipe):
    """An optax optimizer, stored as its name and arguments so that its hyperparameters can be swept and differentiated.

    Wherever an algorithm takes an optimizer, it also accepts a dict such as ``{"kind": "sgd", "learning_rate": 0.1}``. The
    floating-point arguments are pytree leaves, so one batched simulation can try several values of them.

    *Learned optimizers.* With ``kind="learned"``, a small neural network computes the updates (see
    :func:`decentral.optimizer.learned.learned`). Pass the neural network's weights in the argument ``meta_parameters``, as the
    name of weights that come with decentral, as a file, or as a :class:`MetaParameters`. The argument ``step_multiplier`` takes
    the role of the learning rate. It defaults to 0.001, or to 0.01 with ``parametrization="mup"``.

    *Default form of weight decay.* The argument ``decoupled`` chooses between decoupled weight decay and L2 regularization. If it
    is unset, the choice depends on the optimizer:

    - An optax function that has its own argument ``weight_decay`` applies weight decay as it does in optax.
    - Of the other optimizers, "adafactor", "rprop", "sign_sgd" and "signum" use decoupled weight decay. This follows PyTorch's
      Adafactor and the algorithm DeMo.
    - All remaining optimizers use L2 regularization, like PyTorch's SGD and Adam.

    Args:
        kind: The name of an optax optimizer, such as ``"adam"``, or ``"learned"`` for a learned optimizer. It may also be an
            existing ``optax.GradientTransformation``, which takes no further arguments and cannot be swept.
        **arguments: The arguments of the optax function. If ``learning_rate`` is left out or ``None``, the algorithm fills in its
            theoretical step size, if it has one. The following arguments are added by decentral:

            - ``weight_decay``: The coefficient of weight decay, which every optimizer accepts.
            - ``decoupled``: How weight decay is applied to the parameters x. If True, each step also subtracts
              ``learning_rate * weight_decay * x``, with the scheduled learning rate. If False, ``weight_decay * x`` is added to
              the gradient (L2 regularization).
            - ``decay``: The arrays that get weight decay. The default is ``"all"``. ``"matrices"`` selects arrays with two or
              more axes, unless their names mark them as biases or normalization layers. For any other selection, pass a function
              from the parameters to a pytree of booleans. If you pass a number instead, it sets the unrelated argument ``decay``
              of ``optax.rmsprop``.
            - ``clip``: The largest global L2 norm of a gradient (``optax.clip_by_global_norm``). Clipping is applied before
              weight decay, to whatever this optimizer gets as its gradient. That may be one worker's gradient, the mean gradient
              of an all-reduce, the mean model change in an outer step, or the gradient of one pipeline stage.
            - ``schedule``: A :class:`LearningRateSchedule`, or a dict of its arguments. It multiplies the learning rate, or the
              ``step_multiplier`` of a learned optimizer.
            - ``parametrization``: ``"standard"`` (the default), or ``"mup"`` for the maximal update parametrization (µP). µP
              scales the update of each tensor so that a learning rate transfers between model widths. The model must use µP too
              (see ``decentral.model.mup``). µP cannot be combined with weight decay. It supports "sgd" and
              optimizers whose updates do not scale with the gradient, such as Adam.
            - ``shape_scaling``, only for "muon": The factor that scales the update of a matrix of shape (inputs, outputs). The
              default, ``"at_least_one"``, is ``sqrt(max(1, outputs / inputs))``, as in optax and the original Muon. ``"ratio"``
              is ``sqrt(outputs / inputs)``, as in the code of MuLoCo (DiLoCo with Muon).

    Raises:
        InvalidInput: The kind or an argument is unknown, a value is out of range, ``decay`` is given without weight decay, or the
            weights of a learned optimizer cannot be loaded.

    Example:
        >>> import jax.numpy as jnp
        >>> from decentral import Optimizer
        >>> optimizer = Optimizer("sgd", learning_rate=0.1, momentum=0.9)
        >>> optimizer
        Optimizer('sgd', learning_rate=0.1, momentum=0.9)
        >>> params, gradient = jnp.array([1.0, 2.0]), jnp.array([5.0, 5.0])
        >>> state = optimizer.transformation().init(params)
        >>> params, state = optimizer.descend(params, gradient, state)
        >>> print(params)
        [0.5 1.5]
    """

    def __init__(self, kind: str | optax.GradientTransformation = "sgd", **arguments: Any) -> None:
        self.kind, self.arguments = kind, arguments
        if isinstance(kind, optax.GradientTransformation):
            if arguments:
                raise Conflict(
                    "optimizer",
                    f"The arguments {sorted(arguments)} cannot be applied to an existing optax transformation. Pass the "
                    "optimizer's name instead, or add clipping, weight decay and schedules with optax.chain.",
                    sorted(arguments),
                )
            return
        if not isinstance(kind, str) or kind not in optimizers():
            allowed = 'an optax optimizer or "learned"'
            raise InvalidInput("optimizer.kind", kind, allowed, suggest(str(kind), optimizers()))
        accepted = inspect.signature(optimizers()[kind]).parameters
        for name, value in arguments.items():
            if name not in (*accepted, *ADDED_ARGUMENTS):
                allowed = f"only the arguments of {kind if kind == 'learned' else f'optax.{kind}'}, which has no {name!r}"
                raise InvalidInput(
                    f"optimizer.{name}", value, allowed, suggest(name, {*accepted, *ADDED_ARGUMENTS})
                )
        if "learning_rate" in accepted:
            arguments = {"learning_rate": None, **arguments}
        elif kind == "learned":
            arguments = _learned_arguments(arguments)
        for name, value in arguments.items():
            if name not in (*ADDED_ARGUMENTS, "meta_parameters"):
                _check_argument(name, value, accepted[name].default)
        for name in ("learning_rate", "weight_decay", "clip"):
            if arguments.get(name) is not None:
                arguments[name] = _number(f"optimizer.{name}", arguments[name])
        if isinstance(arguments.get("clip"), float) and arguments["clip"] == 0:
            raise InvalidInput("optimizer.clip", 0, "a number above 0", "To turn clipping off, leave it out.")
        if kind == "sgd" and arguments.get("nesterov") and arguments.get("momentum") is None:
            warnings.warn(
                "optimizer.nesterov = True is not used: it needs momentum. Set optimizer.momentum.",
                stacklevel=2,
            )
        if arguments.get("schedule") is not None:
            arguments["schedule"] = _as_schedule(arguments["schedule"])
        if "parametrization" in arguments:
            check_choice("optimizer.parametrization", arguments["parametrization"], PARAMETRIZATIONS)
        if arguments.get("parametrization") == "mup":
            own = accepted["weight_decay"].default if "weight_decay" in accepted else None
            check_mup(kind, arguments.get("weight_decay", own))
        _check_decay(kind, arguments, accepted)
        _check_shape_scaling(arguments)
        self.arguments = arguments

    @property
    def needs_learning_rate(self) -> bool:
        """Whether the learning rate is unset, so that the algorithm must provide a default."""
        return self.arguments.get("learning_rate", 0.0) is None

    @property
    def clips(self) -> bool:
        """Whether the optimizer clips gradients, which it does if its ``clip`` argument is set.

        It is False if the optimizer wraps a ready-made optax transformation, because that cannot be inspected.
        """
        return self.arguments.get("clip") is not None

    @property
    def cost(self) -> OptimizerCost | None:
        """The computational cost of one step of a learned optimizer, which the simulator uses to time that step.

        It is None for all other optimizers, whose steps are assumed to be included in the time of a gradient.
        """
        return learned_cost(self.arguments["meta_parameters"].hidden) if self.kind == "learned" else None

    def with_learning_rate(self, learning_rate: float) -> Optimizer:
        """Return a copy of the optimizer with the given learning rate."""
        return Optimizer(self.kind, **{**self.arguments, "learning_rate": learning_rate})

    def with_meta_parameters(self, meta_parameters: Any) -> Optimizer:
        """Return a copy of this learned optimizer with other meta-parameters (the weights of the optimizer's neural network).

        Args:
            meta_parameters: A :class:`MetaParameters` object. JAX may trace its arrays, as it does in meta-training.

        Raises:
            InvalidInput: This is not a learned optimizer, or the argument is not a :class:`MetaParameters`.
        """
        if self.kind != "learned" or not isinstance(meta_parameters, MetaParameters):
            raise Conflict(
                "optimizer.meta_parameters",
                "with_meta_parameters needs an optimizer of kind 'learned' and a MetaParameters object, but the kind is "
                f"{self.kind!r} and the argument is {shown(meta_parameters)}.",
                meta_parameters,
            )
        other = jax.tree.map(lambda leaf: leaf, self)  # This copy keeps the µP multipliers.
        other.arguments = {**self.arguments, "meta_parameters": meta_parameters}
        return other

    def bound_to(self, problem: Any) -> Optimizer:
        """Return a copy of the optimizer that knows the µP scaling factors of the problem's model.

        Under µP (the maximal update parametrization), the update of each tensor is multiplied by its own factor, so that a
        learning rate transfers between model widths. An optimizer without ``parametrization="mup"`` is returned unchanged.

        Args:
            problem: The problem whose model is trained.

        Raises:
            InvalidInput: The optimizer uses µP, but the problem's model does not.
        """
        if self.arguments.get("parametrization") != "mup":
            return self
        bound = Optimizer(self.kind, **self.arguments)
        bound.multipliers = multipliers_of(problem, self.kind)
        return bound

    def transformation(self) -> optax.GradientTransformation:
        """Return this optimizer as an optax transformation, including its clipping, weight decay and learning-rate schedule.

        The method can be called inside ``jax.jit`` or ``jax.grad``, where the optimizer's hyperparameters are traced values.
        """
        transformation = self._transformation()
        if self.arguments.get("parametrization") == "mup":
            transformation = optax.chain(transformation, optax.stateless(self._scaled))
        if _STEP_SCALE in self.arguments:
            transformation = _scale_steps(transformation, self.arguments[_STEP_SCALE])
        return transformation

    def _scaled(self, updates: Any, params: Any = None) -> Any:
        if self.multipliers is None:
            raise Conflict(
                "optimizer.parametrization",
                "An optimizer with parametrization = 'mup' needs per-tensor factors that depend on the model. Call "
                "optimizer.bound_to(problem) first. simulate and replay do this automatically.",
                "mup",
            )
        return jax.tree.map(lambda update, factor: factor * update, updates, self.multipliers)

    def _transformation(self) -> optax.GradientTransformation:
        if not isinstance(self.kind, str):
            return self.kind
        arguments = dict(self.arguments)
        arguments.pop("parametrization", None)
        arguments.pop(_STEP_SCALE, None)
        clip = arguments.pop("clip", None)
        optimizer = _with_weight_decay(self.kind, arguments)
        return optimizer if clip is None else optax.chain(optax.clip_by_global_norm(clip), optimizer)

    def descend(self, params: Any, gradient: Any, state: Any) -> tuple[Any, Any]:
        """Take one optimizer step.

        Args:
            params: The parameters, as a pytree.
            gradient: The gradient, with the structure of ``params``.
            state: The optimizer's state, initially ``self.transformation().init(params)``.

        Returns:
            The new ``(params, state)``.
        """
        step, state = self.transformation().update(gradient, state, params)
        return optax.apply_updates(params, step), state

    def reset(self, params: Any, state: Any) -> Any:
        """Return a reinitialized optimizer state that keeps its position in the learning-rate schedule.

        Momentum, second moments and Adam's bias correction start again. Besides the position in the schedule, two things are
        kept:

        - The random key of an optimizer that adds noise to gradients.
        - The step count of a learned optimizer, whose updates depend on this count as they would on a schedule.

        Args:
            params: The current parameters.
            state: The optimizer's state before the reset.
        """

        def continues(node: Any) -> bool:
            return type(node).__name__ in _CONTINUED

        def is_node(node: Any) -> bool:
            return continues(node) or isinstance(node, LearnedState | optax.InjectStatefulHyperparamsState)

        def merged(new: Any, old: Any) -> Any:
            if isinstance(old, LearnedState):
                return new._replace(count=old.count)
            if isinstance(old, optax.InjectStatefulHyperparamsState):
                inner = jax.tree.map(merged, new.inner_state, old.inner_state, is_leaf=is_node)
                return old._replace(inner_state=inner)
            return old if continues(old) else jnp.asarray(new, jnp.result_type(old))

        return jax.tree.map(merged, self.transformation().init(params), state, is_leaf=is_node)


def with_scaled_steps(optimizer: Optimizer, factor: jax.Array) -> Optimizer:
    """Return a copy of an optimizer whose steps are multiplied by a scalar, which may be traced."""
    scaled = copy.copy(optimizer)
    scaled.arguments = optimizer.arguments | {_STEP_SCALE: factor}
    return scaled


def _scale_steps(
    transformation: optax.GradientTransformation, factor: jax.Array
) -> optax.GradientTransformation:
    """Scale the steps of a transformation. Unlike ``optax.chain``, this keeps the structure of its state."""

    def update(updates, state, params=None):
        steps, state = transformation.update(updates, state, params)
        return jax.tree.map(lambda leaf: jnp.asarray(factor, leaf.dtype) * leaf, steps), state

    return optax.GradientTransformation(transformation.init, update)


def _scheduled(kind: str, schedule: Any, /, **arguments: Any) -> optax.GradientTransformation:
    """Build the optax optimizer named ``kind``, with its learning rate multiplied by ``schedule`` unless that is None."""
    function = optimizers()[kind]
    if schedule is None:
        return function(**arguments)
    if kind in _CONSTANT_RATE:
        return optax.chain(function(**arguments), optax.scale_by_schedule(schedule))
    for name in ("learning_rate", "adam_learning_rate", "step_multiplier"):
        if arguments.get(name) is not None:
            arguments[name] = _times(arguments[name], schedule)
    return function(**arguments)


def _times(factor: Any, schedule: Any) -> Any:
    return factor if schedule is None else lambda count: factor * schedule(count)


def _with_weight_decay(kind: str, arguments: dict[str, Any]) -> optax.GradientTransformation:
    """Build an optax optimizer, and add a learning-rate schedule and weight decay to it.

    Args:
        kind: The name of the optimizer, such as ``"adam"``.
        arguments: The optimizer's keyword arguments. This dict is modified. It may also hold these entries:

            - ``schedule``: A factor on the learning rate that depends on the step.
            - ``weight_decay``: The strength of the weight decay.
            - ``decoupled``: True for decoupled weight decay as in AdamW, and False for L2 regularization.
            - ``decay``: The choice of the parameters that get weight decay, such as ``"matrices"``.
    """
    accepted = inspect.signature(optimizers()[kind]).parameters
    schedule, decoupled = arguments.pop("schedule", None), arguments.pop("decoupled", None)
    make, mask = partial(_scheduled, kind, schedule), None
    if _is_mask(arguments.get("decay")):
        decay = arguments.pop("decay")
        mask = decay if callable(decay) else _matrices if decay == "matrices" else None

    def then_decayed(optimizer: Any, weight_decay: Any, rate: Any, mask: Any) -> optax.GradientTransformation:
        return optax.chain(optimizer, optax.add_decayed_weights(_times(-weight_decay * rate, schedule), mask))

    if mask is not None and "adam_weight_decay" in arguments:
        # Muon's own mask does not reach the arrays that it leaves to Adam.
        def of_adam(params: Any) -> Any:
            return jax.tree.map(lambda leaf, chosen: chosen and jnp.ndim(leaf) != 2, params, mask(params))

        weight_decay, rate = arguments.pop("adam_weight_decay"), arguments.get("adam_learning_rate")
        rest = _with_weight_decay(
            kind, arguments | {"schedule": schedule, "decoupled": decoupled, "decay": mask}
        )
        return then_decayed(rest, weight_decay, arguments["learning_rate"] if rate is None else rate, of_adam)

    if "weight_decay" in accepted and (decoupled is None or (decoupled and kind in DECOUPLED_IN_OPTAX)):
        if mask is None:
            return make(**arguments)
        if name := _mask_name(accepted):
            return make(**arguments, **{name: mask})
        parts: dict[Any, Any] = {True: make(**arguments), False: make(**arguments | {"weight_decay": 0.0})}
        return optax.partition(parts, mask)

    weight_decay = arguments.pop("weight_decay", None)
    if "weight_decay" in accepted:
        weight_decay = accepted["weight_decay"].default if weight_decay is None else weight_decay
        arguments["weight_decay"] = 0.0
    if weight_decay is None:
        return make(**arguments)
    if decoupled or (decoupled is None and kind in DECOUPLED_BY_DEFAULT):
        rate = arguments["step_multiplier" if kind == "learned" else "learning_rate"]
        return then_decayed(make(**arguments), weight_decay, rate, mask)
    return optax.chain(optax.add_decayed_weights(weight_decay, mask), make(**arguments))


def _learned_arguments(given: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the arguments of a learned optimizer, and return them as a complete dict.

    Meta-parameters that are given by name or path are loaded, and ``step_multiplier`` gets its default if it is unset.
    """
    arguments = {"meta_parameters": None, "step_multiplier": None, **given}
    meta = arguments["meta_parameters"]
    if isinstance(meta, str | os.PathLike):
        try:
            meta = load_meta_parameters(meta)
        except InvalidInput as error:
            raise error.renamed(f"optimizer.{error.name}") from None
    elif not isinstance(meta, MetaParameters):
        raise InvalidInput(
            "optimizer.meta_parameters", meta, "a MetaParameters object, the path of a saved one, or the name of a packaged one",
            f"The packaged names are {', '.join(SHIPPED)}.",
        )  # fmt: skip
    arguments["meta_parameters"] = meta
    if arguments["step_multiplier"] is None:  # The released optimizers use a larger default in µP.
        arguments["step_multiplier"] = 0.01 if arguments.get("parametrization") == "mup" else 0.001
    numeric = (
        "step_multiplier",
        "exponent_multiplier",
        *(name for name in arguments if name.endswith("_epsilon")),
    )
    return arguments | {
        name: _number(f"optimizer.{name}", arguments[name]) for name in numeric if name in arguments
    }


ADDED_ARGUMENTS = ("weight_decay", "decay", "decoupled", "clip", "schedule", "parametrization")


def _check_argument(name: str, value: Any, default: Any) -> None:
    """Check the type and the range of one argument of an optax optimizer, because optax itself checks very little.

    The expected type and range are inferred from the argument's ``name`` and from its ``default`` value in optax.
    """
    key = f"optimizer.{name}"
    plain = isinstance(value, bool | int | float | str)
    if "dtype" in name and value is not None:
        try:
            floating = isinstance(value, str | np.dtype | type) and jnp.issubdtype(value, jnp.floating)
        except TypeError:
            floating = False
        if not floating:
            raise InvalidInput(key, value, 'a floating type, such as "float32" or "bfloat16"')
    elif name.endswith("mask") and plain and type(value) is not type(default):
        raise InvalidInput(
            key, value, "a function or a pytree", 'To decay only weight matrices, set decay = "matrices".'
        )
    elif plain and isinstance(value, bool) != isinstance(default, bool):
        raise InvalidInput(key, value, "true or false" if isinstance(default, bool) else "a number")
    elif isinstance(value, str) and not isinstance(default, str):
        raise InvalidInput(key, value, "a number")
    elif type(default) is int and not isinstance(value, Integral):
        raise InvalidInput(key, value, "an integer")
    elif isinstance(value, Real) and not isinstance(value, bool):
        if not -float("inf") < value < float("inf"):
            raise InvalidInput(key, value, "a finite number")
        if name in ("momentum", "b1", "b2", "b3") and not 0 <= value < 1:
            raise InvalidInput(key, value, "a number, at least 0 and below 1")


def _mask_name(accepted: Mapping[str, Any]) -> str | None:
    """Return the name of the argument with which an optax optimizer selects the parameters that get weight decay.

    ``accepted`` holds the optimizer's argument names. The result is None if there is no such argument.
    """
    return next((name for name in ("mask", "weight_decay_mask") if name in accepted), None)


_NORMALIZATION = re.compile(r"norm(?!al$)|(^|_)(ln|bn|gn)(_?[0-9f]+)?$")


def _matrices(params: Any) -> Any:
    """Return a pytree of booleans that marks the weight matrices in ``params``, so that only they get weight decay.

    A weight matrix has at least two axes, and its name is not that of a bias or a normalization scale. The name is needed because
    biases and scales can also have several axes: in stacked layers or experts, in Flax's attention, and in Equinox's
    convolutions.
    """

    def is_matrix(path: tuple, leaf: Any) -> bool:
        parts = re.findall(r"[a-z_]\w*", jax.tree_util.keystr(path).lower())
        *_, layer, name = "", "", *(part for part in parts if part not in ("value", "raw_value"))
        is_bias = {"bias", "biases"} & set(name.split("_"))
        is_norm = name == "scale" or (name in ("weight", "gamma", "beta") and _NORMALIZATION.search(layer))
        return jnp.ndim(leaf) >= 2 and not is_bias and not is_norm

    return jax.tree_util.tree_map_with_path(is_matrix, params)


def _is_mask(decay: Any) -> bool:
    return isinstance(decay, str) or callable(decay)


def _check_decay(kind: str, arguments: Mapping[str, Any], accepted: Mapping[str, Any]) -> None:
    decay, decoupled = arguments.get("decay"), arguments.get("decoupled")
    if "decay" in accepted and not _is_mask(decay):
        decay = None
    if decay is not None and not callable(decay):
        check_choice("optimizer.decay", decay, DECAYS)
    if decoupled is not None:
        check_flag("optimizer.decoupled", decoupled)
    for name, value in (("decay", decay), ("decoupled", decoupled)):
        if value is None:
            continue
        if "weight_decay" not in accepted and arguments.get("weight_decay") is None:
            raise Conflict(
                f"optimizer.{name}",
                f"{name} = {value!r} configures weight decay, but this {kind} optimizer has none. "
                f"Set weight_decay, or remove {name}.",
                value,
            )
        if (own := _mask_name(accepted)) and arguments.get(own, accepted[own].default) is not accepted[
            own
        ].default:
            raise Conflict(
                f"optimizer.{name}",
                f"{name} = {value!r} cannot be combined with optax's argument {own}. Remove {own}, and use optimizer.decay"
                " to select the parameters that get weight decay.",
                value,
            )


def _as_schedule(value: Any) -> LearningRateSchedule:
    if isinstance(value, LearningRateSchedule):
        return value
    if not isinstance(value, Mapping):
        raise InvalidInput(
            "optimizer.schedule", value, "a LearningRateSchedule, or a table (dict) with the key 'kind'"
        )
    table = dict(value)
    return LearningRateSchedule(table.pop("kind", None), **table)


def as_optimizer(value: Any, name: str = "optimizer") -> Optimizer:
    """Convert an optax transformation or a dict of arguments to an :class:`Optimizer`. An ``Optimizer`` is returned as it is.

    Args:
        value: An ``Optimizer``, an optax transformation, or a dict such as ``{"kind": "sgd", "learning_rate": 0.1}``.
        name: The name of the setting, for error messages.

    Raises:
        InvalidInput: The value has another type, or the dict has an unknown optimizer name or an invalid argument.
    """
    if isinstance(value, Optimizer):
        return value
    if isinstance(value, optax.GradientTransformation):
        return Optimizer(value)
    if isinstance(value, Real) and not isinstance(value, bool):
        value = {"kind": "sgd", "learning_rate": value}
    elif isinstance(value, str):
        value = {"kind": value}
    elif (
        inspect.isfunction(value) and value.__module__.startswith("optax.") and value.__name__ in optimizers()
    ):
        value = {"kind": value.__name__}
    if not isinstance(value, Mapping) or not all(isinstance(key, str) for key in value):
        raise InvalidInput(
            name,
            value,
            "an optax transformation, a name such as 'adamw', a learning rate for SGD, or a table (dict) with the key 'kind'",
        )
    try:
        return Optimizer(**value)
    except InvalidInput as error:
        if name == "optimizer":
            raise
        renamed = (
            name + error.name.removeprefix("optimizer") if error.name.startswith("optimizer") else error.name
        )
        raise error.renamed(renamed) from None


def given_optimizer(value: Any, name: str = "optimizer") -> Optimizer:
    """Convert a value to an :class:`Optimizer`, and check that its learning rate is set.

    Algorithms that have no default learning rate use this function.

    Args:
        value: An ``Optimizer``, an optax transformation, or a dict such as ``{"kind": "sgd", "learning_rate": 0.1}``.
        name: The name of the setting, for error messages.

    Raises:
        InvalidInput: The learning rate is missing, or an outer optimizer is "noisy_sgd", whose noise would make the workers'
            outer steps differ.
    """
    optimizer = as_optimizer(value, name)
    if optimizer.needs_learning_rate:
        raise Conflict(
            f"{name}.learning_rate",
            f"This algorithm has no default learning rate, and none is given (None). Set {name}.learning_rate.",
        )
    if name == "outer_optimizer" and optimizer.kind == "noisy_sgd":
        raise InvalidInput(
            f"{name}.kind",
            optimizer.kind,
            "an optimizer without random noise",
            "All workers must take the same outer step, but each would draw different noise.",
        )
    return optimizer


def noisy_sgd(
    learning_rate: Any, eta: float = 0.01, gamma: float = 0.55, key: int = 0
) -> optax.GradientTransformation:
    """Return ``optax.noisy_sgd`` with its random key stored as an integer array, so that it can be part of a worker's state."""
    noisy = optax.noisy_sgd(learning_rate, eta, gamma, key)
    return optax.GradientTransformation(
        lambda params: own_noise(noisy.init(params), jax.random.key(key)), noisy.update
    )


def muon(*, shape_scaling: str = "at_least_one", **arguments: Any) -> optax.GradientTransformation:
    """Return the Muon optimizer of ``optax.contrib``, with a choice of how the update of a matrix is scaled by its shape.

    For a matrix of shape (inputs, outputs), ``shape_scaling="at_least_one"`` gives optax's factor
    ``sqrt(max(1, outputs / inputs))``, and ``"ratio"`` gives ``sqrt(outputs / inputs)``.
    """
    original = optax.contrib.muon(**arguments)
    if shape_scaling == "at_least_one":
        return original

    def correction(leaf: jax.Array) -> float:
        return min(1.0, leaf.shape[1] / leaf.shape[0]) ** 0.5 if leaf.ndim == 2 else 1.0

    def update(gradient, state, params=None):
        # Muon reads the parameters only for weight decay. Dividing them first keeps the correction out of that term.
        divided = jax.tree.map(lambda leaf: leaf / correction(leaf), params)
        step, state = original.update(gradient, state, divided)
        return jax.tree.map(lambda leaf: correction(leaf) * leaf, step), state

    return optax.GradientTransformation(original.init, update)


# Optimizer validates its arguments against this signature.
muon.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
    [
        *inspect.signature(optax.contrib.muon).parameters.values(),
        inspect.signature(muon).parameters["shape_scaling"],
    ]
)


def _check_shape_scaling(arguments: Mapping[str, Any]) -> None:
    if "shape_scaling" not in arguments:
        return
    scaling = arguments["shape_scaling"]
    check_choice("optimizer.shape_scaling", scaling, SHAPE_SCALINGS)
    for name in ("consistent_rms", "muon_weight_dimension_numbers"):
        if scaling == "ratio" and arguments.get(name) is not None:
            raise Conflict(
                "optimizer.shape_scaling",
                f"Muon cannot combine shape_scaling = 'ratio' with {name}. Remove {name}, or set shape_scaling = "
                "'at_least_one'.",
                scaling,
            )


def own_noise(state: Any, key: jax.Array) -> Any:
    """Give a worker's optimizers their own random keys for gradient noise, and return the worker's new state.

    An optimizer such as ``optax.noisy_sgd`` stores a random key in its state. All workers would otherwise start with the same
    key, and add the same noise. The new keys are derived from the old ones and from the worker's ``key``.
    """

    def is_noise(node: Any) -> bool:
        return isinstance(node, optax.AddNoiseState)

    def owned(node: Any) -> Any:
        if not is_noise(node):
            return node
        given = unwrap_keys(node.rng_key)
        seeds = given.reshape(-1, given.shape[-1])[:, -1]  # A pipeline has one key per stage.
        seeds += jnp.arange(seeds.size, dtype=seeds.dtype)
        keys = jax.vmap(lambda seed: jax.random.key_data(jax.random.fold_in(key, seed)))(seeds)
        return node._replace(rng_key=keys.reshape(given.shape))

    return jax.tree.map(owned, state, is_leaf=is_noise)


@cache
def optimizers() -> dict[str, Callable[..., optax.GradientTransformation]]:
    """Return a dict from the name of each supported optimizer to the function that builds it.

    These are the learned optimizer (``"learned"``) and the optax optimizers that take a learning rate and do no line search.
    """
    functions = (
        (name, getattr(optax, name)) for name in dir(optax) if not name.startswith(("_", "scale_by_"))
    )
    return (
        {"learned": learned}
        | {
            name: function
            for name, function in functions
            if inspect.isfunction(function)
            and "learning_rate" in inspect.signature(function).parameters
            and name not in ("lbfgs", "optimistic_adam")  # optimistic_adam_v2 replaces the latter.
        }
        | {"noisy_sgd": noisy_sgd, "muon": muon}
    )


def bound_to(algorithm: Any, problem: Any) -> Any:
    """Return a copy of the algorithm whose optimizers know the µP scaling factors of the problem's model.

    Under µP (the maximal update parametrization), the update of each tensor is multiplied by its own factor. Optimizers that do
    not use µP are unchanged. The optimizers of wrapped (inner) algorithms are included.
    """
    return jax.tree.map(
        lambda node: node.bound_to(problem) if _is_optimizer(node) else node, algorithm, is_leaf=_is_optimizer
    )


def _is_optimizer(node: Any) -> bool:
    return isinstance(node, Optimizer)
