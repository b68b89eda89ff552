"""Every route to a result gives the numbers of a plain run of that one setting and seed."""

import contextlib
import itertools

import jax
import pytest

from tests.helpers.routes import (
    BOWL,
    CONSTANT_TIMES,
    PROTOCOLS,
    RANDOM_GRAPH,
    RANDOM_TIMES,
    SKEWED,
    TORCH,
    N,
    NoPlainRun,
    Routes,
    Variation,
    own_kinds,
    random_variation,
    spec_of,
)

pytestmark = pytest.mark.slow

SGD = {"kind": "sgd", "learning_rate": 0.05}
GOSSIP = {"kind": "gossip", "optimizer": SGD}
A2CID2 = {"kind": "a2cid2", "optimizer": SGD}
DILOCO = {"kind": "diloco", "optimizer": SGD, "local_steps": 2}
FEDERATED = {"optimizer": SGD, "local_steps": 2, "protocol": {"kind": "federated"}}
FEDBUFF = FEDERATED | {"kind": "fedbuff", "buffer": N}
QUORUM = "algorithm.m.protocol.quorum"
RATE = "algorithm.m.optimizer.learning_rate"
NETWORKS = {"kind": "uneven_network", "n": N}
DOWNLOADS = {"faults": {"down": [[1, 2.0, 4.0]], "on_return": "copy"}}


def of_seeds(spec: dict) -> Variation:
    return Variation(spec, "seed", [0])


# Python reuses an address only after some runs, so the sequential sweeps have four values.
DIRECTED = {
    "sequential time unit": (
        "sweep",
        Variation(
            spec_of(A2CID2, cluster=CONSTANT_TIMES, executor="sequential"),
            "cluster.compute.mean_s",
            [1.0, 0.5, 0.2, 0.1],
        ),
    ),
    "bytes of PyTorch": (
        "sweep",
        Variation(
            spec_of(DILOCO, TORCH, cluster=CONSTANT_TIMES), "cluster.message_bits", [32, 16, 8, 4]
        ),
    ),
    "sequential quorum": (
        "search",
        Variation(
            spec_of(FEDBUFF, SKEWED, cluster=RANDOM_TIMES, executor="sequential"), QUORUM, [N, 2]
        ),
    ),
    "full quorum first": (
        "sweep search methods",
        Variation(
            spec_of(FEDBUFF, SKEWED, cluster=RANDOM_TIMES, executor="batched"), QUORUM, [N, 2]
        ),
    ),
    "full quorum last": (
        "sweep",
        Variation(
            spec_of(FEDERATED | {"kind": "decoupled_diloco"}, SKEWED, cluster=RANDOM_TIMES),
            QUORUM,
            [3, N],
        ),
    ),
    "x64": ("sweep", Variation(spec_of(GOSSIP, BOWL), RATE, [0.1, 0.2], has_x64=True)),
    "code of the seeds": (
        "sweep",
        Variation(spec_of(GOSSIP, BOWL | {"per_seed": 1.0}), "seed", [0, 1]),
    ),
    "batched time units": (
        "seeds another_seed",
        of_seeds(spec_of(A2CID2, topology=NETWORKS, executor="batched")),
    ),
    "sequential time units": (
        "seeds",
        of_seeds(spec_of(A2CID2, topology=NETWORKS, executor="sequential")),
    ),
    "mixing steps of the seeds": (
        "seeds",
        of_seeds(spec_of({"kind": "msda"}, topology=RANDOM_GRAPH | {"n": 8})),
    ),
    "downloads of the seeds": (
        "seeds",
        of_seeds(spec_of(GOSSIP, topology=NETWORKS | {"loss": 0.2}, cluster=DOWNLOADS)),
    ),
    "listed times": (
        "later_stop",
        of_seeds(
            spec_of(GOSSIP, stop={"kind": "time", "time_s": 12.0}, record={"times_s": [2.0, 6.0]})
        ),
    ),
}


@pytest.fixture(autouse=True)
def _own_kinds():
    with own_kinds():
        yield


@pytest.mark.parametrize("case", DIRECTED)
def test_a_route_that_could_take_another_runs_input_gives_the_plain_numbers(case, tmp_path):
    names, variation = DIRECTED[case]
    routes = Routes(variation, tmp_path)
    with jax.enable_x64(variation.has_x64):
        for route in names.split():
            assert routes.compared(route)


@pytest.mark.law(PROTOCOLS, count=2)
def test_every_route_gives_the_plain_numbers(draw, tmp_path):
    for attempt in itertools.count():
        assert attempt < 100, "No draw of this method can run."
        variation = random_variation(draw.method, draw.stream(f"variation {attempt}"))
        routes = Routes(variation, tmp_path / str(attempt))
        with jax.enable_x64(variation.has_x64):
            if routes.has_plain_runs():
                break
    growth = draw.choice("growth", ["grown_sweep", "another_seed", "later_stop"])
    with jax.enable_x64(variation.has_x64):
        assert routes.compared("sweep")
        for route in "search", "methods", "seeds", growth:
            with contextlib.suppress(NoPlainRun):  # Another seed or stop may be refused.
                routes.compared(route)
