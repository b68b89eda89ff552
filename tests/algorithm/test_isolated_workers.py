"""Workers that have nobody to talk to, in one round or during a whole run."""

import contextlib

import jax
import numpy as np
import pytest

import decentral
from decentral.algorithm import Algorithm, StageAlgorithm
from decentral.protocol import Requirements
from decentral.simulation.api import prepare
from tests.helpers import golden

pytestmark = pytest.mark.slow

CENTERS = np.array([[1.0, 5.0], [2.0, 3.0], [7.0, 4.0]])
PROBLEM = decentral.problem.Quadratic.of(np.ones(3), CENTERS)


@decentral.pytree
class GivesAllAway(decentral.Gossip):
    """A user's method that relies on receiving its own share, and does not declare so."""

    def requirements(self, environment):
        return Requirements(patterns=("mix",))

    def message(self, state, local, key):
        return state.x, state._replace(x=0 * state.x)

    def receive(self, state, message, mine, weight):
        return state._replace(x=state.x + message)


CONSERVING = {
    kind: algorithm
    for kind, algorithm in golden.ALGORITHMS.items()
    if type(algorithm).conserved is not Algorithm.conserved
    and not isinstance(algorithm, StageAlgorithm)
} | {"own": GivesAllAway(0.1)}
ISOLATING = (
    {"protocol": decentral.Rounds("matchings")},
    {"protocol": decentral.Rounds(), "cluster": {"faults": {"down": [(1, 2.5, 99.0)]}}},
)
"""Two ways to isolate a worker on a path of three. A method runs with the first that it accepts."""
NEVER_ISOLATED = ("choco", "continuized", "d2", "extra")
"""The methods that reject both ways."""


def run_with_isolation(algorithm, executor):
    """Return a run that has the states after every event, or None if the method rejects it."""
    for isolation in ISOLATING:
        options = {"stop": 7.0, "executor": executor, **isolation}
        with contextlib.suppress(decentral.InvalidInput):
            events = range(len(prepare(PROBLEM, "path", algorithm, **options).trace) + 1)
            record = decentral.Record(events=tuple(events), states=True, evaluate=False)
            return decentral.simulate(PROBLEM, "path", algorithm, record=record, **options)
    return None


@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
@pytest.mark.parametrize("executor", ["batched", "sequential"])
@pytest.mark.parametrize("kind", CONSERVING)
def test_a_round_with_an_isolated_worker_conserves_the_sums(kind, executor):
    result = run_with_isolation(CONSERVING[kind], executor)
    assert (result is None) == (kind in NEVER_ISOLATED)
    if result is None:
        return

    def sums_before(event):
        conserved = jax.vmap(result.algorithm.conserved)(result.states[event])
        return [np.sum(leaf, axis=0) for leaf in jax.tree.leaves(conserved)]

    trace = result.trace
    communicates = np.array([op.is_group or op.name == "exchange" for op in trace.ops])[trace.op]
    assert communicates.any()
    for event in np.flatnonzero(communicates):
        for before, after in zip(sums_before(event), sums_before(event + 1), strict=True):
            np.testing.assert_allclose(after, before, rtol=1e-10, atol=1e-10)


SILENT = {
    "poisson": (decentral.A2CiD2, decentral.Poisson(exchanges_per_time_unit=0.0)),
    "rendezvous": (decentral.Gossip, decentral.Rendezvous(0.0, pairing="released")),
    "mailbox": (decentral.SGP, decentral.Mailbox(0.0)),
}


@pytest.mark.parametrize(("method", "protocol"), SILENT.values(), ids=SILENT)
def test_a_rate_of_zero_lets_every_worker_train_alone(method, protocol):
    cluster = {"links": {"latency_s": 0.1, "bandwidth_bytes_per_s": 100.0}}
    result = decentral.simulate(PROBLEM, "ring", method(0.1), protocol, cluster=cluster, stop=10.0)
    models = [result.model(worker=worker) for worker in range(3)]
    np.testing.assert_allclose(models, (1 - 0.9**10) * CENTERS, rtol=1e-12)
    assert not result.metrics["bytes"].any()
    assert not result.warnings
    assert "chi_1" not in result.info

    faulty = {"faults": {"down": [(0, 1.5, 3.5)]}}
    trace = prepare(PROBLEM, "ring", method(0.1), protocol, cluster=faulty, stop=10.0).trace
    assert not trace.messages_of_events.any()


@pytest.mark.parametrize("method", [decentral.Gossip, decentral.DPSGD, decentral.LocalSGD])
def test_a_worker_that_finds_nobody_to_copy_from_is_reported(method):
    def prepare_with(*outages):
        faults = {"down": [(0, 1.5, 20.5), *outages], "on_return": "copy"}
        prepare(PROBLEM, "ring", method(0.1), cluster={"faults": faults}, stop=100.0)

    prepare_with((1, 19.5, 25.0))
    with pytest.warns(decentral.RunWarning, match="nobody to copy from"):
        prepare_with((1, 19.5, 25.0), (2, 19.5, 25.0))
