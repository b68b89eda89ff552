"""The maximal update parametrization (µP): the role of each parameter tensor, and the factor that scales its updates.

In µP the pre-activations neither vanish nor grow with the width, at initialization and during training. The best hyperparameters
of a narrow model therefore transfer to a wide one.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import jax

from decentral.errors import Conflict, check_choice, check_integer

PARAMETRIZATIONS = ("standard", "mup")
"""The ways to initialize a model and scale its updates: the standard one, or the maximal update parametrization (µP)."""
IN_PROPORTION = ("sgd",)
"""The optimizers whose updates are proportional to the gradients."""
OF_ORDER_1 = (
    *("learned", "adam", "adamw", "adamax", "adabelief", "amsgrad", "nadam", "nadamw", "rmsprop"),
    *("lion", "sign_sgd"),
)
"""The optimizers whose updates do not change when all gradients are rescaled, apart from the effect of their epsilon."""
KINDS = ("input", "hidden", "output", "vector")


@dataclasses.dataclass(frozen=True)
class Role:
    """The role of a parameter tensor in the maximal update parametrization (µP), which determines how its updates are scaled.

    A problem whose model uses µP stores one ``Role`` per parameter tensor in its attribute ``roles``.

    Args:
        kind: How the tensor's dimensions depend on the width of the model.

            - ``"hidden"`` is a matrix or convolution whose input and output dimensions both grow with the width.
            - ``"input"`` is a matrix or convolution in which only the output dimension grows with the width.
            - ``"output"`` is a matrix or convolution in which only the input dimension grows with the width.
            - ``"vector"`` is a bias or the scale of a normalization layer.

        fan_in: The number of inputs of each output unit.
        fan_out: The number of output units, or the length of a vector.
    """

    kind: str
    fan_in: int = 1
    fan_out: int = 1

    def __post_init__(self) -> None:
        check_choice("role.kind", self.kind, KINDS)
        check_integer("role.fan_in", self.fan_in)
        check_integer("role.fan_out", self.fan_out)

    @property
    def multiplier(self) -> float:
        """The factor on this tensor's updates under the maximal update parametrization (µP), if the optimizer is Adam-like.

        An optimizer is Adam-like if the entries of its updates are of order 1, whatever the size of the gradient. For SGD,
        ``gradient_multiplier`` applies instead.

        The factor is ``1 / fan_in`` for the weights of a hidden layer, and 1 for all other tensors. ``fan_in`` is the layer's
        actual number of inputs.

        Some implementations of µP measure the width relative to a narrower base model. We use the actual width, as does the code
        of µLO, a paper on learned optimizers (https://arxiv.org/abs/2406.00153).
        """
        return 1.0 / self.fan_in if self.kind == "hidden" else 1.0

    @property
    def gradient_multiplier(self) -> float:
        """The factor on this tensor's updates under the maximal update parametrization (µP), if the optimizer is SGD.

        SGD's updates are proportional to the gradient, whose entries are of order ``1 / width`` in a wide neural network. The
        factor compensates for this. It is:

        - ``fan_out`` for the weights of the input layer and for vectors such as biases.
        - 1 for the weights of a hidden layer.
        - ``fan_in`` for the weights of the output layer.

        For Adam-like optimizers, ``multiplier`` applies instead.
        """
        return {"input": self.fan_out, "hidden": 1.0, "output": self.fan_in, "vector": self.fan_out}[
            self.kind
        ] * 1.0


def multipliers_of(problem: Any, kind: str) -> Any:
    """Return the factor by which the maximal update parametrization (µP) scales the updates of each parameter tensor.

    ``kind`` is the name of the optimizer, such as ``"adam"``. The result is a pytree of floats with the parameters' structure.

    The factors assume that the model divides its logits by the fan-in of its output layer, as the built-in models do.

    The factors follow Yang et al. 2022, "Tensor Programs V". Their dependence on the width is checked against ``MuAdam`` and
    ``MuSGD`` in the authors' code (https://github.com/microsoft/mup).

    Raises:
        InvalidInput: The problem's model does not use µP, or is split into a pipeline.
    """
    if problem.workers_per_model > 1:
        message = (
            "The maximal update parametrization ('mup') is not supported with pipeline parallelism. "
            "Use 'standard', or set problem.pipeline to false."
        )
        raise Conflict("optimizer.parametrization", message, got="mup")
    if problem.roles is None:
        raise Conflict(
            "optimizer.parametrization",
            f"The optimizer uses the maximal update parametrization ('mup'), but the model of the problem {problem.name} "
            "does not. Set problem.parametrization = 'mup' (for mlp and transformer), pass roles= to from_sample_loss, "
            "or use 'standard' for the optimizer.",
            got="mup",
        )
    name = "gradient_multiplier" if kind in IN_PROPORTION else "multiplier"
    return jax.tree.map(lambda role: getattr(role, name), problem.roles)


def check_mup(kind: str, weight_decay: Any) -> None:
    """Check that an optimizer and its weight decay can be used with the maximal update parametrization (µP).

    ``kind`` is the name of the optimizer. µP supports an optimizer only if it is known how the optimizer's updates scale with the
    model's width. This scaling is unknown, for example, for optimizers that use norms of whole tensors or compare gradients with
    a constant.

    Weight decay must be zero, because µP has no clear rule for it. An L2 term that is added to the gradient does not shrink with
    the width as the gradient does. For decoupled weight decay, as in AdamW, conventions differ.

    Raises:
        InvalidInput: The optimizer is not supported, or its weight decay is nonzero.
    """
    if kind not in (*IN_PROPORTION, *OF_ORDER_1):
        known = ", ".join((*IN_PROPORTION, *OF_ORDER_1))
        raise Conflict(
            "optimizer.parametrization",
            f"The optimizer {kind} does not support the maximal update parametrization ('mup'). "
            f"Use 'standard', or one of these optimizers: {known}.",
            got="mup",
        )
    if weight_decay not in (None, 0.0):
        raise Conflict(
            "optimizer.weight_decay",
            f"parametrization = 'mup' does not support weight decay, but weight_decay is {weight_decay!r}. "
            f"Set it to 0 explicitly, because {kind} may have a nonzero default.",
            got=weight_decay,
        )
