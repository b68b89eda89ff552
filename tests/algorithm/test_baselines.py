"""Tests of the convex baselines: their exact recursions, conserved sums, limits and
input validation.

Their recorded runs are replayed in ``tests/reference/test_recorded_runs.py``.
"""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import (
    ADOM,
    D2,
    DADAO,
    DPSGD,
    EXTRA,
    MSDA,
    Continuized,
    GradientTracking,
    Poisson,
    Record,
    Rounds,
)
from decentral.cluster import Cluster, Links
from decentral.problem import least_squares, logistic, quadratic
from decentral.protocol import Environment
from decentral.simulation.environment import environment_of
from decentral.topology import SCHEDULES, named
from tests.helpers.errors import raises_invalid

N, D, ROUNDS = 6, 3, 40
STEP = {"kind": "sgd", "learning_rate": 0.05}


@pytest.fixture(scope="module")
def objective():
    """A quadratic problem whose curvature and minimizer differ between workers."""
    return quadratic(N, d=D, condition_number=8.0, seed=3, initial="per_worker")


def rounds(objective, algorithm, graph="path", protocol=None, count=ROUNDS, **options):
    topology = named(graph, n=objective.n_workers)
    record = options.pop("record", Record(count=count, states=True))
    protocol = protocol or Rounds()
    return decentral.simulate(
        objective, topology, algorithm, protocol, stop=float(count), record=record, **options
    )


def gradient_of(objective):
    return lambda x: np.asarray(jax.vmap(objective.full_gradient)(jnp.asarray(x), objective.shards))


def start_of(result):
    return np.asarray(result.states[0].x)


@pytest.mark.slow
@pytest.mark.parametrize("graph", ["path", "star", "ring"])
def test_extra_is_the_papers_recursion(objective, graph):
    """x^{k+2} = (I + W) x^{k+1} - (I + W)/2 x^k - alpha (g^{k+1} - g^k) from x^1 = W
    x^0 - alpha g^0.
    """
    result = rounds(objective, EXTRA(learning_rate=0.05), graph)
    mixing, grad = named(graph, n=N).metropolis().toarray(), gradient_of(objective)
    x = [start_of(result)]
    x.append(mixing @ x[0] - 0.05 * grad(x[0]))
    for _ in range(ROUNDS - 1):
        lazy = (x[-2] + mixing @ x[-2]) / 2
        x.append(x[-1] + mixing @ x[-1] - lazy - 0.05 * (grad(x[-1]) - grad(x[-2])))
    for state, reference in zip(result.states, x, strict=True):
        np.testing.assert_allclose(state.x, reference, atol=1e-12 * np.abs(reference).max())


@pytest.mark.slow
def test_d2_is_the_papers_recursion(objective):
    """x^{k+1} = W (2 x^k - x^{k-1} - gamma (g^k - g^{k-1})) from x^1 = W (x^0 - gamma g^0)."""
    result = rounds(objective, D2(learning_rate=0.1))
    mixing, grad = SCHEDULES["laplacian"](named("path", n=N))[0].toarray(), gradient_of(objective)
    x = [start_of(result)]
    x.append(mixing @ (x[0] - 0.1 * grad(x[0])))
    for _ in range(ROUNDS - 1):
        x.append(mixing @ (2 * x[-1] - x[-2] - 0.1 * (grad(x[-1]) - grad(x[-2]))))
    for state, reference in zip(result.states, x, strict=True):
        np.testing.assert_allclose(state.x, reference, atol=1e-12 * np.abs(reference).max())


@pytest.mark.slow
def test_gradient_tracking_is_its_recursion_and_tracks_the_mean(objective):
    """x <- W (x - a y), y <- W y + g(x^+) - g(x); the mean of y is that of the
    gradients, always.
    """
    result = rounds(objective, GradientTracking(0.05))
    mixing, grad = named("path", n=N).metropolis().toarray(), gradient_of(objective)
    x = start_of(result)
    y = old = grad(x)
    for state in result.states[1:]:
        x, mixed = mixing @ (x - 0.05 * y), mixing @ y
        np.testing.assert_allclose(state.x, x, atol=1e-12 * np.abs(x).max())
        np.testing.assert_allclose(state.tracker, mixed, atol=1e-12 * np.abs(mixed).max())
        np.testing.assert_allclose(state.tracker.mean(0), state.gradient.mean(0), atol=1e-12)
        y, old = mixed + grad(x) - old, grad(x)


@pytest.mark.slow
def test_on_the_complete_graph_tracking_is_gradient_descent():
    """With W = 11^T/n, all workers are at the mean after one round and descend along
    the mean gradient.
    """
    objective = quadratic(N, d=D, condition_number=8.0, seed=3, initial="common")
    result = rounds(objective, GradientTracking(0.05), "complete")
    x = start_of(result)
    for state in result.states[1:]:
        x = x - 0.05 * gradient_of(objective)(x).mean(0)
        np.testing.assert_allclose(state.x, x, atol=1e-12)


@pytest.mark.slow
def test_msda_is_nesterov_on_the_dual_with_a_polynomial_of_the_mixing_matrix():
    """MSDA computes y^+ = x - eta P_K(I - W) grad f*(x) and x^+ = (1 + b) y^+ - b y, with P_K
    found here from eigenvalues.
    """
    objective = quadratic(N, d=D, condition_number=8.0, seed=3)
    result = rounds(objective, MSDA())
    algorithm = result.algorithm
    assert algorithm.mixings == 3  # floor(sqrt(lambda_max / lambda_2)) of a path of 6
    laplacian = np.eye(N) - SCHEDULES["laplacian"](named("path", n=N))[0].toarray()
    values, vectors = np.linalg.eigh(laplacian)
    chebyshev = np.polynomial.chebyshev.Chebyshev.basis(3)
    share = 1 - chebyshev(algorithm.c_2 * (1 - algorithm.c_3 * values)) / chebyshev(algorithm.c_2)
    gossip = vectors @ np.diag(share) @ vectors.T
    # c_2 and c_3 map the positive spectrum onto [-1, 1] and 0 onto c_2.
    assert algorithm.c_2 * (1 - algorithm.c_3 * values[1]) == pytest.approx(1)
    assert algorithm.c_2 * (1 - algorithm.c_3 * values[-1]) == pytest.approx(-1)
    matrix, center = (np.asarray(objective.shards[key]) for key in ("matrix", "center"))
    x = y = np.zeros((N, D))
    for state in result.states[1:]:
        theta = center + (
            np.linalg.solve(matrix, x[..., None])[..., 0] if matrix.ndim == 3 else x / matrix
        )
        np.testing.assert_allclose(state.primal, theta, atol=1e-11)
        new = x - algorithm.eta * gossip @ theta
        x, y = (1 + algorithm.momentum) * new - algorithm.momentum * y, new
        np.testing.assert_allclose(state.x, x, atol=1e-11 * np.abs(x).max())


METHODS = {
    "msda": (MSDA(), 60),
    "adom": (ADOM(), 6000),
    "adom_mc": (ADOM(multi_consensus=True), 1000),
    "extra": (EXTRA(), 600),
    "d2": (D2(), 300),
    "gradient_tracking": (GradientTracking(0.2), 1000),
}


@pytest.mark.slow
@pytest.mark.sample("msda", "d2")
@pytest.mark.parametrize("name", METHODS)
def test_all_go_to_the_optimum_of_workers_that_differ(objective, name):
    """The method converges linearly with a constant step size, at which D-PSGD remains biased."""
    algorithm, count = METHODS[name]
    result = rounds(objective, algorithm, count=count, record=Record(count=4))
    distance = result.metrics["distance_to_optimum"][0]
    assert distance[-1] < 1e-10 * distance[0]
    assert distance[-1] < 1e-3 * distance[2]
    biased = rounds(objective, DPSGD(optimizer=STEP), count=count, record=Record(count=4))
    assert biased.metrics["distance_to_optimum"][0, -1] > 1e-3 * distance[0]


@pytest.mark.slow
def test_continuized_goes_there_too_and_its_gradients_are_those_of_its_exchanges(objective):
    result = decentral.simulate(
        objective, named("path", n=N), Continuized(), Poisson(), stop=1500.0
    )
    metrics = result.metrics
    assert metrics["distance_to_optimum"][0, -1] < 1e-10 * metrics["distance_to_optimum"][0, 0]
    np.testing.assert_array_equal(metrics["gradients"], 2 * metrics["exchanges"])
    # The count is Poisson, so the false-alarm rate is 7e-6.
    assert abs(metrics["exchanges"][0, -1] - 1500) < 4.5 * 1500**0.5
    # The dual variables sum to zero, because an exchange adds to one worker what it
    # subtracts from the other.
    assert np.abs(result.final.y.sum(0) + result.final.z.sum(0)).max() < 1e-10


@pytest.mark.slow
def test_continuized_takes_each_edges_own_resistance(objective):
    """Step sizes are symmetric and proportional to the effective resistances, which are largest
    on the barbell's bridge.
    """
    topology = named("barbell", n=N)
    algorithm = Continuized().resolve(
        objective, environment_of(Poisson(), topology, Continuized(), objective)
    )
    resistances = topology.effective_resistances()
    i, j = topology.edges.T
    np.testing.assert_allclose(
        algorithm.gamma[i, j] / algorithm.gamma.max(), resistances / resistances.max()
    )
    np.testing.assert_array_equal(algorithm.gamma, algorithm.gamma.T)
    assert algorithm.gamma.max() == objective.mu / 2
    assert np.ndim(Continuized().resolve(objective, Environment(named("star", n=N))).gamma) == 0
    result = decentral.simulate(objective, topology, Continuized(), Poisson(), stop=2000.0, seeds=2)
    assert (result.metrics["distance_to_optimum"][:, -1] < 1e-8).all()


@pytest.mark.xslow
def test_a_run_folder_leaves_per_edge_step_sizes_unset(tmp_path):
    tables = {
        "name": "barbell",
        "topology": {"kind": "barbell", "n": N},
        "problem": {"kind": "quadratic", "d": 2},
        "stop": {"kind": "time", "time_s": 20.0},
        "record": {"count": 2},
        "algorithm": [{"kind": "continuized"}, {"kind": "msda", "protocol": {"kind": "rounds"}}],
    }
    from decentral.experiment.run import run
    from decentral.experiment.spec import load_spec

    finished = run(load_spec(tables), out=tmp_path / "run")
    written = (finished.folder / "spec.toml").read_text()
    assert "gamma_tilde" in written
    assert "gamma =" not in written


@pytest.mark.slow
def test_multi_consensus_mixes_over_the_schedules_graphs_in_turn(objective):
    """On time-varying graphs, ADOM+ takes T mixing steps per round, each with the next matrix
    of the schedule.
    """
    protocol = Rounds(mixing="random_geometric", rounds=5)
    algorithm = ADOM(multi_consensus=True)
    topology = named("ring", n=N)
    environment = environment_of(protocol, topology, algorithm, objective)
    low, high = protocol.schedule(topology).gossip_spectrum
    steps = environment.requirements.mixings
    assert steps == int(np.ceil(high / low * np.log(2)))
    result = rounds(objective, algorithm, protocol=protocol, count=10, record=Record(count=4))
    trace = result.trace
    assert trace.counts == {"gradient": 10 * N, "mix": 10 * steps}
    mixes = trace.operands[[trace.ops[code].name == "mix" for code in trace.op], 1]
    np.testing.assert_array_equal(mixes, np.arange(10 * steps) % 5)


@pytest.mark.slow
def test_each_mixing_step_takes_its_time_on_the_wire(objective):
    """With three mixing steps per round and messages of 0.25 s, a round takes 1 + 3 x 0.25 s."""
    cluster = Cluster(links=Links(latency_s=0.25))
    result = decentral.simulate(
        objective,
        named("path", n=N),
        MSDA(),
        Rounds(),
        cluster=cluster,
        stop=17.5,
        record=Record(count=2),
    )
    assert result.trace.counts == {"gradient": 10 * N, "mix": 30}
    np.testing.assert_allclose(np.unique(np.diff(result.trace.time_s).round(9)), [0.0, 0.25, 1.0])


@pytest.mark.slow
def test_the_adom_duals_of_the_consensus_sum_to_zero(objective):
    result = rounds(objective, ADOM(multi_consensus=True), count=100)
    for state in result.states:
        assert np.abs(state.z.sum(0)).max() < 1e-10


def test_the_laplacian_schedule(objective):
    schedule = SCHEDULES["laplacian"](named("path", n=N))
    matrix = named("path", n=N).with_edge_rates(np.ones(N - 1)).laplacian.toarray()
    values = np.linalg.eigvalsh(matrix)
    np.testing.assert_allclose(schedule[0].toarray(), np.eye(N) - matrix / values[-1], atol=1e-14)
    np.testing.assert_allclose(schedule.gossip_spectrum, (values[1] / values[-1], 1.0))


def test_wrong_constants_of_dadao(objective):
    """Setting ``mu_factor`` and ``L_factor`` is equivalent to passing the scaled values of
    ``mu`` and ``L``.
    """
    environment = environment_of(Poisson(), named("ring", n=N), DADAO(), objective)
    factors = DADAO(mu_factor=0.5, L_factor=2.0).resolve(objective, environment)
    given = DADAO(mu=0.5 * objective.mu, L=2.0 * objective.L).resolve(objective, environment)
    # The factors are stored separately.
    assert (factors.mu, factors.L) == (objective.mu, objective.L)
    assert (
        dataclasses.replace(factors, mu=given.mu, L=given.L, mu_factor=1.0, L_factor=1.0) == given
    )
    assert factors.resolve(objective, environment) == factors
    # This happens on resuming, where a constant that differed between seeds is unset.
    assert (
        dataclasses.replace(factors, beta_tilde=None, gamma=None).resolve(objective, environment)
        == factors
    )


@pytest.mark.parametrize(
    ("algorithm", "protocol", "rejected"),
    [
        (EXTRA(), Rounds(local_steps=2), raises_invalid("protocol.local_steps", got=2)),
        (MSDA(), Rounds(round_s=3.0), raises_invalid("protocol.round_s", got=3.0)),
        (D2(), Rounds(overlap=True), raises_invalid("protocol.overlap", got=True)),
        (D2(), Rounds(mixing="metropolis"), raises_invalid("protocol.mixing", "-0.333")),
        (MSDA(), Rounds(mixing="matchings"), raises_invalid("protocol.mixing", "matchings", 2)),
        (ADOM(), Rounds(mixing="matchings"), raises_invalid("protocol.mixing", "matchings", 0)),
        (decentral.LTADMM(), Rounds(), raises_invalid("learning_rate", got=None)),
        (
            Continuized(),
            decentral.Rendezvous(),
            raises_invalid("protocol", "Poisson()", got="rendezvous"),
        ),
        (EXTRA(), Poisson(), raises_invalid("protocol", "poisson", "Rounds()")),
    ],
)
def test_unsupported_settings_are_rejected(algorithm, protocol, rejected):
    objective = quadratic(N, d=2, condition_number=2.0)
    topology = named("ring", n=N)
    with rejected:
        decentral.simulate(objective, topology, algorithm, protocol, stop=5.0)


@pytest.mark.parametrize("algorithm", [MSDA(), Continuized()])
def test_dual_methods_reject_problems_without_a_dual_oracle(algorithm):
    objective = logistic(N, samples_per_worker=20)
    protocol = Rounds() if isinstance(algorithm, MSDA) else Poisson()
    with raises_invalid("problem.kind", got="logistic"):
        decentral.simulate(objective, named("ring", n=N), algorithm, protocol, stop=5.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "objective",
    [quadratic(4, d=3, condition_number=8.0), least_squares(4, d=3, samples_per_worker=9)],
)
def test_the_dual_gradient_inverts_the_gradient(objective):
    """grad f_i(grad f_i*(y)) = y."""
    y = jax.random.normal(jax.random.key(0), (4, 3), objective.dtype)
    primal = jax.vmap(objective.dual_gradient)(y, objective.shards)
    np.testing.assert_allclose(
        jax.vmap(objective.full_gradient)(primal, objective.shards), y, atol=1e-10
    )


@pytest.mark.parametrize("algorithm", [EXTRA(), ADOM()])
def test_lost_messages_are_rejected(algorithm):
    """With lost messages, these recursions would silently converge to a wrong point."""
    objective, cluster = quadratic(N, d=2), Cluster(faults=decentral.Faults(loss=0.1))
    with raises_invalid("cluster.faults", "dpsgd"):
        decentral.simulate(
            objective, named("ring", n=N), algorithm, Rounds(), cluster=cluster, stop=5.0
        )


def test_adom_mixes_several_times_on_a_graph_that_one_step_averages():
    objective = quadratic(2, d=2)
    algorithm = ADOM(mixings=2)
    environment = environment_of(Rounds(), named("complete", n=2), algorithm, objective)
    assert algorithm.resolve(objective, environment).chi == 2


def test_adom_knows_what_a_few_mixing_steps_leave(objective):
    """The chi of T consecutive mixing steps is 1 / (1 - (1 - 1/chi)^T), but at least the
    paper's value of 2.
    """
    topology = named("path", n=24)
    objective = quadratic(24, d=2, condition_number=4.0)
    low, high = SCHEDULES["laplacian"](topology).gossip_spectrum
    for steps, chi in ((1, high / low), (5, 1 / (1 - (1 - low / high) ** 5)), (1000, 2.0)):
        algorithm = ADOM(mixings=steps)
        resolved = algorithm.resolve(
            objective, environment_of(Rounds(), topology, algorithm, objective)
        )
        assert resolved.chi == pytest.approx(chi)


@pytest.mark.parametrize(
    ("name", "value", "rejected"),
    [
        ("eta", -0.1, raises_invalid("eta", got=-0.1)),
        ("eta", np.nan, raises_invalid("eta", got=float("nan"))),
        ("gamma", np.array([[0.0, -1.0], [-1.0, 0.0]]), raises_invalid("gamma", "-1")),
        ("gamma_tilde", [0.1, 0.2], raises_invalid("gamma_tilde", got=[0.1, 0.2])),
    ],
)
def test_continuized_rejects_constants_it_cannot_have(name, value, rejected):
    with rejected:
        Continuized(**{name: value})


@pytest.mark.slow
@pytest.mark.sample("msda")
@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [(Continuized(), Poisson()), (MSDA(), Rounds()), (ADOM(multi_consensus=True), Rounds())],
    ids=["continuized", "msda", "adom"],
)
def test_seeds_with_graphs_of_their_own(algorithm, protocol):
    """The seeds may differ in whether their edges have equal steps, and in the number of mixing
    steps of MSDA and ADOM+.
    """
    graphs = [named("star", n=6), named("barbell", n=6)]
    problems = [quadratic(6, d=2, seed=k) for k in range(2)]
    both = decentral.simulate(
        problems, graphs, algorithm, protocol, stop=30.0, seeds=2, record=Record(count=1)
    )
    for k in range(2):
        alone = decentral.simulate(
            problems[k],
            graphs[k],
            algorithm,
            protocol,
            stop=30.0,
            seeds=[k],
            record=Record(count=1),
        )
        np.testing.assert_allclose(
            both.metrics["distance_to_optimum"][k],
            alone.metrics["distance_to_optimum"][0],
            rtol=1e-9,
        )


def test_wrong_constants_are_not_multiplied_twice():
    """A resolved spec in which a constant is unset, because it differs between seeds, resolves
    to the same values again.
    """
    objective = quadratic(N, d=2)
    environment = environment_of(Poisson(), named("ring", n=N), DADAO(), objective)
    resolved = DADAO(mu_factor=0.5, L_factor=4.0).resolve(objective, environment)
    again = dataclasses.replace(resolved, beta_tilde=None, eta=None).resolve(objective, environment)
    assert again == resolved
