"""The recipe for a metric in CONTRIBUTING.md works in both executors."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral.executor import evaluation
from decentral.executor.sequential import measurement


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_a_metric_can_read_the_average_model(executor, monkeypatch):
    built_in = evaluation.distance_metrics

    def with_norm(stored, flowed, *others):
        squared_norm = sum(jnp.sum(leaf**2) for leaf in jax.tree.leaves(flowed.mean))
        return built_in(stored, flowed, *others) | {"squared_norm": squared_norm}

    for module in (evaluation, measurement):
        monkeypatch.setattr(module, "distance_metrics", with_norm)
    problem = decentral.problem.quadratic(n=4, d=3)
    result = decentral.simulate(problem, "ring", decentral.Gossip(0.1), stop=5.0, executor=executor)
    assert result.metrics["squared_norm"][0, -1] == pytest.approx(np.sum(result.model() ** 2))
