"""The shapes and sizes of a run's states and messages, computed without allocating them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from decentral.algorithm import Algorithm
from decentral.algorithm.base import innermost, name_in_messages
from decentral.algorithm.pipeline import StageAlgorithm
from decentral.algorithm.server import ServerAlgorithm
from decentral.errors import Conflict
from decentral.executor import instructions
from decentral.executor.instructions import Actor, Local, Pair
from decentral.executor.memory import size_of
from decentral.model.pipeline import StagePass, for_problem, read_batches, stage_banks
from decentral.model.state import ModelStateRule, WithModelState, with_start
from decentral.problem import Problem


class Shapes(NamedTuple):
    """The shapes of an algorithm's states and messages, as trees of ``jax.ShapeDtypeStruct``. Absent parts are None.

    Attributes:
        params: The parameters of one worker.
        point: The parameters at which a gradient is computed, which have the same shapes as the gradient. For a ``ModelProblem``,
            they include the non-trainable state, such as BatchNorm statistics.
        model: The payload that carries a whole model or gradient. It consists of the parameters, plus the non-trainable state if
            the workers average that state.
        state: The state of one worker, or of the single global model.
        recovery: The parts of a state that a worker downloads when it returns after an outage.
        message: The message that a worker sends.
        server: The state of a server, for algorithms in which both the servers and the workers have states.
        reply: The server's reply to a message.
    """

    params: Any
    point: Any
    model: Any
    state: Any
    recovery: Any
    message: Any
    server: Any = None
    reply: Any = None


def model_state_rule(problem: Problem, servers: int = 1) -> ModelStateRule | None:
    """Return the rule for sending and averaging a model's non-trainable state, such as BatchNorm statistics.

    Only a ``ModelProblem`` has such a state, so the result is None for other problems. ``servers`` is the number of servers in
    the run.
    """
    if problem.model is None:
        return None
    # In a hierarchy, the smaller of the two levels' numbers of senders keeps either level from lagging behind.
    regions = servers - 1
    senders = max(1, min(regions, problem.n_workers // regions)) if regions else problem.n_workers
    return ModelStateRule(problem.model_state == "average", senders, *problem.local_arrays)


def check_trains_model(problem: Problem, algorithm: Algorithm) -> None:
    """Raise :class:`InvalidInput` if the problem is a ``ModelProblem`` that the algorithm cannot train.

    A ``ModelProblem`` provides only mini-batch gradients. That is not enough for algorithms that need the convex
    conjugate of the objective.
    """
    if problem.model is None:
        return
    name = name_in_messages(algorithm)
    if algorithm.oracle not in ("gradient", algorithm.feedback):
        message = (
            f"{name} needs the conjugate of each worker's objective, but this problem provides only mini-batch gradients. Build "
            "the problem with Problem.from_sample_loss and the argument dual, or use another algorithm."
        )
        raise Conflict("algorithm", message, name)


def _check_trains_local_parameters(algorithm: Algorithm, params: Any, key: Any) -> None:
    """Raise :class:`InvalidInput` unless every worker has its own model, and an optimizer for its local parameters."""

    def check(params, key):
        has_own_models = type(innermost(algorithm)).message is not Algorithm.message
        if (
            not has_own_models
            or isinstance(algorithm, StageAlgorithm)
            or algorithm.local_optimizer(algorithm.init(params, key)) is None
        ):
            raise Conflict(
                "problem.local",
                f"Local parameters need a whole model and an optimizer on each worker, which {name_in_messages(algorithm)} does "
                "not have. Use a method such as LocalSGD, DiLoCo, FedBuff or Gossip, or share all parameters with local=[].",
            )

    jax.eval_shape(check, params, key)


def shapes_of(problem: Problem, algorithm: Algorithm) -> Shapes:
    """Return the shapes of an algorithm's states and messages on a problem. All step sizes of the algorithm must be set."""
    key, kind, rule = jax.eval_shape(lambda: jax.random.key(0)), type(algorithm), model_state_rule(problem)
    point = model = params = jax.eval_shape(problem.initial, key)
    own: Any = algorithm
    if rule is not None:
        if rule.local_parameters is not None or (rule.local_state and problem.workers_per_model > 1):
            _check_trains_local_parameters(algorithm, params, key)
        own = WithModelState(for_problem(algorithm, problem), rule, problem.model.initial_state())  # type: ignore[attr-defined]
    state = jax.eval_shape(own.init, params, key)
    if rule is not None:
        point, model = (
            jax.eval_shape(own.query_point, state),
            (own.shared(params), own.sent_state(state.model_state)),
        )
        downloaded = algorithm.recovery_state(state.algorithm), state.model_state
    else:
        downloaded = algorithm.recovery_state(state)
    # Step counters are left out, so that methods which store the same vectors download the same bytes.
    recovery = [
        leaf for leaf in jax.tree.leaves(downloaded) if leaf.ndim or jnp.issubdtype(leaf.dtype, jnp.inexact)
    ]

    def message(state, key, shards):
        def oracle(params, key, count):
            # A model's gradient has the shapes of the query point, and JAX may be unable to trace it.
            if rule is not None:
                return params
            return problem.oracle(algorithm.oracle)(params, shards, jnp.zeros((), jnp.int32), key, count)

        actor = Actor(state, jnp.zeros((), problem.dtype), jnp.zeros((), jnp.uint32), own, oracle, key)
        return own.message(state, Local(actor), key)[0]

    if kind.message is Algorithm.message:
        return Shapes(params, point, model, state, recovery, None)
    sent = jax.eval_shape(message, state, key, problem.shards)
    if rule is not None and sent.payload is None:  # The wrapped algorithm has a single global model.
        sent = None
    if not isinstance(algorithm, ServerAlgorithm):
        if hasattr(algorithm, "serve"):
            raise Conflict(
                "algorithm",
                f"{kind.__name__} defines serve, so it must derive from decentral.algorithm.ServerAlgorithm.",
                kind.__name__,
            )
        return Shapes(params, point, model, state, recovery, sent)
    server = jax.eval_shape(own.init_server, params, key)

    def reply(server, sent, key):
        return own.serve(server, own.decode(sent), key)[1]

    return Shapes(
        params, point, model, state, recovery, sent, server, jax.eval_shape(reply, server, sent, key)
    )


def wire_bytes(shapes: Shapes, size: Callable[[Any], float]) -> dict[str, Any]:
    """Return the sizes in bytes of a worker's message, a server's reply, a whole model and a downloaded state.

    The keys of the result are the corresponding fields of ``StepCosts``. ``size`` is a function that returns the
    bytes of a pytree of shapes.
    """
    message = shapes.model if shapes.message is None else shapes.message
    return {
        "message_bytes": size(message),
        "reply_bytes": size(shapes.reply),
        "model_bytes": size(shapes.model),
        "state_bytes": size(shapes.recovery),
    }


_SIDE = 4096
_LARGE: Any = SimpleNamespace(
    initial=lambda key: jnp.zeros((_SIDE, _SIDE), jnp.float32), oracle=lambda kind: lambda params, *_: params,
    dtype=jnp.float32, shards=None, model=None,
)  # fmt: skip
"""A stand-in for a problem with a large model. Only its shapes are ever evaluated."""


def state_vectors(algorithm: Algorithm) -> float:
    """Return how many parameter-sized vectors an algorithm stores on one worker.

    The number is computed for a large model, so that counters and other scalars are negligible. All step sizes must be set.
    """
    return round(size_of(shapes_of(_LARGE, algorithm).state) / (4 * _SIDE**2), 3)


def bytes_per_parameter(algorithm: Algorithm, bits: float) -> dict[str, float]:
    """Return how many bytes per model parameter an algorithm sends, if a float takes ``bits`` bits.

    The result has the keys of :func:`wire_bytes`.
    The values are computed for a large model, so that overhead of a fixed size is negligible.
    """

    def size(tree: Any) -> float:
        leaves = jax.tree.leaves(tree)
        each = [
            bits / 8 if jnp.issubdtype(leaf.dtype, jnp.floating) else leaf.dtype.itemsize for leaf in leaves
        ]
        return sum(leaf.size * own for leaf, own in zip(leaves, each, strict=True)) / _SIDE**2

    return wire_bytes(shapes_of(_LARGE, algorithm), size)


def flows(problem: Problem, algorithm: Algorithm) -> bool:
    """Return whether an algorithm's state changes continuously between events, that is, whether its ``flow`` does anything.

    All step sizes of the algorithm must be set.
    """
    state, dt = shapes_of(problem, algorithm).state, jax.ShapeDtypeStruct((), problem.dtype)
    state = state.algorithm if problem.model is not None else state
    return bool(jax.make_jaxpr(algorithm.flow)(state, dt).eqns)


def slot_shapes(problem: Problem, algorithm: Algorithm, shapes: Shapes) -> dict[str, Any]:
    """Return a dictionary with the array shapes of each kind of state and buffer that a run may store.

    For example, the key ``"worker"`` gives the shapes of one worker's state, and ``"message"`` those of one message in flight.
    """
    elements = {
        "worker": shapes.state,
        "server": shapes.state if shapes.server is None else shapes.server,
        "gradient": with_start(shapes.point, shapes.point),
        "message": shapes.message,
        "held": shapes.message,
        "reply": Pair(shapes.reply, shapes.message),
        "pair": Pair(shapes.message, shapes.message),
    }
    if problem.workers_per_model > 1:
        elements["stage"] = shapes.state
        elements |= jax.eval_shape(partial(_pipeline_elements, problem, algorithm), shapes.state)
    return elements


def _pipeline_elements(problem: Any, algorithm: Any, state: Any) -> dict[str, Any]:
    """Trace one batch through a pipeline, and return an example of each kind of state and buffer."""
    banks = stage_banks(problem.stages, state)
    elements = jax.tree.map(lambda leaf: leaf[0], banks)
    key = jax.random.key(0)
    count = jnp.uint32(0)
    read = partial(read_batches, [problem], None, 0)

    def actor(kind: str) -> Actor:
        own = elements[f"stage:{kind}"]
        wrapped = WithModelState(for_problem(algorithm, problem, kind), model_state_rule(problem), None)  # type: ignore[arg-type]
        elements[f"message:{kind}"] = wrapped.eval_params(own), wrapped.sent_state(own.model_state)
        stage = StagePass(problem, kind, 0, own, read, key, count, key)
        return Actor(own, count, count, wrapped, problem.gradient, key, stage=stage)

    *hidden, last = problem.stages.shapes
    actors = {kind: actor(kind) for kind in dict.fromkeys(problem.stages.kinds)}
    for kind, takes, gives in dict.fromkeys(hidden):
        inputs = [elements[f"token:{takes}"]] if takes else []
        results = instructions.forward(actors[kind], actors[kind], *inputs, None, None)
        elements[f"token:{gives}"], elements[f"stash:{kind}"] = results[-2:]
    arguments = (actors[last.kind], actors[last.kind], elements[f"token:{last.takes}"], None)
    if algorithm.broadcasts_error:
        elements[f"stash:{last.kind}"], elements["error"] = instructions.error(*arguments, None)[-2:]
        return elements
    elements[f"cotoken:{last.takes}"] = instructions.turn(*arguments)[-1]
    for kind, takes, gives in reversed(hidden[1:]):
        if f"cotoken:{takes}" not in elements:
            received = (elements[f"cotoken:{gives}"], elements[f"stash:{kind}"])
            elements[f"cotoken:{takes}"] = instructions.backward(actors[kind], actors[kind], *received, None)[
                -1
            ]
    return elements


def activation_bytes(problem: Problem, elements: dict[str, Any]) -> tuple[tuple[int, int], ...]:
    """Return the sizes in bytes of the activations and activation gradients that adjacent pipeline stages send each other."""
    shapes = [shape.gives for shape in problem.stages.shapes if shape.gives]
    return tuple(
        (size_of(elements[f"token:{name}"]), size_of(elements.get(f"cotoken:{name}"))) for name in shapes
    )
