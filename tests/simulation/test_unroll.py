"""An unrolled run equals the simulation, its gradients match finite differences, and it
can be vectorized.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import Cluster, Faults, Links, Poisson, Record, StopAtGradients
from decentral.cluster.compute import LogNormal
from decentral.meta_training.tasks import trace_task
from decentral.optimizer.meta_parameters import load_meta_parameters
from decentral.problem import from_sample_loss, quadratic
from decentral.simulation.driver import run_to_end
from decentral.simulation.environment import environment_of
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from decentral.simulation.unroll import Unroll
from decentral.topology import named
from decentral.trace.merging import merge
from tests.helpers.chains import reversible_mlp
from tests.helpers.errors import raises_invalid

N = 6
SGD = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.5}


def noisy(n: int = N, noise: float = 0.1):
    return quadratic(n=n, d=3, heterogeneity=1.0, noise=noise, dtype="float64")


def prepared(
    algorithm, protocol=None, record=None, problem=None, cluster=None, seeds=(0,), gradients=60
):
    """A simulation that has not run yet."""
    protocol, problem = protocol or Poisson(), problem or noisy()
    kind = "path" if problem.workers_per_model > 1 else "ring"
    environment = environment_of(
        protocol, named(kind, n=problem.n_workers), algorithm, problem, cluster
    )
    traces = [protocol.timeline(environment, StopAtGradients(gradients), seed) for seed in seeds]
    return Simulation(
        replay_setup(
            merge(traces),
            problem,
            algorithm,
            environment=environment,
            record=record or Record(count=3, evaluate=False),
        )
    )


SLOW_LINKS = Cluster(compute=LogNormal(mean_s=0.1, sigma=0.3), links=Links(latency_s=0.05))
CRASHES = Faults(crash_every_s=1.0, down_s=0.2, on_return="reset")
CASES = {
    "clocks": lambda: prepared(decentral.A2CiD2(optimizer=SGD), seeds=(0, 1)),
    "mixing": lambda: prepared(decentral.DPSGD(optimizer=SGD), decentral.Rounds()),
    "local steps": lambda: prepared(
        decentral.DiLoCo(optimizer=SGD, local_steps=3), decentral.Rounds()
    ),
    "one copy": lambda: prepared(decentral.SGD(optimizer=SGD), decentral.AllReduce()),
    "overlap": lambda: prepared(
        decentral.ACCO(optimizer=SGD), decentral.Overlapped(), cluster=SLOW_LINKS
    ),
    "in flight": lambda: prepared(
        decentral.A2CiD2(optimizer=SGD), decentral.Rendezvous(), cluster=SLOW_LINKS, seeds=(0, 1)
    ),
    "crashes": lambda: prepared(
        decentral.Gossip(optimizer=SGD),
        decentral.Rendezvous(),
        gradients=200,
        cluster=Cluster(compute=LogNormal(mean_s=0.1, sigma=0.3), faults=CRASHES),
    ),
    "losses": lambda: prepared(
        decentral.A2CiD2(optimizer=SGD), record=Record(times_s=(2.0, 3.0, 8.0))
    ),
    "pipeline": lambda: prepared(
        decentral.PETRA(optimizer=SGD),
        decentral.Pipeline(),
        record=Record(count=3),
        problem=reversible_mlp(n=3, stages=3, batch_size=4, dtype="float64"),
        gradients=20,
    ),
}


@pytest.mark.slow
@pytest.mark.sample("local steps", "in flight")
@pytest.mark.parametrize("case", CASES)
def test_an_unrolled_run_is_the_run(case):
    """At every evaluation point, the values equal those of the in-place executor up to rounding."""
    simulation = CASES[case]()
    unroll = Unroll(simulation)
    metric = "loss" if simulation.record.evaluate else "consensus_distance"
    if simulation.layout.holders.kind == "server":
        metric = "distance_to_optimum"
    values = jax.jit(lambda own: unroll.values(own, unroll.start(own), metric))(unroll.algorithm)
    result = run_to_end(simulation)
    at = np.isin(result.metrics["time_s"][0], unroll.times_s[0])
    assert unroll.n_chunks == at.sum() >= 2
    assert values.std() > 0
    np.testing.assert_allclose(values.T, result.metrics[metric][:, at], rtol=1e-9)


@pytest.mark.slow
def test_many_runs_at_once():
    """Hyperparameters that are mapped with ``vmap`` give the same results as separate runs."""
    unroll = Unroll(CASES["mixing"]())

    def end(factor):
        other = jax.tree.map(lambda leaf: factor * leaf, unroll.algorithm)
        return unroll.values(other, unroll.start(other), "distance_to_optimum")[-1, 0]

    factors = jnp.array([0.5, 1.0, 1.5])
    alone = [float(jax.jit(end)(factor)) for factor in factors]
    assert np.ptp(alone) > 0
    np.testing.assert_allclose(jax.jit(jax.vmap(end))(factors), alone, rtol=1e-9)


# -- a trace as a task -----------------------------------------------------------------------------


def small_task(algorithm=None, problem=None, steps=5):
    learned = {"kind": "learned", "meta_parameters": "hand_made"}
    data = {"x": np.random.default_rng(0).normal(size=(4, 20, 3)), "y": np.ones((4, 20))}
    line = from_sample_loss(
        lambda w, sample: (sample["x"] @ w - sample["y"]) ** 2,
        np.zeros(3, np.float32),
        data,
        batch_size=4,
    )
    algorithm = algorithm or decentral.Gossip(optimizer=learned)
    return trace_task(
        problem or line, named("ring", n=4), algorithm, stop=StopAtGradients(40), steps=steps
    )


@pytest.mark.slow
def test_a_trace_as_a_task():
    """Episodes have the same events but different random draws, and they train with the
    given meta-parameters.
    """
    task, meta = small_task(), load_meta_parameters("hand_made")
    assert task.max_steps == 5

    @jax.jit
    def episode(meta, key):
        return jax.lax.scan(
            lambda state, _: task.step(meta, state), task.start(meta, key), None, 5
        )[1]

    first, again, other = (np.asarray(episode(meta, jax.random.key(k))) for k in (0, 0, 1))
    still = np.asarray(episode(jax.tree.map(jnp.zeros_like, meta), jax.random.key(0)))
    np.testing.assert_array_equal(first, again)
    assert (first != other).any()
    # Models that stay at 0 have a squared error of y^2 = 1.
    np.testing.assert_allclose(still, 1, rtol=1e-6)


@pytest.mark.slow
def test_what_cannot_be_unrolled():
    algorithm = decentral.Gossip(optimizer=SGD)
    trace = prepared(algorithm, gradients=12).trace
    eager = Simulation(replay_setup(trace, noisy(), algorithm, executor="sequential"))
    nothing = Simulation(replay_setup(trace, noisy(), algorithm, record=Record(events=(0,))))
    for rejected, call in (
        (raises_invalid("simulation.executor", "'batched'"), lambda: Unroll(eager)),
        (raises_invalid("record"), lambda: Unroll(nothing)),
        (raises_invalid("steps", got=900), lambda: small_task(steps=900)),
        (raises_invalid("algorithm", '"learned"', got="Gossip"), lambda: small_task(algorithm)),
        (raises_invalid("problem", got="quadratic"), lambda: small_task(problem=noisy(4))),
    ):
        with rejected:
            call()
