"""The time and energy of random projections on an optical processing unit (OPU), compared with two baselines on a GPU.

An OPU multiplies binary vectors with its one fixed random matrix, one vector per camera frame, almost regardless of their size.
The first baseline is a dense matrix product, which needs the matrix in memory but processes a whole batch at once. The second is
a fast Walsh-Hadamard transform, which needs no matrix and which most published comparisons omit. The OPU therefore gains with the
size of the projection and loses with the batch size.

The OPU's figures come from a model, not from our own measurements, and we do not know whether such a device is still available.
The cost functions broadcast over arrays of sizes and batches. An infeasible projection has infinite time and energy.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from decentral.cluster import OpticalDevice
from decentral.cost.step.checks import check_numbers
from decentral.cost.step.energy import power_w
from decentral.cost.step.kernels import Constants, product
from decentral.cost.step.machine import MEMORY_FRACTION, Machine
from decentral.errors import Conflict, InvalidInput, check_choice
from decentral.units import format_number

__all__ = [
    "MEASURED_HOST",
    "NO_HOST",
    "Crossover",
    "OpticalHost",
    "ProjectionHardware",
    "ProjectorCost",
    "RandomProjection",
    "crossover",
    "dense_cost",
    "hadamard_cost",
    "optical_cost",
    "verdict",
]

NUMBER_BYTES = 2
"""The bytes per value in the GPU baselines, which use bf16 or fp16."""
MATRICES = ("stored", "generated", "sharded")
"""The ways in which a GPU can obtain the random matrix: store it, regenerate it for every product, or shard it over GPUs."""
GENERATED_PER_S = 1e11
"""The assumed number of random values that a GPU generates per second.

duvanenko.tech.blog measured 4.6e10 uniform values on a GTX 1070. An A100 has three times its FLOP/s, but Gaussian values cost
more.
"""
OVER_COPY = ((9, 1.0), (13, 1.2), (14, 1.3), (15, 1.8))
"""The time of a 16-bit Walsh-Hadamard kernel relative to a memory copy, as pairs of log2 of the largest size and the factor.

The factors are for an A100 and a batch that is "not too small" (README of Dao-AILab/fast-hadamard-transform). Larger transforms
are modeled as several passes.
"""
PROJECTORS = ("optical", "dense", "hadamard")


@dataclass(frozen=True)
class RandomProjection:
    """A batch of vectors to be multiplied by a random matrix, described by its sizes and number format for a cost estimate.

    Pass it to :func:`optical_cost` for the cost on an optical processing unit (OPU). Pass it to :func:`dense_cost` or
    :func:`hadamard_cost` for the cost on a GPU. An OPU displays one binary vector at a time and records the result with a camera.

    Attributes:
        inputs: The dimension of an input vector.
        outputs: The dimension of its projection.
        batch: The number of vectors.
        mode: The method by which the OPU computes outputs from camera frames, such as "intensity". It is a key of
            :attr:`decentral.cluster.OpticalDevice.modes`.
        complex_rows: Whether the random matrix is complex. If so, a GPU computes twice as many real values. An OPU then returns
            complex outputs, provided that its ``mode`` is linear in the input. The mode "intensity" is not linear: it returns
            ``|H x|^2`` for an input x and a complex matrix H. Pass True to compare that mode with the same computation on a GPU.
        bits: The bits per input value. The OPU projects a separate binary vector for each bit.
        signed: Whether inputs can be negative, which doubles the number of binary vectors.

    Raises:
        InvalidInput: A dimension, the batch or the number of bits is below 1.
    """

    inputs: Any
    outputs: Any
    batch: Any = 1
    mode: str = "intensity"
    complex_rows: bool = False
    bits: Any = 1
    signed: Any = False

    def __post_init__(self) -> None:
        for name in ("inputs", "outputs", "batch", "bits"):
            check_numbers(name, getattr(self, name), 1)

    @property
    def planes(self) -> Any:
        """The number of binary vectors (bit planes) that encode one input vector.

        The optical processing unit accepts only binary inputs. It needs one plane per bit, and twice as many for signed inputs.
        """
        return np.ceil(np.asarray(self.bits, float)) * np.where(self.signed, 2.0, 1.0)

    @property
    def real_rows(self) -> Any:
        """The number of rows of the real-valued matrix with which a GPU computes this projection.

        There is one row per real output, or two per complex output.
        """
        return np.asarray(self.outputs, float) * (2 if self.complex_rows else 1)

    def describe(self, unit: OpticalDevice) -> str:
        """Return a one-line description of this projection: its size, batch, number format and optical measurement mode.

        The attributes of the projection must be scalars.

        Args:
            unit: The optical processing unit, which determines the number of camera frames per vector.
        """
        mode = unit.mode(self.mode)
        frames = int(mode.frames(self.complex_rows) * self.planes)
        made = "linear" if mode.linear else "not linear: |H x|^2"
        signs = "signed" if self.signed else "unsigned"
        return (
            f"{self.inputs:,} -> {self.outputs:,}, batch {self.batch:,}, "
            f"{'complex' if self.complex_rows else 'real'} rows, {self.bits} bit{'s' * (self.bits > 1)} {signs}, "
            f"{self.mode} mode ({made}; {frames} frame{'s' * (frames > 1)} per vector)"
        )


@dataclass(frozen=True)
class OpticalHost:
    """The time and power that the host computer of an optical processing unit (OPU) adds to a random projection.

    The host's time does not overlap with the time in which the OPU computes.

    Attributes:
        call_s: The fixed overhead in seconds of one call to the OPU's software, which sends one batch of vectors. Measured values
            range from 0 to 4.3 s.
        vector_s: The overhead in seconds per binary vector.
        component_s: The overhead in seconds per entry of a binary vector, for packing bits and assigning them to the OPU's input
            mirrors.
        power_w: The power of the host in watts.
    """

    call_s: Any = 0.0
    vector_s: Any = 0.0
    component_s: Any = 0.0
    power_w: Any = 0.0


NO_HOST = OpticalHost()
"""A host without any overhead, for the cost of the OPU alone."""
MEASURED_HOST = OpticalHost(vector_s=49e-6, component_s=0.64e-9)
"""A host whose overhead is derived from the timings in the notebooks of lightonml. Its power is not known.

They show 561 us per vector for 10,000 -> 10,000 dimensions and 1,123 us for 810,000 -> 10,000, which include a frame of 500 us
and the subsequent transfer. For a third timing, 782 us for 25,088 -> 315,000, the model gives 724 us.
"""


@dataclass(frozen=True)
class ProjectionHardware:
    """An optical processing unit (OPU) and a GPU, with their settings, for comparing the cost of a random projection on them.

    Attributes:
        unit: The OPU, for example from :func:`decentral.cluster.optical_unit`.
        cluster: A ``Machine`` that provides the specifications of the GPU.
        constants: The empirical constants of the GPU performance model.
        units: The number of OPUs among which the batch is divided.
        devices: The number of GPUs among which the batch is divided.
        overlap: Whether transfers to and from the host overlap with the projection of other vectors.
        exposure_s: The exposure time of the OPU's camera in seconds. A camera frame lasts at least this time plus a fixed
            overhead. With 0, the OPU runs at its published frame rate.
        host: An ``OpticalHost``, which describes the overhead of the OPU's host computer. By default there is none.
        matrix: The way in which the GPU obtains the dense random matrix: "stored" in its memory, "generated" again for each
            product, or "sharded" over several GPUs.
        watts: The power of a fully busy GPU. An idle GPU is assumed to draw 30% of it. The default is the thermal design power,
            which favors the OPU in the comparison, because a real GPU draws less during memory-bound products.
        link_bytes_per_s: The one-way bandwidth between the GPU and its host. The default is infinite, which means that inputs and
            outputs stay on the GPU.
        generated_per_s: The number of random values that the GPU generates per second, for ``matrix="generated"``.
        rounds: The number of rounds in the GPU's fast substitute for a dense projection (see :func:`hadamard_cost`). Each round
            applies random signs and then a Walsh-Hadamard transform. With one round, this is the subsampled randomized Hadamard
            transform (SRHT).

    Raises:
        InvalidInput: ``matrix`` is unknown, or a count, time or rate is out of range.
    """

    unit: OpticalDevice
    cluster: Machine
    constants: Constants = Constants()  # noqa: RUF009 - frozen
    units: Any = 1
    devices: Any = 1
    overlap: bool = True
    exposure_s: Any = 0.0
    host: OpticalHost = NO_HOST
    matrix: str = "stored"
    watts: Any = None
    link_bytes_per_s: Any = np.inf
    generated_per_s: Any = GENERATED_PER_S
    rounds: Any = 1

    def __post_init__(self) -> None:
        check_choice("matrix", self.matrix, MATRICES)
        for name in ("units", "devices", "rounds"):
            check_numbers(name, getattr(self, name), 1)
        for name in ("exposure_s", "link_bytes_per_s", "generated_per_s"):
            check_numbers(name, getattr(self, name), 0, above=name != "exposure_s")

    @property
    def gpu_w(self) -> Any:
        """The power of a fully busy GPU in watts.

        Raises:
            InvalidInput: ``watts`` is None and the GPU's thermal design power is not known.
        """
        watts = self.cluster.device.power_w if self.watts is None else self.watts
        if watts is None:
            message = f"The thermal design power of {self.cluster.device.name} is not known. Set watts to the GPU's power."
            raise Conflict("watts", message)
        return check_numbers("watts", watts, 0)


@dataclass(frozen=True, repr=False)
class ProjectorCost:
    """The time, energy and traffic of a random projection on an optical processing unit (OPU) or on a GPU.

    Printing the object shows its time and energy, followed by a comparison of the OPU with the GPU (see :func:`verdict`).

    Attributes:
        task: The sizes and the number format of the projection.
        hardware: The OPU and the GPU.
        projector: The method: "optical" (the OPU), "dense" (a matrix product on the GPU) or "hadamard" (a Walsh-Hadamard
            transform on the GPU).
        seconds: The time until all outputs are available, or infinity if the projection is infeasible.
        joules: The energy of all devices involved, or infinity if the projection is infeasible.
        work_s: The time of the computation alone (the OPU's camera frames or the GPU's kernels), without transfers.
        link_s: The time of the transfers alone. It is the longer of the transfer from the host computer and the transfer back.
        bytes_in: The bytes from the host to all OPUs or GPUs.
        bytes_out: The bytes from all OPUs or GPUs to the host.
        matrix_bytes: The total memory for the matrix, or for the signs and indices of the Walsh-Hadamard projection.
        devices: The number of OPUs or GPUs.
        possible: Whether the projection fits the size limits and the memory of the devices.
    """

    task: RandomProjection
    hardware: ProjectionHardware
    projector: str
    seconds: Any
    joules: Any
    work_s: Any
    link_s: Any
    bytes_in: Any
    bytes_out: Any
    matrix_bytes: Any
    devices: Any
    possible: Any

    def __repr__(self) -> str:
        if np.ndim(self.seconds):
            rows, unit = "complex" if self.task.complex_rows else "real", self.hardware.unit.name
            return (
                f"{self.projector}: seconds and joules of {np.shape(self.seconds)} projections, {rows} rows, {self.task.mode} "
                f"mode of {unit}; GPU baselines on {self.hardware.cluster.device.name}. Use verdict() on a single projection"
            )
        own = f"{self.projector}: {_amount(float(self.seconds), 'seconds')}, {_amount(float(self.joules), 'joules')}."
        return f"{own}\n{verdict(self.task, self.hardware)}"


def frames_per_s(inputs: ArrayLike, pixels: ArrayLike, unit: OpticalDevice) -> np.ndarray:
    """Return the camera frames per second of an optical processing unit (OPU), for a projection of a given size.

    Args:
        inputs: The dimension of an input vector.
        pixels: The number of camera pixels that record the outputs.
        unit: The OPU.

    Returns:
        The frame rate, which is 0 if the projection is too large for the OPU.
    """
    inputs, pixels = check_numbers("inputs", inputs, 1), check_numbers("pixels", pixels, 1)
    fits = [(inputs <= rate.max_inputs) & (pixels <= rate.max_outputs) for rate in unit.rates]
    return np.select(fits, [rate.frames_per_s for rate in unit.rates], 0.0)


class FrameRequirements(NamedTuple):
    """The camera frames, time and data transfers that a random projection requires on one optical processing unit (OPU).

    Attributes:
        frames_per_vector: The number of frames for each binary vector.
        frame_s: The seconds per frame. The value is meaningless where ``possible`` is false.
        bytes_in: The bytes per frame from the host.
        bytes_out: The bytes per frame to the host.
        possible: Whether the OPU has enough mirrors for the inputs and enough camera pixels for the outputs.
    """

    frames_per_vector: int
    frame_s: Any
    bytes_in: Any
    bytes_out: Any
    possible: Any


def frame_requirements(
    task: RandomProjection, unit: OpticalDevice, exposure_s: ArrayLike = 0.0
) -> FrameRequirements:
    """Return the camera frames that an optical processing unit (OPU) needs to multiply one binary vector by a random matrix.

    An OPU computes the product with light, and reads the result from one or more camera frames.

    Args:
        task: The sizes of the product, and the measurement mode (the method that computes the result from the frames).
        unit: The OPU.
        exposure_s: The camera's exposure time in seconds. A long exposure lowers the frame rate below the OPU's published one.

    Returns:
        The number of frames, the duration and the bytes of one frame, and whether a product of this size fits on the OPU.

    Raises:
        InvalidInput: The OPU does not have the measurement mode, or that mode cannot produce the requested complex outputs.
    """
    mode = unit.mode(task.mode)
    pixels = np.asarray(task.outputs, float) * mode.pixels_per_output
    rate = frames_per_s(task.inputs, pixels, unit)
    possible = rate > 0
    frame_s = np.maximum(1 / np.where(possible, rate, 1.0), np.asarray(exposure_s) + unit.frame_overhead_s)
    sent = np.ceil(np.asarray(task.inputs, float) * unit.input_bits / 8)
    read = np.ceil(pixels * unit.output_bits / 8)
    return FrameRequirements(mode.frames(task.complex_rows), frame_s, sent, read, possible)


def optical_cost(task: RandomProjection, hardware: ProjectionHardware) -> ProjectorCost:
    """Estimate the time and energy of a random projection on an optical processing unit (OPU).

    The OPU accepts only binary vectors, so each input is split into bit planes, and each plane takes one or more camera frames.
    Each frame needs an input transfer, an exposure and an output transfer, whose times are a, b and c. The time of F frames is:

    * ``(F - 1) max(a, b, c) + a + b + c`` if transfers overlap with exposures (``hardware.overlap``);
    * ``F (a + b + c)`` otherwise.

    A projection is infeasible if it has more inputs than the OPU has mirrors, or more outputs than its camera has pixels. The
    estimate omits the single frame with which the measurement mode "anchor" records its reference input.

    Args:
        task: The sizes and the number format of the projection.
        hardware: The OPU and its settings.

    Returns:
        The seconds, joules and bytes transferred. Time and energy are infinite if the projection is infeasible.

    Raises:
        InvalidInput: The OPU does not have the measurement mode ``task.mode``, or that mode cannot produce the requested complex
            outputs.
    """
    unit, needed = hardware.unit, frame_requirements(task, hardware.unit, hardware.exposure_s)
    vectors = np.ceil(np.asarray(task.batch, float) / hardware.units) * task.planes
    frames = vectors * needed.frames_per_vector
    possible, frame_s, sent, read = needed.possible, needed.frame_s, needed.bytes_in, needed.bytes_out
    in_s, out_s = sent / unit.link_bytes_per_s, read / unit.link_bytes_per_s
    host = hardware.host
    calls = np.ceil(vectors / unit.vectors_per_acquisition)
    host_s = calls * host.call_s + vectors * (host.vector_s + host.component_s * np.asarray(task.inputs))
    seconds = _stages(frames, (in_s, frame_s, out_s), hardware.overlap) + host_s
    return _cost(
        (task, hardware),
        "optical",
        seconds,
        unit.power_w + host.power_w,
        hardware.units,
        possible,
        work_s=frames * frame_s,
        link_s=frames * np.maximum(in_s, out_s),
        bytes_in=hardware.units * frames * sent,
        bytes_out=hardware.units * frames * read,
        matrix_bytes=0.0,
    )


def dense_cost(task: RandomProjection, hardware: ProjectionHardware) -> ProjectorCost:
    """Return the time and energy of a random projection as a dense 16-bit matrix product on GPUs.

    The time is the launch time of one kernel plus the run time of the faster of these two kernels:

    * A tiled matrix product, which is compute-bound and suits large batches.
    * A kernel that streams the matrix from memory, which suits a few vectors. It is limited by fp32 arithmetic or by 80% of the
      memory bandwidth.

    The batch can be processed in parts, so a GPU's memory must hold only the random matrix and one vector. The setting
    ``hardware.matrix`` determines where the matrix comes from:

    * "stored" keeps the matrix on one GPU. The projection is infeasible if the matrix does not fit.
    * "generated" generates the matrix again for each part of the batch.
    * "sharded" divides the rows among the fewest GPUs that can hold them. Each of these GPUs processes the whole batch.

    The assumption of 80% of the memory bandwidth is optimistic. For single vectors, a V100 GPU was measured to reach only 47%
    (source: the project opu-kernel-experiments). This matters for a comparison with an optical processing unit, which beats the
    GPU only above some projection size. For single vectors, assuming 47% would divide that size by 1.3.

    Args:
        task: The sizes and the number format of the projection.
        hardware: The GPU and its settings.

    Returns:
        The seconds, joules and bytes transferred. Time and energy are infinite if the projection is infeasible.

    Raises:
        InvalidInput: The GPU's fp32 peak or its power is not known.
    """
    cluster, constants = hardware.cluster, hardware.constants
    per = np.ceil(np.asarray(task.batch, float) / hardware.devices)
    inputs, rows = np.asarray(task.inputs, float), task.real_rows
    matrix_bytes, vector_bytes = NUMBER_BYTES * inputs * rows, NUMBER_BYTES * (inputs + rows)
    free_bytes = cluster.memory_bytes - vector_bytes
    sharing, draws_s, possible = 1.0, 0.0, matrix_bytes <= free_bytes
    if hardware.matrix == "sharded":
        possible = free_bytes > 0
        sharing = np.maximum(np.ceil(matrix_bytes / np.where(possible, free_bytes, np.inf)), 1.0)
    elif hardware.matrix == "generated":
        possible = free_bytes > 0
        pieces = np.ceil(per * vector_bytes / cluster.memory_bytes)
        draws_s, matrix_bytes = pieces * inputs * rows / hardware.generated_per_s, 0.0 * matrix_bytes
    mine = rows / sharing
    tiled_s = product(per, inputs, mine, cluster, constants).products_s
    moved = NUMBER_BYTES * (inputs * mine + per * (inputs + mine))
    flops = 2.0 * per * inputs * mine
    streamed_s = np.maximum(moved / _bandwidth(cluster), flops / cluster.device.peak_flops("fp32"))
    kernels_s = np.minimum(tiled_s, streamed_s) + draws_s
    work_s = kernels_s + constants.launch_s
    return _on_gpus("dense", task, hardware, per, work_s, matrix_bytes, sharing, possible, kernels_s / work_s)


def hadamard_cost(task: RandomProjection, hardware: ProjectionHardware) -> ProjectorCost:
    """Return the time and energy of a subsampled randomized Hadamard transform (SRHT) on GPUs.

    The SRHT is a fast substitute for a dense random projection. It applies random signs and a Walsh-Hadamard transform, and keeps
    a random subset of the outputs. The rows of its matrix are orthogonal rather than independent, so it differs from a Gaussian
    matrix, although it serves most of the same purposes.

    An input vector of dimension n is padded with zeros to a length N that is a power of two. If more than N outputs are needed,
    the transform is repeated with independent signs. One transform takes N log2 N additions.

    Besides these additions, the estimate accounts for memory traffic and for idle parts of the GPU:

    * The GPU computes a transform in passes over its memory. A pass works on blocks of up to 2^15 values, so at least
      ceil(log2(N) / 15) passes are needed. The estimate uses one more pass if that is faster.
    * The first pass reads the n inputs, and the last pass writes the selected outputs. Results between passes have N values.
    * Each block occupies one of the GPU's compute units, so a single vector leaves most of the GPU idle.

    Args:
        task: The sizes and the number format of the projection.
        hardware: The GPU and its settings.

    Returns:
        The seconds, joules and bytes transferred. Time and energy are infinite if the projection does not fit into memory.

    Raises:
        InvalidInput: The GPU's fp32 peak or its power is not known.
    """
    cluster, per = hardware.cluster, np.ceil(np.asarray(task.batch, float) / hardware.devices)
    inputs, rows, rounds = np.asarray(task.inputs, float), task.real_rows, np.asarray(hardware.rounds, float)
    stages = np.ceil(np.log2(inputs))
    padded = 2.0**stages
    blocks = np.ceil(rows / padded)
    additions = per * blocks * rounds * padded * stages

    def timed(passes: Any) -> tuple[Any, Any]:
        each = stages / passes  # stages of a pass
        slower = np.select([each <= most for most, _ in OVER_COPY], [factor for _, factor in OVER_COPY])
        moved = NUMBER_BYTES * per * (blocks * (inputs + 2 * padded * (rounds * passes - 1)) + rows)
        # The peak counts multiply-adds as two FLOPs, but the transform has only additions.
        sums_s = additions / (cluster.device.peak_flops("fp32") / 2)
        kernels_s = np.maximum(slower * moved / _bandwidth(cluster), sums_s)
        busy = np.minimum(per * blocks * padded / 2.0**each / cluster.compute_units, 1.0)
        return kernels_s, kernels_s / busy + rounds * passes * hardware.constants.launch_s

    fewest = np.maximum(np.ceil(stages / OVER_COPY[-1][0]), 1.0)
    (kernels_s, work_s), (more_kernels_s, more_work_s) = timed(fewest), timed(fewest + 1)
    kernels_s = np.where(work_s <= more_work_s, kernels_s, more_kernels_s)
    work_s = np.minimum(work_s, more_work_s)
    kept = blocks * rounds * padded / 8 + 4 * rows  # One bit per sign and 4 bytes per output index.
    possible = kept + NUMBER_BYTES * (inputs + blocks * padded + rows) <= cluster.memory_bytes
    return _on_gpus("hadamard", task, hardware, per, work_s, kept, 1.0, possible, kernels_s / work_s)


def project_on_each(task: RandomProjection, hardware: ProjectionHardware) -> dict[str, ProjectorCost]:
    """Return the cost of a random projection by each of three methods, as a dictionary.

    The keys are "optical" (an optical processing unit), "dense" (a matrix product on a GPU) and "hadamard" (a Walsh-Hadamard
    transform on a GPU).
    """
    return {name: _PROJECT[name](task, hardware) for name in PROJECTORS}


_PROJECT = {"optical": optical_cost, "dense": dense_cost, "hadamard": hadamard_cost}


def _bandwidth(cluster: Machine) -> Any:
    return cluster.memory_bytes_per_s * MEMORY_FRACTION


def _stages(count: Any, stages: tuple, overlap: bool) -> Any:
    together = sum(stages)
    if not overlap:
        return count * together
    slowest = np.maximum(np.maximum(stages[0], stages[1]), stages[2])
    return (count - 1) * slowest + together


def _on_gpus(
    name: str,
    task: RandomProjection,
    hardware: ProjectionHardware,
    per: Any,
    work_s: Any,
    matrix_bytes: Any,
    sharing: Any,
    possible: Any,
    busy: Any,
) -> ProjectorCost:
    """Return the time, energy and traffic of multiplying a batch of vectors by a random matrix on GPUs.

    The caller has already estimated the computation: each GPU processes ``per`` vectors in ``work_s`` seconds. This function adds
    the time to copy the vectors from the host and the results back, and computes the energy.
    """
    sent, read = NUMBER_BYTES * np.asarray(task.inputs, float), NUMBER_BYTES * task.real_rows / sharing
    in_s, out_s = sent / hardware.link_bytes_per_s, read / hardware.link_bytes_per_s
    far = np.isfinite(hardware.link_bytes_per_s)
    devices = hardware.devices * sharing
    return _cost(
        (task, hardware),
        name,
        _stages(per, (in_s, work_s / per, out_s), hardware.overlap),
        power_w(hardware.gpu_w, busy),
        devices,
        possible,
        work_s=work_s,
        link_s=per * np.maximum(in_s, out_s),
        bytes_in=np.where(far, devices * per * sent, 0.0),
        bytes_out=np.where(far, devices * per * read, 0.0),
        matrix_bytes=matrix_bytes * hardware.devices,
    )


def _cost(
    of: tuple[RandomProjection, ProjectionHardware],
    name: str,
    seconds: Any,
    watts: Any,
    devices: Any,
    possible: Any,
    **rest: Any,
) -> ProjectorCost:
    seconds = np.where(possible, seconds, np.inf)
    return ProjectorCost(
        *of, name, seconds, watts * devices * seconds, devices=devices, possible=possible, **rest
    )


# -- comparisons ---------------------------------------------------------------------------------------------------------


class Crossover(NamedTuple):
    """The sizes at which an optical processing unit (OPU) computes a random projection more cheaply than a GPU does.

    :func:`crossover` returns it, for time or for energy. A size n stands for a projection of n inputs to n outputs.

    Attributes:
        first: The smallest size at which the OPU wins, or None if it loses at every size that it supports.
        wins: All ranges of sizes at which the OPU wins, as inclusive pairs (from, to).
        largest: The largest size that the OPU supports in the chosen measurement mode.
        baseline_limit: The smallest size that does not fit into the GPU's memory, or None if all sizes fit.
    """

    first: int | None
    wins: tuple[tuple[int, int], ...]
    largest: int
    baseline_limit: int | None

    @property
    def summary(self) -> str:
        """A sentence that states at which projection sizes the optical processing unit beats the GPU."""
        if self.first is None:
            return f"the optical unit loses at every size up to its largest, {self.largest:,}"
        spans = ", ".join(f"{low:,} to {high:,}" for low, high in self.wins)
        lost = "" if self.wins == ((1, self.largest),) else "; it loses at all others"
        gone = (
            f"; from {self.baseline_limit:,} on, it wins because the matrix does not fit into the GPU's memory"
            if self.baseline_limit
            else ""
        )
        return f"the optical unit wins at {spans}{lost}{gone}"


def crossover(
    task: RandomProjection, hardware: ProjectionHardware, against: str = "dense", measure: str = "seconds"
) -> Crossover:
    """Find the sizes at which an optical processing unit (OPU) beats a GPU at a random projection, in time or in energy.

    A size n stands for a projection of n inputs to n outputs.

    The search has two passes:

    1. It compares the two devices on a grid of sizes. The grid has all sizes up to 1,000, and larger sizes in steps of 0.2%. It
       also has the sizes just before and after each jump in cost, which occurs at powers of two and where the OPU changes speed.
    2. If two neighboring grid points have different winners, it compares the devices at every size between them.

    The boundaries of the returned ranges are therefore exact, but a range that is narrower than one grid step may be missed.

    Args:
        task: The projection, which gives the batch size, the OPU's measurement mode and the number format as single values. Its
            ``inputs`` and ``outputs`` are ignored.
        hardware: The OPU and the GPU. Their settings must be single values, not arrays.
        against: The GPU's method: "dense" for a matrix product, or "hadamard" for a Walsh-Hadamard transform.
        measure: The quantity to compare, "seconds" or "joules".

    Returns:
        The ranges of sizes at which the OPU wins, and the size limits of both devices.

    Raises:
        InvalidInput: ``against`` or ``measure`` has an unknown value.
    """
    check_choice("against", against, PROJECTORS[1:])
    check_choice("measure", measure, ("seconds", "joules"))
    unit, each = hardware.unit, hardware.unit.mode(task.mode).pixels_per_output
    largest = min(unit.max_inputs, unit.max_outputs // each)

    def evaluate(sizes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        square = replace(task, inputs=sizes, outputs=sizes)
        optical, baseline = optical_cost(square, hardware), _PROJECT[against](square, hardware)
        return getattr(optical, measure) < getattr(baseline, measure), np.broadcast_to(
            baseline.possible, sizes.shape
        )

    steps = [size for rate in unit.rates for size in (rate.max_inputs, rate.max_outputs // each)]
    steps = np.array([*steps, *(2 ** np.arange(1, 32))])
    above = np.geomspace(1000, max(largest, 1000), 1 + int(500 * np.log(max(largest / 1000, 1)))).astype(int)
    sizes = np.unique(np.concatenate([np.arange(1, 1001), above, steps, steps + 1, [largest]]))
    sizes = sizes[(sizes >= 1) & (sizes <= largest)]
    better, possible = evaluate(sizes)
    changes = np.flatnonzero((np.diff(better) != 0) | (np.diff(possible) != 0))
    between = [np.arange(sizes[place], sizes[place + 1]) for place in changes]
    sizes = np.unique(np.concatenate([sizes, *between]))
    better, possible = evaluate(sizes)
    edges = np.diff(better.astype(np.int8), prepend=0, append=0)
    starts, ends = sizes[edges[:-1] == 1], sizes[np.flatnonzero(edges == -1) - 1]
    wins = tuple((int(low), int(high)) for low, high in zip(starts, ends, strict=True))
    gone = sizes[~possible]
    return Crossover(wins[0][0] if wins else None, wins, largest, int(gone[0]) if len(gone) else None)


def verdict(task: RandomProjection, hardware: ProjectionHardware) -> str:
    """Return a short text that ranks three ways to compute a random projection by time and by energy, with the assumptions.

    The three are an optical processing unit (OPU), a dense matrix product on a GPU, and a Walsh-Hadamard transform on a GPU.

    Args:
        task: The sizes and the number format of the projection. Its attributes must be single values, not arrays.
        hardware: The OPU and the GPU. Their settings must be single values, not arrays.

    Raises:
        InvalidInput: The OPU does not support the measurement mode ``task.mode``, or the GPU's fp32 peak or power is not known.
    """
    found = project_on_each(task, hardware)
    gpu, unit = hardware.cluster.device.name, hardware.unit
    host = "with its host" if np.any(np.asarray(hardware.host.power_w) > 0) else "without its host"
    names = {
        "optical": f"{unit.name} ({unit.power_w:g} W, {host})",
        "dense": f"{gpu} dense in 16 bits ({float(hardware.gpu_w):g} W; {_held(found['dense'], task, hardware)})",
        "hadamard": f"{gpu} Walsh-Hadamard (padded to {2 ** int(np.ceil(np.log2(task.inputs))):,})",
    }
    lines = [f"Projection {task.describe(unit)}."]
    for label, measure in (("Time", "seconds"), ("Energy", "joules")):
        values = {name: float(getattr(cost, measure)) for name, cost in found.items()}
        order = sorted(values, key=values.__getitem__)
        ranking = " < ".join(f"{names[name]} {_amount(values[name], measure)}" for name in order)
        lines.append(f"{label}: {ranking}. {_standing(values)}")
    lines.append(f"Optical mode: {unit.mode(task.mode).notes}.")
    return "\n".join(lines)


def _standing(values: dict[str, float]) -> str:
    if not np.isfinite(values["optical"]):
        return "The optical unit cannot compute this projection, which has more inputs than mirrors or more outputs than pixels."
    results = []
    for baseline in PROJECTORS[1:]:
        ratio = values["optical"] / values[baseline]
        if not np.isfinite(values[baseline]):
            results.append(f"wins over {baseline} (which is infeasible)")
        elif ratio > 1:
            results.append(f"loses to {baseline} by a factor of {ratio:.3g}")
        else:
            results.append(f"wins over {baseline} by a factor of {1 / ratio:.3g}")
    return f"The optical unit {' and '.join(results)}."


def _held(cost: ProjectorCost, task: RandomProjection, hardware: ProjectionHardware) -> str:
    size = NUMBER_BYTES * float(task.inputs) * float(task.real_rows)
    if hardware.matrix == "generated":
        return f"matrix of {_amount(size, 'bytes')} regenerated for each batch"
    if hardware.matrix == "sharded":
        count = int(cost.devices)
        return f"matrix of {_amount(size, 'bytes')} on {count:,} GPU{'s' * (count > 1)}"
    memory = _amount(float(hardware.cluster.memory_bytes), "bytes")
    if bool(cost.possible):
        return f"matrix of {_amount(size, 'bytes')} stored"
    return f"matrix of {_amount(size, 'bytes')} does not fit into {memory}: it would have to be generated or sharded"


def _amount(value: float, quantity: str) -> str:
    return format_number(value, quantity) if np.isfinite(value) else "not possible"


# -- direct feedback alignment -------------------------------------------------------------------------------------------


def feedback(
    tokens: ArrayLike,
    error_size: ArrayLike,
    layers: ArrayLike,
    hidden: ArrayLike,
    hardware: ProjectionHardware,
    *,
    mode: str = "anchor",
    bits: ArrayLike = 1,
    signed: ArrayLike = True,
    shared: bool = False,
) -> dict[str, ProjectorCost]:
    """Return the time and energy of the random projections in one training step of direct feedback alignment (DFA).

    DFA multiplies every token's output error by a random matrix to obtain the feedback for each layer.

    An optical processing unit (OPU) projects the tokens one after another, so its time is proportional to the tokens and does not
    benefit from batching.

    For an error e and a random matrix H, the OPU's camera records the intensity ``|H e|^2``. This does not depend on the sign of
    e, so it carries no learning signal. DFA therefore needs a linear *measurement mode*, which is a method for computing outputs
    that are linear in e from the camera frames.

    By default, errors are rounded to -1, 0 or 1 and sent as two binary vectors. The effect of that rounding on learning has to be
    measured separately.

    Args:
        tokens: The number of tokens in the step. They are divided among ``hardware.units`` OPUs or ``hardware.devices`` GPUs.
        error_size: The dimension of one token's error, such as the vocabulary size or the model's width.
        layers: The number of layers that receive feedback.
        hidden: The width of each layer.
        hardware: The OPU and the GPU.
        mode: The OPU's measurement mode.
        bits: The bits per error value on the OPU.
        signed: Whether error values can be negative.
        shared: Whether all layers receive the same feedback, as in TinyDFA.

    Returns:
        The cost of one step on the OPU ("optical"), and on the GPU as a matrix product ("dense") or a Walsh-Hadamard transform
        ("hadamard").

    Raises:
        InvalidInput: The mode is unknown or not linear.
    """
    if not hardware.unit.mode(mode).linear:
        linear = [name for name, known in hardware.unit.modes.items() if known.linear]
        raise InvalidInput(
            "mode",
            mode,
            f"a linear mode: {', '.join(linear)}",
            "Feedback alignment needs a linear projection of the error, but this mode measures only its squared magnitude.",
        )
    layers, hidden = check_numbers("layers", layers, 1), check_numbers("hidden", hidden, 1)
    outputs = hidden if shared else layers * hidden
    task = RandomProjection(error_size, outputs, tokens, mode, False, bits, signed)
    return project_on_each(task, hardware)
