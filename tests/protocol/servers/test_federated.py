"""The federated protocol: its events, and asynchronous local SGD on them."""

import copy
from types import SimpleNamespace

import numpy as np
import pytest

from decentral import (
    SGD,
    AsyncLocalSGD,
    Cluster,
    DecoupledDiLoCo,
    Faults,
    FedBuff,
    Federated,
    HALoS,
    Links,
    MomentumLookAhead,
    Record,
    Server,
    StopAtTime,
    Trace,
    replay,
    simulate,
)
from decentral.algorithm import Ringleader
from decentral.analysis.activity import Outcome, activity
from decentral.analysis.staleness import staleness
from decentral.analysis.traffic import bytes_per_link
from decentral.cluster.compute import LogNormal
from decentral.executor.batched.schedule import make_plan
from decentral.problem import Quadratic
from decentral.simulation.driver import run_to_end
from decentral.simulation.environment import environment_of
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from decentral.topology import named
from decentral.trace.merging import merge
from tests.helpers.errors import raises_invalid

N = 5
ROWS = np.arange(3.0 * N).reshape(N, 3)
CURVATURE, CENTER = 1 + np.sin(ROWS) ** 2, 2 * np.cos(3 * ROWS)
PROBLEM = Quadratic.of(CURVATURE, CENTER)
ALGORITHM = AsyncLocalSGD({"kind": "sgd", "learning_rate": 0.05}, local_steps=3)
SLOW_LINKS = {"latency_s": 0.2, "bandwidth_bytes_per_s": 1e3}
FAULTS = Faults(loss=0.1, crash_every_s=10.0, down_s=2.0, partitions=((20.0, 25.0, 2),))
CLUSTER = Cluster(LogNormal(1.0, 0.5), Links(**SLOW_LINKS), FAULTS, speeds=(1.0, 0.5, 2.0))


def run(protocol, cluster=CLUSTER, algorithm=ALGORITHM, stop=60.0, seed=0):
    """Return a validated trace and its environment."""
    environment = environment_of(protocol, named("ring", n=N), algorithm, PROBLEM, cluster)
    trace = protocol.timeline(environment, StopAtTime(stop), seed)
    trace.validate()
    make_plan(trace)
    return trace, environment


def events(trace):
    """Yield ``(name, operands)`` for each event."""
    for code, operands in zip(trace.op, trace.operands.tolist(), strict=True):
        yield trace.ops[code].name, operands


def servers_of(trace, algorithm=ALGORITHM, environment=None):
    """Return the algorithm with its step sizes, and every server's final parameters."""
    simulation = Simulation(
        replay_setup(trace, PROBLEM, algorithm, environment=environment, record=Record(count=3))
    )
    return run_to_end(simulation).algorithm, np.asarray(simulation.executor.banks["server"].x)


class PlainServer:
    """Algorithm 3 of arXiv:2401.09135, with a discount for stale updates.

    The servers of the other papers follow below.
    """

    def __init__(self, rate=0.7, beta=0.9, buffer=N, c=0.0, discount=0.0):
        self.rate, self.beta, self.buffer, self.c, self.discount = rate, beta, buffer, c, discount
        self.x, self.m, self.t, self.held = np.zeros(3), np.zeros(3), 0, []
        self.start, self.since, self.steps = np.zeros(3), 0, 0

    def take(self, g, since, steps):
        self.held.append(g / (1 + self.t - since) ** self.discount)
        g, share = self.held[-1], self.c
        if len(self.held) == self.buffer:
            self.m, self.held = self.beta * self.m + np.mean(self.held, axis=0), []
            share = 1 - self.c * self.buffer + self.c
        self.x, self.t = (
            self.x - self.rate * (share * self.beta * self.m + g / self.buffer),
            self.t + 1,
        )

    def reply(self):
        return self.x, self.t


class PlainFedBuff(PlainServer):
    def take(self, g, since, steps):
        self.held.append(g / np.sqrt(1 + self.t - since))
        if len(self.held) == self.buffer:
            self.x, self.t, self.held = self.x - np.mean(self.held, axis=0), self.t + 1, []


class PlainLookAhead(PlainServer):
    def take(self, g, since, steps):
        self.m = self.beta * self.m + (1 - self.beta) * g
        self.x = self.x - self.rate * (self.beta * self.m + g)


class PlainSyncer(PlainServer):
    def take(self, g, since, steps):
        self.held.append((g, steps))

    def reply(self):
        if self.held:
            changes, weights = map(np.array, zip(*self.held, strict=True))
            lengths = np.linalg.norm(changes, axis=1)
            direction = np.average(changes / lengths[:, None], axis=0, weights=weights)
            g = np.average(lengths, weights=weights) * direction / np.linalg.norm(direction)
            self.m, self.held = self.beta * self.m + g, []
            self.x = self.x - self.rate * (self.beta * self.m + g)
        return self.x, 0


def from_the_paper(trace, servers, merge):
    """Return every server's final parameters.

    ``merge`` is the weight with which a region merges a reply. If it is None, all keep
    their local progress.
    """
    workers = [
        SimpleNamespace(x=np.zeros(3), start=np.zeros(3), since=0, steps=0) for _ in range(N)
    ]
    points, sent, replies = {}, {}, {}

    def leave(end):
        return (end.start - end.x, end.since, end.steps), end.x

    def come_back(end, reply, x_sent, share=1.0):
        (end.start, end.since), end.steps = reply, 0
        if merge is None:
            end.x = end.start + end.x - x_sent
        else:
            end.x = end.start = (1 - share) * end.x + share * end.start

    for name, (i, a, b, d) in events(trace):
        worker = workers[i]
        if name == "gradient_start":
            points[a] = worker.x
        elif name == "gradient_commit":
            worker.x, worker.steps = (
                worker.x - 0.05 * CURVATURE[i] * (points[a] - CENTER[i]),
                worker.steps + 1,
            )
        elif name == "upload":
            sent[a] = leave(worker)
        elif name == "relay":
            sent[b] = leave(servers[a])
        elif name == "accept":
            come_back(worker, *replies[a])
        elif name == "download":
            server = copy.copy(servers[a])
            server.held = []
            replies[b] = server.reply(), worker.x
        elif name == "adopt":
            come_back(servers[a], *replies[b], merge)
        elif name == "sync":
            servers[a].take(*leave(worker)[0])
            come_back(worker, servers[a].reply(), worker.x)
        if name in ("answer", "collect"):
            servers[a].take(*sent[b][0])
        if name in ("answer", "respond"):
            replies[d] = servers[a].reply(), sent[b][1]
    return [server.x for server in servers]


REGIONS = Federated(regions=2, region_steps=3, overlap=True)
QUORUM = Federated(steps="speed", overlap=True, quorum=2, grace_s=0.7)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options", "protocol", "cluster", "servers", "merge"),
    [
        (
            AsyncLocalSGD,
            {"buffer": 2, "activation": 0.1, "discount": 0.5},
            Federated(),
            CLUSTER,
            [PlainServer(0.7, 0.9, 2, 0.1, 0.5)],
            None,
        ),
        (AsyncLocalSGD, {"outer_momentum": 0.3}, QUORUM, CLUSTER, [PlainServer(beta=0.3)], None),
        # Without a buffer, the default momentum of 0.9 diverges on stale updates.
        (
            AsyncLocalSGD,
            {"buffer": 1, "outer_momentum": 0.3},
            Federated(),
            Cluster(LogNormal(1.0, 0.5)),
            [PlainServer(beta=0.3, buffer=1)],
            None,
        ),
        (
            AsyncLocalSGD,
            {"outer_momentum": 0.5, "buffer": 2},
            REGIONS,
            CLUSTER,
            [PlainServer(0.7, 0.5, 2)] * 3,
            None,
        ),
        (FedBuff, {"buffer": 3}, Federated(overlap=True), CLUSTER, [PlainFedBuff(buffer=3)], None),
        (MomentumLookAhead, {}, Federated(), CLUSTER, [PlainLookAhead()], None),
        (
            HALoS,
            {},
            REGIONS,
            CLUSTER,
            [PlainServer(0.3, 0.5, 2), *[PlainServer(3.2, 0.9, 16)] * 2],
            0.25,
        ),
        (DecoupledDiLoCo, {}, QUORUM, CLUSTER, [PlainSyncer()], 1.0),
    ],
)
def test_the_papers_equations(kind, options, protocol, cluster, servers, merge):
    algorithm = kind(ALGORITHM.optimizer, local_steps=3, **options)
    trace, environment = run(protocol, cluster, algorithm)
    expected = from_the_paper(trace, list(map(copy.deepcopy, servers)), merge)
    np.testing.assert_allclose(servers_of(trace, algorithm, environment)[1], expected, rtol=1e-10)


@pytest.mark.parametrize(
    ("quorum", "grace_s", "at_s", "replied"),
    [(2, 0.0, 2.0, 2), (2, 1.5, 3.5, 3), (1, 6.0, 5.0, N), (N, 9.0, 5.0, N)],
)
def test_replies_wait_for_the_quorum_and_the_grace_window(quorum, grace_s, at_s, replied):
    """Worker i sends after i + 1 seconds."""
    protocol = Federated(local_steps=1, quorum=quorum, grace_s=grace_s)
    trace, _ = run(protocol, Cluster(speeds=tuple(1 / np.arange(1, N + 1))), stop=20.5)
    times, counts = np.unique(
        trace.time_s[[name == "accept" for name, _ in events(trace)]], return_counts=True
    )
    assert (times[0], counts[0]) == (at_s, replied)
    assert counts.min() >= quorum
    if replied == N:  # a window that was cut short does not end the next one
        assert times.tolist() == [5, 10, 15, 20]


@pytest.mark.parametrize(
    ("options", "at_s", "replied"),
    [
        ({"grace_s": 0.5}, 1.0, 1),
        ({"grace_s": 1.5}, 2.0, 2),
        ({"grace_s": 1.5, "quorum": 3}, 4.0, 4),
    ],
)
def test_a_grace_window_with_lookahead_ends_at_its_last_message(options, at_s, replied):
    """Worker i sends after i + 1 seconds."""
    protocol = Federated(local_steps=1, grace="lookahead", **options)
    trace, _ = run(protocol, Cluster(speeds=tuple(1 / np.arange(1, N + 1))), stop=6.5)
    times, counts = np.unique(
        trace.time_s[[name == "accept" for name, _ in events(trace)]], return_counts=True
    )
    assert (times[0], counts[0]) == (at_s, replied)


def test_lookahead_waits_no_longer_than_the_window_for_a_worker_that_is_late():
    """Worker 0's message arrives at 1.4 s.

    The others finish within its window, but their messages arrive after it.
    """
    cluster = Cluster(speeds=(1.0, *[1 / 1.8] * (N - 1)), links=Links(latency_s=0.4))
    trace, _ = run(Federated(local_steps=1, grace="lookahead", grace_s=0.5), cluster, stop=3.0)
    assert trace.time_s[[name == "respond" for name, _ in events(trace)]][0] == pytest.approx(1.9)


@pytest.mark.parametrize(("rounding", "steps"), [(None, 2), ("down", 2), ("up", 3)])
def test_rounding_of_steps_by_speed(rounding, steps):
    protocol = Federated(local_steps=5, steps="speed", steps_rounding=rounding)
    trace, _ = run(protocol, Cluster(speeds=(1.0, 0.5)), stop=6.5)
    assert set(trace.time_s[[name == "sync" for name, _ in events(trace)]]) == {5, 2 * steps}


@pytest.mark.slow
def test_steps_that_a_reply_replaces_do_not_count():
    """A worker takes three steps, waits about two seconds for the reply, and takes three more."""
    algorithm = DecoupledDiLoCo(ALGORITHM.optimizer, local_steps=3)
    trace, _ = run(
        Federated(overlap=True), Cluster(links=Links(latency_s=1.1)), algorithm, stop=14.0
    )
    assert set(trace.time_s[[name == "upload" for name, _ in events(trace)]]) == {3, 8, 13}


@pytest.mark.parametrize(
    ("options", "rejected"),
    [
        ({"quorum": N + 1}, raises_invalid("protocol.quorum")),
        ({"grace_s": 1.0}, raises_invalid("protocol", "quorum", "grace_s")),
        ({"regions": 2}, raises_invalid("protocol.regions", got=2)),
    ],
)
def test_settings_that_an_algorithm_does_not_support_are_rejected(options, rejected):
    with rejected:
        run(Federated(**options), algorithm=Ringleader(ALGORITHM.optimizer))


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [CLUSTER, Cluster(LogNormal(1.0, 0.5), speeds=(1.0, 0.1, 5.0))])
def test_ringleader_keeps_a_table_of_everyones_gradients(cluster):
    """A reference implementation of the two phases of a round, without masks."""
    algorithm = Ringleader({"kind": "sgd", "learning_rate": 0.3})
    trace, environment = run(Federated(), cluster, algorithm, stop=100.0)
    x, points, gradients, sent, replies = np.zeros(3), {}, {}, {}, {}
    pulled = np.zeros((N, 3))
    table, later, may_step = [[] for _ in range(N)], [[] for _ in range(N)], set()

    def serve(i, gradient):
        nonlocal x, table, later
        if may_step and i not in may_step:
            later[i].append(gradient)
            return pulled[i].copy()
        table[i].append(gradient)
        if not may_step:
            if not all(table):
                return pulled[i].copy()
            may_step.update(range(N))
        x = x - 0.3 * np.mean([np.mean(own, axis=0) for own in table], axis=0)
        may_step.remove(i)
        if not may_step:
            table, later = later, [[] for _ in range(N)]
        return x

    for name, (i, a, b, d) in events(trace):
        if name == "gradient_start":
            points[a] = pulled[i].copy()
        elif name == "gradient_commit":
            gradients[i] = CURVATURE[i] * (points[a] - CENTER[i])
        elif name == "upload":
            sent[a] = gradients[i]
        elif name == "answer":
            replies[d] = serve(i, sent[b])
        elif name == "accept":
            pulled[i] = replies[a]
        elif name == "sync":
            pulled[i] = serve(i, gradients[i])
    np.testing.assert_allclose(servers_of(trace, algorithm, environment)[1][0], x, rtol=1e-10)


@pytest.mark.slow
def test_fast_workers_do_not_pull_ringleader_to_their_own_data():
    """Speeds 1 to 16: a server that steps along each gradient ends far off, Ringleader at the
    optimum of the mean.
    """
    cluster = Cluster(speeds=(1.0, 2.0, 4.0, 8.0, 16.0))
    optimizer, distance = {"kind": "sgd", "learning_rate": 0.05}, []
    for algorithm, protocol in ((SGD(optimizer), Server()), (Ringleader(optimizer), Federated())):
        result = simulate(
            PROBLEM, named("ring", n=N), algorithm, protocol, cluster=cluster, stop=200.0
        )
        distance.append(result.metrics["distance_to_optimum"][0, -1])
    assert distance[0] > 0.1
    assert distance[1] < 1e-20


@pytest.mark.slow
def test_messages_that_take_no_time_are_one_event():
    """``sync`` is equivalent to ``upload``, ``answer`` and ``accept`` at the same instant."""
    cluster = Cluster(LogNormal(1.0, 0.5))
    at_once, environment = run(Federated(), cluster)
    # This partition starts after the run has ended.
    apart, _ = run(
        Federated(), Cluster(LogNormal(1.0, 0.5), faults=Faults(partitions=((90.0, 91.0, 2),)))
    )
    assert at_once.counts["sync"] == apart.counts["answer"] == apart.counts["accept"] > 50
    assert at_once.counts["answer"] == apart.counts["sync"] == 0
    one, other = (
        replay(trace, PROBLEM, ALGORITHM, environment=environment).final.x
        for trace in (at_once, apart)
    )
    np.testing.assert_allclose(one, other, rtol=1e-12)


def test_workers_wait_for_replies_unless_they_overlap():
    """With gradients of 1 s and a latency of 1 s, a worker waits 2 s after three steps, or with
    overlap keeps computing.
    """
    cluster = Cluster(links=Links(latency_s=1.0))
    waiting, computing = (
        run(Federated(overlap=overlap), cluster, stop=30.5)[0] for overlap in (False, True)
    )
    assert waiting.counts["gradient_commit"] == N * 3 * 6
    assert computing.counts["gradient_commit"] == N * 30
    starts = [
        k
        for k, (name, who) in enumerate(events(waiting))
        if name == "gradient_start" and who[0] == 0
    ]
    assert waiting.time_s[starts].tolist()[:7] == [0, 1, 2, 5, 6, 7, 10]


def test_slow_workers_take_fewer_steps():
    """With H = 8, workers of speeds 1, 0.5 and 0.2 compute 8, 4 and 1 gradients per message."""
    cluster = Cluster(speeds=(1.0, 0.5, 0.2))
    trace, _ = run(Federated(local_steps=8, steps="speed"), cluster, stop=80.5)

    def count(op):
        return np.bincount([who[0] for name, who in events(trace) if name == op], minlength=N)

    gradients, syncs = count("gradient_commit"), count("sync")
    assert gradients[:3].tolist() == [80, 40, 16]
    assert syncs[:3].tolist() == [10, 10, 16]


@pytest.mark.slow
def test_no_worker_waits_forever():
    """With half of all messages lost, and workers down half of the time, each message
    eventually gets one reply.
    """
    faults = Faults(loss=0.5, crash_every_s=5.0, down_s=5.0)
    trace, _ = run(
        Federated(), Cluster(LogNormal(1.0, 0.5), Links(**SLOW_LINKS), faults), stop=500.0
    )
    sent, replied, accepted = (trace.counts[name] for name in ("upload", "answer", "accept"))
    accepted += trace.counts["discard"] - trace.counts["download"]
    assert sent - N <= accepted <= replied <= sent
    last = {
        who[0]: at
        for at, (name, who) in zip(trace.time_s, events(trace), strict=True)
        if name == "accept"
    }
    assert len(last) == N
    assert min(last.values()) > 400


@pytest.mark.slow
def test_several_servers(tmp_path):
    """Two servers in one trace, each with its own workers, equal two runs with one server.

    Both seeds are saved and reloaded.
    """

    def drawn(seed, servers, mine=range(N)):
        random, rows = np.random.default_rng(seed), []
        for at in range(200):
            worker, syncs = int(random.integers(N)), random.random() < 0.3
            if worker in mine:
                rows.append((at, int(syncs), (worker, worker % servers if syncs else -1)))
        time_s, op, operands = zip(*rows, strict=True)
        banks = (("server", servers),) if servers > 1 else ()
        return Trace.from_arrays(
            time_s, op, operands, n_workers=N, ops=("gradient", "sync"), seed=seed, banks=banks
        )

    merge([drawn(0, 2), drawn(1, 2)]).save(tmp_path / "trace.npz")
    together = Trace.load(tmp_path / "trace.npz")
    assert together.of_seed(1).hash == drawn(1, 2).hash
    alone = [
        servers_of(drawn(seed, 1, range(first, N, 2)))[1][0] for seed in (0, 1) for first in (0, 1)
    ]
    np.testing.assert_allclose(servers_of(together)[1], alone, rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "cluster"), [(Federated(), CLUSTER), (Federated(), None), (QUORUM, CLUSTER)]
)
def test_the_messages_of_a_federated_run(protocol, cluster):
    """Every message is received, lost or in flight."""
    trace, _ = run(protocol, cluster)
    done = activity(trace).messages
    lost = trace.counts["upload_again"] + trace.counts["answer_again"]
    assert done.worker.size == trace.messages_of_events.sum()
    assert (done.outcome == Outcome.LOST).sum() == lost + trace.counts.get("discard", 0)
    assert (lost > 0) == (cluster is not None)


def test_staleness_of_messages():
    """Workers upload in turn, so all others update the server between two uploads.

    Bytes count both directions.
    """
    workers = np.arange(3 * N) % N
    trace = Trace.from_arrays(
        np.arange(3.0 * N),
        np.zeros(3 * N, int),
        np.stack([workers, 0 * workers], 1),
        n_workers=N,
        ops=["sync"],
    )
    assert staleness(trace).server_steps.tolist() == [*range(N), *(N - 1,) * 2 * N]
    traffic = bytes_per_link(trace, message_bytes=100, model_bytes=10)
    assert traffic.bytes_sent.tolist() == [30.0] * N + [300.0] * N


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*was ever applied")
def test_streamed_events():
    """With two seeds and regional servers, streamed events give the same metrics as stored ones,
    including the bytes.
    """
    kept, drawn = (
        simulate(
            PROBLEM,
            named("ring", n=N),
            ALGORITHM,
            Federated(regions=2),
            cluster=CLUSTER,
            stop=30.0,
            seeds=2,
            record=Record(count=3, trace=trace),
        ).metrics
        for trace in (True, False)
    )
    for name, values in kept.items():
        np.testing.assert_allclose(drawn[name], values, rtol=1e-12, err_msg=name)


def test_a_download_after_an_outage_does_not_inflate_the_staleness_of_later_messages():
    trace, _ = run(Federated(), Cluster(faults=Faults(down=((1, 4.0, 5.5),))))
    assert trace.counts["download"] == 1
    assert staleness(trace).server_steps[-2 * N :].tolist() == [N - 1] * 2 * N
