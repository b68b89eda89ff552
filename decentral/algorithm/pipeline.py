"""The base class of pipeline-parallel methods, whose stages update asynchronously."""

from __future__ import annotations

import warnings
from typing import Any, ClassVar, NamedTuple, TypeVar

import jax
import jax.numpy as jnp

from decentral.algorithm.base import WithOptimizer, choose, pytree, static
from decentral.errors import Conflict, InvalidInput, check_integer
from decentral.protocol.base import Environment

Own = TypeVar("Own", bound="StageAlgorithm")


class StageState(NamedTuple):
    """The state of one pipeline stage.

    Attributes:
        x: The stage's parameters.
        optimizer: The state of the stage's optimizer.
        total: The sum of the gradients since the last update, divided by ``accumulate``. It is None if ``accumulate`` is 1.
    """

    x: Any
    optimizer: Any
    total: Any


class Stash(NamedTuple):
    """The values that a pipeline stage keeps from the forward pass of a batch until it computes that batch's gradient.

    Attributes:
        inputs: The stage's inputs, or None if they are not kept.
        weights: The stage's parameters at the time of the forward pass, or None if they are not kept.
    """

    inputs: Any
    weights: Any


@pytree
class StageAlgorithm(WithOptimizer):
    """The base class of pipeline algorithms, in which each stage has a separate optimizer and updates after every k batches.

    A subclass defines how the gradients are computed.

    Args:
        optimizer: The optimizer, as an :class:`~decentral.Optimizer`, a dict of its arguments or an optax transformation. Its
            learning rate must be given. Each stage has a separate optimizer state.
        accumulate: k, the number of gradients that are averaged for one update.
    """

    broadcasts_error: ClassVar[bool] = False
    """Whether the stages learn from the broadcast output error (:meth:`feedback_update`) instead of a backward pass."""
    accumulate: int = static(default=1)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer("algorithm.accumulate", self.accumulate)

    @property
    def events_per_update(self) -> int:
        return self.accumulate

    def resolve(self: Own, problem: Any, environment: Environment | None) -> Own:
        resolved = super().resolve(problem, environment)
        if problem is not None and problem.stages is None:
            raise InvalidInput(
                "problem.kind",
                problem.name,
                "a model made of pipeline stages",
                "Use a layered model such as mlp, or build one with from_stages.",
            )
        if problem is not None and problem.workers_per_model == 1:
            raise Conflict(
                "problem.pipeline",
                f"{type(self).__name__} needs one pipeline stage per worker, but problem.pipeline is False. Set it to true.",
                False,
            )
        if problem is not None:
            resolved.optimizer.bound_to(problem)  # This raises an error for µP.
            if resolved.optimizer.clips:
                warnings.warn(
                    "optimizer.clip limits the norm of each stage's gradient and not of the whole model's, because the stages "
                    "of a pipeline have separate optimizers.",
                    stacklevel=2,
                )
        return resolved

    def init(self, params, key) -> dict[str, StageState]:
        """Create the initial training state of every stage of a pipeline-parallel model.

        Stages with the same architecture, such as repeated residual blocks, form a named group. Their arrays are stacked along a
        leading axis with one entry per stage.

        Args:
            params: A dict from the name of each group to the stacked parameters of its stages.
            key: A random key, which is not used.

        Returns:
            A dict from the name of each group to the stacked states of its stages.
        """
        return {kind: jax.vmap(self._init)(stacked) for kind, stacked in params.items()}

    def _init(self, x) -> StageState:
        total = None if self.accumulate == 1 else jax.tree.map(jnp.zeros_like, x)
        return StageState(x, self.optimizer.transformation().init(x), total)

    def eval_params(self, state):
        """Return the parameters in ``state``, which is the state of one pipeline stage or the dict of all stages' states."""
        if isinstance(state, StageState):
            return state.x
        return {kind: stages.x for kind, stages in state.items()}

    def forward(self, stage, state, inputs, samples) -> tuple[Any, Any]:
        """Run the forward pass of one batch through a pipeline stage other than the last.

        Args:
            stage: The stage's part of the model, whose function ``apply`` maps parameters and inputs to outputs.
            state: The algorithm's state at this stage, including the stage's parameters.
            inputs: The activations from the previous stage. The first stage has none.
            samples: The input data of the batch at the first stage, and ``None`` at the others. The stage need not store the
                data, because :meth:`backward` receives them again.

        Returns:
            A pair ``(outputs, stash)`` of the activations for the next stage and the values kept for the backward pass.
        """
        raise self._lacks("forward(stage, state, inputs, samples)")

    def forward_backward(self, stage, loss, state, inputs, labels, count) -> tuple[Any, Any]:
        """Run the forward and backward passes of one batch at the last stage of a pipeline.

        Args:
            stage: The stage's part of the model, whose function ``apply`` maps parameters and inputs to outputs.
            loss: A function of the stage's outputs and the labels that returns the scalar loss.
            state: The algorithm's state at this stage, including the stage's parameters.
            inputs: The activations from the previous stage.
            labels: The labels of the batch.
            count: The number of gradients that this stage has computed before.

        Returns:
            A pair ``(state, activation_gradient)`` of the new state and the message for the previous stage.
        """
        raise self._lacks("forward_backward(stage, loss, state, inputs, labels, count)")

    def backward(self, stage, state, activation_gradient, stash, count, samples) -> tuple[Any, Any]:
        """Run the backward pass of one batch through a pipeline stage other than the last.

        Args:
            stage: The stage's part of the model, whose function ``apply`` maps parameters and inputs to outputs.
            state: The algorithm's state at this stage, including the stage's parameters.
            activation_gradient: The message from the next stage's backward pass.
            stash: The values that :meth:`forward` kept for this batch.
            count: The number of gradients that this stage has computed before.
            samples: The input data of the batch at the first stage, and ``None`` at the others.

        Returns:
            A pair ``(state, activation_gradient)`` of the new state and the message for the previous stage.
        """
        raise self._lacks("backward(stage, state, activation_gradient, stash, count, samples)")

    def forward_error(self, stage, loss, state, inputs, labels) -> tuple[Any, Any]:
        """Run the forward pass of one batch at the last stage of a pipeline, and compute the output error.

        This method is for direct feedback alignment, in which every stage learns from the output error and there is no backward
        pass. The output error is the gradient of the loss with respect to the neural network's output.

        Args:
            stage: The stage's part of the model, whose function ``apply`` maps parameters and inputs to outputs.
            loss: A function of the stage's outputs and the labels that returns the scalar loss.
            state: The algorithm's state at this stage, including the stage's parameters.
            inputs: The activations from the previous stage.
            labels: The labels of the batch.

        Returns:
            A pair ``(error, stash)`` of the output error, which is sent to all stages, and the values kept for
            :meth:`feedback_update`.
        """
        raise self._lacks("forward_error(stage, loss, state, inputs, labels)")

    def feedback_update(self, stage, state, error, stash, count, samples, projection) -> Any:
        """Return the new state of a pipeline stage after it has learned from one batch by direct feedback alignment.

        In direct feedback alignment, there is no backward pass through the pipeline. Each stage instead computes its update from
        a random projection of the output error, which is the gradient of the loss with respect to the neural network's output.

        Args:
            stage: The stage's part of the model, whose function ``apply`` maps parameters and inputs to outputs.
            state: The algorithm's state at this stage, including the stage's parameters.
            error: The output error of the batch, which :meth:`forward_error` has computed at the last stage.
            stash: The values that the forward pass kept for this batch.
            count: The number of errors that this stage has processed before.
            samples: The input data of the batch at the first stage, and ``None`` at the others.
            projection: An ``engine.instructions.FeedbackArguments`` with the layer index and the random keys that define this
                stage's projection of the error. It is ``None`` at the last stage, which uses the error directly.
        """
        raise self._lacks("feedback_update(stage, state, error, stash, count, samples, projection)")

    def descend(self, state: StageState, gradient, count) -> StageState:
        """Apply a new gradient to a pipeline stage, with gradient accumulation, and return the stage's new state.

        The stage collects ``self.accumulate`` gradients, and then takes one optimizer step with their mean. ``count`` is the
        number of gradients that the stage has computed before this one.
        """
        if self.accumulate == 1:
            x, optimizer = self.optimizer.descend(state.x, gradient, state.optimizer)
            return StageState(x, optimizer, None)
        total = jax.tree.map(lambda sum_, new: sum_ + new / self.accumulate, state.total, gradient)
        x, optimizer = self.optimizer.descend(state.x, total, state.optimizer)
        stepped = StageState(x, optimizer, jax.tree.map(jnp.zeros_like, total))
        return choose((count + 1) % self.accumulate == 0, stepped, state._replace(total=total))

    def message(self, state, local, key) -> tuple[Any, Any]:
        """Return the parameters as the message to send, together with the unchanged state.

        These messages are used in data-parallel training, in which several pipelines each train a copy of the model. A stage then
        averages its parameters with the corresponding stage of other pipelines.
        """
        return self.eval_params(state), state

    def receive(self, state, message, mine, weight):
        if not isinstance(state, StageState):
            return {kind: self.receive(one, message[kind], mine[kind], weight) for kind, one in state.items()}
        x = jax.tree.map(lambda a, theirs, ours: a + 0.5 * weight * (theirs - ours), state.x, message, mine)
        return state._replace(x=x)

    def conserved(self, state):
        return self.eval_params(state)
