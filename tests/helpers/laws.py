"""The random runs on which ``tests/laws`` checks that two public calls agree."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Self

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np

import decentral
from decentral.algorithm import ALGORITHMS, ServerAlgorithm, StageAlgorithm
from decentral.problem import Quadratic
from decentral.simulation.api import setup_of
from decentral.simulation.traces import with_events
from tests.helpers.node_protocols import RandomPartner

N_WORKERS = 4
MANY_WORKERS = 8
DIMENSION = 4
LEARNING_RATE = 0.05
START = np.linspace(0.5, 1, DIMENSION)
IRREGULAR_EDGES = ((0, 1), (1, 2), (2, 3), (1, 3))

ALL = frozenset(ALGORITHMS)
PIPELINES = {name for name in ALL if issubclass(ALGORITHMS[name], StageAlgorithm)}
FEDERATED = {name for name in ALL if issubclass(ALGORITHMS[name], ServerAlgorithm)}
FLUSHED = {"gpipe", "1f1b"}
GOSSIP = {"gossip", "a2cid2", "adpsgd", "dadao", "continuized"}
OVERLAPPED = {"acco", "dpu", "wp"}
WITH_INBOX = {"dgd", "rfast"}
ROUNDS = ALL - PIPELINES - FEDERATED - GOSSIP - WITH_INBOX - OVERLAPPED - {"sgd"}
SYNCHRONOUS = ROUNDS | WITH_INBOX | FLUSHED | {"sgd"}
DUAL = {"msda", "continuized"}
ON_CLUSTERS = ALL - {"continuized"}


def having(setting: str) -> set[str]:
    """Return the methods that have a setting."""
    return {
        name
        for name in ALL
        if any(field.name == setting for field in dataclasses.fields(ALGORITHMS[name]))
    }


WITH_OPTIMIZER = having("optimizer") - {"demo"}  # DeMo's inner optimizer only passes gradients on.
SCHEDULED = having("optimizer") | having("schedule")
OPTIONALLY_COMPRESSED = having("compressor") - {"choco", "demo", "sparse_loco", "local_sgd"}


@dataclasses.dataclass(frozen=True)
class Draw:
    """The random choices of one case.

    Each choice has a name and a stream of its own, so a new choice changes no kept case.
    """

    method: str
    seed: int

    def stream(self, name: str) -> random.Random:
        return random.Random(f"{self.seed} {self.method} {name}")

    def choice(self, name: str, options: Sequence) -> Any:
        return self.stream(name).choice(options)

    def uniform(self, name: str, low: float, high: float) -> float:
        return self.stream(name).uniform(low, high)

    def chance(self, name: str, probability: float) -> bool:
        return self.stream(name).random() < probability

    def some(self, probability: float, **options: Sequence) -> dict[str, Any]:
        """Return a table that has each of some settings with a given probability."""
        chosen = [name for name in options if self.chance(f"has {name}", probability)]
        return {name: self.choice(name, options[name]) for name in chosen}


@dataclasses.dataclass(frozen=True)
class Run:
    """The inputs of a run as plain values, which a law can edit and a failure can print."""

    algorithm: dict[str, Any]
    protocol: Any = None
    cluster: dict[str, Any] | None = None
    edges: Sequence[tuple[int, int]] = IRREGULAR_EDGES
    is_directed: bool = False
    stop: Any = 21.7
    executor: str = "batched"

    @property
    def graph(self) -> nx.Graph:
        graph = nx.empty_graph(np.max(self.edges) + 1, nx.DiGraph if self.is_directed else nx.Graph)
        graph.add_edges_from(self.edges)
        return graph

    @property
    def problem(self) -> decentral.Problem:
        return network() if self.algorithm["kind"] in PIPELINES else quadratics()

    def simulate(self, problem=None, graph=None, **options) -> decentral.Result:
        """Run with the given arguments of ``decentral.simulate`` in place of the drawn ones."""
        print(self, options)  # pytest shows this if the test fails.
        drawn = {"cluster": self.cluster, "stop": self.stop, "executor": self.executor}
        options = drawn | {"record": {"count": 1, "evaluate": False}} | options
        return decentral.simulate(
            problem or self.problem, graph or self.graph, self.algorithm, self.protocol, **options
        )

    def accepted(self, **options) -> tuple[Self, decentral.Result]:
        """Drop the faults and then the protocol until the run is accepted, and add its result."""
        reliable = self.without("faults")
        for run in (self, reliable):
            with contextlib.suppress(decentral.InvalidInput):
                return run, run.simulate(**options)
        run = replace(reliable, protocol=None)
        return run, run.simulate(**options)

    def without(self, key: str) -> Self:
        """Return the run without one table of its cluster."""
        if self.cluster is None:
            return self
        kept = {name: value for name, value in self.cluster.items() if name != key}
        return replace(self, cluster=kept)

    def with_cluster(self, **settings) -> Self:
        return replace(self, cluster=self.cluster | settings)

    def with_algorithm(self, **settings) -> Self:
        return replace(self, algorithm=self.algorithm | settings)

    def with_optimizer(self, **settings) -> Self:
        """Add settings to the table that has the learning rate."""
        for name in ("optimizer", "outer_optimizer"):
            if name in self.algorithm:
                return self.with_algorithm(**{name: self.algorithm[name] | settings})
        return self.with_algorithm(**settings)


def draw_algorithm(draw: Draw) -> dict[str, Any]:
    """Return a method's table, with periods that suit a short run."""
    sgd = {"kind": "sgd", "learning_rate": LEARNING_RATE}
    blocks = {"kind": "block_top_k", "fraction": 0.5, "side": 2}
    if draw.method == "demo":
        return {"kind": "demo", "outer_optimizer": sgd, "compressor": blocks}
    common = {
        "optimizer": sgd | {"momentum": 0.5},
        "learning_rate": LEARNING_RATE,
        "local_steps": 2,
        "accumulate": 2,
        "accumulators": draw.choice("accumulators", ["local", "local", "reset"]),
    }
    special = {
        "sparse_loco": {"compressor": blocks},
        "choco": {"compressor": {"kind": "top_k", "fraction": 0.5}, "gamma": 0.4},
        "streaming_diloco": {"local_steps": 4, "fragments": 2},
        "sparta": {"fraction": 0.5},
        "halos": {"buffer": 2, "outer_learning_rate": 0.5},
    }
    settings = {name: value for name, value in common.items() if draw.method in having(name)}
    return {"kind": draw.method} | settings | special.get(draw.method, {})


_SYNCHRONOUS_VARIANTS = {
    ("dpsgd", "gradient_tracking", "quasi_global_momentum", "clipped_gossip"): [
        {"barrier": True},
        {"mixing": "matchings"},
    ],
    ("dpsgd",): [{"overlap": True}, {"local_steps": 2}],
    ("local_sgd", "diloco"): [{"collective": "tree"}],
    ("sgd",): [{"accumulate": 2}],
}
_OTHER_VARIANTS = {
    ("gossip", "a2cid2", "adpsgd", "noloco"): [
        {"kind": "rendezvous"},
        {"kind": "rendezvous", "wait": True},
        {"kind": "mailbox"},
        RandomPartner(),
    ],
    ("clipped_gossip",): [RandomPartner()],
    ("gradient_tracking",): [{"kind": "poisson"}, {"kind": "rendezvous"}],
    ("dgd", "rfast"): [{"kind": "rounds"}, {"peer": "random"}, {"messages_per_gradient": 0.5}],
    ("gossip", "adpsgd", "sgp"): [{"kind": "mailbox", "peer": "all"}],
    ("sgp", "clipped_gossip"): [{"kind": "mailbox"}] * 2,
    ("fedavg",): [{"concurrency": 2, "quorum": 2}],
    ("sgd",): [
        {"kind": "server"},
        {"kind": "server", "batch": 3},
        {"kind": "spanning_tree"},
        {"first": 3},
    ],
    ("fedbuff", "async_local_sgd", "momentum_look_ahead"): [{"overlap": True}, {"concurrency": 2}],
}


def draw_protocol(draw: Draw, *, is_synchronous: bool = False) -> Any:
    """Return None for the default protocol, or other settings for it, or another protocol."""
    if draw.method == "halos":
        return {"regions": 2, "region_steps": 2}
    variants = list(_SYNCHRONOUS_VARIANTS.items())
    if not is_synchronous:
        variants += _OTHER_VARIANTS.items()
    options = [table for methods, tables in variants if draw.method in methods for table in tables]
    return draw.choice("protocol", [None, *options])


def draw_cluster(draw: Draw) -> dict[str, Any]:
    latency_s = draw.uniform("latency", 0.02, 0.4)
    bytes_per_s = draw.uniform("bandwidth", 100, 600)
    links = [
        {"latency_s": latency_s, "bandwidth_bytes_per_s": bytes_per_s, "latency_sigma": 0.5},
        {"latency_s": latency_s, "nic_bytes_per_s": bytes_per_s, "host_s_per_message": 0.013},
        {
            "kind": "nodes",
            "node_size": 2,
            "inter_latency_s": latency_s,
            "intra_latency_s": 0.003,
            "nic_bytes_per_s": bytes_per_s,
        },
    ]
    start_s = draw.uniform("start of the fault", 3, 8)
    end_s = start_s + draw.uniform("length of the fault", 2, 6)
    outage = {"down": [[draw.choice("absent worker", range(N_WORKERS)), start_s, end_s]]}
    faults = [
        {"loss": 0.15},
        outage,
        outage | {"on_return": "copy"},
        outage | {"on_return": "reset"},
        {"partitions": [[start_s, end_s, 2]]},
        {"crash_every_s": 25.0, "down_s": 3.0},
    ]
    return {
        "compute": {"kind": "log_normal", "mean_s": 1.0, "sigma": 0.2},
        "speeds": [round(draw.uniform(f"speed {k}", 0.5, 2.0), 3) for k in range(N_WORKERS)],
        "links": draw.choice("links", links) | draw.some(0.5, jitter=["exponential", "log_normal"]),
        "faults": draw.choice("faults", faults),
    }


def draw_run(draw: Draw) -> Run:
    """Return a run on unequal workers and links, with a fault."""
    method = draw.method
    cluster = draw_cluster(draw) if method in ON_CLUSTERS else None
    run = Run(draw_algorithm(draw), draw_protocol(draw), cluster)
    if method not in PIPELINES:
        run = replace(run, executor=draw.choice("executor", ["batched", "sequential"]))
    is_pairwise = run.protocol in ({"kind": "poisson"}, {"kind": "rendezvous"})
    may_be_directed = method in ("sgp", "gradient_tracking", "rfast") and not is_pairwise
    if may_be_directed and draw.chance("directed", 0.6):
        return replace(run, edges=[(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)], is_directed=True)
    if method in ("noloco", "dfa"):
        return replace(run, edges=list(nx.complete_graph(N_WORKERS).edges))
    if method == "relay_sgd" or method in PIPELINES:
        return replace(run, edges=list(nx.path_graph(N_WORKERS).edges))
    return run


def draw_synchronous_run(draw: Draw) -> Run:
    """Return a run without faults whose workers all take the same number of steps."""
    run = draw_run(draw).without("faults")
    protocol = None if run.is_directed else draw_protocol(draw, is_synchronous=True)
    if draw.method in WITH_INBOX:
        protocol = {"kind": "rounds"}
    return replace(run, protocol=protocol, stop=decentral.StopAtGradients(48))


@functools.cache
def quadratics(shift=0.0, l2=0.0, scale=1.0, order=range(N_WORKERS), noise=0.0) -> Quadratic:
    """Return non-IID quadratics, which may be moved, regularized, scaled or reordered."""
    generator = np.random.default_rng(0)
    curvatures = generator.uniform(0.4, 1.5, (N_WORKERS, DIMENSION))[list(order)]
    centers = 2 * generator.normal(size=(N_WORKERS, DIMENSION))[list(order)]
    centers = centers * curvatures / (curvatures + l2) + shift
    return Quadratic.of(scale * (curvatures + l2), centers, initial=START + shift, noise=noise)


@functools.cache
def network() -> decentral.Problem:
    """Return a network with one stage per worker. Its one sample makes the gradients exact."""

    def layer(weights, inputs):
        return jnp.tanh(inputs @ weights)

    def loss(params, batch):
        activations, targets = batch
        for weights in params:
            activations = layer(weights, activations)
        return ((activations - targets) ** 2).mean()

    generator = np.random.default_rng(0)
    params = list(generator.normal(size=(N_WORKERS, 2, 2)))
    data = tuple(generator.normal(size=(2, 1, 2)))
    return decentral.Problem.from_loss(
        loss,
        params,
        data,
        n=N_WORKERS,
        partition="shared",
        batch_size=1,
        stages=[layer] * N_WORKERS,
    )


def flat_model(result: decentral.Result) -> np.ndarray:
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(result.model())])


def assert_close(first, second, tolerance=1e-7, name="") -> None:
    np.testing.assert_allclose(first, second, tolerance, tolerance, equal_nan=False, err_msg=name)


def assert_same_models(first, second, tolerance=1e-7, shift=0.0) -> None:
    """Compare the final models of two results, and the workers' distances from each other."""
    assert_close(flat_model(first) + shift, flat_model(second), tolerance)
    if "consensus_distance" in first.metrics:
        distances = [result.metrics["consensus_distance"][0, -1] for result in (first, second)]
        assert_close(*np.sqrt(distances), tolerance)


def assert_same_metrics(first, second, *names: str) -> None:
    for name in names:
        np.testing.assert_allclose(
            first.metrics[name], second.metrics[name], 1e-7, 1e-7, err_msg=name
        )


def events_of(problem, topology, algorithm, protocol, **options):
    """Return the trace, the protocol and the environment of a run, without training."""
    (setup,) = with_events([setup_of(problem, topology, algorithm, protocol, **options)])
    return setup.trace, setup.protocol, setup.environments[0]


def clusters_of_all_kinds(draw: Draw) -> dict[str, dict[str, Any]]:
    """Return random clusters of ``MANY_WORKERS`` workers, by the kind of their links."""
    rng = np.random.default_rng(draw.seed)

    def routed(n_sites: int, scale: float = 1.0) -> nx.Graph:
        graph = nx.Graph()
        for site in range(n_sites):
            graph.add_node(site, workers=MANY_WORKERS // n_sites, speed=rng.uniform(0.6, 1.6))
        tree = [(int(rng.integers(site)), site) for site in range(1, n_sites)]
        for edge in [*tree, rng.choice(n_sites, 2, replace=False).tolist()]:
            bytes_per_s = scale * 10 ** rng.uniform(3, 5)
            graph.add_edge(
                *edge, latency_s=rng.uniform(0.01, 0.2), bandwidth_bytes_per_s=bytes_per_s
            )
        return nx.relabel_nodes(graph, lambda site: f"site {site}")

    links = {"latency_s": rng.uniform(0.02, 0.2), "nic_bytes_per_s": 10 ** rng.uniform(4.5, 6)}
    large = {"file": routed(4, scale=1e5), "model": "1b"}
    return {
        "uniform": {"links": links, "speeds": rng.uniform(0.6, 1.6, MANY_WORKERS).tolist()},
        "distant": {"links": links | {"nic_bytes_per_s": 1e9}},
        "routed": {"file": routed(4), "links": {"nic_bytes_per_s": 1e6}},
        "sparse": {"file": routed(MANY_WORKERS)},
        "named model": large,
        "devices": large | {"hardware": {"device": "H100-SXM5"}},
    }
