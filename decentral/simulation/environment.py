"""The rates, compute times and message sizes with which an algorithm runs on a topology and a cluster.

In addition to the forward and backward pass, compute times include the queues at optical processing units (OPUs) and the steps of
learned optimizers.
"""

from __future__ import annotations

import dataclasses

from decentral.algorithm import Algorithm
from decentral.algorithm.base import innermost, name_in_messages
from decentral.algorithm.optimizer import as_optimizer
from decentral.cluster import Cluster, device
from decentral.cluster.cluster import linked
from decentral.cluster.compute import DeviceTime, MeasuredTime
from decentral.cost.simulated_cluster import CostModelCluster
from decentral.cost.step.machine import MEMORY_FRACTION
from decentral.cost.step.optimizers import OptimizerCost
from decentral.errors import Conflict
from decentral.optical.feedback import as_feedback
from decentral.problem import Problem
from decentral.problem.workload import measured_gradient_s, parameters_of, product_flops
from decentral.protocol import PROTOCOLS, Environment, Poisson, Protocol, Recorded, Requirements, StepCosts
from decentral.protocol.service import Service, require_served
from decentral.simulation.shapes import (
    activation_bytes,
    bytes_per_parameter,
    check_trains_model,
    shapes_of,
    size_of,
    slot_shapes,
    wire_bytes,
)
from decentral.topology import DirectedTopology, Topology


def with_gradient_time(cluster: Cluster | None, problem: Problem) -> Cluster | None:
    """Determine how long one gradient of the problem takes, and return the cluster with this compute time.

    Depending on the cluster's compute model, the gradient is timed on this machine or its FLOPs are counted. If the compute time
    does not depend on the problem, the cluster is returned unchanged.

    Raises:
        InvalidInput: The problem is split into pipeline stages, so no worker computes a gradient of the whole model.
    """
    if cluster is None or not cluster.compute.needs_problem:
        return cluster
    compute = cluster.compute
    if problem.workers_per_model > 1:
        message = (
            f"{type(compute).__name__} gives the time of a gradient of the whole model, but each worker of a pipeline computes "
            "only one stage. Give the compute time explicitly, for example with kind = 'constant'."
        )
        raise Conflict("cluster.compute", message, compute)
    if isinstance(compute, DeviceTime):
        return dataclasses.replace(
            cluster, compute=dataclasses.replace(compute, flops=product_flops(problem))
        )
    assert isinstance(compute, MeasuredTime)
    return dataclasses.replace(
        cluster, compute=dataclasses.replace(compute, measured_s=measured_gradient_s(problem))
    )


def environment_of(
    protocol: Protocol,
    topology: Topology | DirectedTopology,
    algorithm: Algorithm,
    problem: Problem,
    cluster: Cluster | None = None,
    model_size: tuple[float, float] | None = None,
) -> Environment:
    """Return the ``Environment`` of an algorithm's run: its gradient and communication rates, and the sizes of its messages.

    Message sizes normally follow from the problem's parameters. To simulate the traffic of a model of another size, pass
    ``model_size`` as the pair (number of parameters, bits per value). If ``cluster`` is a ``CostModelCluster``, ``model_size``
    defaults to the size of the model that this cluster was built for.

    Raises:
        InvalidInput: The protocol or the cluster does not support this algorithm.
    """
    check_trains_model(problem, algorithm)
    if not isinstance(protocol, Recorded):
        cluster = linked(cluster, topology)
    requirements = algorithm.requirements(Environment(topology))
    requirements = dataclasses.replace(requirements, algorithm_name=name_in_messages(algorithm))
    costs = StepCosts()
    if {"stages", "feedback"} & set(requirements.patterns):
        resolved = algorithm.resolve(problem, None)  # This rejects a problem without stages.
        elements = slot_shapes(problem, resolved, shapes_of(problem, resolved))
        costs = StepCosts(
            stages=problem.stages.shapes,
            activation_bytes=activation_bytes(problem, elements),
            error_bytes=size_of(elements.get("error")),
        )
    costs, cluster = with_compute_costs(protocol, topology, algorithm, problem, requirements, costs, cluster)
    environment = protocol.environment(topology, requirements, cluster, costs)
    # With time-varying graphs or a mixing matrix, the required communication rate follows from those instead of the topology.
    if (environment.worst or environment.schedule) is not None:
        again = dataclasses.replace(
            algorithm.requirements(environment), algorithm_name=requirements.algorithm_name
        )
        if again != requirements:
            environment = protocol.environment(topology, again, cluster, costs)
    resolved = algorithm.resolve(problem, environment)
    shapes = shapes_of(problem, resolved)
    if environment.topology.labels != topology.labels:  # The graph of a schedule has no labels.
        named = dataclasses.replace(environment.topology, labels=topology.labels)
        environment = dataclasses.replace(environment, topology=named)
    sizes = wire_bytes(shapes, size_of)
    if isinstance(cluster, CostModelCluster):
        if cluster.workers != topology.n or costs.stages:
            message = (
                f"The algorithm splits the model over {topology.n} pipeline stages, but each of the cluster's {cluster.workers} "
                "workers holds a whole model. Use an algorithm without pipeline stages, or a cluster without cluster.model."
                if costs.stages
                else f"The topology has {topology.n} workers, but the cluster has {cluster.workers}. "
                "Make topology.n and cluster.workers equal."
            )
            raise Conflict("topology.n", message, topology.n)
        model_size = model_size or (cluster.parameters, cluster.message_bits)
    if model_size is not None:
        parameters, bits = model_size
        sizes = {
            name: round(value * parameters) for name, value in bytes_per_parameter(resolved, bits).items()
        }
    costs = dataclasses.replace(environment.costs, **sizes)
    # The links limit the rates of the edge clocks.
    if environment.exchanges_overlap and environment.worst is None:
        return protocol.environment(topology, environment.requirements, cluster, costs)
    return dataclasses.replace(environment, costs=costs)


def with_compute_costs(
    protocol: Protocol,
    topology: Topology | DirectedTopology,
    algorithm: Algorithm,
    problem: Problem,
    requirements: Requirements,
    costs: StepCosts,
    cluster: Cluster | None,
) -> tuple[StepCosts, Cluster | None]:
    """Adjust the simulated compute times for an algorithm whose steps are cheaper or more expensive than usual.

    A cluster's compute time assumes backpropagation and an ordinary optimizer. There are two adjustments:

    * Direct feedback alignment skips the activation gradients, so a gradient takes two thirds of the time. Its random projections
      may run on optical processing units (OPUs).
    * A learned optimizer adds the time of its step. This time is added to each gradient if every worker steps its own model, and
      to each synchronization if the optimizer updates a global model.

    Nothing is adjusted for a recorded trace, or for ideal Poisson clocks without a cluster or OPUs.

    Returns:
        Updated versions of the arguments ``costs`` and ``cluster``, which together specify the adjusted times.

    Raises:
        InvalidInput: The algorithm uses OPUs, but the protocol has no queue for them or some worker has no OPU.
    """
    if isinstance(protocol, Recorded):
        return costs, cluster
    service = _service(protocol, topology, algorithm, problem)
    uses_opus = service is not None and service.task is not None and bool(cluster.optical_units)
    if cluster is None and isinstance(protocol, Poisson) and not uses_opus:
        return costs, cluster
    machines, staged = cluster or Cluster(), bool({"stages", "feedback"} & set(requirements.patterns))
    # `own` is added to each gradient, or in a pipeline to each backward pass of a stage. `outer` is added at the end of each
    # synchronization. It covers an outer optimizer and the optimizer of a single global model.
    own, outer = (
        share_of_gradient(cost, problem, machines, of_model=staged) for cost in optimizer_costs(algorithm)
    )
    if {"gradient", "batches"} & set(requirements.patterns):
        own, outer = 0.0, own * algorithm.optimizer_steps
        if "batches" in requirements.patterns:
            outer /= topology.n  # Each worker updates one shard. Sharing the per-tensor means costs little.
    own /= algorithm.events_per_update
    optimizer_s = outer / machines.gradient_rate(topology.n)
    costs = dataclasses.replace(costs, optimizer_share=own, optimizer_s=optimizer_s)
    if service is not None and uses_opus:
        service = dataclasses.replace(service, after=service.after + own)
        return dataclasses.replace(costs, service=service), machines
    # The times of pipeline stages are specified separately, and are not adjusted for feedback alignment.
    share = own + (1.0 if service is None else service.share)
    return costs, cluster if staged or share == 1.0 else machines.faster(1 / share)


def _service(
    protocol: Protocol, topology: Topology | DirectedTopology, algorithm: Algorithm, problem: Problem
) -> Service | None:
    """Describe the work of one gradient for an algorithm that uses direct feedback alignment instead of backpropagation.

    Feedback alignment needs a random projection, which an optical processing unit (OPU) can compute for the worker.

    Returns:
        A ``Service`` with this projection and the worker's compute times before and after it, or None if the algorithm uses
        backpropagation.
    """
    feedback = as_feedback(algorithm.feedback)
    service = None if feedback is None else feedback.service(problem)
    if service is not None and service.task is not None and cluster.optical_units:
        if not getattr(protocol, "serves_optical_units", False):
            able = [name for name, kind in PROTOCOLS.items() if getattr(kind, "serves_optical_units", False)]
            name = type(protocol).__name__.lower()
            message = (
                f"The topology has optical processing units, but the protocol {name!r} has no queue for them. Use "
                f"{' or '.join(able)}, or remove cluster.optical_units. Without the units, the random projections of "
                "feedback alignment take no simulated time."
            )
            raise Conflict("protocol", message, name)
        require_served(topology)
    return service


def optimizer_costs(algorithm: Algorithm) -> tuple[OptimizerCost | None, OptimizerCost | None]:
    """Return the cost per step of an algorithm's optimizer and of its outer optimizer.

    If the algorithm wraps another one, the costs are those of the inner algorithm. A cost is None for an optax optimizer, or if
    there is no such optimizer.
    """
    given = (getattr(innermost(algorithm), name, None) for name in ("optimizer", "outer_optimizer"))
    own, outer = (None if one is None else as_optimizer(one).cost for one in given)
    return own, outer


def share_of_gradient(
    cost: OptimizerCost | None, problem: Problem, cluster: Cluster, *, of_model: bool = False
) -> float:
    """Estimate how long an optimizer step takes, as a fraction of the time of one gradient computation.

    If the cluster names its hardware, such as a GPU model, the estimate accounts for both arithmetic and memory bandwidth.
    Otherwise it is the ratio of the two FLOP counts, which is too low for a step that is limited by memory bandwidth.

    Args:
        cost: The cost of one optimizer step. With None, the step counts as part of the gradient, and the result is 0.
        problem: The problem whose parameters the optimizer updates.
        cluster: The cluster with the compute times.
        of_model: Whether to compare the step with a gradient of the whole model. Set it for pipeline parallelism, where the
            cluster's compute time is that of a single stage. It has an effect only if the cluster names its hardware.
    """
    if cost is None:
        return 0.0
    parameters, compute = parameters_of(problem), cluster.compute
    if not isinstance(compute, DeviceTime):
        return parameters * cost.flops / product_flops(problem)
    hardware = device(compute.name)
    flops_per_s = hardware.peak_flops(compute.dtype) * compute.efficiency
    # The step takes the longer of its arithmetic time, at the same FLOP/s as the gradient, and its memory access time.
    step_s = cost.seconds(parameters, flops_per_s, hardware.memory_bytes_per_s * MEMORY_FRACTION)
    return step_s / (product_flops(problem) / flops_per_s if of_model else compute.mean_s)
