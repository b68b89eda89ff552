"""The small models as a problem that a spec can name, and the timing of a simulation."""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import decentral
from speed.small_models import BATCH_SIZE, initial_params, loss, random_data, torch_module


@decentral.register("problem")
def small_model(n: int, model: str = "linear", framework: str = "jax") -> decentral.Problem:
    """Return one of the small models with random data."""
    data = random_data(model, n)
    if framework == "torch":
        return decentral.Problem.from_torch(torch_module(model), data, batch_size=BATCH_SIZE)
    return decentral.Problem.from_loss(
        partial(loss, model), initial_params(model), data, batch_size=BATCH_SIZE
    )


def timed_simulation(tables: dict[str, Any]) -> tuple[float, int]:
    """Return the CPU seconds of a simulation without its stage ``compile``, and its gradients.

    The stages are recorded in wall time, so the stage's share of that is removed.
    """
    start_s, start_wall_s = time.process_time(), time.perf_counter()
    result = decentral.simulate(**tables)
    share = 1 - result.wall_s["compile"] / (time.perf_counter() - start_wall_s)
    return share * (time.process_time() - start_s), int(result.metrics["gradients"][0, -1])


def cold_and_warm(tables: dict[str, Any]) -> tuple[float, float, int, str]:
    """Return the CPU seconds after one simulation, the timing of a repeat, and the executor."""
    executor = decentral.simulate(**tables).info["executor"]
    return time.process_time(), *timed_simulation(tables), executor
