"""Compare the CPU time of an MLP that is given through ``from_loss`` with that of the
built-in ``mlp``.

Each measurement needs a new process, because the first run includes compilation::

    python benchmarks/evaluation.py built-in --workers 16
    python benchmarks/evaluation.py from_loss --workers 16

To compare with an earlier commit, put its checkout on ``PYTHONPATH``.
"""

from __future__ import annotations

import argparse
import time

import jax
import numpy as np
import optax
from sklearn.datasets import load_digits

import decentral

WORKERS = 16
BATCH_SIZE = 32
VALIDATION_SAMPLES = 360


def from_loss(**options: bool) -> decentral.Problem:
    """Return a 64-32-10 MLP on the digits, written as a user would write it."""
    x, y = load_digits(return_X_y=True)
    x = (x / 16).astype(np.float32)
    generator = np.random.default_rng(0)
    params = [
        (generator.normal(0, 0.1, shape).astype(np.float32), np.zeros(shape[1], np.float32))
        for shape in ((64, 32), (32, 10))
    ]

    def evaluate(params, state, batch):
        (w1, b1), (w2, b2) = params
        logits = jax.nn.relu(batch[0] @ w1 + b1) @ w2 + b2
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch[1])
        return {"loss": losses.mean(), "accuracy": (logits.argmax(-1) == batch[1]).mean()}

    return decentral.Problem.from_loss(
        lambda params, batch: evaluate(params, None, batch)["loss"],
        params,
        (x[VALIDATION_SAMPLES:], y[VALIDATION_SAMPLES:]),
        n=WORKERS,
        batch_size=BATCH_SIZE,
        evaluate=evaluate,
        validation=(x[:VALIDATION_SAMPLES], y[:VALIDATION_SAMPLES]),
        **options,
    )


def main() -> None:
    """Print the CPU time of the first run, including the construction of the problem,
    and of a later run.
    """
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("problem", choices=["built-in", "from_loss"])
    parser.add_argument("--workers", type=int, default=0, help="the number of workers to evaluate")
    parser.add_argument(
        "--exact-loss", action="store_true", help="record the same metrics as the built-in problem"
    )
    parser.add_argument(
        "--evaluate-training", action="store_true", help="evaluate the workers on training data too"
    )
    arguments = parser.parse_args()
    options = {
        name: True for name in ("exact_loss", "evaluate_training") if getattr(arguments, name)
    }
    jax.config.update("jax_enable_compilation_cache", False)
    ring = decentral.topology.named("ring", n=WORKERS)
    algorithm = decentral.Gossip({"kind": "sgd", "learning_rate": 0.05})
    record = decentral.Record(count=30, workers=arguments.workers)
    simulate = decentral.simulate

    times_s = [time.process_time()]
    is_built_in = arguments.problem == "built-in"
    problem = (
        decentral.problem.mlp(WORKERS, batch_size=BATCH_SIZE)
        if is_built_in
        else from_loss(**options)
    )
    for _ in range(4):
        simulate(problem, ring, algorithm, stop=300.0, record=record)
        times_s.append(time.process_time())
    first_s, *later_s = np.diff(times_s)
    print(
        f"{arguments.problem}: first run {first_s:.2f} s, later runs "
        f"{np.median(later_s):.3f} s of CPU time"
    )


if __name__ == "__main__":
    main()
