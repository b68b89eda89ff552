"""Time the ingredients of a PyTorch recipe, beside a plain PyTorch loop with the same ones.

    python benchmarks/recipes.py

Four workers train with DiLoCo. Each figure is the best of three whole runs, divided by the number
of gradients. It includes the setup of a run, but not the compilation of its first repetition.
"""

from __future__ import annotations

import copy
import time

import torch
from torch import nn, optim
from torch.utils import data

import decentral

WORKERS, LOCAL_STEPS, BATCH_SIZE = 4, 10, 32
STEPS = {"MLP": 500, "CNN": 50}
INGREDIENTS = ("tensors", "augmented images", "scheduler", "own optimizer")


class Augmented(data.TensorDataset):
    """Images with a random crop and flip."""

    def __getitem__(self, index):
        image, label = super().__getitem__(index)
        top, left, is_flipped = torch.randint(4, (3,)).tolist()
        image = nn.functional.pad(image, (2, 2, 2, 2))[:, top : top + 28, left : left + 28]
        return image.flip(-1) if is_flipped % 2 else image, label


class OwnAdamW(optim.AdamW):
    """A subclass, which has no translation."""


def network(name):
    if name == "MLP":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    first = nn.Conv2d(1, 32, 5), nn.ReLU(), nn.MaxPool2d(2)
    second = nn.Conv2d(32, 64, 5), nn.ReLU(), nn.MaxPool2d(2)
    head = nn.Flatten(), nn.Linear(1024, 512), nn.ReLU(), nn.Linear(512, 10)
    return nn.Sequential(*first, *second, *head)


def recipe(module, ingredient, steps):
    optimizer = (OwnAdamW if ingredient == "own optimizer" else optim.AdamW)(module.parameters())
    is_scheduled = ingredient == "scheduler"
    return optimizer, is_scheduled and optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)


def simulated(module, loader, ingredient, steps):
    optimizer, scheduler = recipe(module, ingredient, steps)
    schedule = {"schedule": {"kind": scheduler, "every": 1}} if scheduler else {}
    algorithm = decentral.DiLoCo(
        decentral.Optimizer(optimizer, **schedule), local_steps=LOCAL_STEPS
    )
    problem = decentral.Problem.from_torch(module, loader, n=WORKERS)
    stop = decentral.StopAtGradients(WORKERS * steps)
    record = decentral.Record(count=1, evaluate=False)
    decentral.simulate(problem, "complete", algorithm, stop=stop, record=record, progress=False)


def plain(module, loader, ingredient, steps):
    anchor, *workers = (copy.deepcopy(module) for _ in range(WORKERS + 1))
    outer = optim.SGD(anchor.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    recipes = [recipe(worker, ingredient, steps) for worker in workers]
    batches = (batch for _ in range(steps) for batch in loader)
    for _ in range(steps // LOCAL_STEPS):
        for worker, (optimizer, scheduler) in zip(workers, recipes, strict=True):
            worker.load_state_dict(anchor.state_dict())
            for _ in range(LOCAL_STEPS):
                images, labels = next(batches)
                optimizer.zero_grad()
                nn.functional.cross_entropy(worker(images), labels).backward()
                optimizer.step()
                if scheduler:
                    scheduler.step()
        for start, *ends in zip(*(each.parameters() for each in (anchor, *workers)), strict=True):
            start.grad = (start - sum(ends) / WORKERS).detach()
        outer.step()


def gradient_ms(train, name, ingredient):
    torch.manual_seed(0)
    cls = Augmented if ingredient == "augmented images" else data.TensorDataset
    samples = cls(torch.randn(4096, 1, 28, 28), torch.randint(10, (4096,)))
    loader = data.DataLoader(samples, BATCH_SIZE, shuffle=True)
    start_s = time.perf_counter()
    train(network(name), loader, ingredient, STEPS[name])
    return 1e3 * (time.perf_counter() - start_s) / (WORKERS * STEPS[name])


def main():
    print("| model | ingredient | decentral (ms) | PyTorch loop (ms) |\n|---|---|---:|---:|")
    for name in STEPS:
        for ingredient in INGREDIENTS:
            rounds = [
                [gradient_ms(f, name, ingredient) for f in (simulated, plain)] for _ in range(3)
            ]
            ours, theirs = map(min, zip(*rounds, strict=True))
            print(f"| {name} | {ingredient} | {ours:.2f} | {theirs:.2f} |", flush=True)


if __name__ == "__main__":
    main()
