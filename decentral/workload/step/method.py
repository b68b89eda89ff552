"""The ways in which a training method changes the time and the memory of a worker's step."""

from __future__ import annotations

import dataclasses

from decentral.cluster.communicator import Communicator
from decentral.workload.models import ProjectionSize
from decentral.workload.step.optimizers import OptimizerCost

OPTIMIZER_BYTES = 12
"""The optimizer's bytes per parameter: Adam's two moments and a master copy, all in float32."""


@dataclasses.dataclass(frozen=True)
class GradientAllReduce:
    """An all-reduce of gradients between workers.

    Attributes:
        workers: The workers and the links between them.
        size_bytes: The size of a gradient.
        schedule_s: The duration of the fastest ring or tree, or infinity if only NCCL applies.
        follows_nccl: Whether NCCL's closed form replaces that duration if it is faster.
        jitter_factor: The factor by which the links' jitter lengthens that closed form.
        gradients: The number of gradients of a worker that share one all-reduce.
        overlap: The share of a gradient's time that can hide it, or None for that of the
            last backward pass.
    """

    workers: Communicator
    size_bytes: float
    schedule_s: float
    follows_nccl: bool
    jitter_factor: float = 1.0
    gradients: int = 1
    overlap: float | None = None


@dataclasses.dataclass(frozen=True)
class MethodCosts:
    """What a training method needs from a worker. The defaults describe backpropagation with Adam.

    Attributes:
        state_bytes: The algorithm's own state per trainable parameter, such as an outer momentum.
        state_uses: The times per gradient that this state is needed, such as 1 / local steps. If it
            is below 1, the search for a layout also tries to offload the state.
        all_reduce: The all-reduce with other workers for which a gradient waits, or None. It
            affects only the search for a layout.
        buffer_bytes: The bytes per trainable parameter of messages that must be on the devices
            during a gradient.
        queued_bytes: The bytes per trainable parameter of further messages in flight. Those that
            do not fit on the devices wait in host memory.
        sent_bytes: The bytes per trainable parameter that a worker sends for each gradient.
        moved_bytes: The bytes per trainable parameter and gradient that averaging and the own
            state read and write.
        state_shards: The number of workers that divide the state and the optimizer
            among them (ZeRO-1).
        optimizer_bytes: The optimizer's bytes per trainable parameter, including a float32 master
            copy. That copy is not counted for training in float32.
        message_bits: The bits per value of the all-reduce between the workers of a layout.
        optimizer: The cost of a learned optimizer's step, or None for Adam.
        optimizer_steps: The steps of that learned optimizer per gradient.
        gradient_share: The work of a gradient relative to backpropagation.
        uses_feedback: Whether feedback alignment replaces backpropagation.
        projection: The random projection that the worker's own devices compute, or None.
        stage_flops_share: The largest share of the model's FLOPs on a worker that is
            a pipeline stage.
        stage_parameters_share: The largest share of the model's parameters on such a worker.
        stashed_batches: The number of batches whose activations a stage stores, or 0
            outside a pipeline.
        is_reversible: Whether activations are reconstructed instead of stored, as in PETRA.
    """

    state_bytes: float = 0.0
    state_uses: float = 1.0
    all_reduce: GradientAllReduce | None = None
    buffer_bytes: float = 0.0
    queued_bytes: float = 0.0
    sent_bytes: float = 0.0
    state_shards: int = 1
    optimizer_bytes: float = OPTIMIZER_BYTES
    message_bits: float = 16
    optimizer: OptimizerCost | None = None
    optimizer_steps: float = 1.0
    gradient_share: float = 1.0
    projection: ProjectionSize | None = None
    stage_flops_share: float = 1.0
    stage_parameters_share: float = 1.0
    stashed_batches: int = 0
    is_reversible: bool = False
    moved_bytes: float = 0.0
    uses_feedback: bool = False


BACKPROPAGATION = MethodCosts()
