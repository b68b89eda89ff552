"""The initialization of a run: initial parameters and states, random keys, worker weights and compatibility checks."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm import Algorithm
from decentral.algorithm.base import name_in_messages
from decentral.algorithm.compression import with_layouts
from decentral.algorithm.pipeline import StageAlgorithm
from decentral.algorithm.server import QuorumAlgorithm
from decentral.analysis.pipeline import broadcasts_errors
from decentral.errors import Conflict, InvalidInput
from decentral.executor.edge_weights import EdgeWeights
from decentral.executor.program import Program
from decentral.optical.feedback import as_feedback, check_feedback
from decentral.optimizer.base import bound_to
from decentral.problem import Problem
from decentral.protocol import Environment
from decentral.random_keys import Draw
from decentral.simulation.pipelines import pipeline_length
from decentral.simulation.shapes import Shapes, check_trains_model, shapes_of
from decentral.trace.ops import AVERAGE, COLLECT, REQUEST, SYNC, Op, feedback_ops, pipeline_ops
from decentral.trace.trace import Trace


def feedback_keys(trace: Trace, algorithm: Algorithm, keys: jax.Array) -> jax.Array | None:
    """Return the random key that generates each worker's feedback matrix for direct feedback alignment.

    Depending on the algorithm, the workers of a seed share one matrix, or each has its own. If the run uses optical processing
    units (OPUs), each worker instead uses the matrix of the OPU that serves it.

    The result is None if the algorithm uses backpropagation.
    """
    feedback = algorithm.feedback
    if feedback is None:
        return None
    requested = [code for code, op in enumerate(trace.ops) if op.name == REQUEST.name]
    if feedback.units == "private" and not requested:
        return jax.vmap(lambda key: jax.random.fold_in(key, int(Draw.FEEDBACK)))(keys)
    units = [
        jax.random.fold_in(jax.random.key(replica.seed or 0), int(Draw.FEEDBACK))
        for replica in trace.replicas
    ]
    shared = jnp.repeat(jnp.stack(units), trace.n_workers)
    unit = np.zeros(trace.total_workers, np.uint32)  # The first OPU has the shared matrix.
    if requested:
        requests = trace.operands[np.isin(trace.op, requested)]
        unit[requests[:, 0]] = requests[:, 1]
        if trace.has_stages:  # The last stage of a pipeline requests the projections of all its stages.
            stages = pipeline_length(trace)
            unit = np.repeat(unit[stages - 1 :: stages], stages)
    return jnp.where(jnp.asarray(unit == 0), shared, jax.vmap(jax.random.fold_in)(shared, jnp.asarray(unit)))


def worker_weights(problems: Sequence[Problem], n: int) -> np.ndarray | None:
    """Return the weight of each worker's loss in the global objective, or None if all weights are equal.

    The array has the shape ``(total_workers,)``, with the ``n`` workers of each seed one after another.
    """
    found = [problem.worker_weights(problem.shards) for problem in problems]
    if found[0] is None:
        return None
    return np.concatenate([np.broadcast_to(np.asarray(weights), n) for weights in found])


def unequal_samples(problems: Sequence[Problem]) -> np.ndarray | None:
    """Return each worker's number of samples per gradient, or None if all workers of a seed have the same number.

    The array has the shape ``(total_workers,)``, with the workers of all seeds one after another.
    """
    found = np.stack([problem.samples_of_workers for problem in problems])
    return found.ravel() if np.ptp(found, axis=1).any() else None


def with_objective_weights(trace: Trace, weights: np.ndarray | None) -> Trace:
    """Return a copy of a trace whose averaging events compute weighted averages of the workers' models.

    Each model gets the weight that its worker's loss has in the global objective.

    Args:
        trace: The events of the run.
        weights: The weight of each worker's loss in the objective, of shape ``(total_workers,)``, or None if all are equal.
    """
    code = next((code for code, op in enumerate(trace.ops) if op.pattern == AVERAGE.pattern), None)
    if weights is None or code is None:
        return trace
    # Replicas may share a table, but not when they weigh their workers differently.
    means, count = np.flatnonzero(trace.op == code), len(trace.groups)
    pairs, number = np.unique(
        trace.replica_of_event[means].astype(np.int64) * count + trace.operands[means, 1], return_inverse=True
    )
    groups = trace.groups.taken(np.concatenate([np.arange(count), pairs % max(1, count)]))
    table = np.repeat(np.arange(len(groups)), groups.sizes)
    first = trace.n_workers * np.concatenate([np.zeros(count, np.int64), pairs // max(1, count)])
    own = groups.weight * weights[first[table] + groups.sender]
    before, after = (np.bincount(table, each, len(groups)) for each in (groups.weight, own))
    weight = np.where(table >= count, own * (before / after)[table], groups.weight)
    operands = trace.operands.copy()
    operands[means, 1] = count + number
    return dataclasses.replace(trace, operands=operands, groups=dataclasses.replace(groups, weight=weight))


def relative_rates(trace: Trace, models: int) -> np.ndarray:
    """Return how many gradients each worker applied relative to the mean over workers, with shape ``(seeds, workers)``.

    A seed without any gradients gets the value 1 for all workers.

    ``models`` matters only for pipeline parallelism, where it is the number of pipelines per seed. All workers (stages) of one
    pipeline get the same value, which is their mean.
    """
    applied = trace.gradients_of_workers.reshape(len(trace.replicas), -1).astype(float)
    if trace.has_stages:
        whole = applied.reshape(len(applied), models, -1)
        applied = np.broadcast_to(whole.mean(2, keepdims=True), whole.shape).reshape(applied.shape)
    mean = applied.mean(1, keepdims=True)
    return np.where(mean > 0, applied / np.maximum(mean, 1e-300), 1.0)


def step_weights(
    algorithms: Sequence[Algorithm], environments: Sequence[Environment | None], dtype
) -> tuple[EdgeWeights | None, jax.Array | None]:
    """Collect the per-edge and per-worker factors with which an algorithm adapts its step sizes to a cluster.

    For example, an algorithm may give less weight to exchanges over edges with long delays, in order to stay stable.

    Returns:
        A pair ``(edge_factors, worker_factors)``. The first is a lookup table with the factor for the exchanges on each edge. The
        second is an array with the factor for each worker's updates, listing the workers seed by seed. Either is None if no such
        scaling is needed.
    """
    known = [
        environment
        for environment in environments
        if environment is not None and environment.exchanges_overlap is not None
    ]
    if len(known) < len(environments):
        return None, None
    pairs = list(zip(algorithms, known, strict=True))
    exchanges = [algorithm.exchange_weights(environment) for algorithm, environment in pairs]
    updates = [algorithm.update_weights(environment) for algorithm, environment in pairs]
    n, of_edges, of_workers = known[0].topology.n, None, None
    if any(weights is not None for weights in exchanges):
        of_edges = EdgeWeights.of(
            n, [environment.undirected.edges for environment in known], exchanges, dtype
        )
    if any(weights is not None for weights in updates):
        of_workers = jnp.asarray(
            np.concatenate([np.ones(n) if each is None else each for each in updates]), dtype
        )
    return of_edges, of_workers


ONE_MODEL = {"server": "a single global model at a server", "stage": "the stages of a pipeline"}
"""Descriptions, for error messages, of the ways to store a model other than one state per worker."""


def checked_shapes(program: Program, trace: Trace, algorithm: Algorithm, holder: str, served: bool) -> Shapes:
    """Check that an algorithm can run on a trace, and return the shapes of its states and messages.

    Raises:
        InvalidInput: The events were generated for another kind of algorithm or problem.
    """
    kind = name_in_messages(algorithm)
    own = [op for op in trace.ops if op.name in program.occurs and op.is_of_workers]
    sending = [op for op in own if op.messages or op.is_group]

    def reject(ops: Sequence[Op], conflict: str) -> None:
        names = ", ".join(op.name for op in ops)
        message = (
            f"The trace does not fit the algorithm. It has events ({names}) {conflict}. Use a trace that was generated for this "
            "kind of algorithm."
        )
        raise Conflict("trace", message, names)

    if own and holder != "worker" and not served:
        reject(own, f"that need one model per worker, but its other events need {ONE_MODEL[holder]}")
    if holder == "stage":
        _check_pipeline(trace, program.problem, algorithm)
    if trace.persistent["server"] > 1 and program.active_groups():
        reject(
            program.active_groups(),
            "that synchronize all workers with one server, but it has several servers",
        )
    shapes = shapes_of(program.problem, algorithm)
    if served and shapes.server is None:
        syncs = [op for op in trace.ops if op.pattern == SYNC.pattern]
        reject(syncs, f"in which workers synchronize with a server, but {kind} has no server")
    if COLLECT.name in program.occurs and not isinstance(algorithm, QuorumAlgorithm):
        reject(
            [COLLECT],
            f"in which a server waits for a quorum before it replies, but {kind} does not support that",
        )
    if sending and shapes.message is None:
        reject(sending, f"in which workers send messages, but {kind} defines no message")
    return shapes


def _check_pipeline(trace: Trace, problem: Problem, algorithm: Algorithm) -> None:
    """Check that the events of a pipeline-parallel run fit the algorithm and the stages of the problem.

    An :class:`InvalidInput` is raised if the algorithm lacks the kind of backward pass that the events use, or if the events were
    generated for other stages.
    """
    stages, own = problem.stages.shapes, type(algorithm)
    broadcasts = broadcasts_errors(trace)
    if not isinstance(algorithm, StageAlgorithm) or algorithm.broadcasts_error != broadcasts:
        action, example = ("broadcasts the error", "DFA") if broadcasts else ("backpropagates", "PETRA")
        message = (
            f"The events were generated for a pipeline that {action}, but {own.__name__} does not support this kind of backward "
            f"pass. Use an algorithm that does, such as {example}."
        )
        raise Conflict("algorithm", message, own.__name__)
    sizes = {f"stage:{stage.kind}": 0 for stage in stages}
    for stage in stages:
        sizes[f"stage:{stage.kind}"] += trace.n_workers // len(stages)
    computed = {op for op in trace.ops if op.kind or not op.is_mark}
    if dict(trace.banks) != sizes or not computed <= {*pipeline_ops(stages), *feedback_ops(stages)}:
        message = (
            f"The event types of the trace ({', '.join(op.name for op in trace.ops)}) do not match the {len(stages)} pipeline "
            "stages of the problem. Use a trace that was generated for the same kinds, shapes and number of stages."
        )
        raise Conflict("trace", message)


def each(name: str, value: Any, count: int) -> tuple:
    """Return a tuple with one value for each of ``count`` seeds, given either a single value or a list of that length.

    If the list has another length, the error refers to the value as ``name``.
    """
    if not isinstance(value, list | tuple) or hasattr(value, "_fields"):
        return (value,) * count
    if len(value) != count:
        message = f"The list has length {len(value)}, but the number of seeds is {count}. Pass a single value or one per seed."
        raise Conflict(name, message)
    return tuple(value)


def resolved(algorithm: Algorithm, problem: Problem, environment: Environment | None) -> Algorithm:
    """Check that an algorithm can train a problem, and return a copy of the algorithm with all its step sizes set.

    Unset step sizes are derived from the problem and from the gradient and communication rates in ``environment``.
    """
    if not isinstance(algorithm, Algorithm):
        raise InvalidInput("algorithm", algorithm, "an instance of decentral.Algorithm")
    check_trains_model(problem, algorithm)
    if algorithm.feedback is not None:
        algorithm = dataclasses.replace(algorithm, feedback=as_feedback(algorithm.feedback))
        check_feedback(algorithm.feedback, algorithm.oracle, name_in_messages(algorithm), problem)
    return with_layouts(bound_to(algorithm.resolve(problem, environment), problem), problem)
