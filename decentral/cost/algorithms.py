"""The closed-form cost of the gradient all-reduce in synchronous training, which the search over parallel layouts uses.

A worker may be a group of many devices. Every device then sends its own part of the model to the device of the same rank in the
other workers, and the devices of a node share its NICs. The cost of all other algorithms is estimated by simulation in
:mod:`decentral.cost`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from decentral.cluster import OPTICAL_UNITS
from decentral.cost.step import network
from decentral.cost.step.kernels import Constants
from decentral.cost.step.layout import Layout
from decentral.cost.step.machine import Machine
from decentral.cost.step.model import CONSTANTS, Step, reduced_behind
from decentral.cost.stragglers import EVEN, Spread, expected_max
from decentral.errors import InvalidInput, suggest

JOB_KINDS = {
    "ddp": "0",
    "fsdp": "0",
    "petra": "2 (J - j) / k micro-batches",  # Stage j of J, which accumulates k micro-batches per update.
    "dfa": "0",
}
"""The kinds of a :class:`Strategy`, with the staleness of their gradients in updates."""
PROJECTORS = ("dense", "hadamard", "optical")


class ExtraMemory(NamedTuple):
    """The memory of an algorithm besides the parameters, the gradients and the optimizer, in bytes per parameter.

    Attributes:
        state_bytes: The algorithm's own state, such as an outer momentum.
        buffer_bytes: Messages that are in flight while the worker computes.
        is_sharded: Whether the state and the optimizer are divided among all workers, as in ACCO.
    """

    state_bytes: float = 0.0
    buffer_bytes: float = 0.0
    is_sharded: bool = False


class Exchange(NamedTuple):
    """The time and traffic that communication between workers adds to one step.

    Attributes:
        exposed_s: The seconds per step of communication that does not overlap with computation.
        straggler_s: The seconds per step of waiting for slow replicas and workers.
        sent_bytes: The bytes that one device sends per step.
        leaving: The share of ``sent_bytes`` that leaves the node.
        batch: The actual batch size of an update divided by the requested one. It exceeds 1 if workers keep computing gradients
            while they wait for messages.
        useful: The throughput with failures divided by that without, or None if a failure restarts the whole job.
        notes: Sentences about approximations and saturated links.
        traffic_money: The price of the traffic between sites in one step of all workers, or None if it is not known.
    """

    exposed_s: Any
    straggler_s: Any
    sent_bytes: Any
    leaving: Any
    batch: Any = 1.0
    useful: Any = None
    notes: tuple[str, ...] = ()
    traffic_money: Any = None


@dataclass(frozen=True)
class Between:
    """The inputs for estimating the cost of communication between workers, such as the number of workers and the message size.

    A worker is a group of devices that holds one or more synchronized copies (replicas) of the model.

    Attributes:
        n: The number of workers.
        per_node: The number of workers per node, or 1 if a worker occupies one or more whole nodes.
        parameters: The number of model parameters that one device sends to the other workers in a message.
        cluster: The devices and their communication network.
        step: The estimated training step of one worker, without communication between workers.
        constants: The empirical constants of the performance model.
        layout: The split of the model and the batch over the devices.
    """

    n: Any
    per_node: Any
    parameters: Any
    cluster: Machine
    step: Step
    constants: Constants
    layout: Layout


def between(layout: Layout, cluster: Machine, step: Step, constants: Constants = CONSTANTS) -> Between:
    """Collect the inputs that :meth:`Strategy.exchange` needs to estimate the communication between workers.

    These include the number of workers and the size of their messages. They also include the number of workers per node, for
    which each worker is assumed to occupy consecutive devices.
    """
    n = layout.n_workers
    per_node = np.clip(np.floor(cluster.node_size / (layout.devices / n)), 1, n)
    return Between(n, per_node, step.held.trainable.shard, cluster, step, constants, layout)


@dataclass(frozen=True)
class Strategy:
    """The training algorithm whose cost :func:`estimate` predicts. This base class models synchronous data parallelism.

    All devices form one job, which restarts from a checkpoint when any device fails. For other algorithms, such as DiLoCo or
    gossip, use the subclass :class:`decentral.cost.SimulatedStrategy`.

    Args:
        kind: The algorithm: ``"ddp"``, ``"fsdp"``, ``"petra"`` or ``"dfa"`` (direct feedback alignment). The last two are
            pipeline-parallel. Data-parallel copies of such a pipeline average their gradients as in DDP.
        name: The name in reports. The default is the value of ``kind``.
        message_bits: The number of bits with which each gradient value is sent.
        overlap: Whether the all-reduce overlaps with the backward pass. The default is ``Layout.overlap``.
        projector: The way in which ``"dfa"`` computes the random projection of the output error: ``"dense"`` (a matrix product on
            the GPU), ``"hadamard"`` (a Walsh-Hadamard transform on the GPU) or ``"optical"`` (an optical processing unit).
        unit: The catalog name of the optical processing unit for ``projector="optical"``. Each device has its own unit.
        extra: Additional memory to reserve on each worker, for example for the state of an outer optimizer. It is an
            ``ExtraMemory`` tuple with sizes in bytes per parameter.

    Raises:
        InvalidInput: ``kind`` is not "ddp", "fsdp", "petra" or "dfa".
    """

    kind: str = "ddp"
    name: str | None = None
    message_bits: Any = 16
    overlap: bool | None = None
    projector: str = "dense"
    unit: str = "LightOn OPU Gen-3"
    extra: ExtraMemory = ExtraMemory()  # noqa: RUF009  immutable

    def __post_init__(self) -> None:
        if self.kind not in JOB_KINDS:
            advice = "For other algorithms, such as DiLoCo or gossip, use decentral.cost.SimulatedStrategy."
            raise InvalidInput("algorithm.kind", self.kind, ", ".join(JOB_KINDS), advice)

    def problems(self) -> list[str]:
        """Check the settings of this strategy, and return an error message for each invalid one."""
        wrong = [
            f"algorithm.{name}: this key applies only to the kind dfa, but the kind is {self.kind}. Remove it"
            for name in ("projector", "unit")
            if self.kind != "dfa" and getattr(self, name) != getattr(Strategy, name)
        ]
        if not np.all(np.isfinite(self.message_bits)) or np.any(np.asarray(self.message_bits) <= 0):
            wrong.append(f"algorithm.message_bits: got {self.message_bits!r}; allowed: a number above 0")
        if self.projector not in PROJECTORS:
            wrong.append(f"algorithm.projector: got {self.projector!r}; allowed: {', '.join(PROJECTORS)}")
        if self.unit not in OPTICAL_UNITS:
            wrong.append(f"algorithm.unit: got {self.unit!r}. {suggest(str(self.unit), OPTICAL_UNITS)}")
        return wrong

    @property
    def label(self) -> str:
        """The name under which this strategy appears in reports."""
        return self.name or self.kind

    def has_server(self, layout: Layout) -> bool:
        """Return whether the algorithm uses a parameter server, which is never the case for synchronous data parallelism.

        Args:
            layout: The split of the model and the batch over the devices. It is unused here, and exists for subclasses whose
                result depends on the number of workers.
        """
        return False

    def extra_memory(self, layout: Layout) -> ExtraMemory:
        """Return the memory that the algorithm needs in addition to the parameters, gradients and optimizer state.

        Args:
            layout: The split of the model and the batch over the devices. It is unused here, and exists for subclasses whose
                result depends on the number of workers.

        Returns:
            The sizes of the algorithm's own state and of its message buffers, both in bytes per model parameter.
        """
        return self.extra

    def exchange(
        self,
        group: Between,
        spread: Spread = EVEN,
        device_mtbf_s: float | None = None,
        restart_s: float = 0.0,
    ) -> Exchange:
        """Estimate how much time the communication between workers and the waiting for stragglers add to a training step.

        A *replica* is one copy of the model on one or more devices, and a *worker* consists of one or more replicas. This base
        class models synchronous data parallelism, in which every step waits for the slowest replica. The workers all-reduce their
        gradients in buckets, which can overlap with the last backward pass.

        Args:
            group: The number of workers, their message size, their communication network, and the step time of a worker that does
                not communicate with the others.
            spread: The probability distribution of the step time of one replica.
            device_mtbf_s: The mean time between two failures of a device in seconds, or None. Synchronous data parallelism does
                not use it here. It exists for subclasses whose algorithms continue when a worker fails.
            restart_s: The seconds for which a failed worker is down. Like ``device_mtbf_s``, it exists only for subclasses.

        Returns:
            The added seconds of communication and of waiting, and the bytes that one device sends per step.
        """
        size, n = group.parameters * np.asarray(self.message_bits, float) / 8, np.asarray(group.n, float)
        exposed_s = network.all_reduce_s(size, n, group.per_node, group.cluster)
        if group.layout.overlap if self.overlap is None else self.overlap:
            exposed_s = reduced_behind(group.step.window_s, exposed_s, size, group.constants.interference)
        slowest = 1.0 if spread.kind == "constant" else expected_max(spread, group.layout.dp) / spread.mean_s
        leaving = np.where(n > group.per_node, 1 / np.asarray(group.per_node, float), 0.0)
        return Exchange(exposed_s, group.step.total_s * (slowest - 1), 2 * (n - 1) / n * size, leaving)
