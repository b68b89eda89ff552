"""The loop over workers that a PyTorch user writes, with the data on the GPU.

It never waits for the GPU, and averages with PyTorch's fused operations on lists of tensors. The
exchanges of A2CiD2 are those of plain gossip, which favors the loop.
"""

from __future__ import annotations

import copy

import numpy as np
import torch

from on_gpu import torch_networks
from on_gpu.turns import Stopwatch
from on_gpu.workloads import LOCAL_STEPS, Workload

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


class Worker:
    """A copy of the model with its optimizer."""

    def __init__(self, workload: Workload, model: torch.nn.Module, data: tuple) -> None:
        self.workload = workload
        self.data = data
        self.model = copy.deepcopy(model)
        self.tensors = [
            tensor for tensor in self.model.state_dict().values() if tensor.is_floating_point()
        ]
        settings = workload.optimizer
        kind = {"sgd": torch.optim.SGD, "adamw": torch.optim.AdamW}[settings.pop("kind")]
        rate = settings.pop("learning_rate")
        self.optimizer = kind(self.model.parameters(), rate, fused=True, **settings)

    def train(self, steps: int = 1) -> None:
        inputs, labels = self.data
        for _ in range(steps):
            rows = torch.randint(len(inputs), (self.workload.batch_size,), device=DEVICE)
            with torch.autocast(DEVICE, torch.bfloat16, self.workload.network == "transformer"):
                logits = self.model(inputs[rows]).flatten(0, -2)
                loss = torch.nn.functional.cross_entropy(logits, labels[rows].flatten())
            loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad()


def gossip(workers: list[Worker], rng: np.random.Generator) -> int:
    """Compute two gradients, and let two neighbors on a ring average."""
    for index in rng.integers(len(workers), size=2):
        workers[index].train()
    index = rng.integers(len(workers))
    first, second = workers[index - 1].tensors, workers[index].tensors
    torch._foreach_lerp_(first, second, 0.5)
    torch._foreach_copy_(second, first)
    return 2


def dpsgd(workers: list[Worker], rng: np.random.Generator) -> int:
    """Let every worker take a step, and average with both its neighbors on a ring."""
    for worker in workers:
        worker.train()
    thirds = [torch._foreach_div(worker.tensors, 3) for worker in workers]
    for index, own in enumerate(thirds):
        tensors = workers[index - 1].tensors
        torch._foreach_copy_(tensors, own)
        torch._foreach_add_(tensors, thirds[index - 1])
        torch._foreach_add_(tensors, thirds[index - 2])
    return len(workers)


def local_steps(workers: list[Worker], rng: np.random.Generator) -> int:
    """Let the other workers train from the first one's model, which then becomes their mean."""
    server, *clients = workers
    total = [torch.zeros_like(tensor) for tensor in server.tensors]
    for client in clients:
        torch._foreach_copy_(client.tensors, server.tensors)
        client.train(LOCAL_STEPS)
        torch._foreach_add_(total, client.tensors, alpha=1 / len(clients))
    torch._foreach_copy_(server.tensors, total)
    return len(clients) * LOCAL_STEPS


def measure(workload: Workload) -> Stopwatch:
    stopwatch = Stopwatch()
    if workload.network == "transformer":
        tokens = torch.from_numpy(workload.tokens().astype(np.int64)).view(-1, workload.side)
        data = tokens, tokens.roll(-1, 1)
    else:
        data = torch_networks.images(workload)
    data = tuple(tensor.to(DEVICE) for tensor in data)
    model = torch_networks.network(workload).to(DEVICE)
    one_round, models = {
        "dpsgd": (dpsgd, workload.workers),
        "diloco": (local_steps, 1 + workload.workers),
        "fedavg": (local_steps, 1 + workload.sampled_clients),
    }.get(workload.method, (gossip, workload.workers))
    workers = [Worker(workload, model, data) for _ in range(models)]
    rng = np.random.default_rng(0)

    def section() -> int:
        gradients = 0
        while gradients < workload.gradients:
            gradients += one_round(workers, rng)
        torch.get_device_module(DEVICE).synchronize()
        return gradients

    stopwatch.run(section)
    return stopwatch
