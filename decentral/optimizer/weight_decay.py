"""Coupled and decoupled weight decay for every optimizer, and the choice of the arrays that get it."""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral.errors import Conflict, check_choice, check_flag
from decentral.optimizer.catalog import optimizers, scheduled
from decentral.optimizer.schedules import times

DECAYS = ("all", "matrices")
"""The values of an optimizer's ``decay``, which applies weight decay to all arrays or only to weight matrices."""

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
"""Optimizers without a ``weight_decay`` in optax, to which a decoupled one is added, as in PyTorch and DeMo."""

NEVER_DECOUPLED = ("cocob", "dog", "dowg", "madgrad", "schedule_free_adamw", "schedule_free_sgd")
"""Optimizers that would undo a separate decay step, or whose ``learning_rate`` is not their step size."""


def with_weight_decay(kind: str, arguments: dict[str, Any]) -> optax.GradientTransformation:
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
    make, mask = partial(scheduled, kind, schedule), None
    if _is_mask(arguments.get("decay")):
        decay = arguments.pop("decay")
        mask = decay if callable(decay) else matrices if decay == "matrices" else None

    def then_decayed(optimizer: Any, weight_decay: Any, rate: Any, mask: Any) -> optax.GradientTransformation:
        return optax.chain(optimizer, optax.add_decayed_weights(times(-weight_decay * rate, schedule), mask))

    if mask is not None and "adam_weight_decay" in arguments:
        # Muon's own mask does not reach the arrays that it leaves to Adam.
        def of_adam(params: Any) -> Any:
            return jax.tree.map(lambda leaf, chosen: chosen and jnp.ndim(leaf) != 2, params, mask(params))

        weight_decay, rate = arguments.pop("adam_weight_decay"), arguments.get("adam_learning_rate")
        rest = with_weight_decay(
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


def _mask_name(accepted: Mapping[str, Any]) -> str | None:
    """Return the name of the argument with which an optax optimizer selects the parameters that get weight decay.

    ``accepted`` holds the optimizer's argument names. The result is None if there is no such argument.
    """
    return next((name for name in ("mask", "weight_decay_mask") if name in accepted), None)


_NORMALIZATION = re.compile(r"norm(?!al$)|(^|_)(ln|bn|gn)(_?[0-9f]+)?$")


def matrices(params: Any) -> Any:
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


def check_decay(kind: str, arguments: Mapping[str, Any], accepted: Mapping[str, Any]) -> None:
    """Reject settings of weight decay that have no effect or contradict each other."""
    decay, decoupled = arguments.get("decay"), arguments.get("decoupled")
    if "decay" in accepted and not _is_mask(decay):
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
        if (own := _mask_name(accepted)) and arguments.get(own, accepted[own].default) is not accepted[
            own
        ].default:
            raise Conflict(
                f"optimizer.{name}",
                f"{name} = {value!r} cannot be combined with optax's argument {own}. Remove {own}, and use optimizer.decay"
                " to select the parameters that get weight decay.",
                value,
            )
