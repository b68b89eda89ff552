"""The division of a named model among the stages of a pipeline, and the time of each stage.

The cost model estimates only the largest stage. The times of the others follow from their shares.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Sequence

import numpy as np

from decentral._internal import ties
from decentral._internal.partition import balanced_starts
from decentral.cluster import Cluster
from decentral.protocol import Environment, Pipeline, StepCosts
from decentral.workload.models import Division, StageWorkload, Workload
from decentral.workload.step.estimate import Estimate, estimate
from decentral.workload.step.memory import memory
from decentral.workload.step.search import TooLarge
from decentral.workload.step.worker import WorkerStep


def with_stage_times(
    costs: StepCosts, step: WorkerStep, stages: Sequence[StageWorkload], pipeline: Pipeline
) -> tuple[StepCosts, WorkerStep]:
    """Give each stage the time of its own passes and of its own optimizer."""
    largest = step.estimate
    passes_s = np.full(len(stages), _passes_s(largest))
    is_fused = pipeline.schedule != "dfa"  # The last stage runs both passes at once.
    if largest.layout.recompute != "none":
        plain_layout = dataclasses.replace(largest.layout, recompute="none")
        plain_s = _passes_s(estimate(largest.model, plain_layout, largest.machine, largest.method))
        if pipeline.reconstructions:
            passes_s = plain_s + pipeline.reconstructions * (passes_s - plain_s)
        if is_fused and (pipeline.reconstructions or _can_store_activations(step, stages[-1])):
            passes_s[-1] = plain_s
    shares, parameters, _, _ = np.transpose(stages)
    # The pipeline adds the time of a learned optimizer itself.
    optimizer_s = 0.0 if largest.method.optimizer else float(largest.parts["optimizer"])
    times_s = passes_s * shares / shares.max() + optimizer_s * parameters / parameters.max()
    scales = times_s / (_passes_s(largest) + optimizer_s)
    step = dataclasses.replace(step, stage_workloads=tuple(stages), total_work=float(scales.sum()))
    if is_fused:  # The unit of time makes the passes of the earlier stages last one compute time.
        scales[-1] *= pipeline.inner_occupancy / dataclasses.replace(pipeline, turn=None).costs[2]
    return dataclasses.replace(costs, stage_scales=tuple(scales.tolist())), step


def _passes_s(best: Estimate) -> float:
    return float(best.step_s - best.parts["optimizer"])


def _can_store_activations(step: WorkerStep, last: StageWorkload) -> bool:
    """Return whether the last stage has the memory for one sample without recomputation."""
    best = step.estimates[-1]
    layout = dataclasses.replace(
        best.layout, recompute="none", micro_batch=1, global_batch=best.layout.dp
    )
    method = dataclasses.replace(
        best.method,
        stashed_batches=1,
        stage_flops_share=last.share,
        stage_parameters_share=last.parameters / float(best.model.parameters),
    )
    return bool(memory(best.model, layout, best.machine, method).fits)


def with_best_division(
    with_division: Callable[[Division], tuple[StepCosts, Cluster]],
    pipeline: Pipeline,
    environment: Environment,
    model: Workload,
) -> tuple[StepCosts, Cluster]:
    """Return the result of ``with_division`` for the division whose slowest stage is fastest.

    Equally many layers per stage win if only they fit into memory. They also win if the balanced
    stages are no faster, as when they need a slower layout or send larger messages.
    """

    def attempt(division: Division) -> Environment:
        costs, cluster = with_division(division)
        return dataclasses.replace(environment, costs=costs, cluster=cluster)

    n_stages = len(environment.costs.stages)
    try:
        best = attempt(n_stages)
    except TooLarge:
        best = attempt(_balanced(model, np.ones(n_stages)))
    stages = best.worker_step.stage_workloads
    division = _balanced(model, pipeline.stage_times_s(best) / [stage.share for stage in stages])
    if division != tuple(itertools.accumulate(stage.layers for stage in stages[:-1])):
        with contextlib.suppress(TooLarge):
            balanced = attempt(division)
            if _is_better(pipeline, balanced, best):
                best = balanced
    return best.costs, best.cluster_or_default


def _balanced(model: Workload, s_per_share: np.ndarray) -> tuple[int, ...]:
    """Return the best division, given the time that each stage would need for the whole model."""
    n_layers = model.stages(1)[0].layers
    # With integers, groups of equal layers tie exactly.
    work = [round(1e12 * layer.share) for layer in model.stages(n_layers)]
    return tuple(balanced_starts(work, s_per_share.tolist())[1:])


def _is_better(pipeline: Pipeline, first: Environment, second: Environment) -> bool:
    if first.worker_step.memory.fits != second.worker_step.memory.fits:
        return bool(first.worker_step.memory.fits)
    ratios = np.divide(pipeline.rough_update_s(first), pipeline.rough_update_s(second))
    return bool(ratios.max() < 1 + ties.TOLERANCE and ratios.min() < 1 - ties.TOLERANCE)
