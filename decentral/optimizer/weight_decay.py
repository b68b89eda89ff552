"""Coupled and decoupled weight decay for every optimizer, and the choice of the arrays that get it.

Coupled decay is added to the gradient before the optimizer, and decoupled decay to the step after
it. The argument ``decay`` is the mask that selects the arrays. ``accepted`` holds the parameters of
the optax function.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict, check_choice, check_flag
from decentral.optimizer.catalog import Kind, builder_of, scheduled
from decentral.optimizer.schedules import times

Mask = Callable[[PyTree], PyTree]
"""A function that marks the parameters that get weight decay."""

DECAYS = ("all", "matrices")
"""The values of ``decay``, which applies weight decay to all arrays or only to matrices."""

DECOUPLED_IN_OPTAX = (
    "acprop",
    "adabelief",
    "adamaxw",
    "adamw",
    "adan",
    "ademamix",
    "dadapt_adamw",
    "galore",
    "lion",
    "muon",
    "nadamw",
    "prodigy",
    "simplified_ademamix",
)
"""The optimizers whose optax function has a decoupled ``weight_decay``, as in AdamW."""

DECOUPLED_BY_DEFAULT = ("adafactor", "rprop", "sign_sgd", "signum")
"""The optimizers that lack ``weight_decay`` in optax, and get a decoupled one as in PyTorch."""

NEVER_DECOUPLED = ("cocob", "dog", "dowg", "madgrad", "schedule_free_adamw", "schedule_free_sgd")
"""The optimizers that would undo a decay step, or whose learning rate is not their step size."""


def with_weight_decay(kind: Kind, arguments: dict[str, Any]) -> optax.GradientTransformation:
    """Build a named optimizer with its schedule and weight decay. ``arguments`` is modified."""
    schedule = arguments.pop("schedule", None)
    decoupled = arguments.pop("decoupled", None)
    mask = _pop_mask(arguments)
    # Only Muon can have this second decay, for the arrays that it leaves to Adam.
    adam_decay = _pop_masked_adam_decay(arguments, schedule, mask)

    # The optax function's own decay is used if it is known to have the requested form, or if none
    # is requested. Otherwise, it is turned off and replaced by a separate transformation.
    accepted = inspect.signature(builder_of(kind)).parameters
    builtin_form_fits = decoupled is None or (decoupled and kind in DECOUPLED_IN_OPTAX)
    if "weight_decay" in accepted and builtin_form_fits:
        make_optimizer = partial(scheduled, kind, schedule)
        optimizer = _with_builtin_decay(make_optimizer, arguments, mask, _mask_name(accepted))
    else:
        if decoupled is None:
            decoupled = kind in DECOUPLED_BY_DEFAULT
        weight_decay = _take_over_decay(arguments, accepted)
        optimizer = _with_added_decay(kind, arguments, weight_decay, schedule, mask, decoupled)
    return optimizer if adam_decay is None else optax.chain(optimizer, adam_decay)


def coupled_decay(kind: Kind, arguments: Mapping[str, Any], params: PyTree) -> PyTree | None:
    """Return the term that an optimizer's weight decay adds to the gradient, if it is coupled."""
    has_own_form = (
        kind in DECOUPLED_BY_DEFAULT
        or "weight_decay" in inspect.signature(builder_of(kind)).parameters
    )
    if arguments.get("weight_decay") is None or arguments.get("decoupled", has_own_form):
        return None
    decay = optax.add_decayed_weights(arguments["weight_decay"], _pop_mask(dict(arguments)))
    term, _ = decay.update(optax.tree.zeros_like(params), decay.init(params), params)
    return term


def _pop_masked_adam_decay(
    arguments: dict[str, Any], schedule: optax.Schedule | None, mask: Mask | None
) -> optax.GradientTransformation | None:
    """Remove Muon's ``adam_weight_decay`` if there is a mask, and return a step in its place.

    Muon leaves all arrays but matrices to Adam, and its own mask does not reach those.
    """
    if mask is None or "adam_weight_decay" not in arguments:
        return None

    def adam_mask(params: PyTree) -> PyTree:
        return jax.tree.map(
            lambda leaf, chosen: chosen and jnp.ndim(leaf) != 2, params, mask(params)
        )

    rate = arguments.get("adam_learning_rate")
    if rate is None:
        rate = arguments["learning_rate"]
    return _decoupled_decay(arguments.pop("adam_weight_decay"), rate, schedule, adam_mask)


def _take_over_decay(
    arguments: dict[str, Any], accepted: Mapping[str, inspect.Parameter]
) -> float | None:
    """Turn off optax's weight decay in ``arguments``, and return its coefficient, if any."""
    weight_decay = arguments.pop("weight_decay", None)
    if "weight_decay" in accepted:
        if weight_decay is None:
            weight_decay = accepted["weight_decay"].default
        arguments["weight_decay"] = 0.0
    return weight_decay


def _with_added_decay(
    kind: Kind,
    arguments: dict[str, Any],
    weight_decay: float | None,
    schedule: optax.Schedule | None,
    mask: Mask | None,
    decoupled: bool,
) -> optax.GradientTransformation:
    """Build an optimizer whose weight decay, if any, is a separate step before or after it."""
    optimizer = scheduled(kind, schedule, **arguments)
    if weight_decay is None:
        return optimizer
    if decoupled:
        rate = arguments["step_multiplier" if kind == "learned" else "learning_rate"]
        return optax.chain(optimizer, _decoupled_decay(weight_decay, rate, schedule, mask))
    return optax.chain(optax.add_decayed_weights(weight_decay, mask), optimizer)


def _decoupled_decay(
    weight_decay: float, rate: float, schedule: optax.Schedule | None, mask: Mask | None
) -> optax.GradientTransformation:
    """Return the step that shrinks the masked parameters by the scheduled learning rate."""
    return optax.add_decayed_weights(times(-weight_decay * rate, schedule), mask)


def _pop_mask(arguments: dict[str, Any]) -> Mask | None:
    """Remove ``decay`` if it selects parameters, and return its mask. None selects all of them."""
    if not _is_mask(arguments.get("decay")):
        return None
    decay = arguments.pop("decay")
    if callable(decay):
        return decay
    return matrices if decay == "matrices" else None


def _with_builtin_decay(
    make: Callable[..., optax.GradientTransformation],
    arguments: dict[str, Any],
    mask: Mask | None,
    mask_name: str | None,
) -> optax.GradientTransformation:
    """Build an optimizer that applies its own optax weight decay to the masked parameters."""
    if mask is None:
        return make(**arguments)
    if mask_name:
        return make(**arguments, **{mask_name: mask})
    decayed = make(**arguments)
    undecayed = make(**arguments | {"weight_decay": 0.0})
    return optax.partition({True: decayed, False: undecayed}, mask)


def _mask_name(accepted: Mapping[str, inspect.Parameter]) -> str | None:
    """Return the name of an optax function's argument for a weight decay mask, if it has one."""
    return next((name for name in ("mask", "weight_decay_mask") if name in accepted), None)


_NORMALIZATION = re.compile(r"norm(?!al$)|(^|_)(ln|bn|gn)(_?[0-9f]+)?$")


def matrices(params: PyTree) -> PyTree:
    """Mark the arrays that have at least two axes and are not named like a bias or a norm.

    Biases and scales have several axes in stacked layers or experts, Flax's attention and
    Equinox's convolutions.
    """

    def is_matrix(path: tuple, leaf: jax.Array) -> bool:
        parts = re.findall(r"[a-z_]\w*", jax.tree_util.keystr(path).lower())
        parts = [part for part in parts if part not in ("value", "raw_value")]
        name = parts[-1] if parts else ""
        layer = parts[-2] if len(parts) > 1 else ""
        is_bias = {"bias", "biases"} & set(name.split("_"))
        is_norm = name == "scale" or (
            name in ("weight", "gamma", "beta") and _NORMALIZATION.search(layer)
        )
        return jnp.ndim(leaf) >= 2 and not is_bias and not is_norm

    return jax.tree_util.tree_map_with_path(is_matrix, params)


def _is_mask(decay: object) -> bool:
    return isinstance(decay, str) or callable(decay)


def check_decay(
    kind: Kind, arguments: Mapping[str, Any], accepted: Mapping[str, inspect.Parameter]
) -> None:
    """Reject settings of weight decay that have no effect or contradict each other."""
    decay = arguments.get("decay")
    decoupled = arguments.get("decoupled")
    if "decay" in accepted and not _is_mask(decay):
        # A number is optax's own argument of this name, as in rmsprop, and is unrelated
        # to weight decay.
        decay = None
    if decay is not None and not callable(decay):
        check_choice("optimizer.decay", decay, DECAYS)
    if decoupled is not None:
        check_flag("optimizer.decoupled", decoupled)
    if decoupled and kind in NEVER_DECOUPLED:
        message = f"The optimizer {kind} has its own form of weight decay. Remove decoupled."
        raise Conflict("optimizer.decoupled", message, decoupled)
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
        # The optax function may have its own argument for the mask, which must then
        # keep its default.
        mask_name = _mask_name(accepted)
        if (
            mask_name
            and mask_name in arguments
            and arguments[mask_name] is not accepted[mask_name].default
        ):
            raise Conflict(
                f"optimizer.{name}",
                f"{name} = {value!r} cannot be combined with optax's argument {mask_name}. Remove "
                f"{mask_name}, and use optimizer.decay to select the parameters that "
                "get weight decay.",
                value,
            )
