"""The sequential executor stores a broadcast once, and large inboxes get that executor."""

import jax
import numpy as np
import pytest

import decentral
from decentral import DGD, Cluster, Mailbox, Record, Rounds
from decentral.simulation.api import prepare
from decentral.simulation.unroll import Unroll
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.slow
ONCE = Record(count=1)
HARSH = Cluster(
    {"kind": "exponential", "mean_s": 1.0},
    {"latency_s": 1.5, "jitter": "exponential"},
    faults={"loss": 0.2, "down": ((1, 25.0, 28.0),), "on_return": "reset"},
)


def quadratic(n, d):
    return decentral.problem.Quadratic.of(np.ones(n), np.random.default_rng(0).normal(size=(n, d)))


def assert_close(first, second, atol):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=atol), first, second)


@pytest.mark.parametrize("protocol", [None, Mailbox(2.0)])
def test_the_memory_follows_the_messages_in_use_and_is_predicted(protocol, monkeypatch):
    monkeypatch.setattr("decentral.executor.sequential.memory.DRY_RUN_EVENTS", 0)
    n, d = 17, 2**12
    options = {"cluster": Cluster(links={"latency_s": 0.1}), "stop": 20.0, "record": ONCE}
    run = prepare(quadratic(n, d), "complete", DGD(0.1), protocol, **options)
    while not run.done:
        run.step()
    used_bytes = run.executor.interpreter.store.peak_bytes
    # After messages to single neighbors, the inboxes hold models from different steps.
    assert used_bytes < (4 if protocol is None else n) * n * d * 8
    assert used_bytes <= run.executor.estimated_bytes < 2 * used_bytes + 4 * n * d * 8


def test_auto_chooses_the_faster_executor_unless_the_run_needs_the_other(monkeypatch):
    def executor(d, **options):
        options = {"stop": 2.0, "record": ONCE} | options
        return decentral.simulate(quadratic(17, d), "star", DGD(0.1), **options).info["executor"]

    assert executor(2**11) == "batched"
    assert executor(2**12) == "sequential"
    dense = prepare(quadratic(65, 2**10), "complete", DGD(0.1), Rounds(), stop=2.0, record=ONCE)
    assert dense.executor.name == "batched"
    streamed = Record(count=1, trace=False)
    assert executor(2**12, record=streamed) == "batched"
    unroll = Unroll(prepare(quadratic(17, 2**12), "star", DGD(0.1), stop=2.0, record=ONCE))
    assert unroll.simulation.executor.name == "batched"
    monkeypatch.setattr("decentral._internal.host_memory.release_unused_memory", lambda: None)
    monkeypatch.setattr("decentral._internal.host_memory.available_bytes", lambda: 2 * 10**7)
    assert executor(2**11) == "sequential"
    assert executor(2**12, record=streamed) == "sequential"
    with raises_invalid("memory"):
        executor(2**11, executor="batched")


@pytest.mark.parametrize("protocol", [None, Rounds()])
def test_a_run_with_shared_messages_is_resumed_and_extended_exactly(protocol):
    arguments = quadratic(5, 3), "star", decentral.RFAST(0.1), protocol
    options = {"cluster": HARSH, "seeds": 2, "executor": "sequential"}
    record = Record(times_s=(20.0, 40.0))
    whole = decentral.simulate(*arguments, **options, stop=40.0, record=record)
    first, second = (prepare(*arguments, **options, stop=40.0, record=record) for _ in range(2))
    for _ in range(len(first.pieces) // 2):
        first.step()
    second.restore(dict(first.snapshot()))
    while not second.done:
        second.step()
    assert_close(second.executor.states(), whole.final, atol=0)
    half = decentral.simulate(*arguments, **options, stop=20.0, record=Record(times_s=(20.0,)))
    longer = decentral.simulate(*arguments, **options, stop=40.0, record=ONCE, resume_from=half)
    assert_close(longer.final, whole.final, atol=0)
    # The final states can start another run, although their clocks differ.
    options = {"environment": whole.environments, "states": whole.final, "record": ONCE}
    batched, sequential = (
        decentral.replay(whole.trace, arguments[0], arguments[2], **options, executor=executor)
        for executor in ("batched", "sequential")
    )
    assert_close(sequential.final[:3], batched.final[:3], atol=1e-10)


def test_an_extension_keeps_the_executor_of_the_shorter_run():
    arguments = quadratic(17, 2**12), "star", DGD(0.1)
    half = decentral.simulate(*arguments, stop=2.0, record=ONCE, executor="batched")
    longer = decentral.simulate(*arguments, stop=4.0, record=ONCE, resume_from=half)
    assert longer.info["executor"] == "batched"


def test_a_run_is_resumed_with_the_executor_of_its_checkpoint(tmp_path, monkeypatch):
    spec = {
        "name": "star",
        "problem": {"kind": "quadratic", "d": 3},
        "topology": {"kind": "star", "n": 5},
        "algorithm": [{"kind": "dgd", "optimizer": 0.05}],
        "stop": 10.0,
        "record": {"count": 5},
    }

    def interrupt(evaluation):
        if evaluation.record == 2:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("decentral.executor.choice.has_large_inbox", lambda *_, **__: True)
        whole = decentral.run(spec, out=tmp_path / "whole", plot=False)
        with pytest.raises(KeyboardInterrupt):
            decentral.run(spec, out=tmp_path / "run", callback=interrupt, checkpoint_every_s=0)
    resumed = decentral.resume(tmp_path / "run", plot=False)
    assert resumed[0].info["executor"] == "sequential"
    np.testing.assert_array_equal(resumed[0].model(), whole[0].model())


def test_many_messages_in_16_bits_are_added_in_32_bits():
    @decentral.pytree
    class Rounded(decentral.algorithm.WithInbox):
        def share(self, x):
            return x.astype(jax.numpy.bfloat16)

        def step(self, x, gradient, inbox):
            return inbox.mix().astype(x.dtype)

    starts = np.random.default_rng(0).normal(size=(65, 2**10))
    options = {"stop": 1.0, "initial": starts, "record": ONCE}
    result = decentral.simulate(quadratic(65, 2**10), "complete", Rounded(), **options)
    assert result.info["executor"] == "sequential"
    assert abs(result.final.own - starts.mean(0)).max() < 0.05


@pytest.mark.parametrize("member", ["receive", "update"])
def test_a_subclass_that_handles_its_messages_has_its_code_called(member):
    def halved(self, *arguments):
        state = getattr(DGD, member)(self, *arguments)
        return state._replace(messages=state.messages / 2)

    method = decentral.pytree(type("Halving", (DGD,), {member: halved}))(0.1)
    batched, sequential = (
        decentral.simulate(quadratic(5, 3), "star", method, stop=5.0, record=ONCE, executor=name)
        for name in ("batched", "sequential")
    )
    assert_close(sequential.final[:3], batched.final[:3], atol=1e-10)


@pytest.mark.parametrize("method", [DGD(0.1), decentral.ClippedGossip(0.1)])
def test_a_network_can_have_many_neighbors_in_a_round(method):
    network = decentral.problem.mlp(10, data="teacher", hidden=(4,))
    batched, sequential = (
        decentral.simulate(network, "star", method, Rounds(), stop=3.0, record=ONCE, executor=name)
        for name in ("batched", "sequential")
    )
    assert_close(sequential.model(worker=0), batched.model(worker=0), atol=1e-5)
