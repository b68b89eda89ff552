"""The compute time of one device: matrix products, attention and memory-bound elementwise kernels.

The peak is a device's theoretical FLOP/s. Training reaches the share ``constants.sustained`` of the
ceiling. ``Work`` holds the time of the same products at the peak (``peak_s``), at that sustained
rate (``ceiling_s``) and with their actual shapes (``products_s``). Its ``attention_s`` is the time
that attention takes in addition.

``tp``, ``cp`` and ``ep`` are the degrees of tensor, context and expert parallelism, and ``etp`` is
the tensor parallelism within an expert.
"""

from __future__ import annotations

import operator
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from decentral._internal.units import Numeric
from decentral.protocol.overlap import INTERFERENCE
from decentral.workload.models import MatrixProduct, Measured, ResNet, Transformer
from decentral.workload.step.layout import Layout
from decentral.workload.step.machine import MEMORY_FRACTION, Machine
from decentral.workload.step.moe import TILE

KERNELS = 16
"""The assumed number of fused kernels in a layer's forward pass.

The backward pass has twice as many.
"""
SPARSE_KERNELS = 24
"""The number of kernels that expert routing adds to a forward pass."""
SPLIT = 1024
"""The assumed length of the pieces of a product's inner dimension under split-K."""


@dataclass(frozen=True)
class Constants:
    """The empirical constants of the GPU performance model.

    Each description below ends with the origin of the default value, where "Fitted" means fitted to
    published measurements.

    Some constants are fractions of a device's ceiling, measured in isolation.

    Attributes:
        sustained: The fraction of the ceiling that matrix products reach during training, apart
            from the effect of their shapes. It is below 1 because clock rates fall under continuous
            load and inputs are not in the cache. Fitted.
        sharding: The slowdown of computation by concurrent FSDP collectives, in extra seconds per
            second of overlap. The collectives compete for compute units and memory bandwidth, and
            they copy the parameters that they gather. Fitted.
        interference: The slowdown of computation by all other concurrent collectives, in extra
            seconds per second of overlap. The default is 0.1 (not checked against the source).
        flash: The fraction of the ceiling that flash attention reaches. The default assumes that
            the forward pass of FlashAttention-2 reaches 40 to 50% on A100 and H100. For comparison,
            the paper on FlashAttention-2 (Dao 2023) reports 50 to 73% of the peak FLOP/s on A100,
            and up to 335 TFLOP/s (about 34% of the peak) on H100.
        epilogue: The time in which a matrix product kernel does no arithmetic, because it writes
            one tile of the result and loads the operands of the next. It is given as a multiple of
            the time to write the result to memory. Assumed.
        eager: The memory traffic of unfused elementwise kernels divided by that of fused ones. It
            comes from counting reads and writes in a layer of width h and feed-forward width 4 h:
            108 h bytes per token without fusion, and 68 h with it.
        launch_s: The seconds between the end of one kernel and the start of the next (assumed).
        exchange: The fraction of a mixture of experts' all-to-all time that still delays the step
            when the all-to-all overlaps with computation. Three pairs of runs on H100, with and
            without overlap, give 0.55, 0.44 and 0.64 (Megatron-Bridge and Megatron-MoE-ModelZoo).
        routed_launch_s: The seconds that the host CPU needs to launch one kernel of a
            mixture-of-experts layer. In such a layer, the host must wait for the experts' token
            counts and cannot launch kernels in advance. Fitted.
        async_tensor: The fraction of the tensor-parallel communication time that still delays the
            step with asynchronous tensor parallelism. This technique hides about half (not checked
            against the source).
        host_s: The seconds that the host needs to launch one kernel, including Python and autograd.
            The default is 41.5 ms divided by 15 layers of 77 kernels each. The 41.5 ms are the
            shortest training step that Wang et al. measured for the model Transformer-base on an
            A100 in eager mode (see ``validation/between_workers.py``).
        fragmentation: Memory that the allocator reserves but does not use, as a fraction of the
            allocated memory. Fitted.
    """

    sustained: float = 0.794
    sharding: float = 0.295
    interference: float = INTERFERENCE
    flash: float = 0.45
    epilogue: float = 1.5
    eager: float = 1.6
    launch_s: float = 4e-6
    exchange: float = 0.55
    routed_launch_s: float = 13.9e-6
    async_tensor: float = 0.5
    host_s: float = 36e-6
    fragmentation: float = 0.116

    def on(self, machine: Machine) -> Constants:
        """Return the constants of a machine's devices, which differ for GeForce cards.

        These cards do not slow down under load. Over 120 s of matrix products, an RTX 4090
        sustained 175 TFLOP/s and an RTX 5090 D sustained 235 (measured in binbinsh/gpu-bench),
        which are the rates of short benchmarks. Flash attention reached 89% of the peak of an RTX
        5090 (measured in gau-nernst/learn-cuda, commit e83c256).
        """
        return replace(self, sustained=1.0, flash=0.89) if machine.device.is_geforce else self


PRIORS = {
    "sustained": (0.9, 0.05),
    "sharding": (0.2, 0.1),
    "routed_launch_s": (10e-6, 10e-6),
    "fragmentation": (0.08, 0.04),
}
"""The prior mean and standard deviation of each constant in ``validate_cost.py``'s fit."""


@dataclass(frozen=True)
class Work:
    """The compute time of one device in seconds, broken down by cause.

    The first three attributes give the time of the same matrix products under increasingly
    realistic assumptions. The total time is the sum of ``products_s``, ``attention_s``,
    ``moved_s``, ``launch_s`` and ``quantize_s``.

    Attributes:
        peak_s: The time of the model's matrix products if they ran at the device's peak FLOP/s for
            their precision.
        ceiling_s: The time of these products if they ran at the sustained rate, which is the FLOP/s
            that the device's best matrix product achieves during training.
        products_s: The time of these products, including the slowdown caused by
            their actual shapes.
        attention_s: The extra time that attention takes, compared with running its matrix products
            at the sustained rate.
        moved_s: The time of memory-bound kernels.
        launch_s: The idle time between kernels.
        quantize_s: The time to cast operands to 8 or 4 bits.
        weight_s: The part of the total time that computes the gradients of the weights.
    """

    peak_s: Numeric = 0.0
    ceiling_s: Numeric = 0.0
    products_s: Numeric = 0.0
    attention_s: Numeric = 0.0
    moved_s: Numeric = 0.0
    launch_s: Numeric = 0.0
    quantize_s: Numeric = 0.0
    weight_s: Numeric = 0.0

    @property
    def total_s(self) -> Numeric:
        """The total compute time in seconds."""
        return self.products_s + self.attention_s + self.moved_s + self.launch_s + self.quantize_s

    def __add__(self, other: Work) -> Work:
        return Work(*map(operator.add, _parts(self), _parts(other)))

    def __mul__(self, times: Numeric) -> Work:
        return Work(*(part * times for part in _parts(self)))


class Passes(NamedTuple):
    """The compute times of a forward pass and of its backward pass."""

    forward: Work
    backward: Work

    @property
    def total_s(self) -> Numeric:
        """The seconds of both passes."""
        return self.forward.total_s + self.backward.total_s


def _parts(work: Work) -> tuple:
    return tuple(vars(work).values())


def shape_efficiency(
    rows: Numeric,
    inputs: Numeric,
    outputs: Numeric,
    machine: Machine,
    epilogue: float,
    count: Numeric = 1,
) -> Numeric:
    """Return the speed of ``count`` matrix products, relative to the most favorable shape.

    On real hardware, the speed is a sawtooth function of the shape. This is its smooth average.
    """
    rows, inputs, outputs = (np.asarray(x, float) for x in (rows, inputs, outputs))
    tiles = np.maximum(count * rows * outputs / TILE**2, 1.0)
    units = np.asarray(machine.compute_units, float)
    # If there are few tiles, a long inner dimension is split to occupy more units.
    tiles = np.maximum(tiles, np.minimum(tiles * np.maximum(inputs / SPLIT, 1.0), 4 * units))
    # The last row and the last column of tiles are half empty on average.
    efficiency = rows / (rows + TILE / 2) * outputs / (outputs + TILE / 2)
    # Writing the result takes as long as this many more inputs would.
    epilogue_inputs = (
        epilogue * machine.ceiling_flops / (machine.memory_bytes_per_s * MEMORY_FRACTION)
    )
    efficiency = efficiency * inputs / (inputs + epilogue_inputs)
    # Half of the compute units are idle while the last tiles are computed.
    return efficiency * tiles / (tiles + units / 2)


def product(
    rows: Numeric,
    inputs: Numeric,
    outputs: Numeric,
    machine: Machine,
    constants: Constants,
    *,
    low: bool = False,
    count: Numeric = 1,
) -> Work:
    """Return the time of a kernel with ``count`` products (rows, inputs) x (inputs, outputs).

    With ``low``, they run in the machine's 8-bit or 4-bit format.
    """
    peak_flops = machine.peak_flops
    ceiling_flops = machine.ceiling_flops
    if low:
        peak_flops = machine.low_peak_flops
        ceiling_flops = machine.low_ceiling_flops
    flops = 2.0 * count * rows * inputs * outputs
    ceiling_s = flops / (ceiling_flops * constants.on(machine).sustained)
    efficiency = shape_efficiency(rows, inputs, outputs, machine, constants.epilogue, count)
    # An empty product takes no time.
    arithmetic_s = ceiling_s / np.where(efficiency > 0, efficiency, 1.0)
    moved_values = count * (rows * inputs + inputs * outputs + rows * outputs)
    value_bytes = 1 if low else 2
    memory_s = value_bytes * moved_values / (machine.memory_bytes_per_s * MEMORY_FRACTION)
    return Work(
        peak_s=flops / peak_flops,
        ceiling_s=ceiling_s,
        products_s=np.maximum(arithmetic_s, memory_s),
    )


def quantize_s(numbers: Numeric, payload_bytes: float, machine: Machine) -> Numeric:
    """Return the seconds to quantize 16-bit values both by rows and by columns."""
    return numbers * (2 + 2 * payload_bytes) / (machine.memory_bytes_per_s * MEMORY_FRACTION)


def linear(
    matrix: MatrixProduct,
    rows: Numeric,
    tp: Numeric,
    machine: Machine,
    constants: Constants,
    payload_bytes: float | None = None,
    ep: Numeric = 1,
) -> Passes:
    """Return the times of a linear layer for ``rows`` tokens on one device.

    ``payload_bytes`` is the size of a quantized operand value, or None for 16 bits. Experts are
    spread over ``ep`` devices, and each token visits ``matrix.tokens`` of them. A dense layer
    counts as one expert.
    """
    inputs = matrix.inputs / (tp if matrix.split == "inputs" else 1)
    outputs = matrix.outputs / (tp if matrix.split == "outputs" else 1)
    local_experts = np.maximum(np.asarray(matrix.experts, float) / ep, 1.0)
    expert_rows = rows * np.asarray(matrix.tokens, float) / local_experts
    is_quantized = payload_bytes is not None
    forward = product(
        expert_rows, inputs, outputs, machine, constants, low=is_quantized, count=local_experts
    )
    weight_gradient = Work()
    if not matrix.is_frozen:
        weight_gradient = product(
            inputs, expert_rows, outputs, machine, constants, low=is_quantized, count=local_experts
        )
    input_gradient = product(
        expert_rows, outputs, inputs, machine, constants, low=is_quantized, count=local_experts
    )
    backward = input_gradient + weight_gradient
    if payload_bytes is not None:
        # The forward pass quantizes the inputs and weights, and the backward pass the
        # gradient of the outputs.
        forward_values = local_experts * (expert_rows * inputs + inputs * outputs)
        backward_values = local_experts * (expert_rows * outputs)
        forward += Work(quantize_s=quantize_s(forward_values, payload_bytes, machine))
        backward += Work(quantize_s=quantize_s(backward_values, payload_bytes, machine))
    # weight_s adds no time. It records the part that a zero-bubble pipeline can postpone.
    return Passes(forward, backward + Work(weight_s=weight_gradient.products_s))


def attention(
    model: Transformer,
    micro_batch: Numeric,
    tp: Numeric,
    cp: Numeric,
    machine: Machine,
    constants: Constants,
) -> Passes:
    """Return the times of one layer's attention for one micro-batch on one device."""
    tokens = np.asarray(micro_batch, float) * model.sequence
    # These are the forward FLOPs of the scores and weighted sums, without the positions
    # that are masked.
    flops = model.core_flops(full=False) / model.layers * tokens / (tp * cp)
    peak_s = flops / machine.peak_flops
    ceiling_s = flops / (machine.ceiling_flops * constants.sustained)
    if model.flash:
        # the backward pass computes the scores a second time: 2.5 times the forward FLOPs
        forward_s = flops / (machine.ceiling_flops * constants.flash)
        backward_s = 2.5 * forward_s
    else:
        # The products Q K^T and scores x V cover all scores, even masked ones. Each is limited by
        # its FLOPs or by moving the scores, which take 2 bytes each.
        n_scores = micro_batch * model.heads * np.asarray(model.sequence, float) ** 2 / (tp * cp)
        bandwidth = machine.memory_bytes_per_s * MEMORY_FRACTION
        sustained_flops = machine.ceiling_flops * constants.sustained
        products_s = sum(
            np.maximum(2.0 * n_scores * dim / sustained_flops, 2 * n_scores / bandwidth)
            for dim in (model.query_dim, model.value_dim)
        )
        # Softmax and dropout each read and write a score (8 bytes), and dropout writes a 1-byte
        # mask. The backward pass also reads the saved output of the softmax (2 bytes).
        forward_s = products_s + 9 * n_scores / bandwidth
        backward_s = 2 * products_s + 11 * n_scores / bandwidth
    return Passes(
        Work(peak_s, ceiling_s, products_s=ceiling_s, attention_s=forward_s - ceiling_s),
        Work(
            2 * peak_s,
            2 * ceiling_s,
            products_s=2 * ceiling_s,
            attention_s=backward_s - 2 * ceiling_s,
        ),
    )


def elementwise(
    model: Transformer, rows: Numeric, layout: Layout, machine: Machine, constants: Constants
) -> Passes:
    """Return the forward and backward times of a layer's norms, additions and activation.

    These operations are limited by memory bandwidth, so the times follow from the bytes that they
    read and write. Let h be the hidden width and f the feed-forward width. With fused kernels and
    16-bit values, the bytes per token are:

    * Two norms and two residual additions: 12 h in the forward pass and 16 h in the backward pass.
      Without sequence parallelism, every tensor-parallel device computes these in full.
    * The activation function: 4 f forward and 6 f backward. A gated activation takes 6 f and 10 f.
    * In a mixture of experts, copying each token to k experts and summing their outputs: 4 h (1 +
      k) in each pass.
    * If a plain all-to-all delivers the tokens, sorting them by expert and restoring their order: 8
      h k in each pass.
    """
    tp = np.asarray(layout.tp, float)
    unfused_factor = 1.0 if layout.fused else constants.eager
    s_per_byte = unfused_factor / (machine.memory_bytes_per_s * MEMORY_FRACTION)
    h = np.asarray(model.hidden, float)
    gated = np.asarray(model.gated, float)
    ffn_width = np.asarray(model.ffn, float)
    moe_layer_share = 0.0
    routing_bytes = 0.0
    if model.moe is not None:
        moe = model.moe
        top_k = np.asarray(model.moe.top_k, float)
        moe_layer_share = 1 - moe.dense_layers / np.asarray(model.layers, float)
        ffn_width = (1 - moe_layer_share) * ffn_width + moe_layer_share * (
            top_k * moe.ffn + moe.shared_ffn
        )
        ep = np.asarray(layout.ep, float)
        experts = np.asarray(moe.experts, float)
        # Tokens arrive grouped by sender, which is the wrong order if a device has several experts.
        needs_sorting = (ep > 1) & (experts > ep) & (layout.dispatcher == "alltoall")
        bytes_per_value = 4 * (1 + top_k) + 8 * top_k * needs_sorting
        routing_bytes = moe_layer_share * bytes_per_value * h * layout.etp / tp
    norm_shards = tp if layout.sequence_parallel else 1.0
    forward_bytes_per_token = (
        12 * h / norm_shards + routing_bytes + (4 + 2 * gated) * ffn_width / tp
    )
    forward_s = rows * forward_bytes_per_token * s_per_byte
    backward_bytes_per_token = (
        16 * h / norm_shards + routing_bytes + (6 + 4 * gated) * ffn_width / tp
    )
    backward_s = rows * backward_bytes_per_token * s_per_byte
    # A layer with experts launches SPARSE_KERNELS more kernels, and the backward pass
    # twice as many in all.
    n_forward_kernels = (KERNELS + SPARSE_KERNELS * moe_layer_share) * unfused_factor
    launch_s = n_forward_kernels * constants.launch_s
    return Passes(
        Work(moved_s=forward_s, launch_s=launch_s), Work(moved_s=backward_s, launch_s=2 * launch_s)
    )


def host_s(
    layout: Layout, machine: Machine, constants: Constants, n_kernels: float = KERNELS
) -> float:
    """Return the host's seconds to launch kernels, by default those of a dense layer."""
    if layout.cuda_graph != "none" or "TPU" in machine.device.name:
        return 0.0
    return n_kernels * (1.0 if layout.fused else constants.eager) * constants.host_s


def loss(
    model: Transformer,
    rows: Numeric,
    tp: Numeric,
    fused: bool,
    machine: Machine,
    constants: Constants,
) -> Passes:
    """Return the times of the output layer and the loss for ``rows`` tokens on one device."""
    forward, backward = linear(model.logits, rows, tp, machine, constants)
    # The bytes per logit cover the cast to float32 and the normalization, in both passes together.
    moved = rows * np.asarray(model.vocab, float) / tp * (16 if fused else 40)
    seconds = moved / (machine.memory_bytes_per_s * MEMORY_FRACTION)
    return Passes(forward + Work(moved_s=seconds / 2), backward + Work(moved_s=seconds / 2))


def passes(
    model: ResNet | Measured, batch: Numeric, machine: Machine, constants: Constants
) -> Passes:
    """Return the times of ``batch`` samples of a model that is given by its matrix products."""
    # First the FLOPs outside the listed products, which include those of attention.
    other_flops = batch * np.maximum(
        model.forward_flops - sum(shape.flops for shape in model.products), 0.0
    )
    other_s = other_flops / (machine.ceiling_flops * constants.sustained)
    # Flash attention reaches the share constants.flash of the ceiling. other_s already counts it at
    # the sustained rate, so only the difference is added.
    attention_at_ceiling_s = batch * model.attention_flops / machine.ceiling_flops
    flash_s = attention_at_ceiling_s / constants.flash
    forward = Work(
        peak_s=other_flops / machine.peak_flops,
        ceiling_s=other_s,
        products_s=other_s,
        attention_s=flash_s - attention_at_ceiling_s / constants.sustained,
    )
    # Flash attention computes the scores again.
    backward = forward * 2 + Work(attention_s=flash_s / 2)
    for shape in model.products:
        matrix = MatrixProduct(name="", inputs=shape.inputs, outputs=shape.outputs, split="")
        matrix_forward, matrix_backward = linear(
            matrix, batch * shape.rows, tp=1, machine=machine, constants=constants
        )
        forward += matrix_forward * shape.calls
        backward += matrix_backward * shape.calls
    # Frozen weights and the model's inputs need no gradient, so the model's own ratio of backward
    # to forward FLOPs replaces the ratio of 2 that was assumed so far.
    backward_to_forward = model.gradient_flops / model.forward_flops - 1
    backward *= backward_to_forward / 2
    # Each product is followed by one fused elementwise kernel. A model without products
    # has kernels too.
    n_products = max(sum(shape.calls for shape in model.products), 1)
    activation = Work(
        moved_s=batch * model.forward_bytes / (machine.memory_bytes_per_s * MEMORY_FRACTION),
        launch_s=2 * constants.launch_s * n_products,
    )
    return Passes(forward + activation, backward + activation * 2)
