"""The training job from which a cluster derives its compute times and message sizes."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Any

from decentral.cluster.hardware import Hardware
from decentral.errors import Conflict, InvalidInput

TOKENS_PER_DEVICE = 16384
"""The default number of tokens that one device contributes to a gradient."""
SAMPLES_PER_DEVICE = 32
"""The default samples per device in a gradient of a model without tokens."""
BATCH_ROUNDING = 0.05
"""The largest share by which a global batch is rounded, so that all gradients have one size."""


@dataclasses.dataclass(frozen=True)
class Failures:
    """Device failures after which the whole job restarts from a checkpoint.

    Attributes:
        device_mtbf_s: The mean time between failures of one device.
        restart_s: The time from a failure until useful work resumes.
        storage_bytes_per_s: The rate at which the storage accepts checkpoints from
            all nodes together.
        node_write_bytes_per_s: The rate at which one node writes a checkpoint.
    """

    device_mtbf_s: float
    restart_s: float = 600.0
    storage_bytes_per_s: float = math.inf
    node_write_bytes_per_s: float = math.inf


@dataclasses.dataclass(frozen=True)
class MeasuredStep:
    """A measured training step, which calibrates the cost model to the user's code.

    Attributes:
        hardware: One of the devices, and the network between them.
        model: The model, or None for the one that is priced.
        settings: Pairs of ``step_s`` or a field of :class:`~decentral.cost.Layout`, and its value.
            Later ones take precedence.
        message_bits: The cluster's ``message_bits`` during the measurement.
    """

    hardware: Hardware
    model: Any
    settings: tuple[tuple[str, Any], ...]
    message_bits: float | None = None


@dataclasses.dataclass(frozen=True)
class Job:
    """The model that a cluster trains, and how it is trained.

    Attributes:
        model: The model whose times and sizes are simulated, or None for the run's own problem.
        batch: The sequences or samples in one gradient of one worker.
        global_batch: The sequences or samples in one update of all workers together,
            instead of ``batch``.
        parallelism: Pairs of a field of :class:`~decentral.cost.Layout` and its value. The other
            fields are searched for each algorithm.
        calibration: Pairs that describe a measured step of this model: ``step_s``, and the
            fields of its layout.
        measured_step: The same step, with the hardware and the model on which it was measured.
        message_bits: The bits of an uncompressed value in a message. With ``model``, the default is
            :attr:`value_bits`, and otherwise the precision of the problem.
        optimizer_bytes: The optimizer's memory per trainable parameter, or None to derive it
            from the optimizer.
        tokens: The tokens or samples of the whole training, for which
            ``decentral cost`` gives totals.
        failures: The failures that restart the job, or None.
        has_stragglers: Whether each replica within a worker draws its own compute time.
        notes: Remarks on the source of the model's dimensions.

    Raises:
        InvalidInput: Both ``batch`` and ``global_batch`` are given.
    """

    model: Any = None
    batch: int | None = None
    global_batch: int | None = None
    parallelism: tuple[tuple[str, float | str], ...] = ()
    calibration: tuple[tuple[str, Any], ...] = ()
    measured_step: MeasuredStep | None = None
    message_bits: float | None = None
    optimizer_bytes: float | None = None
    tokens: float | None = None
    failures: Failures | None = None
    has_stragglers: bool = False
    notes: tuple[str, ...] = dataclasses.field(default=(), compare=False)

    def __post_init__(self) -> None:
        if self.batch and self.global_batch:
            raise Conflict(
                "cluster.batch", "Both batch and global_batch are set. Remove one of them."
            )

    @property
    def value_bits(self) -> int:
        """The bits of a parameter or an activation, which are 32 in float32 and else 16."""
        return 32 if dict(self.parallelism).get("precision") in ("fp32", "tf32") else 16

    @property
    def sets_sizes(self) -> bool:
        """Whether the job determines the bytes of messages, at least once a model is known."""
        has_precision = "precision" in dict(self.parallelism)
        return bool(self.model or self.message_bits or self.optimizer_bytes or has_precision)

    def gradient_batch(self, hardware: Sequence[Hardware], gradients_per_update: int) -> int:
        """Return the sequences or samples in one gradient, which all workers have in common.

        By default, the batch is proportional to the mean number of devices of a worker. For
        example, sites of 8 and 24 GPUs have the batch of two sites of 16.

        Args:
            hardware: The devices of each worker.
            gradients_per_update: The number of gradients among which ``global_batch`` is divided.

        Raises:
            InvalidInput: Dividing ``global_batch`` evenly would change it by more than 5%.
        """
        if self.global_batch is not None:
            batch = round(self.global_batch / gradients_per_update)
            if abs(batch * gradients_per_update / self.global_batch - 1) > BATCH_ROUNDING:
                allowed = (
                    f"a multiple of {gradients_per_update}, the gradients of all workers per update"
                )
                raise InvalidInput("cluster.global_batch", self.global_batch, allowed)
            return batch
        sequence = self.model and self.model.tokens_per_sample
        per_device = math.ceil(TOKENS_PER_DEVICE / sequence) if sequence else SAMPLES_PER_DEVICE
        return self.batch or per_device * sum(worker.devices for worker in hardware) // len(
            hardware
        )
