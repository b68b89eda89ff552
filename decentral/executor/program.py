"""The static configuration and the inputs of a run, with which both executors compute an event."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm import Algorithm
from decentral.arrays import as_stored
from decentral.errors import Conflict
from decentral.executor.edge_weights import EdgeWeights
from decentral.executor.instructions import INSTRUCTIONS, STAGE_INSTRUCTIONS, Actor
from decentral.model.pipeline import StagePass, for_problem, read_batches
from decentral.model.state import (
    ModelStateRule,
    WithModelState,
    scaled,
)
from decentral.random_keys import Draw
from decentral.trace.ops import COPY, Op, Operand

KEPT_PROGRAMS = 16
"""The number of programs whose compiled functions stay cached in memory, together with the data of their problems."""


class ExecutionContext(NamedTuple):
    """The read-only inputs of a run's events: the hyperparameters, the data and the random keys.

    A run may simulate several seeds at once. The workers of one seed are called a *replica*, and ``total_workers`` is the number
    of workers in all replicas together.

    Attributes:
        algorithm: The algorithm. Its leaves have a leading replica axis if ``Program.per_replica`` is true.
        shards: The problem's data, with one shard per index of the first axis.
        shard_of: The shard of each worker, int32 of shape ``(total_workers,)``.
        replica_of: The replica of each worker, int32 of shape ``(total_workers,)``.
        keys: The JAX random key of each worker, shape ``(total_workers,)``.
        gradient_scale: The factor by which each worker's gradients are multiplied, shape ``(total_workers,)``, or None.
        start: The initial states of the workers, to which they are reset after a failure, or None if no worker is ever reset.
        feedback_keys: For direct feedback alignment, the JAX key of each worker's random projection of the output error, shape
            ``(total_workers,)``, or None if the algorithm uses no such projection.
        exchange_weights: The edge weights that ``Algorithm.receive`` gets in pairwise exchanges, or None if they are all 1.
        update_weights: The weight of each worker's updates, which is passed to ``Algorithm.with_update_weight``, shape
            ``(total_workers,)``, or None.
        model_state: The initial non-trainable state of a model, with a leading replica axis, or None.
        gradient: A function that replaces the problem's gradient oracle, or None. The sequential executor sets it while JAX
            traces the computation of an event.
    """

    algorithm: Any
    shards: Any
    shard_of: jax.Array
    replica_of: jax.Array
    keys: jax.Array
    gradient_scale: jax.Array | None = None
    start: Any = None
    feedback_keys: jax.Array | None = None
    exchange_weights: EdgeWeights | None = None
    update_weights: jax.Array | None = None
    model_state: Any = None
    gradient: Callable | None = None


@dataclass(frozen=True)
class Program:
    """The static configuration of a run, which determines the code that JAX compiles to execute its events.

    The configuration is hashable, so that runs with equal configurations share their compiled code.

    A run may simulate several seeds at once. The workers of one seed are called a *replica*.

    Attributes:
        problem: The problem, which supplies ``gradient(params, shards, shard, key, count)``.
        ops: The event types (ops) of the trace.
        occurs: The names of the ops that occur in the trace. The other ops are not compiled.
        per_replica: Whether the hyperparameters differ between replicas, and are therefore gathered for each event.
        n_workers: The number of workers in one replica.
        persistent: The names of the state arrays that last for the whole run (workers, servers and pipeline stages), as opposed
            to those for gradients and messages in transit.
        model_state: The rule for averaging a model's non-trainable state, such as BatchNorm statistics, or None if the problem is
            not a ``ModelProblem``.
        readers: The problems of all seeds, if they differ and the stages of a model read their data from Python.
    """

    problem: Any
    ops: tuple[Op, ...]
    occurs: tuple[str, ...]
    per_replica: bool
    n_workers: int
    persistent: tuple[str, ...] = ("worker", "server")
    model_state: ModelStateRule | None = None
    readers: tuple[Any, ...] = ()

    @property
    def has_local_parameters(self) -> bool:
        """Whether some parameters stay on their worker, so that only the workers hold complete models."""
        return self.model_state is not None and self.model_state.local_parameters is not None

    def as_executed(self, op: Op) -> Op:
        """Return an op with the operands that it reads in this run: a worker that copies a state keeps its local parameters."""
        if op.name == COPY.name and self.has_local_parameters:
            return replace(op, operands=(Operand("worker"), op.operands[1]))
        return op

    def algorithm_of(self, context: ExecutionContext, replica, kind: str = "") -> Any:
        """Return the algorithm with the hyperparameters of one replica (seed), for whole models or stages of one ``kind``.

        If the model has non-trainable state, such as BatchNorm statistics, the algorithm is wrapped so that it carries that state
        too.
        """
        algorithm = context.algorithm
        if self.per_replica:
            algorithm = jax.tree.map(lambda leaf: leaf[replica], algorithm)
        if self.model_state is None:
            return algorithm
        algorithm = for_problem(algorithm, self.problem, kind)
        return WithModelState(
            algorithm, self.model_state, jax.tree.map(lambda leaf: leaf[replica], context.model_state)
        )

    def actor(
        self, context: ExecutionContext, state, worker, elapsed, count, kind: str = "", replica=None
    ) -> Actor:
        """Create the :class:`Actor` through which an event accesses one worker, server or pipeline stage.

        The actor bundles that participant's state with the algorithm, a random key and a gradient oracle.

        Args:
            context: The data, the hyperparameters and the random keys of the run.
            state: The state of the participant.
            worker: The index of the worker whose data and random key the participant uses.
            elapsed: The time since the state was last written.
            count: The number of earlier events of the same type on this state.
            kind: The type of the pipeline stage, such as ``"block"``, or an empty string for a worker or a server.
            replica: The index of the seed whose hyperparameters apply. The default is the seed of ``worker``.
        """
        algorithm = self.algorithm_of(
            context, context.replica_of[worker] if replica is None else replica, kind
        )
        if context.update_weights is not None:
            algorithm = algorithm.with_update_weight(context.update_weights[worker])
        units = context.feedback_keys
        if units is None:
            gradient = context.gradient or self.problem.oracle(algorithm.oracle)
        else:
            gradient = algorithm.feedback.oracle(self.problem, self.readers)

        def oracle(params, key, number):
            scale = None if context.gradient_scale is None else context.gradient_scale[worker]
            dual = algorithm.oracle == "dual"
            if scale is not None and dual:  # The dual gradient of s * f at y is that of f at y / s.
                params = jax.tree.map(lambda leaf: leaf / scale.astype(leaf.dtype), params)
            of_worker = (params, context.shards, context.shard_of[worker], key, number)
            grad = gradient(*of_worker) if units is None else gradient(*of_worker, units[worker])
            return grad if scale is None or dual else scaled(grad, scale)

        number = worker - context.replica_of[worker] * self.n_workers
        start = None
        if context.start is not None:
            start = jax.tree.map(lambda leaf: leaf[worker], context.start)
        actor = Actor(state, elapsed, count, algorithm, oracle, context.keys[worker], start, number)
        if context.exchange_weights is not None:
            actor = actor._replace(weight_to=partial(context.exchange_weights.between, worker))
        if not kind or state is None:
            return actor
        read = partial(read_batches, self.readers or [self.problem], context.shards, context.shard_of[worker])
        position = number % self.problem.workers_per_model
        unit_key = None if units is None else units[worker]
        stream = actor.stream(Draw.GRADIENT)
        return actor._replace(
            stage=StagePass(self.problem, kind, position, state, read, stream, count, unit_key)
        )

    def apply(
        self,
        op: Op,
        shapes: Mapping[str, Any],
        context: ExecutionContext,
        states: tuple,
        operands,
        elapsed,
        count,
    ) -> tuple:
        """Compute the effect of one event, such as a gradient step or an exchange between two workers.

        The workers, servers and stored messages on which the event acts are its *operands*. The last four arguments have one item
        per operand.

        Args:
            op: The type of the event.
            shapes: The shapes and dtypes in which each kind of operand is stored. The results are cast to these dtypes.
            context: The data, the hyperparameters and the random keys of the run.
            states: The current value of each operand.
            operands: The index of each operand, such as the number of the worker.
            elapsed: The time since each operand was last updated.
            count: The number of earlier events of this type on each operand.

        Returns:
            A tuple with the new value of each operand, or None for an operand that the event does not write.
        """
        arguments = []
        for k, (operand, state) in enumerate(zip(op.operands, states, strict=True)):
            if operand.bank in self.persistent:
                # A server or a stage has no data or random key of its own, and uses those of the event's worker.
                worker = operands[k] if operand.bank == "worker" else operands[0]
                arguments.append(self.actor(context, state, worker, elapsed[k], count[k], op.kind))
            else:
                arguments.append(state)
        instruction = STAGE_INSTRUCTIONS[op.instruction] if op.kind else INSTRUCTIONS[op.name]
        return tuple(
            as_stored(value, shapes[operand.bank], op.name, operand.bank) if operand.writes else None
            for operand, value in zip(op.operands, instruction(*arguments), strict=True)
        )

    def active(self) -> list[Op]:
        """Return the event types that are executed in batches and occur in the trace, in the order of ``ops``.

        All-reduces and mixing steps are executed separately, so they are left out.
        """
        return [self.as_executed(op) for op in self.ops if op.name in self.occurs and not op.is_group]

    def active_groups(self) -> list[Op]:
        """Return the types of all-reduces and mixing steps (group ops) that occur in the trace."""
        return [op for op in self.ops if op.name in self.occurs and op.is_group]


def stack_algorithms(algorithms: Sequence[Algorithm], dtype) -> tuple[Algorithm, bool]:
    """Combine the algorithms of all seeds into one pytree.

    Returns:
        The pytree, and whether the hyperparameters differ between the seeds. If they differ, every leaf has a leading seed axis.
    """
    flat = [jax.tree.flatten(algorithm) for algorithm in algorithms]
    leaves, structure = flat[0]
    for _, other in flat:
        if other != structure:
            message = (
                f"The algorithms of all seeds need the same class and static fields, but {other} differs from {structure}. "
                "Vary only numeric hyperparameters between seeds, or run the algorithms separately."
            )
            raise Conflict("algorithm", message, other)
    # A scalar is broadcast if another replica has an array in its place, such as one step size per edge.
    columns = [
        np.stack(np.broadcast_arrays(*(np.asarray(one[k], dtype) for one, _ in flat)))
        for k in range(len(leaves))
    ]
    varies = any((column != column[:1]).any() for column in columns)
    chosen = [jnp.asarray(column if varies else column[0]) for column in columns]
    return jax.tree.unflatten(structure, chosen), varies
