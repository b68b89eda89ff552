"""PETRA and its variants, which train the stages of a pipeline with delayed gradients."""

from __future__ import annotations

from typing import NamedTuple

from decentral._internal.pytrees import PyTree
from decentral.algorithm.base import pytree, static
from decentral.algorithm.pipeline import StageAlgorithm, StageState, Stash
from decentral.errors import check_choice
from decentral.protocol.base import Environment, Requirements


class StashPolicy(NamedTuple):
    """The choice of which values a pipeline stage saves in the forward pass for use in the backward pass.

    The variants of the pipeline-parallel method PETRA differ in this choice. It matters because a stage's weights may be updated
    between the two passes of a batch.

    Attributes:
        inputs: ``"kept"`` if the stage saves its inputs. ``"rebuilt"`` if a reversible stage instead reconstructs them from its
            outputs.
        weights: The use that the backward pass makes of the old weights from the forward pass:

            - ``"none"``: They are not saved. The backward pass uses the current weights.
            - ``"gradient"``: They are used to compute the gradient, but not to reconstruct the inputs.
            - ``"both"``: They are used for both purposes.
    """

    inputs: str
    weights: str


VARIANTS = {
    "petra": StashPolicy("rebuilt", "none"),
    "dsp": StashPolicy("kept", "none"),
    "delayed": StashPolicy("kept", "both"),
    "approximate_input": StashPolicy("rebuilt", "gradient"),
    "stored_weights": StashPolicy("rebuilt", "both"),
}
"""For each ``variant`` of PETRA, the inputs and weights that a stage keeps from the forward pass for the backward pass."""


class ActivationGradient(NamedTuple):
    """The message that a pipeline stage sends to the previous stage in the backward pass.

    Attributes:
        inputs: The activations that the receiving stage produced in the forward pass, and that the sending stage took as inputs.
            A reversible receiver needs them to reconstruct its own inputs. The field is None if all stages save their inputs.
        gradient: The gradient of the loss with respect to these activations.
    """

    inputs: PyTree
    gradient: PyTree


@pytree
class PETRA(StageAlgorithm):
    r"""PETRA, which trains a pipeline of reversible stages with stale gradients.

    The stages j = 1, ..., J do not wait for each other, so 2J - 1 batches are in the pipeline at a time. Each stage updates its
    parameters after every k batches. Between the forward and the backward pass of one batch, stage j thus makes 2 (J - j) / k
    updates, and its gradient is stale.

    A reversible stage stores no activations. In the backward pass, the next stage sends back the activations :math:`\tilde x_j`
    and their gradient :math:`\delta_{j+1}`. Stage j reconstructs its inputs by inverting its function :math:`F_j` at its current
    parameters :math:`\theta_j`:

    .. math:: \tilde x_{j-1} = F_j^{-1}(\tilde x_j, \theta_j), \quad
              (\delta_j, G) = \mathrm{vjp}_{F_j}(\tilde x_{j-1}, \theta_j)[\delta_{j+1}].

    Here vjp is the vector-Jacobian product, :math:`\delta_j` is the gradient with respect to the stage's inputs, and G is the
    gradient with respect to its parameters. A stage that is not reversible stores its inputs instead. The first stage reads its
    input data again. The backward pass reuses the dropout masks of the forward pass, and updates the running statistics.

    The method equals exact backpropagation if only one batch is in the pipeline at a time, or if the pipeline is emptied before
    every update, as it is under the pipeline schedules ``gpipe`` and ``1f1b``.

    Args:
        optimizer: The optimizer, as an :class:`~decentral.Optimizer`, a dict of its arguments or an optax transformation. Its
            learning rate must be given. Each stage has a separate optimizer state.
        accumulate: k, the number of gradients that are averaged for one update.
        variant: The way in which a stage gets its inputs and its weights for the backward pass. Stored values are those of the
            batch's forward pass.

            - ``"petra"`` reconstructs the inputs, and uses the current weights throughout.
            - ``"dsp"`` stores the inputs (activation checkpointing), and uses the current weights.
            - ``"delayed"`` stores the inputs and the weights, which gives exact but stale gradients.
            - ``"approximate_input"`` reconstructs the inputs with the current weights, but computes the gradient with stored
              weights.
            - ``"stored_weights"`` stores the weights, and uses them for both the reconstruction and the gradient.

    References:
        Rivaud, Fournier, Pumir, Belilovsky, Eickenberg, Oyallon: PETRA, https://arxiv.org/abs/2406.02052. The method is checked
        against the paper and the authors' code.
    """

    variant: str = static(default="petra")

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("algorithm.variant", self.variant, VARIANTS)

    @property
    def oracle(self) -> str:
        """The kind of gradient that PETRA needs. It is always ``"gradient"``, the ordinary gradient from backpropagation."""
        return "gradient"

    def requirements(self, environment: Environment) -> Requirements:
        """Return the communication that PETRA needs, which is a pipeline with one worker per stage and a backward pass.

        Args:
            environment: The run's communication graph, rates and delays. The result does not depend on them.
        """
        return Requirements(patterns=("stages",), local_steps=self.accumulate)

    def forward(self, stage, state: StageState, inputs) -> tuple[PyTree, Stash]:
        policy = VARIANTS[self.variant]
        kept = inputs if policy.inputs == "kept" or not stage.is_reversible else None
        weights = None if policy.weights == "none" else state.x
        return stage.forward(state.x, inputs), Stash(kept, weights)

    def forward_backward(self, stage, state: StageState, inputs) -> tuple[StageState, ActivationGradient]:
        error = stage.error(stage.forward(state.x, inputs))
        gradient, input_gradient = stage.backward(state.x, inputs, error)
        return self.descend(stage, state, gradient), self._activation_gradient(inputs, input_gradient)

    def backward(
        self, stage, state: StageState, activation_gradient: ActivationGradient, stash: Stash
    ) -> tuple[StageState, ActivationGradient]:
        policy = VARIANTS[self.variant]
        weights = state.x if policy.weights == "none" else stash.weights
        inputs = stash.inputs
        if inputs is None and stage.is_reversible:
            inverse_weights = stash.weights if policy.weights == "both" else state.x
            inputs = stage.inverse(inverse_weights, activation_gradient.inputs)
        gradient, input_gradient = stage.backward(weights, inputs, activation_gradient.gradient)
        return self.descend(stage, state, gradient), self._activation_gradient(inputs, input_gradient)

    def _activation_gradient(self, inputs, gradient) -> ActivationGradient:
        return ActivationGradient(None if VARIANTS[self.variant].inputs == "kept" else inputs, gradient)
