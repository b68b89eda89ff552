"""Tests of ACCO, DPU and WP: their updates, their stability, and the timing of their
overlapped all-reduces.
"""

import itertools
import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import decentral
from decentral import ACCO, DPU, SGD, WP, AllReduce, Overlapped, Record, replay, simulate
from decentral.cluster import Cluster, Faults, Links
from decentral.cluster.compute import Constant, LogNormal
from decentral.errors import DivergenceWarning, RunFailed
from decentral.problem import Quadratic
from decentral.protocol import Requirements, StepCosts, StopAtGradients, StopAtTime
from decentral.topology import named
from tests.helpers.cases import durations_ns, unfolded
from tests.helpers.errors import raises_invalid, raises_with
from tests.helpers.example_traces import rounds_of_counts
from tests.helpers.paths import DATA
from tests.helpers.rounds import CLUSTERS, check_timeline

BATCHES = Requirements(patterns=("batches",))
GRADIENT = Requirements(patterns=("gradient",))
COSTS = StepCosts(model_bytes=1000)


def run(protocol, cluster=None, n=8, stop=100.0, seed=1):
    requirements = BATCHES if isinstance(protocol, Overlapped) else GRADIENT
    environment = protocol.environment(named("complete", n=n), requirements, cluster, COSTS)
    trace = protocol.timeline(
        environment, StopAtTime(stop) if isinstance(stop, float) else stop, seed
    )
    trace.validate()
    return unfolded(trace)


def events(trace, name):
    """Return the indices of the events of one op."""
    return np.flatnonzero(np.array([op.name for op in trace.ops])[trace.op] == name)


def counts_of(trace):
    """Return the number of micro-batches that each worker contributes to each collective,
    shape ``(collectives, workers)``.
    """
    groups, n = trace.groups, trace.n_workers
    table = np.repeat(np.arange(len(groups)), groups.sizes)
    return np.bincount(table * n + groups.sender, minlength=len(groups) * n).reshape(-1, n)


# -- recorded runs ---------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def recorded():
    with np.load(DATA / "acco_quadratic.npz") as file:
        return {key: file[key] for key in file.files}


@pytest.mark.slow
@pytest.mark.parametrize("released", [False, True])
@pytest.mark.parametrize(("name", "algorithm"), [("acco", ACCO), ("dpu", DPU)])
def test_recorded_runs_are_reached(recorded, name, algorithm, released):
    """The parameters loaded after each collective match the authors' code, for 3 workers with
    given micro-batch counts.
    """
    counts = np.vstack([np.ones((1, 3), int), recorded["counts"][:-1]])
    trace = rounds_of_counts(counts)
    # The authors' gradient is A x - b + noise[i, m].
    center = np.linalg.solve(recorded["A"], recorded["b"])
    problem = Quadratic.of(
        np.tile(recorded["A"], (3, 1, 1)), np.tile(center, (3, 1)), noise_table=recorded["noise"]
    )
    b1, b2 = recorded["betas"].tolist()
    optimizer = {
        "kind": "adamw",
        "learning_rate": float(recorded["lr"]),
        "weight_decay": float(recorded["wd"]),
    }
    optimizer |= {"b1": b1, "b2": b2, "eps": float(recorded["eps"])}
    first = {"first_twice": True} if algorithm is DPU and not released else {}
    algorithm = algorithm(optimizer=optimizer, released=released, **first)
    ends = tuple(events(trace, "reduce") + 1)
    record = Record(events=ends, states=True)
    result = replay(trace, problem, algorithm, initial=recorded["theta0"], record=record)
    loaded = np.concatenate([algorithm.query_point(state) for state in result.states])
    reference = recorded[f"{name}_loaded_params" + ("" if released else "_paper")]
    assert np.abs(loaded - reference[1:]).max() <= 1e-10
    steps = [int(state.optimizer[0].count[0]) for state in result.states]
    if released or name == "dpu":
        assert steps == recorded[f"{name}_adam_step"].tolist()
    else:
        assert steps == [0, 1, 1, 2, 2, 3, 3, 4, 4, 5, 5, 6]
    if released or name == "acco":
        used = [int(state.count[0]) for state in result.states]
        assert used == recorded[f"{name}_count_round"].tolist()
    updates = result.metrics["updates"][0]
    assert updates.tolist() == [r // 2 if name == "acco" else r for r in range(1, 13)]


# -- stability on quadratics (A2, A3) --------------------------------------------------------------

OPTIMIZER = {"kind": "sgd", "learning_rate": 1.0}


def disturbed(curvatures, gradients):
    """Return a diagonal quadratic for two identical workers that start at 1, with noise on their
    first 4 gradients.

    The noise excites all modes of the recursion. Without it, ACCO keeps ``x = ahead`` and reduces
    to gradient descent.
    """
    noise = np.zeros((2, gradients, len(curvatures)))
    noise[:, :4] = np.random.default_rng(0).standard_normal((4, len(curvatures)))
    ones = np.ones((2, len(curvatures)))
    return Quadratic.of(curvatures * ones, 0 * ones, noise_table=noise, initial=ones[0])


def growth(algorithm, curvatures, updates):
    """Return each coordinate's growth factor per update at a learning rate of 1, over the second
    half of the updates.

    Complex roots cause oscillations, so the largest values of the first 40 and the last 40 updates
    of that half are compared.
    """
    each = algorithm.events_per_update
    if isinstance(algorithm, SGD):
        trace = run(AllReduce(), n=2, stop=StopAtGradients(2 * updates))
        ends = events(trace, "step")
    else:
        trace = rounds_of_counts(np.ones((updates * each, 2), int))
        ends = events(trace, "reduce")[each - 1 :: each]
    assert len(ends) == updates
    first = updates // 2
    ends = [*ends[first : first + 40], *ends[-40:]]
    record = Record(events=tuple(int(end) + 1 for end in ends), states=True)
    states = replay(trace, disturbed(curvatures, updates * each), algorithm, record=record).states
    sizes = np.abs([state.x[0] for state in states])
    return (sizes[40:].max(0) / sizes[:40].max(0)) ** (1 / (updates - 40 - first))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "limit"),
    [
        (SGD(OPTIMIZER), 2.0),
        (ACCO(OPTIMIZER), 2.0),
        (DPU(OPTIMIZER), 1.0),
        (WP(OPTIMIZER), (math.sqrt(5) - 1) / 2),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, float) else "",
)
def test_stability_limits(algorithm, limit):
    """The largest stable product of learning rate and curvature is found within 1 %, on a fine
    grid that is run at once.
    """
    curvatures = limit * np.linspace(0.98, 1.02, 41)
    with pytest.warns(DivergenceWarning):
        grows = growth(algorithm, curvatures, 1600) > 1
    found = curvatures[grows.argmax()]
    assert grows[-1]
    # There is a single threshold, below which the run converges and above which it diverges.
    np.testing.assert_array_equal(grows, curvatures >= found)
    assert found == pytest.approx(limit, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "expected"),
    [
        (SGD(OPTIMIZER), (0.5, 0.1)),
        (ACCO(OPTIMIZER), (0.5, 0.45)),
        (DPU(OPTIMIZER), (0.707, 0.949)),
        (WP(OPTIMIZER), (0.879, 1.25)),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, tuple) else "",
)
@pytest.mark.filterwarnings("ignore:.*the run diverged")  # WP is unstable at the larger curvature.
def test_spectral_radii(algorithm, expected):
    """The growth per update equals the spectral radius of the recursion, for learning rate x
    curvature = 0.5 and 0.9.
    """
    a = np.array([0.5, 0.9])
    roots = {
        SGD: [[1, x - 1] for x in a],
        ACCO: [[1, 1.5 * x - 1, x * (x - 1) / 2] for x in a],
        DPU: [[1, -1, x] for x in a],
        WP: [[1, -1, 2 * x, -x] for x in a],
    }[type(algorithm)]
    exact = [np.abs(np.roots(polynomial)).max() for polynomial in roots]
    np.testing.assert_allclose(exact, expected, rtol=0.005)
    np.testing.assert_allclose(growth(algorithm, a, 300), exact, rtol=0.01)


@pytest.mark.slow
def test_lyapunov_function_decreases():
    """ACCO's V = f(x) - f* + lr L (f(q) - f*) + L |x - q|^2 decreases at every update, on 400
    random quadratics with d = 5.

    The paper states this for lr L <= 0.5, and we observe it up to 1. Above 1, V rises on some
    quadratics, which shows that the test can fail.
    """
    rng, updates = np.random.default_rng(0), 60
    curvatures = 10 ** rng.uniform(-3, 0, (3, 400, 5))
    curvatures[:, :, 0] = 1
    # The values of lr L, with one row for each of the three ranges.
    steps = rng.uniform([[0.01], [0.5], [1.2]], [[0.5], [1.0], [1.99]], (3, 400))
    scale = (steps[..., None] * curvatures).ravel()
    trace = rounds_of_counts(np.ones((2 * updates, 2), int))
    record = Record(events=tuple(int(end) + 1 for end in events(trace, "reduce")), states=True)
    states = replay(trace, disturbed(scale, 2 * updates), ACCO(OPTIMIZER), record=record).states
    # The first half of batch t is evaluated at q_t, which comes from the collective before the one
    # that produces x_t.
    x, q = np.stack([s.x[0] for s in states[1::2]]), np.stack([s.ahead[0] for s in states[::2]])

    def of_each(values):
        return values.reshape(updates, 3, 400, 5).sum(-1)[3:]  # Skip the noisy updates.

    apart = of_each((x - q) ** 2)
    values = of_each(scale * x**2 / 2) + steps * of_each(scale * q**2 / 2) + steps * apart
    rises = (values[1:] > values[:-1] * (1 + 1e-9) + 1e-300).any((0, 2))
    assert apart[0].min() > 1e-13
    assert rises.tolist() == [False, False, True]


# -- when things happen ----------------------------------------------------------------------------


@pytest.mark.slow
@settings(max_examples=40, deadline=None, derandomize=True)
@given(
    group=st.integers(1, 3),
    warm_up=st.integers(0, 3),
    collective_s=st.sampled_from([0.0, 0.3, 1.0, 2.5]),
    sigma=st.sampled_from([0.0, 0.5]),
    speeds=st.sampled_from([(1.0,) * 4, (1.0, 1.0, 0.6, 0.25)]),
    seed=st.integers(0, 9),
)
def test_the_timing_rule(group, warm_up, collective_s, sigma, speeds, seed):
    """Compare the posts, the ends and each worker's micro-batch counts with a direct
    implementation of the rule.
    """
    cluster = Cluster(LogNormal(1.0, sigma) if sigma else Constant(1.0), speeds=speeds)
    trace = run(
        Overlapped(group=group, warm_up=warm_up, collective_s=collective_s), cluster, 4, 40.0, seed
    )
    start, ns = durations_ns(cluster, 4, seed, 60.0)
    draws = [ns[a:b].tolist() for a, b in itertools.pairwise(start)]
    length, end, now = round(collective_s * 1e9), 0, [0] * 4
    posts, ends, counts = [], [], []
    while end <= 40 * 10**9:
        synchronous, size = len(ends) < warm_up, 1 if not ends and not warm_up else group
        counts.append([0] * 4)
        for i in range(4):
            if synchronous or len(ends) == warm_up > 0:
                now[i] = end  # All workers start from the result of the last collective.
            while counts[-1][i] == 0 or now[i] < end:
                for _ in range(size):
                    now[i] += draws[i].pop(0)
                counts[-1][i] += size
        posts.append(max(now))
        end = posts[-1] + length
        ends.append(end)
    loads = [
        0,
        *(b if r < warm_up else a for r, (a, b) in enumerate(zip(posts, ends, strict=True))),
    ]
    within = [x / 1e9 for x in loads if x <= 40 * 10**9]
    assert trace.time_s[events(trace, "load")].tolist() == within
    reduces = events(trace, "reduce")
    assert trace.time_s[reduces].tolist() == [x / 1e9 for x in ends[: len(reduces)]]
    np.testing.assert_array_equal(counts_of(trace), counts[: len(reduces)])
    np.testing.assert_allclose(trace.duration_s[reduces], length / 1e9)
    took = [sum(trace.groups.duration_s[trace.groups.sender == i]) for i in range(4)]
    done = counts_of(trace).sum(0)
    for i in range(4):
        assert took[i] == pytest.approx(ns[start[i] : start[i] + done[i]].sum() / 1e9)


@pytest.mark.slow
@pytest.mark.parametrize("collective_s", [0.0, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0])
def test_gradients_and_updates_against_the_time_of_a_collective(collective_s):
    """With slower collectives, ACCO's workers still compute all the time, and updates become rarer
    and larger (claim A5).

    There are 8 workers with micro-batches of 1 s, measured in the steady state. With a collective
    of T seconds, DDP with 2 micro-batches per step computes for a fraction 2 / (2 + T) of the time.
    """
    trace = run(Overlapped(collective_s=collective_s), stop=2000.0)
    time_s, gradients = trace.time_s[events(trace, "reduce")], counts_of(trace).sum(1)
    span_s = time_s[-1] - time_s[10]
    assert gradients[11:].sum() / 8 / span_s == pytest.approx(1.0)
    update_s = 2 * max(1.0, math.ceil(collective_s))
    assert span_s / (len(time_s) - 11) * 2 == pytest.approx(update_s)
    # All 8 workers compute one gradient per second throughout an update.
    per_update = 8 * update_s
    assert gradients[11:].mean() * 2 == pytest.approx(per_update, rel=0.01)
    ddp = run(AllReduce(accumulate=2, collective_s=collective_s), stop=2000.0)
    rate = ddp.gradients_of_events.sum() / 8 / ddp.time_s[-1]
    assert rate == pytest.approx(2 / (2 + collective_s))
    published = {0: 1, 0.5: 0.8, 1: 0.67, 2: 0.5, 4: 0.33, 8: 0.2, 16: 0.11}[collective_s]
    assert rate == pytest.approx(published, abs=0.005)


@pytest.mark.slow
def test_a_collective_as_long_as_a_micro_batch_is_at_the_edge():
    """A collective of exactly 1 s gives 16 gradients per update, and a nanosecond more gives 32.

    With jitter the number lies in between.
    """

    def per_update(collective_s, cluster=None):
        trace = run(Overlapped(collective_s=collective_s), cluster, stop=1000.0)
        return 2 * counts_of(trace)[1:].sum(1).mean()

    assert per_update(1.0) == 16
    assert per_update(1.0 + 1e-9) == pytest.approx(32, rel=0.01)
    assert 16 < per_update(1.0, Cluster(LogNormal(1.0, 0.01))) < 32


@pytest.mark.slow
def test_without_no_sync_communication_is_paid_several_times():
    """With collectives of 2 s, DDP with 4 micro-batches per step takes 1.5 times ACCO's time, or
    3 times without no_sync.
    """
    overlapped = run(Overlapped(collective_s=2.0), stop=StopAtGradients(8000)).horizon_s
    for no_sync, ratio in ((True, 1.5), (False, 3.0)):
        ddp = run(
            AllReduce(accumulate=4, collective_s=2.0, no_sync=no_sync), stop=StopAtGradients(8000)
        )
        assert ddp.horizon_s == 1000 * ratio
        assert ddp.horizon_s / overlapped == pytest.approx(ratio, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slowdown", "published"), [(1, 999), (2, 1142), (4, 1230), (8, 1279)], ids=lambda x: str(x)
)
def test_a_slow_worker_costs_only_its_own_work(slowdown, published):
    """With one slow worker among 4, ACCO's throughput is at least 99 % of the sum of the
    speeds (claim A6).

    The published times end with the last gradient, whereas ours also include the last collective.
    """
    cluster = Cluster(speeds=(1.0, 1.0, 1.0, 1 / slowdown))
    trace = run(Overlapped(collective_s=0.5), cluster, 4, StopAtGradients(4000))
    assert trace.horizon_s == pytest.approx(published, rel=0.01)
    assert trace.gradients_of_events.sum() / trace.horizon_s >= 0.99 * (3 + 1 / slowdown)
    ddp = run(
        AllReduce(accumulate=2, collective_s=0.5), cluster, 4, StopAtGradients(4000)
    ).horizon_s
    assert ddp == {1: 1250, 2: 2250, 4: 4250, 8: 8250}[slowdown]
    assert ddp / trace.horizon_s == pytest.approx(
        {1: 1.25, 2: 1.97, 4: 3.46, 8: 6.45}[slowdown], rel=0.01
    )


@pytest.mark.slow
def test_links_and_the_optimizer_make_the_collective():
    """A ring all-reduce of 4 workers has 2 x 3 steps, each of one latency and a
    quarter of the bytes.

    The optimizer follows.
    """
    links = Links(latency_s=0.01, bandwidth_bytes_per_s=1e4)
    for kind, expected in (("ring", 6 * (0.01 + 0.1 / 4)), ("tree", 2 * 0.01 + 0.1)):
        for protocol in (
            Overlapped(collective=kind, optimizer_s=0.125),
            AllReduce(collective=kind, optimizer_s=0.125),
        ):
            trace = run(protocol, Cluster(links=links), 4, 20.0)
            reduces = trace.duration_s[trace.op == len(trace.ops) - 1]
            np.testing.assert_allclose(reduces, expected + 0.125)


# -- faults ----------------------------------------------------------------------------------------


@pytest.mark.slow
@settings(max_examples=40, deadline=None, derandomize=True)
@given(
    cluster=CLUSTERS,
    protocol=st.sampled_from(
        [Overlapped(), Overlapped(group=2, warm_up=2), Overlapped(collective_s=1.3)]
    ),
    seed=st.integers(0, 5),
)
def test_every_timeline(cluster, protocol, seed):
    """Timelines pass ``check_timeline``, each group's weights sum to 1, and no worker computes
    for longer than the run.
    """
    trace = check_timeline(
        protocol, protocol.environment(named("ring", n=4), BATCHES, cluster, COSTS), seed, 9.0
    )
    groups = trace.groups
    np.testing.assert_allclose(
        [groups.weight[a:b].sum() for a, b in itertools.pairwise(groups.start)], 1
    )
    assert np.bincount(groups.sender, groups.duration_s, 4).max(initial=0) <= 9.0 + 1e-6


@pytest.mark.slow
def test_crashes_and_returns():
    """A worker crashes within a group of micro-batches, or while the others are not yet ready,
    or all workers crash at once.
    """
    slow = Cluster(speeds=(1.0, 1.0, 0.5), faults=Faults(down=((0, 2.5, 3.5), (1, 8.25, 8.75))))
    trace = run(Overlapped(collective_s=0.5), slow, 3, 14.0)
    # Collectives start at 2, 4, 6, 8, 10 and 12 s. That at 4 s lacks worker 0, which rejoins at the
    # load of 4 s. That at 10 s lacks worker 1, which would have been ready at 9 s.
    np.testing.assert_array_equal(trace.time_s[events(trace, "load")], [0, 2, 4, 6, 8, 10, 12, 14])
    np.testing.assert_array_equal(
        counts_of(trace), [[1, 1, 1], [0, 2, 1], [1, 2, 1], [2, 2, 1], [2, 0, 1], [2, 1, 1]]
    )
    everyone = Cluster(faults=Faults(down=tuple((i, 1.5, 4.0 + i) for i in range(3))))
    trace = run(Overlapped(collective_s=0.25), everyone, 3, 7.0)
    # Worker 0 restarts at 4 s from the parameters loaded at 1 s. Workers 1 and 2 rejoin at the
    # loads of 5 s and 6 s.
    assert trace.time_s[events(trace, "reduce")].tolist() == [1.25, 5.25, 6.25]
    np.testing.assert_array_equal(counts_of(trace), [[1, 1, 1], [1, 0, 0], [1, 1, 0]])
    assert trace.operands[events(trace, "reduce"), 2].tolist() == [0, 1, 2]


def test_partitions():
    trace = run(Overlapped(), Cluster(faults=Faults(partitions=((0.5, 3.25, 1),))), 3, 6.0)
    assert trace.time_s[events(trace, "reduce")].tolist() == [3.25, 4.0, 5.0, 6.0]
    assert counts_of(trace)[1].tolist() == [3, 3, 3]  # All workers kept computing.
    with raises_with(RunFailed, "all-reduce", 1):
        run(Overlapped(), Cluster(faults=Faults(partitions=((0.5, float("inf"), 1),))), 3)


# -- baselines and runs ----------------------------------------------------------------------------

ADAMW = {"kind": "adamw", "learning_rate": 0.01, "b2": 0.95, "weight_decay": 0.1}


@pytest.mark.slow
def test_acco_learns_and_counts_its_updates():
    """The run uses ``simulate`` on a heterogeneous cluster. Each update takes two all-reduces."""
    problem = decentral.problem.mlp(n=4, hidden=(8,), batch_size=4)
    result = simulate(
        problem,
        named("complete", n=4),
        ACCO(ADAMW),
        Overlapped(),
        cluster=Cluster(speeds=(1.0, 1.0, 1.0, 0.25), links=Links(latency_s=0.25)),
        stop=StopAtGradients(240),
        record=Record(count=1),
    )
    loss = result.metrics["loss"]
    assert (loss[:, -1] < loss[:, 0] - 0.1).all()
    assert result.metrics["updates"][0, -1] == result.trace.counts["reduce"] // 2
    assert 240 <= result.metrics["gradients"][0, -1] < 240 + 16


@pytest.mark.parametrize(
    ("protocol", "rejected"),
    [
        (lambda: Overlapped(group=0), raises_invalid("protocol.group")),
        (lambda: Overlapped(warm_up=-1), raises_invalid("protocol.warm_up")),
        (lambda: Overlapped(collective="star"), raises_invalid("protocol.collective")),
        (lambda: Overlapped(collective_s=-1.0), raises_invalid("protocol.collective_s")),
        (lambda: Overlapped(optimizer_s=float("nan")), raises_invalid("protocol.optimizer_s")),
    ],
)
def test_bad_arguments_are_rejected(protocol, rejected):
    with rejected:
        protocol()


def test_incompatible_settings_are_rejected():
    with raises_invalid("stop.gradients", 8, got=7):
        run(Overlapped(), stop=StopAtGradients(7))
    assert run(Overlapped(), stop=StopAtGradients(8)).gradients_of_events.sum() == 8
    with raises_invalid("protocol", got="overlapped"):
        Overlapped().environment(named("complete", n=4), GRADIENT, costs=COSTS)
    with raises_invalid("protocol", "Overlapped", got="all_reduce"):
        AllReduce().environment(named("complete", n=4), BATCHES, costs=COSTS)
    with raises_invalid("optimizer.learning_rate", got=None):
        ACCO().resolve(None, None)


# -- memory (A7) -----------------------------------------------------------------------------------
