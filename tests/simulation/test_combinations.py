"""Random combinations of algorithms, protocols, clusters, faults, compressors and optimizers
satisfy basic properties.

The oracles need no reference implementation. The draws are fixed, and ``DECENTRAL_DRAWS=500``
makes more of them.
"""

import dataclasses
import os
import re
import warnings
import zlib
from typing import Any

import networkx as nx
import numpy as np
import optax
import pytest
from hypothesis import HealthCheck, Phase, event, example, given, settings
from hypothesis import strategies as st

import decentral
from decentral import Cluster, Faults, Links
from decentral.problem import Quadratic
from tools import compatibility

DRAWS = int(os.environ.get("DECENTRAL_DRAWS", "6"))
FIXED = settings(
    derandomize=True,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    phases=(Phase.explicit, Phase.generate),  # Shrinking would compile hundreds of programs.
)
SHIFT = 100.0
MAIN = ("A2CiD2", "DADAO", "Gossip")
PAIRWISE = ("poisson", "rendezvous", "mailbox", "rounds")
PROTOCOLS = dict.fromkeys((*MAIN, "ADPSGD", "NoLoCo", "SGP"), PAIRWISE) | {
    "SGD": ("server", "spanning_tree")
}
OPTIMIZERS = {
    "sgd": {"kind": "sgd", "learning_rate": 0.01},
    "momentum": {"kind": "sgd", "learning_rate": 0.003, "momentum": 0.7},
    "clipped": {"kind": "sgd", "learning_rate": 0.05, "clip": 0.3},
    "adam": {"kind": "adam", "learning_rate": 0.01},
    "optax": optax.chain(optax.clip_by_global_norm(1.0), optax.rmsprop(0.01)),
}
COMPRESSORS = ("int8", "bf16", "int4", "sign", "top_k", {"kind": "random_k", "fraction": 0.25})
CLUSTERS = {
    "none": None,
    "unequal speeds": Cluster(speeds=(1.0, 0.25)),
    "random times": Cluster(decentral.cluster.Exponential(1.0), Links(latency_s=0.05)),
    "unequal links": Cluster(links=Links(latency_s=0.2, latency_sigma=1.0), speed_sigma=0.3),
    "slow NICs": Cluster(links=Links(nic_bytes_per_s=500.0)),
    "one hopelessly slow": Cluster(speeds=(1.0, 1.0, 1.0, 1e-3)),
    "distant": Cluster(links=Links(latency_s=2.0)),
}
ORDINARY_CLUSTERS = [name for name in CLUSTERS if name != "one hopelessly slow"]
FAULTS = {
    "loss": Faults(loss=0.1),
    "crashes": Faults(crash_every_s=200.0, down_s=10.0),
    "reset": Faults(down=((1, 10.3, 40.3),), on_return="reset"),
    "copy": Faults(down=((1, 10.3, 40.3),), on_return="copy"),
    "partition": Faults(partitions=((10.3, 40.3, 2),)),
}
N_SAMPLES = 96
BATCH_SIZE = 2
TOKENS_PER_SAMPLE = 5
UNITS_PER_GRADIENT = {
    "gradients": 1,
    "samples": BATCH_SIZE,
    "epochs": BATCH_SIZE / N_SAMPLES,
    "tokens": BATCH_SIZE * TOKENS_PER_SAMPLE,
}
STOPS = {
    "gradients": decentral.StopAtGradients,
    "samples": decentral.StopAtSamples,
    "epochs": decentral.StopAtEpochs,
    "tokens": decentral.StopAtTokens,
}


@dataclasses.dataclass(frozen=True)
class Case:
    algorithm: str
    protocol: Any = None
    graph: str = "ring"
    n: int = 4
    cluster: str = "none"
    faults: str | None = None
    optimizer: str = "sgd"
    compressor: Any = None
    stop: Any = 400.0
    schedule: dict[str, Any] | None = None
    weight_decay: float | None = None
    arguments: dict[str, Any] = dataclasses.field(default_factory=dict)


def sometimes(values):
    return st.sampled_from([None] * len(values) + list(values))


@st.composite
def cases(draw):
    # Pipelines need a neural network, for which there is no such oracle.
    names = [name for name in compatibility.algorithms() if name not in ("PETRA", "DFA")]
    algorithm = draw(st.sampled_from(MAIN) | st.sampled_from(names))
    return Case(
        algorithm,
        protocol=draw(st.sampled_from([None, *PROTOCOLS.get(algorithm, ())])),
        graph=draw(st.sampled_from(["ring", "path", "star", "complete", "grid", "directed"])),
        n=draw(st.sampled_from([4, 16, 32])),
        cluster=draw(st.sampled_from(ORDINARY_CLUSTERS)),
        faults=draw(sometimes(FAULTS)),
        optimizer=draw(st.sampled_from(list(OPTIMIZERS))),
        compressor=draw(sometimes(COMPRESSORS)),
        stop=draw(st.sampled_from([400.0, decentral.StopAtGradients(6001)])),
        schedule=draw(sometimes([schedule_in("budget", 1), schedule_in("gradients", 1000)])),
    )


def schedule_in(unit: str, gradients: int) -> dict[str, Any]:
    """Return a schedule that changes in every step, and lasts for a number of gradients or for
    the whole budget.
    """
    steps = 1.0 if unit == "budget" else gradients * UNITS_PER_GRADIENT[unit]
    return {
        "kind": "cosine",
        "unit": unit,
        "steps": steps,
        "warmup_steps": steps / 10,
        "final": 0.2,
    }


def graph_of(case: Case) -> Any:
    if case.graph != "directed":
        return case.graph
    graph = nx.cycle_graph(case.n, nx.DiGraph)
    graph.add_edges_from((0, worker) for worker in range(2, case.n))  # The degrees are now unequal.
    return graph


def algorithm_of(case: Case) -> decentral.Algorithm:
    """Build a case's algorithm, with its schedule in every place that takes one."""
    cls = getattr(decentral, case.algorithm)
    optimizer = OPTIMIZERS[case.optimizer]
    if isinstance(optimizer, dict):
        options = {"schedule": case.schedule, "weight_decay": case.weight_decay}
        optimizer = optimizer | {name: value for name, value in options.items() if value}
    arguments = {"optimizer": optimizer, "compressor": case.compressor, "schedule": case.schedule}
    if case.schedule:
        arguments["outer_optimizer"] = {
            "kind": "sgd",
            "learning_rate": 0.7,
            "schedule": case.schedule,
        }
    fields = {field.name for field in dataclasses.fields(cls)}
    arguments = {key: value for key, value in arguments.items() if value and key in fields}
    return cls(**arguments | compatibility.STEP_SIZES.get(case.algorithm, {}) | case.arguments)


def run(case: Case, problem) -> tuple[decentral.Result, list[str]]:
    """Return the result of a case and the messages of all its warnings."""
    cluster = CLUSTERS[case.cluster]
    if case.faults:
        cluster = dataclasses.replace(cluster or Cluster(), faults=FAULTS[case.faults])
    with warnings.catch_warnings(record=True, action="always") as caught:
        result = decentral.simulate(
            problem,
            graph_of(case),
            algorithm_of(case),
            case.protocol,
            cluster=cluster,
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
@settings(FIXED, max_examples=DRAWS)
@given(cases())
@example(Case("DADAO"))
@example(Case("ADOM"))
@example(Case("MSDA"))
@example(Case("CHOCO", compressor=COMPRESSORS[-1], arguments={"gamma": 0.1}))
@example(Case("DADAO", "rounds", n=16, stop=30.0))
@example(Case("DADAO", "rounds", n=16, stop=30.0, arguments={"step_sizes": "paper"}))
@example(Case("A2CiD2", n=32, compressor=COMPRESSORS[-1]))
@example(Case("Gossip", compressor="top_k"))
@example(Case("SGD", stop=5.0, arguments={"optimizer": 3.0}))
@example(Case("DiLoCo", n=16, cluster="distant", stop=80.0))
@example(Case("HALoS", stop=20.0))
@example(Case("SGD", "server", cluster="one hopelessly slow"))
def test_a_combination_learns_from_any_start_or_says_why_not(case):
    try:
        result, messages = run(case, quadratic(case.n, 0.0))
    except decentral.InvalidInput:
        is_unusual = case.protocol or case.faults or case.compressor or case.graph == "directed"
        assert is_unusual or case.algorithm == "Continuized"
        event("rejected")
        return
    event("warned" if result.warnings else "ran without a warning")
    check_progress(case, result)
    check_unused_workers(result)
    check_advice(result, messages)
    check_warm_start(case, result)


def regression(n: int, weight_decay: float = 0.0) -> decentral.Problem:
    """Return a non-IID problem with samples, tokens and two stages, and optionally with weight
    decay in its loss.
    """
    generator = np.random.default_rng(0)
    features = generator.normal(size=(N_SAMPLES, 3))
    targets = features @ generator.normal(size=(3, 3)) + np.linspace(-1, 1, N_SAMPLES)[:, None]

    def layer(weights, inputs):
        return inputs @ weights

    def loss(params, batch):
        inputs, outputs = batch
        penalty = weight_decay / 2 * optax.tree.norm(params, squared=True) if weight_decay else 0.0
        return ((layer(params[1], layer(params[0], inputs)) - outputs) ** 2).mean() + penalty

    return decentral.Problem.from_loss(
        loss,
        [np.eye(3), np.eye(3)],
        (features, targets),
        n=n,
        partition="contiguous",
        batch_size=BATCH_SIZE,
        tokens_per_sample=TOKENS_PER_SAMPLE,
        stages=None if weight_decay else [layer, layer],
        dtype="float64",
    )


def models_of(case: Case, problem: decentral.Problem) -> np.ndarray:
    """Return the final parameters of every model of a case."""
    result, _ = run(case, problem)
    return np.array(result.final_models.leaves[0])


RATE = {"learning_rate": 0.01}
THREE_STEPS = {"local_steps": 3}
SYNCHRONOUS = {
    **{
        name: Case(name)
        for name in (
            "DPSGD",
            "SGP",
            "CHOCO",
            "GradientTracking",
            "QuasiGlobalMomentum",
            "ClippedGossip",
            "LTADMM",
            "DeMo",
            "SPARTA",
        )
    },
    **{
        name: Case(name, arguments=THREE_STEPS)
        for name in ("LocalSGD", "DiLoCo", "SparseLoCo", "NoLoCo", "GASLoC")
    },
    "StreamingDiLoCo": Case("StreamingDiLoCo", arguments={"local_steps": 6, "fragments": 2}),
    "EXTRA": Case("EXTRA", arguments=RATE),
    "D2": Case("D2", arguments=RATE),
    "RelaySGD": Case("RelaySGD", graph="path"),
    "Gossip": Case("Gossip", decentral.Rounds(mixing="matchings", local_steps=3)),
    "ADPSGD": Case("ADPSGD", decentral.Rounds(mixing="random_pairs")),
    "overlap": Case("DPSGD", decentral.Rounds(overlap=True)),
    "participants": Case("LocalSGD", decentral.Rounds(participants=2), arguments=THREE_STEPS),
    "directed SGP": Case("SGP", graph="directed"),
    "Push-Pull": Case("GradientTracking", graph="directed", arguments=THREE_STEPS),
    "SGD": Case("SGD", decentral.AllReduce()),
    "full quorum": Case(
        "DecoupledDiLoCo",
        decentral.Federated(quorum=4),
        arguments={"local_steps": 4, "fragments": 1},
    ),
    "AsyncLocalSGD": Case("AsyncLocalSGD", decentral.Federated(quorum=4), arguments=THREE_STEPS),
    "GPipe": Case("GPipe", graph="complete"),
    "OneFOneB": Case("OneFOneB", graph="complete"),
    "DFA": Case(
        "DFA", decentral.Pipeline(micro_batches=2), graph="complete", arguments={"accumulate": 2}
    ),
}
"""Every method that can run synchronously, and the variants of its protocol."""
PIPELINES = ("GPipe", "OneFOneB", "DFA")


def drawn_variants(name: str) -> list[Case]:
    """Draw a unit of the schedule, a budget that divides a step, an optimizer and a cluster for
    a synchronous method.
    """
    generator = np.random.default_rng(zlib.crc32(name.encode()))
    variants = []
    for _ in range(max(1, DRAWS // 6)):
        stop_unit = generator.choice(list(STOPS))
        gradients = 2 * int(generator.integers(20, 40)) + 1
        variant = dataclasses.replace(
            SYNCHRONOUS[name],
            cluster=generator.choice(["unequal speeds", "random times", "unequal links"]),
            optimizer=generator.choice(["sgd", "momentum", "adam"]),
            schedule=schedule_in(str(generator.choice([*UNITS_PER_GRADIENT, "budget"])), gradients),
            stop=STOPS[stop_unit](gradients * UNITS_PER_GRADIENT[stop_unit]),
        )
        variants.append(variant)
    return variants


@pytest.mark.slow
@pytest.mark.sample("EXTRA", "participants", "AsyncLocalSGD")
@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_synchronous_iterates_do_not_depend_on_speeds_or_links(name):
    problem = regression(4)
    for case in drawn_variants(name):
        on_equal_workers = models_of(dataclasses.replace(case, cluster="none"), problem)
        for cluster in (case.cluster, "slow NICs"):
            models = models_of(dataclasses.replace(case, cluster=cluster), problem)
            np.testing.assert_allclose(
                models, on_equal_workers, rtol=1e-9, atol=1e-12, err_msg=str(case)
            )


@pytest.mark.slow
@pytest.mark.sample("LocalSGD")
@pytest.mark.parametrize(
    "name",
    [
        name
        for name, case in SYNCHRONOUS.items()
        # The decay of DeMo is decoupled. With overlap, a gradient is applied at a later point than
        # it was computed.
        if "optimizer" in getattr(decentral, case.algorithm).__dataclass_fields__
        and name not in (*PIPELINES, "DeMo", "overlap")
    ],
)
def test_coupled_weight_decay_equals_its_term_in_the_loss(name):
    for case in drawn_variants(name):
        in_optimizer = models_of(dataclasses.replace(case, weight_decay=0.3), regression(4))
        in_loss = models_of(case, regression(4, weight_decay=0.3))
        np.testing.assert_allclose(in_optimizer, in_loss, rtol=1e-7, atol=1e-10, err_msg=str(case))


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
@settings(FIXED, max_examples=max(1, DRAWS // 10))
@given(
    algorithm=st.sampled_from(["Gossip", "A2CiD2", "ADPSGD"]),
    optimizer=st.sampled_from(list(OPTIMIZERS)),
    accumulators=st.sampled_from(["local", "average"]),
    protocol=st.sampled_from(["poisson", "rendezvous", "mailbox"]),
)
@example("Gossip", "adam", "local", "poisson")
@example("A2CiD2", "clipped", "local", "poisson")
@example("Gossip", "momentum", "average", "poisson")
@example("Gossip", "optax", "average", "poisson")
@example("Gossip", "sgd", "local", "mailbox")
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
        None,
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
