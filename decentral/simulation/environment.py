"""The rates, compute times and message sizes with which an algorithm runs on a topology and a cluster.

The *job* is the cluster's workload, and ``environment.worst`` is set only for time-varying graphs.
"""

from __future__ import annotations

import dataclasses
from functools import lru_cache, partial

from decentral.algorithm import Algorithm, Optimizer
from decentral.algorithm.base import settings_of
from decentral.cluster import Cluster, Constant, Hardware, Job, device
from decentral.cluster.cluster import linked
from decentral.cluster.compute import DeviceTime, MeasuredTime
from decentral.errors import Conflict, collected_warnings
from decentral.executor.memory import size_of
from decentral.optical.sketch import Sketch
from decentral.optimizer.base import bound_to
from decentral.problem import Problem, quadratic
from decentral.protocol import Environment, Protocol, Recorded, Requirements, StepCosts
from decentral.protocol.cluster_protocol import ClusterProtocol
from decentral.protocol.overlap import slowdown
from decentral.simulation.pipelines import arranged_for
from decentral.simulation.shapes import (
    activation_bytes,
    check_trains_model,
    shapes_of,
    slot_shapes,
    wire_bytes,
)
from decentral.topology import DirectedTopology, Topology
from decentral.trace.ops import StageShape
from decentral.workload.compute_costs import (
    check_optical_units,
    needs_opus,
    with_compute_costs,
    with_sketches,
)
from decentral.workload.device_costs import (
    for_any_model,
    on_devices,
    optical_sketch,
    optimizer_costs,
    with_model_sizes,
    with_optimizers,
)
from decentral.workload.gradient_timing import measured_gradient_s
from decentral.workload.of_problem import parameters_of, stage_workloads


def with_gradient_time(cluster: Cluster | None, problem: Problem) -> Cluster | None:
    """Complete a compute model that needs the problem, by describing its hardware or timing a gradient."""
    if cluster is None or not cluster.compute.needs_problem:
        return cluster
    compute = cluster.compute
    if isinstance(compute, DeviceTime):
        chip = device(compute.name)
        # The cost model reads the bf16 peak, so that entry gets the peak of the requested dtype.
        peaks = chip.peaks | {"bf16": chip.peak_flops(compute.dtype)}
        hardware = Hardware(
            dataclasses.replace(chip, peaks=peaks, ceilings={}), efficiency=compute.efficiency
        )
        return dataclasses.replace(cluster, compute=Constant(), hardware=(hardware,) * problem.n_workers)
    assert isinstance(compute, MeasuredTime)
    return dataclasses.replace(
        cluster, compute=dataclasses.replace(compute, measured_s=measured_gradient_s(problem))
    )


def environment_of(
    protocol: Protocol,
    topology: Topology | DirectedTopology,
    algorithm: Algorithm,
    problem: Problem | None,
    cluster: Cluster | None = None,
    *,
    stages: int | None = None,
) -> Environment:
    """Return the rates, durations and message sizes of an algorithm's run.

    If the cluster names a model, the sizes are that model's, and ``problem`` may be None. ``stages`` is then the length
    of a pipeline, by default all workers. If the cluster has hardware, the durations are those of a worker's fastest
    layout that fits into memory, and ``TooLarge`` is raised if none does.

    Rates, step sizes, message sizes and durations depend on each other, so the protocol builds the
    environment again whenever more of them are known. ``traced_algorithm`` is the copy that JAX traces for
    its message sizes.
    """
    if problem is not None:
        problem = arranged_for(algorithm, problem, topology, stages)
        cluster = with_gradient_time(cluster, problem)
    job = (cluster and cluster.workload) or Job()
    has_hardware = cluster is not None and bool(cluster.hardware)
    requirements = _requirements(algorithm, Environment(topology))
    is_pipeline = bool({"stages", "feedback"} & set(requirements.patterns))
    if problem is None:
        # The message sizes will be traced on a small stand-in problem, and scaled to the job's model.
        _check_needs_no_problem(algorithm, job, has_hardware)
        costs = StepCosts(stages=_stage_shapes(stages or topology.n) if is_pipeline else ())
        traced_algorithm = _for_stand_in(algorithm)
        problem = _stand_in(topology.n)
    else:
        check_trains_model(problem, algorithm)
        costs = _stage_costs(algorithm, problem, cluster) if is_pipeline else StepCosts()
        traced_algorithm = algorithm

    # Derive preliminary rates, before the message sizes are known.
    if not isinstance(protocol, Recorded):
        # Without a cluster, only the accuracy of optical methods is simulated.
        if cluster is not None and cluster != Cluster() and needs_opus(protocol, algorithm, cluster):
            check_optical_units(protocol, topology, cluster)
        cluster = linked(cluster, topology)  # The graph's edges may specify latencies and bandwidths.
    if not has_hardware:
        costs, cluster = with_compute_costs(
            protocol, topology, algorithm, problem, requirements, costs, cluster
        )
    environment = protocol.environment(topology, requirements, cluster, costs)
    # With time-varying graphs or a mixing matrix, the required communication rate follows from those instead of the topology.
    if environment.worst is not None or environment.schedule is not None:
        revised_requirements = _requirements(algorithm, environment)
        if revised_requirements != requirements:
            requirements = revised_requirements
            environment = protocol.environment(topology, requirements, cluster, costs)
    environment_for = partial(protocol.environment, topology, requirements)

    # The rates determine the step sizes, without which the algorithm cannot be traced for its message sizes.
    if not is_pipeline or job.model is None:
        traced_algorithm = traced_algorithm.resolve(problem, environment)
        costs = _with_sizes(environment.costs, traced_algorithm, problem, job)
    elif not has_hardware:
        raise Conflict(
            "cluster.hardware", "A pipeline can simulate cluster.model only on real devices. Name one."
        )
    environment = dataclasses.replace(environment, costs=costs)

    # The sizes and durations in turn change the rates.
    if has_hardware:
        costs, cluster = on_devices(protocol, algorithm, traced_algorithm, problem, environment)
        with collected_warnings():  # The final rates below issue the warnings.
            environment = environment_for(cluster, costs)
    elif environment.exchanges_overlap and environment.worst is None:
        # The bandwidth limits how often an edge can exchange messages of this size.
        environment = environment_for(cluster, costs)
    # Communication can also slow the gradients, through optical sketches or by sharing their devices.
    if cluster is not None and isinstance(protocol, ClusterProtocol):
        sketch = _timed_sketch(algorithm, cluster)
        if sketch:
            parameters = _trainable_parameters(job, problem)
            costs = with_sketches(costs, sketch, parameters, protocol.message_rate(environment), cluster)
            environment = environment_for(cluster, costs)
        if has_hardware:
            cluster = _slowed_by_overlap(cluster, protocol.background_s(environment), topology.n)
    if has_hardware:
        environment = environment_for(cluster, costs)

    return dataclasses.replace(_with_labels_of(topology, environment), costs=costs)


def _with_labels_of(topology: Topology | DirectedTopology, environment: Environment) -> Environment:
    """Restore the workers' labels, which the graph of a mixing schedule lacks."""
    if environment.topology.labels == topology.labels:
        return environment
    labeled = dataclasses.replace(environment.topology, labels=topology.labels)
    return dataclasses.replace(environment, topology=labeled)


def _requirements(algorithm: Algorithm, environment: Environment) -> Requirements:
    return dataclasses.replace(algorithm.requirements(environment), algorithm_name=type(algorithm).__name__)


def _trainable_parameters(job: Job, problem: Problem) -> float:
    return parameters_of(problem) if job.model is None else float(job.model.trainable_parameters)


def _timed_sketch(algorithm: Algorithm, cluster: Cluster) -> Sketch | None:
    """Return the algorithm's compressor if it waits for the cluster's optical units."""
    sketch = optical_sketch(algorithm)
    if not sketch or not cluster.optical_units:
        return None
    if algorithm.feedback is not None:
        raise Conflict(
            "algorithm.compressor",
            "Optical sketches cannot be timed with feedback alignment. Use another projector.",
        )
    return sketch


def _slowed_by_overlap(cluster: Cluster, background_s: float, n_workers: int) -> Cluster:
    """Lengthen the gradients, whose devices also communicate in the background."""
    if not background_s:
        return cluster
    factor = slowdown(background_s, 1 / cluster.gradient_rate(n_workers))
    return dataclasses.replace(cluster, compute=cluster.compute.with_mean(factor * cluster.compute.mean_s))


def _with_sizes(costs: StepCosts, resolved: Algorithm, problem: Problem, job: Job) -> StepCosts:
    """Return the costs with the sizes of the messages of the job's model, or else of the problem."""
    if job.model is not None:
        return with_model_sizes(
            costs, resolved, float(job.model.trainable_parameters), job.message_bits or 16
        )
    if job.message_bits is None:
        return dataclasses.replace(costs, **wire_bytes(shapes_of(problem, resolved), size_of))
    if costs.stages:
        raise Conflict(
            "cluster.message_bits", "A pipeline sends the problem's own activations. Remove this key."
        )
    return with_model_sizes(costs, resolved, parameters_of(problem), job.message_bits)


def _stage_costs(algorithm: Algorithm, problem: Problem, cluster: Cluster | None) -> StepCosts:
    resolved = bound_to(algorithm.resolve(problem, None), problem)
    scales = ()
    if cluster is not None and isinstance(cluster.compute, MeasuredTime):
        # The time is that of the whole model's gradient, which counts as three forward passes.
        scales = tuple(stage.share / 3 for stage in stage_workloads(problem))
    elements = slot_shapes(problem, resolved, shapes_of(problem, resolved))
    return StepCosts(
        stages=problem.stages.shapes,
        stage_scales=scales,
        activation_bytes=activation_bytes(problem, elements),
        error_bytes=size_of(elements.get("error")),
    )


def _check_needs_no_problem(algorithm: Algorithm, job: Job, has_hardware: bool) -> None:
    if job.model is None:
        raise Conflict("cluster.model", 'There is no model to price. Set this key, for example to "7b".')
    if not has_hardware and (algorithm.feedback is not None or any(optimizer_costs(algorithm))):
        raise Conflict(
            "cluster.hardware",
            "The time of a learned optimizer or feedback alignment depends on the devices. Name a device.",
        )


def _stage_shapes(count: int) -> tuple[StageShape, ...]:
    if count < 2:
        raise Conflict(
            "stages", "A pipeline needs at least 2 stages, each on its own worker. Add workers or devices."
        )
    middle = [StageShape("middle", "hidden", "hidden")] * (count - 2)
    return (StageShape("first", "", "hidden"), *middle, StageShape("last", "hidden", ""))


@lru_cache(maxsize=8)
def _stand_in(n: int) -> Problem:
    """Return a small problem with which an algorithm can be resolved, to find the sizes of its messages."""
    return quadratic(n, d=64, structure="diagonal", dtype="float32")


def _for_stand_in(algorithm: Algorithm) -> Algorithm:
    """Return an algorithm with the same messages that needs neither a neural network nor tuned learning rates."""
    if algorithm.feedback is not None:
        algorithm = dataclasses.replace(algorithm, feedback=None)  # type: ignore[type-var]
    return with_learning_rates(for_any_model(algorithm))


def with_learning_rates(algorithm: Algorithm) -> Algorithm:
    """Fill in missing learning rates with a placeholder, which does not affect the times of events."""
    if settings_of(algorithm).get("learning_rate", 0.0) is None:
        algorithm = dataclasses.replace(algorithm, learning_rate=0.01)  # type: ignore[type-var]
    # The outer optimizer needs no placeholder if the algorithm has a separate outer_learning_rate.
    has_outer_rate = settings_of(algorithm).get("outer_learning_rate") is not None

    def with_rate(name: str, optimizer: Optimizer) -> Optimizer:
        lacks_rate = optimizer.needs_learning_rate and (name == "optimizer" or not has_outer_rate)
        return optimizer.with_learning_rate(0.01) if lacks_rate else optimizer

    return with_optimizers(algorithm, with_rate)
