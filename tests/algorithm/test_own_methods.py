"""The author of a new method gets the mathematics that they wrote."""

import dataclasses
import re

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest

import decentral
from decentral import Rounds, StopAtRounds
from decentral._internal.random_keys import Draw, worker_keys
from decentral.algorithm import Compressor, WithOptimizer
from decentral.problem.sampling import batch_indices
from decentral.protocol import Requirements
from decentral.topology import SCHEDULES, named
from tests.helpers.errors import raises_invalid, warns_with
from tests.helpers.paths import ROOT

pytestmark = pytest.mark.slow
EXECUTORS = ["batched", "sequential"]
ONCE = decentral.Record(count=1)


def class_of_guide(name):
    """Run the block of docs/write_an_algorithm.md that defines a class, and return that class."""
    page = (ROOT / "docs" / "write_an_algorithm.md").read_text()
    (block,) = [
        code for code in re.findall(r"```python\n(.*?)```", page, re.S) if f"class {name}(" in code
    ]
    names = {
        "decentral": decentral,
        "jax": jax,
        "jnp": jnp,
        "Requirements": Requirements,
        "__name__": __name__,
    }
    names |= {"WithOptimizer": WithOptimizer, "check_algorithm": lambda algorithm: None}
    exec(block, names)
    return names[name]


@pytest.mark.parametrize("executor", EXECUTORS)
def test_the_scaffold_of_the_guide_reaches_the_weighted_optimum(executor):
    sizes = np.array([2, 30, 4, 2, 8, 2])
    data = [{"x": np.full((size, 1), float(client))} for client, size in enumerate(sizes)]

    def loss(params, batch):
        center = batch["x"].mean()
        return 0.5 * (1 + center / 3) * ((params - center) ** 2).sum()

    problem = decentral.Problem.from_loss(loss, np.zeros(1), data, batch_size=2, weights="samples")
    result = decentral.simulate(
        problem,
        "complete",
        class_of_guide("Scaffold")(population=6),
        decentral.Federated(concurrency=2, quorum=2),
        cluster={"faults": {"crash_every_s": 100.0, "down_s": 3.0}},
        stop=1500.0,
        record=ONCE,
        executor=executor,
    )
    assert result.trace.counts["abandon"]
    optimum = np.average(np.arange(6), weights=sizes * (1 + np.arange(6) / 3))
    np.testing.assert_allclose(result.model(), optimum, atol=1e-8)


def test_the_fedprox_of_the_guide_equals_its_loop():
    random = np.random.default_rng(0)
    curvatures, centers = random.uniform(0.3, 3, (6, 1)), random.normal(size=(6, 3))
    problem = decentral.problem.Quadratic.of(curvatures[:, 0], centers)
    fedprox = class_of_guide("FedProx")(0.05, local_steps=5, penalty=0.7)
    result = decentral.simulate(problem, "complete", fedprox, stop=StopAtRounds(8), record=ONCE)
    average = np.zeros(3)
    for _ in range(8):
        x = np.tile(average, (6, 1))
        for _ in range(5):
            x -= 0.05 * (curvatures * (x - centers) + 0.7 * (x - average))
        average = x.mean(axis=0)
    np.testing.assert_allclose(result.model(), average, atol=1e-12)


def test_a_mixing_matrix_may_have_negative_entries_except_for_push_sum():
    star = nx.star_graph(7)
    matrix = np.eye(8) - 2 / 9 * nx.laplacian_matrix(star).toarray()
    start = np.arange(8.0)[:, None]
    problem = decentral.problem.quadratic(n=8, d=1)
    options = {"initial": start, "stop": StopAtRounds(10), "record": ONCE}
    result = decentral.simulate(
        problem, star, decentral.DPSGD(0.0), Rounds(mixing=matrix), **options
    )
    np.testing.assert_allclose(result.final.x, np.linalg.matrix_power(matrix, 10) @ start)
    with raises_invalid("protocol.mixing", "push-sum", "negative"):
        decentral.simulate(problem, star, decentral.SGP(0.0), Rounds(mixing=matrix), **options)


@pytest.mark.parametrize("name", ["matcha", "random_geometric"])
def test_each_seed_draws_its_own_schedule(name):
    ring = named("ring", n=10)
    problem = decentral.problem.quadratic(n=10, d=1)
    start = np.arange(10.0)[:, None]
    result = decentral.simulate(
        problem,
        ring,
        decentral.DPSGD(0.0),
        Rounds(mixing=name),
        initial=start,
        seeds=[3, 7],
        stop=StopAtRounds(4),
        record=ONCE,
    )
    for seed, final in zip([3, 7], result.final.x.reshape(2, 10, 1), strict=True):
        matrices = [matrix.toarray() for matrix in SCHEDULES[name](ring, seed=seed).rounds[3::-1]]
        np.testing.assert_allclose(final, np.linalg.multi_dot([*matrices, start]))


def test_poisson_clocks_draw_their_graphs_from_the_seed_too():
    problem = decentral.problem.quadratic(n=10, d=1)
    protocol = decentral.Poisson(schedule="random_geometric", rounds=3)
    result = decentral.simulate(
        problem, "ring", decentral.Gossip(0.1), protocol, seeds=2, stop=20.0, record=ONCE
    )
    for seed, environment in enumerate(result.environments):
        drawn = SCHEDULES["random_geometric"](named("ring", n=10), rounds=3, seed=seed).union()
        assert environment.topology.edges.tolist() == drawn.edges.tolist()


@dataclasses.dataclass(frozen=True)
class Rounded(Compressor):
    def encode(self, leaf, key):
        return (leaf.astype(jnp.float16),)

    def decode(self, sent, shape):
        return sent[0]

    def delta(self, size):
        return 0.9


def test_a_result_with_an_own_compressor_can_be_saved_and_loaded(tmp_path):
    choco = decentral.CHOCO(0.1, compressor=Rounded(), gamma=0.5)
    result = decentral.simulate(decentral.problem.quadratic(n=4, d=3), "ring", choco, stop=5.0)
    result.save(tmp_path / "run")
    (loaded,) = decentral.load(tmp_path / "run")
    assert loaded.info["hyper_parameters"]["compressor"] == {"kind": "Rounded"}
    np.testing.assert_array_equal(loaded.model(), result.model())


@pytest.mark.parametrize("make_key", [jax.random.key, jax.random.PRNGKey])
def test_an_optimizer_with_its_own_key_gets_a_warning(make_key):
    noise = optax.GradientTransformation(
        lambda params: make_key(0), lambda gradient, key, params=None: (gradient, key)
    )
    method = decentral.Gossip(optax.chain(noise, optax.sgd(0.1)))
    with warns_with(decentral.RunWarning, "random key", "optax.add_noise"):
        decentral.simulate(
            decentral.problem.quadratic(n=4, d=3), "ring", method, stop=3.0, record=ONCE
        )


def test_a_mask_sees_the_tree_of_the_user_in_the_algorithm_of_the_guide():
    linen = pytest.importorskip("flax.linen")

    def is_no_bias(params):
        return jax.tree.map_with_path(lambda path, _: path[-1].key != "bias", params)

    x = np.ones((8, 2), "float32")
    module = linen.Sequential([linen.Dense(2, bias_init=linen.initializers.ones)])
    variables = module.init(jax.random.key(0), x)
    problem = decentral.Problem.from_flax(
        module,
        x,
        lambda bound, batch: 0 * bound(batch).sum(),
        variables=variables,
        n=2,
        batch_size=4,
    )
    method = class_of_guide("SignedSteps")(optax.adamw(0.1, weight_decay=1.0, mask=is_no_bias))
    result = decentral.simulate(problem, "path", method, stop=10.0, record=ONCE)
    layer = result.load_into(variables)["params"]["layers_0"]
    np.testing.assert_array_equal(layer["bias"], 1)
    assert np.abs(layer["kernel"]).sum() < np.abs(variables["params"]["layers_0"]["kernel"]).sum()


def svrg_by_hand(features, targets, batch_of, rounds):
    """Run SVRG with a snapshot every 4 steps and a rate of 0.05 on a ring of four workers."""

    def gradient(worker, x, rows=slice(None)):
        inputs = features[worker][rows]
        return 2 * inputs.T @ (inputs @ x[worker] - targets[worker][rows]) / len(inputs)

    mixing = SCHEDULES["metropolis"](named("ring", n=4))[0].toarray()
    x = np.zeros((4, 3))
    for step in range(rounds):
        if step % 4 == 0:
            snapshot = x
            full = np.array([gradient(worker, x) for worker in range(4)])
        batches = [batch_of(worker, step) for worker in range(4)]
        corrections = [
            gradient(k, x, rows) - gradient(k, snapshot, rows) for k, rows in enumerate(batches)
        ]
        x = mixing @ (x - 0.05 * (full + corrections))
    return x


@pytest.mark.parametrize(
    ("is_convex", "options"),
    [
        (True, {"executor": "batched"}),
        (True, {"executor": "sequential"}),
        (False, {"executor": "batched"}),
        # With a limit on the memory, the batches are read on the host, as those of PyTorch are.
        (False, {"devices": decentral.Devices(memory_gib=1)}),
    ],
)
def test_the_svrg_of_the_guide_equals_a_numpy_loop(is_convex, options):
    random = np.random.default_rng(0)
    sizes = [20, 30, 40, 20]
    features = [random.normal(size=(size, 3)) for size in sizes]
    targets = [random.normal(size=size) for size in sizes]
    data = list(zip(features, targets, strict=True))
    if is_convex:
        problem = decentral.problem.least_squares_from_arrays(features, targets, batch_size=5)
    else:
        problem = decentral.Problem.from_loss(
            lambda x, batch: ((batch[0] @ x - batch[1]) ** 2).mean(),
            np.zeros(3),
            data,
            batch_size=5,
            sampling="replacement",
        )
    algorithm = class_of_guide("SVRG")(steps_per_snapshot=4)
    stop = decentral.StopAtSamples(3 * sum(sizes) + 7 * 4 * 5)
    result = decentral.simulate(problem, "ring", algorithm, stop=stop, **options)

    keys = worker_keys([jax.random.key(0)], 4)

    def batch_of(worker, step):
        stream = jax.random.fold_in(keys[worker], int(Draw.GRADIENT))
        return np.asarray(batch_indices("replacement", 5, stream, step, sizes[worker]))

    states = result.final if is_convex else result.final.algorithm
    expected = svrg_by_hand(features, targets, batch_of, 10)
    np.testing.assert_allclose(states.x, expected, atol=1e-10, rtol=0)
    final = {name: values[0, -1] for name, values in result.metrics.items()}
    # The slowest worker has 3 full gradients of 8 batches, and 17 gradients of one batch.
    assert (final["time_s"], final["samples"]) == (3 * 8 + 17, stop.samples)
    assert final["rounds"] == final["mixing_steps"] == 10


def test_mixing_steps_count_each_step_of_a_round():
    @decentral.pytree
    class ThreeMixings(decentral.DPSGD):
        def requirements(self, environment):
            return Requirements(patterns=("mix",), mixings=3)

    problem = decentral.problem.quadratic(n=4, d=2)
    result = decentral.simulate(
        problem, "ring", ThreeMixings(0.1), stop=StopAtRounds(5), record=ONCE
    )
    assert (result.metrics["rounds"][0, -1], result.metrics["mixing_steps"][0, -1]) == (5, 15)


@decentral.pytree
class CountsMessages(decentral.Algorithm):
    """Its parameters are the number of messages that the worker has sent."""

    def init(self, params, key):
        return params

    def update(self, state, gradient, key):
        return state

    def message(self, state, local, key):
        return state, state + 1

    def receive(self, state, message, mine, weight):
        return state

    def eval_params(self, state):
        return state


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_a_worker_without_a_neighbor_in_a_mixing_step_has_not_sent(executor):
    matrices = [np.eye(4) for _ in range(3)]
    for first, matrix in enumerate(matrices):
        matrix[first : first + 2, first : first + 2] = 0.5
    problem = decentral.problem.quadratic(n=4, d=1, initial="zeros")
    options = {"stop": decentral.StopAtRounds(6), "executor": executor}
    protocol = decentral.Rounds(mixing=matrices)
    result = decentral.simulate(problem, "path", CountsMessages(), protocol, **options)
    assert result.final.ravel().tolist() == [2, 4, 4, 2]


@pytest.mark.slow
def test_a_matrix_that_drives_the_workers_apart_gets_a_warning():
    protocol = decentral.Rounds(mixing=np.array([[-0.5, 1.5], [1.5, -0.5]]))
    problem = decentral.problem.quadratic(n=2, d=1)
    with pytest.warns(decentral.RunWarning, match="by up to 2, so they will not agree"):
        decentral.simulate(problem, "path", decentral.DPSGD(0.1), protocol, stop=1.0)
