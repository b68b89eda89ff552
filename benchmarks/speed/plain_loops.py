"""Whole runs against the loops that researchers write for synchronous methods and for PyTorch models."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from functools import partial

import jax
import numpy as np

import decentral
from speed.measuring import best_times, check_same_state
from speed.table import Table

SAMPLES = 100
FEATURES = 50
L2 = 0.01
LEARNING_RATE = 0.1


def _cpu_s(function: Callable[[], object]) -> float:
    start_s = time.process_time()
    function()
    return time.process_time() - start_s


def _ratio(ours: Callable[[], object], loop: Callable[[], object]) -> float:
    best_s = best_times({"ours": partial(_cpu_s, ours), "loop": partial(_cpu_s, loop)}, 2)
    return best_s["ours"] / best_s["loop"]


def _extra_loop(features: np.ndarray, labels: np.ndarray, rounds: int, seeds: int) -> np.ndarray:
    """Run EXTRA on a ring with NumPy, record the loss and the consensus 100 times, and return the last models."""
    for _ in range(seeds):
        x = np.zeros((len(features), FEATURES))
        correction = np.zeros_like(x)
        records = []
        for round_index in range(rounds):
            margins = labels * (features @ x[..., None])[..., 0]
            residuals = labels / (1 + np.exp(margins))
            gradients = L2 * x - (residuals[:, None] @ features)[:, 0] / SAMPLES
            mixed = (x + np.roll(x, 1, 0) + np.roll(x, -1, 0)) / 3
            disagreement = (x - mixed) / 2
            x = mixed - LEARNING_RATE * gradients - correction
            correction += disagreement
            if (round_index + 1) % (rounds // 100) == 0:
                loss = np.logaddexp(0, -labels * (features @ x.mean(0))).mean()
                records.append((loss, x.var(0).sum()))
    return x


def synchronous_rounds(table: Table, quick: bool) -> None:
    """Compare EXTRA on logistic regression, with the default metrics, with a NumPy loop."""
    table.section("EXTRA on logistic regression, CPU time of a compiled run / of a NumPy loop")
    rounds = 100 if quick else 1000
    for workers, seeds in [(50, 1)] if quick else [(50, 1), (1000, 1), (50, 10)]:
        generator = np.random.default_rng(0)
        features = generator.normal(size=(workers, SAMPLES, FEATURES))
        labels = generator.choice([-1.0, 1.0], size=(workers, SAMPLES))
        with jax.enable_x64(True):
            problem = decentral.problem.logistic_from_arrays(features, labels, l2=L2)
            stop = decentral.StopAtGradients(workers * rounds)
            ours = partial(
                decentral.simulate, problem, "ring", decentral.EXTRA(LEARNING_RATE), stop=stop, seeds=seeds
            )
            loop = partial(_extra_loop, features, labels, rounds)
            model = np.asarray(ours().model(worker=0))
            check_same_state("EXTRA", model[None, None], loop(1)[:1, None], 1e-8)
            table.add(
                f"{workers:,} workers, {seeds} seeds", _ratio(ours, partial(loop, seeds)), "x", at_most=2.0
            )


def small_pytorch_model(table: Table, quick: bool) -> None:
    """Compare A2CiD2 on a small CNN with a PyTorch loop that has as many gradients and exchanges."""
    import torch
    from torch import nn

    table.section("A2CiD2 on a small PyTorch CNN, CPU time of a compiled run / of a PyTorch loop")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    workers = 16
    images = torch.randn(1024, 1, 8, 8)
    labels = torch.arange(1024) % 10
    stem = [nn.Conv2d(1, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU(), nn.MaxPool2d(2)]
    net = nn.Sequential(*stem, nn.Conv2d(8, 16, 3, padding=1), nn.ReLU(), nn.Flatten(), nn.Linear(256, 10))
    problem = decentral.Problem.from_torch(net, (images, labels), n=workers, batch_size=16)
    cluster = decentral.Cluster(compute=0.1, speed_sigma=0.3, links=decentral.Links(latency_s=0.02))
    options = {"cluster": cluster, "stop": 0.5 if quick else 5.0, "record": decentral.Record(count=1)}
    ours = partial(decentral.simulate, problem, "ring", decentral.A2CiD2(0.05), **options)
    metrics = ours().metrics
    is_gradient = np.repeat([True, False], [int(metrics[name][0, -1]) for name in ("gradients", "exchanges")])

    @torch.no_grad()
    def update(x: list, x_tilde: list, steps: list, sign: int) -> None:
        for value, momentum, step in zip(x, x_tilde, steps, strict=True):
            gap = 0.1 * (value - momentum)
            value -= gap + sign * 0.05 * step
            momentum += gap - sign * 0.05 * step

    def loop() -> None:
        generator = np.random.default_rng(0)
        nets = [copy.deepcopy(net) for _ in range(workers)]
        x = [list(model.parameters()) for model in nets]
        x_tilde = [[value.detach().clone() for value in values] for values in x]
        for computes in generator.permutation(is_gradient):
            worker = generator.integers(workers)
            if computes:
                batch = generator.integers(len(images), size=16)
                loss = nn.functional.cross_entropy(nets[worker](images[batch]), labels[batch])
                steps = list(torch.autograd.grad(loss, x[worker]))
            else:
                peer = (worker + 1) % workers
                steps = [(mine - theirs).detach() for mine, theirs in zip(x[worker], x[peer], strict=True)]
                update(x[peer], x_tilde[peer], steps, -1)
            update(x[worker], x_tilde[worker], steps, 1)

    table.add(f"{workers} workers", _ratio(ours, loop), "x", at_most=2.0)
