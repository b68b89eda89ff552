"""The decision whether a run's workers hold whole models or the stages of pipelines."""

from __future__ import annotations

import warnings
from typing import Any

from decentral.algorithm import Algorithm, StageAlgorithm
from decentral.algorithm.base import name_in_messages
from decentral.errors import Conflict, RunWarning
from decentral.optimizer.base import as_optimizer
from decentral.problem import Problem
from decentral.problem.pipelining import pipeline_lengths, required_stages
from decentral.protocol import Environment, Pipeline, Protocol
from decentral.topology import DirectedTopology, Topology
from decentral.trace.stream import Stream
from decentral.trace.trace import Trace


def _longest_pipeline(problem: Any, topology: Topology) -> int | None:
    """Return the most stages for which the graph links the consecutive workers of every pipeline."""
    linked_to_previous = {second for first, second in topology.edges.tolist() if second == first + 1}
    # Each of the other workers must start a pipeline, so its index must be a multiple of the length.
    starts = set(range(topology.n)) - linked_to_previous
    lengths = [length for length in pipeline_lengths(problem) if all(start % length == 0 for start in starts)]
    return max(lengths, default=None)


def arranged_for(
    algorithm: Algorithm,
    problem: Any,
    topology: Topology | DirectedTopology | None,
    stages: int | None = None,
) -> Problem:
    """Return the problem in the form that the algorithm trains.

    Unless ``stages`` is given, pipelines are as long as the model and the edges of the graph allow.
    """
    name = name_in_messages(algorithm)
    if not isinstance(algorithm, StageAlgorithm):
        if problem.workers_per_model > 1:
            message = f"{name} trains whole models, but the problem is pipelined. Pass the original problem."
            raise Conflict("problem", message, problem.name)
        return problem
    required_stages(problem, f"The pipeline of {name}")  # This raises if the model cannot be split.
    if stages is None and problem.workers_per_model > 1:
        stages = problem.workers_per_model
    if stages is None and isinstance(topology, Topology):
        stages = _longest_pipeline(problem, topology)
    # Parameter groups can give equal stages different optimizer settings, so each stage needs its own code.
    return problem.pipelined(stages, distinct=as_optimizer(algorithm.optimizer).has_groups)


def arranged_for_trace(algorithm: Algorithm, problem: Any, trace: Trace | Stream) -> Any:
    """Return the problem in the form that the algorithm trains, with the number of stages that the trace has."""
    if trace.has_stages != isinstance(algorithm, StageAlgorithm):
        name = name_in_messages(algorithm)
        held = "the stages of a pipeline" if trace.has_stages else "whole models"
        message = f"The workers of the trace hold {held}, which {name} does not train. Use a trace of this algorithm."
        raise Conflict("algorithm", message, name)
    return arranged_for(algorithm, problem, None, pipeline_length(trace) if trace.has_stages else None)


def pipeline_length(trace: Trace | Stream) -> int:
    """Return the number of stages in each pipeline of a trace."""
    # The first stage is the only one of its kind, so its bank has one element per pipeline.
    return trace.n_workers // min(size for _, size in trace.banks)


def warn_of_separate_pipelines(protocol: Protocol, environment: Environment) -> None:
    """Warn if the workers form several pipelines that never exchange their parameters."""
    stages = len(environment.costs.stages)
    n = environment.topology.n
    if not isinstance(protocol, Pipeline) or stages == n:
        return
    ends = environment.undirected.edges % stages
    if protocol.gossip_every is None or len(set(ends[ends[:, 0] == ends[:, 1], 0])) < stages:
        warnings.warn(
            f"The {n} workers form {n // stages} pipelines of {stages} stages, which train separate models whose average is "
            f"evaluated. Set protocol.gossip_every on the topology 'complete' or 'pipelines', or use {stages} workers.",
            RunWarning,
            stacklevel=5,
        )
