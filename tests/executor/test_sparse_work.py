"""Padding costs no gradients, and neither dense nor changing graphs cost much memory."""

import tracemalloc

import jax
import numpy as np
import pytest

import decentral

pytestmark = pytest.mark.slow


def assert_executors_agree(*arguments, **options):
    batched, sequential = (
        decentral.simulate(*arguments, **options, seeds=2, record={"count": 2}, executor=executor)
        for executor in ("batched", "sequential")
    )
    for ours, theirs in zip(*map(jax.tree.leaves, (batched.final, sequential.final)), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-12)


def test_the_number_of_computed_gradients_does_not_follow_the_exchanges():
    calls = []

    @decentral.pytree
    class Counting(decentral.Gossip):
        def update(self, state, gradient, key):
            jax.debug.callback(lambda: calls.append(None))  # It is called once per wave.
            return super().update(state, gradient, key)

    protocol = decentral.Poisson(exchanges_per_time_unit=30)
    problem = decentral.problem.quadratic(n=4, d=2)
    result = decentral.simulate(problem, "ring", Counting(0.1), protocol, stop=10.0)
    assert 0 < len(calls) <= result.metrics["gradients"][0, -1]


def test_skipping_empty_waves_changes_dadao_only_by_rounding():
    problem = decentral.problem.quadratic(n=12, d=3, heterogeneity=1.0)
    assert_executors_agree(problem, "ring", decentral.DADAO(), stop=20.0)


def test_a_mixing_step_in_several_blocks_equals_the_plain_sum():
    # A block has 32 of the 98 terms of both seeds, so the last block is padded.
    problem = decentral.problem.quadratic(n=7, d=2048, heterogeneity=1.0)
    assert_executors_agree(problem, "complete", decentral.DPSGD(0.1), stop=4.0)


def test_the_memory_of_changing_graphs_does_not_follow_their_switches():
    problem = decentral.problem.quadratic(n=12, d=2)
    protocol = decentral.Poisson(schedule="random_geometric", switch_s=1e-4)
    decentral.simulate(problem, "ring", decentral.Gossip(), protocol, stop=20.0)
    tracemalloc.start()
    try:
        decentral.simulate(problem, "ring", decentral.Gossip(), protocol, stop=20.0)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 30e6  # One number per switch and edge would take 100 MB.
