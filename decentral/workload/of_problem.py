"""The cost of one gradient of a problem in FLOPs and in bytes of memory traffic."""

from __future__ import annotations

import dataclasses
import math
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr

from decentral._internal.arrays import shapes_from
from decentral._internal.gpu_code import without_fused_kernels
from decentral.errors import InvalidInput, warn
from decentral.executor.memory import parameters_of
from decentral.model.flops import Operations, count_operations, gradient_operations
from decentral.model.losses import sample_count
from decentral.model.training import ModelProblem
from decentral.problem.base import Problem
from decentral.problem.finite_sum import FiniteSum
from decentral.problem.stacked import AT_ONCE
from decentral.workload.huggingface import translate_config
from decentral.workload.models import (
    LatentAttention,
    Measured,
    MoE,
    Product,
    ProjectionSize,
    StageWorkload,
    Transformer,
    Workload,
)

VALUE_BYTES = 2
"""The size of an activation.

Models are priced in 16-bit mixed precision, whatever the precision of the simulation.
"""
CONFIG_TOLERANCE = 0.05
"""The relative gap in parameters or FLOPs at which a module contradicts its configuration."""


def computed_samples(problem: Problem) -> float:
    """Return the samples per gradient, including the padding of unequal full batches."""
    return max(float(problem.samples_of_workers.max()), 1.0)


def workload_of(problem: Problem) -> Workload:
    """Describe a problem's whole model for the cost model, without compiling it.

    Elementwise operations are assumed to be fused, so the activations are the inputs and outputs of
    the matrix products. For a transformer, this gives the counts of Korthikanti et al.
    (https://arxiv.org/abs/2205.05198) without dropout masks. If micro-batches differ in size, FLOPs
    and traffic are means over the data set, and memory is that of the largest one surveyed.
    """
    if "_workload" not in vars(problem):
        mean, largest = _sample_operations(problem)
        measured = _measured(problem, mean, largest)
        transformer = _as_transformer(problem, measured)
        if transformer is None and mean.has_routing:
            warn(
                "The model seems to be a mixture of experts. Its experts are timed, but sending "
                "tokens to them is not, so the throughput may be too high. Describe its shape in "
                "cluster.model, with a moe table."
            )
        vars(problem)["_workload"] = transformer or measured
    return vars(problem)["_workload"]


def product_flops(problem: Problem) -> float:
    """Return one gradient's FLOPs in matrix products, convolutions and attention.

    A model without any is charged 6 FLOPs per parameter and sample.
    """
    if isinstance(problem, ModelProblem):
        operations = problem.operations
    else:
        operations = count_operations(*_traced(problem, problem.gradient))
    if operations.unknown:
        warn(
            "The cost of these operations of the model is unknown: "
            f"{', '.join(sorted(operations.unknown))}. Each is counted as a single pass, so the "
            "simulated compute time may be too short. Give a measured time in cluster.compute."
        )
    return operations.flops or 6.0 * parameters_of(problem) * computed_samples(problem)


def _measured(problem: Problem, mean: Operations, largest: Operations) -> Measured:
    """Return a model's FLOPs and bytes per sample, split into the forward and the backward pass.

    ``mean`` and ``largest`` are a gradient's operations per sample in the average and the largest
    micro-batch. The first determines the time, and the second the memory of the saved activations.
    """
    # Redundant FLOPs are those of masked or recomputed attention scores.
    gradient_flops = product_flops(problem) / computed_samples(problem) - mean.redundant_flops
    # Merge the matrix products of equal shape, and drop empty ones.
    calls_by_shape: dict[tuple[float, float, float], float] = defaultdict(float)
    for product in mean.products:
        calls_by_shape[product.rows, product.inputs, product.outputs] += product.calls
    products = tuple(
        Product(*shape, count) for shape, count in calls_by_shape.items() if all(shape)
    )
    forward_flops = sum(product.flops for product in products) + mean.attention_flops
    if not 0 < forward_flops < gradient_flops:
        # The gradient is a formula that has no forward pass.
        forward_flops = gradient_flops / 3  # A backward pass usually costs two forward passes.
        products = ()
    frozen_parameters = problem.model.frozen_parameters if isinstance(problem, ModelProblem) else 0
    return Measured(
        parameters=parameters_of(problem) + frozen_parameters,
        forward_flops=forward_flops,
        forward_bytes=_activation_bytes(mean),
        name=problem.name,
        backward_flops=gradient_flops - forward_flops,
        saved_bytes=_activation_bytes(largest),
        frozen_parameters=frozen_parameters,
        attention_flops=mean.attention_flops,
        tokens_per_sample=_mean_tokens(problem),
        products=products,
        projection=projection_of(problem),
        layers=stage_workloads(problem),
    )


def _sample_operations(problem: Problem) -> tuple[Operations, Operations]:
    """Return the operations per sample of the average and of the largest micro-batch."""
    # Adding to empty Operations with rows=1 / samples rescales a batch's operations to
    # a single sample.
    mean = Operations()
    if isinstance(problem, ModelProblem):
        mean.add(problem.operations, rows=1 / computed_samples(problem))
        largest = Operations()
        # The size classes are in ascending order.
        largest_batch = problem.batches.typical[-1].largest
        largest.add(problem.model.operations(largest_batch), rows=1 / problem.batch_size)
        return mean, largest
    if (
        isinstance(problem, FiniteSum)
        and not problem.is_stochastic
        and computed_samples(problem) > AT_ONCE
    ):
        # The simulator splits a full gradient into chunks of AT_ONCE samples. That is not a
        # property of the model, so a single chunk is measured.
        problem = dataclasses.replace(problem, batch_size=AT_ONCE)
    operations = gradient_operations(*_traced(problem, problem.value_and_gradient))
    mean.add(operations, rows=1 / computed_samples(problem))
    return mean, mean  # All batches of such a problem have the same shape.


def _activation_bytes(operations: Operations) -> float:
    """Return the bytes of the activations, including the loss's float32 copy of the output."""
    logits = sum(
        product.rows * product.outputs * product.calls for product in operations.products[-1:]
    )
    return VALUE_BYTES * operations.activations + 4 * logits


def _mean_tokens(problem: Problem) -> float | None:
    """Return the mean number of tokens per sample including padding, if there are tokens."""
    if isinstance(problem, ModelProblem):
        batches = problem.batches.typical
        if all(isinstance(batch, dict) and "input_ids" in batch for batch, _, _ in batches):
            tokens = sum(
                batch["input_ids"].size * frequency * scale for batch, frequency, scale in batches
            )
            return tokens / problem.batch_size
    if problem.tokens_per_sample is None and problem.stages is not None:
        inputs = jax.tree.leaves(problem.stages.activations[0])[0]
        if jnp.issubdtype(inputs.dtype, jnp.integer) and inputs.ndim == 2:
            return inputs.shape[1]
    return problem.tokens_per_sample


def projection_of(problem: Problem) -> ProjectionSize | None:
    """Return the size of one sample's random projection in feedback alignment."""
    stages = problem.stages
    if stages is None:
        return None
    shape = stages.scores.shape
    vectors = math.prod(shape[:-1] or shape) // sample_count(stages.batch)
    return ProjectionSize(
        shape[-1] if len(shape) > 1 else 1,
        sum(stages.widths),
        vectors,
        max(stages.widths, default=0),
    )


def stage_workloads(problem: Problem) -> tuple[StageWorkload, ...]:
    """Return each stage's share of the FLOPs, its parameters and its output bytes per sample."""
    stages = problem.stages
    if stages is None or problem.model is None:
        return ()
    # The first activation is the model's input.
    output_sizes = [_size(output) for output in stages.activations[1:]]
    first = stages[0].operations(*stages.arguments[0], input_gradient=False)
    # A stage without products, such as an embedding, still writes its output. It is charged one
    # FLOP per value in the forward pass and two in the backward pass.
    flops = [
        (operations.flops - operations.redundant_flops) or 3 * output_size
        for operations, output_size in zip(
            [first, *stages.operations[1:]], output_sizes, strict=True
        )
    ]
    workloads = []
    for stage, (params, _, _) in enumerate(stages.arguments):
        flop_share = flops[stage] / sum(flops)
        # Frozen parameters are known only for the whole model, and are assumed to be
        # spread like the FLOPs.
        parameters = _size(params) + flop_share * problem.model.frozen_parameters
        output_bytes = VALUE_BYTES * output_sizes[stage] / sample_count(stages.batch)
        workloads.append(StageWorkload(flop_share, parameters, output_bytes))
    return tuple(workloads)


def _size(shapes: Any) -> int:
    return sum(leaf.size for leaf in jax.tree.leaves(shapes))


def _as_transformer(problem: Problem, measured: Measured) -> Transformer | None:
    """Return the transformer of a module's configuration, if it matches the measurement.

    Unlike a list of products, a ``Transformer`` can be split by tensor, pipeline and
    expert parallelism.
    """
    if (
        not isinstance(problem, ModelProblem)
        or problem.model.config is None
        or not measured.tokens_per_sample
    ):
        return None
    # Batches of equal length form one size class, whose frequency and fill (mean / largest
    # size) are both 1.
    lengths_vary = any(frequency * fill != 1 for _, frequency, fill in problem.batches.typical)
    if lengths_vary:
        return None  # A Transformer has a single sequence length.
    try:
        arguments = translate_config(problem.model.config).table
    except InvalidInput:
        return None
    arguments["sequence"] = round(float(measured.tokens_per_sample))
    for key, part_class in (("moe", MoE), ("latent", LatentAttention)):
        if key in arguments:
            arguments[key] = part_class(**arguments[key])
    model = Transformer(**arguments)
    if measured.frozen_parameters:
        # Adapters on only some matrices are priced as thinner adapters on all, with as
        # many parameters.
        parameters_per_lora_rank = dataclasses.replace(model, lora_rank=1).trainable_parameters
        model = dataclasses.replace(
            model, lora_rank=float(measured.trainable_parameters / parameters_per_lora_rank)
        )
    return model if _agrees(model, measured) else None


def _agrees(model: Transformer, measured: Measured) -> bool:
    # Whether masked scores are computed depends on the attention kernel of this machine.
    masked_flops = 3 * model.sequence * (model.core_flops(full=True) - model.core_flops(full=False))
    margin = CONFIG_TOLERANCE * model.gradient_flops
    has_same_flops = (
        -margin <= measured.gradient_flops - model.gradient_flops <= masked_flops + margin
    )
    has_same_size = math.isclose(model.parameters, measured.parameters, rel_tol=CONFIG_TOLERANCE)
    return bool(has_same_flops and has_same_size)


@without_fused_kernels()
def _traced(problem: Problem, oracle: Callable) -> tuple[Jaxpr, list[bool]]:
    """Return the jaxpr of a problem's gradient, and which of its inputs hold data."""
    params = shapes_from(problem.initial)
    data = (problem.shards, jnp.int32(0), jax.random.key(0), jnp.uint32(0))
    is_data = [False] * len(jax.tree.leaves(params)) + [True] * len(jax.tree.leaves(data))
    return jax.jit(oracle).trace(params, *data).jaxpr.jaxpr, is_data
