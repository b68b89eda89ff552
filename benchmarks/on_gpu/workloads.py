"""The training jobs that all contestants run, on random data."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

CLASSES = 10
SAMPLES = 20_000
LOCAL_STEPS = 5
CLIENTS_PER_SAMPLED_CLIENT = 20


@dataclass(frozen=True)
class Workload:
    """A network and a method.

    Attributes:
        widths: The channels of each block or group of blocks, or the width of a transformer.
        depth: The blocks per group, or the layers of a transformer.
        side: The side of an image, or the length of a sequence.
        gradients: The gradients of one timed section.
        goal: The time per gradient to reach, relative to a plain PyTorch loop.
    """

    title: str
    network: str
    method: str
    workers: int
    batch_size: int
    widths: tuple[int, ...]
    gradients: int
    depth: int = 1
    side: int = 32
    vocabulary_size: int = 50_257
    goal: float | None = None

    @property
    def colors(self) -> int:
        return 3 if self.network == "resnet" else 1

    @property
    def heads(self) -> int:
        return max(1, self.widths[0] // 64)

    @property
    def sampled_clients(self) -> int:
        return max(2, self.workers // CLIENTS_PER_SAMPLED_CLIENT)

    @property
    def optimizer(self) -> dict:
        if self.network == "transformer":
            return {"kind": "adamw", "learning_rate": 1e-4}
        if self.method == "fedavg":
            return {"kind": "sgd", "learning_rate": 0.01}
        return {"kind": "sgd", "learning_rate": 0.01, "momentum": 0.9, "weight_decay": 5e-4}

    def tiny(self) -> Workload:
        """Return a version that a CPU runs in seconds."""
        return replace(
            self,
            workers=4,
            batch_size=2,
            widths=(8, 8)[: len(self.widths)],
            gradients=20,
            depth=1,
            side=8,
            vocabulary_size=300,
        )

    def images(self) -> tuple[np.ndarray, np.ndarray]:
        """Return bytes ``(samples, side, side, colors)`` and their labels."""
        rng = np.random.default_rng(0)
        shape = SAMPLES, self.side, self.side, self.colors
        return rng.integers(256, size=shape, dtype=np.uint8), rng.integers(CLASSES, size=SAMPLES)

    def tokens(self) -> np.ndarray:
        rng = np.random.default_rng(0)
        return rng.integers(self.vocabulary_size, size=4000 * self.side, dtype=np.uint16)


_RESNET_20 = Workload("", "resnet", "", 32, 32, (16, 32, 64), gradients=320, depth=3, goal=0.3)
_RESNET_18 = Workload("", "resnet", "a2cid2", 32, 32, (64, 128, 256, 512), gradients=192, depth=2)
_TRANSFORMER = Workload("", "transformer", "diloco", 4, 8, (), gradients=20, side=1024, goal=1.0)

MODELS = {
    "cnn": Workload(
        "CNN, 50 of 1,000 clients, batch 10, FedAvg",
        "cnn",
        "fedavg",
        workers=1000,
        batch_size=10,
        widths=(16, 32),
        gradients=750,
        side=28,
        goal=0.2,
    ),
    "resnet20_gossip": replace(_RESNET_20, title="ResNet-20, batch 32, gossip", method="gossip"),
    "resnet20_dpsgd": replace(_RESNET_20, title="ResNet-20, batch 32, D-PSGD", method="dpsgd"),
    "resnet18_32": replace(_RESNET_18, title="ResNet-18, batch 32, A2CiD2", goal=0.5),
    "resnet18_128": replace(
        _RESNET_18, title="ResNet-18, batch 128, A2CiD2", batch_size=128, goal=1.0
    ),
    "transformer_20m": replace(
        _TRANSFORMER, title="20M transformer, DiLoCo", batch_size=16, widths=(256,), depth=8
    ),
    "transformer_124m": replace(
        _TRANSFORMER, title="124M transformer, DiLoCo", widths=(768,), depth=12
    ),
}
"""The workloads that are compared with plain loops."""


def _perceptron(side: int, hidden: int, batch_size: int, workers: int, gradients: int) -> Workload:
    title = f"{side**2}-{hidden}-{CLASSES} MLP, batch {batch_size}, {workers:,} workers"
    return Workload(title, "mlp", "a2cid2", workers, batch_size, (hidden,), gradients, side=side)


SMALL_MODELS = {
    "digits_16": _perceptron(8, 32, 8, workers=16, gradients=4000),
    "digits_128": _perceptron(8, 32, 8, workers=128, gradients=8000),
    "digits_1024": _perceptron(8, 32, 8, workers=1024, gradients=16_000),
    "mnist_4": _perceptron(28, 128, 32, workers=4, gradients=1000),
    "mnist_32": _perceptron(28, 128, 32, workers=32, gradients=1000),
}
"""The workloads on either side of the size from which a run uses the GPU by default."""

WORKLOADS = MODELS | SMALL_MODELS
