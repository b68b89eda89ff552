"""Host time per gradient for a model with GPT-2's 148 tensors.

On a GPU, the host often sets the pace.

    python benchmarks/host_overhead.py          both frameworks, about 3 minutes
    python benchmarks/host_overhead.py jax
        148 tensors against the same parameters in one flat array
    python benchmarks/host_overhead.py torch    Hugging Face's GPT-2 against a plain PyTorch loop

The width is negligible, so that the arithmetic takes almost no time. The time per gradient is the
difference in the process's CPU time between a long and a short run. The exit code is 1 if a ratio
exceeds its limit.
"""

from __future__ import annotations

import argparse
import statistics
import time
import warnings
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

import decentral

WORKERS = 4
WIDTH = 8
TOKENS = np.random.default_rng(0).integers(0, 16, (64, 8))
ADAMW = {"kind": "adamw", "learning_rate": 1e-3}
METHODS = {
    "DiLoCo": (decentral.DiLoCo(ADAMW, local_steps=20), decentral.Rounds()),
    "A2CiD2": (decentral.A2CiD2(ADAMW), decentral.Poisson()),
}
JAX_LIMIT = 1.5
TORCH_LIMITS = {"DiLoCo": 1.2, "A2CiD2": 1.3}
SHORT_RUN_GRADIENTS = 80

Run = Callable[[int], None]
"""A function that trains for a given number of gradients."""


def simulate(problem: decentral.Problem, method: str, gradients: int) -> None:
    decentral.simulate(
        problem,
        decentral.topology.named("ring", n=WORKERS),
        *METHODS[method],
        cluster=decentral.Cluster(speed_sigma=0.2, links=decentral.Links(latency_s=0.1)),
        stop=decentral.StopAtGradients(gradients),
        record=decentral.Record(count=1, evaluate=False),
        executor="sequential",
    )


def cpu_time_s(run: Run, gradients: int) -> float:
    start_s = time.process_time()
    run(gradients)
    return time.process_time() - start_s


def times_per_gradient_s(runs: list[Run], gradients: int, repeats: int) -> list[float]:
    """Return the median time of each run.

    The runs take turns, so that a changing load affects all alike.
    """
    for run in runs:
        run(SHORT_RUN_GRADIENTS)
    samples: list[list[float]] = [[] for _ in runs]
    for _ in range(repeats):
        for run, times_s in zip(runs, samples, strict=True):
            short_s = cpu_time_s(run, SHORT_RUN_GRADIENTS)
            long_s = cpu_time_s(run, SHORT_RUN_GRADIENTS + gradients)
            times_s.append((long_s - short_s) / gradients)
    return [statistics.median(times_s) for times_s in samples]


def report(name: str, time_s: float, baseline_s: float, limit: float) -> bool:
    ratio = time_s / baseline_s
    print(
        f"{name}: {time_s * 1e3:.2f} ms / {baseline_s * 1e3:.2f} ms = {ratio:.2f} "
        f"(at most {limit})",
        flush=True,
    )
    return ratio <= limit


def gpt2_shapes() -> list[tuple[int, ...]]:
    norm = [(WIDTH,), (WIDTH,)]
    attention = [(WIDTH, 3 * WIDTH), (3 * WIDTH,), (WIDTH, WIDTH), (WIDTH,)]
    feedforward = [(WIDTH, 4 * WIDTH), (4 * WIDTH,), (4 * WIDTH, WIDTH), (WIDTH,)]
    return [(16, WIDTH), (8, WIDTH), *(norm + attention + norm + feedforward) * 12, *norm]


def jax_problem(shapes: list[tuple[int, ...]]) -> decentral.Problem:
    def loss(params, batch):
        return sum(((tensor - batch["x"].mean()) ** 2).sum() for tensor in jax.tree.leaves(params))

    params = {f"tensor_{index}": jnp.ones(shape) for index, shape in enumerate(shapes)}
    return decentral.Problem.from_loss(loss, params, {"x": TOKENS}, n=WORKERS, batch_size=1)


def measure_jax(repeats: int) -> list[bool]:
    size = sum(int(np.prod(shape)) for shape in gpt2_shapes())
    problems = [jax_problem(gpt2_shapes()), jax_problem([(size,)])]
    verdicts = []
    for method in METHODS:
        runs: list[Run] = [partial(simulate, problem, method) for problem in problems]
        tensors_s, flat_s = times_per_gradient_s(runs, 1600, repeats)
        verdicts.append(
            report(f"JAX, {method}, 148 tensors / one array", tensors_s, flat_s, JAX_LIMIT)
        )
    return verdicts


def measure_torch(repeats: int) -> list[bool]:
    import torch
    import transformers

    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    config = transformers.GPT2Config(vocab_size=16, n_positions=8, n_embd=WIDTH, n_head=2)
    module = transformers.GPT2LMHeadModel(config)
    problem = decentral.Problem.from_torch(
        module, {"input_ids": TOKENS, "labels": TOKENS}, n=WORKERS, batch_size=2
    )
    optimizer = torch.optim.AdamW(module.parameters(), foreach=True)
    batch = torch.tensor(TOKENS[:2])

    def plain_loop(gradients: int) -> None:
        for _ in range(gradients):
            module(input_ids=batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    runs = [plain_loop, *(partial(simulate, problem, method) for method in METHODS)]
    plain_s, *times_s = times_per_gradient_s(runs, 320, repeats)
    return [
        report(f"PyTorch, {method} / plain loop", time_s, plain_s, TORCH_LIMITS[method])
        for method, time_s in zip(METHODS, times_s, strict=True)
    ]


def main() -> None:
    measurements = {"jax": measure_jax, "torch": measure_torch}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("framework", nargs="?", choices=measurements)
    parser.add_argument(
        "--repeats", type=int, default=3, help="number of measurements of each time"
    )
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    verdicts = []
    for framework in [options.framework] if options.framework else measurements:
        verdicts += measurements[framework](options.repeats)
    raise SystemExit(not all(verdicts))


if __name__ == "__main__":
    main()
