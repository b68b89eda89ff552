"""The account of what the devices of all workers do with their time.

Every share is a fraction of the time of all devices, which are weighted by their peak rates. The
share of arithmetic at the peak rate is therefore the MFU.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from decentral.cluster.cluster import Cluster
    from decentral.workload.step.worker import WorkerStep


@dataclasses.dataclass(frozen=True, eq=False)
class TimeShares:
    """The time that workers spend on their own gradients, at given rates of gradients.

    Attributes:
        step: The cost of the workers' gradients.
        gradients_per_s: The gradients of all workers together.
        of_workers: The share of each worker's time that its gradients take, shape ``(workers,)``.
    """

    step: WorkerStep
    gradients_per_s: float
    of_workers: np.ndarray

    @classmethod
    def at_rates(
        cls, step: WorkerStep, cluster: Cluster, gradients_per_s: dict[int, np.ndarray]
    ) -> TimeShares:
        """Return the mean over seeds, given each seed's rates of the shape ``(workers,)``."""
        rates = np.array(list(gradients_per_s.values()))
        if step.stages > 1:  # One stage counts a gradient, but each computes a part of it.
            rates = np.broadcast_to(rates.mean(axis=1, keepdims=True), rates.shape)
        speeds = [cluster.speed_of(rates.shape[1], seed) for seed in gradients_per_s]
        gradient_s = step.step_s / step.estimate.method.stage_flops_share / np.array(speeds)
        shares = (rates * gradient_s).mean(axis=0)
        # The random times of a finite run can be shorter than their mean.
        shares /= max(np.average(shares, weights=step.peak_flops), 1.0)
        return cls(step, float(rates.sum(axis=1).mean()), shares)

    @property
    def busy(self) -> float:
        """The share of the gradients, including the communication within each worker."""
        return float(np.average(self.of_workers, weights=self.step.peak_flops))

    @property
    def mfu(self) -> float:
        """The share that the required arithmetic would take at the peak rate."""
        return float(self.gradients_per_s * self.step.flops / self.step.peak_flops.sum())

    @property
    def overhead(self) -> float:
        """The share of communication between nodes or workers, of idling and of faults."""
        return max(1 - self.busy + self.by_cause()["between nodes"], 0.0)

    def by_cause(self) -> dict[str, float]:
        """Divide :attr:`busy` into the parts of a step, such as "attention"."""
        weights = self.of_workers * self.step.peak_flops / self.step.peak_flops.sum()
        shares = defaultdict[str, float](float)
        for estimate, weight in zip(self.step.estimates, weights.tolist(), strict=True):
            for part, share in estimate.shares.items():
                shares[part] += weight * share
        # Neither padding nor the slowness of a straggler is required arithmetic.
        shares["ceiling"] += shares["peak"] - self.mfu
        shares["peak"] = self.mfu
        return dict(shares)
