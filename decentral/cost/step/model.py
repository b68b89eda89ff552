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
from decentral.cost.step.kernels import Constants, Work
from decentral.cost.step.layout import Layout
from decentral.cost.step.machine import MEMORY_FRACTION, Machine
from decentral.cost.step.moe import all_to_all_bytes, imbalance, routing_shares, uniform_imbalance
from decentral.cost.step.pipeline import bubble_s
from decentral.cost.step.shards import Held, held
from decentral.cost.workload.models import Measured, ResNet, Transformer, Workload

UPDATE_BYTES = 30
"""The memory traffic of an Adam step, in bytes per parameter.

Three float32 values are read and written (24 bytes), the gradient takes 2 bytes, and the 16-bit copy takes 2 + 2.
"""
BUCKET_BYTES = 25e6
"""The size of a gradient bucket, in bytes. It approximates PyTorch's default of 25 MiB.

That default is checked against ``DistributedDataParallel`` (https://github.com/pytorch/pytorch).

A reduction cannot start before the first bucket is ready, and the last bucket cannot overlap with the backward pass.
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


def overlapped(compute_s: Any, exchange_s: Any, interference: float) -> Any:
    """Return the extra seconds that a computation takes when communication runs at the same time.

    On its own, the computation takes ``compute_s`` and the communication takes ``exchange_s``. Running both slows the
    computation down by ``interference * min(compute_s, exchange_s)``. The result is the time until both have finished, minus
    ``compute_s``.
    """
    slowed_s = compute_s + interference * np.minimum(compute_s, exchange_s)
    return np.maximum(slowed_s, exchange_s) - compute_s


def reduced_behind(window_s: Any, busy_s: Any, size: Any, interference: float) -> Any:
    """Return the extra seconds that a backward pass takes when its gradients are all-reduced at the same time.

    The gradients are sent in chunks (buckets) as they become ready, so the last bucket cannot overlap with the computation.

    Args:
        window_s: The duration of the backward pass on its own.
        busy_s: The duration of the all-reduce on its own. The result never exceeds it.
        size: The total size of the gradients in bytes.
        interference: The seconds of computation that are lost per second of overlap.
    """
    bucket = np.minimum(1.0, BUCKET_BYTES / np.maximum(size, 1.0))
    slowdown_s = interference * np.minimum(window_s, busy_s)
    exposed = np.maximum(slowdown_s + bucket * busy_s, busy_s - (1 - bucket) * window_s)
    return np.minimum(exposed, busy_s)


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
    context_s, context_bytes, context_out = _context(model, layout, cluster, constants, rows, core_s)
    expert_s, expert_bytes, expert_out = _experts(model, layout, cluster, constants, rows)
    # The host dispatches kernels ahead of the device, so the device waits only if a layer takes less time than its dispatch.
    busy_s = forward.total_s + backward.total_s + again.total_s + tensor_s + routing_s
    starved_s = np.maximum((3 + again_share) * kernels.host_s(layout, cluster, constants) - busy_s, 0.0)
    forward, backward = forward + Work(launch_s=starved_s / 3), backward + Work(launch_s=2 * starved_s / 3)
    compute_s = forward.total_s + backward.total_s + again.total_s + tensor_s
    forward_s = forward.total_s + tensor_s / reduces * once
    sharding_s, sharded_bytes, ends_s = _sharding(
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
    sends_s, hop_bytes, crossing = _sends(layout, cluster, activations / tp)
    if layout.overlap:
        sends_s = overlapped(m * stage_s, sends_s, constants.interference)

    data_s, busy_s, data_bytes = _data_parallel(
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


def _context(
    model: Transformer, layout: Layout, cluster: Machine, constants: Constants, rows: Any, core_s: Any
) -> tuple[Any, Any, Any]:
    """Estimate the communication of context parallelism (ring attention) for one layer and one micro-batch.

    The devices that share a sequence form a ring, and pass their keys and values around it while they compute attention. The
    backward pass sends twice as much as the forward pass. If the ring spans several nodes, only one of its devices per node sends
    to another node.

    Returns:
        The seconds added to the computation, the bytes that a device sends, and the fraction of these bytes that goes to other
        nodes.
    """
    tp, cp = np.asarray(layout.tp, float), np.asarray(layout.cp, float)
    block = 2.0 * rows * model.kv * (model.query_dim + model.value_dim) / tp
    together = np.clip(cluster.node_size / tp, 1, cp)
    across = cp > together
    each_s = np.maximum(
        network.send_s(block, 1.0, cluster, crosses=False),
        np.where(across, network.send_s(block, cluster.node_size / together, cluster), 0.0),
    )
    ring_s = 3 * (cp - 1) * each_s
    exposed_s = overlapped(core_s, ring_s, constants.interference) if layout.overlap else ring_s
    return np.where(cp > 1, exposed_s, 0.0), 3 * (cp - 1) * block, np.where(across, 1 / together, 0.0)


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


def _experts(
    model: Transformer, layout: Layout, cluster: Machine, constants: Constants, rows: Any
) -> tuple[Any, Any, Any]:
    """Estimate the communication cost of a mixture-of-experts layer, which sends tokens to the devices of their experts and back.

    The forward and the backward pass each need one all-to-all in each direction, which makes four. If an expert's matrices are
    split over several devices, the communication among these devices is counted too.

    Returns:
        A tuple of the duration in seconds, the bytes that one device sends, and the fraction of these bytes that goes to other
        nodes. The values are for one micro-batch and one layer. They are averaged over all layers, including those without
        experts.
    """
    moe = model.moe
    if moe is None:
        return np.zeros(()), np.zeros(()), np.zeros(())
    ep, etp = np.asarray(layout.ep, float), np.asarray(layout.etp, float)
    per_node = np.clip(cluster.node_size / etp, 1, ep)
    share = 1 - moe.dense_layers / np.asarray(model.layers, float)
    # With tensor parallelism, the devices of a group divide their common tokens among them before sending.
    slots = rows / layout.tp * np.maximum(np.asarray(moe.capacity_factor, float), 1.0)
    seconds = inside = outside = np.zeros(())
    # The forward dispatch sends 8-bit values if the matrix products use 8 bits or fewer.
    for width in (max(layout.payload_bytes or 2.0, 1.0), 2.0, 2.0, 2.0):
        row, once = np.asarray(model.hidden, float) * width, layout.dispatcher != "alltoall"
        exchange = all_to_all_bytes(slots, row, moe.top_k, ep, per_node, moe.node_limit, once=once)
        seconds = seconds + network.all_to_all_s(*exchange, ep, per_node, cluster)
        inside, outside = inside + exchange.inside, outside + exchange.outside
    gathered = 2.0 * slots * etp * moe.top_k * model.hidden
    seconds = seconds + 2 * network.all_reduce_s(gathered, etp, np.minimum(etp, cluster.node_size), cluster)
    sent = inside + outside + 4 * (etp - 1) / etp * gathered
    if layout.exchange_overlap:
        seconds = seconds * constants.exchange
    return (
        share * seconds,
        share * sent,
        np.where(sent > 0, outside / np.maximum(sent, 1.0), 0.0),
    )


def _sharding(
    own: Held,
    layout: Layout,
    cluster: Machine,
    constants: Constants,
    of_stage: Any,
    forward_s: Any,
    compute_s: Any,
    per_node: Any,
) -> tuple[Any, Any, Any]:
    """Estimate the communication cost of fully sharded data parallelism (FSDP) for one micro-batch.

    Under FSDP, each device stores only a part of each layer. The devices must therefore all-gather the layer's parameters before
    each pass, and reduce-scatter its gradients afterward.

    Returns:
        A tuple of three values, which are all 0 if ``layout`` does not use FSDP.

        * The seconds by which this communication delays one layer, after any overlap with computation.
        * The bytes that one device sends, summed over all its parameters.
        * The seconds of communication for the embedding and output matrices, which the first value does not include.
    """
    if layout.sharding != "zero_3":
        return np.zeros(()), np.zeros(()), np.zeros(())
    experts_node = np.clip(per_node * own.expert_ranks / own.ranks, 1, own.expert_ranks)
    each_s = network.gather_s(2 * own.dense / of_stage, own.ranks, per_node, cluster) + network.gather_s(
        2 * own.experts / of_stage, own.expert_ranks, experts_node, cluster
    )
    collectives = (
        2 + own.trainable_share
    )  # Frozen weights are gathered twice, but have no gradient to reduce.
    ends_s = collectives * network.gather_s(2 * own.ends, own.ranks, per_node, cluster)
    moved = (own.dense + own.ends) * (own.ranks - 1) / own.ranks
    moved = moved + own.experts * (own.expert_ranks - 1) / own.expert_ranks
    exposed_s = collectives * each_s
    if layout.overlap:
        exposed_s = overlapped(forward_s, each_s, constants.sharding) + overlapped(
            compute_s - forward_s, (collectives - 1) * each_s, constants.sharding
        )
    return exposed_s, 2 * collectives * moved, ends_s


def _sends(layout: Layout, cluster: Machine, size: Any) -> tuple[Any, Any, Any]:
    """Estimate the cost of sending activations and their gradients between pipeline stages. One transfer has ``size`` bytes.

    Returns:
        The seconds per step, the bytes that a device sends per step, and the fraction of these bytes that goes to other nodes.
    """
    pp = np.asarray(layout.pp, float)
    stage = layout.devices / pp  # The devices of a stage are adjacent.
    crossing = np.where(layout.devices <= cluster.node_size, 0.0, np.minimum(1.0, stage / cluster.node_size))
    hops = np.where(pp > 1, 2.0 * layout.virtual * layout.micro_batches, 0.0)
    out_s = network.send_s(size, np.minimum(stage, cluster.node_size), cluster)
    inside_s = network.send_s(size, 1.0, cluster, crosses=False)
    return hops * (crossing * out_s + (1 - crossing) * inside_s), hops * size, crossing


def _data_parallel(
    own: Held, layout: Layout, cluster: Machine, constants: Constants, per_node: Any, backward_s: Any
) -> tuple[Any, Any, Any]:
    """Estimate the all-reduce of gradients among the data-parallel copies of the model within one worker.

    Returns:
        Three values: the seconds per step that do not overlap with a backward pass, the duration of one all-reduce in seconds,
        and the bytes that a device sends per step.
    """
    if layout.sharding == "zero_3":
        return np.zeros(()), np.zeros(()), np.zeros(())
    dense, experts = own.dense + own.ends, own.experts
    experts_node = np.clip(per_node * own.expert_ranks / own.ranks, 1, own.expert_ranks)
    experts_s = network.all_reduce_s(2 * experts, own.expert_ranks, experts_node, cluster)
    busy_s = network.all_reduce_s(2 * dense, own.ranks, per_node, cluster) + np.where(
        experts > 0, experts_s, 0.0
    )
    sent = 4 * (dense * (own.ranks - 1) / own.ranks + experts * (own.expert_ranks - 1) / own.expert_ranks)
    # ZeRO-2 keeps only a shard of the gradients, so each earlier micro-batch needs a reduce-scatter: half an all-reduce.
    scatters = layout.micro_batches - 1 if layout.sharding == "zero_2" and not layout.defer_reduction else 0
    exposed_s = busy_s * (1 + scatters / 2)
    if layout.overlap:
        # The gradients of one virtual stage are reduced while pp micro-batches run backward through the other virtual stages.
        virtual = np.asarray(layout.virtual, float)
        window_s = backward_s * np.where(virtual > 1, layout.pp * (1 - 1 / virtual), 1.0)
        last_s = reduced_behind(window_s, busy_s, 2 * own.whole, constants.interference)
        exposed_s = last_s + scatters * reduced_behind(
            backward_s, busy_s / 2, 2 * own.whole, constants.interference
        )
    return exposed_s, busy_s, sent * (1 + scatters / 2)


def _samples(model: ResNet | Measured, layout: Layout, cluster: Machine, constants: Constants) -> Step:
    """Estimate one training step of a model that is not a transformer, for which only data parallelism is modeled."""
    micro, m = np.asarray(layout.micro_batch, float), layout.micro_batches
    forward, backward = kernels.passes(model, micro, cluster, constants)
    own = held(model, layout)
    per_node = np.clip(cluster.node_size, 1, own.ranks)
    share = np.asarray(layout.recompute_share if layout.recompute == "full" else 0.0, float)
    again_s = forward.total_s * share
    data_s, busy_s, data_bytes = _data_parallel(
        own.trainable, layout, cluster, constants, per_node, backward.total_s
    )
    compute_s = forward.total_s + backward.total_s + again_s
    sharding_s, sharded_bytes, _ = _sharding(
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
