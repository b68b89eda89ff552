"""The same federated training in decentral, FedJAX and pfl.

Each function returns a job, which runs some rounds and returns its CPU seconds. It imports its own
library, because an interpreter may have only one of them.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from functools import partial

import jax
import numpy as np

from speed.measuring import best_times
from speed.small_models import (
    BATCH_SIZE,
    LEARNING_RATE,
    initial_params,
    loss,
    random_data,
    torch_module,
)

CLIENTS = 1000
COHORT = 50
LOCAL_STEPS = 5
"""The steps of a client, which are one pass over its samples."""

Job = Callable[[int], float]


def _decentral(framework: str, n: int, algorithm: dict, model: str) -> Job:
    from speed.small_problems import small_model, timed_simulation

    tables = {
        "problem": small_model(n, model, framework),
        "topology": "complete",
        "algorithm": {"optimizer": LEARNING_RATE, "local_steps": LOCAL_STEPS} | algorithm,
        "record": {"count": 1, "evaluate": False},
        # Both lengths must have the executor that a long run gets.
        "executor": "batched" if framework == "torch" else "auto",
    }

    def run(rounds: int) -> float:
        cpu_s, gradients = timed_simulation(tables | {"stop": {"kind": "rounds", "rounds": rounds}})
        if gradients != rounds * COHORT * LOCAL_STEPS:
            raise SystemExit(f"{rounds} rounds made {gradients} gradients")
        return cpu_s

    return run


def _fedjax(model: str) -> Job:
    jax.tree_map = jax.tree.map  # FedJAX 0.0.17 uses this name, which JAX has removed.
    import fedjax

    shards = enumerate(zip(*random_data(model, CLIENTS), strict=True))
    data = fedjax.InMemoryFederatedData({b"%d" % i: {"x": x, "y": y} for i, (x, y) in shards})
    sampler = fedjax.client_samplers.UniformGetClientSampler(data, COHORT, seed=0)
    method = fedjax.algorithms.fed_avg.federated_averaging(
        jax.jit(jax.grad(lambda params, batch, _: loss(model, params, (batch["x"], batch["y"])))),
        fedjax.optimizers.sgd(LEARNING_RATE),
        fedjax.optimizers.sgd(1.0),
        fedjax.ShuffleRepeatBatchHParams(BATCH_SIZE, num_epochs=None, num_steps=LOCAL_STEPS),
    )

    def run(rounds: int) -> float:
        start_s = time.process_time()
        state = method.init(jax.device_put(initial_params(model)))
        for _ in range(rounds):
            state, _ = method.apply(state, sampler.sample())
        jax.block_until_ready(state.params)
        return time.process_time() - start_s

    return run


def _pfl(model: str) -> Job:
    import torch
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.algorithm import FederatedAveraging, NNAlgorithmParams
    from pfl.data import FederatedDataset
    from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
    from pfl.model.pytorch import PyTorchModel

    module = torch_module(model)
    module.loss = lambda x, labels: torch.nn.functional.cross_entropy(module(x), labels)
    module.metrics = lambda x, labels: {}
    shards = zip(*map(torch.from_numpy, random_data(model, CLIENTS)), strict=True)
    clients = itertools.cycle(np.random.default_rng(0).permutation(CLIENTS))
    data = FederatedDataset.from_slices(dict(enumerate(map(list, shards))), partial(next, clients))

    def run(rounds: int) -> float:
        start_s = time.process_time()
        FederatedAveraging().run(
            NNAlgorithmParams(
                central_num_iterations=rounds,
                evaluation_frequency=rounds,
                train_cohort_size=COHORT,
                val_cohort_size=0,
            ),
            SimulatedBackend(data, None),
            PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0)),
            NNTrainHyperParams(
                local_batch_size=BATCH_SIZE, local_num_epochs=1, local_learning_rate=LEARNING_RATE
            ),
            NNEvalHyperParams(None),
            send_metrics_to_platform=False,
        )
        return time.process_time() - start_s

    return run


FEDAVG = {"kind": "fedavg", "clients": COHORT}
ADAMW = {"kind": "adamw", "learning_rate": 0.001}
JOBS = {
    "FedAvg in JAX": partial(_decentral, "jax", CLIENTS, FEDAVG),
    "FedAvg in PyTorch": partial(_decentral, "torch", CLIENTS, FEDAVG),
    "local SGD": partial(_decentral, "jax", COHORT, {"kind": "local_sgd"}),
    "DiLoCo with AdamW": partial(_decentral, "jax", COHORT, {"kind": "diloco", "optimizer": ADAMW}),
    "FedJAX": _fedjax,
    "pfl": _pfl,
}


def round_s(name: str, model: str, rounds: int, repeats: int) -> float:
    """Return the CPU seconds per round by which a long run exceeds a short one.

    The best of several repeats is used, because the first one compiles.
    """
    job = JOBS[name](model)
    few = max(1, rounds // 10)
    best_s = best_times({count: partial(job, count) for count in (few, rounds)}, repeats)
    return (best_s[rounds] - best_s[few]) / (rounds - few)
