"""The compute time of one device: matrix products, attention and memory-bound elementwise kernels."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.cost.step.layout import Layout
from decentral.cost.step.machine import MEMORY_FRACTION, Machine
from decentral.cost.step.moe import TILE
from decentral.cost.workload.models import MatrixProduct, Measured, ResNet, Transformer

KERNELS, SPARSE_KERNELS = 16, 24
"""The assumed number of fused kernels in a layer's forward pass, and the number that expert routing adds to it.

The backward pass has twice as many.
"""
SPLIT = 1024
"""The assumed length of the pieces into which a product's inner dimension is split if it has few tiles (split-K)."""


@dataclass(frozen=True)
class Constants:
    """The empirical constants of the GPU performance model.

    Each description below ends with the origin of the default value, where "Fitted" means fitted to published measurements.

    Some constants are fractions of a device's *ceiling*, which is the FLOP/s of its fastest matrix product, measured in
    isolation.

    Attributes:
        sustained: The fraction of the ceiling that matrix products reach during training, apart from the effect of their shapes.
            It is below 1 because clock rates fall under continuous load and inputs are not in the cache. Fitted.
        sharding: The slowdown of computation by concurrent FSDP collectives, in extra seconds per second of overlap. The
            collectives compete for compute units and memory bandwidth, and they copy the parameters that they gather. Fitted.
        interference: The slowdown of computation by all other concurrent collectives, in extra seconds per second of overlap. The
            default is 0.1 (not checked against the source).
        flash: The fraction of the ceiling that flash attention reaches. The default assumes that the forward pass of
            FlashAttention-2 reaches 40 to 50% on A100 and H100. For comparison, the paper on FlashAttention-2 (Dao 2023) reports
            50 to 73% of the peak FLOP/s on A100, and up to 335 TFLOP/s (about 34% of the peak) on H100.
        epilogue: The time in which a matrix product kernel does no arithmetic, because it writes one tile of the result and loads
            the operands of the next. It is given as a multiple of the time to write the result to memory. Assumed.
        eager: The memory traffic of unfused elementwise kernels divided by that of fused ones. It comes from counting reads and
            writes in a layer of width h and feed-forward width 4 h: 108 h bytes per token without fusion, and 68 h with it.
        launch_s: The seconds between the end of one kernel and the start of the next (assumed).
        exchange: The fraction of a mixture of experts' all-to-all time that still delays the step when the all-to-all overlaps
            with computation. Three pairs of runs on H100, with and without overlap, give 0.55, 0.44 and 0.64 (Megatron-Bridge and
            Megatron-MoE-ModelZoo).
        routed_launch_s: The seconds that the host CPU needs to launch one kernel of a mixture-of-experts layer. In such a layer,
            the host must wait for the experts' token counts and cannot launch kernels in advance. Fitted.
        async_tensor: The fraction of the tensor-parallel communication time that still delays the step with asynchronous tensor
            parallelism. This technique hides about half (not checked against the source).
        host_s: The seconds that the host needs to launch one kernel, including Python and autograd. The default is 41.5 ms
            divided by 15 layers of 77 kernels each. The 41.5 ms are the shortest training step that Wang et al. measured for the
            model Transformer-base on an A100 in eager mode (see ``validation/between_workers.py``).
        fragmentation: Memory that the allocator reserves but does not use, as a fraction of the allocated memory. Fitted.
    """

    sustained: float = 0.794
    sharding: float = 0.295
    interference: float = 0.1
    flash: float = 0.45
    epilogue: float = 1.5
    eager: float = 1.6
    launch_s: float = 4e-6
    exchange: float = 0.55
    routed_launch_s: float = 14.8e-6
    async_tensor: float = 0.5
    host_s: float = 36e-6
    fragmentation: float = 0.116


PRIORS = {
    "sustained": (0.9, 0.05),
    "sharding": (0.2, 0.1),
    "routed_launch_s": (10e-6, 10e-6),
    "fragmentation": (0.08, 0.04),
}
"""The prior mean and standard deviation of each fitted constant, which regularize the fit in ``validation/validate_cost.py``."""


@dataclass(frozen=True)
class Work:
    """The compute time of one device in seconds, broken down by cause.

    The first three attributes give the time of the same matrix products under increasingly realistic assumptions. The total time
    is the sum of ``products_s``, ``attention_s``, ``moved_s``, ``launch_s`` and ``quantize_s``.

    Attributes:
        peak_s: The time of the model's matrix products if they ran at the device's peak FLOP/s for their precision.
        ceiling_s: The time of these products if they ran at the sustained rate, which is the FLOP/s that the device's best matrix
            product achieves during training.
        products_s: The time of these products, including the slowdown caused by their actual shapes.
        attention_s: The extra time that attention takes, compared with running its matrix products at the sustained rate.
        moved_s: The time of memory-bound kernels.
        launch_s: The idle time between kernels.
        quantize_s: The time to cast operands to 8 or 4 bits.
        weight_s: The part of the total time that computes the gradients of the weights.
    """

    peak_s: Any = 0.0
    ceiling_s: Any = 0.0
    products_s: Any = 0.0
    attention_s: Any = 0.0
    moved_s: Any = 0.0
    launch_s: Any = 0.0
    quantize_s: Any = 0.0
    weight_s: Any = 0.0

    @property
    def total_s(self) -> Any:
        """The total compute time in seconds."""
        return self.products_s + self.attention_s + self.moved_s + self.launch_s + self.quantize_s

    def __add__(self, other: Work) -> Work:
        return Work(*(a + b for a, b in zip(_parts(self), _parts(other), strict=True)))

    def __mul__(self, times: Any) -> Work:
        return Work(*(part * times for part in _parts(self)))


def _parts(work: Work) -> tuple:
    return tuple(vars(work).values())


def shape_efficiency(
    rows: Any, inputs: Any, outputs: Any, cluster: Machine, epilogue: float, count: Any = 1
) -> Any:
    """Return the speed of a matrix product of a given shape, as a fraction of the device's speed on its most favorable shape.

    One GPU kernel computes ``count`` products of shape (rows, inputs) x (inputs, outputs). It divides the results into square
    tiles, which the GPU's compute units process in parallel. Four inefficiencies are modeled:

    * The rows are padded by half a tile on average.
    * The columns are padded by half a tile on average.
    * Half of the compute units are idle while the last tiles are computed. If there are few tiles, a long inner dimension
      (``inputs``) is split to occupy more units.
    * Writing the result takes time, which matters less for a long inner dimension.

    On real hardware, the speed is a sawtooth function of the shape. This function returns a smooth average.
    """
    rows, inputs, outputs = (np.asarray(x, float) for x in (rows, inputs, outputs))
    tiles = np.maximum(count * rows * outputs / TILE**2, 1.0)
    units = np.asarray(cluster.compute_units, float)
    tiles = np.maximum(tiles, np.minimum(tiles * np.maximum(inputs / SPLIT, 1.0), 4 * units))
    half = units / 2
    written = epilogue * cluster.ceiling_flops / (cluster.memory_bytes_per_s * MEMORY_FRACTION)
    return (
        rows
        / (rows + TILE / 2)
        * outputs
        / (outputs + TILE / 2)
        * inputs
        / (inputs + written)
        * tiles
        / (tiles + half)
    )


def product(
    rows: Any,
    inputs: Any,
    outputs: Any,
    cluster: Machine,
    constants: Constants,
    *,
    low: bool = False,
    count: Any = 1,
) -> Work:
    """Return the time of one GPU kernel that computes ``count`` matrix products of the same shape.

    The time is limited either by arithmetic or by memory traffic.

    Args:
        rows: The rows M of the left matrix.
        inputs: The inner dimension K.
        outputs: The columns N of the right matrix.
        cluster: The machine whose device runs the kernel.
        constants: The empirical constants of the performance model.
        low: Whether the product runs in the machine's 8-bit or 4-bit format.
        count: The number of products of this shape.
    """
    peak, ceiling = cluster.peak_flops, cluster.ceiling_flops
    if low:
        peak, ceiling = cluster.low_peak_flops, cluster.low_ceiling_flops
    flops = 2.0 * count * rows * inputs * outputs
    at_ceiling = flops / (ceiling * constants.sustained)
    efficiency = shape_efficiency(rows, inputs, outputs, cluster, constants.epilogue, count)
    shaped = at_ceiling / np.where(efficiency > 0, efficiency, 1.0)  # An empty product takes no time.
    numbers = count * (rows * inputs + inputs * outputs + rows * outputs)
    moved = (1 if low else 2) * numbers / (cluster.memory_bytes_per_s * MEMORY_FRACTION)
    return Work(flops / peak, at_ceiling, np.maximum(shaped, moved))


def quantize_s(numbers: Any, payload_bytes: float, cluster: Machine) -> Any:
    """Return the seconds that a device needs to convert a 16-bit tensor to a lower precision.

    The tensor has ``numbers`` elements, and a converted element takes ``payload_bytes`` bytes. The time is that of reading the
    tensor from memory and writing two converted copies. One copy is quantized by rows and the other by columns, because the
    backward pass needs both.
    """
    return numbers * (2 + 2 * payload_bytes) / (cluster.memory_bytes_per_s * MEMORY_FRACTION)


def linear(
    one: MatrixProduct,
    rows: Any,
    tp: Any,
    cluster: Machine,
    constants: Constants,
    payload_bytes: float | None = None,
    ranks: Any = 1,
) -> tuple[Work, Work]:
    """Return the forward and backward compute times of one linear layer on one device.

    Args:
        one: The shape of the linear layer.
        rows: The number of tokens.
        tp: The number of tensor-parallel devices that share the matrix.
        cluster: The machine whose device runs the layer.
        constants: The empirical constants of the performance model.
        payload_bytes: The bytes per quantized value, including its share of the scales, or None for 16 bits.
        ranks: The number of expert-parallel devices. Each holds 1 / ranks of the experts, and receives the tokens for these
            experts from all devices.
    """
    inputs = one.inputs / (tp if one.split == "inputs" else 1)
    outputs = one.outputs / (tp if one.split == "outputs" else 1)
    count = np.maximum(np.asarray(one.experts, float) / ranks, 1.0)
    each = rows * np.asarray(one.tokens, float) / count
    low = payload_bytes is not None
    forward = product(each, inputs, outputs, cluster, constants, low=low, count=count)
    weight = (
        Work() if one.is_frozen else product(inputs, each, outputs, cluster, constants, low=low, count=count)
    )
    backward = product(each, outputs, inputs, cluster, constants, low=low, count=count) + weight
    if payload_bytes is not None:
        casts = [each * inputs + inputs * outputs, each * outputs]
        cast_s = [quantize_s(count * numbers, payload_bytes, cluster) for numbers in casts]
        forward, backward = forward + Work(quantize_s=cast_s[0]), backward + Work(quantize_s=cast_s[1])
    return forward, backward + Work(weight_s=weight.products_s)


def attention(
    model: Transformer, micro_batch: Any, tp: Any, cp: Any, cluster: Machine, constants: Constants
) -> tuple[Work, Work]:
    """Return the forward and backward compute times of one layer's attention for one micro-batch on one device."""
    rows = np.asarray(micro_batch, float) * model.sequence
    flops = model.core_flops(full=False) / model.layers * rows / (tp * cp)
    peak, ceiling = flops / cluster.peak_flops, flops / (cluster.ceiling_flops * constants.sustained)
    if model.flash:  # the backward pass computes the scores a second time: 2.5 times the forward FLOPs
        seconds = flops / (cluster.ceiling_flops * constants.flash)
        forward, backward = seconds, 2.5 * seconds
    else:
        # Each score takes 2 bytes. The products compute all scores, and are limited by memory traffic or by FLOPs. Softmax
        # and dropout each read and write the scores, and dropout writes a 1-byte mask. The backward pass reads more.
        scores = micro_batch * model.heads * np.asarray(model.sequence, float) ** 2 / (tp * cp)
        bandwidth = cluster.memory_bytes_per_s * MEMORY_FRACTION
        dims = (model.query_dim, model.value_dim)
        products = sum(
            np.maximum(
                2.0 * scores * dim / (cluster.ceiling_flops * constants.sustained), 2 * scores / bandwidth
            )
            for dim in dims
        )
        forward, backward = products + 9 * scores / bandwidth, 2 * products + 11 * scores / bandwidth
    return (
        Work(peak, ceiling, ceiling, forward - ceiling),
        Work(2 * peak, 2 * ceiling, 2 * ceiling, backward - 2 * ceiling),
    )


def elementwise(
    model: Transformer, rows: Any, layout: Layout, cluster: Machine, constants: Constants
) -> tuple[Work, Work]:
    """Return the forward and backward times of one layer's norms, residual additions and activation function.

    These operations are limited by memory bandwidth, so the times follow from the bytes that they read and write. Let h be the
    hidden width and f the feed-forward width. With fused kernels and 16-bit values, the bytes per token are:

    * Two norms and two residual additions: 12 h in the forward pass and 16 h in the backward pass. Without sequence parallelism,
      every tensor-parallel device computes these in full.
    * The activation function: 4 f forward and 6 f backward. A gated activation takes 6 f and 10 f.
    * In a mixture of experts, copying each token to k experts and summing their outputs: 4 h (1 + k) in each pass.
    * If a plain all-to-all delivers the tokens, sorting them by expert and restoring their order: 8 h k in each pass.
    """
    tp, bandwidth = np.asarray(layout.tp, float), cluster.memory_bytes_per_s * MEMORY_FRACTION
    factor = (1.0 if layout.fused else constants.eager) / bandwidth
    h, gated = np.asarray(model.hidden, float), np.asarray(model.gated, float)
    width, sparse, copied = np.asarray(model.ffn, float), 0.0, 0.0
    if model.moe is not None:
        moe, top_k = model.moe, np.asarray(model.moe.top_k, float)
        sparse = 1 - moe.dense_layers / np.asarray(model.layers, float)
        width = (1 - sparse) * width + sparse * (top_k * moe.ffn + moe.shared_ffn)
        ep, experts = np.asarray(layout.ep, float), np.asarray(moe.experts, float)
        unsorted = (ep > 1) & (experts > ep) & (layout.dispatcher == "alltoall")
        passes = 4 * (1 + top_k) + 8 * top_k * unsorted
        copied = sparse * passes * h * layout.etp / tp
    shared = tp if layout.sequence_parallel else 1.0
    forward = rows * (12 * h / shared + copied + (4 + 2 * gated) * width / tp) * factor
    backward = rows * (16 * h / shared + copied + (6 + 4 * gated) * width / tp) * factor
    kernels = (KERNELS + SPARSE_KERNELS * sparse) * (1.0 if layout.fused else constants.eager)
    between = kernels * constants.launch_s
    return Work(moved_s=forward, launch_s=between), Work(moved_s=backward, launch_s=2 * between)


def host_s(layout: Layout, cluster: Machine, constants: Constants) -> float:
    """Return the seconds that the host CPU needs to launch the kernels of one dense layer's forward pass.

    The time is 0 with CUDA graphs and on TPUs, where whole programs are launched at once. Fusing kernels reduces the time but
    does not remove it.
    """
    if layout.cuda_graph != "none" or "TPU" in cluster.device.name:
        return 0.0
    return KERNELS * (1.0 if layout.fused else constants.eager) * constants.host_s


def loss(
    model: Transformer, rows: Any, tp: Any, fused: bool, cluster: Machine, constants: Constants
) -> tuple[Work, Work]:
    """Return the time that one device spends on a transformer's output layer and cross-entropy loss for ``rows`` tokens.

    The vocabulary is split over ``tp`` tensor-parallel devices. With ``fused``, the loss uses fused kernels, which read and write
    less memory.

    Returns:
        The times of the forward pass and of the backward pass.
    """
    forward, backward = linear(model.logits, rows, tp, cluster, constants)
    # The bytes per logit cover the cast to float32 and the normalization, in both passes together.
    moved = rows * np.asarray(model.vocab, float) / tp * (16 if fused else 40)
    seconds = moved / (cluster.memory_bytes_per_s * MEMORY_FRACTION)
    return forward + Work(moved_s=seconds / 2), backward + Work(moved_s=seconds / 2)


def passes(model: ResNet | Measured, batch: Any, cluster: Machine, constants: Constants) -> tuple[Work, Work]:
    """Return the forward and backward times of ``batch`` samples of a model that is given by its matrix products."""
    other_flops = batch * np.maximum(model.forward_flops - sum(shape.flops for shape in model.products), 0.0)
    other_s = other_flops / (cluster.ceiling_flops * constants.sustained)
    attention_s = batch * model.attention_flops / cluster.ceiling_flops
    flash_s = attention_s / constants.flash
    forward = Work(
        other_flops / cluster.peak_flops, other_s, other_s, flash_s - attention_s / constants.sustained
    )
    backward = forward * 2 + Work(attention_s=flash_s / 2)  # Flash attention computes the scores again.
    for shape in model.products:
        matrix = MatrixProduct("", shape.inputs, shape.outputs, "")
        there, back = linear(matrix, batch * shape.rows, 1, cluster, constants)
        forward += there * shape.calls
        backward += back * shape.calls
    # Frozen weights and the model's inputs need no gradient.
    backward *= (model.gradient_flops / model.forward_flops - 1) / 2
    # Each product is followed by one fused elementwise kernel.
    between = Work(
        moved_s=batch * model.forward_bytes / (cluster.memory_bytes_per_s * MEMORY_FRACTION),
        launch_s=2 * constants.launch_s * sum(shape.calls for shape in model.products),
    )
    return forward + between, backward + between * 2
