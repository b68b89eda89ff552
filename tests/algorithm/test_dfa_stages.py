"""Tests of pipelined DFA, which must equal DFA on one worker with flushes, and a plain Python
replay without them.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import DFA, PETRA, Pipeline, Record, problem, replay, simulate, topology
from decentral.cluster import Cluster, Links
from decentral.cluster.compute import LogNormal
from decentral.optical.feedback import Feedback
from decentral.optimizer.base import as_optimizer
from decentral.problem import Stage, from_stages, pipelined
from decentral.protocol import StopAtGradients, StopAtTime
from decentral.simulation.environment import environment_of
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from tests.helpers.chains import model, reversible_mlp
from tests.helpers.errors import raises_invalid

SGD = {"kind": "sgd", "learning_rate": 0.1}
MOMENTUM = {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.9}
BATCH, WIDTH, CLASSES = 6, 5, 3


@pytest.fixture(scope="module", autouse=True)
def float64():
    with jax.enable_x64(True):
        yield


@functools.cache
def layered():
    """Return an MLP with one dense tanh layer in each of four stages, on random samples."""

    def dense(inputs, outputs, activation=jnp.tanh):
        def init(key):
            weight = jax.random.normal(key, (inputs, outputs), "float64") / inputs**0.5
            return {"weight": weight, "bias": jnp.zeros(outputs)}

        return Stage(init, lambda p, x: activation(x @ p["weight"] + p["bias"]))

    rng = np.random.default_rng(0)
    data = (rng.normal(size=(40, 4)), rng.integers(0, CLASSES, 40))
    layers = {
        "stem": dense(4, WIDTH),
        "block": dense(WIDTH, WIDTH),
        "head": dense(WIDTH, CLASSES, lambda y: y),
    }
    return from_stages(layers, ("stem", "block", "block", "head"), data, n=4, batch_size=BATCH)


def graph(n=4, stages=4):
    return topology.named("pipelines", n=n, stages=stages, broadcast=True)


def timeline(task, protocol, stop, algorithm, *, cluster=None, seed=0):
    on = graph(task.n_workers, len(task.stages))
    return protocol.timeline(environment_of(protocol, on, algorithm, task, cluster), stop, seed)


def assert_close(found, expected, tolerance=1e-13):
    for a, b in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(a, b, rtol=0, atol=tolerance)


def largest_change(before, after):
    return max(
        np.abs(a - b).max()
        for a, b in zip(jax.tree.leaves(before), jax.tree.leaves(after), strict=True)
    )


FEEDBACKS = {
    "gaussian": Feedback(),
    "noisy and private": Feedback(matrix="uniform", snr=1.0, units="private"),
    "shallow": Feedback(kind="shallow"),
    "optical": Feedback(matrix="optical", error="ternary", threshold=0.4),
}
CASES = [
    ("gaussian", 1, False),
    ("noisy and private", 3, False),
    ("shallow", 3, True),
    ("optical", 3, True),
]


@pytest.mark.xslow
@pytest.mark.parametrize(("name", "micro_batches", "keep_weights"), CASES)
def test_a_flush_is_one_step_of_one_worker(name, micro_batches, keep_weights):
    """Each flush equals one worker's step along the mean feedback gradient, with the same OPU
    and the same batches.
    """
    task, feedback = pipelined(layered()), FEEDBACKS[name]
    algorithm = DFA(
        optimizer=MOMENTUM, accumulate=micro_batches, keep_weights=keep_weights, feedback=feedback
    )
    protocol = Pipeline(schedule="dfa", micro_batches=micro_batches, feedback_s=0.3)
    cluster = Cluster(LogNormal(1.0, 0.4), Links(latency_s=0.2))
    flushes = 3
    trace = timeline(task, protocol, StopAtTime(60.0), algorithm, cluster=cluster, seed=5)
    updates = np.flatnonzero([op.instruction == "update" for op in trace.ops])[:, None] == trace.op
    per_flush = task.n_workers * micro_batches
    done = np.flatnonzero(updates.any(0))[per_flush - 1 :: per_flush]
    record = Record(events=(0, *(1 + done[:flushes]).tolist()), states=True, evaluate=False)
    states = replay(trace, task, algorithm, record=record).states
    assert len(states) == flushes + 1
    simulation = Simulation(replay_setup(trace, task, algorithm))
    key, unit = (
        jax.random.fold_in(simulation.layout.context.keys[0], 1),
        simulation.layout.context.feedback_keys[0],
    )
    oracle, optimizer = jax.jit(feedback.oracle(task), static_argnums=2), as_optimizer(MOMENTUM)
    params = model(task, states[0])
    memory = optimizer.transformation().init(params)
    for flush, state in enumerate(states[1:]):
        batches = range(micro_batches * flush, micro_batches * (flush + 1))
        gradients = [oracle(params, task.shards, 0, key, np.uint32(b), unit) for b in batches]
        mean = jax.tree.map(lambda *leaves: sum(leaves) / micro_batches, *gradients)
        params, memory = optimizer.descend(params, mean, memory)
        assert_close(model(task, state), params)
    moved = largest_change(model(task, states[0])[1], params[1])
    assert moved == 0 if name == "shallow" else moved > 1e-3
    assert largest_change(model(task, states[0])[3], params[3]) > 1e-2


def by_hand(trace, task, algorithm, start, simulation):
    """Replay the events of one pipeline in order in plain Python, without an execution schedule
    or buffer slots.
    """
    stages, n = task.stages, trace.n_workers
    names, feedback = [op.instruction for op in trace.ops], algorithm.feedback
    key, unit = (
        jax.random.fold_in(simulation.layout.context.keys[0], 1),
        simulation.layout.context.feedback_keys[0],
    )
    params = list(start)
    applies = [
        lambda p, x, stage=stage: stage.forward(jax.tree.leaves(p), (), x, key).output
        for stage in stages
    ]
    tokens, kept, errors = {}, {}, {}
    begun, learnt = [0] * n, [0] * n
    for code, operands in zip(trace.op, trace.operands, strict=True):
        j, name = int(operands[0]), names[code]
        if name in ("forward", "error"):
            [(x, labels)], _ = task.batch(0, begun[j], seed=trace.seed_runs[0].seed)
            inputs = tokens.pop((j, begun[j])) if j else x
            kept[j, begun[j]] = inputs, params[j]
            tokens[j + 1, begun[j]] = outputs = applies[j](params[j], inputs)
            if name == "error":
                errors[begun[j]] = stages.error(outputs, (x, labels)).error
            begun[j] += 1
        elif name == "update":
            inputs, weights = kept.pop((j, learnt[j]))
            weights = weights if algorithm.keep_weights else params[j]
            outputs, pull = jax.vjp(lambda p, j=j, x=inputs: applies[j](p, x), weights)
            cotangent = errors[learnt[j]]
            if j < n - 1:
                cotangent = feedback.signal(cotangent, WIDTH, j, unit, unit)
            params[j] = jax.tree.map(
                lambda p, g: p - SGD["learning_rate"] * g, params[j], pull(cotangent)[0]
            )
            learnt[j] += 1
    return params


@pytest.mark.xslow
@pytest.mark.parametrize("keep_weights", [True, False])
def test_without_a_flush_it_is_what_the_events_say(keep_weights):
    task = pipelined(layered())
    algorithm = DFA(optimizer=SGD, keep_weights=keep_weights, feedback=Feedback())
    cluster = Cluster(LogNormal(1.0, 0.4), Links(latency_s=0.3))
    trace = timeline(
        task, Pipeline(schedule="dfa"), StopAtGradients(8), algorithm, cluster=cluster, seed=2
    )
    found = replay(trace, task, algorithm, record=Record(count=2, states=True, evaluate=False))
    resolved = algorithm.resolve(task, None)
    expected = by_hand(
        trace,
        task,
        resolved,
        model(task, found.states[0]),
        Simulation(replay_setup(trace, task, algorithm)),
    )
    after = model(task, found.final)
    assert_close(after, expected)
    assert largest_change(model(task, found.states[0]), after) > 1e-2


@pytest.mark.slow
def test_axes_and_memory():
    """Samples, updates, messages, bytes and each stage's memory for batches in flight
    match a manual count.
    """
    task, micro_batches = layered(), 3
    algorithm = DFA(optimizer=SGD, accumulate=micro_batches)
    protocol = Pipeline(schedule="dfa", micro_batches=micro_batches, forward=1.0, backward=1.0)
    trace = timeline(
        task, protocol, StopAtTime(9.0), algorithm
    )  # P - 1 + 2 M covers one flush and the start of the next.
    run = replay(trace, task, algorithm, record=Record(count=1))
    final = {name: values[0, -1] for name, values in run.metrics.items()}
    assert (final["gradients"], final["samples"], final["updates"]) == (3, 3 * BATCH, 1)
    ups, errors = (
        trace.counts["forward:stage0"] + trace.counts["forward:stage1"],
        trace.counts["error:stage3"],
    )
    assert final["messages"] == ups + 3 * errors
    assert final["bytes"] == 8 * BATCH * (WIDTH * ups + CLASSES * 3 * errors)
    (held,) = run.info["memory_bytes"]["stages"]
    state = [(4 + 1) * WIDTH, (WIDTH + 1) * WIDTH, (WIDTH + 1) * WIDTH, (WIDTH + 1) * CLASSES]
    # The first stage reloads its samples instead of storing them.
    inputs = [0, BATCH * WIDTH, BATCH * WIDTH, BATCH * WIDTH]
    own = decentral.analysis.pipeline.in_flight(trace)
    expected = [
        (
            2 * p
            + own.batches[0, j] * (i + p)
            + own.activations[0, j] * BATCH * WIDTH * (j < 3)
            + own.errors[0, j] * BATCH * CLASSES
        )
        * 8
        for j, (p, i) in enumerate(zip(state, inputs, strict=True))
    ]
    scalars = 3 * 8 + 1  # These are the accumulated weight and the log of the last batch.
    assert held == [size + scalars for size in expected]
    assert own.batches.tolist() == [[3, 3, 3, 3]]
    # The first two stages finish an update before the third error is produced.
    assert own.errors[0].tolist() == [
        2,
        2,
        3,
        3,
    ]


# -- invalid input ---------------------------------------------------------------------------------


def test_bad_arguments():
    with raises_invalid("algorithm.accumulate", got=0):
        DFA(optimizer=SGD, accumulate=0)
    with raises_invalid("algorithm.keep_weights", got=1):
        DFA(optimizer=SGD, keep_weights=1)


@pytest.mark.slow
def test_what_does_not_fit_together():
    task, on, algorithm = layered(), graph(), DFA(optimizer=SGD)
    broadcast = Pipeline(schedule="dfa")

    def rejected(rejected, task=task, on=on, algorithm=algorithm, protocol=broadcast):
        with rejected:
            simulate(task, on, algorithm, protocol, stop=20.0)

    rejected(raises_invalid("problem", got="quadratic"), task=problem.quadratic(n=4, d=2))
    rejected(raises_invalid("protocol", "'dfa'", got="pipeline"), protocol=Pipeline("petra"))
    rejected(raises_invalid("protocol", "dfa", "Pipeline"), algorithm=PETRA(optimizer=SGD))
    gossip, down = decentral.Gossip(optimizer=SGD), PETRA(optimizer=SGD, feedback=Feedback())
    rejected(raises_invalid("protocol", "dfa", "Poisson()"), algorithm=gossip)
    rejected(raises_invalid("topology", 0, 3, "broadcast = true"), on=topology.named("path", n=4))
    rejected(
        raises_invalid("protocol.micro_batches", 1, got=4),
        protocol=Pipeline("dfa", micro_batches=4),
    )
    rejected(
        raises_invalid("algorithm.feedback", got="backprop"),
        algorithm=DFA(optimizer=SGD, feedback=Feedback(kind="backprop")),
    )
    rejected(raises_invalid("feedback", "PETRA", got="dfa"), algorithm=down, protocol=Pipeline())
    rejected(raises_invalid("optimizer.learning_rate", got=None), algorithm=DFA())
    up = timeline(task, broadcast, StopAtGradients(4), algorithm)
    down = timeline(task, Pipeline(), StopAtGradients(4), PETRA(optimizer=SGD))
    with raises_invalid("algorithm", got="PETRA"):
        replay(up, task, PETRA(optimizer=SGD))
    with raises_invalid("algorithm", "PETRA", got="DFA"):
        replay(down, task, algorithm)
    with raises_invalid("trace", 4):
        replay(up, reversible_mlp(4, stages=4, hidden=4, batch_size=8), algorithm)
