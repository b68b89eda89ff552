"""Tests of the compute cost of a learned optimizer's step, and of the simulated time that
is charged for it.
"""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import Cluster, problem, topology
from decentral.cluster.compute import Constant, DeviceTime
from decentral.executor.memory import parameters_of
from decentral.optimizer.base import Optimizer
from decentral.optimizer.meta_parameters import initial_meta_parameters
from decentral.protocol import PROTOCOLS, StopAtGradients
from decentral.simulation.environment import environment_of
from decentral.workload.of_problem import product_flops
from decentral.workload.step import optimizers as cost
from tests.helpers.chains import reversible_mlp
from tests.helpers.errors import raises_invalid

LEARNED = Optimizer("learned", meta_parameters="hand_made")
SGD = Optimizer("sgd", learning_rate=0.1)
N = 4


@pytest.fixture(scope="module")
def digits():
    return problem.mlp(n=N, data="digits", hidden=(16,), batch_size=8, partition="shared")


@pytest.fixture(scope="module")
def share(digits):
    """The FLOPs of an optimizer step divided by those of a gradient."""
    return parameters_of(digits) * cost.learned(4).flops / product_flops(digits)


def rounds_of(algorithm, digits, protocol, cluster=None, **options):
    """Return the environment and the trace of seed 0, with 5 gradients per worker."""
    graph = options.pop("graph", None) or topology.named("ring", n=N)
    protocol = PROTOCOLS[protocol](**options)
    environment = environment_of(protocol, graph, algorithm, digits, cluster)
    return environment, protocol.timeline(environment, StopAtGradients(5 * N), 0)


@pytest.mark.slow
def test_flops_of_a_step_are_those_that_xla_counts():
    """For a matrix, the FLOPs agree within 2 %."""
    weights = jnp.ones((64, 48))
    metas = [initial_meta_parameters(jax.random.key(0), hidden) for hidden in (4, 32)]
    for meta in metas:
        optimizer = Optimizer("learned", meta_parameters=meta)
        state = optimizer.transformation().init(weights)
        analysis = jax.jit(optimizer.descend).lower(weights, weights, state).cost_analysis()
        counted = analysis["flops"] + analysis.get("transcendentals", 0.0)
        assert counted == pytest.approx(cost.learned(meta.hidden).flops * weights.size, rel=0.02)


def test_a_step_takes_the_longer_of_its_arithmetic_and_its_bytes():
    adam = cost.OptimizerCost(flops=14, bytes=28)
    assert adam.seconds(1e6, 14e6, 1e12) == pytest.approx(1.0)
    assert adam.seconds(1e6, 1e15, 28e6) == pytest.approx(1.0)
    assert cost.learned(32, fused=True).bytes == 72  # These are 18 values of 4 bytes.
    with raises_invalid("flops_per_s", got=0):
        adam.seconds(1e6, 0, 1.0)
    with raises_invalid("hidden", got=0):
        cost.learned(0)


@pytest.mark.slow
def test_flops_of_a_gradient_are_the_products_of_its_layers(digits):
    batch, sizes = 8, [(64, 16), (16, 10)]
    forward = sum(2 * batch * a * b for a, b in sizes)
    inputs = 2 * batch * 16 * 10  # the first layer's inputs have no gradient
    assert product_flops(digits) == 2 * forward + inputs


@pytest.mark.slow
def test_gradients_take_as_much_longer_as_a_learned_step_has_flops(digits, share):
    cluster = Cluster(compute=Constant(0.5))
    before, plain = rounds_of(decentral.Gossip(SGD), digits, "rendezvous", cluster)
    after, slowed = rounds_of(decentral.Gossip(LEARNED), digits, "rendezvous", cluster)
    assert after.costs.optimizer_share == pytest.approx(share)
    assert before.gradients_per_s / after.gradients_per_s == pytest.approx(1 + share)
    assert slowed.horizon_s / plain.horizon_s == pytest.approx(1 + share, rel=1e-6)
    ideal, _ = rounds_of(decentral.Gossip(LEARNED), digits, "poisson")
    assert ideal.gradients_per_s == 1.0
    assert ideal.costs.optimizer_share == 0.0


@pytest.mark.slow
def test_on_a_known_device_a_step_takes_its_roofline(digits):
    device = DeviceTime("H100-SXM5-80GB", flops=1e9, efficiency=0.5)
    environment, _ = rounds_of(
        decentral.LocalSGD(LEARNED), digits, "rounds", Cluster(compute=device)
    )
    moved_s = parameters_of(digits) * cost.learned(4).bytes / (0.8 * 3.35e12)
    computed_s = parameters_of(digits) * cost.learned(4).flops / (0.5 * 989e12)
    assert moved_s > computed_s
    assert environment.costs.optimizer_share == pytest.approx(moved_s / device.mean_s, rel=0.01)


def ends_of(trace, op):
    return trace.time_s[trace.op == [o.name for o in trace.ops].index(op)]


@pytest.mark.slow
def test_an_outer_step_is_charged_after_the_mean_and_an_inner_one_to_gradients(digits, share):
    algorithm = decentral.DiLoCo(SGD, outer_optimizer=LEARNED, local_steps=2)
    _, outer = rounds_of(algorithm, digits, "rounds")
    np.testing.assert_allclose(ends_of(outer, "average"), np.arange(1, 3) * (2 + share), rtol=1e-6)
    both = dataclasses.replace(algorithm, optimizer=LEARNED)
    _, both = rounds_of(both, digits, "rounds")
    np.testing.assert_allclose(
        ends_of(both, "average"), np.arange(1, 3) * (2 + 3 * share), rtol=1e-6
    )


@pytest.mark.slow
def test_the_global_model_is_stepped_at_the_end_of_an_all_reduce(digits, share):
    _, trace = rounds_of(decentral.SGD(LEARNED), digits, "all_reduce")
    np.testing.assert_allclose(ends_of(trace, "step"), np.arange(1, 6) * (1 + share), rtol=1e-6)
    for algorithm, steps in ((decentral.ACCO, 1), (decentral.WP, 2)):
        environment, trace = rounds_of(algorithm(LEARNED), digits, "overlapped")
        # Each worker updates one shard.
        assert environment.costs.optimizer_s == pytest.approx(steps * share / N)
        assert ends_of(trace, "reduce")[0] == pytest.approx(1 + steps * share / N)
        assert environment.costs.optimizer_share == 0.0


@pytest.mark.slow
def test_a_server_steps_for_one_gradient_at_a_time(digits, share):
    """All gradients arrive at once.

    The k-th is applied after k optimizer steps, and then its worker continues.
    """
    _, trace = rounds_of(decentral.SGD(LEARNED), digits, "server")
    first = ends_of(trace, "push")[:N]
    np.testing.assert_allclose(first, 1 + share * np.arange(1, N + 1), rtol=1e-6)
    np.testing.assert_allclose(ends_of(trace, "pull")[N : 2 * N - 1], first[: N - 1], rtol=1e-9)
    _, batches = rounds_of(decentral.SGD(LEARNED), digits, "server", batch=2)
    np.testing.assert_allclose(ends_of(batches, "step")[:1], [1 + share], rtol=1e-6)


@pytest.mark.slow
def test_stages_of_a_pipeline_take_longer_backward_passes():
    chain = reversible_mlp(n=3, stages=3, batch_size=4)
    graph = topology.named("path", n=3)

    def environment(optimizer, accumulate):
        algorithm = decentral.PETRA(optimizer, accumulate=accumulate)
        pipeline = PROTOCOLS["pipeline"](window=1)  # One batch is in flight at a time.
        return environment_of(pipeline, graph, algorithm, chain)

    plain, each, half = (environment(*given) for given in ((SGD, 1), (LEARNED, 1), (LEARNED, 2)))
    own = parameters_of(chain) * cost.learned(4).flops / product_flops(chain)
    assert each.costs.optimizer_share == pytest.approx(own)
    batch_s = [1 / (one.gradients_per_s * 3) for one in (plain, each, half)]
    # The stages divide the optimizer's time among them, as they do the gradient's second.
    assert batch_s[1] - batch_s[0] == pytest.approx(own)
    assert batch_s[2] - batch_s[0] == pytest.approx(own / 2)


@pytest.mark.slow
def test_a_result_reports_the_charged_time():
    quadratic, ring = problem.quadratic(n=N, d=2, dtype="float32"), topology.named("ring", n=N)

    def charged(algorithm, protocol):
        record = decentral.Record(count=1, evaluate=False)
        result = decentral.simulate(
            quadratic, ring, algorithm, protocol, stop=StopAtGradients(10 * N), record=record
        )
        return result.summary()["optimizer"]["share_of_gradient"]

    share = 2 * cost.learned(4).flops / product_flops(quadratic)
    assert charged(decentral.LocalSGD(LEARNED), decentral.Rounds()) == pytest.approx(share)
    assert charged(decentral.Gossip(LEARNED), decentral.Poisson()) == 0.0
