"""Timing that depends on the workers' states: ``ctx.observe`` and the silent workers of ``EventTriggered``."""

import dataclasses
import gc
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import (
    CHOCO,
    A2CiD2,
    Cluster,
    Diverged,
    EventTriggered,
    Faults,
    Gossip,
    Links,
    ProtocolError,
    Record,
    Rounds,
    StopAtGradients,
    replay,
    simulate,
)
from decentral.executor.sequential.store import Store
from decentral.protocol import Requirements, cluster_protocol
from decentral.topology import named
from tests.helpers.errors import raises_invalid, raises_with
from tests.helpers.models import network

pytestmark = pytest.mark.slow

N = 4
RING = named("ring", n=N)
PROBLEM = decentral.problem.quadratic(n=N, d=3, heterogeneity=1.0, noise=0.1)
SGD = {"kind": "sgd", "learning_rate": 0.05}
GOSSIP = Gossip(SGD)
SLOW = Cluster(links=Links(latency_s=0.1, bandwidth_bytes_per_s=8.0))
MESSAGE_S = 3.0


@dataclasses.dataclass(frozen=True)
class SendAndWait(decentral.NodeProtocol):
    """Send to all neighbors after every gradient, and pause while the messages are transmitted."""

    class Worker(decentral.Node):
        def is_due(self):
            return True

        def on_gradient_done(self):
            if self.is_due():
                for neighbor in self.ctx.neighbors:
                    self.ctx.send(neighbor)
                self.ctx.set_timer(MESSAGE_S)
            else:
                self.ctx.compute()

        def on_timer(self, tag):
            self.ctx.compute()


@dataclasses.dataclass(frozen=True)
class SendOnDrift(SendAndWait):
    threshold: float = 0.2

    class Worker(SendAndWait.Worker):
        def is_due(self):
            is_due = self.ctx.observe(lambda worker, limit: worker.drift >= limit, self.protocol.threshold)
            if is_due:
                self.ctx.take_snapshot()
            return is_due


@dataclasses.dataclass(frozen=True)
class Probing(SendAndWait):
    """Call ``probe(node)`` after every gradient."""

    probe: Any = None

    class Worker(SendAndWait.Worker):
        def is_due(self):
            self.protocol.probe(self)
            return True


def run(protocol, algorithm: Any = GOSSIP, problem=PROBLEM, **options):
    options = {"cluster": SLOW, "stop": 30.0, "record": Record(count=3)} | options
    return simulate(problem, RING, algorithm, protocol, **options)


def assert_same_metrics(one, other):
    assert one.metrics.keys() == other.metrics.keys()
    for name, values in one.metrics.items():
        np.testing.assert_array_equal(values, other.metrics[name], err_msg=name)


def test_a_higher_threshold_saves_messages_and_time():
    always, *triggered = (
        run(protocol, stop=StopAtGradients(80), seeds=2)
        for protocol in (SendAndWait(), SendOnDrift(0.0), SendOnDrift(0.2), SendOnDrift(0.6))
    )
    assert triggered[0].info["trace_hash"] == always.info["trace_hash"]
    assert (always.info["executor"], triggered[0].info["executor"]) == ("batched", "sequential")
    for name in ("messages", "time_s"):
        assert (np.diff([result.metrics[name][:, -1] for result in triggered], axis=0) < 0).all()


@pytest.mark.parametrize("on_return", ["reset", "copy"])
def test_observed_parameters_are_those_of_the_replay_after_flow_and_faults(on_return):
    seen = {}

    def probe(node):
        value = node.ctx.observe(lambda worker: {"x": worker.params, "x_tilde": worker.state.x_tilde})
        seen[node.ctx.shared.seed, node.ctx.now_s, node.ctx.rank] = value

    cluster = dataclasses.replace(SLOW, faults=Faults(crash_every_s=8.0, down_s=1.3, on_return=on_return))
    algorithm = A2CiD2(SGD, eta=0.14, alpha_tilde=0.6)
    result = run(Probing(probe), algorithm, cluster=cluster, seeds=[3, 5])
    assert result.trace.counts[on_return]
    trace = result.trace.replica(1)
    commits = np.flatnonzero(np.array([op.name for op in trace.ops])[trace.op] == "gradient_commit")
    record = Record(events=tuple(commits + 1), states=True, evaluate=False)
    states = replay(trace, PROBLEM, algorithm, environment=result.environments[1], record=record).states
    for event, state in zip(commits, states, strict=True):
        worker = trace.operands[event, 0]
        for name, value in seen[5, trace.time_s[event], worker].items():
            np.testing.assert_allclose(value, getattr(state, name)[worker], atol=1e-12)


def test_an_observation_between_events_includes_the_flow():
    seen = {}

    class Waiting(decentral.NodeProtocol):
        class Worker(decentral.Node):
            def on_start(self):
                self.ctx.compute()
                self.ctx.set_timer(5.0)

            def on_gradient_done(self):
                if self.ctx.now_s < 1.5:
                    self.ctx.send(self.ctx.neighbors[0])

            def on_timer(self, tag):
                seen[self.ctx.rank] = self.ctx.observe(lambda worker: worker.params)
                self.ctx.set_timer(5.0)

    result = run(Waiting(), A2CiD2(SGD, eta=0.14, alpha_tilde=1.5), stop=5.0)
    for worker in range(N):
        np.testing.assert_allclose(seen[worker], result.model(worker), atol=1e-12)
    assert not np.allclose(seen[0], result.final.x[0], atol=1e-6)


def test_drift_is_the_distance_from_the_latest_snapshot():
    seen = []

    def probe(node):
        if node.ctx.rank == 2:
            seen.append(node.ctx.observe(lambda worker: (worker.params, worker.drift)))
            if len(seen) == 3:
                node.ctx.take_snapshot()

    run(Probing(probe), initial=np.ones(3))
    assert len(seen) > 5
    for k, (params, drift) in enumerate(seen):
        assert drift == pytest.approx(np.linalg.norm(np.subtract(params, seen[2][0] if k > 2 else 1.0)))


def test_a_lambda_in_a_handler_is_traced_once_for_all_seeds():
    def count(worker):
        count.traces += 1
        return jnp.sum(worker.params)

    count.traces = 0
    run(Probing(lambda node: node.ctx.observe(lambda worker: count(worker))), seeds=2)
    assert count.traces == 1


def test_a_captured_value_is_never_stale():
    def probe(node):
        rank = node.ctx.rank
        assert node.ctx.observe(lambda worker: rank) == rank

    def captures_the_time(node):
        now_s = node.ctx.now_s
        node.ctx.observe(lambda worker: now_s)

    run(Probing(probe))
    with raises_with(ProtocolError, "ctx.observe", "self"):
        run(Probing(lambda node: node.ctx.observe(lambda worker: node.ctx.now_s)))
    with raises_with(ProtocolError, "ctx.observe", 16):
        run(Probing(captures_the_time), stop=100.0)


def test_a_stop_by_gradients_computes_each_gradient_twice(monkeypatch):
    problem, calls = network(N), []
    compute = type(problem).compute_gradient
    monkeypatch.setattr(type(problem), "compute_gradient", lambda *given: calls.append(1) or compute(*given))
    # The pauses make the run longer than expected, so the search for the stop needs several horizons.
    result = run(SendOnDrift(0.05), problem=problem, cluster=Cluster(), stop=StopAtGradients(120))
    assert 2 * 120 - N <= len(calls) <= 2 * 120
    assert 0 < result.metrics["messages"][0, -1] < 2 * 120
    again = replay(result.trace, problem, GOSSIP, record=Record(count=3), executor="sequential")
    assert_same_metrics(result, again)


def test_a_run_without_its_trace_and_an_extended_run_equal_the_plain_run():
    whole = run(SendOnDrift(), record=Record(count=4), stop=40.0)
    assert_same_metrics(whole, run(SendOnDrift(), record=Record(count=4, trace=False), stop=40.0))
    half = run(SendOnDrift(), record=Record(count=2), stop=20.0)
    assert_same_metrics(whole, run(SendOnDrift(), record=Record(count=2), stop=40.0, resume_from=half))


@pytest.mark.parametrize(
    ("protocol", "algorithm"),
    [(SendOnDrift(), GOSSIP), (Rounds(), EventTriggered(SGD, gamma=0.5, threshold=0.3))],
)
def test_the_events_do_not_depend_on_the_size_of_their_pieces(protocol, algorithm, monkeypatch):
    whole = run(protocol, algorithm)
    monkeypatch.setattr(cluster_protocol, "PIECE_EVENTS", 3)
    assert run(protocol, algorithm).info["trace_hash"] == whole.info["trace_hash"]


def test_workers_of_a_server_are_observed_only_if_they_hold_a_model():
    def observing(base):
        class Observing(base):
            def nodes(self, environment, seed):
                nodes = dict(super().nodes(environment, seed))
                create = nodes[0]

                def observe_later(ctx):
                    ctx.call_at(10**10, lambda _: seen.append(ctx.observe(lambda worker: worker.drift)))
                    return create(ctx)

                return nodes | {0: observe_later}

        return Observing()

    seen = []
    run(observing(decentral.Federated), decentral.FedBuff(SGD), cluster=Cluster())
    assert seen[0] > 0
    with raises_with(ProtocolError, "worker 0", "server"):
        run(observing(decentral.Server), decentral.SGD(SGD), cluster=Cluster())


@pytest.mark.parametrize("stop", [400.0, StopAtGradients(2000)])
def test_divergence_during_event_generation_is_the_usual_error(stop):
    def probe(node):
        int(node.ctx.observe(lambda worker: worker.drift))  # This would fail on NaN and on infinity.

    explosive = {"kind": "sgd", "learning_rate": 1e12}
    with pytest.raises(Diverged):
        run(Probing(probe), Gossip(explosive), stop=stop, record=Record(count=2, evaluate=False))
    with pytest.raises(Diverged):
        run(Rounds(), EventTriggered(explosive, gamma=0.5, threshold=0.1), stop=stop)


def test_options_that_need_the_events_first_are_rejected():
    with raises_invalid("executor", got="batched"):
        run(SendOnDrift(), executor="batched")
    with raises_invalid("constants", got="realized"):
        run(SendOnDrift(), constants="realized")
    with raises_invalid("algorithm.rescale", got="realized_rate"):
        run(SendOnDrift(), decentral.ADPSGD(SGD, rescale="realized_rate"))
    with raises_with(ProtocolError, "SendOnDrift", "decentral.simulate"):
        SendOnDrift().timeline(SendOnDrift().environment(RING, Requirements()), decentral.StopAtTime(5.0), 0)
    with raises_invalid("requirements.may_stay_silent", got=True):
        Requirements(may_stay_silent=True)


def test_algorithms_and_tuning_trials_of_one_spec_get_their_own_events(tmp_path):
    def table(name, rate):
        optimizer = {"kind": "sgd", "learning_rate": rate}
        return {
            "kind": "event_triggered",
            "name": name,
            "gamma": 0.5,
            "threshold": 0.5,
            "optimizer": optimizer,
        }

    spec = {
        "name": "triggered",
        "problem": {"kind": "quadratic", "d": 3, "heterogeneity": 1.0, "seed": 0},
        "topology": {"kind": "ring", "n": N},
        "protocol": {"kind": "rounds"},
        "cluster": {"links": {"latency_s": 0.1, "bandwidth_bytes_per_s": 8.0}},
        "stop": {"kind": "time", "time_s": 30.0},
        "record": {"count": 2},
        "algorithm": [table("slow", 1e-4), table("fast", 0.1)],
        "tune": {"seeds": 1, "algorithm": {"fast": {"optimizer.learning_rate": [1e-4, 0.1, 1e30]}}},
    }
    slow, fast = decentral.run(spec, out=tmp_path / "run", plot=False)
    assert fast.info["hyper_parameters"]["optimizer"]["learning_rate"] == 0.1
    assert slow.info["trace_hash"] != fast.info["trace_hash"]
    assert slow.metrics["gradients"][0, -1] > fast.metrics["gradients"][0, -1]


@pytest.mark.parametrize("overlap", [False, True])
def test_a_round_takes_a_transmission_only_if_some_worker_sends(overlap):
    algorithm = EventTriggered(SGD, gamma=0.5, threshold=0.3)
    result = simulate(
        PROBLEM, named("star", n=N), algorithm, Rounds(overlap=overlap), cluster=SLOW, stop=40.0
    )
    trace = result.trace
    mixes = np.flatnonzero(trace.op == len(trace.ops) - 1)
    record = Record(events=tuple(mixes + 1), states=True, evaluate=False)
    again = replay(trace, PROBLEM, algorithm, environment=result.environments, record=record)
    broadcasts = np.array([state.broadcasts for state in again.states])
    anyone_sent = np.diff(broadcasts, axis=0, prepend=0).any(1)
    assert 0 < anyone_sent.sum() < len(mixes)
    np.testing.assert_allclose(trace.duration_s[mixes], 0.1 + MESSAGE_S * anyone_sent)
    degrees = named("star", n=N).degrees
    assert broadcasts[-1] @ degrees != broadcasts[-1].sum() * degrees.mean()
    assert result.metrics["messages"][0, -1] == broadcasts[-1] @ degrees
    assert result.metrics["bytes"][0, -1] == broadcasts[-1] @ degrees * 24


@pytest.mark.parametrize(("threshold", "cluster"), [(0.0, SLOW), (0.3, Cluster(links=Links(latency_s=0.1)))])
def test_silence_that_cannot_change_the_timing_is_not_observed(threshold, cluster):
    result = run(Rounds(), EventTriggered(SGD, gamma=0.5, threshold=threshold), cluster=cluster)
    assert result.info["executor"] == "batched"
    assert (
        result.info["trace_hash"] == run(Rounds(), CHOCO(SGD, None, 0.5), cluster=cluster).info["trace_hash"]
    )


def test_states_that_outgrow_the_memory_while_they_are_observed_are_rejected(monkeypatch):
    n, copy_bytes = 40, 8 * 2**12
    problem = decentral.Problem.from_loss(
        lambda params, state, batch, key: (jnp.mean((params - batch.mean()) ** 2), state),
        np.zeros(2**12),
        np.arange(2.0 * n),
        n=n,
    )
    gc.collect()
    used = [sum(array.nbytes for array in jax.live_arrays())]

    def available_bytes():
        """Emulate a machine with memory for 60 copies of the parameters. The workers need 120."""
        used.append(sum(array.nbytes for array in jax.live_arrays()))
        return 60 * copy_bytes - (used[-1] - used[0])

    def probe(node):
        node.ctx.observe(lambda worker: worker.drift)
        assert available_bytes() > 0

    monkeypatch.setattr("decentral.host_memory.available_bytes", available_bytes)
    monkeypatch.setattr("decentral.executor.sequential.memory.NEGLIGIBLE_BYTES", 0)
    algorithm = Gossip({"kind": "adam", "learning_rate": 0.1})
    with raises_invalid("memory"):
        simulate(problem, named("ring", n=n), algorithm, Probing(probe), stop=2.0, executor="sequential")
    assert max(used) - used[0] > 30 * copy_bytes


def test_observed_states_leave_a_device_that_is_too_small(monkeypatch):
    stores, create = [], Store.__init__

    def remembered(store, *arguments, **options):
        create(store, *arguments, **options)
        stores.append(store)

    monkeypatch.setattr(Store, "__init__", remembered)
    n, width = 12, 4096
    limit_bytes, algorithm = 20 * 32 * width, Gossip({"kind": "adam", "learning_rate": 1e-4})
    simulate(
        network(n, width, batch_size=2),
        named("ring", n=n),
        algorithm,
        SendOnDrift(1e9),
        stop=2.5,
        record=Record(count=1),
        devices=decentral.Devices(1, memory_gib=limit_bytes / 2**30),
    )
    first_pass, second_pass = (store for store in stores if not store.is_dry)
    assert (
        max(first_pass.peak_device_bytes, second_pass.peak_device_bytes)
        <= limit_bytes
        < first_pass.peak_bytes
    )
