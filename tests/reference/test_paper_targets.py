"""Quantitative targets of the papers.

The figures' scripts state each claim with its source and check it; here they must hold.

Exact ones come from matrices read off ``flow``, ``query_point``, ``update``, ``message`` and
``receive`` (``paper_figures._lib.moments``), not from formulas typed again.
"""

import dataclasses
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.optimize

import decentral
from decentral import DADAO, A2CiD2, Environment, Gossip, Poisson, Record, StopAtTime
from decentral.model.zoo.layers import Linear, dense
from decentral.model.zoo.network import Output, residual
from decentral.problem import Quadratic, quadratic
from decentral.topology import named
from decentral.trace.merging import merge
from paper_figures._lib.moments import second_moment_decay, stationary_consensus
from paper_figures.a2cid2 import table_chi
from paper_figures.dadao import table_communications
from tests.helpers.errors import raises_invalid
from tests.helpers.gradient_tuning import tune_by_gradient

# Pure gossip takes no gradient step. This optimizer only keeps `resolve` from requiring L.
SGD = {
    "kind": "sgd",
    "learning_rate": 0.1,
}


def all_hold(checked) -> set[str]:
    """Assert that all claims hold, and return their ids."""
    assert [claim.line for claim in checked if claim.verdict != "holds"] == []
    return {claim.id for claim in checked}


# -- exact -----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "ids"),
    [
        (table_communications, {"A9"}),
        (table_chi, {"A8"}),
    ],
)
def test_targets_without_runs(script, ids):
    """The claims A8 and A9 of the figure scripts hold within their ranges."""
    assert all_hold(script.claims(None)) == ids


@pytest.mark.slow
def test_dadao_is_as_fast_as_its_theorem_guarantees():
    """E||X - X*||^2 decays at least at the rate s / 8, with s = sqrt(mu / 2 L).

    The extremes were computed independently.
    """
    ratios = []
    for kind, kappa in itertools.product(("complete", "path", "star", "ring"), (2.0, 10.0, 100.0)):
        topology = named(kind, n=6)
        environment = Poisson().environment(topology, DADAO().requirements(Environment(topology)))
        algorithm = DADAO(mu=1.0, L=kappa).resolve(None, environment)
        for curvatures in (np.ones(6), np.full(6, kappa), np.linspace(1.0, kappa, 6)):
            decay = second_moment_decay(algorithm, environment.topology, curvatures)
            assert np.linalg.eigvalsh(decay.slowest)[0] > -1e-8
            ratios.append(decay.rate / (np.sqrt(1 / (2 * kappa)) / 8))
    assert (min(ratios), max(ratios)) == pytest.approx((1.470, 1.996), abs=1e-3)


@pytest.mark.xslow
def test_a_conservative_constant_costs_dadao_the_square_root_of_its_error():
    factors = {"right": {}, "mu": {"mu_factor": 0.25}, "L": {"L_factor": 4.0}}
    methods = {name: DADAO(warm_start=False, **factor) for name, factor in factors.items()}
    problem = {"kind": "quadratic", "condition_number": 10.0}
    record = Record(count=300, evaluate=False)
    runs = decentral.compare(
        problem, named("ring", n=16), methods, stop=600.0, seeds=5, record=record
    )
    times_s = {}
    for name in methods:
        distances = runs[name].metrics["distance_to_optimum"]
        times_s[name] = decentral.analysis.time_to_target(
            runs[name].metrics["time_s"], distances / distances[:, :1], 1e-6
        )
    for name in ("mu", "L"):
        assert 1.6 < times_s[name].mean() / times_s["right"].mean() < 2.4


def dadao_decay(kind, exchanges=1.0):
    """Return the decay of DADAO's second moment for six workers with kappa = 10, at a multiple
    of its required exchange rate.
    """
    topology = named(kind, n=6)
    rated = topology.with_total_rate(exchanges * Environment(topology).dadao_rate)
    algorithm = DADAO(mu=1.0, L=10.0, chi_1=rated.chi_1).resolve(None, None)
    return second_moment_decay(algorithm, rated, np.linspace(1.0, 10.0, 6))


@pytest.mark.slow
def test_the_slowest_mode_is_the_slowest():
    """In one case of claim B1, the full spectrum confirms Arnoldi's rightmost eigenvalue, and
    that mode is a covariance.
    """
    decay = dadao_decay("path")
    eigenvalues = np.linalg.eigvals(decay.operator)
    assert eigenvalues.real.max() == pytest.approx(-decay.rate, rel=1e-8)
    assert np.linalg.eigvalsh(decay.slowest)[0] > -1e-8


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["path", "complete"])
def test_too_few_exchanges_let_dadao_diverge(kind):
    """The second moment grows at half the rate sqrt(2 chi_1 chi_2), and decays at twice that
    rate (claim B9).
    """
    assert dadao_decay(kind, 0.5).rate < 0 < dadao_decay(kind, 2.0).rate


def gossip_decay(algorithm, kind, n, rate=1.0):
    clocks = Environment(named(kind, n=n, rate=rate))
    return second_moment_decay(algorithm(optimizer=SGD).resolve(None, clocks), clocks.topology).rate


C1 = {
    ("ring", 8): 1.343,
    ("ring", 16): 2.635,
    ("ring", 32): 5.567,
    ("exponential", 8): 1.025,
    ("exponential", 16): 1.069,
    ("exponential", 32): 1.159,
    ("complete", 8): 1.000,
    ("complete", 16): 1.000,
}


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "n"), C1)
def test_c1_gossip_is_accelerated(kind, n):
    """Without gradients, the ratio of the consensus rates of A2CiD2 and gossip matches
    claim C1 to 1e-3.
    """
    ratio = gossip_decay(A2CiD2, kind, n) / gossip_decay(Gossip, kind, n)
    assert ratio == pytest.approx(C1[kind, n], abs=1e-3)


@pytest.mark.slow
def test_baseline_decay_on_the_complete_graph_by_hand():
    """An exchange lowers ||x||^2 by (x_i - x_j)^2 / 2, on average ||x||^2 / (n - 1).

    With n/2 per second, n = 8 gives 4/7.
    """
    assert gossip_decay(Gossip, "complete", 8) == pytest.approx(4 / 7, rel=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [Gossip, A2CiD2])
def test_c2_rates_are_linear_in_the_rate_of_exchanges(algorithm):
    """Doubling the exchange rate doubles the decay rate, to 1e-6 (claim C2)."""
    once, twice = (gossip_decay(algorithm, "ring", 8, rate) for rate in (1.0, 2.0))
    assert twice / once == pytest.approx(2.0, rel=1e-6)


def stationary(algorithm, n, source, momentum=0.0, kind="ring"):
    clocks = Environment(named(kind, n=n))
    optimizer = {"kind": "sgd", "learning_rate": 1.0, "momentum": momentum}
    return stationary_consensus(
        algorithm(optimizer=optimizer).resolve(None, clocks), clocks.topology, source
    )


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [Gossip, A2CiD2])
def test_stationary_consensus_on_the_complete_graph_by_hand(algorithm):
    """Per second, noise adds n - 1 to sum (x_i - mean)^2 and exchanges remove a share n/2 / (n -
    1), so n V = 2 (n - 1)^2 / n.

    On the complete graph, A2CiD2 equals gossip.
    """
    assert stationary(algorithm, 8, "white", kind="complete") == pytest.approx(
        2 * 49 / 64, rel=1e-8
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "momentum", "n", "ratio", "within"),
    [
        ("persistent", 0.0, 8, 1.74, 0.005),  # C3
        ("persistent", 0.0, 16, 4.33, 0.005),
        ("white", 0.0, 16, 1.063, 0.0005),  # C4: no gain
        ("white", 0.9, 16, 2.2, 0.05),  # C5
    ],
)
def test_what_a2cid2_helps_against(source, momentum, n, ratio, within):
    """The ratio of the stationary consensus distances of gossip and A2CiD2 on a ring matches
    claims C3, C4 and C5.
    """
    found = [stationary(a, n, source, momentum) for a in (Gossip, A2CiD2)]
    assert found[0] / found[1] == pytest.approx(ratio, abs=within)


@pytest.mark.slow
def test_exact_moments_reject_unsupported_input():
    with raises_invalid("topology.n", 50, 2, got=51):
        gossip_decay(A2CiD2, "ring", 51)
    with raises_invalid("source"):
        stationary(Gossip, 4, "pink")
    clocks = Environment(named("ring", n=4))
    with raises_invalid("curvatures", 4):
        second_moment_decay(Gossip(optimizer=SGD).resolve(None, clocks), clocks.topology, [1.0])


# -- the same by simulation ------------------------------------------------------------------------


def simulated_decay(algorithm, n, start, seeds, window_s):
    """Fit the decay of the log consensus distance over a time window by least squares, after
    averaging over seeds.
    """
    topology, gossip = named("ring", n=n), Poisson(gradients_per_s=0.0)
    clocks = gossip.environment(topology, algorithm.requirements(Environment(topology)))
    trace = merge([gossip.timeline(clocks, StopAtTime(window_s[1]), seed) for seed in range(seeds)])
    result = decentral.replay(
        trace,
        Quadratic.of(np.ones(n), np.zeros_like(start)),
        algorithm,
        environment=clocks,
        initial=start,
        record=Record(times_s=tuple(np.linspace(*window_s, 16)), evaluate=False),
    )
    consensus = result.metrics["consensus_distance"].mean(0)
    return -np.polyfit(result.metrics["time_s"][0], np.log(consensus), 1)[0]


@pytest.mark.slow
def test_c1_by_simulation():
    """On a ring of 16, both decay rates from 200 seeds are within 10 % of the exact
    ones (claim C1).

    Over eight sets of 200 seeds, their standard deviations are 0.9 and 2.1 %, so the false-alarm
    rate is below 1e-5. The seeds are fixed.
    """
    n = 16
    angle = 2 * np.pi * np.arange(n) / n
    start = np.stack([np.cos(angle), np.sin(angle)], axis=1)  # the slowest modes
    decays = [
        simulated_decay(a(optimizer=SGD), n, start, 200, (10.0, 40.0)) for a in (Gossip, A2CiD2)
    ]
    exact = [gossip_decay(a, "ring", n) for a in (Gossip, A2CiD2)]
    np.testing.assert_allclose(decays, exact, rtol=0.1)
    assert decays[1] / decays[0] == pytest.approx(2.635, rel=0.1)


@pytest.mark.slow
def test_c9_the_released_order_is_slower_and_drifts():
    """Gossip on a ring of 16 from N(0, 1) until T = 60 reproduces the orders of
    magnitude of claim C9.

    An independent measurement gave consensus distances of 1.3e-4 (released order) and 4.6e-7, and
    squared drifts of the mean of 9e-9 and 5e-33. The median of 64 seeds is within a factor of ten
    of each. Five other sets of 64 seeds gave 1.2-1.9e-4, 2.6e-7-1.2e-6, 0.7-1.3e-8 and 1-3e-33.
    """
    problem = quadratic(16, d=1, initial="per_worker")
    medians = {}
    for order in ("released", "sde"):
        result = decentral.simulate(
            problem,
            named("ring", n=16),
            A2CiD2(optimizer=SGD, order=order),
            Poisson(gradients_per_s=0.0),
            stop=60.0,
            record=Record(count=1, evaluate=False, states=True),
            seeds=64,
        )
        trace, last_s = result.trace, np.zeros(result.trace.total_workers)
        for column in trace.operands.T:
            np.maximum.at(last_s, column[column >= 0], trace.time_s[column >= 0])
        state = jax.tree.map(jnp.asarray, result.final)
        end = jax.vmap(result.algorithm.flow)(state, jnp.asarray(trace.horizon_s - last_s)).x
        means = [np.asarray(x).reshape(64, 16).mean(1) for x in (result.states[0].x, end)]
        consensus = np.median(result.metrics["consensus_distance"][:, -1])
        medians[order] = consensus, np.median((means[1] - means[0]) ** 2)
    assert 1.3e-5 < medians["released"][0] < 1.3e-3
    assert 4.6e-8 < medians["sde"][0] < 4.6e-6
    assert 9e-10 < medians["released"][1] < 9e-8
    assert medians["sde"][1] < 1e-30


@pytest.mark.xslow
@pytest.mark.parametrize(("n", "gain", "horizon_s"), [(8, 0.014, 20.0), (16, 0.039, 40.0)])
def test_the_step_sizes_of_a2cid2_are_nearly_optimal(n, gain, horizon_s):
    """The best ones raise the exact consensus rate by only a few percent.

    The gains are recorded results of the Nelder-Mead search below, on the exact second moments of
    ``paper_figures/_lib/moments.py``. Tuning through a run also finds good step sizes.
    """
    environment = Environment(named("ring", n=n))
    theory = A2CiD2(optimizer=SGD).resolve(None, environment)

    def scaled(eta_factor, alpha_factor):
        return dataclasses.replace(
            theory, eta=eta_factor * theory.eta, alpha_tilde=alpha_factor * theory.alpha_tilde
        )

    def rate(algorithm):
        return second_moment_decay(algorithm, environment.topology).rate

    options = {"xatol": 1e-2, "fatol": 1e-5, "initial_simplex": [[0, 0], [0.2, 0], [0, 0.2]]}
    best = scipy.optimize.minimize(
        lambda logs: -rate(scaled(*np.exp(logs))), [0, 0], method="Nelder-Mead", options=options
    )
    assert -best.fun / rate(theory) - 1 == pytest.approx(gain, abs=1e-3)
    tuned = tune_by_gradient(
        quadratic(n=n, d=20, structure="scalar", heterogeneity=0.0, initial="per_worker", seed=0),
        environment.topology,
        scaled(4.0, 0.25),
        Poisson(gradients_per_s=0.0),
        tune=("eta", "alpha_tilde"),
        stop=horizon_s,
        seeds=32,
        steps=200,
        record=Record(count=1, evaluate=False),
        metric="consensus_distance",
    )
    assert rate(dataclasses.replace(theory, **tuned.values)) > 0.95 * rate(theory)


@pytest.mark.parametrize("rate", [1.0, 2.0])
def test_poisson_clocks_give_the_expected_counts(rate):
    """A run has n T gradients and n T rate / 2 exchanges, within four standard deviations of
    a Poisson count.
    """
    topology = named("ring", n=16)
    protocol = Poisson(exchanges_per_time_unit=rate)
    environment = protocol.environment(topology, Gossip().requirements(Environment(topology)))
    trace = protocol.timeline(environment, StopAtTime(2000.0), seed=0)
    for count, expected in (
        (trace.counts["gradient"], 16 * 2000),
        (trace.counts["exchange"], 8 * 2000 * rate),
    ):
        assert abs(count - expected) < 4 * np.sqrt(expected)


@pytest.mark.slow
def test_reversible_blocks_reconstruct_their_input_as_measured_independently():
    """The error in float32 is negligible for shallow chains.

    It is within a factor of five of that of other random draws.
    """
    block = residual(
        "block", lambda params, state, x, key: Output(jnp.tanh(dense(params, x))), reversible=True
    )

    @jax.jit
    def relative_error(depth, gain, key):
        keys = jax.random.split(key, 130)
        layers = jax.vmap(lambda key: Linear("lecun_normal").init(key, (32, 32)))(keys[2:])
        inputs = tuple(jax.random.normal(key, (32, 32), "float32") for key in keys[:2])

        def layer(index):
            return jax.tree.map(lambda leaf: (gain * leaf[index]).astype("float32"), layers)

        outputs = jax.lax.fori_loop(
            0, depth, lambda j, x: block.forward(layer(j), None, x, None).value, inputs
        )
        restored = jax.lax.fori_loop(
            0, depth, lambda j, y: block.inverse(layer(depth - 1 - j), None, y, None), outputs
        )
        return (
            jnp.abs(jnp.stack(restored) - jnp.stack(inputs)).max()
            / jnp.abs(jnp.stack(inputs)).max()
        )

    for depth, gain, measured in (
        (8, 1.0, 3e-7),
        (32, 1.0, 2e-6),
        (128, 1.0, 1e-4),
        (128, 2.0, 7e-3),
    ):
        errors = np.array([relative_error(depth, gain, jax.random.key(seed)) for seed in range(5)])
        assert np.log10(errors).mean() == pytest.approx(np.log10(measured), abs=0.7)
        assert depth > 32 or errors.max() < 1e-5
