"""The time of one training step of one worker, excluding communication with other workers.

A worker consists of dp / workers replicas of tp * pp * cp devices each, which synchronize at every step.
A run's protocol adds the communication between workers.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np

from decentral.cost.step import kernels, network
from decentral.cost.step.communication import (
    between_stages,
    context_parallel,
    data_parallel,
    expert_parallel,
    fully_sharded,
    overlapped,
)
from decentral.cost.step.kernels import Constants, Work
from decentral.cost.step.layout import Layout
from decentral.cost.step.machine import MEMORY_FRACTION, Machine
from decentral.cost.step.moe import imbalance, routing_shares, uniform_imbalance
from decentral.cost.step.pipeline import bubble_s
from decentral.cost.step.shards import Held, held
from decentral.cost.workload.models import Measured, ResNet, Transformer, Workload

UPDATE_BYTES = 30
"""The memory traffic of an Adam step, in bytes per parameter.

Three float32 values are read and written (24 bytes), the gradient takes 2 bytes, and the 16-bit copy takes 2 + 2.
"""
SELECTIVE_SHARE = 0.5
"""The fraction of a layer's forward time that torchtitan's selective recomputation repeats: every second matrix product."""
CONSTANTS = Constants()


@dataclass(frozen=True)
class Step:
    """The time, traffic and FLOPs of one training step on a worker's slowest device, as returned by :func:`step`.

    If numeric settings of the model, the layout or the cluster were given as arrays, these values are arrays too.

    Attributes:
        parts: The breakdown of the step time in seconds by cause, such as "attention" or "optimizer". The values add up to
            ``total_s``. One entry, "peak", is the ideal time of the computation if the device ran at its peak FLOP/s. Every other
            entry is the extra time due to one cause.
        forward_s: The seconds of one micro-batch's forward pass through one pipeline stage.
        window_s: The seconds of computation with which an all-reduce between workers can overlap. This is the duration of the
            last micro-batch's backward pass, minus the time that the worker needs to all-reduce gradients among its own devices.
            It is 0 if the layout disables overlap.
        sent_bytes: The bytes that one device sends per step, by kind of parallelism.
        leaving: For each key of ``sent_bytes``, the fraction of those bytes that goes to other nodes.
        held: The numbers of parameters on one device, separately for dense layers, experts and embeddings.
        model_flops: The FLOPs per device and step that the model requires, with causal attention and without recomputation.
        hardware_flops: The FLOPs that are executed, including recomputation, masked attention and the padding of experts.
    """

    parts: dict[str, Any]
    forward_s: Any
    window_s: Any
    sent_bytes: dict[str, Any]
    leaving: dict[str, Any]
    held: Held
    model_flops: Any
    hardware_flops: Any

    @property
    def total_s(self) -> Any:
        """The duration of the step in seconds."""
        return sum(self.parts.values())


def step(model: Workload, layout: Layout, cluster: Machine, constants: Constants = CONSTANTS) -> Step:
    """Estimate the time of one training step of one worker, excluding communication with other workers.

    By default, the speed of computation is predicted kernel by kernel. To fix the speed instead, set ``cluster.efficiency`` to a
    fraction of the peak FLOP/s. The forward pass, the backward pass and the optimizer then together take
    ``model FLOPs / (efficiency * peak FLOP/s)`` seconds. In both cases, recomputation, pipeline bubbles and communication within
    the worker take additional time.

    Args:
        model: The model that is trained, such as a :class:`Transformer`.
        layout: The split of the model and the batch over the devices. Numeric attributes may be arrays.
        cluster: The devices and their communication network, for example from :func:`of_device`.
        constants: The empirical constants of the performance model.

    Returns:
        The step time in seconds with its breakdown, and the bytes and FLOPs of one device.

    Example:
        >>> import decentral
        >>> from decentral import cost
        >>> cluster = cost.of_device(decentral.cluster.device("H100-SXM5"), devices=8, node_size=8, node_bytes_per_s=400e9)
        >>> layout = cost.Layout(dp=8, global_batch=8, sharding="zero_3")
        >>> result = cost.estimate(cost.model_from("llama3_8b"), layout, cluster).step
        >>> print(f"{result.total_s:.1f} s, of which {result.parts['peak']:.1f} s at peak FLOP/s")
        0.9 s, of which 0.4 s at peak FLOP/s
    """
    predicted = _predicted_step(model, layout, cluster, constants)
    if cluster.efficiency is None:
        return predicted
    computing = [name for name in (*_waterfall(Work()), "optimizer") if name in predicted.parts]
    peak_s = predicted.model_flops / cluster.peak_flops
    speedup = sum(predicted.parts[name] for name in computing) * cluster.efficiency / peak_s
    # Communication overlaps with computing, so it is predicted again for a device of the given speed.
    rates = ("peak_flops", "ceiling_flops", "low_peak_flops", "low_ceiling_flops", "memory_bytes_per_s")
    scaled = {name: rate * speedup for name in rates if (rate := getattr(cluster, name)) is not None}
    again = _predicted_step(model, layout, replace(cluster, **scaled), constants)
    given = dict.fromkeys(computing, 0 * peak_s) | {
        "peak": peak_s,
        "ceiling": peak_s * (1 / cluster.efficiency - 1),
    }
    return replace(again, parts=again.parts | given)


def _predicted_step(model: Workload, layout: Layout, cluster: Machine, constants: Constants) -> Step:
    """Predict the time of one training step of one worker from the speeds of its GPU kernels and its links.

    Unlike :func:`step`, this function ignores ``cluster.efficiency``, with which a user can fix the speed of computation. Numeric
    settings of ``model``, ``layout`` and ``cluster`` may be arrays, which gives arrays of times.

    The prediction makes these assumptions:

    * All pipeline stages wait for the slowest stage.
    * FSDP gathers the parameters of one layer while another layer is computed.
    * Gradients are reduced during the last backward pass, or during every backward pass if they are sharded.
    * Devices are assigned to nodes in the order of their indices. In this order, the tensor-parallel rank varies fastest,
      followed by the context-parallel rank, the data-parallel rank and the pipeline stage.
    """
    if not isinstance(model, Transformer):
        return _samples(model, layout, cluster, constants)
    tp, pp, cp = (np.asarray(x, float) for x in (layout.tp, layout.pp, layout.cp))
    micro, m = np.asarray(layout.micro_batch, float), layout.micro_batches
    layers, rows = np.asarray(model.layers, float), micro * model.sequence / cp
    own = held(model, layout)
    per_node = np.clip(cluster.node_size / tp, 1, own.ranks)

    forward, backward, routing_s, core_s = _layer(model, layout, cluster, constants, rows)
    again_share = _recomputed_share(layout)
    again = forward * again_share
    if layout.recompute == "attention" and not model.flash:
        again = kernels.attention(model, micro, tp, cp, cluster, constants)[0]

    # Collectives of one layer and one micro-batch.
    activations = 2.0 * rows * model.hidden
    sparse = 0.0 if model.moe is None else 1 - model.moe.dense_layers / layers
    # The forward pass has one all-reduce after attention, and one after the dense feed-forward network or the shared experts.
    once = 2.0 if model.moe is None else 2 - sparse * (np.asarray(model.moe.shared_ffn) == 0)
    reduces = once * (2 + again_share)
    reduce_s = network.all_reduce_s(activations, tp, np.minimum(tp, cluster.node_size), cluster)
    tensor_s = reduces * reduce_s * (constants.async_tensor if layout.async_tensor else 1.0)
    context_s, context_bytes, context_out = context_parallel(model, layout, cluster, constants, rows, core_s)
    expert_s, expert_bytes, expert_out = expert_parallel(model, layout, cluster, constants, rows)
    # The host dispatches kernels ahead of the device, so the device waits only if a layer takes less time than its dispatch.
    busy_s = forward.total_s + backward.total_s + again.total_s + tensor_s + routing_s
    starved_s = np.maximum((3 + again_share) * kernels.host_s(layout, cluster, constants) - busy_s, 0.0)
    forward, backward = forward + Work(launch_s=starved_s / 3), backward + Work(launch_s=2 * starved_s / 3)
    compute_s = forward.total_s + backward.total_s + again.total_s + tensor_s
    forward_s = forward.total_s + tensor_s / reduces * once
    sharding_s, sharded_bytes, ends_s = fully_sharded(
        own, layout, cluster, constants, layers / pp, forward_s, compute_s, per_node
    )

    of_stage = layers / pp
    output = sum(kernels.loss(model, rows, tp, layout.fused, cluster, constants), Work())
    stage_s = of_stage * (compute_s + context_s + expert_s + routing_s + sharding_s)
    output_s = output.total_s + ends_s
    mean_s = stage_s + output_s / pp
    # If the layers divide evenly, the last stage also computes the output. Otherwise, the embedding and the output each take
    # the place of a layer. With virtual stages, this imbalance is ignored.
    on_top = (np.mod(layers, pp) == 0) & (np.asarray(layout.virtual) == 1)
    slowest_s = np.where(on_top, stage_s + output_s, mean_s)
    stage_forward_s = of_stage * forward_s
    idle_s = bubble_s(
        layout.schedule,
        m,
        pp,
        stage_forward_s,
        mean_s - stage_forward_s,
        of_stage * backward.weight_s,
        layout.virtual,
    )
    sends_s, hop_bytes, crossing = between_stages(layout, cluster, activations / tp)
    if layout.overlap:
        sends_s = overlapped(m * stage_s, sends_s, constants.interference)

    data_s, busy_s, data_bytes = data_parallel(
        own.trainable, layout, cluster, constants, per_node, stage_s - stage_forward_s
    )
    shards = own.trainable.whole if layout.sharding == "none" else own.trainable.shard
    optimizer_s = UPDATE_BYTES * shards / (cluster.memory_bytes_per_s * MEMORY_FRACTION)

    work = (forward + backward) * (m * of_stage) + output * (m / pp)
    parts = _waterfall(work) | {
        "recompute": m * of_stage * again.total_s,
        "routing": m * of_stage * routing_s,
        "bubble": idle_s + m * (slowest_s - mean_s),
        "tensor parallel": m * of_stage * tensor_s,
        "context parallel": m * of_stage * context_s,
        "expert parallel": m * of_stage * expert_s,
        "sends": sends_s,
        "sharding": m * (of_stage * sharding_s + ends_s / pp),
        "data parallel": data_s,
        "optimizer": optimizer_s,
    }
    needed = model.gradient_flops * m * micro / (tp * pp * cp)
    sent = {
        "tensor parallel": m * of_stage * reduces * 2 * (tp - 1) / tp * activations,
        "context parallel": m * of_stage * context_bytes,
        "expert parallel": m * of_stage * expert_bytes,
        "sends": hop_bytes,
        "sharding": m * sharded_bytes,
        "data parallel": data_bytes,
    }
    out = np.where(own.ranks > per_node, 1 / per_node, 0.0)  # The share of a ring's hops that leave a node.
    leaving = {
        "tensor parallel": np.where(tp > cluster.node_size, 1 / cluster.node_size, 0.0),
        "context parallel": context_out,
        "expert parallel": expert_out,
        "sends": crossing,
        "sharding": out,
        "data parallel": out,
    }
    computed = needed + _extra_flops(model, layout) * m * rows / (tp * pp)
    window_s = np.maximum(stage_s - stage_forward_s - busy_s, 0.0) if layout.overlap else np.zeros(())
    return Step(parts, stage_forward_s, window_s, sent, leaving, own, needed, computed)


def _recomputed_share(layout: Layout) -> Any:
    """Return the fraction of the forward pass that is repeated during the backward pass to save activation memory.

    The result is 0 unless ``layout.recompute`` is "full" (whole layers are repeated) or "selective" (half of a layer is
    repeated).
    """
    each = {"selective": SELECTIVE_SHARE, "full": 1.0}.get(layout.recompute, 0.0)
    return each * np.asarray(layout.recompute_share, float)


def _extra_flops(model: Transformer, layout: Layout) -> Any:
    """Return the FLOPs per token that a device executes beyond those that the model requires.

    They come from recomputed activations, from attention scores that are computed and then masked, and from padding the inputs of
    experts.
    """
    masked = 0.0 if model.flash else model.core_flops(full=True) - model.core_flops(full=False)
    extra = 3 * masked
    extra = extra + _recomputed_share(layout) * (model.linear_flops + model.core_flops(full=not model.flash))
    if layout.recompute == "attention" and not model.flash:
        extra = extra + model.core_flops(full=True)
    if model.moe is not None:
        experts = sum(one.flops for one in model.sparse_linears() if one.name.startswith("expert"))
        padding = np.maximum(np.asarray(model.moe.capacity_factor, float), 1.0) - 1
        extra = extra + 3 * padding * experts * (np.asarray(model.layers, float) - model.moe.dense_layers)
    return extra


def _waterfall(work: Work) -> dict[str, Any]:
    return {
        "peak": work.peak_s,
        "ceiling": work.ceiling_s - work.peak_s,
        "shape": work.products_s - work.ceiling_s,
        "attention": work.attention_s,
        "memory-bound": work.moved_s,
        "quantization": work.quantize_s,
        "launches": work.launch_s,
    }


def _layer(
    model: Transformer, layout: Layout, cluster: Machine, constants: Constants, rows: Any
) -> tuple[Work, Work, Any, Any]:
    """Return the compute times of one transformer layer for one micro-batch, averaged over the model's layers.

    Returns:
        A tuple of four values.

        * The time of the forward pass, broken down by cause.
        * The time of the backward pass, broken down by cause.
        * The extra seconds that a mixture of experts spends waiting for the busiest device and for the host CPU.
        * The seconds that attention takes in both passes together. They are already included in the first two values.
    """
    forward, backward, waiting_s = Work(), Work(), np.zeros(())
    layers = np.asarray(model.layers, float)
    for count, linears in model.kinds():
        share = np.asarray(count, float) / layers
        for one in linears:
            sparse = one.name.startswith("expert")
            payload = None if one.name == "router" else layout.payload_bytes
            if sparse:  # Tokens are divided among the tensor-parallel ranks before they are sent to experts.
                tokens = rows * np.asarray(layout.etp, float) / layout.tp
                each = kernels.linear(one, tokens, layout.etp, cluster, constants, payload, layout.ep)
            else:
                each = kernels.linear(one, rows, layout.tp, cluster, constants, payload)
            if not layout.fused:  # Without fusion, the casts are separate kernels too.
                more = constants.eager - 1
                each = tuple(work + Work(quantize_s=more * work.quantize_s) for work in each)
            forward, backward = forward + each[0] * share, backward + each[1] * share
            if sparse:
                over = _load(model, layout, rows / layout.tp) - 1
                waiting_s = waiting_s + share * over * (each[0].total_s + each[1].total_s)
    core = kernels.attention(model, layout.micro_batch, layout.tp, layout.cp, cluster, constants)
    moved = kernels.elementwise(model, rows, layout, cluster, constants)
    waiting_s = waiting_s + _launches_s(model, layout, constants)
    core_s = core[0].total_s + core[1].total_s
    return forward + core[0] + moved[0], backward + core[1] + moved[1], waiting_s, core_s


def _load(model: Transformer, layout: Layout, rows: Any) -> Any:
    """Return the load imbalance of a mixture-of-experts layer: the busiest device's token count divided by the mean count.

    If the experts have a fixed capacity, their inputs are padded to it, and the padding counts as tokens.
    """
    moe = model.moe
    assert moe is not None
    ep, capacity = np.asarray(layout.ep, float), np.asarray(moe.capacity_factor, float)
    noise = uniform_imbalance(np.maximum(rows * moe.top_k * ep, 1.0), ep)
    skewed = np.vectorize(_skewed, otypes=[float])(moe.experts, moe.top_k, moe.skew, ep)
    dropless = np.where(ep > 1, np.maximum(np.maximum(noise, skewed), moe.imbalance), 1.0)
    return np.where(capacity > 0, np.maximum(capacity, 1.0), dropless)


@cache
def _skewed(experts: float, top_k: float, skew: float, ranks: float) -> float:
    """Return how many times more tokens the busiest device receives than the average device in a mixture-of-experts layer.

    Each token is routed to ``top_k`` experts. Their popularity follows Zipf's law with the exponent ``skew``, where 0 means that
    all are equally popular. The experts are divided among ``ranks`` devices. The worst case is assumed, in which the most popular
    experts share one device.
    """
    if not skew or ranks <= 1:
        return 1.0
    return float(imbalance(routing_shares(int(experts), int(top_k), float(skew)), int(ranks)))


def _launches_s(model: Transformer, layout: Layout, constants: Constants) -> Any:
    """Return the seconds for which a GPU is idle in a mixture-of-experts layer because it waits for the CPU to launch kernels.

    Normally, the CPU launches kernels ahead of time. In a mixture of experts it cannot, because it must first read from the GPU
    how many tokens each expert received. Each kernel that is held up in this way costs a fixed time.

    The result is a mean over all layers of the model, in which dense layers count as 0.

    The number of such kernels was checked on one training run with the library Megatron-Bridge: this function predicts 148, and
    the profile shows 151.
    """
    moe = model.moe
    if moe is None or layout.cuda_graph == "full":
        return np.zeros(())
    own = np.asarray(moe.experts, float) / layout.ep
    low = layout.payload_bytes is not None
    # About 50 kernels are delayed for routing, 50 for other work, and 6 for each expert on the device (18 with low-precision
    # matrix products). Kernels that a CUDA graph captures are not delayed.
    free = 50.0 * (layout.cuda_graph == "none") + 50 + own * (18 if low else 6)
    # If the experts have a fixed capacity, all shapes are known in advance. Only the casts to low precision are then delayed.
    kernels = np.where(np.asarray(moe.capacity_factor, float) > 0, own * 18 * low, free)
    return constants.routed_launch_s * kernels * (1 - moe.dense_layers / np.asarray(model.layers, float))


def _samples(model: ResNet | Measured, layout: Layout, cluster: Machine, constants: Constants) -> Step:
    """Estimate one training step of a model that is not a transformer, for which only data parallelism is modeled."""
    micro, m = np.asarray(layout.micro_batch, float), layout.micro_batches
    forward, backward = kernels.passes(model, micro, cluster, constants)
    own = held(model, layout)
    per_node = np.clip(cluster.node_size, 1, own.ranks)
    share = np.asarray(layout.recompute_share if layout.recompute == "full" else 0.0, float)
    again_s = forward.total_s * share
    data_s, busy_s, data_bytes = data_parallel(
        own.trainable, layout, cluster, constants, per_node, backward.total_s
    )
    compute_s = forward.total_s + backward.total_s + again_s
    sharding_s, sharded_bytes, _ = fully_sharded(
        own, layout, cluster, constants, 1.0, forward.total_s, compute_s, per_node
    )
    shards = own.trainable.whole if layout.sharding == "none" else own.trainable.shard
    parts = _waterfall((forward + backward) * m) | {
        "recompute": m * again_s,
        "sharding": m * sharding_s,
        "data parallel": data_s,
        "optimizer": UPDATE_BYTES * shards / (cluster.memory_bytes_per_s * MEMORY_FRACTION),
    }
    needed = m * micro * model.gradient_flops
    sent = {"sharding": m * sharded_bytes, "data parallel": data_bytes}
    out = np.where(own.ranks > per_node, 1 / per_node, 0.0)
    window_s = np.maximum(backward.total_s - busy_s, 0.0) if layout.overlap else np.zeros(())
    leaving = dict.fromkeys(sent, out)
    return Step(
        parts,
        forward.total_s,
        window_s,
        sent,
        leaving,
        own,
        needed,
        needed + share * m * micro * model.forward_flops,
    )
