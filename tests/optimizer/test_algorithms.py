"""Tests of the learned optimizer in decentralized algorithms, with a single global model, and in pipelines."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import Record, problem, topology
from decentral.optimizer.base import Optimizer
from decentral.protocol import PROTOCOLS, StopAtGradients
from decentral.trace.merging import merge
from tests.helpers.chains import reversible_mlp
from tests.helpers.errors import raises_invalid
from tests.helpers.example_traces import rounds_of_counts

N, STEPS, BATCH, SEEDS = 4, 200, 16, 3
LEARNED = Optimizer("learned", meta_parameters="hand_made", step_multiplier=0.1, parametrization="mup")


@pytest.mark.slow
def test_averages_of_a_learned_optimizer_mix_and_its_count_stays():
    gossip = decentral.Gossip(Optimizer("learned", meta_parameters="hand_made"), accumulators="average")
    params = {"weight": jnp.ones((2, 3)), "scale": jnp.ones(())}
    ours = gossip.init(params, None)
    theirs = jax.tree.map(lambda leaf: leaf + 1, ours)
    (message, _), (mine, _) = gossip.message(theirs, None, None), gossip.message(ours, None, None)
    # A message has the model, 3 averages of the gradient, 1 of its square, and 3 row and column averages. A scalar has 3 more
    # averages of its square instead of the last.
    assert sum(leaf.size for leaf in jax.tree.leaves(message)) == 7 * (1 + 3 + 1) + 3 * (2 + 3) + 3
    after = gossip.receive(ours, message, mine, 1.0)
    assert after.optimizer.count == 0
    for half in jax.tree.leaves(after.optimizer[1:]):
        np.testing.assert_array_equal(half, 0.5)
    assert after.x["scale"] == 1.5


def test_a_model_without_roles_has_no_learned_optimizer_in_mup():
    digits, ring = (
        problem.mlp(n=N, data="digits", hidden=(4,), partition="shared"),
        topology.named("ring", n=N),
    )
    outer = decentral.DiLoCo({"kind": "sgd", "learning_rate": 0.1}, outer_optimizer=LEARNED)
    for algorithm, protocol in ((decentral.Gossip(LEARNED), None), (outer, decentral.Rounds())):
        with raises_invalid("optimizer.parametrization", "'standard'", "mlp_digits", got="mup"):
            decentral.simulate(digits, ring, algorithm, protocol, stop=1.0)


def teacher(batch_size=BATCH):
    return problem.mlp(
        n=N, data="teacher", hidden=(32, 32), batch_size=batch_size, partition="shared", parametrization="mup"
    )


@pytest.mark.long
@pytest.mark.slow
def test_a_distributed_learned_optimizer_matches_a_single_model_at_equal_samples():
    """The loss is at most 0.1 above that of a single global model, with equally many samples and updates (claim U9)."""
    record, samples = Record(count=2), N * BATCH * STEPS

    def mean(result):
        assert (result.metrics["samples"][:, -1] == samples).all()
        return result.metrics["loss"][:, -1].mean()

    def loss_of(algorithm, protocol, **arguments):
        return mean(
            decentral.simulate(
                teacher(),
                topology.named("ring", n=N),
                algorithm,
                PROTOCOLS[protocol](**arguments),
                record=record,
                stop=StopAtGradients(N * STEPS),
                seeds=SEEDS,
            )
        )

    alone = loss_of(decentral.SGD(LEARNED), "all_reduce")
    assert alone < 1.0  # The initial loss is ln 8 = 2.08.
    found = {
        "gossip": loss_of(decentral.Gossip(LEARNED, accumulators="average"), "rendezvous"),
        "local": loss_of(decentral.LocalSGD(LEARNED, local_steps=5), "rounds"),
    }
    halves = [rounds_of_counts(np.ones((2 * STEPS, N), int), seed=seed) for seed in range(SEEDS)]
    acco = decentral.replay(merge(halves), teacher(BATCH // 2), decentral.ACCO(LEARNED), record=record)
    found["acco"] = mean(acco)  # An update uses two half batches.
    assert all(loss < alone + 0.1 for loss in found.values()), (alone, found)


@pytest.mark.slow
def test_stages_of_a_pipeline_have_learned_optimizers_of_their_own():
    """PETRA's stale gradients are compared with backpropagation (one batch at a time), in the standard parametrization."""
    model = reversible_mlp(n=3, stages=3, batch_size=64, data="teacher")
    petra = decentral.PETRA(Optimizer("learned", meta_parameters="hand_made", step_multiplier=0.003))

    def losses(window):
        pipeline = decentral.Pipeline(window=window)
        path, stop = topology.named("path", n=3), StopAtGradients(STEPS)
        result = decentral.simulate(model, path, petra, pipeline, stop=stop, record=Record(count=2), seeds=2)
        return result.metrics["loss"].mean(0)

    late, exact = losses(None), losses(1)
    assert exact[-1] < 0.8
    assert late[-1] < exact[-1] + 0.1
