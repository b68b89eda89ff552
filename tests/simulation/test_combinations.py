"""Unusual combinations of algorithms, protocols and optimizers learn, or say why they do not.

``tests/laws`` draws further combinations at random.
"""

import dataclasses
import re
import warnings
from typing import Any

import networkx as nx
import numpy as np
import optax
import pytest

import decentral
from decentral import Cluster, Links
from decentral.algorithm import ALGORITHMS, ServerAlgorithm, WithOptimizer
from decentral.problem import Quadratic
from tools import compatibility

SHIFT = 100.0
MAIN = ("A2CiD2", "DADAO", "Gossip")
OPTIMIZERS = {
    "sgd": {"kind": "sgd", "learning_rate": 0.01},
    "momentum": {"kind": "sgd", "learning_rate": 0.003, "momentum": 0.7},
    "clipped": {"kind": "sgd", "learning_rate": 0.05, "clip": 0.3},
    "adam": {"kind": "adam", "learning_rate": 0.01},
    "optax": optax.chain(optax.clip_by_global_norm(1.0), optax.rmsprop(0.01)),
}
RANDOM_K = {"kind": "random_k", "fraction": 0.25}
CLUSTERS = {
    "none": None,
    "unequal speeds": Cluster(speeds=(1.0, 0.25)),
    "one hopelessly slow": Cluster(speeds=(1.0, 1.0, 1.0, 1e-3)),
    "distant": Cluster(links=Links(latency_s=2.0)),
}


@dataclasses.dataclass(frozen=True)
class Case:
    algorithm: str
    protocol: Any = None
    graph: str = "ring"
    n: int = 4
    cluster: str = "none"
    optimizer: str = "sgd"
    compressor: Any = None
    stop: Any = 400.0
    arguments: dict[str, Any] = dataclasses.field(default_factory=dict)


def graph_of(case: Case) -> Any:
    if case.graph != "directed":
        return case.graph
    graph = nx.cycle_graph(case.n, nx.DiGraph)
    graph.add_edges_from((0, worker) for worker in range(2, case.n))  # The degrees are now unequal.
    return graph


def algorithm_of(case: Case) -> decentral.Algorithm:
    cls = getattr(decentral, case.algorithm)
    arguments = {"optimizer": OPTIMIZERS[case.optimizer], "compressor": case.compressor}
    fields = {field.name for field in dataclasses.fields(cls)}
    arguments = {key: value for key, value in arguments.items() if value and key in fields}
    return cls(**arguments | compatibility.STEP_SIZES.get(case.algorithm, {}) | case.arguments)


def run(case: Case, problem) -> tuple[decentral.Result, list[str]]:
    """Return the result of a case and the messages of all its warnings."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        result = decentral.simulate(
            problem,
            graph_of(case),
            algorithm_of(case),
            case.protocol,
            cluster=CLUSTERS[case.cluster],
            stop=case.stop,
            record={"count": 20},
        )
    return result, [str(warning.message) for warning in caught]


def quadratic(n: int, start: float) -> Quadratic:
    """Return a non-IID problem that looks the same from every ``start``."""
    generator = np.random.default_rng(0)
    curvatures = generator.uniform(0.3, 1.0, (n, 12))
    centers = generator.normal(size=12) + 0.3 * generator.normal(size=(n, 12))
    return Quadratic.of(curvatures, start + centers, initial=np.full(12, start))


def relative_errors(result: decentral.Result) -> np.ndarray:
    errors = result.metrics["distance_to_optimum"][0]
    return errors / errors[0]


def check_progress(case: Case, result: decentral.Result) -> None:
    error = relative_errors(result)[-1]
    if case.algorithm in MAIN and not case.arguments:
        assert error < 1, "The defaults must be stable or rejected. A warning is not enough."
    if error > 2 or error == 1 or result.metrics["bytes"][0, -1] == 0:
        assert result.warnings
    elif error < 0.5:
        assert not any("ended worse" in text or "global server" in text for text in result.warnings)


def check_unused_workers(result: decentral.Result) -> None:
    gradients = result.trace.gradients_of_workers
    if gradients.min() == 0 and gradients.max() > 100:
        assert any("was ever applied" in text for text in result.warnings)
        assert not any("ended worse" in text and "step size" in text for text in result.warnings)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*(ended worse|lockstep)")
def test_the_workers_of_a_region_that_never_reaches_the_global_server_are_named():
    links = {"node_size": 2, "port_bytes_per_s": 80.0, "nic_bytes_per_s": 1e-3}
    with pytest.warns(decentral.RunWarning, match="in question: 2 to 3"):
        decentral.simulate(
            decentral.problem.quadratic(4, d=1),
            "complete",
            decentral.HALoS(0.05, local_steps=3),
            decentral.Federated(regions=2),
            cluster={"links": links},
            stop=100.0,
            record=decentral.Record(count=1),
        )


def check_advice(result: decentral.Result, messages: list[str]) -> None:
    for owner, setting in re.findall(r"\b(protocol|algorithm)\.(\w+)", " ".join(messages)):
        assert hasattr(getattr(result, owner), setting)


def check_warm_start(case: Case, result: decentral.Result) -> None:
    """Moving the problem together with the start changes nothing, so the origin
    attracts no method.
    """
    is_compressed = getattr(result.algorithm, "compressor", None) is not None
    if is_compressed and case.algorithm in ("Gossip", "A2CiD2", "LocalSGD"):
        # The error of a compressed model is relative to its size.
        assert case.compressor in ("int8", "bf16") or any(
            "whole models" in text for text in result.warnings
        )
        return
    moved, _ = run(case, quadratic(case.n, SHIFT))
    if result.algorithm.oracle == "dual":
        assert any("initial parameters" in text for text in moved.warnings)
    elif is_compressed or case.optimizer in ("adam", "optax"):  # These can amplify rounding errors.
        np.testing.assert_allclose(
            relative_errors(moved), relative_errors(result), rtol=0.5, atol=0.05
        )
    else:
        np.testing.assert_allclose(
            relative_errors(moved), relative_errors(result), rtol=1e-5, atol=1e-8
        )


@pytest.mark.xslow
@pytest.mark.parametrize(
    "case",
    [
        Case("DADAO"),
        Case("ADOM"),
        Case("MSDA"),
        Case("CHOCO", compressor=RANDOM_K, arguments={"gamma": 0.1}),
        Case("DADAO", "rounds", n=16, stop=30.0),
        Case("DADAO", "rounds", n=16, stop=30.0, arguments={"step_sizes": "paper"}),
        Case("A2CiD2", n=32, compressor=RANDOM_K),
        Case("Gossip", compressor="top_k"),
        Case("SGD", stop=5.0, arguments={"optimizer": 3.0}),
        Case("DiLoCo", n=16, cluster="distant", stop=80.0),
        Case("HALoS", stop=20.0),
        Case("SGD", "server", cluster="one hopelessly slow"),
    ],
    ids=lambda case: case.algorithm,
)
def test_a_combination_learns_from_any_start_or_says_why_not(case):
    try:
        result, messages = run(case, quadratic(case.n, 0.0))
    except decentral.InvalidInput:
        assert case.protocol or case.compressor
        return
    check_progress(case, result)
    check_unused_workers(result)
    check_advice(result, messages)
    check_warm_start(case, result)


@pytest.mark.xslow
def test_push_pull_tracks_the_decay_of_a_pytorch_optimizer_and_warns_of_decoupled_decay():
    torch = pytest.importorskip("torch")
    module = torch.nn.Linear(1, 1)

    def loss(module, batch):
        return (module.weight - batch).square().mean() / 2 + (
            module.bias - batch
        ).square().mean() / 2

    problem = decentral.Problem.from_torch(
        module, np.float32([0, 1, 2, 9]).reshape(4, 1, 1), loss=loss
    )
    groups = [{"params": [module.weight], "weight_decay": 0.5}, {"params": [module.bias]}]
    case = Case(
        "GradientTracking",
        graph="directed",
        stop=150.0,
        arguments={"optimizer": torch.optim.SGD(groups, lr=0.1)},
    )
    result, messages = run(case, problem)
    assert not messages
    assert (result.model(0)["weight"], result.model(0)["bias"]) == pytest.approx(
        (2.0, 3.0), abs=1e-3
    )
    for optimizer in (
        torch.optim.AdamW(module.parameters()),
        optax.adamw(0.1),
        {"kind": "adamw", "learning_rate": 0.1},
    ):
        _, messages = run(
            dataclasses.replace(case, stop=1.0, arguments={"optimizer": optimizer}), problem
        )
        assert any("biased" in text for text in messages)


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("algorithm", "optimizer", "accumulators", "protocol"),
    [
        ("Gossip", "adam", "local", "poisson"),
        ("A2CiD2", "clipped", "local", "poisson"),
        ("Gossip", "momentum", "average", "poisson"),
        ("Gossip", "optax", "average", "poisson"),
        ("Gossip", "sgd", "local", "mailbox"),
    ],
)
def test_rescaling_removes_the_bias_toward_fast_workers(
    algorithm, optimizer, accumulators, protocol
):
    """Fast workers have their minimum at 0 and slow ones at 1.

    Without rescaling, the model ends below 0.25.
    """
    problem = Quadratic.of(np.ones(8), np.tile([[0.0], [1.0]], (4, 1)), noise=0.5)
    arguments = {"rescale": "realized_rate"}
    if algorithm != "A2CiD2":
        arguments["accumulators"] = accumulators
    case = Case(
        algorithm,
        protocol,
        "complete",
        8,
        "unequal speeds",
        optimizer,
        stop=2000.0,
        arguments=arguments,
    )
    is_one_sided = protocol == "mailbox" and algorithm != "ADPSGD"
    if is_one_sided or (optimizer == "optax" and arguments.get("accumulators") == "average"):
        with pytest.raises(decentral.InvalidInput, match="rescale"):
            run(case, problem)
    else:
        assert run(case, problem)[0].model()[0] == pytest.approx(0.5, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [*OPTIMIZERS.values(), optax.adam(0.01), optax.sgd(0.01)])
def test_sample_weights_move_the_optimum_or_are_rejected(optimizer):
    """One worker has three samples at 0 and the other has one at 1, so the weighted optimum is
    0.25 instead of 0.5.
    """
    problem = decentral.Problem.from_sample_loss(
        lambda params, sample: ((params - sample["x"]) ** 2).sum(),
        np.full(1, 2.0),
        [{"x": np.zeros((3, 1))}, {"x": np.ones((1, 1))}],
        weights="samples",
    )
    try:
        result = decentral.simulate(problem, "path", decentral.DPSGD(optimizer), stop=600.0)
    except decentral.InvalidInput as error:
        rejected_key = error.name
    else:
        assert result.model()[0] == pytest.approx(0.25, abs=0.02)
        return
    assert rejected_key == "problem.weights"
    assert optimizer not in (OPTIMIZERS["sgd"], OPTIMIZERS["momentum"])


@pytest.mark.slow
def test_rescaling_reaches_an_update_that_bypasses_the_optimizer():
    @decentral.pytree
    class ByHand(decentral.Gossip):
        def update(self, state, gradient, key):
            return state._replace(x=state.x - 0.01 * gradient)

    problem = Quadratic.of(np.ones(2), np.array([[0.0], [1.0]]))
    algorithm = ByHand(0.01, rescale="realized_rate")
    result = decentral.simulate(
        problem, "path", algorithm, cluster=CLUSTERS["unequal speeds"], stop=1000.0
    )
    assert result.model()[0] == pytest.approx(0.5, abs=0.05)


@pytest.mark.slow
def test_leaving_the_optimum_is_reported_unless_it_is_only_noise():
    problem = Quadratic.of(
        np.tile([0.1, 1.0], (4, 1)), np.full((4, 2), SHIFT), noise=0.1, initial=np.full(2, SHIFT)
    )
    assert not decentral.simulate(problem, "ring", decentral.DADAO(), stop=5.0).warnings
    with pytest.warns(decentral.RunWarning, match="ended worse.*warm_start=True"):
        decentral.simulate(problem, "ring", decentral.DADAO(warm_start=False), stop=5.0)


def protocols_with_unequal_steps(kind: str) -> list:
    if issubclass(ALGORITHMS[kind], ServerAlgorithm):
        return [None, {"steps": "speed"}, {"quorum": 2}, {"concurrency": 2}]
    return [
        None,
        decentral.Rounds(round_s=8.1),
        decentral.Server(),
        decentral.SpanningTree(),
        decentral.SpanningTree(batch=16, everyone=True),
        decentral.AllReduce(batches="speed"),
        decentral.AllReduce(batches="speed", per_round=13),
    ]


WITH_RESCALE = {
    kind: {"kind": kind} for kind, cls in ALGORITHMS.items() if issubclass(cls, WithOptimizer)
} | {
    "demo": {"kind": "demo", "outer_optimizer": 1.0},
    "streaming_diloco": {"kind": "streaming_diloco", "fragments": 1},
    "undiscounted": {"kind": "fedbuff", "discount": 0.0},
    "discounted": {"kind": "async_local_sgd", "discount": 0.5},
}
REJECTS_RESCALE = (
    *("fedbuff", "discounted", "decoupled_diloco", "gradient_tracking", "ringleader"),
    *("dgd", "rfast", "gpipe", "1f1b", "petra", "pipedream", "dfa", "fedavg"),
)


@pytest.mark.slow
@pytest.mark.sample("sgd", "undiscounted", *REJECTS_RESCALE)
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("name", WITH_RESCALE)
def test_rescale_gives_the_mean_of_the_optima_or_is_rejected(name):
    # Without rescale, an asynchronous method would end at 4 / 13 instead of 1.
    problem = Quadratic.of(np.ones((4, 1)), np.array([[0.0], [0.0], [0.0], [4.0]]))
    method = WITH_RESCALE[name] | {"optimizer": 0.004, "rescale": "realized_rate"}
    if hasattr(ALGORITHMS[method["kind"]], "local_steps"):
        method["local_steps"] = 4
    graph = "path" if name == "relay_sgd" else "complete"
    options = {"cluster": {"speeds": [1, 1, 1, 0.25]}, "stop": 8000.0, "record": {"count": 1}}
    if name in REJECTS_RESCALE:
        with pytest.raises(decentral.InvalidInput, match="rescale"):
            decentral.simulate(problem, graph, method, **options)
        return
    for protocol in protocols_with_unequal_steps(method["kind"]):
        seeds = range(12 if protocol == {"concurrency": 2} else 1)  # Sampled clients add noise.
        try:
            result = decentral.simulate(problem, graph, method, protocol, seeds=seeds, **options)
        except decentral.InvalidInput:
            assert protocol is not None
        else:
            mean = np.mean([result.model(seed=seed) for seed in seeds])
            assert mean == pytest.approx(1.0, abs=0.07), protocol


@pytest.mark.slow
def test_a_round_with_too_few_gradients_for_all_workers_is_named_in_the_warning():
    problem = decentral.problem.quadratic(n=4, d=2)
    protocol = decentral.AllReduce(batches="speed", per_round=3)
    with pytest.warns(decentral.errors.RunWarning, match="Increase protocol.per_round"):
        decentral.simulate(problem, "ring", decentral.SGD(0.05), protocol, stop=50.0)
