"""The peak memory of one device: parameters, gradients, optimizer state, activations and the algorithm's own state."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.cluster import DEVICES
from decentral.cluster.devices import CHANGED, REPORTED_MIB
from decentral.cost.step.kernels import Constants
from decentral.cost.step.layout import Layout
from decentral.cost.step.machine import Machine
from decentral.cost.step.method import BACKPROPAGATION, MethodCosts
from decentral.cost.step.model import CONSTANTS
from decentral.cost.step.shards import held
from decentral.cost.workload.models import Transformer, Workload

RUNTIME_BYTES = 2e9
"""Memory outside PyTorch's allocator: the CUDA context (1.3 to 1.6 GB in BigScience's notes) and NCCL's buffers."""
LOGIT_BYTES = {True: 6, False: 14}
"""Bytes per logit at the peak, by ``Layout.fused``. A fused loss keeps 16-bit logits and one float32 buffer; an eager loss
keeps a float32 copy, the log-probabilities and their gradient beside the logits."""
MARGINAL = (0.9, 1.2)
"""The range of the ratio of estimated to available memory in which it is uncertain whether a model fits on a device.

The upper end applies to the estimate without fragmentation, because the allocator releases its cache before it fails.
"""


@dataclass(frozen=True)
class Memory:
    """The estimated peak memory during training, on the device that needs the most.

    Attributes:
        parts: The bytes for each purpose, such as "parameters", "optimizer" or "activations".
        available_bytes: The capacity of one device.
    """

    parts: dict[str, Any]
    available_bytes: Any

    @property
    def total_bytes(self) -> Any:
        """The estimated peak memory of the device in bytes, which corresponds to the usage that ``nvidia-smi`` shows."""
        return sum(self.parts.values())

    @property
    def reserved_bytes(self) -> Any:
        """The estimated peak bytes that the memory allocator reserves, as ``torch.cuda.max_memory_reserved()`` would report."""
        return self.total_bytes - self.parts["runtime"]

    @property
    def allocated_bytes(self) -> Any:
        """The estimated peak bytes that tensors occupy on the device, as ``torch.cuda.max_memory_allocated()`` would report."""
        return self.reserved_bytes - self.parts["fragmentation"]

    @property
    def fits(self) -> Any:
        """Whether the estimated peak memory is at most the device's capacity. The layout search keeps only layouts that fit."""
        return self.total_bytes <= self.available_bytes

    @property
    def too_large(self) -> Any:
        """Whether the configuration clearly does not fit into the device's memory, even allowing for the estimate's error.

        This is true if either of the following holds:

        * The estimated peak memory, without fragmentation, is more than 1.2 times the capacity.
        * The parameters, gradients, optimizer state and algorithm state alone exceed the capacity.
        """
        state = sum(self.parts[name] for name in ("parameters", "gradients", "optimizer", "algorithm"))
        needed = self.total_bytes - self.parts["fragmentation"]
        return (needed > MARGINAL[1] * self.available_bytes) | (state > self.available_bytes)

    @property
    def verdict(self) -> str:
        """A line of text that compares the needed memory with the device's capacity, such as "fits: 72.5 of 86 GB".

        It begins with "fits", "marginal" or "does not fit". It is available only for an estimate of a single configuration, not
        for arrays of configurations.
        """
        used, there = float(self.total_bytes) / 1e9, float(self.available_bytes) / 1e9
        if used <= MARGINAL[0] * there:
            return f"fits: {used:.1f} of {there:.0f} GB"
        if not self.too_large:
            return f"marginal: {used:.1f} of {there:.0f} GB, within the error of the estimate"
        return f"does not fit: {used:.1f} GB, {used - there:.1f} more than the {there:.0f} GB available"


def memory(
    model: Workload,
    layout: Layout,
    cluster: Machine,
    method: MethodCosts = BACKPROPAGATION,
    constants: Constants = CONSTANTS,
) -> Memory:
    """Estimate the peak memory during training, on the device that needs the most.

    The activations of a transformer follow Korthikanti et al. (https://arxiv.org/abs/2205.05198), extended to gated feed-forward
    networks, grouped-query attention, mixtures of experts and 8-bit matrix products. Each parameter takes 2 bytes, and each
    gradient value takes ``layout.gradient_bytes`` bytes.

    Args:
        model: The model that is trained, such as a :class:`Transformer`.
        layout: The split of the model and the batch over the devices. Numeric attributes may be arrays.
        cluster: The machine, which provides the capacity of a device.
        method: The training method, which may keep further copies of the model.
        constants: The empirical constants, of which only ``fragmentation`` is used.

    Returns:
        The bytes for each purpose (parameters, activations and so on), and the capacity of a device.

    Example:
        >>> import decentral
        >>> from decentral import cost
        >>> cluster = cost.of_device(decentral.cluster.device("H100-SXM5"), devices=8, node_size=8, node_bytes_per_s=400e9)
        >>> layout = cost.Layout(dp=8, global_batch=8, sharding="zero_3")
        >>> used = cost.memory(cost.model_from("llama3_8b"), layout, cluster)
        >>> print(used.verdict)
        fits: 72.5 of 86 GB
    """
    own = held(model, layout)
    level = ("none", "zero_1", "zero_2", "zero_3").index(layout.sharding)
    # With DualPipe a device holds two stages, one for each direction. Both copies of a stage share its sharded state.
    unsharded = own.whole * (2 if layout.schedule == "dualpipe" else 1)
    optimizer = own.shard if level >= 1 else unsharded
    if method.state_shards > 1:  # Table 1 of ACCO.
        optimizer = own.shard / method.state_shards
    kept = own.shard if level >= 3 else unsharded
    if isinstance(model, Transformer):
        stored = _activations(model, layout, method)
    else:
        stored = np.asarray(layout.micro_batch, float) * model.activation_bytes
        if method.stashed_batches:
            stashed = 1 if method.is_reversible else method.stashed_batches * layout.micro_batches
            stored = stored * stashed * method.stage_flops_share
    parts = {
        "parameters": 2 * kept,
        "gradients": layout.gradient_bytes * (own.shard if level >= 2 else unsharded),
        "optimizer": method.optimizer_bytes * optimizer,
        "algorithm": method.state_bytes * (optimizer if method.state_shards > 1 else kept)
        + method.buffer_bytes * kept,
        "activations": stored,
        "unsharded copies": _unsharded_bytes(model, layout) if level >= 2 else np.zeros(()),
    }
    for name in ("gradients", "optimizer", "algorithm"):
        parts[name] = parts[name] * own.trainable_share
    for name in ("parameters", "gradients", "optimizer", "algorithm"):
        parts[name] = parts[name] * method.stage_parameters_share
    parts["fragmentation"] = constants.fragmentation * sum(parts.values())
    return Memory(parts | {"runtime": np.asarray(RUNTIME_BYTES)}, _capacity(cluster))


def _capacity(cluster: Machine) -> Any:
    """Return the memory capacity of one device in bytes.

    For some GPUs of the hardware catalog, this is the capacity that ``nvidia-smi`` reports rather than the nominal one. A
    capacity that the user has set takes precedence.
    """
    name = cluster.device.name.removesuffix(CHANGED)
    if name in REPORTED_MIB and np.all(cluster.memory_bytes == DEVICES[name].memory_bytes):
        return REPORTED_MIB[name] * 2.0**20
    return cluster.memory_bytes


def _unsharded_bytes(model: Workload, layout: Layout) -> Any:
    """Return the bytes per device of the temporary unsharded copies of parameters and gradients under ZeRO-2 or FSDP.

    A device holds these copies in addition to its own shard.
    """
    own = held(model, layout)
    ends = own.ends * (own.ranks > 1)
    layers = own.dense * (own.ranks > 1) + own.experts * (own.expert_ranks > 1)
    accumulated = (layout.micro_batches > 1) & layout.defer_reduction
    gathered = 0.0
    if layout.sharding == "zero_3" and isinstance(model, Transformer):
        # A pipeline stage keeps its parameters and gradients unsharded across micro-batches, as in torchtitan. Otherwise
        # FSDP holds the embeddings and two layers in 16 bits, and the gradient of one layer in 16 and in 32 bits.
        pipelined = np.asarray(layout.pp) > 1
        accumulated = accumulated | pipelined
        gathered = 2 * ends + layers * np.where(pipelined, 2, 10 / np.asarray(model.layers, float))
    # The sharded gradients are allocated only while the unsharded ones are freed.
    return gathered + own.trainable_share * accumulated * np.maximum(
        4 * (layers + ends) - layout.gradient_bytes * own.shard, 0.0
    )


def _saved_bytes(model: Transformer, layout: Layout) -> tuple[Any, Any, Any]:
    """Return the bytes of activations per token that an average layer stores for the backward pass.

    The result is three byte counts: without activation recomputation, with selective recomputation and with full recomputation.
    """
    tp, h, gated = (np.asarray(x, float) for x in (layout.tp, model.hidden, model.gated))
    stream = h / (tp if layout.sequence_parallel else 1.0)
    operand = (
        layout.payload_bytes or 2.0
    )  # The inputs of matrix products are saved in the precision of the product.
    queries, keys = model.heads * model.query_dim, model.kv * model.query_dim
    values, outputs = model.kv * model.value_dim, model.heads * model.value_dim
    width, dispatched = np.asarray(model.ffn, float), 0.0
    if model.moe is not None:
        sparse = 1 - model.moe.dense_layers / np.asarray(model.layers, float)
        slots = model.moe.top_k * np.maximum(np.asarray(model.moe.capacity_factor, float), 1.0)
        width = (1 - sparse) * width + sparse * (slots * model.moe.ffn + model.moe.shared_ffn)
        # Devices that share an expert's matrices all hold its tokens.
        dispatched = sparse * slots * h * layout.etp
    # A gated network saves both branches and, unless the kernels are fused, the activated gate.
    feed = (2 + operand + gated * (2 if layout.fused else 4)) * width + operand * dispatched
    everything = (4 + 2 * operand) * stream + (2 * (queries + keys + values + outputs) + feed) / tp
    if not model.flash:  # Models of that generation also have dropout, whose masks take one byte per value.
        scores = (
            0.0 if layout.recompute == "attention" else 5 * model.heads * np.asarray(model.sequence, float)
        )
        everything = everything + 2 * stream + scores / tp
    # torchtitan saves the input, the output of attention, and that of every second product: queries, values, gate and down.
    selective = 4 * stream + 2 * (queries + values + outputs + width + dispatched) / tp
    return everything, selective, 2 * stream


def _activations(model: Transformer, layout: Layout, method: MethodCosts) -> Any:
    """Return the peak memory, in bytes per device, of the activations that a transformer stores for the backward pass.

    In a pipeline, the stages need different amounts, and the result is the largest.

    A reversible method such as PETRA reconstructs activations in the backward pass instead of storing
    them. A stage then needs memory only for the activations of one layer and for four tensors of the size of a layer's input.
    """
    pp, m = np.asarray(layout.pp, float), layout.micro_batches
    rows = np.asarray(layout.micro_batch, float) * model.sequence / layout.cp
    layer, selective, boundary = (rows * each for each in _saved_bytes(model, layout))
    if method.is_reversible:
        return layer + 4 * boundary
    saved, recomputed = layer, 0.0
    if layout.recompute in ("selective", "full"):
        share = np.asarray(layout.recompute_share, float)
        saved = share * (boundary if layout.recompute == "full" else selective) + (1 - share) * layer
        recomputed = layer
    if layout.offload_activations:
        saved, recomputed = 0.0, layer
    # Where the layers do not divide evenly, the embedding and the output each take the place of a layer.
    layers = np.asarray(model.layers, float)
    replaced = (np.mod(layers, pp) != 0) & (np.mod(layers + 2, pp) == 0)
    stage = np.where(replaced, np.maximum((layers + 2) / pp - 1, 1.0), layers / pp) * saved
    virtual = np.asarray(layout.virtual, float)
    if method.stashed_batches:
        first = last = method.stashed_batches * m * method.stage_flops_share
    elif layout.schedule == "gpipe":
        first = last = np.where(pp > 1, m, 1.0)
    elif (
        layout.schedule == "dualpipe"
    ):  # The first device holds the last stage too (https://github.com/deepseek-ai/DualPipe).
        first = last = np.minimum(m, pp + 1)
    else:
        first = np.minimum(m, np.where(virtual > 1, pp + (pp - 1) / virtual, pp))
        last = np.minimum(m, pp - (pp - 1) / virtual)
    each = LOGIT_BYTES[layout.fused] if layout.logit_bytes is None else layout.logit_bytes
    logits = each * rows * np.asarray(model.vocab, float) / (layout.tp if layout.loss_parallel else 1)
    # The first stage has the most micro-batches in flight, and the last stage also holds the logits.
    # The logits are freed before the first layer is recomputed.
    return np.maximum(first * stage + recomputed, last * stage + logits)
