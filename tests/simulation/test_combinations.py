"""Random combinations of algorithms, protocols, clusters, faults, compressors and optimizers satisfy basic properties.

The oracles need no reference implementation. The draws are fixed, and ``DECENTRAL_DRAWS=500`` makes more of them.
"""

import dataclasses
import os
import re
import warnings
from typing import Any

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
PROTOCOLS = dict.fromkeys((*MAIN, "ADPSGD", "NoLoCo", "SGP"), PAIRWISE) | {"SGD": ("server", "spanning_tree")}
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
    "distant": Cluster(links=Links(latency_s=2.0)),
}
FAULTS = {
    "loss": Faults(loss=0.1),
    "crashes": Faults(crash_every_s=200.0, down_s=10.0),
    "reset": Faults(down=((1, 10.3, 40.3),), on_return="reset"),
    "copy": Faults(down=((1, 10.3, 40.3),), on_return="copy"),
    "partition": Faults(partitions=((10.3, 40.3, 2),)),
}


@dataclasses.dataclass(frozen=True)
class Case:
    algorithm: str
    protocol: str | None = None
    graph: str = "ring"
    n: int = 4
    cluster: str = "none"
    faults: str | None = None
    optimizer: str = "sgd"
    compressor: Any = None
    stop_s: float = 400.0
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
        graph=draw(st.sampled_from(["ring", "path", "star", "complete", "grid"])),
        n=draw(st.sampled_from([4, 16, 32])),
        cluster=draw(st.sampled_from(list(CLUSTERS))),
        faults=draw(sometimes(FAULTS)),
        optimizer=draw(st.sampled_from(list(OPTIMIZERS))),
        compressor=draw(sometimes(COMPRESSORS)),
    )


def run(case: Case, problem) -> tuple[decentral.Result, list[str]]:
    """Return the result of a case and the messages of all its warnings."""
    cls = getattr(decentral, case.algorithm)
    arguments = {"optimizer": OPTIMIZERS[case.optimizer], "compressor": case.compressor}
    arguments = {key: value for key, value in arguments.items() if value and key in cls.__dataclass_fields__}
    algorithm = cls(**arguments | compatibility.STEP_SIZES.get(case.algorithm, {}) | case.arguments)
    cluster = CLUSTERS[case.cluster]
    if case.faults:
        cluster = dataclasses.replace(cluster or Cluster(), faults=FAULTS[case.faults])
    with warnings.catch_warnings(record=True, action="always") as caught:
        result = decentral.simulate(
            problem,
            case.graph,
            algorithm,
            case.protocol,
            cluster=cluster,
            stop=case.stop_s,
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


def check_advice(result: decentral.Result, messages: list[str]) -> None:
    for owner, setting in re.findall(r"\b(protocol|algorithm)\.(\w+)", " ".join(messages)):
        assert hasattr(getattr(result, owner), setting)


def check_warm_start(case: Case, result: decentral.Result) -> None:
    """Moving the problem together with the start changes nothing, so the origin attracts no method."""
    is_compressed = getattr(result.algorithm, "compressor", None) is not None
    if is_compressed and case.algorithm in ("Gossip", "A2CiD2", "LocalSGD"):
        # The error of a compressed model is relative to its size.
        assert case.compressor in ("int8", "bf16") or any("whole models" in text for text in result.warnings)
        return
    moved, _ = run(case, quadratic(case.n, SHIFT))
    if result.algorithm.oracle == "dual":
        assert any("initial parameters" in text for text in moved.warnings)
    elif is_compressed or case.optimizer in ("adam", "optax"):  # These can amplify rounding errors.
        np.testing.assert_allclose(relative_errors(moved), relative_errors(result), rtol=0.5, atol=0.05)
    else:
        np.testing.assert_allclose(relative_errors(moved), relative_errors(result), rtol=1e-5, atol=1e-8)


@pytest.mark.slow
@settings(FIXED, max_examples=DRAWS)
@given(cases())
@example(Case("DADAO"))
@example(Case("ADOM"))
@example(Case("MSDA"))
@example(Case("CHOCO", compressor=COMPRESSORS[-1], arguments={"gamma": 0.1}))
@example(Case("DADAO", "rounds", n=16, stop_s=30.0))
@example(Case("DADAO", "rounds", n=16, stop_s=30.0, arguments={"step_sizes": "paper"}))
@example(Case("A2CiD2", n=32, compressor=COMPRESSORS[-1]))
@example(Case("Gossip", compressor="top_k"))
@example(Case("SGD", stop_s=5.0, arguments={"optimizer": 3.0}))
@example(Case("DiLoCo", n=16, cluster="distant", stop_s=80.0))
@example(Case("HALoS", stop_s=20.0))
def test_a_combination_learns_from_any_start_or_says_why_not(case):
    try:
        result, messages = run(case, quadratic(case.n, 0.0))
    except decentral.InvalidInput:
        assert case.protocol or case.faults or case.compressor or case.algorithm == "Continuized"
        event("rejected")
        return
    event("warned" if result.warnings else "ran without a warning")
    check_progress(case, result)
    check_advice(result, messages)
    check_warm_start(case, result)


@pytest.mark.slow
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
def test_rescaling_removes_the_bias_toward_fast_workers(algorithm, optimizer, accumulators, protocol):
    """Fast workers have their minimum at 0 and slow ones at 1. Without rescaling, the model ends below 0.25."""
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
        stop_s=2000.0,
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
    """One worker has three samples at 0 and the other has one at 1, so the weighted optimum is 0.25 instead of 0.5."""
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
    result = decentral.simulate(problem, "path", algorithm, cluster=CLUSTERS["unequal speeds"], stop=1000.0)
    assert result.model()[0] == pytest.approx(0.5, abs=0.05)


@pytest.mark.slow
def test_leaving_the_optimum_is_reported_unless_it_is_only_noise():
    problem = Quadratic.of(
        np.tile([0.1, 1.0], (4, 1)), np.full((4, 2), SHIFT), noise=0.1, initial=np.full(2, SHIFT)
    )
    assert not decentral.simulate(problem, "ring", decentral.DADAO(), stop=5.0).warnings
    with pytest.warns(decentral.RunWarning, match="ended worse.*warm_start=True"):
        decentral.simulate(problem, "ring", decentral.DADAO(warm_start=False), stop=5.0)
