"""Streaming DiLoCo and Decoupled DiLoCo with fragments: their arithmetic, their timing
and their price.
"""

import dataclasses
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
import decentral as d
from decentral import Cluster, DecoupledDiLoCo, Faults, Federated, Links, Rounds, StreamingDiLoCo
from decentral.analysis.activity import utilization
from decentral.cluster.compute import LogNormal
from decentral.cost import price
from decentral.problem import Quadratic
from tests.helpers.errors import raises_invalid

N, SIZE, RATE = 4, 7, 0.1
ROWS = np.arange(1.0 * SIZE * N).reshape(N, SIZE)
CURVATURE, CENTER = 1 + np.sin(ROWS) ** 2, 2 * np.cos(3 * ROWS)
PROBLEM, RING = Quadratic.of(CURVATURE, CENTER), d.topology.named("ring", n=N)
SGD = {"kind": "sgd", "learning_rate": RATE}
SLICES = slice(0, 3), slice(3, 6), slice(6, 7)
TENSORS = slice(0, 1), slice(1, 5), slice(5, 7)


def three_tensors():
    """Return ``PROBLEM`` with parameters that are divided into ``TENSORS``."""

    def loss(params, sample):
        return 0.5 * jnp.sum(
            sample["curvature"] * (jnp.concatenate(params) - sample["center"]) ** 2
        )

    data = {"curvature": CURVATURE[:, None], "center": CENTER[:, None]}
    return d.Problem.from_sample_loss(loss, [np.zeros(SIZE)[part] for part in TENSORS], data)


def final(problem, algorithm, protocol, steps, **options):
    return d.simulate(
        problem, RING, algorithm, protocol, stop=steps + 0.5, record=d.Record(count=1), **options
    )


def streaming_by_hand(steps, delay, parts, period=2, keep=0.3):
    """Return the workers' parameters under algorithm 2 of the paper, if a fragment is sent every
    ``period`` steps.
    """
    x, theta, momentum, due = np.zeros((N, SIZE)), np.zeros(SIZE), np.zeros(SIZE), {}

    def merge(part, change):
        momentum[part] = 0.9 * momentum[part] + change
        theta[part] -= 0.4 * (change + 0.9 * momentum[part])
        x[:, part] = keep * x[:, part] + (1 - keep) * theta[part]

    for step in range(1, steps + 1):
        x -= RATE * CURVATURE * (x - CENTER)
        if step in due:
            merge(*due[step])
        if (step + delay) % period == 0:
            part = parts[len(due) % len(parts)]
            due[step + delay] = part, theta[part] - x[:, part].mean(0)
            if delay == 0:
                merge(*due[step])
    return x


@pytest.mark.slow
@pytest.mark.sample("0", "2")
@pytest.mark.parametrize("delay", [0, 1, 2, 3, 6])
def test_a_fragment_is_merged_delay_steps_after_it_is_sent(delay):
    result = final(
        PROBLEM,
        StreamingDiLoCo(SGD, local_steps=6, fragments=3, keep=0.3, delay=delay),
        Rounds(),
        25,
    )
    np.testing.assert_allclose(result.final.x, streaming_by_hand(25, delay, SLICES), rtol=1e-10)
    assert result.info["message_bytes"] == 3 * 4


@pytest.mark.slow
@pytest.mark.parametrize(("fragment_by", "parts"), [("size", SLICES), ("tensors", TENSORS)])
def test_fragments_are_equal_slices_or_whole_tensors(fragment_by, parts):
    algorithm = StreamingDiLoCo(SGD, local_steps=6, fragments=3, keep=0.3, fragment_by=fragment_by)
    result = final(three_tensors(), algorithm, Rounds(), 15)
    np.testing.assert_allclose(
        np.hstack(result.final.x), streaming_by_hand(15, 1, parts), rtol=1e-10
    )
    assert result.info["message_bytes"] == 4 * max(part.stop - part.start for part in parts)


def merge_times(delay, collective_s, speeds=(1.0,), faults=None):
    """Return when the first five rounds of 4 steps end.

    A ring all-reduce of all workers takes ``collective_s``.
    """
    cluster = Cluster(
        links=Links(latency_s=collective_s / 6), speeds=speeds, faults=faults or Faults()
    )
    requirements = StreamingDiLoCo(SGD, local_steps=16, delay=delay).requirements(
        d.Environment(RING)
    )
    rounds = Rounds(collective="ring")
    trace = rounds.timeline(rounds.environment(RING, requirements, cluster), d.StopAtTime(100.0), 0)
    trace.validate()
    return trace.time_s[trace.op == [op.name for op in trace.ops].index("average")][:5]


@pytest.mark.parametrize(
    ("delay", "collective_s", "options", "expected"),
    [
        (0, 3, {}, [7, 14, 21, 28, 35]),
        (1, 3, {}, [6, 12, 18, 24, 30]),
        (3, 3, {}, [4, 8, 12, 16, 20]),
        (4, 6, {}, [4, 10, 16, 22, 28]),
        # Collectives share the links, so a longer delay cannot shorten a round below the time
        # of one collective.
        (6, 6, {}, [4, 8, 14, 20, 26]),
        (16, 6, {}, [4, 8, 12, 16, 20]),
        # The collective starts when the slowest worker sends, and it hides behind
        # that worker's steps.
        (1, 3, {"speeds": (1.0, 0.5)}, [9, 18, 27, 36, 45]),
        (2, 3, {"speeds": (1.0, 0.5)}, [8, 16, 24, 32, 40]),
        # A partition delays the merge only if it still holds when the fragment is sent.
        (3, 3, {"faults": Faults(partitions=((0.5, 2.5, 2),))}, [5.5, 9.5, 13.5, 17.5, 21.5]),
        (1, 0.6, {"faults": Faults(partitions=((0.5, 2.5, 2),))}, [4, 8, 12, 16, 20]),
        # The others wait for a slow worker until it crashes at 3.5 s, and then take
        # 2 s among three.
        (
            1,
            3,
            {"speeds": (1, 1, 1, 0.1), "faults": Faults(down=((3, 3.5, 1e3),))},
            [5.5, 10.5, 15.5, 20.5, 25.5],
        ),
    ],
)
def test_workers_wait_only_for_the_part_of_a_collective_that_exceeds_the_delay(
    delay, collective_s, options, expected
):
    np.testing.assert_allclose(merge_times(delay, collective_s, **options), expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 1, 2, 5, 8])
def test_with_random_compute_times_each_worker_waits_only_for_the_result(delay):
    cluster = Cluster(LogNormal(1.0, 0.5), Links(latency_s=0.1), speeds=(1.0, 1.2))
    requirements = StreamingDiLoCo(SGD, local_steps=8, delay=delay).requirements(
        d.Environment(RING)
    )
    rounds = Rounds(collective="ring")
    trace = rounds.timeline(rounds.environment(RING, requirements, cluster), d.StopAtTime(100.0), 0)
    trace.validate()
    is_gradient = trace.op == [op.name for op in trace.ops].index("gradient")
    assert trace.duration_s is not None
    seconds = [
        trace.duration_s[is_gradient & (trace.operands[:, 0] == worker)] for worker in range(N)
    ]
    clocks, idle_from, arrival, expected = np.zeros(N), 0.0, {}, []
    for step in range(1, 41):
        clocks = np.maximum(clocks, arrival.get(step - 1, 0)) + [own[step - 1] for own in seconds]
        if (step + delay) % 2 == 0:
            idle_from = arrival[step + delay] = max(clocks.max(), idle_from) + 0.6
        if step % 2 == 0:
            expected.append(max(clocks.max(), arrival.get(step, 0)))
    np.testing.assert_allclose(trace.time_s[~is_gradient][:20], expected, atol=1e-6)
    # Every worker has exactly the two gradients of a round between two averages.
    assert set(np.diff(np.flatnonzero(~is_gradient))) == {2 * N + 1}
    np.testing.assert_allclose(
        utilization(trace).compute_s, [own.sum() for own in seconds], atol=1e-6
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("local_steps", "fragments", "delay", "round_s"),
    [
        (16, 4, 0, 10),
        (16, 4, 1, 9),
        (16, 4, 2, 8),
        (16, 4, 4, 6),
        (16, 4, 16, 6),
        (32, 4, 6, 8),
        (96, 24, 96, 6),
    ],
)
def test_the_price_follows_the_delay(local_steps, fragments, delay, round_s):
    """A step takes 1 s, and the all-reduce of a fragment takes 6 s at these NICs."""
    algorithm = StreamingDiLoCo(local_steps=local_steps, fragments=fragments, delay=delay)
    cluster = Cluster(links=Links(nic_bytes_per_s=1.5 * 2e9 / fragments / 6))
    found = price(algorithm, cluster, workers=N, parameters=1e9)
    assert found.step_s == pytest.approx(round_s * fragments / local_steps, rel=0.01)


@pytest.mark.slow
def test_decoupled_diloco_with_a_quorum_of_all_is_blocking_streaming_diloco():
    outer = {"outer_learning_rate": 0.6, "outer_momentum": 0.35, "local_steps": 6, "fragments": 3}
    decoupled = final(PROBLEM, DecoupledDiLoCo(SGD, merge="mean", **outer), Federated(quorum=N), 20)
    streaming = final(PROBLEM, StreamingDiLoCo(SGD, delay=0, keep=0.0, **outer), Rounds(), 20)
    np.testing.assert_allclose(
        decoupled.final.x[0], streaming.final.anchor[0].ravel()[:SIZE], rtol=1e-10
    )


@pytest.mark.xslow
def test_the_radial_merge_of_a_fragment_treats_each_tensor_separately():
    """The first fragment consists of the first tensor and half of the second."""
    algorithm = DecoupledDiLoCo(SGD, 1.0, 0.0, local_steps=3, fragments=3)
    found, expected = (
        np.hstack(final(three_tensors(), algorithm, Federated(quorum=N), 1).final.x)[0],
        np.zeros(SIZE),
    )
    for part in slice(0, 1), slice(1, 3):
        steps = RATE * (CURVATURE * CENTER)[:, part]
        lengths = np.linalg.norm(steps, axis=1, keepdims=True)
        direction = (steps / lengths).sum(0)
        expected[part] = lengths.mean() * direction / (np.linalg.norm(direction) or 1)
    assert expected[1:3].all()
    np.testing.assert_allclose(found, expected, atol=1e-12)


@pytest.mark.slow
def test_a_worker_that_is_always_asked_for_one_fragment_still_sends_the_others():
    algorithm = DecoupledDiLoCo(SGD, local_steps=2, fragments=2).resolve(PROBLEM, None)
    key, zeros = jax.random.key(0), jnp.zeros(4)
    state = algorithm.init(zeros, key)
    for _ in range(4):
        assert not state.start[1].any()
        mine, state = algorithm.message(algorithm.update(state, zeros, key), None, key)
        state = algorithm.receive(state, (jnp.ones(2), state.requested), mine, 1.0)
    assert state.start[1].all()


@pytest.mark.slow
def test_messages_and_replies_of_decoupled_diloco_are_one_fragment():
    whole, parts = (
        price(DecoupledDiLoCo(fragments=count), Cluster(), workers=N, parameters=1e9)
        for count in (1, 4)
    )
    assert parts.environment.costs.message_bytes == pytest.approx(
        whole.environment.costs.message_bytes / 4, rel=1e-3
    )
    assert parts.sent_bytes == pytest.approx(whole.sent_bytes, rel=0.01)


@pytest.mark.parametrize(
    ("kind", "arguments", "name"),
    [
        (StreamingDiLoCo, {"delay": -1}, "delay"),
        (StreamingDiLoCo, {"delay": 1.5}, "delay"),
        (StreamingDiLoCo, {"delay": 9, "local_steps": 8}, "delay"),
        (StreamingDiLoCo, {"fragment_by": "layers"}, "fragment_by"),
        (DecoupledDiLoCo, {"fragments": 0}, "fragments"),
        (DecoupledDiLoCo, {"fragments": 5}, "local_steps"),
    ],
)
def test_invalid_arguments_are_rejected(kind, arguments, name):
    with raises_invalid(f"algorithm.{name}", got=arguments.get(name, 24)):
        kind(SGD, **arguments)


@pytest.mark.parametrize(
    ("changes", "protocol", "name"),
    [
        ({}, Rounds(local_steps=5), "protocol.local_steps"),
        ({}, Rounds(round_s=2.0), "protocol.round_s"),
        ({"fragments": 6}, Rounds(), "algorithm.fragments"),
        ({"compressor": "sign"}, Rounds(), "algorithm.fragment_by"),
    ],
)
def test_settings_that_contradict_the_fragments_or_the_delay_are_rejected(changes, protocol, name):
    algorithm = StreamingDiLoCo(SGD, local_steps=6, fragments=3, fragment_by="tensors")
    with raises_invalid(name):
        final(three_tensors(), dataclasses.replace(algorithm, **changes), protocol, 3)


@pytest.mark.slow
def test_local_steps_of_the_protocol_replace_those_of_decoupled_diloco():
    cluster, found = Cluster(speeds=(1.0, 0.8, 0.5, 0.3)), []
    for steps, override in ((12, None), (3, 4)):
        algorithm = DecoupledDiLoCo(SGD, local_steps=steps, fragments=3)
        protocol = Federated(quorum=2, local_steps=override)
        found.append(final(PROBLEM, algorithm, protocol, 80, cluster=cluster).final.x)
    np.testing.assert_allclose(*found, rtol=1e-12)


def test_decoupled_diloco_does_not_compress_padded_fragments():
    algorithm = DecoupledDiLoCo(SGD, fragments=3, fragment_by="tensors", compressor="int4")
    with raises_invalid("algorithm.fragment_by", got="tensors"):
        final(three_tensors(), algorithm, Federated(), 3)


def test_a_delay_needs_a_class_that_stores_its_message():
    @decentral.pytree
    class Fresh(decentral.LocalSGD):
        def requirements(self, environment):
            return decentral.protocol.Requirements(patterns=("average",), delay_steps=3)

    with pytest.raises(decentral.InvalidInput, match="stores_message=True"):
        decentral.simulate(decentral.problem.quadratic(n=2, d=2), "complete", Fresh(0.1), stop=9.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("delay", "latency_s", "waits_in_queue"), [(4, 1.5, True), (4, 0.9, False), (2, 1.5, False)]
)
def test_a_run_warns_if_delayed_all_reduces_queue(delay, latency_s, waits_in_queue):
    method = decentral.StreamingDiLoCo(0.01, local_steps=4, fragments=2, delay=delay)
    problem = decentral.problem.quadratic(n=2, d=2)
    cluster = {"links": {"latency_s": latency_s}}
    with warnings.catch_warnings(action="ignore", category=decentral.RunWarning):
        result = decentral.simulate(problem, "complete", method, cluster=cluster, stop=100.0)
    assert any("one after the other" in text for text in result.warnings) == waits_in_queue
    if delay == 4:
        assert (result.metrics["gradients"][0, -1] < 190) == waits_in_queue
