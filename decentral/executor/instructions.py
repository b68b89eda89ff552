"""The computation of each event type (op), written for a single event. The executors batch these functions or loop over them.

Each function, called an *instruction*, receives one :class:`Actor` per worker or server and one value per buffer slot. It returns
the new value of each operand, or None for an operand that it does not write. Instructions use an algorithm only through its pure
methods.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from decentral.arrays import as_inexact
from decentral.model.state import (
    ModelTensors,
    as_summand,
    rebased_on_server,
    rebased_on_worker,
    with_current_model_state,
    with_start,
    without_start,
)
from decentral.random_keys import Draw

__all__ = ["INSTRUCTIONS"]


class Actor(NamedTuple):
    """A worker, server or pipeline stage that takes part in one event, with its state, its algorithm and its gradient oracle.

    The functions that compute events receive one ``Actor`` per participant. A replica is the set of workers of one seed.

    Attributes:
        state: The current state, or None if the event does not read it.
        elapsed: The time since the state was last written, in the time unit of ``Algorithm.flow`` (the algorithm's continuous
            dynamics between events).
        count: The number of earlier events of this type on this state. It selects the random draws of the event.
        algorithm: The algorithm with the hyperparameters of the worker's replica.
        oracle: The function ``oracle(params, key, count)`` that returns a gradient of the worker's local objective. Its ``key``
            comes from :meth:`stream`.
        key: The worker's random key, derived from the seed of its replica and its index within the replica.
        start: The initial state of the worker, to which it is reset after a failure, or None if no worker is ever reset.
        number: The index of the worker within its replica.
        stage: In a pipeline, the ``StagePass`` that computes this stage's part of the model on the event's batch.
        weight_to: A function that returns the weight of an exchange with a given worker, or None if all weights are 1.
    """

    state: Any
    elapsed: jax.Array
    count: jax.Array
    algorithm: Any
    oracle: Callable
    key: jax.Array
    start: Any = None
    number: Any = 0
    stage: Any = None
    weight_to: Callable | None = None

    def stream(self, purpose: Draw) -> jax.Array:
        """Return the worker's base random key for one purpose, such as sampling mini-batches. It is the same in all events."""
        return jax.random.fold_in(self.key, int(purpose))

    def draw(self, purpose: Draw) -> jax.Array:
        """Return a random key for one purpose, such as an update or a message, that is specific to this worker and this event."""
        return jax.random.fold_in(self.stream(purpose), self.count)

    def forked(self, purpose: Draw, index: Any = 0) -> Actor:
        """Return a copy of this worker (an ``Actor``) whose random numbers are independent of the original's.

        Every event type counts its events from 0, and an event's random numbers depend on that count and on the worker's key. Two
        event types on one worker could therefore draw the same numbers. Giving one of them this copy prevents that.

        Args:
            purpose: The use of the copy, from which its new random key is derived.
            index: An integer that distinguishes several copies with the same purpose.
        """
        return self._replace(key=jax.random.fold_in(self.stream(purpose), index))


class Pair(NamedTuple):
    """The two messages that a worker needs to complete an exchange.

    ``theirs`` is the partner's message or the server's reply, and ``mine`` is the message that the worker sent.
    """

    theirs: Any
    mine: Any


class FromWorker(NamedTuple):
    """A message of a pairwise exchange, together with the index of its sender.

    It is used when the edges have different weights, so that the receiver can look up the weight of the edge to the sender.
    """

    message: Any
    sender: Any


class Local:
    """The ``local`` argument of ``Algorithm.message``, which gives the algorithm the worker's index and its gradient oracle.

    An algorithm uses it to put a gradient into a message.

    Attributes:
        worker: The index of the worker among the workers of its seed, an int32 scalar.
    """

    def __init__(self, actor: Actor) -> None:
        self._actor = actor
        self.worker = jnp.asarray(actor.number, jnp.int32)

    def gradient(self, params):
        """Return a stochastic gradient of the worker's objective at ``params``, for use inside ``Algorithm.message``.

        All calls for one message use the same mini-batch, as variance reduction requires. The mini-batch and the gradient noise
        come from their own random stream, so they are independent of anything that ``Algorithm.message`` draws from its ``key``.
        """
        return self._actor.oracle(params, self._actor.stream(Draw.MESSAGE_GRADIENT), self._actor.count)


def gradient(worker: Actor) -> tuple[Any]:
    """Compute a worker's local gradient and apply it at the same instant, and return the worker's new state."""
    algorithm, state = worker.algorithm, worker.state
    if not algorithm.reads_before_flow:
        state = algorithm.flow(state, worker.elapsed)
    grad = worker.oracle(algorithm.query_point(state), worker.stream(Draw.GRADIENT), worker.count)
    if algorithm.reads_before_flow:
        state = algorithm.flow(state, worker.elapsed)
    return (algorithm.update(state, grad, worker.draw(Draw.UPDATE)),)


def send_message(actor: Actor) -> tuple[Any, Any]:
    """Return the message that a worker sends now, and the worker's state after sending.

    The state is also advanced to the current time by the algorithm's continuous dynamics (``Algorithm.flow``).
    """
    algorithm, state = actor.algorithm, actor.state
    if not algorithm.reads_before_flow:
        state = algorithm.flow(state, actor.elapsed)
    message, state = algorithm.message(state, Local(actor), actor.draw(Draw.MESSAGE))
    if algorithm.reads_before_flow:
        state = algorithm.flow(state, actor.elapsed)
    return message, state


def offer_message(actor: Actor) -> tuple[Any, Any]:
    """Return one worker's message in a pairwise exchange, and its state after sending."""
    message, state = send_message(actor)
    if actor.weight_to is None:
        return message, state
    return FromWorker(message, jnp.asarray(actor.number, jnp.int32)), state


def apply_message(actor: Actor, state, theirs, mine):
    """Decode the incoming message and the worker's own message, and return the state after the algorithm's ``receive``."""
    algorithm, weight = actor.algorithm, 1.0
    if isinstance(theirs, FromWorker) and actor.weight_to is not None:
        theirs, mine, weight = theirs.message, mine.message, actor.weight_to(theirs.sender)
    return algorithm.receive(state, algorithm.decode(theirs), algorithm.decode(mine), weight)


def exchange(first: Actor, second: Actor) -> tuple[Any, Any]:
    """Execute an instantaneous pairwise exchange, in which both workers send and receive a message.

    The result is the new states of the two workers.
    """
    (ours, state), (theirs, other) = offer_message(first), offer_message(second)
    return apply_message(first, state, theirs, ours), apply_message(second, other, ours, theirs)


def gradient_start(worker: Actor, slot: None) -> tuple[None, Any]:
    """Begin a gradient computation that takes time, by saving the parameters at which the gradient will be computed.

    :func:`gradient_commit` later computes the gradient and applies it.

    Returns:
        A pair ``(None, parameters)``. The None means that the worker's state does not change.
    """
    algorithm, state = worker.algorithm, worker.state
    if not algorithm.reads_before_flow:
        state = algorithm.flow(state, worker.elapsed)
    point = algorithm.query_point(state)
    return None, with_start(point, point)


def gradient_commit(worker: Actor, point) -> tuple[Any, None]:
    """Finish a gradient computation that took time, and update the worker's current state with the gradient.

    The gradient is computed at ``point``, the parameters that :func:`gradient_start` saved when the computation began.
    """
    if isinstance(point, ModelTensors) and worker.algorithm.rule.is_live:
        return apply_live_gradient(worker, evaluate(worker, point)[1])
    return apply_gradient(worker, evaluate(worker, with_current_model_state(point, worker.state))[1])


def apply_live_gradient(worker: Actor, grad) -> tuple[Any, None]:
    """Apply a gradient that a real process has computed while it kept receiving messages."""
    return apply_gradient(worker, rebased_on_worker(grad, worker.state))


def apply_gradient(worker: Actor, grad) -> tuple[Any, None]:
    """Advance a worker's state to the current time, and update it with a gradient that has already been computed."""
    state = worker.algorithm.flow(worker.state, worker.elapsed)
    return worker.algorithm.update(state, grad, worker.draw(Draw.UPDATE)), None


def exchange_start(first: Actor, second: Actor, a: None, b: None) -> tuple[Any, Any, Any, Any]:
    """Start a pairwise exchange that takes time, by computing the messages of both workers.

    Returns:
        The new states of the two workers, followed by one pair (incoming message, own message) for each worker. The pairs are
        kept until the messages arrive and :func:`exchange_commit` applies them.
    """
    (ours, state), (theirs, other) = offer_message(first), offer_message(second)
    return state, other, Pair(theirs, ours), Pair(ours, theirs)


def offer(worker: Actor, slot: None) -> tuple[Any, Pair]:
    """Compute one worker's message for a pairwise exchange, without waiting for its partner.

    This is needed when the workers run as real processes, where the two partners compute their messages at different times.

    Returns:
        The worker's new state, and a :class:`Pair` with one field for the worker's message and one for the partner's. Until
        :func:`match` fills in the partner's message, both fields hold the worker's own.
    """
    message, state = offer_message(worker)
    return state, Pair(message, message)


def match(first: Actor, second: Actor, a: Pair, b: Pair) -> tuple[None, None, Pair, Pair]:
    """Give each of the two workers of a pairwise exchange the message that its partner has computed.

    This is needed when the workers run as real processes, where each computes its message in a separate event (:func:`offer`).
    ``a`` and ``b`` hold these messages, of the workers ``first`` and ``second``.

    Returns:
        A tuple ``(None, None, new_a, new_b)``. The two Nones mean that the workers' states do not change yet. ``new_a`` holds the
        incoming and the outgoing message of ``first``, and ``new_b`` those of ``second``.
    """
    return None, None, Pair(b.mine, a.mine), Pair(a.mine, b.mine)


def exchange_commit(worker: Actor, pair: Pair) -> tuple[Any, None]:
    """Complete a pairwise exchange at one worker, when the partner's message arrives.

    ``pair`` holds the partner's message and the worker's own, both from the start of the exchange. They are applied to the
    worker's current state.
    """
    state = worker.algorithm.flow(worker.state, worker.elapsed)
    return apply_message(worker, state, pair.theirs, pair.mine), None


def send(worker: Actor, slot: None) -> tuple[Any, Any]:
    """Compute a worker's one-sided message, and return the worker's new state and the message."""
    message, state = send_message(worker)
    return state, message


def receive(worker: Actor, message) -> tuple[Any, None]:
    """Apply a one-sided message, which gets no reply, to the current state of the worker that receives it.

    ``Algorithm.receive`` also expects the receiver's own message, as in a two-sided exchange. The receiver has sent none, so the
    message that it would send now is used.
    """
    algorithm = worker.algorithm
    state = algorithm.flow(worker.state, worker.elapsed)
    unsent = worker.forked(Draw.UNSENT_MESSAGE)
    mine, _ = algorithm.message(state, Local(unsent), unsent.draw(Draw.MESSAGE))
    return apply_message(worker, state, message, mine), None


def nothing(*operands) -> tuple[None, ...]:
    """Do nothing, and return None (meaning "unchanged") for every argument.

    This implements the events that change no state, such as the loss of a message or a marker that appears only in charts.
    """
    return tuple(None for _ in operands)


def pull(worker: Actor, server: Actor, slot: None) -> tuple[None, None, Any]:
    """Read the server's current parameters, at which a worker will later compute a gradient.

    Returns:
        A tuple ``(None, None, parameters)``. The two Nones mean that the states of the worker and of the server do not change.
    """
    algorithm = server.algorithm
    point = algorithm.query_point(algorithm.flow(server.state, server.elapsed))
    return None, None, with_start(point, point)


def evaluate(worker: Actor, point) -> tuple[None, Any]:
    """Compute a worker's stochastic gradient at the parameters ``point``, without applying it.

    The worker has read these parameters in an earlier event, for example from a parameter server.

    Returns:
        A pair ``(None, gradient)``. The None means that the worker's state does not change.
    """
    # The gradient does not depend on the time of this event, so the executor may compute it at any moment before it is applied.
    grad = worker.oracle(without_start(point), worker.stream(Draw.GRADIENT), worker.count)
    return None, with_start(grad, point)


def push(worker: Actor, server: Actor, grad) -> tuple[None, Any, None]:
    """Apply a worker's gradient to the server's current state."""
    algorithm = server.algorithm
    state = algorithm.flow(server.state, server.elapsed)
    grad = rebased_on_server(grad, state, algorithm)
    return None, algorithm.update(state, grad, worker.draw(Draw.UPDATE)), None


def sync(worker: Actor, server: Actor) -> tuple[Any, Any]:
    """Send a worker's message to a server, and apply the server's reply to the worker, all at one instant."""
    message, state = send_message(worker)
    served, reply = serve_message(worker, server, message)
    return apply_reply(worker, state, reply, message), served


def answer(worker: Actor, server: Actor, message, slot: None) -> tuple[None, Any, None, Pair]:
    """Apply a worker's message at the server, and compute the server's reply.

    The reply is stored together with the worker's message, because ``Algorithm.receive`` needs both when the reply arrives.
    """
    served, reply = serve_message(worker, server, message)
    return None, served, None, Pair(reply, message)


def serve_message(worker: Actor, server: Actor, message) -> tuple[Any, Any]:
    """Return a server's state after it has applied a worker's message, and its reply."""
    decoded = worker.algorithm.decode(message)
    state = server.algorithm.flow(server.state, server.elapsed)
    return server.algorithm.serve(state, decoded, worker.draw(Draw.SERVED))


def apply_reply(worker: Actor, state, reply, message):
    """Return a worker's state after it has received a server's reply to its message."""
    return worker.algorithm.receive(state, reply, worker.algorithm.decode(message), 1.0)


def collect(worker: Actor, server: Actor, message, slot: None) -> tuple[None, Any, None, Any]:
    """Add a worker's message to the state of a server that waits for several messages before it replies.

    The reply is computed in a later event, by :func:`respond`.

    Returns:
        The server's new state and the unchanged message, which :func:`respond` needs again, as ``(None, state, None, message)``.
    """
    algorithm = server.algorithm
    state = algorithm.flow(server.state, server.elapsed)
    return None, algorithm.collect(state, algorithm.decode(message), worker.draw(Draw.SERVED)), None, message


def respond(worker: Actor, server: Actor, message, slot: None) -> tuple[None, Any, None, Pair]:
    """Compute a server's reply to a worker's message, which the server received in an earlier event."""
    algorithm = server.algorithm
    served, reply = algorithm.respond(algorithm.flow(server.state, server.elapsed), algorithm.decode(message))
    return None, served, None, Pair(reply, message)


def deliver(worker: Actor, server: Actor, message) -> tuple[None, Any, None]:
    """Apply a worker's message at the server, without a reply."""
    return None, serve_message(worker, server, message)[0], None


def download(worker: Actor, server: Actor, slot: None) -> tuple[None, None, Pair]:
    """Prepare a copy of the server's model for an idle worker that has not requested it.

    An algorithm can receive a server's model only as the reply to a message. This function therefore computes the message that
    the worker would send now, and the server's reply to it. The server does not apply that message. When the reply arrives, the
    algorithm treats the worker's earlier local steps as already sent, so they are not added to the server's model.

    Returns:
        A tuple ``(None, None, Pair(reply, message))``. The two Nones mean that neither the worker nor the server changes yet.
    """
    algorithm, (message, _) = server.algorithm, send_message(worker)
    state = algorithm.without_pending(algorithm.flow(server.state, server.elapsed))
    _, reply = algorithm.respond(state, algorithm.decode(message))
    return None, None, Pair(reply, message)


def accept(worker: Actor, pair: Pair) -> tuple[Any, None]:
    """Apply a server's reply to the worker's current state."""
    algorithm = worker.algorithm
    state = algorithm.flow(worker.state, worker.elapsed)
    return apply_reply(worker, state, pair.theirs, pair.mine), None


def relay(worker: Actor, server: Actor, slot: None) -> tuple[None, Any, Any]:
    """Compute the message that a regional server sends to its parent in a hierarchy of servers."""
    return None, *send(server.forked(Draw.RELAYED_MESSAGE), slot)


def adopt(worker: Actor, server: Actor, pair: Pair) -> tuple[None, Any, None]:
    """Update a regional server with the reply from its parent in a hierarchy of servers."""
    return None, *accept(server, pair)


def copy(worker: Actor, source: Actor) -> tuple[Any, None]:
    """Replace the state of a worker that rejoins after a failure with the current state of its neighbor ``source``."""
    state = source.algorithm.flow(source.state, source.elapsed)
    if worker.state is not None:  # The op reads this state only if it has local parameters.
        state = worker.algorithm.with_own_arrays(state, worker.state)
    return state, None


def reset(worker: Actor) -> tuple[Any]:
    """Reset a worker to its initial state when it rejoins after a failure."""
    return (worker.start,)


# -- pipelines: one stage of a model at a time --------------------------------------------------------------------------


def forward(worker: Actor, stage: Actor, *slots) -> tuple[Any, ...]:
    """Run the forward pass of one stage of a pipeline-parallel model.

    Args:
        worker: The worker that runs the stage.
        stage: The stage, with its state and its algorithm.
        *slots: The activations from the previous stage, followed by two Nones as placeholders for the results. The first stage
            reads a mini-batch instead of activations, so it gets only the two Nones.

    Returns:
        A tuple that ends with the stage's output activations and the values saved for its backward pass. All earlier items are
        None.
    """
    activation = slots[0] if len(slots) == 3 else None
    outputs, stash = stage.algorithm.forward(stage.stage, stage.state.algorithm, activation)
    return (*(None,) * len(slots), outputs, stash)


def turn(worker: Actor, stage: Actor, activation, slot: None) -> tuple[Any, ...]:
    """Run the forward and the backward pass of the last stage of a pipeline-parallel model, in one event.

    Returns:
        A tuple ``(None, state, None, activation_gradient)``. ``state`` is the stage's new state. ``activation_gradient`` is the
        gradient of the loss with respect to the stage's input ``activation``, and is sent to the previous stage.
    """
    state, message = stage.algorithm.forward_backward(stage.stage, stage.state.algorithm, activation)
    return None, stage.stage.finish(state), None, stage.stage.send(message)


def backward(worker: Actor, stage: Actor, activation_gradient, stash, *slots) -> tuple[Any, ...]:
    """Run the backward pass of one stage of a pipeline-parallel model.

    Args:
        worker: The worker that runs the stage.
        stage: The stage, with its state and its algorithm.
        activation_gradient: The gradient of the loss with respect to the stage's output.
        stash: The values that the stage saved in its forward pass.
        *slots: Empty for the first stage. Every other stage gets one None, as a placeholder for the gradient that it sends back.

    Returns:
        A tuple with one item per argument. The second item is the stage's new state. Except in the first stage, the last item is
        the gradient of the loss with respect to the stage's input. All other items are None.
    """
    received = stage.stage.receive(activation_gradient)
    state, message = stage.algorithm.backward(stage.stage, stage.state.algorithm, received, stash)
    return (None, stage.stage.finish(state), None, None, *((stage.stage.send(message),) * len(slots)))


def error(worker: Actor, stage: Actor, activation, stash: None, slot: None) -> tuple[Any, ...]:
    """Compute the model's output error in the last stage of a pipeline that trains with direct feedback alignment.

    The output error is the gradient of the loss with respect to the model's output. It is broadcast to all stages, which update
    themselves from it instead of running a backward pass.

    Returns:
        A tuple of three Nones, the values that the stage saves from this forward pass for its update, and the output error.
    """
    output_error, kept = stage.algorithm.forward_error(stage.stage, stage.state.algorithm, activation)
    return None, None, None, kept, stage.stage.send(output_error)


def update(worker: Actor, stage: Actor, error, stash) -> tuple[Any, ...]:
    """Update a pipeline stage by direct feedback, without a backward pass through the later stages.

    ``error`` is the model's output error, which the last stage has broadcast. ``stash`` holds the values that this stage saved in
    its forward pass.
    """
    state = stage.algorithm.feedback_update(
        stage.stage, stage.state.algorithm, stage.stage.receive(error), stash
    )
    return None, stage.stage.finish(state), None, None


def exchange_stages(worker: Actor, first: Actor, second: Actor) -> tuple[None, Any, Any]:
    """Execute an instantaneous gossip exchange between the same stage of two data-parallel pipelines."""
    return None, *exchange(exchanging_stage(first, 0), exchanging_stage(second, 1))


def exchanging_stage(stage: Actor, side) -> Actor:
    """Give side 0 or 1 of an exchange its own random stream, since both stages have the key of the event's worker."""
    return stage.forked(Draw.STAGE_MESSAGE, 2 * stage.number + side)


STAGE_INSTRUCTIONS: dict[str, Callable] = {
    "forward": forward,
    "turn": turn,
    "backward": backward,
    "exchange": exchange_stages,
    "error": error,
    "update": update,
    "release": nothing,
}
"""The function that computes each type of pipeline event, by the name of the op without the kind of stage."""

INSTRUCTIONS: dict[str, Callable] = (
    {
        function.__name__: function
        for function in (
            *(
                gradient,
                exchange,
                gradient_start,
                gradient_commit,
                exchange_start,
                offer,
                match,
                exchange_commit,
                send,
                receive,
            ),
            *(pull, evaluate, push, sync, answer, collect, respond, accept, relay, adopt, copy, reset),
            *(deliver, download),
        )
    }
    | dict.fromkeys(("cancel", "drop", "abandon", "submit", "work", "hop", "request", "serve"), nothing)
    | {"load": pull, "upload": send, "discard": nothing}
)
"""The function that computes each event type, by name. Each returns every operand's new value, or None if it is unchanged."""


# -- group ops: all workers of a replica at once ------------------------------------------------------------------------


def step(mean_gradient: Callable, server: Actor):
    """Update the global model with the mean of the workers' gradients, as in one step of synchronous data-parallel training.

    Args:
        mean_gradient: A function that takes parameters and returns the weighted mean of the workers' gradients at those
            parameters.
        server: The server that stores the global model. ``server.state`` is the current state of that model, and
            ``server.algorithm`` is the algorithm that updates it.

    Returns:
        The new state of the global model.
    """
    algorithm = server.algorithm
    state = algorithm.flow(server.state, server.elapsed)
    return algorithm.update(state, mean_gradient(algorithm.query_point(state)), server.draw(Draw.UPDATE))


def reduce(mean_gradient: Callable, server: Actor, count: jax.Array, point):
    """Update the global model at the end of an all-reduce that overlapped with computation, and return the model's new state.

    The update uses the mean of ``count`` gradients. These gradients are stale: they are computed at ``point``, the parameters
    that the workers read earlier, and not at the current parameters.
    """
    algorithm = server.algorithm
    state = algorithm.flow(server.state, server.elapsed)
    mean = mean_gradient(with_current_model_state(point, state))
    return algorithm.reduce(state, mean, count, server.draw(Draw.UPDATE))


def summand(actor: Actor, message):
    """Decode a worker's message so that it can be added to the weighted sum of an all-reduce or a mixing step.

    Integer arrays are converted to floats, because the weights are fractions.
    """
    dtype = actor.elapsed.dtype
    return as_inexact(as_summand(actor.algorithm.decode(message), dtype), dtype)


def contribute(actor: Actor) -> tuple[Any, Any]:
    """Compute the message that a worker contributes to an all-reduce or a mixing step.

    The result is the decoded message and the worker's state after sending.
    """
    message, state = send_message(actor)
    return summand(actor, message), state


def merge(actor: Actor, state, total, mine):
    """Return a worker's state after an all-reduce or a mixing step.

    ``total`` is the weighted sum of messages that the worker receives, and ``mine`` is the message that it contributed.
    """
    return actor.algorithm.receive(state, total, mine, 1.0)


def idle(actor: Actor):
    """Advance a worker that does not take part in an all-reduce or a mixing step to the current time, and return its state."""
    return actor.algorithm.flow(actor.state, actor.elapsed)


def communicate(workers: Callable, combine: Callable, receives: jax.Array):
    """Execute an all-reduce or a gossip mixing step, and return the new states of all workers.

    Each participating worker computes a message. The messages are added up with weights, and each participant applies its sum.

    Args:
        workers: A function that maps over all workers, like ``vmap``. The call ``workers(f, *arrays)`` evaluates
            ``f(actor, *values)`` for each worker, where ``actor`` is the worker and ``values`` are its entries of ``arrays``.
        combine: A function that takes the stacked messages of all workers, and returns the stacked sums that they receive.
        receives: Whether each worker receives a sum, shape ``(workers,)``. The states of the other workers are only advanced to
            the current time.
    """

    def take(actor, receives):
        message, state = contribute(actor)
        return message, jax.tree.map(lambda new, old: jnp.where(receives, new, old), state, idle(actor))

    messages, states = workers(take, receives)
    gets = combine(messages)

    def put(actor, receives, state, message, mine):
        after = merge(actor, state, message, mine)
        return jax.tree.map(lambda new, old: jnp.where(receives, new, old), after, state)

    return workers(put, receives, states, gets, messages)
