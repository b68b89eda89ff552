"""Time small PyTorch models in both executors, beside a plain PyTorch loop over the workers.

    python benchmarks/waves.py [--models NAME ...] [--methods NAME ...] [--workers N]

Each figure is the CPU time per gradient on one core, divided by that of the loop. The loop runs
between the parts of a simulation, so that both meet the same load. Compilation does not count.
FedAvg draws 50 of 1,000 clients, or as many as ``--workers`` says.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import os
import statistics
import time

if hasattr(os, "sched_setaffinity"):
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
os.environ["JAX_PLATFORMS"] = "cpu"

import numpy as np
import torch
from on_gpu import plain_torch
from on_gpu.workloads import CLIENTS_PER_SAMPLED_CLIENT, LOCAL_STEPS
from torch import nn

import decentral

RATE, SAMPLES, PARTS, PART_GRADIENTS = 0.02, 40, 6, 500


class Transformer(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(64, width)
        layer = nn.TransformerEncoderLayer(width, 2, 2 * width, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(width, 64)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(16))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.head(self.layers(self.embedding(tokens), self.mask, is_causal=True))


def mlp(*widths: int) -> nn.Module:
    layers = [(nn.Linear(*pair), nn.ReLU()) for pair in itertools.pairwise(widths)]
    return nn.Sequential(*itertools.chain(*layers))[:-1]


def cnn(side: int, width: int = 8) -> nn.Module:
    def block(inputs: int, outputs: int) -> tuple[nn.Module, ...]:
        convolution = nn.Conv2d(inputs, outputs, 3, padding=1)
        return convolution, nn.BatchNorm2d(outputs), nn.ReLU(), nn.MaxPool2d(2)

    head = nn.Flatten(), nn.Dropout(0.25), nn.Linear(2 * width * (side // 4) ** 2, 10)
    return nn.Sequential(*block(1, width), *block(width, 2 * width), *head)


MODELS = {
    # The module, the shape of a sample, and the batch size.
    "mlp": (lambda: mlp(32, 64, 64, 10), (32,), 16),
    "cnn_8": (lambda: cnn(8), (1, 8, 8), 10),
    "transformer": (lambda: Transformer(32), (16,), 4),
    "mlp_784": (lambda: mlp(784, 64, 10), (784,), 10),
    "cnn_28": (lambda: cnn(28), (1, 28, 28), 10),
    # These lie near or beyond the limits of the automatic choice.
    "mlp_784_128": (lambda: mlp(784, 128, 10), (784,), 32),
    "mlp_784_256": (lambda: mlp(784, 256, 10), (784,), 32),
    "cnn_28_wide": (lambda: cnn(28, 16), (1, 28, 28), 32),
    "transformer_wide": (lambda: Transformer(64), (16,), 16),
}


class Worker:
    """A copy of the module with its optimizer."""

    def __init__(self, module: nn.Module, data: tuple, batch_size: int) -> None:
        self.module = copy.deepcopy(module)
        self.tensors = [parameter.data for parameter in self.module.parameters()]
        self.optimizer = torch.optim.SGD(self.module.parameters(), RATE)
        self.inputs, self.labels = map(torch.from_numpy, data)
        self.batch_size = batch_size

    def backward(self) -> None:
        rows = torch.randint(SAMPLES, (self.batch_size,))
        logits = self.module(self.inputs[rows]).flatten(0, -2)
        nn.functional.cross_entropy(logits, self.labels[rows].flatten()).backward()

    def train(self, steps: int = 1, batches: int = 1) -> None:
        for _ in range(steps):
            self.optimizer.zero_grad()
            for _ in range(batches):
                self.backward()
            self.optimizer.step()


def all_reduce(workers: list[Worker], rng: np.random.Generator) -> int:
    """Add up the workers' gradients in one module."""
    workers[0].train(batches=len(workers))
    return len(workers)


METHODS = {
    "dpsgd": plain_torch.dpsgd,
    "gossip": plain_torch.gossip,
    "a2cid2": plain_torch.gossip,
    "fedavg": plain_torch.local_steps,
    "diloco": plain_torch.local_steps,
    "sgd": all_reduce,
}


def problem_and_workers(model: str, n: int, active: int) -> tuple[decentral.Problem, list[Worker]]:
    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    build, shape, batch_size = MODELS[model]
    module = build()
    inputs = rng.standard_normal((n, SAMPLES, *shape), np.float32)
    labels = rng.integers(10, size=(n, SAMPLES))
    if isinstance(module, Transformer):
        inputs = labels = rng.integers(64, size=inputs.shape)
    problem = decentral.Problem.from_torch(module, (inputs, labels), batch_size=batch_size)
    return problem, [Worker(module, (inputs[k], labels[k]), batch_size) for k in range(active)]


def algorithm_of(method: str, active: int) -> dict:
    algorithm = {"kind": method, "optimizer": {"kind": "sgd", "learning_rate": RATE}}
    algorithm |= {"local_steps": LOCAL_STEPS} if method in ("fedavg", "diloco") else {}
    return algorithm | ({"clients": active} if method == "fedavg" else {})


def measure(model: str, method: str, active: int, executor: str) -> tuple[float, float]:
    """Return the milliseconds per gradient of the loop, and our time relative to it."""
    n = active * CLIENTS_PER_SAMPLED_CLIENT if method == "fedavg" else active
    problem, workers = problem_and_workers(model, n, active)
    rng = np.random.default_rng(0)
    stamps = []

    def run_the_loop(evaluation: decentral.Evaluation) -> None:
        began_s, gradients = time.process_time(), 0
        while gradients < PART_GRADIENTS / 4:
            gradients += METHODS[method](workers, rng)
        ended_s = time.process_time()
        done = evaluation.metrics["gradients"][0]
        stamps.append((began_s, ended_s, (ended_s - began_s) / gradients, done))

    decentral.simulate(
        problem,
        "star" if method == "fedavg" else "ring",
        algorithm_of(method, active),
        stop=decentral.StopAtGradients(PARTS * PART_GRADIENTS),
        record=decentral.Record(count=PARTS, workers=0, evaluate=False),
        executor=executor,
        callback=run_the_loop,
        progress=False,
    )
    began_s, ended_s, loop_s, done = np.array(stamps[1:]).T
    ours_s = (began_s[1:] - ended_s[:-1]) / np.diff(done)
    return 1e3 * statistics.median(loop_s), statistics.median(ours_s / loop_s[1:])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS)[:5])
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--executors", nargs="+", default=["sequential", "batched"])
    parser.add_argument("--workers", type=int)
    options = parser.parse_args()
    torch.set_num_threads(1)
    for model, method in itertools.product(options.models, options.methods):
        active = options.workers or (50 if method == "fedavg" else 32)
        timings = {name: measure(model, method, active, name) for name in options.executors}
        cells = [f"{name} {ratio:.2f} of {ms:.2f} ms" for name, (ms, ratio) in timings.items()]
        print(f"{model}, {method}:", ", ".join(cells), flush=True)


if __name__ == "__main__":
    main()
