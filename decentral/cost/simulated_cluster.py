"""A simulated cluster whose compute times, message sizes and prices come from the cost model."""

from __future__ import annotations

import dataclasses
from typing import Any

from decentral.cost.energy import JOULES_PER_KWH, power_w
from decentral.timing.cluster import (
    Cluster,
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class CostModelCluster(Cluster):
    """Machines that train a large model, for which a run's problem stands.

    :func:`decentral.cost.cluster_config.cost_model_cluster`.

    Attributes:
        workers: how many.
        devices: of one.
        parameters: of the large model; messages are as large as they would be with it.
        message_bits: of a number that is not compressed.
        tokens: (or samples) of one gradient.
        mfu: of a worker that never waits.
        hidden: share of a gradient's time that an all-reduce can run beside: ``AllReduce(overlap=)``.
        device_w: power of a device that computes, with its share of the node; None: not known.
        layout: inside a worker, in words.
    """

    workers: int
    devices: int
    parameters: float
    message_bits: int
    tokens: float
    mfu: float
    hidden: float
    device_w: float | None
    layout: str

    def cost(self, seconds: float, gradients: float) -> dict[str, Any]:
        """Tokens, MFU, share of the capacity that is not used, device hours and kWh (None: not known) of a run."""
        device_s = seconds * self.workers * self.devices
        busy = min(gradients / (seconds * self.workers * self.gradient_rate(self.workers)), 1.0)
        return {
            "tokens": gradients * self.tokens,
            "mfu": self.mfu * gradients * self.compute.mean_s / (seconds * self.workers),
            "waiting": 1 - busy,
            "device_hours": device_s / 3600,
            "kwh": None
            if self.device_w is None
            else float(power_w(self.device_w, busy)) * device_s / JOULES_PER_KWH,
        }
