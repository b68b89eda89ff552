"""The complete cost estimate for one model, parallel layout, cluster and algorithm."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from decentral.cluster import optical_unit
from decentral.cost.algorithms import Exchange, Strategy, between
from decentral.cost.failures import checkpoint_s, data_stall, synchronous_goodput
from decentral.cost.step.energy import JOULES_PER_KWH, co2_kg, energy_j, load_power_w, money, power_w
from decentral.cost.step.kernels import Constants
from decentral.cost.step.layout import Layout
from decentral.cost.step.machine import Machine
from decentral.cost.step.memory import OPTIMIZER_BYTES, Memory, memory
from decentral.cost.step.mfu import applicable, flops_per_token, utilization
from decentral.cost.step.model import CONSTANTS, Step, step
from decentral.cost.step.optical import ProjectionHardware, RandomProjection, feedback
from decentral.cost.stragglers import EVEN, Spread
from decentral.cost.workload.models import Transformer, Workload

CHECKPOINT_BYTES = 14
"""The size of a checkpoint in bytes per parameter: 2 for the parameter and 12 for Adam's state."""
COMPUTE = (
    "peak",
    "ceiling",
    "shape",
    "attention",
    "memory-bound",
    "quantization",
    "launches",
    "recompute",
    "routing",
    "optimizer",
)
"""The parts of a step during which a device draws its full power."""


@dataclass(frozen=True)
class Conditions:
    """The operating conditions of a training run: stragglers, failures, storage speed, prices and length.

    Attributes:
        spread: The probability distribution of the step time of one model replica, which models stragglers. Only its shape
            matters, because it is rescaled so that its mean is the estimated step time.
        device_mtbf_s: The mean time between failures of one device in seconds, or None if nothing fails.
        restart_s: The seconds from a failure until useful work resumes. Normally, the whole job stops for this time. If the
            algorithm tolerates failures, only the failed worker stops.
        storage_bytes_per_s: The rate at which the storage accepts checkpoints from all nodes together.
        node_write_bytes_per_s: The rate at which one node can write a checkpoint.
        sample_bytes: The bytes of training data that are read per sample.
        read_bytes_per_s: The rate at which all nodes together can read training data.
        price_per_device_hour: The price of one device for one hour in any currency, or None if it is not known.
        kg_co2_per_kwh: The carbon intensity of the grid, or None if it is not known.
        pue: The power usage effectiveness, which is the facility's energy divided by that of its computers.
        load_power_w: The watts of a device under load, including its share of the node. The default is 1.22 times its thermal
            design power.
        tokens: The number of tokens (or samples) in the whole run, or None to estimate a single step.
        optimizer_bytes: The memory of the optimizer's state, in bytes per parameter.
    """

    spread: Spread = EVEN
    device_mtbf_s: float | None = None
    restart_s: float = 600.0
    storage_bytes_per_s: float = np.inf
    node_write_bytes_per_s: float = np.inf
    sample_bytes: float = 0.0
    read_bytes_per_s: float = np.inf
    price_per_device_hour: float | None = None
    kg_co2_per_kwh: float | None = None
    pue: float = 1.0
    load_power_w: float | None = None
    tokens: float | None = None
    optimizer_bytes: float = OPTIMIZER_BYTES


NOTHING_ELSE = Conditions()
"""The default conditions, which have no stragglers, failures, data stalls or prices."""


@dataclass(frozen=True)
class Estimate:
    """The step time, throughput, memory, energy and price of a training configuration, as returned by :func:`estimate`.

    Numeric settings of the model, the layout and the cluster may be NumPy arrays, to estimate many configurations at once. The
    results are then arrays too.

    Attributes:
        model: The model that is trained.
        layout: The split of the model and the batch over the devices.
        cluster: The devices and their communication network.
        algorithm: The training algorithm, which determines the communication between workers.
        conditions: The operating conditions, such as stragglers and failures.
        step: The estimated training step of one worker, without communication between workers.
        exchange: The time and traffic that communication between workers and waiting for stragglers add to ``step``.
        memory: The peak memory of the device that needs the most.
        parts: The breakdown of the step time in seconds by cause, such as "optimizer" or "stragglers". The values add up to
            ``step_s``.
    """

    model: Workload
    layout: Layout
    cluster: Machine
    algorithm: Strategy
    conditions: Conditions
    step: Step
    exchange: Exchange
    memory: Memory
    parts: dict[str, Any]

    @property
    def step_s(self) -> Any:
        """The mean duration of a training step in seconds, including waiting and time lost to failures.

        In one step, all devices together process ``layout.global_batch`` samples.
        """
        return sum(self.parts.values())

    @property
    def samples_per_s(self) -> Any:
        """The throughput of all devices together, in sequences (or images, or samples) per second."""
        return np.asarray(self.layout.global_batch, float) / self.step_s

    @property
    def tokens_per_s(self) -> Any:
        """The throughput of all devices together in tokens per second, or in samples per second if the model has no tokens."""
        return self.samples_per_s * (self.model.sequence if isinstance(self.model, Transformer) else 1)

    @property
    def mfu(self) -> Any:
        """The model FLOPs utilization (MFU): the FLOP/s that the model requires, divided by the devices' 16-bit peak.

        The FLOPs of masked attention scores, of the input embedding and of recomputed activations are not counted.
        """
        return self.step.model_flops / (self.step_s * self.cluster.peak_flops)

    @property
    def hfu(self) -> Any:
        """The hardware FLOPs utilization (HFU): the FLOP/s that the devices execute, divided by their 16-bit peak.

        Unlike ``mfu``, it also counts recomputed activations, attention scores that are computed and then masked, and the padding
        of experts' inputs.
        """
        return self.step.hardware_flops / (self.step_s * self.cluster.peak_flops)

    def mfu_in(self, convention: str) -> Any:
        """Return the model FLOPs utilization (MFU) with FLOPs counted by one of the formulas in the literature.

        Args:
            convention: The name of the formula, which is a key of ``CONVENTIONS`` such as ``"6N"`` or ``"6N+causal"``.

        Returns:
            The utilization as a fraction of the 16-bit peak FLOP/s. If the formula counts recomputed activations, this is a
            hardware FLOPs utilization.
        """
        flops = flops_per_token(
            self.model, convention, embedding=False, recomputed=self.layout.recompute == "full"
        )
        return utilization(self.tokens_per_s, flops, self.cluster.devices, self.cluster.peak_flops)

    def conventions(self) -> dict[str, Any]:
        """Return the model FLOPs utilization under each published way of counting FLOPs that applies to the model.

        Returns:
            A dictionary from the name of the convention, such as ``"6N"``, to the utilization. It is empty unless the model is a
            transformer.
        """
        known = applicable(self.model, recomputed=self.layout.recompute == "full")
        return {name: self.mfu_in(name) for name in known}

    @property
    def busy(self) -> Any:
        """The fraction of the step time that a device spends computing rather than waiting, from 0 to 1."""
        computing = sum(self.parts.get(name, 0.0) for name in COMPUTE)
        if self.algorithm.kind == "dfa" and self.algorithm.projector != "optical":
            computing = computing + self.parts.get("projection", 0.0)
        return np.minimum(computing / self.step_s, 1.0)

    @property
    def power_known(self) -> bool:
        """Whether the power of a device is known, so that energy can be estimated.

        The power comes from ``conditions.load_power_w`` or from the device's thermal design power.
        """
        return self.conditions.load_power_w is not None or self.cluster.device.power_w is not None

    @property
    def watts(self) -> Any:
        """The mean power of one device in watts, including its share of the power of the rest of its node."""
        load = self.conditions.load_power_w
        return power_w(load_power_w(self.cluster.device) if load is None else load, self.busy)

    @property
    def energy_j(self) -> Any:
        """The energy of one step on all devices in joules, including the facility's overhead (PUE)."""
        return energy_j(self.watts, self.step_s, self.cluster.devices, self.conditions.pue)

    @property
    def steps(self) -> Any:
        """The number of training steps in the whole run, or 1 if the run's length (``conditions.tokens``) is not given."""
        if self.conditions.tokens is None:
            return 1.0
        return self.conditions.tokens / (self.tokens_per_s * self.step_s)

    @property
    def run_s(self) -> Any:
        """The duration of the whole run in seconds."""
        return self.steps * self.step_s

    @property
    def run_kwh(self) -> Any:
        """The energy of the whole run in kWh."""
        return self.steps * self.energy_j / JOULES_PER_KWH

    @property
    def run_money(self) -> Any:
        """The price of the devices for the whole run, or None if no hourly price is given."""
        return money(self.run_s, self.cluster.devices, self.conditions.price_per_device_hour)

    @property
    def run_co2_kg(self) -> Any:
        """The CO2 emissions of the whole run in kilograms, or None if the grid's carbon intensity is not given."""
        return co2_kg(self.run_kwh * JOULES_PER_KWH, self.conditions.kg_co2_per_kwh)

    @property
    def sent_bytes(self) -> dict[str, Any]:
        """The bytes that one device sends per step, as a dictionary with keys such as "tensor parallel" and "between workers"."""
        return self.step.sent_bytes | {"between workers": self.exchange.sent_bytes}

    @property
    def link_bytes(self) -> dict[str, Any]:
        """The traffic of one step in bytes, as a dictionary with one entry for each type of link.

        ``"scaleup"`` is what one device sends to the other devices of its node, for example over NVLink. ``"network"`` is what
        one whole node sends to other nodes.
        """
        leaving = self.step.leaving | {"between workers": self.exchange.leaving}
        out = sum(sent * leaving[what] for what, sent in self.sent_bytes.items())
        inside = sum(sent * (1 - leaving[what]) for what, sent in self.sent_bytes.items())
        node = np.minimum(self.cluster.node_size, self.cluster.devices)
        return {"scaleup": inside, "network": out * node}


def estimate(
    model: Workload,
    layout: Layout,
    cluster: Machine,
    algorithm: Strategy,
    conditions: Conditions = NOTHING_ELSE,
    constants: Constants = CONSTANTS,
) -> Estimate:
    """Estimate the step time, model FLOPs utilization (MFU), memory, energy and price of a training configuration.

    The function does not check that its arguments are consistent. To get lists of error messages beforehand, call
    ``decentral.cost.step.layout.problems`` for the layout and :meth:`Strategy.problems` for the algorithm.

    Two kinds of algorithm have their own pipeline schedule, which overrides ``layout.schedule``:

    * With ``"petra"``, there is no pipeline bubble, and each stage reconstructs its inputs instead of storing them.
    * With ``"dfa"`` (direct feedback alignment), all stages receive a random projection of the output error and compute their
      gradients at the same time. Only the forward pass has a pipeline bubble.

    Args:
        model: The model that is trained, such as a :class:`Transformer`.
        layout: The split of the model and the batch over the devices. Numeric attributes may be arrays.
        cluster: The devices and their communication network, for example from :func:`of_device`.
        algorithm: The training algorithm, such as ``Strategy("ddp")``.
        conditions: The stragglers, failures, prices and length of the run. The default is a single step without stragglers,
            failures or prices.
        constants: The empirical constants of the performance model.

    Returns:
        The estimate, whose properties give the step time, the throughput, the energy and the price.
    """
    if algorithm.kind == "petra":
        layout = replace(layout, schedule="petra", recompute="full", recompute_share=1.0, virtual=1)
    elif algorithm.kind == "dfa":
        layout = replace(layout, schedule="dfa", virtual=1)
    alone = step(model, layout, cluster, constants)
    group = between(layout, cluster, alone, constants)
    exchange = algorithm.exchange(group, conditions.spread, conditions.device_mtbf_s, conditions.restart_s)
    parts = {**alone.parts, "between workers": exchange.exposed_s}
    if algorithm.kind == "dfa" and isinstance(model, Transformer):
        parts["projection"] = feedback_s(model, layout, cluster, algorithm, constants)
    together = sum(parts.values())
    parts["stragglers"] = exchange.straggler_s
    seconds = together + parts["stragglers"]
    rate = np.asarray(layout.global_batch, float) / seconds
    stalled = (
        data_stall(conditions.sample_bytes, rate, conditions.read_bytes_per_s)
        if conditions.sample_bytes
        else 0.0
    )
    parts["data"] = seconds * stalled / (1 - stalled)
    useful = goodput(model, layout, cluster, conditions) if exchange.useful is None else exchange.useful
    with np.errstate(divide="ignore"):  # A job that makes no progress has an infinite step time.
        parts["failures"] = (seconds + parts["data"]) * (1 / np.asarray(useful) - 1)
    used = memory(model, layout, cluster, algorithm, conditions.optimizer_bytes, constants)
    return Estimate(model, layout, cluster, algorithm, conditions, alone, exchange, used, parts)


def feedback_s(
    model: Transformer,
    layout: Layout,
    cluster: Machine,
    algorithm: Strategy,
    constants: Constants = CONSTANTS,
) -> Any:
    """Return the seconds per training step that a pipeline stage spends on the random projections of direct feedback alignment.

    Every token's output error is projected to each layer of the stage. The layers wait for the result, so no computation overlaps
    with this time.

    If an optical processing unit computes the projections, the errors are rounded to -1, 0 or 1. Each token's error is then sent
    as two binary vectors: one for the positive entries and one for the negative ones.
    """
    rows, layers = _fed_back(model, layout)
    # A dense matrix of this size may not fit into memory, so it is regenerated whenever it is needed.
    hardware = ProjectionHardware(
        optical_unit(algorithm.unit), cluster, constants, matrix="generated", watts=1.0
    )
    costs = feedback(rows, model.vocab, layers, np.asarray(model.hidden, float), hardware)
    return costs[algorithm.projector].seconds / layout.tp


def _fed_back(model: Transformer, layout: Layout) -> tuple[Any, Any]:
    """Return the number of tokens that one device processes per step, and the number of layers in one pipeline stage.

    Direct feedback alignment projects the output error of each of these tokens to each of these layers, so the two numbers
    determine its cost.
    """
    rows = layout.micro_batches * layout.micro_batch * model.sequence / layout.cp
    return rows, np.maximum(np.asarray(model.layers, float) / layout.pp, 1.0)


def feedback_task(one: Estimate) -> tuple[RandomProjection, ProjectionHardware]:
    """Return the random projection that direct feedback alignment (DFA) needs in one training step, so that it can be priced.

    DFA multiplies each token's output error by a random matrix to obtain the feedback for the layers. The projection covers the
    tokens of one device and the layers of one pipeline stage. Its size is not reduced for tensor parallelism.

    Args:
        one: The cost estimate of a transformer that is trained with DFA.

    Returns:
        A pair of the projection's sizes and the hardware on which to compare its cost (an optical processing unit and a GPU).
    """
    assert isinstance(one.model, Transformer)
    rows, layers = _fed_back(one.model, one.layout)
    outputs = float(np.max(layers * np.asarray(one.model.hidden, float)))
    vectors = int(float(np.max(rows)))
    task = RandomProjection(int(one.model.vocab), int(outputs), vectors, "anchor", False, 1, True)
    return task, ProjectionHardware(optical_unit(one.algorithm.unit), one.cluster, matrix="generated")


def goodput(model: Workload, layout: Layout, cluster: Machine, conditions: Conditions) -> Any:
    """Return the fraction of the time spent on useful work, for a job that restarts from a checkpoint after every failure."""
    if conditions.device_mtbf_s is None:
        return 1.0
    saved_s = checkpoint_s(
        CHECKPOINT_BYTES * np.asarray(model.parameters, float),
        cluster.nodes,
        conditions.node_write_bytes_per_s,
        conditions.storage_bytes_per_s,
    )
    return synchronous_goodput(
        np.maximum(saved_s, 1.0), conditions.restart_s, conditions.device_mtbf_s, layout.devices
    )


# -- sensitivity to the hardware -----------------------------------------------------------------------------------------

HARDWARE_NUMBERS = (
    "ceiling_flops", "low_ceiling_flops", "memory_bytes_per_s", "scaleup_bytes_per_s",
    "node_bytes_per_s", "latency_s", "compute_units",
)  # fmt: skip


def sensitivity(
    baseline: Estimate, change: float = 0.01, constants: Constants = CONSTANTS
) -> dict[str, float]:
    """Return the sensitivity of the step time to each hardware parameter, as d log(step time) / d log(parameter).

    A value of -1 means that doubling the parameter halves the step time. The device's peak FLOP/s is not among the parameters,
    because the step time depends on the achievable FLOP/s (``ceiling_flops``) instead.

    Args:
        baseline: The cost estimate around which the derivatives are taken. It must describe one configuration, without arrays.
        change: The relative change of each parameter in the central finite differences, such as 0.01 for 1%.
        constants: The empirical constants of the performance model.

    Returns:
        A dictionary from the name of each hardware parameter (an attribute of :class:`Machine`) to its sensitivity. Attributes
        that are None, infinite or 0 are omitted.
    """
    found = {}
    for name in HARDWARE_NUMBERS:
        value = getattr(baseline.cluster, name)
        if value is None or not np.all(np.isfinite(value)) or np.all(np.asarray(value) == 0):
            continue
        seconds = [
            estimate(
                baseline.model,
                baseline.layout,
                replace(baseline.cluster, **{name: value * factor}),
                baseline.algorithm,
                baseline.conditions,
                constants,
            ).step_s
            for factor in (1 + change, 1 - change)
        ]
        found[name] = float(np.log(seconds[0] / seconds[1]) / np.log((1 + change) / (1 - change)))
    return found
