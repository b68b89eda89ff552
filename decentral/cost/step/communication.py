"""The communication among the devices of one worker, for each kind of parallelism.

The *exposed* time is the part of the communication that overlapping computation does not hide.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from decentral.cost.step import network
from decentral.cost.step.kernels import Constants
from decentral.cost.step.layout import Layout
from decentral.cost.step.machine import Machine
from decentral.cost.step.moe import all_to_all_bytes
from decentral.cost.step.shards import Held
from decentral.cost.workload.models import Transformer

BUCKET_BYTES = 25e6
"""The size of a gradient bucket, in bytes. It approximates PyTorch's default of 25 MiB.

That default is checked against ``DistributedDataParallel`` (https://github.com/pytorch/pytorch).

A reduction cannot start before the first bucket is ready, and the last bucket cannot overlap with the backward pass.
"""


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


def context_parallel(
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


def expert_parallel(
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


def fully_sharded(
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


def between_stages(layout: Layout, cluster: Machine, size: Any) -> tuple[Any, Any, Any]:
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


def data_parallel(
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
