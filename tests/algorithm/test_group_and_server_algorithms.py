"""Tests of algorithms that communicate in groups, by mailbox or with a server, against closed
forms on hand-made traces.
"""

import contextlib

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import scipy

from decentral import Environment, Record, Trace, replay, simulate
from decentral.algorithm import (
    ADPSGD,
    ALGORITHMS,
    CHOCO,
    DADAO,
    DPSGD,
    SGD,
    SGP,
    A2CiD2,
    DeMo,
    DiLoCo,
    GASLoC,
    Gossip,
    LocalSGD,
    NoLoCo,
    SparseLoCo,
)
from decentral.cluster import Cluster, Faults, Links
from decentral.optimizer.base import as_optimizer
from decentral.problem import Problem, Quadratic
from decentral.protocol import Mailbox, Rendezvous, Requirements, Rounds
from decentral.topology import named
from decentral.topology.directed import named_directed
from decentral.trace.groups import Groups
from tests.helpers.errors import raises_invalid, warns_with


def sgd(learning_rate=0.1, **arguments):
    return {"kind": "sgd", "learning_rate": learning_rate, **arguments}


def quadratic(n, d=3, seed=0, same=False, **options):
    """Return a problem, its curvatures in [1, 2] and its minimizers from N(0, I).

    With ``same``, all workers are identical.
    """
    rng = np.random.default_rng(seed)
    curvature, center = 1 + rng.random((n, d)), rng.standard_normal((n, d))
    if same:
        curvature, center = (np.broadcast_to(part[:1], part.shape) for part in (curvature, center))
    return Quadratic.of(curvature, center, **options), curvature, center


def trace_of(events, n, tables=(), seed=0):
    """Return a trace with one event per second, from tuples ``(op, *operands)``."""
    width = max(len(event) for event in events)
    return Trace.from_arrays(
        np.arange(len(events), dtype=float),
        [event[0] for event in events],
        [event[1:] + (-1,) * (width - len(event)) for event in events],
        n_workers=n,
        ops=sorted({event[0] for event in events}),
        groups=Groups.of(tables),
        seed=seed,
    )


def table(matrix):
    """Return the receivers, senders and weights of the nonzero entries of a mixing matrix."""
    receiver, sender = np.nonzero(matrix)
    return receiver, sender, matrix[receiver, sender]


def final(events, n, problem, algorithm, *, tables=(), initial=None, environment=None, seed=0):
    trace = trace_of(events, n, tables, seed)
    record = Record(events=(len(trace),), evaluate=False)
    return replay(
        trace, problem, algorithm, record=record, initial=initial, environment=environment
    ).final


def average(n):
    return [(np.arange(n), np.arange(n), np.full(n, 1 / n))]


def ring(n):
    return named("ring", n=n).metropolis().toarray()


def round_of(n, *collective):
    return [*(("gradient", worker) for worker in range(n)), collective]


# -- outer steps of 2024 to 2026, each against a plain loop written from the paper's equations -----


def outer_rounds(n, rounds, steps, *collective):
    """Return a trace of rounds in which every worker computes gradients and then
    all communicate.
    """
    return [
        *(("gradient", worker) for _ in range(steps) for worker in range(n)),
        collective,
    ] * rounds


def largest_of_blocks(values, block, kept):
    """Zero all but the ``kept`` entries of largest magnitude in each row of each
    block of columns.
    """
    result = np.zeros_like(values)
    for first in range(0, values.shape[1], block):
        part = values[:, first : first + block]
        places = np.argsort(-np.abs(part), axis=1)[:, :kept]
        np.put_along_axis(
            result[:, first : first + block],
            places,
            np.take_along_axis(part, places, axis=1),
            axis=1,
        )
    return result


def over_senders(sent):
    return sent.sum(0) / np.maximum(np.count_nonzero(sent, axis=0), 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "mean"), [(SparseLoCo, over_senders), (DiLoCo, lambda sent: sent.mean(0))]
)
def test_what_is_not_sent_is_kept_back(kind, mean):
    n, steps, beta, rate = 4, 3, 0.95, 0.8
    problem, curvature, center = quadratic(n, d=8)
    algorithm = kind(
        sgd(0.1),
        compressor={"kind": "block_top_k", "side": 4, "fraction": 0.25},
        outer_learning_rate=rate,
        outer_momentum=0.0,
        error_feedback=beta,
    )
    state = final(
        outer_rounds(n, 20, steps, "average", 0, 0), n, problem, algorithm, tables=average(n)
    )
    theta, unsent = np.zeros(8), np.zeros((n, 8))
    for _ in range(20):
        x = np.tile(theta, (n, 1))
        for _ in range(steps):
            x -= 0.1 * curvature * (x - center)
        unsent = beta * unsent + theta - x
        sent = largest_of_blocks(unsent, 4, 1)
        unsent -= sent
        theta = theta - rate * mean(sent)
    np.testing.assert_allclose(state.x, np.tile(theta, (n, 1)), rtol=1e-10)
    np.testing.assert_allclose(state.unsent, unsent, rtol=1e-10)


@pytest.mark.slow
def test_demo_steps_along_signs_of_the_largest_cosines():
    n, beta, rate = 4, 0.9, 0.01
    problem, curvature, center = quadratic(n, d=8)
    compressor = {"kind": "block_top_k", "side": 4, "fraction": 0.5, "transform": "dct"}
    outer = {"kind": "sign_sgd", "learning_rate": rate}
    algorithm = DeMo(outer_optimizer=outer, compressor=compressor, error_feedback=beta)
    state = final(outer_rounds(n, 40, 1, "average", 0, 0), n, problem, algorithm, tables=average(n))
    theta, momentum = np.zeros(8), np.zeros((n, 8))
    for _ in range(40):
        momentum = beta * momentum + curvature * (theta - center)
        cosines = scipy.fft.dct(momentum.reshape(n, 2, 4), norm="ortho").reshape(n, 8)
        fast = scipy.fft.idct(
            largest_of_blocks(cosines, 4, 2).reshape(n, 2, 4), norm="ortho"
        ).reshape(n, 8)
        momentum -= fast
        mean = over_senders(largest_of_blocks(cosines, 4, 2))
        theta = theta - rate * np.sign(scipy.fft.idct(mean.reshape(2, 4), norm="ortho").ravel())
    np.testing.assert_allclose(state.x[0], theta, rtol=1e-10)


@pytest.mark.slow
def test_compressed_changes_go_from_everyone_to_everyone():
    """A value with its index has 8 bytes and takes 1 s to send, so a ring of 6 workers takes 5
    s plus 1 s of computation.
    """
    algorithm = DiLoCo(sgd(), local_steps=1, compressor={"kind": "top_k", "fraction": 0.25})
    cluster = Cluster(links=Links(bandwidth_bytes_per_s=8.0))
    ring = Rounds(collective="ring")
    result = simulate(
        quadratic(6, d=4)[0], named("ring", n=6), algorithm, ring, cluster=cluster, stop=60.5
    )
    assert result.metrics["bytes"][0, -1] == 10 * 6 * 5 * 8


@pytest.mark.slow
def test_muon_inside_diloco():
    """Matrices step along five Newton-Schulz iterations of their momentum (Jordan et al.), on
    f_i = |W - C_i|^2 / 2.
    """
    centers = np.random.default_rng(0).normal(size=(2, 3, 3))
    problem = Problem.from_sample_loss(
        lambda w, c: jnp.sum((w - c) ** 2) / 2, np.zeros((3, 3)), centers[:, None], dtype="float64"
    )
    algorithm = DiLoCo({"kind": "muon", "learning_rate": 0.05})
    state = final(outer_rounds(2, 5, 2, "average", 0, 0), 2, problem, algorithm, tables=average(2))
    theta, outer, inner = np.zeros((3, 3)), 0.0, 0.0
    for done in range(0, 10, 2):
        x = np.stack([theta, theta])
        for t in (done + 1, done + 2):
            inner = 0.95 * inner + 0.05 * (x - centers)
            u = 0.95 * inner / (1 - 0.95 ** (t + 1)) + 0.05 * (x - centers) / (
                1 - 0.95**t
            )  # optax corrects the bias
            u /= np.linalg.norm(u, axis=(1, 2), keepdims=True) + 1e-8
            for _ in range(5):
                a = u @ u.mT
                u = 3.4445 * u + (-4.775 * a + 2.0315 * a @ a) @ u
            x -= 0.05 * u
        outer = 0.9 * outer + theta - x.mean(0)
        theta = theta - 0.7 * (theta - x.mean(0) + 0.9 * outer)
    np.testing.assert_allclose(state.x[0], theta, rtol=1e-10)


@pytest.mark.slow
def test_gasloc_is_local_steps_and_accelerated_gossip():
    n, steps, eta, alpha, gamma = 6, 3, 0.9, 0.7, 0.4
    problem, curvature, center = quadratic(n)
    algorithm = GASLoC(
        sgd(0.1), outer_learning_rate=eta, gossip_step=alpha, momentum=gamma, local_steps=steps
    )
    events = outer_rounds(n, 25, steps, "mix", 0, 0)
    state = final(events, n, problem, algorithm, tables=[table(ring(n))])
    theta = before = np.zeros((n, 3))
    for _ in range(25):
        x = theta.copy()
        for _ in range(steps):
            x -= 0.1 * curvature * (x - center)
        y = theta + eta * (x - theta)
        theta, before = y - alpha * (y - ring(n) @ y) + gamma * (y - before), y
    np.testing.assert_allclose(state.x, theta, rtol=1e-10)


@pytest.mark.slow
def test_momentum_of_the_mixing_matrix_speeds_up_consensus():
    """On a ring of 16, the error shrinks per round by sqrt(momentum), compared with 1 - spectral
    gap without momentum.
    """
    graph, problem = (
        named("ring", n=16),
        Quadratic.of(np.zeros((16, 2)), np.zeros((16, 2)), initial="per_worker"),
    )
    distance = {}
    for momentum in (None, 0.0):
        algorithm = GASLoC(
            sgd(0.0),
            momentum=momentum,
            gossip_step=None if momentum is None else 1.0,
            local_steps=1,
        )
        result = simulate(problem, graph, algorithm, Rounds(), stop=40.5, record=Record(count=2))
        distance[momentum] = result.metrics["consensus_distance"][0]
        if momentum is None:
            own = result.algorithm.momentum
    gap = Rounds().environment(graph, Requirements(patterns=("mix",))).gossip_spectrum[0]
    fast, slow = (np.sqrt(distance[m][2] / distance[m][1]) for m in (None, 0.0))
    assert slow == pytest.approx((1 - gap) ** 20, rel=0.05)
    # A double root multiplies the power by a factor that grows with the rounds, and about doubles
    # from round 20 to round 40.
    assert own**10 < fast < 3 * own**10 < 0.01 * slow


# -- a single global model -------------------------------------------------------------------------


@pytest.mark.slow
def test_all_reduce_is_one_worker_with_the_mean_gradient():
    n, steps = 4, 30
    problem, curvature, center = quadratic(n)
    tables = [(np.full(n, -1), np.arange(n), np.full(n, 1 / n))]
    state = final(
        [("step", 0, 0, 0)] * steps, n, problem, SGD(sgd(0.1, momentum=0.9)), tables=tables
    )
    x = velocity = np.zeros(3)
    for _ in range(steps):
        velocity = 0.9 * velocity + (curvature * (x - center)).mean(0)
        x = x - 0.1 * velocity
    np.testing.assert_allclose(state.x[0], x, rtol=1e-13)


@pytest.mark.slow
def test_a_server_applies_gradients_taken_where_they_were_pulled():
    problem, curvature, center = quadratic(2)
    events = [("pull", 0, 0, 0), ("pull", 1, 0, 1), ("evaluate", 0, 0), ("evaluate", 1, 1)]
    events += [("push", 0, 0, 0), ("push", 1, 0, 1)]
    state = final(events, 2, problem, SGD(sgd(0.1)))
    np.testing.assert_allclose(state.x[0], 0.1 * (curvature * center).sum(0), rtol=1e-13)


# -- rounds ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_dpsgd_reaches_the_fixed_point_of_its_linear_map():
    """The limit solves x = W (x - gamma A (x - c)), and it differs from the optimum."""
    n, gamma = 6, 0.3
    problem, curvature, center = quadratic(n)
    mixing = ring(n)
    events = round_of(n, "mix", 0, 0) * 150
    state = final(events, n, problem, DPSGD(sgd(gamma)), tables=[table(mixing)])
    fixed = np.stack(
        [
            np.linalg.solve(
                np.eye(n) - mixing + gamma * mixing * curvature[:, k],
                gamma * mixing @ (curvature * center)[:, k],
            )
            for k in range(3)
        ],
        axis=1,
    )
    np.testing.assert_allclose(state.x, fixed, atol=1e-13)
    assert np.abs(fixed - problem.optimum).max() > 0.1


@pytest.mark.slow
def test_local_sgd_leaves_all_workers_with_the_same_bits():
    n = 4
    problem, *_ = quadratic(n)
    local = final(
        round_of(n, "average", 0, 0) * 20,
        n,
        problem,
        LocalSGD(sgd(0.2), local_steps=1),
        tables=average(n),
    )
    assert np.ptp(local.x, axis=0).max() == 0.0


@pytest.mark.slow
def test_rounds_with_the_workers_that_are_up():
    """Workers that are not among the receivers keep their state."""
    problem, *_ = quadratic(4)
    start = np.arange(12.0).reshape(4, 3)
    pair = [(np.array([1, 3]), np.array([1, 3]), np.array([0.5, 0.5]))]
    state = final([("average", 0, 0)], 4, problem, LocalSGD(sgd()), tables=pair, initial=start)
    np.testing.assert_array_equal(state.x, start[[0, 0, 2, 0]] + [[0], [6], [0], [6]])


# -- DiLoCo, NoLoCo --------------------------------------------------------------------------------


@pytest.mark.slow
def test_diloco_outer_step_is_optax_nesterov():
    n, local_steps, rounds, rate = 3, 4, 6, 0.05
    problem, curvature, center = quadratic(n)
    events = ([("gradient", w) for w in range(n)] * local_steps + [("average", 0, 0)]) * rounds
    algorithm = DiLoCo(sgd(rate), local_steps=local_steps)
    state = final(events, n, problem, algorithm, tables=average(n))
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
    anchor = jnp.zeros(3)
    memory = outer.init(anchor)
    for _ in range(rounds):
        x = np.tile(anchor, (n, 1))
        for _ in range(local_steps):
            x = x - rate * curvature * (x - center)
        step, memory = outer.update(anchor - x.mean(0), memory, anchor)
        anchor = optax.apply_updates(anchor, step)
    np.testing.assert_allclose(state.x, np.tile(anchor, (n, 1)), rtol=1e-12)
    np.testing.assert_array_equal(state.x, state.anchor)


@pytest.mark.slow
def test_an_outer_optimizer_has_the_mean_change_as_its_gradient():
    n, rate = 3, 0.05
    problem, curvature, center = quadratic(n)
    events = ([("gradient", w) for w in range(n)] * 2 + [("average", 0, 0)]) * 5
    algorithm = DiLoCo(
        sgd(rate), outer_optimizer={"kind": "adam", "learning_rate": 0.3}, local_steps=2
    )
    state = final(events, n, problem, algorithm, tables=average(n))
    outer, anchor = optax.adam(0.3), jnp.zeros(3)
    memory = outer.init(anchor)
    for _ in range(5):
        x = np.tile(anchor, (n, 1))
        for _ in range(2):
            x = x - rate * curvature * (x - center)
        step, memory = outer.update(anchor - x.mean(0), memory, anchor)
        anchor = optax.apply_updates(anchor, step)
    np.testing.assert_allclose(state.x, np.tile(anchor, (n, 1)), rtol=1e-12)


# -- accumulators ----------------------------------------------------------------------------------

ADAM = {"kind": "adam", "learning_rate": 0.1, "b2": 0.5}


def moments(state):
    """Return Adam's first and second moments, each of shape ``(workers, 3)``."""
    return np.asarray(state.optimizer[0].mu), np.asarray(state.optimizer[0].nu)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [Gossip, ADPSGD])
def test_gossip_averages_accumulators_with_the_models_and_leaves_the_counts(algorithm):
    problem, *_ = quadratic(2)
    events = [("gradient", 0)] * 2 + [("gradient", 1)] * 3 + [("exchange", 0, 1)]
    local, both = (
        final(events, 2, problem, algorithm(ADAM, accumulators=a)) for a in ("local", "average")
    )
    np.testing.assert_array_equal(both.x, local.x)
    for ours, theirs in zip(moments(both), moments(local), strict=True):
        assert np.abs(theirs[0] - theirs[1]).min() > 1e-3
        np.testing.assert_allclose(ours, np.tile(theirs.mean(0), (2, 1)), rtol=1e-13)
    np.testing.assert_array_equal(both.optimizer[0].count, [2, 3])


@pytest.mark.slow
def test_second_moments_stay_positive_when_accumulators_arrive_late():
    """The moments have decayed since they were sent, so subtracting the difference of the
    messages would make them negative.
    """
    gossip = Gossip(as_optimizer(ADAM | {"b2": 0.1}), accumulators="average")
    state = gossip.update(gossip.init(jnp.zeros(3), None), jnp.full(3, 10.0), None)
    mine, state = gossip.message(state, None, None)
    theirs, _ = gossip.message(
        gossip.update(gossip.init(jnp.zeros(3), None), jnp.ones(3), None), None, None
    )
    for _ in range(3):
        state = gossip.update(state, jnp.zeros(3), None)
    now = state.optimizer[0].nu
    after = gossip.receive(state, theirs, mine, 1.0).optimizer[0].nu
    their_nu, my_nu = theirs.accumulators[-1], mine.accumulators[-1]
    np.testing.assert_allclose(after, (now + their_nu) / 2, rtol=1e-6)
    assert (now - (my_nu - their_nu) / 2 < 0).all()
    assert (after > 0).all()


@pytest.mark.slow
@pytest.mark.sample("DiLoCo")
@pytest.mark.parametrize("algorithm", [LocalSGD, DiLoCo, DPSGD])
def test_a_mean_of_models_is_one_of_accumulators(algorithm):
    n = 3
    problem, *_ = quadratic(n)
    collective = "mix" if algorithm is DPSGD else "average"
    events = [("gradient", w) for w in (0, 1, 1, 2)] + [(collective, 0, 0)]

    def run(accumulators):
        optimizer = algorithm(ADAM, accumulators=accumulators)
        tables = [table(np.full((n, n), 1 / n))] if collective == "mix" else average(n)
        return final(events, n, problem, optimizer, tables=tables)

    both, local = run("average"), run("local")
    np.testing.assert_array_equal(both.x, local.x)
    for ours, theirs in zip(moments(both), moments(local), strict=True):
        np.testing.assert_allclose(ours, np.tile(theirs.mean(0), (n, 1)), rtol=1e-13)
        assert algorithm is DPSGD or (ours == ours[0]).all()


@pytest.mark.slow
@pytest.mark.parametrize(("accumulators", "numbers"), [("local", 3), ("average", 9)])
def test_accumulators_are_counted_as_bytes_of_a_message(accumulators, numbers):
    problem, *_ = quadratic(2)
    result = replay(
        trace_of([("exchange", 0, 1)], 2), problem, Gossip(ADAM, accumulators=accumulators)
    )
    assert result.info["message_bytes"] == 4 * numbers


@pytest.mark.slow
def test_noloco_without_momentum_moves_a_pair_to_its_mean():
    """With an outer learning rate and a coupling of 1, the anchors and the models become the mean
    of the two models.

    Local progress during an exchange is kept.
    """
    problem, *_ = quadratic(2)
    start = np.array([[1.0, 2.0, 3.0], [5.0, 4.0, 1.0]])
    algorithm = NoLoCo(sgd(0.1), outer_learning_rate=1.0, outer_momentum=0.0, coupling=1.0)
    local = final([("gradient", 0)], 2, problem, algorithm, initial=start).x
    state = final([("gradient", 0), ("exchange", 0, 1)], 2, problem, algorithm, initial=start)
    np.testing.assert_allclose(state.x, np.tile(local.mean(0), (2, 1)), rtol=1e-13)
    np.testing.assert_allclose(state.anchor, state.x, rtol=1e-13)
    slow = [
        ("exchange_start", 0, 1, 0, 1),
        ("gradient", 0),
        ("exchange_commit", 0, 0),
        ("exchange_commit", 1, 1),
    ]
    state = final(slow, 2, problem, algorithm, initial=start)
    np.testing.assert_allclose(state.anchor, np.tile(start.mean(0), (2, 1)), rtol=1e-13)
    np.testing.assert_allclose(state.x, start.mean(0) + local - start, rtol=1e-13)


@pytest.mark.slow
def test_noloco_keeps_anchors_together_and_reaches_the_optimum():
    """The run has random partners, the paper's constants, and noiseless gradients with a
    common minimizer.
    """
    n, rng = 8, np.random.default_rng(0)
    problem, *_ = quadratic(n, same=True)
    events = []
    for _ in range(120):
        events += [("gradient", worker) for worker in range(n)] * 5
        events += [("exchange", int(i), int(j)) for i, j in rng.permutation(n).reshape(-1, 2)]
    start = rng.standard_normal((n, 3))
    state = final(events, n, problem, NoLoCo(sgd(0.05), local_steps=5), initial=start)
    np.testing.assert_allclose(state.anchor, np.tile(problem.optimum, (n, 1)), atol=1e-8)


# -- one-sided -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_push_sum_on_a_directed_ring_reaches_the_exact_mean():
    """The matrix is column-stochastic but not row-stochastic, as worker j keeps p_j and sends
    the rest to j + 1.
    """
    n, rng = 5, np.random.default_rng(0)
    problem, *_ = quadratic(n)
    start, keeps = rng.standard_normal((n, 3)), rng.uniform(0.2, 0.8, n)
    mixing = np.diag(keeps) + np.roll(np.diag(1 - keeps), 1, axis=0)
    np.testing.assert_allclose(mixing.sum(0), 1.0)
    assert np.abs(mixing.sum(1) - 1).max() > 0.1
    directed = Environment(named("ring", n=n), requirements=Requirements(patterns=("mix",)))
    for environment, share in ((directed, 1.0), (None, 0.5)):
        algorithm = SGP(sgd()).resolve(problem, environment)
        assert algorithm.share == share
        state = final(
            [("mix", 0, 0)] * 300,
            n,
            problem,
            algorithm,
            tables=[table(mixing)],
            initial=start,
        )
        np.testing.assert_allclose(state.x.sum(0), start.sum(0), atol=1e-13)
        mean = np.tile(start.mean(0), (n, 1))
        np.testing.assert_allclose(state.x / state.w[:, None], mean, atol=1e-12)
        assert np.abs(state.x - mean).max() > 0.05, "the numerator alone is biased"


@pytest.mark.slow
def test_push_sum_by_mailbox_reaches_the_exact_mean():
    """Workers send to their successor, with three messages in flight at any time.

    The total weight is conserved.
    """
    n, rng = 5, np.random.default_rng(1)
    problem, *_ = quadratic(n)
    start, events, under_way = rng.standard_normal((n, 3)), [], []
    for slot in range(1000):
        worker = int(rng.integers(n))
        events.append(("send", worker, slot))
        under_way.append(("receive", (worker + 1) % n, slot))
        if len(under_way) > 3:
            events.append(under_way.pop(rng.integers(4)))
    state = final(events + under_way, n, problem, SGP(sgd()), initial=start)
    np.testing.assert_allclose(state.w.sum(), n, rtol=1e-13)
    np.testing.assert_allclose(state.x.sum(0), start.sum(0), atol=1e-13)
    np.testing.assert_allclose(
        state.x / state.w[:, None], np.tile(start.mean(0), (n, 1)), atol=1e-12
    )


@pytest.mark.slow
def test_a_lost_push_keeps_the_workers_in_agreement():
    n = 3
    problem, *_ = quadratic(n)
    events = [("send", 0, 0), ("drop", 1, 0)]
    for slot in range(1, 301):
        events += [("send", slot % n, slot), ("receive", (slot + 1) % n, slot)]
    state = final(events, n, problem, SGP(sgd()), initial=np.eye(3))
    np.testing.assert_allclose(
        state.x / state.w[:, None], np.tile([0.2, 0.4, 0.4], (n, 1)), atol=1e-12
    )
    np.testing.assert_allclose(state.w.sum(), 2.5)


@pytest.mark.slow
def test_adpsgd_averages_at_once_or_with_what_has_become_stale():
    problem, *_ = quadratic(2)
    start = np.array([[0.0, 0.0, 0.0], [4.0, 8.0, 12.0]])

    def run(*events):
        return final(list(events), 2, problem, ADPSGD(sgd(0.0)), initial=start).x[:, 0]

    np.testing.assert_array_equal(run(("exchange", 0, 1)), [2, 2])
    # Worker 0 sends 0. Worker 1 replies with its old value 4 and averages, and worker 0 averages
    # with the reply. The sum is conserved.
    asked = [("send", 0, 0), ("send", 1, 1), ("receive", 1, 0), ("receive", 0, 1)]
    np.testing.assert_array_equal(run(*asked), [2, 2])
    # Worker 0's second message is in flight while worker 1 changes, so worker 1 ends at
    # ((4 + 0)/2 + 0)/2.
    np.testing.assert_array_equal(
        run(("send", 0, 0), ("send", 0, 1), ("receive", 1, 0), ("receive", 1, 1)), [0, 1]
    )


# -- CHOCO and its trigger -------------------------------------------------------------------------


def consensus(algorithm, rounds=400, n=8, d=1000, seed=0):
    """Return the final consensus error of gossip on a ring relative to the initial one, and the
    drift of the mean.
    """
    start = np.random.default_rng(seed).standard_normal((n, d))
    problem = Quadratic.of(np.ones(n), np.zeros((n, d)))
    state = final(
        [("mix", 0, 0)] * rounds,
        n,
        problem,
        algorithm,
        tables=[table(ring(n))],
        initial=start,
        seed=seed,
    )
    spread = [((x - x.mean(0)) ** 2).sum() for x in (state.x, start)]
    return spread[0] / spread[1], np.abs(state.x.mean(0) - start.mean(0)).max()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compressor", "gamma", "expected", "factor"),
    [(None, 0.4, 1e-29, 3), ("top_k", 0.2, 4e-16, 10), ("random_k", 0.06, 9e-6, 4)],
)
def test_choco_contracts_as_recorded(compressor, gamma, expected, factor):
    """On a ring of 8 with d = 1000 and k = 100, 400 rounds give the measured errors
    1e-29, 4e-16 and 9e-6.

    We chose the values of gamma that reproduce these errors.
    """
    error, drift = consensus(CHOCO(sgd(0.0), compressor, gamma))
    assert expected / factor < error < expected * factor
    assert drift < 1e-12, "the mean is conserved"


def test_the_theorys_consensus_step():
    """A ring of 8 with weights 1/3 has rho = (2 - sqrt 2)/3 and beta = 4/3."""
    problem, environment = quadratic(8, d=10)[0], Environment(named("ring", n=8))
    rho, beta, delta = (2 - np.sqrt(2)) / 3, 4 / 3, 0.2
    gamma = rho**2 * delta / (16 * rho + rho**2 + 4 * beta**2 + 2 * rho * beta**2 - 8 * rho * delta)
    algorithm = CHOCO(sgd(), {"kind": "top_k", "fraction": 0.2})
    assert algorithm.resolve(problem, environment).gamma == pytest.approx(gamma, rel=1e-12)
    with raises_invalid("gamma", got=None):
        algorithm.resolve(None, None)


def test_symmetric_weights_need_an_undirected_graph():
    with raises_invalid("topology", "sgp", got="directed_ring"):
        CHOCO(sgd(), None, 0.1).resolve(
            quadratic(4)[0], Environment(named_directed("directed_ring", n=4))
        )


# -- arguments -------------------------------------------------------------------------------------


THEORY = {"gossip", "a2cid2", "dadao", "msda", "adom", "continuized", "extra", "d2"}
WITHOUT_OPTIMIZER = {"lt_admm", "quasi_global_momentum"}


@pytest.mark.parametrize("kind", sorted(set(ALGORITHMS) - THEORY - WITHOUT_OPTIMIZER))
def test_a_learning_rate_without_a_theory_is_asked_for(kind):
    algorithm = ALGORITHMS[kind](**({"gamma": 0.1} if kind == "choco" else {}))
    optimizer = "outer_optimizer" if kind == "demo" else "optimizer"
    with raises_invalid(f"{optimizer}.learning_rate", got=None):
        algorithm.resolve(quadratic(4)[0], Environment(named("path", n=4)))


@pytest.mark.parametrize(
    ("build", "rejected"),
    [
        (lambda: Gossip(rescale="yes"), raises_invalid("algorithm.rescale", got="yes")),
        (lambda: ADPSGD(rescale=None), raises_invalid("algorithm.rescale")),
        (lambda: LocalSGD(local_steps=0), raises_invalid("algorithm.local_steps", got=0)),
        (lambda: DiLoCo(local_steps=2.5), raises_invalid("algorithm.local_steps", got=2.5)),
        (lambda: DiLoCo(outer_momentum=1.0), raises_invalid("algorithm.outer_momentum", got=1.0)),
        (
            lambda: DiLoCo(outer_momentum=0.5, outer_optimizer={"kind": "adam"}),
            raises_invalid("algorithm.outer_momentum", "outer_optimizer", got=0.5),
        ),
        (
            lambda: DiLoCo(sgd(), outer_optimizer={"kind": "adam"}).resolve(None, None),
            raises_invalid("outer_optimizer.learning_rate", got=None),
        ),
        (
            lambda: LocalSGD(accumulators="mean"),
            raises_invalid("algorithm.accumulators", got="mean"),
        ),
        (lambda: DPSGD(accumulators=True), raises_invalid("algorithm.accumulators", got=True)),
        (
            lambda: Gossip(accumulators="average", alpha=1.5),
            raises_invalid("algorithm.alpha", got=1.5),
        ),
        (
            lambda: Gossip(accumulators="average", compressor="int8"),
            raises_invalid("algorithm.compressor", "'average'"),
        ),
        (lambda: NoLoCo(coupling=-1.0), raises_invalid("algorithm.coupling", got=-1.0)),
        (lambda: SGP(share=0.0), raises_invalid("algorithm.share", got=0.0)),
        (lambda: SGP(share=1.5), raises_invalid("algorithm.share", got=1.5)),
        (lambda: CHOCO(compressor="zip"), raises_invalid("compressor.kind", "top_k", got="zip")),
    ],
)
def test_bad_arguments_are_rejected(build, rejected):
    with rejected:
        build()


def test_the_description_given_to_the_executor_and_the_protocols():
    ring_of_4 = Environment(named("ring", n=4))
    assert (A2CiD2().rescale, A2CiD2(rescale="realized_rate").rescale) == ("none", "realized_rate")
    assert SGD().rescale == "none"
    declared = {kind: cls().requirements(ring_of_4).patterns for kind, cls in ALGORITHMS.items()}
    assert declared["sgd"] == ("gradient",)
    assert declared["dpsgd"] == declared["choco"] == ("mix",)
    assert declared["local_sgd"] == declared["diloco"] == ("average",)
    assert declared["noloco"] == ("pairs", "exchange")
    assert declared["sgp"] == ("push", "push_sum", "mix")
    assert declared["adpsgd"] == ("push", "exchange")
    assert ADPSGD().requirements(ring_of_4).reply
    assert not ADPSGD(reply=False).requirements(ring_of_4).reply
    assert DiLoCo(local_steps=7).requirements(ring_of_4).local_steps == 7


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Gossip, ADPSGD, LocalSGD])
def test_rescaled_gradients_undo_unequal_rates(cls):
    """Worker 0 computes three gradients of -1 and worker 1 computes one.

    Rescaled to the mean rate of 2, both move by 2.
    """
    problem = Quadratic.of(np.array([1e-9, 1e-9]), np.array([[1e9], [1e9]]))
    for rescale, moved in (("none", [3, 1]), ("realized_rate", [2, 2])):
        state = final(
            [("gradient", 0)] * 3 + [("gradient", 1)], 2, problem, cls(sgd(1.0), rescale=rescale)
        )
        np.testing.assert_allclose(state.x[:, 0], moved, rtol=1e-7)


# -- outages and losses: common states and conserved sums ------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("on_return", [None, "reset"])
def test_diloco_restores_workers_that_missed_outer_steps(on_return):
    """Worker 2 returns in the fifth round of 2 s.

    Worker 0 crashes in that round and returns in the sixth, when all agree again.
    """
    center, rate, missing = np.array([0.0, 1.0, 5.0]), 0.1, {1: [2], 2: [2], 3: [2], 4: [0]}
    anchor = momentum = 0.0
    for number in range(6):
        x = np.full(3, anchor)
        for _ in range(2):
            x -= rate * (x - center)
        change = anchor - np.delete(x, missing.get(number, [])).mean()
        momentum = 0.9 * momentum + change
        anchor -= 0.7 * (change + 0.9 * momentum)
    no_effect = warns_with(UserWarning, "on_return")
    with contextlib.nullcontext() if on_return is None else no_effect:
        result = simulate(
            Quadratic.of(np.ones(3), center[:, None]),
            named("complete", n=3),
            DiLoCo(sgd(rate), local_steps=2),
            Rounds(),
            cluster=Cluster(
                faults=Faults(down=((2, 3.0, 7.0), (0, 9.0, 9.5)), on_return=on_return)
            ),
            stop=12.0,
            record=Record(count=1),
            initial=np.zeros(1),
        )
    np.testing.assert_allclose(result.final.x[:, 0], anchor, rtol=1e-12)


@pytest.mark.slow
def test_the_weights_of_push_sum_do_not_dwindle():
    """The weight of a message that is lost or whose receiver is down returns to the sender, so
    the total is conserved.
    """
    cluster = Cluster(faults=Faults(loss=0.3, down=((1, 3.5, 9.5),)))
    result = simulate(
        quadratic(4)[0],
        named("ring", n=4),
        SGP(sgd()),
        Mailbox(),
        cluster=cluster,
        stop=50.5,
        record=Record(count=1),
    )
    assert result.final.w.sum() == pytest.approx(4.0, rel=1e-12)


@pytest.mark.parametrize(
    ("protocol", "faults", "rejected"),
    [
        (Mailbox(), {}, raises_invalid("protocol", "Poisson()", got="mailbox")),
        (Rendezvous(messages="stale"), {}, raises_invalid("protocol", "'stale'")),
        (Rounds(), {"loss": 0.1}, raises_invalid("protocol", "'mix'")),
        (
            Rendezvous(),
            {"down": ((0, 1.0, 2.0),), "on_return": "copy"},
            raises_invalid("cluster.faults.on_return", "'keep'", got="copy"),
        ),
        (
            Rounds(),
            {"crash_every_s": 9.0, "on_return": "reset"},
            raises_invalid("cluster.faults.on_return", "'keep'", got="reset"),
        ),
    ],
)
def test_dadao_rejects_settings_that_break_its_conserved_sum(protocol, faults, rejected):
    requirements, ring = DADAO().requirements(Environment(named("ring", n=4))), named("ring", n=4)
    with rejected:
        protocol.environment(ring, requirements, Cluster(faults=Faults(**faults)))
