"""Checks that an algorithm and a problem can run on a given trace."""

from __future__ import annotations

from collections.abc import Sequence

import jax
import numpy as np

from decentral._internal.pytrees import is_per_worker
from decentral.algorithm import Algorithm
from decentral.algorithm.base import has_model_priority
from decentral.algorithm.pipeline import StageAlgorithm
from decentral.algorithm.server import QuorumAlgorithm
from decentral.analysis.pipeline import broadcasts_errors
from decentral.analysis.traffic import bytes_per_link
from decentral.errors import Conflict
from decentral.executor.holders import Holders
from decentral.executor.program import Program
from decentral.problem import Problem
from decentral.simulation.shapes import Shapes, shapes_of
from decentral.trace.ops import (
    COLLECT,
    COPY,
    DEPOSIT,
    SEND,
    SYNC,
    Op,
    feedback_ops,
    pipeline_ops,
    synchronization_ops,
)
from decentral.trace.stream import Stream
from decentral.trace.trace import Trace

ONE_MODEL = {"server": "a single global model at a server", "stage": "the stages of a pipeline"}
"""Descriptions, for error messages, of the ways to store one shared model."""


def checked_shapes(
    program: Program, trace: Trace, algorithm: Algorithm, holders: Holders
) -> Shapes:
    """Return the shapes of the states and messages of an algorithm that fits a trace."""
    if holders.kind != "worker" and has_model_priority(algorithm):
        raise Conflict(
            "algorithm",
            "model_priority needs a model on each worker, but this run has a "
            "global one. Remove it.",
        )
    name = type(algorithm).__name__
    worker_ops = [op for op in trace.ops if op.name in program.occurs and op.is_of_workers]
    sending_ops = [op for op in worker_ops if op.messages or op.is_group]

    def reject(ops: Sequence[Op], conflict: str) -> None:
        names = ", ".join(op.name for op in ops)
        message = (
            f"The trace does not fit the algorithm. It has events ({names}) {conflict}. Use a "
            "trace that was generated for this kind of algorithm."
        )
        raise Conflict("trace", message, names)

    if worker_ops and "worker" not in holders.banks:
        reject(
            worker_ops,
            f"that need one model per worker, but its other events need {ONE_MODEL[holders.kind]}",
        )
    has_values_per_worker = any(
        map(is_per_worker, jax.tree.leaves(algorithm, is_leaf=is_per_worker))
    )
    if has_values_per_worker and "worker" not in holders.banks:
        raise Conflict(
            "algorithm",
            f"{name} trains {ONE_MODEL[holders.kind]} here, so it cannot have values per worker.",
        )
    if holders.kind == "stage":
        _check_pipeline(trace, program.problem, algorithm)
    if trace.persistent["server"] > 1 and program.active_groups():
        reject(
            program.active_groups(),
            "that synchronize all workers with one server, but it has several servers",
        )
    shapes = shapes_of(program.problem, algorithm)
    if holders.is_served and shapes.server is None:
        syncs = [op for op in trace.ops if op.pattern == SYNC.pattern]
        reject(syncs, f"in which workers synchronize with a server, but {name} has no server")
    collecting_ops = [op for op in program.active() if op in (COLLECT, DEPOSIT)]
    if collecting_ops and not isinstance(algorithm, QuorumAlgorithm):
        reject(
            collecting_ops,
            f"in which a server waits for a quorum before it replies, but {name} does "
            "not support that",
        )
    if sending_ops and shapes.message is None:
        reject(sending_ops, f"in which workers send messages, but {name} defines no message")
    return shapes


def check_neighbors(trace: Trace | Stream, neighbors: np.ndarray) -> None:
    """Check that messages for individual neighbors follow the graph of every seed."""
    advice = (
        "Messages per neighbor need a protocol or a trace whose messages name their receivers and "
        "follow the graph."
    )
    if trace.counts.get(SEND.name) or trace.counts.get(COPY.name):
        raise Conflict("protocol", f"The run has 'send' or 'copy' events. {advice}")
    events = trace if isinstance(trace, Trace) else next(trace.windows()).trace
    for seed_index, table in enumerate(np.split(neighbors, len(events.seed_runs))):
        traffic = bytes_per_link(events.of_seed(seed_index), 0)
        if not (table[traffic.sender] == traffic.receiver[:, None]).any(1).all():
            raise Conflict(
                "protocol",
                f"Some messages are sent between workers that are not neighbors. {advice}",
            )


def _check_pipeline(trace: Trace, problem: Problem, algorithm: Algorithm) -> None:
    """Check that the events of a pipeline fit the algorithm and the problem's stages."""
    stages = problem.stages.shapes
    name = type(algorithm).__name__
    broadcasts = broadcasts_errors(trace)
    if not isinstance(algorithm, StageAlgorithm) or algorithm.broadcasts_error != broadcasts:
        action, example = (
            ("broadcasts the error", "DFA") if broadcasts else ("backpropagates", "PETRA")
        )
        message = (
            f"The events were generated for a pipeline that {action}, but {name} does not support "
            f"this kind of backward pass. Use an algorithm that does, such as {example}."
        )
        raise Conflict("algorithm", message, name)
    # `trace.banks` must have these sizes. Each stage has one worker in every pipeline.
    workers_per_kind = {f"stage:{stage.kind}": 0 for stage in stages}
    for stage in stages:
        workers_per_kind[f"stage:{stage.kind}"] += trace.n_workers // len(stages)
    # Markers change no state, so they need to match only if they name a kind of stage.
    required_ops = {op for op in trace.ops if op.is_of_pipeline or not op.is_mark}
    available_ops = {*pipeline_ops(stages), *feedback_ops(stages), *synchronization_ops(stages)}
    if dict(trace.banks) != workers_per_kind or not required_ops <= available_ops:
        message = (
            f"The event types of the trace ({', '.join(op.name for op in trace.ops)}) do not match "
            f"the {len(stages)} pipeline stages of the problem. Use a trace that was generated for "
            "the same kinds, shapes and number of stages."
        )
        raise Conflict("trace", message)
    is_coupled = bool(problem.stages.params.tied) or algorithm.clip is not None
    # A stream comes from the run's own protocol, whereas a trace may be one of another algorithm.
    has_other_updates = False
    if algorithm.steps_jointly and isinstance(trace, Trace):
        seeds = map(trace.of_seed, range(len(trace.seed_runs)))
        has_other_updates = not all(_accumulates(seed, algorithm.accumulate) for seed in seeds)
    if is_coupled != any(op.instruction == "joint_step" for op in trace.ops) or has_other_updates:
        message = (
            "The trace and the algorithm differ in clipping, tied weights or accumulate. Use a "
            "trace of this algorithm."
        )
        raise Conflict("trace", message)


def _accumulates(trace: Trace, passes_per_step: int) -> bool:
    """Return whether the stages of one seed take a step after so many backward passes."""
    steps = sum(trace.counts[op.name] for op in trace.ops if op.instruction.endswith("step"))
    passes = sum(
        trace.counts[op.name]
        for op in trace.ops
        if op.instruction in ("backward", "turn", "update")
    )
    # Each worker may be in the middle of an update when the trace ends.
    return 0 <= passes / passes_per_step - steps <= trace.n_workers
