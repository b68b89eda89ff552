"""Checks that an optimizer gets what its documentation requires.

A transformation does not reveal its parts, so they are recognized by the classes in its state.
These are listed by name, because optax does not export all of them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import jax
import optax

from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict, InvalidInput
from decentral.optimizer.iterates import evaluation_point, nodes_of

_NEEDS_LOSS = (
    "needs the loss or further evaluations of the model, but algorithms pass only a gradient to "
    "their optimizers. Use an optimizer such as 'adamw' with a schedule, or 'prodigy', which "
    "needs no tuning."
)
_NEEDS_EXAMPLES = (
    "needs one gradient per example, but workers compute the mean over a batch. For clipping and "
    "noise without a privacy guarantee, use 'noisy_sgd' with clip."
)
_WRAPS = (
    "wraps another optimizer, so it cannot be selected by name. Build it with optax, and "
    "pass the result."
)

REJECTED = {
    **dict.fromkeys(
        ("lbfgs", "momo", "momo_adam", "polyak_sgd", "reduce_on_plateau", "sophia"), _NEEDS_LOSS
    ),
    **dict.fromkeys(("lookahead", "mechanize", "sam", "schedule_free"), _WRAPS),
    "dpsgd": _NEEDS_EXAMPLES,
    "optimistic_adam": "is deprecated in optax. Use 'optimistic_adam_v2'.",
}
"""The reason why each of these optax optimizers cannot be selected by name."""

_UNUSABLE = {
    "DifferentiallyPrivateAggregateState": f"Differentially private SGD {_NEEDS_EXAMPLES}",
    "LookaheadState": (
        "optax.lookahead must be the outermost transformation. Move the others into "
        "its fast optimizer."
    ),
}
_OWN_ITERATE = {
    "COCOBState": "COCOB",
    "MadgradState": "MADGRAD",
    "SAMState": "SAM",
    "ScheduleFreeState": "A schedule-free optimizer",
    "SlowWeightsState": "Lookahead",
    "TorchIterateState": "This PyTorch optimizer",
}
_ESTIMATED_RATE = {
    "DAdaptAdamWState": "D-Adaptation",
    "DoGState": "DoG",
    "DoWGState": "DoWG",
    "MechanicState": "Mechanic",
    "ProdigyState": "Prodigy",
    "ScaleByDistanceOverGradientsState": "DoG",
}
_NOT_AVERAGEABLE = {"GaLoreState": "GaLore", "SAMState": "SAM", "ScaleByLBFGSState": "L-BFGS"}
_EXTRA_ARGUMENT = re.compile(r"required keyword-only argument|\b(grad_fn|obj_fn|value_fn)\b")


def _look_up(table: Mapping[str, str], state: PyTree) -> str | None:
    classes = (type(node).__name__ for node in nodes_of(state))
    return next((table[name] for name in classes if name in table), None)


def trial_state(transformation: optax.GradientTransformation, params: PyTree, name: str) -> PyTree:
    """Trace one step of the optimizer in the setting ``name``, and return its state's shapes."""

    def step(params):
        state = transformation.init(params)
        why_unusable = _look_up(_UNUSABLE, state)
        if why_unusable:
            raise Conflict(name, why_unusable)
        # These two calls only have to succeed. The parameters stand in for the gradient.
        transformation.update(params, state, params)
        evaluation_point(params, state)
        return state

    try:
        return jax.eval_shape(step, params)
    except InvalidInput:
        raise
    except (TypeError, ValueError, AttributeError, KeyError) as error:
        cause = str(error).partition("\n")[0]
        # Some optimizers, such as line searches, fail because update needs the loss as a
        # further argument.
        if _EXTRA_ARGUMENT.search(cause):
            raise Conflict(name, f"This optimizer {_NEEDS_LOSS}") from error
        advice = (
            "Check its arguments, and that masks and labels have the structure of the "
            "model's parameters."
        )
        raise Conflict(
            name, f"A test step of the optimizer failed: {cause.rstrip('.')}. {advice}"
        ) from error


def check_accumulators(state: PyTree, accumulators: str) -> None:
    """Reject an optimizer whose state loses its meaning when it is averaged or reset."""
    optimizer = _look_up(_NOT_AVERAGEABLE, state)
    if optimizer and accumulators == "average":
        message = (
            f"The states that {optimizer} has on different workers cannot be averaged. Use another "
            "optimizer or all-reduce."
        )
        raise Conflict("algorithm.accumulators", message, accumulators)
    optimizer = _look_up(_ESTIMATED_RATE, state)
    if optimizer and accumulators == "reset":
        message = (
            f"A reset would return the step size that {optimizer} estimates to almost 0. Use "
            "'local' or 'average'."
        )
        raise Conflict("algorithm.accumulators", message, accumulators)


def check_no_own_iterate(state: PyTree, change: str, remedy: str) -> None:
    """Reject an optimizer that would undo a ``change`` of the parameters that it did not make."""
    optimizer = _look_up(_OWN_ITERATE, state)
    if optimizer:
        message = (
            f"{optimizer} keeps its own copy of the parameters, so it would undo {change}. {remedy}"
        )
        raise Conflict("optimizer", message)


def check_no_noise(state: PyTree) -> None:
    """Reject an outer optimizer that contains ``optax.add_noise``."""
    if any(isinstance(node, optax.AddNoiseState) for node in nodes_of(state)):
        message = (
            "All workers must take the same outer step, but each would draw different noise. "
            "Remove the noise."
        )
        raise Conflict("outer_optimizer", message)
