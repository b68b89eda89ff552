"""Tests of PETRA and its variants: replays of the authors' code, exact cases, gossip between
pipelines and invalid input.
"""

import dataclasses
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import PETRA, Pipeline, Record, problem, replay, simulate, topology
from decentral.algorithm.petra import VARIANTS
from decentral.problem import pipelined
from decentral.protocol import StopAtGradients, StopAtTime
from decentral.simulation.environment import environment_of
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from tests.helpers.chains import model, reversible_mlp
from tests.helpers.engine_stages import ENGINE, NAMES, engine_problem, layout, pack
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import DATA
from tests.helpers.pipelines import rows as rows_of

RECORDED = dict(np.load(ENGINE))
TICKS = 40
LOCK_STEP = Pipeline(forward=1, backward=1, reconstruct=0, turn=1, streams=2)
ONE_BY_ONE = Pipeline(schedule="backprop")
NESTEROV = {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.9, "nesterov": True}
ENGINE_MODES = {
    "petra": "petra",
    "delayed": "delayed_full",
    "dsp": "dsp",
    "stored_weights": "stash_param_only",
    "approximate_input": "approx_input",
}
SGD = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.9}


@pytest.fixture(scope="module", autouse=True)
def float64():
    with jax.enable_x64(True):
        yield


def timeline(task, protocol, stop, *, algorithm=None, graph=None, seed=0, cluster=None):
    algorithm = PETRA(optimizer=SGD) if algorithm is None else algorithm
    graph = topology.named("path", n=task.n_workers) if graph is None else graph
    return protocol.timeline(environment_of(protocol, graph, algorithm, task, cluster), stop, seed)


def parameters(result):
    return np.stack([pack(model(engine_problem(), state), RECORDED) for state in result.states])


def every_tick(protocol, algorithm):
    task = engine_problem()
    trace = timeline(task, protocol, StopAtTime(float(TICKS)), algorithm=algorithm)
    record = Record(times_s=tuple(map(float, range(TICKS + 1))), states=True, evaluate=False)
    return replay(trace, task, algorithm, record=record)


@pytest.mark.slow
@pytest.mark.sample("petra-1")
@pytest.mark.parametrize(
    ("variant", "accumulate"),
    list(itertools.product(ENGINE_MODES, (1, 2))),
)
def test_the_authors_engine_replayed(variant, accumulate):
    """The default protocol has unequal durations.

    After pass b, stage j is as in the authors' tick b + 2 (J - 1) - j.
    """
    task = engine_problem()
    algorithm = PETRA(optimizer=NESTEROV, accumulate=accumulate, variant=variant)
    cluster = decentral.Cluster(speeds=(1.0, 0.4, 2.3), links=decentral.Links(latency_s=0.7))
    trace = timeline(
        task,
        algorithm.default_protocol(6),
        StopAtGradients(TICKS - 10),
        algorithm=algorithm,
        cluster=cluster,
    )
    events = rows_of(trace, "backward", "turn")
    record = Record(events=(0, *(1 + events).tolist()), states=True, evaluate=False)
    actual = parameters(replay(trace, task, algorithm, record=record))[1:]
    expected = RECORDED[f"{ENGINE_MODES[variant]}_k{accumulate}_params"]
    stage_of_entry = np.concatenate(
        [np.full(np.prod(shape), NAMES.index(name)) for name, _, shape in layout(RECORDED)]
    )
    for stage in range(len(NAMES)):
        after_passes = actual[np.flatnonzero(trace.operands[events, 0] == stage)]
        ticks = 1 + np.arange(len(after_passes)) + 2 * (len(NAMES) - 1) - stage
        assert len(ticks) > 20
        is_own = stage_of_entry == stage
        np.testing.assert_allclose(
            after_passes[:, is_own], expected[ticks][:, is_own], rtol=0, atol=1e-12
        )


@pytest.mark.slow
@pytest.mark.parametrize(("variant", "accumulate"), [("petra", 1), ("delayed", 2)])
def test_one_batch_at_a_time_is_the_authors_backpropagation(variant, accumulate):
    """No gradient is stale in this case, whichever values the variant stores."""
    task = engine_problem()
    algorithm = PETRA(optimizer=NESTEROV, accumulate=accumulate, variant=variant)
    trace = timeline(task, ONE_BY_ONE, StopAtGradients(TICKS), algorithm=algorithm)
    # A batch is done when it has come back to the first stage.
    first = [op.name for op in trace.ops].index("backward:stage0")
    done = 1 + np.flatnonzero(trace.op == first)
    record = Record(events=(0, *done.tolist()), states=True, evaluate=False)
    found = parameters(replay(trace, task, algorithm, record=record))
    expected = RECORDED[f"sync_k{accumulate}_params"][: len(found)]
    assert len(found) >= TICKS
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12)


@pytest.mark.xslow
def test_with_frozen_weights_every_gradient_is_that_of_backpropagation():
    """The gradient of batch b leaves stage j at tick b + 2 (J - 1) - j.

    It is read from accumulators that are never applied.
    """
    held = 1024
    algorithm = PETRA(optimizer=NESTEROV, accumulate=held)
    states = every_tick(LOCK_STEP, algorithm).states
    totals = np.stack(
        [pack(model(engine_problem(), state, field="total"), RECORDED) for state in states]
    )
    emitted, expected = (
        np.diff(totals, axis=0) / engine_problem().batch_size,
        RECORDED["frozen_petra_grads"],
    )
    np.testing.assert_allclose(emitted, np.nan_to_num(expected), rtol=0, atol=1e-11)
    assert np.isnan(expected).any()
    assert np.abs(np.nan_to_num(expected)).max() > 0.1
    # Stage j lags 2 (J - 1) - j ticks behind its batch; the recorded gradients of
    # backpropagation do not.
    exact, stages = RECORDED["frozen_backprop_grads"], len(NAMES)
    last = 2 * (stages - 1) - (stages - 1)
    head = RECORDED["w_head_W"].size + RECORDED["w_head_b"].size
    np.testing.assert_allclose(
        emitted[last:, -head:], exact[: TICKS - last, -head:], rtol=0, atol=1e-11
    )
    stem = RECORDED["w_stem_W"].size + RECORDED["w_stem_b"].size
    back = 2 * (stages - 1)
    np.testing.assert_allclose(
        emitted[back:, :stem], exact[: TICKS - back, :stem], rtol=0, atol=1e-11
    )


@pytest.mark.slow
def test_the_recorded_block_forward_inverse_and_gradient():
    recorded = np.load(DATA / "petra_block.npz")
    last = lambda name: jnp.moveaxis(jnp.asarray(recorded[name]), 1, -1)  # noqa: E731  channels

    def params(prefix):
        kernel = lambda k: jnp.asarray(recorded[f"{prefix}_weight_conv_{k}"]).transpose(2, 3, 1, 0)  # noqa: E731
        return {
            f"{layer}_{k}": {
                weight: kernel(k) if layer == "conv" else recorded[f"{prefix}_weight_bn_{k}"]
            }
            | {"bias": recorded[f"{prefix}_bias_{'conv' if layer == 'conv' else 'bn'}_{k}"]}
            for layer, weight in (("conv", "weight"), ("norm", "scale"))
            for k in (1, 2)
        }

    network = {"kind": "revnet18", "widths": (4,), "blocks_per_group": 1}
    stages = problem.image_classifier(3, network=network, batch_size=2, dtype="float64").stages
    state = jax.tree.map(jnp.ones_like, stages.arguments[1][1])
    block = stages[1]
    key = jax.random.key(0)

    @jax.jit
    def passes(params, x, cotangent):
        y = block.forward(params, state, x, key).output
        return (
            y,
            block.inverse(params, state, y, key),
            block.backward(params, state, x, key, cotangent, 1.0)[:2],
        )

    streams = lambda *names: tuple(map(last, names))  # noqa: E731
    y, again, (gradient, below) = passes(params("p"), streams("x", "xt"), streams("gy", "gyt"))
    close = lambda got, wanted: jax.tree.map(  # noqa: E731
        lambda u, v: np.testing.assert_allclose(u, v, rtol=0, atol=1e-12), got, wanted
    )
    close(y, streams("y", "yt"))
    close(again, streams("rec_x", "rec_xt"))
    close(below, streams("gx", "gxt"))
    close(gradient, params("g"))


def small(n, *, dtype="float64"):
    return reversible_mlp(n, stages=4, hidden=4, batch_size=8, dtype=dtype, seed=1)


@pytest.mark.xslow
def test_a_flush_is_one_step_of_the_mean_gradient():
    """All passes between two flushes use the same parameters, so each batch gives the exact
    gradient of the whole model.
    """
    task = pipelined(small(4))
    algorithm = PETRA(optimizer={"kind": "sgd", "learning_rate": 0.1}, accumulate=3)
    protocol = Pipeline(schedule="1f1b", micro_batches=3)
    trace = timeline(task, protocol, StopAtGradients(9), algorithm=algorithm, seed=5)
    trace = timeline(
        task, protocol, StopAtTime(1.001 * trace.horizon_s * 4 / 3), algorithm=algorithm, seed=5
    )
    last = np.flatnonzero(trace.op == [op.name for op in trace.ops].index("backward:stem"))[
        [2, 5, 8]
    ]
    record = Record(events=(0, *(1 + last).tolist()), states=True, evaluate=False)
    states = replay(trace, task, algorithm, record=record).states
    simulation = Simulation(replay_setup(trace, task, algorithm))
    key = jax.random.fold_in(simulation.layout.context.keys[0], 1)
    gradient = jax.jit(task.gradient)
    for flush, (before, after) in enumerate(itertools.pairwise(states)):
        batches = range(3 * flush, 3 * flush + 3)
        gradients = [
            gradient(model(task, before), task.shards, 0, key, np.uint32(b)) for b in batches
        ]
        mean = jax.tree.map(lambda *leaves: sum(leaves) / 3, *gradients)
        expected = jax.tree.map(lambda x, g: x - 0.1 * g, model(task, before), mean)
        jax.tree.map(
            lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-13),
            model(task, after),
            expected,
        )


@pytest.mark.xslow
def test_two_pipelines_that_gossip():
    """Corresponding stages gossip.

    Without gradients, their sum over the pipelines is conserved and they reach consensus.
    """
    task, graph = small(8), topology.named("pipelines", n=8, stages=4)
    still = PETRA(optimizer={"kind": "sgd", "learning_rate": 0.0})
    rng = np.random.default_rng(0)
    start = jax.tree.map(
        lambda leaf: rng.standard_normal((8, *leaf.shape)), task.initial(jax.random.key(0))
    )
    record = Record(count=4, states=True, evaluate=False)
    run = simulate(
        task,
        graph,
        still,
        Pipeline(gossip_every=2),
        stop=StopAtGradients(40),
        record=record,
        initial=start,
    )
    first, *_, last = (
        jax.tree.leaves({k: s.x for k, s in state.algorithm.items()}) for state in run.states
    )
    for before, after in zip(first, last, strict=True):
        np.testing.assert_allclose(after.sum(0), before.sum(0), rtol=0, atol=1e-12)
    assert run.metrics["consensus_distance"][0, 0] > 1
    assert run.metrics["consensus_distance"][0, -1] < 1e-12
    assert run.metrics["exchanges"][0, -1] > 0


@pytest.mark.xslow
def test_each_pipeline_has_data_of_its_own():
    task, graph = small(8), topology.named("pipelines", n=8, stages=4)
    algorithm = PETRA(optimizer=SGD)
    record = Record(count=2, states=True)
    both = simulate(
        task,
        graph,
        algorithm,
        Pipeline(gossip_every=100),
        stop=StopAtGradients(30),
        seeds=2,
        record=record,
    )
    weights = both.states[-1].algorithm["block"].x["weight"]  # (seeds x pipelines, blocks, ...)
    assert weights.shape[:2] == (4, 2)
    assert len(np.unique(weights[:, 0, 0, 0])) == 4


@pytest.mark.xslow
def test_axes_of_a_pipeline():
    """Samples, updates, messages and bytes match a manual count for two pipelines with J = 4, k
    = 2 and five batches each.
    """
    task = small(8, dtype="float32")
    algorithm = PETRA(optimizer=SGD, accumulate=2)
    protocol = dataclasses.replace(LOCK_STEP, gossip_every=100)
    trace = timeline(
        task,
        protocol,
        StopAtGradients(10),
        algorithm=algorithm,
        graph=topology.named("complete", n=8),
    )
    run = replay(trace, task, algorithm, record=Record(count=1))
    assert run.metrics["gradients"][0, -1] == 10
    assert run.metrics["samples"][0, -1] == 80
    assert run.metrics["updates"][0, -1] == 2 + 2
    ups = sum(trace.counts[f"forward:{kind}"] for kind in ("stem", "block"))
    downs = trace.counts["turn:head"] + trace.counts["backward:block"]
    assert run.metrics["messages"][0, -1] == ups + downs
    # An activation has two streams of 8 samples x 4 units x 4 bytes. Backward messages carry
    # activations and gradients.
    token = 2 * 8 * 4 * 4
    assert run.metrics["bytes"][0, -1] == token * ups + 2 * token * downs


@pytest.mark.slow
def test_memory_of_each_stage():
    """Each of J = 4 stages in lockstep holds its parameters, its momentum and its messages in
    flight, but no samples.
    """
    task = small(4, dtype="float32")
    trace = timeline(task, LOCK_STEP, StopAtGradients(20))
    constants = (
        RunOutcome(Simulation(replay_setup(trace, task, PETRA(optimizer=SGD)))).result().info
    )
    (held,) = constants["memory_bytes"]["stages"]
    parameters = [(16 + 1) * 8, (4 + 1) * 4, (4 + 1) * 4, (8 + 1) * 10]
    token = 2 * 8 * 4 * 4
    # Two forward messages are held, because the next one starts when one is consumed. A backward
    # message has activations and gradients.
    log = 4 + 4 + 1
    moving = [2 * token, 2 * token + 2 * token, 2 * token + 2 * token, 2 * token]
    np.testing.assert_allclose(
        held, [2 * 4 * p + log + m for p, m in zip(parameters, moving, strict=True)]
    )


@pytest.mark.slow
@pytest.mark.parametrize("variant", list(VARIANTS))
def test_what_a_variant_keeps(variant):
    """The memory is that of the stashes, which are empty for PETRA's reversible stages."""
    task = small(4)
    trace = timeline(task, LOCK_STEP, StopAtGradients(20))
    simulation = Simulation(replay_setup(trace, task, PETRA(optimizer=SGD, variant=variant)))
    kept = {
        kind: sum(
            leaf[0].nbytes for leaf in jax.tree.leaves(simulation.executor.banks[f"stash:{kind}"])
        )
        for kind in ("stem", "block")
    }
    slots, memory = simulation.slots["stash:block"], VARIANTS[variant]
    inputs, weights = 2 * 8 * 4 * 8, (4 * 4 + 4) * 8
    expected = inputs * (memory.inputs == "kept") + weights * (memory.weights != "none")
    assert kept["block"] == expected
    assert slots == 5 + 3  # 2 (J - j) + 1 batches at stages 2 and 3 of 4
    # The stem reloads its samples instead of storing them.
    assert (kept["stem"] > 0) == (memory.weights != "none")


# -- invalid input ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "rejected"),
    [
        ({"accumulate": 0}, raises_invalid("algorithm.accumulate", got=0)),
        ({"accumulate": 1.5}, raises_invalid("algorithm.accumulate", got=1.5)),
        ({"variant": "petro"}, raises_invalid("algorithm.variant", got="petro")),
    ],
)
def test_bad_arguments(arguments, rejected):
    with rejected:
        PETRA(optimizer=SGD, **arguments)


@pytest.mark.slow
def test_what_does_not_fit_together():
    graph, algorithm = topology.named("path", n=4), PETRA(optimizer=SGD)
    with raises_invalid("problem", got="quadratic"):
        simulate(problem.quadratic(n=4, d=2), graph, algorithm, Pipeline(), stop=20.0)
    with raises_invalid("problem", "Gossip"):
        simulate(pipelined(small(4)), graph, decentral.Gossip(optimizer=SGD), stop=20.0)
    with raises_invalid("protocol", got="pipeline"):
        simulate(small(4), graph, decentral.Gossip(optimizer=SGD), Pipeline(), stop=20.0)
    with raises_invalid("protocol.micro_batches", 1, got=4):
        simulate(small(4), graph, algorithm, Pipeline(schedule="1f1b", micro_batches=4), stop=20.0)
    with raises_invalid("optimizer.learning_rate", got=None):
        simulate(small(4), graph, PETRA(), Pipeline(), stop=20.0)
    trace = timeline(small(4), Pipeline(), StopAtGradients(4))
    wider = reversible_mlp(4, stages=4, hidden=8, batch_size=8)
    for other in (wider, problem.mlp(4, hidden=(4, 4, 4), batch_size=4)):
        with raises_invalid("trace", "forward:stem"):
            replay(trace, other, algorithm)
    with raises_invalid("algorithm", got="Gossip"):
        replay(trace, small(4), decentral.Gossip(optimizer=SGD))
