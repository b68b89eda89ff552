"""Support for non-trainable model state, such as BatchNorm statistics, with any algorithm.

An algorithm sees only the trainable parameters. :class:`WithModelState` wraps the algorithm so that, in both executors, the
model's state accompanies every gradient, every message and every point at which a gradient is evaluated.
"""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

MODEL_ORACLE = "model"
"""The name of the gradient oracle whose input and output are :class:`ModelTensors`, which include non-trainable state."""


class ModelTensors(NamedTuple):
    """A model's parameters or their gradient, together with its non-trainable state, such as BatchNorm statistics.

    A gradient computation takes one such object with parameters, and returns one with the gradient. Because both have the same
    structure, the gradient can be stored in place of the parameters.

    Attributes:
        tensors: The trainable parameters, or their gradient.
        model_state: The non-trainable state. It is the state before the forward pass if ``tensors`` holds parameters, and the
            state after the forward pass if ``tensors`` holds a gradient.
        loss: The mini-batch loss if ``tensors`` is a gradient, and 0 otherwise.
        weight: The total weight if this is a weighted sum of gradients, and 1 otherwise.
    """

    tensors: Any
    model_state: Any
    loss: Any
    weight: Any

    @classmethod
    def at(cls, params: Any, model_state: Any, dtype: Any) -> ModelTensors:
        """Bundle parameters and a non-trainable model state into the input of a gradient computation."""
        return cls(params, model_state, jnp.zeros((), dtype), jnp.ones((), dtype))


class BatchLog(NamedTuple):
    """The mini-batch loss and the gradient norm of a worker's latest update.

    The flag ``is_set`` shows whether these two values have been recorded yet.
    """

    loss: Any
    gradient_norm: Any
    is_set: Any


class TrainingState(NamedTuple):
    """The state of a worker, or of a single global model, that trains a :class:`~decentral.problem.ModelProblem`.

    Attributes:
        algorithm: The algorithm's own state.
        model_state: The non-trainable state of the model.
        log: The loss and the gradient norm of the latest update.
    """

    algorithm: Any
    model_state: Any
    log: BatchLog


class AggregatorState(NamedTuple):
    """The state of a server that aggregates the models of workers.

    Attributes:
        algorithm: The algorithm's own state.
        model_state: The non-trainable state of the model.
        collected: The sum of the workers' non-trainable model states that have arrived since the last reply.
        count: The number of those states.
    """

    algorithm: Any
    model_state: Any
    collected: list
    count: Any


class StateMessage(NamedTuple):
    """An algorithm's message (``payload``), together with the sender's non-trainable model state.

    ``model_state`` lists the floating-point arrays of that state, such as BatchNorm statistics. It is empty if the run does not
    average them.
    """

    payload: Any
    model_state: list


class StateReply(NamedTuple):
    """A server's reply (``payload``), together with the server's non-trainable model state, such as BatchNorm statistics.

    The worker that receives the reply replaces its own non-trainable state with the server's.
    """

    payload: Any
    model_state: list


class StateSum(NamedTuple):
    """The weighted sum of messages in an all-reduce or a mixing step, for a model with non-trainable state.

    Attributes:
        payload: The weighted sum of the algorithm's messages.
        model_state: The weighted sum of the senders' non-trainable states, such as BatchNorm statistics.
        weight: The sum of the weights, which need not be 1 (as in push-sum). The receiver divides ``model_state`` by it.
    """

    payload: Any
    model_state: list
    weight: Any


class ModelStateRule(NamedTuple):
    """The rule by which workers share a model's non-trainable state, such as BatchNorm statistics.

    Attributes:
        is_averaged: Whether the model state is sent with every message and averaged on arrival.
        senders: The number of nodes that send messages to one server. It sets the server's averaging rate: each message moves the
            server's model state ``1 / senders`` of the way toward the sender's.
    """

    is_averaged: bool
    senders: int = 1


@dataclasses.dataclass(frozen=True)
class WithModelState:
    """A wrapper that lets any algorithm carry and average a model's non-trainable state, such as BatchNorm statistics.

    It has the same methods as an ``Algorithm``.

    The model state is averaged in a way that depends on the communication:

    * An all-reduce or a mixing step gives each worker the weighted mean of the model states.
    * A message from one worker to another moves the receiver's model state half-way to the sender's, if the edge has weight 1.
    * A message to a server moves the server's model state ``1 / senders`` of the way to the sender's. Here ``senders`` is the
      number of nodes that send to that server.
    * A server's reply replaces the worker's model state.

    These are convex combinations, so a running variance cannot become negative. Integer arrays, such as step counters, are never
    sent.

    Attributes:
        inner: The algorithm.
        rule: The rule that determines whether and how fast the model state is averaged.
        initial: The model state at the start of the run.
    """

    inner: Any
    rule: ModelStateRule
    initial: Any
    oracle = MODEL_ORACLE

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def sent_state(self, model_state: Any) -> list:
        """Return the arrays of a model's non-trainable state that are attached to each message.

        These are its floating-point arrays if the run averages that state, and none otherwise.
        """
        return [leaf for leaf in jax.tree.leaves(model_state) if self.rule.is_averaged and _is_floating(leaf)]

    def _moved(self, model_state: Any, target: list, rate: Any) -> Any:
        """Return the non-trainable model state with each floating-point array moved toward the matching array of ``target``.

        The new array is ``(1 - rate) * old + rate * target``, or the target itself if ``rate`` is None.
        """
        if not target:
            return model_state
        arrived = iter(target)

        def moved(leaf):
            if not _is_floating(leaf):
                return leaf
            return next(arrived) if rate is None else (1 - rate) * leaf + rate * next(arrived)

        return jax.tree.map(moved, model_state)

    def with_update_weight(self, weight):  # noqa: D102
        return dataclasses.replace(self, inner=self.inner.with_update_weight(weight))

    def init(self, params, key):  # noqa: D102
        zero = jnp.zeros((), jax.tree.leaves(params)[0].dtype)
        return TrainingState(
            self.inner.init(params, key), self.initial, BatchLog(zero, zero, jnp.asarray(False))
        )

    def init_server(self, params, key):  # noqa: D102
        collected = [jnp.zeros_like(leaf) for leaf in self.sent_state(self.initial)]
        count = jnp.zeros((), jax.tree.leaves(params)[0].dtype)
        return AggregatorState(self.inner.init_server(params, key), self.initial, collected, count)

    def flow(self, state, dt):  # noqa: D102
        return state._replace(algorithm=self.inner.flow(state.algorithm, dt))

    def query_point(self, state):  # noqa: D102
        params = self.inner.query_point(state.algorithm)
        return ModelTensors.at(params, state.model_state, jax.tree.leaves(params)[0].dtype)

    def update(self, state, gradient, key):  # noqa: D102
        return _trained(self.inner.update(state.algorithm, gradient.tensors, key), gradient)

    def reduce(self, state, gradient, count, key):  # noqa: D102
        return _trained(self.inner.reduce(state.algorithm, gradient.tensors, count, key), gradient)

    def message(self, state, local, key):  # noqa: D102
        payload, algorithm = self.inner.message(
            state.algorithm, _ParameterOracle(local, state.model_state), key
        )
        return StateMessage(payload, self.sent_state(state.model_state)), state._replace(algorithm=algorithm)

    def decode(self, message):  # noqa: D102
        return message._replace(payload=self.inner.decode(message.payload))

    def receive(self, state, message, mine, weight):  # noqa: D102
        target = message.model_state
        if isinstance(message, StateSum):
            target = [leaf / jnp.where(message.weight == 0, 1, message.weight) for leaf in target]
        rate = weight / 2 if isinstance(message, StateMessage) else None
        return state._replace(
            algorithm=self.inner.receive(state.algorithm, message.payload, mine.payload, weight),
            model_state=self._moved(state.model_state, target, rate),
        )

    def serve(self, server, message, key):  # noqa: D102
        algorithm, reply = self.inner.serve(server.algorithm, message.payload, key)
        return self._replied(self._collected(server, message), algorithm, reply)

    def collect(self, server, message, key):  # noqa: D102
        algorithm = self.inner.collect(server.algorithm, message.payload, key)
        return self._collected(server, message)._replace(algorithm=algorithm)

    def respond(self, server, message):  # noqa: D102
        return self._replied(server, *self.inner.respond(server.algorithm, message.payload))

    def without_pending(self, server):  # noqa: D102
        algorithm = self.inner.without_pending(server.algorithm)
        return server._replace(algorithm=algorithm, count=jnp.zeros_like(server.count))

    def _collected(self, server: AggregatorState, message: StateMessage) -> AggregatorState:
        collected = jax.tree.map(jnp.add, server.collected, message.model_state)
        return server._replace(collected=collected, count=server.count + 1)

    def _replied(
        self, server: AggregatorState, algorithm: Any, reply: Any
    ) -> tuple[AggregatorState, StateReply]:
        mean = [total / jnp.maximum(server.count, 1) for total in server.collected]
        model_state = self._moved(server.model_state, mean, jnp.minimum(server.count / self.rule.senders, 1))
        emptied = jax.tree.map(jnp.zeros_like, (server.collected, server.count))
        return AggregatorState(algorithm, model_state, *emptied), StateReply(
            reply, self.sent_state(model_state)
        )

    def eval_params(self, state):  # noqa: D102
        return self.inner.eval_params(state.algorithm)

    def messages_sent(self, state):  # noqa: D102
        return self.inner.messages_sent(state.algorithm)

    def metrics(self, state):  # noqa: D102
        return self.inner.metrics(state.algorithm)


class _ParameterOracle:
    """A wrapper of the gradient oracle that ``Algorithm.message`` receives, for models with non-trainable state.

    It takes plain parameters and returns a plain gradient. Any change that the forward pass makes to the non-trainable state,
    such as BatchNorm statistics, is discarded.
    """

    def __init__(self, local: Any, model_state: Any) -> None:
        self._local, self._model_state, self.worker = local, model_state, local.worker

    def gradient(self, params):
        point = ModelTensors.at(params, self._model_state, jax.tree.leaves(params)[0].dtype)
        return self._local.gradient(point).tensors


def _trained(algorithm: Any, gradient: ModelTensors) -> TrainingState:
    """Build a worker's new state from the algorithm's updated state and the by-products of the gradient computation.

    The by-products are the model's new non-trainable state, the mini-batch loss and the norm of the gradient.
    """
    # The weight is 0 in the padding of a batch of events.
    weight = jnp.where(gradient.weight == 0, 1, gradient.weight)
    model_state = jax.tree.map(
        lambda leaf: leaf / weight if _is_floating(leaf) else leaf, gradient.model_state
    )
    norm = jnp.sqrt(sum(jnp.vdot(leaf, leaf) for leaf in jax.tree.leaves(gradient.tensors)))
    return TrainingState(algorithm, model_state, BatchLog(gradient.loss / weight, norm, jnp.asarray(True)))


def with_current_model_state(point: Any, state: Any) -> Any:
    """Combine parameters that were saved earlier (``point``) with the non-trainable model state that the worker has now.

    This is used for a stale gradient, which is computed at old parameters. Its forward pass updates non-trainable state such as
    BatchNorm statistics. Starting from the old statistics would undo any averaging since the parameters were saved.
    """
    return point._replace(model_state=state.model_state) if isinstance(point, ModelTensors) else point


def as_summand(message: Any, dtype: Any) -> Any:
    """Prepare a worker's message for the weighted sum of an all-reduce or a mixing step.

    Non-trainable model state, such as BatchNorm statistics, must be averaged even if the weights do not add up to 1. A message
    that carries such state therefore gets an extra field with the value 1. After the summation, this field holds the total
    weight, by which the receiver divides the state. Other messages are returned unchanged.
    """
    return StateSum(*message, jnp.ones((), dtype)) if isinstance(message, StateMessage) else message


def scaled(gradient: Any, factor: jax.Array) -> Any:
    """Multiply a gradient by a factor.

    If the gradient is bundled with a loss and with non-trainable model state, those are not scaled.
    """
    if isinstance(gradient, ModelTensors):
        return gradient._replace(tensors=scaled(gradient.tensors, factor))
    return jax.tree.map(lambda leaf: leaf * factor.astype(leaf.dtype), gradient)


def _is_floating(leaf: Any) -> bool:
    return jnp.issubdtype(leaf.dtype, jnp.floating)
