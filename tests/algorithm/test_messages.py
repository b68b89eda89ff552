"""Messages per neighbor, values per worker, shared keys, parts with periods, and several
gradients of one batch.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest

import decentral as dc
from decentral import Cluster, Faults, Links, PerWorker, Record, Trace
from decentral.problem import Quadratic, quadratic
from decentral.protocol import Requirements
from decentral.testing import AlgorithmCheckFailed, check_algorithm
from decentral.topology import Topology
from decentral.trace.groups import Groups
from tests.helpers import rank_cases
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT

ONCE = Record(count=1)
EXECUTORS = pytest.mark.parametrize(
    "executor", ["batched", pytest.param("sequential", marks=pytest.mark.slow)]
)


@dc.pytree
class Plain(dc.Algorithm):
    """An algorithm whose state is its message, with any requirements."""

    needed: Any = dc.static(default=Requirements())

    def requirements(self, environment):
        return self.needed

    def init(self, params, key):
        return params

    def update(self, state, gradient, key):
        return state

    def message(self, state, local, key):
        return state, state

    def receive(self, state, message, mine, weight):
        return message

    def eval_params(self, state):
        return state


# -- recorded runs ---------------------------------------------------------------------------------


@dc.pytree
class Attacked(dc.ClippedGossip):
    """The attacker has no momentum, and negates its model after each step."""

    is_attacker: Any = None

    def update(self, state, gradient, key):
        honest = super().update(state, gradient, key)
        negated = self.optimizer.arguments["learning_rate"] * gradient - state.x
        return honest._replace(x=jnp.where(self.is_attacker, negated, honest.x))


@dc.pytree
class ADMM(dc.LTADMM):
    """ADMM with the exact proximal step of a worker's quadratic in place of the local steps."""

    curvature: Any = None
    center: Any = None

    def update(self, state, gradient, key):
        weight = self.curvature + self.penalty * self.is_neighbor.sum()
        return state._replace(h=(self.curvature * self.center + state.z.sum(0)) / weight)

    def init(self, params, key):
        state = super().init(params, key)
        return state._replace(z=0 * state.z)


def recorded_algorithm(name, run):
    value = {key: array.item() for key, array in run.items() if not array.ndim}
    if name.startswith("relaysgd"):
        return dc.RelaySGD(value["learning_rate"], "counts" if "lossy" in name else "initial")
    if name.startswith("quasi"):
        return dc.QuasiGlobalMomentum(
            value["learning_rate"], value["beta"], value["mu"], "nesterov" in name
        )
    if name == "clipped_gossip":
        optimizer = {
            "kind": "sgd",
            "learning_rate": value["learning_rate"],
            "momentum": value["beta"],
        }
        return Attacked(
            optimizer, value["tau"], PerWorker(np.arange(len(run["a"])) == value["attacker"])
        )
    shared = {"penalty": value["penalty"], "relaxation": value["relaxation"]}
    if name == "lt_admm":
        return dc.LTADMM(
            value["step_size"], value["local_steps"], penalty_step=value["aux_step_size"], **shared
        )
    return ADMM(1.0, 1, curvature=PerWorker(run["a"]), center=PerWorker(run["c"]), **shared)


@pytest.mark.slow
@EXECUTORS
@pytest.mark.parametrize(
    "path", sorted((ROOT / "tests/data/per_neighbor").glob("*.npz")), ids=lambda path: path.stem
)
def test_recorded_runs_replay(path, executor):
    run = dict(np.load(path))
    graph = nx.empty_graph(len(run["a"]))
    graph.add_edges_from(run["edges"].tolist())
    n = len(graph)
    algorithm = recorded_algorithm(path.stem, run)
    links = nx.to_numpy_array(graph)
    weights = links / (1 + np.maximum.outer(links.sum(0), links.sum(0)))
    steps = int(run.get("local_steps", 1))
    tables = []
    events = []
    for number, arrived in enumerate(run.get("arrived", np.ones((40, n, n)))):
        matrix = weights * arrived
        matrix += np.diag(1 - matrix.sum(1))
        tables.append((*matrix.nonzero(), matrix[matrix.nonzero()]))
        events += [(number + 0.5, 0, worker, -1) for worker in range(n)] * steps + [
            (number + 0.9, 1, 0, number)
        ]
    time_s, op, *operands = zip(*events, strict=True)
    trace = Trace.from_arrays(
        time_s,
        op,
        np.transpose(operands),
        n_workers=n,
        ops=("gradient", "mix"),
        groups=Groups.of(tables),
        horizon_s=40.0,
    )
    result = dc.replay(
        trace,
        Quadratic.of(run["a"], run["c"]),
        algorithm,
        environment=Topology.from_graph(graph),
        initial=run["x0"],
        record=Record(count=40, states=True),
        executor=executor,
    )
    np.testing.assert_allclose([state.x for state in result.states], run["x"], rtol=0, atol=1e-10)


# -- messages per neighbor -------------------------------------------------------------------------


@dc.pytree
class Addressed(Plain):
    """Sends ``100 + 10 * sender + receiver``, and keeps the latest message of each port."""

    needed: Any = dc.static(
        default=Requirements(patterns=("mix", "exchange", "push"), per_neighbor=True)
    )
    neighbors: Any = None

    def resolve(self, problem, environment):
        return dataclasses.replace(self, neighbors=PerWorker(environment.neighbors))

    def init(self, params, key):
        return params, jnp.zeros(len(self.neighbors), jnp.int32)

    def message(self, state, local, key):
        return 100 + 10 * local.worker + self.neighbors[local.port], state

    def receive(self, state, message, mine, weight):
        return state[0], jnp.where(weight != 0, message, state[1])

    def eval_params(self, state):
        return state[0]


@pytest.mark.slow
@pytest.mark.sample("Mailbox-batched", "Rounds-sequential", "Rendezvous-sequential")
@EXECUTORS
@pytest.mark.parametrize(
    "protocol",
    [dc.Rounds(), dc.Poisson(), dc.Rendezvous(), dc.Mailbox()],
    ids=lambda value: type(value).__name__,
)
def test_each_port_gets_the_message_that_its_neighbor_addressed_to_it(protocol, executor):
    cluster = Cluster(
        links=Links(latency_s=0.1), faults=Faults(loss=0.2, crash_every_s=30.0, down_s=1.0)
    )
    graph = {"kind": "erdos_renyi", "n": 6, "probability": 0.5}
    result = dc.simulate(
        quadratic(n=6, d=2),
        graph,
        Addressed(),
        protocol,
        cluster=cluster,
        stop=90.0,
        seeds=2,
        record=ONCE,
        executor=executor,
    )
    neighbors = np.concatenate([algorithm.neighbors.values for algorithm in result.algorithms])
    expected = np.where(neighbors < 0, 0, 100 + 10 * neighbors + np.arange(12)[:, None] % 6)
    np.testing.assert_array_equal(result.final[1], expected)
    np.testing.assert_array_equal(result.metrics["bytes"], 4 * result.metrics["messages"])


@pytest.mark.slow
@pytest.mark.sample("Poisson-type-sequential")
@pytest.mark.parametrize("executor", ["batched", "sequential"])
@pytest.mark.parametrize(
    ("protocol", "plain"),
    [(dc.Rounds(), dc.DPSGD), (dc.Poisson(), dc.Gossip)],
    ids=lambda value: type(value).__name__,
)
@pytest.mark.filterwarnings("ignore:ClippedGossip does not clip")
def test_clipped_gossip_without_clipping_is_gossip_also_for_model_state(protocol, plain, executor):
    problem = rank_cases.network()
    cluster = Cluster(links=Links(latency_s=0.4), faults=Faults(loss=0.2))
    clipped, expected = (
        dc.simulate(
            problem,
            "path",
            algorithm,
            protocol,
            cluster=cluster,
            stop=5.0,
            record=ONCE,
            executor=executor,
        )
        for algorithm in (dc.ClippedGossip(0.05, radius=1e6), plain(0.05))
    )
    assert jax.tree.leaves(expected.model_state())
    for part in ("model", "model_state"):
        jax.tree.map(
            lambda a, b: np.testing.assert_allclose(a, b, atol=1e-10),
            getattr(clipped, part)(),
            getattr(expected, part)(),
        )


@pytest.mark.slow
def test_messages_per_neighbor_follow_the_arcs_of_an_unbalanced_graph():
    graph = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])
    algorithm = Addressed(Requirements(patterns=("mix", "push_sum"), per_neighbor=True))
    result = dc.simulate(quadratic(n=3, d=1), graph, algorithm, stop=1.0, record=ONCE)
    assert result.final[1].tolist() == [[0, 120], [101, 0], [102, 112]]


@dc.pytree
class RemembersPort(Addressed):
    def message(self, state, local, key):
        return local.worker, (state[0], state[1].at[local.port].set(1))


@dc.pytree
class UsesGradient(Plain):
    def message(self, state, local, key):
        return local.gradient(state), state


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "options", "key"),
    [
        (RemembersPort(), {}, "algorithm"),
        (UsesGradient(), {}, "algorithm"),
        (Addressed(), {"protocol": dc.Rounds(mixing="random_pairs")}, "protocol"),
        (
            Addressed(),
            {"cluster": Cluster(faults=Faults(crash_every_s=9.0, down_s=1.0, on_return="copy"))},
            "cluster.faults.on_return",
        ),
        (Plain(Requirements(patterns=("mix",), gathered=True)), {}, "requirements.gathered"),
        (
            Plain(Requirements(patterns=("mix", "average"), per_neighbor=True)),
            {},
            "requirements.per_neighbor",
        ),
        (Plain(Requirements(patterns=("average",), periods=(1, 2))), {}, "requirements.periods"),
        (
            dc.LTADMM(0.1),
            {"protocol": dc.Rounds(mixing=(np.eye(6) + np.roll(np.eye(6), 1, 0)) / 2)},
            "protocol.mixing",
        ),
        (dc.RelaySGD(0.1), {}, "topology"),
        (dc.A2CiD2(0.1, eta=np.ones(6)), {}, "algorithm.eta"),
        (dc.A2CiD2(0.1, eta=PerWorker(np.ones(5))), {}, "algorithm.eta"),
    ],
)
def test_what_would_be_misread_is_rejected(algorithm, options, key):
    with raises_invalid(key):
        dc.simulate(quadratic(n=6, d=6), "ring", algorithm, stop=5.0, record=ONCE, **options)


# -- values per worker, and shared keys ------------------------------------------------------------


@dc.pytree
class Drifting(Plain):
    rate: float = 0.0

    def init(self, params, key):
        return 0 * params + self.rate

    def flow(self, state, dt):
        return state + self.rate * dt

    def metrics(self, state):
        return {"rate": self.rate}

    def receive(self, state, message, mine, weight):
        return state


@pytest.mark.slow
@EXECUTORS
def test_a_value_per_worker_reaches_the_initial_state_the_events_and_the_metrics(executor):
    rates = np.array([1.0, 2.0, 6.0])
    result = dc.simulate(
        quadratic(n=3, d=1),
        "ring",
        Drifting(rate=PerWorker(rates)),
        stop=4.0,
        seeds=2,
        record=ONCE,
        executor=executor,
    )
    np.testing.assert_allclose([result.model(worker=worker)[0] for worker in range(3)], 5 * rates)
    np.testing.assert_allclose(result.metrics["rate_worst"], 6.0)


@pytest.mark.slow
@EXECUTORS
def test_sparta_averages_common_entries_that_differ_between_seeds(executor):
    initial = np.arange(3.0)[:, None] + 10 * np.arange(50)
    result = dc.simulate(
        quadratic(n=3, d=50),
        "complete",
        dc.SPARTA(0.0, 0.1),
        initial=initial,
        stop=1.0,
        seeds=2,
        record=ONCE,
        executor=executor,
    )
    for x, indices in zip(np.split(result.final.x, 2), result.final.indices[::3], strict=True):
        np.testing.assert_allclose(
            x, np.where(np.isin(np.arange(50), indices), initial[1], initial)
        )
    assert set(result.final.indices[0]) != set(result.final.indices[3])
    assert result.metrics["bytes"][0, -1] == 2 * 2 * 5 * 4


@dc.pytree
class Masked(Plain):
    """Averages one random entry of each array."""

    needed: Any = dc.static(default=Requirements(patterns=("average",)))
    is_shared: bool = True
    offsets: Any = dataclasses.field(default_factory=lambda: np.zeros(2))

    def message(self, state, local, key):
        key = local.shared_key if self.is_shared else key
        return jax.tree.map(
            lambda x: jax.random.choice(key, x.ravel(), (1,)) + self.offsets[0], state
        ), state

    def receive(self, state, message, mine, weight):
        return state


@pytest.mark.xslow
def test_the_check_finds_a_mask_that_differs_between_workers():
    check_algorithm(Masked())
    with pytest.raises(AlgorithmCheckFailed, match="shared_key"):
        check_algorithm(Masked(is_shared=False))


# -- periods and batches ---------------------------------------------------------------------------


@dc.pytree
class Desynced(Plain):
    """Adds its index to three copies of the model in each step, and averages them with
    different periods.
    """

    needed: Any = dc.static(default=Requirements(patterns=("average",), periods=(1, 3, 6)))
    index: Any = None

    def init(self, params, key):
        return (jax.tree.map(jnp.zeros_like, params),) * 3

    def update(self, state, gradient, key):
        return jax.tree.map(lambda x: x + self.index, state)

    def eval_params(self, state):
        return state[0]


@pytest.mark.slow
@EXECUTORS
def test_parts_are_averaged_and_paid_for_only_when_they_are_due(executor):
    cluster = Cluster(links=Links(nic_bytes_per_s=800.0))
    result = dc.simulate(
        quadratic(n=2, d=100, dtype="float64"),
        "complete",
        Desynced(index=PerWorker([0, 2])),
        cluster=cluster,
        stop=dc.StopAtGradients(2 * 10),
        record=ONCE,
        executor=executor,
    )
    np.testing.assert_allclose(np.array(result.final)[..., 0], [[10, 10], [9, 11], [6, 14]])
    vectors = 10 + 3 + 1  # Each takes one second.
    assert result.metrics["bytes"][0, -1] == vectors * 2 * 800
    assert result.metrics["time_s"][0, -1] == pytest.approx(10 + vectors)


@dc.pytree
class Paired(Plain):
    needed: Any = dc.static(
        default=Requirements(
            patterns=("mix",), local_steps=2, exact_rounds=True, gradients_per_batch=2
        )
    )

    def init(self, params, key):
        return jnp.zeros((5, *params.shape))

    def update(self, state, gradient, key):
        return jnp.roll(state, 1, 0).at[0].set(0).at[1].set(gradient)

    def receive(self, state, message, mine, weight):
        return state

    def eval_params(self, state):
        return state[0]


@pytest.mark.slow
@EXECUTORS
def test_gradients_of_one_batch_each_take_their_time(executor):
    result = dc.simulate(
        quadratic(n=2, d=1, noise=1.0), "path", Paired(), stop=4.0, record=ONCE, executor=executor
    )
    first, second, third, fourth = result.final[0, 1:, 0]
    assert first == second != third == fourth
    assert result.metrics["gradients"][0, -1] == 8
    assert result.metrics["samples"][0, -1] == 4


@pytest.mark.slow
def test_the_price_counts_a_batch_once_and_only_the_parts_that_are_due():
    cluster = dc.load_cluster(
        "jean_zay_a100", workers=2, model="1b", batch=8, parallelism={"pp": 1}
    )
    paired = dc.cost.price(Paired(), cluster)
    assert paired.performance.samples_per_s == pytest.approx(2 * 8 / (2 * paired.step_s))
    desynced, whole = (
        dc.cost.price(Desynced(Requirements(patterns=("average",), periods=periods), 1.0), cluster)
        for periods in ((1, 3, 6), (1, 1, 1))
    )
    assert desynced.sent_bytes == pytest.approx(whole.sent_bytes / 2, rel=0.01)


# -- gradient tracking -----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "local_steps"), [(0.0, 3), (0.2, 1)])
def test_push_pull_reaches_the_optimum_on_an_unbalanced_directed_graph(loss, local_steps):
    graph = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)])
    problem = quadratic(n=4, d=2, condition_number=2.0, heterogeneity=1.0)
    algorithm = dc.GradientTracking(0.02, local_steps=local_steps)
    result = dc.simulate(
        problem,
        graph,
        algorithm,
        cluster=Cluster(faults=Faults(loss=loss)),
        stop=2000.0,
        record=ONCE,
    )
    assert result.metrics["distance_to_optimum"][0, -1] < 1e-16


@pytest.mark.slow
def test_gradient_tracking_warns_of_the_bias_of_lost_messages():
    with pytest.warns(dc.RunWarning, match="biased"):
        dc.simulate(
            quadratic(n=4, d=2),
            "ring",
            dc.GradientTracking(0.02),
            cluster=Cluster(faults=Faults(loss=0.1)),
            stop=5.0,
        )


def test_settings_that_cannot_be_honored_are_rejected():
    with raises_invalid("requirements.periods"):
        Requirements(periods=3)
    with raises_invalid("algorithm.is_directed"):
        algorithm = dc.GradientTracking(0.02, is_directed=False)
        dc.simulate(
            quadratic(n=3, d=1), nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)]), algorithm, stop=2.0
        )
