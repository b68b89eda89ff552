"""A random run converges or warns, conserves what it should, and counts its work correctly.

The problem is a diagonal quadratic, so one run holds independent experiments in its coordinates.
"""

import contextlib
import re
from dataclasses import replace

import numpy as np
import pytest

import decentral
from tests.helpers.laws import (
    FEDERATED,
    ON_CLUSTERS,
    PIPELINES,
    Draw,
    Run,
    draw_algorithm,
    draw_run,
    having,
)
from tests.helpers.node_protocols import RandomPartner

pytestmark = pytest.mark.slow

IID = slice(0, 2)
NON_IID = slice(2, 4)
FLAT = 4
"""The coordinate without a gradient, which only communication changes."""
MAIN = {"gossip", "a2cid2", "dadao"}
EXACT = {"dadao", "gradient_tracking", "extra", "d2", "msda", "ringleader"}
"""The methods that also converge on non-IID data with a constant step size."""
PAIRWISE = ["poisson", "poisson", "rendezvous", "mailbox", "rounds"]
PROTOCOLS = {
    **dict.fromkeys(["gossip", "a2cid2", "adpsgd", "noloco"], PAIRWISE),
    **{name: ["federated"] for name in FEDERATED - {"halos"}},
    **{name: ["overlapped"] for name in ("acco", "dpu", "wp")},
    "dadao": ["poisson"],
    "sgp": ["mailbox", "rounds"],
    "sgd": ["all_reduce", "server", "spanning_tree"],
}
MIXINGS = ["matchings", "laplacian", "matcha", "random_pairs", "one_peer_exponential"]
SETTINGS = {
    "poisson": {"exchanges_per_time_unit": [0.3, 3.0]},
    "rendezvous": {
        "exchanges_per_gradient": [0.3, 3.0],
        "count": ["fixed"],
        "messages": ["atomic", "stale"],
        "wait": [True],
    },
    "mailbox": {"messages_per_gradient": [0.5, 2.0], "peer": ["cyclic"], "reply": [True, False]},
    "rounds": {"mixing": [*MIXINGS, "uniform_neighbors"], "local_steps": [3], "overlap": [True]},
    "all_reduce": {"first": [2], "batches": ["speed"], "collective": ["tree"]},
    "server": {"batch": [3], "max_delay": [4]},
    "spanning_tree": {"everyone": [True]},
    "overlapped": {"warm_up": [3]},
    "federated": {"overlap": [True], "steps": ["speed"], "quorum": [2], "concurrency": [3]},
}
COMPUTE = [
    decentral.cluster.Constant(1.0),
    decentral.cluster.LogNormal(1.0),
    decentral.cluster.Exponential(1.0),
    decentral.cluster.Markov(1.0, 5.0, 0.02, 0.2),
    decentral.cluster.Pareto(1.0, 1.5),
]
SPEEDS = [{}, {"speeds": [1.0, 0.25]}, {"speed_sigma": 0.5}, {"slow_workers": 1, "slow_factor": 8}]
COMPRESSORS = ["int8", "bf16", "int4", "sign", {"kind": "top_k", "fraction": 0.5}]


def draw_harsh_cluster(draw: Draw, n: int) -> dict:
    start_s = draw.choice("start of the fault", [0.0, 10.3, 30.3])
    end_s = start_s + draw.choice("length of the fault", [5.0, 30.0, 90.0])
    worker = draw.choice("worker", range(1, n))
    faults = draw.some(
        0.25,
        loss=[0.05, 0.3],
        down=[[(worker, start_s, end_s)]],
        partitions=[[(start_s, end_s, worker)]],
    )
    if draw.chance("crashes", 0.25):
        every_s = draw.choice("time between crashes", [20.0, 200.0])
        faults |= {
            "crash_every_s": every_s,
            "down_s": every_s * draw.choice("downtime", [0.05, 0.25]),
        }
    if faults.keys() & {"down", "down_s"}:
        faults |= draw.some(0.5, on_return=["reset", "copy"])
    if draw.chance("bursts", 0.2):
        faults |= {"burst_start": 0.005, "burst_end": 0.025, "burst_loss": 1.0}
    links = draw.some(0.7, latency_s=[0.05, 0.5, 2.0])
    if links:
        links |= draw.some(0.4, latency_sigma=[1.0], jitter=["exponential", "log_normal"])
    links |= draw.some(0.15, bandwidth_bytes_per_s=[40.0, 400.0], nic_bytes_per_s=[160.0])
    cluster = {"compute": draw.choice("compute", COMPUTE), "links": links, "faults": faults}
    return cluster | draw.choice("speeds", SPEEDS)


def draw_long_run(draw: Draw) -> Run:
    method = draw.method
    n = draw.choice("workers", [4, 8, 16, 24] if method in MAIN else [4, 8, 12])
    kind = draw.choice("protocol", PROTOCOLS.get(method, ["rounds"]))
    learning_rate = draw.choice("learning rate", [0.03, 0.1])
    if kind == "server":  # The staleness grows with the number of workers.
        learning_rate /= n / 2
    settings = draw.some(0.15, compressor=COMPRESSORS, rescale=["realized_rate"])
    settings |= {"optimizer": learning_rate, "learning_rate": learning_rate, "outer_momentum": 0.3}
    settings = {name: value for name, value in settings.items() if method in having(name)}
    family = draw.choice("graph", ["ring", "ring", "path", "star", "complete", "grid", "barbell"])
    protocol = {"kind": kind} | draw.some(0.25, **SETTINGS[kind])
    if method == "fedavg":  # The server must wait for all the clients that it draws.
        protocol["quorum"] = protocol.get("concurrency", n)
    return Run(
        draw_algorithm(draw) | settings,
        protocol,
        draw_harsh_cluster(draw, n),
        decentral.topology.named(family, n=n).edges.tolist(),
        stop=draw.choice("stop", [240.37] * 4 + [decentral.StopAtGradients(180 * n)]),
    )


def conserves_the_mean(run: Run) -> bool:
    """Return whether the guides promise that communication keeps the mean of the models."""
    protocol = run.protocol
    faults = run.cluster["faults"]
    is_one_sided = (
        protocol["kind"] == "mailbox"
        or protocol.get("messages") == "stale"
        or protocol.get("mixing") == "uniform_neighbors"
        or (protocol["kind"] == "rounds" and faults.keys() & {"loss", "burst_loss"})
        or (protocol.get("mixing") == "one_peer_exponential" and faults)
    )
    averages = run.algorithm["kind"] in ("gossip", "a2cid2", "adpsgd", "dpsgd")
    return averages and not is_one_sided and "on_return" not in faults


class Outcome:
    """A run's result, and the errors ``(models, coordinates)`` at its start and its end."""

    def __init__(self, run: Run) -> None:
        n = len(run.graph)
        generator = np.random.default_rng(0)
        curvatures = generator.uniform(0.4, 1.0, (n, FLAT + 1))
        centers = 2 + generator.normal(size=curvatures.shape)
        curvatures[:, IID] = 0.4, 1.0
        centers[:, IID] = 1.0, -2.0
        initial = np.zeros(FLAT + 1)
        if conserves_the_mean(run):
            initial = np.zeros_like(centers)
            initial[:, FLAT] = centers[:, FLAT]
            curvatures[:, FLAT] = 1e-30
        problem = decentral.problem.Quadratic.of(curvatures, centers)
        self.run = run
        self.result = run.simulate(
            problem,
            cluster=decentral.Cluster(**run.cluster),
            initial=initial,
            record={"count": 16, "evaluate": False},
        )
        workers = [None] if "global_model" in self.result.info else range(n)
        self.first = np.atleast_2d(initial) - problem.optimum
        self.last = np.array([self.result.model(worker) for worker in workers]) - problem.optimum

    def relative_error(self, coordinates: slice) -> float:
        return np.mean(self.last[:, coordinates] ** 2) / np.mean(self.first[:, coordinates] ** 2)


def first_accepted(draw: Draw) -> Outcome:
    for attempt in range(200):
        with contextlib.suppress(decentral.InvalidInput):
            return Outcome(draw_long_run(replace(draw, seed=200 * draw.seed + attempt)))
    pytest.fail("The method has rejected every run.")


def check_convergence(outcome: Outcome) -> None:
    run = outcome.run
    method = run.algorithm["kind"]
    distances = outcome.result.metrics["distance_to_optimum"][0]
    assert distances.max() < 10 * distances[0]
    faults = run.cluster["faults"]
    if faults.get("on_return") == "reset" and "down_s" in faults:
        return  # Workers keep returning to the start.
    is_lossy = "compressor" in run.algorithm or method == "decoupled_diloco"
    for coordinates in [IID, NON_IID] if method in EXACT else [IID]:
        error = outcome.relative_error(coordinates)
        if error < (0.2 if is_lossy else 1e-4):
            continue
        # A slow run must at least make clear progress in five times the time. A burst of losses
        # can cut the graph for dozens of rounds, so such runs get longer.
        factor = 25 if "burst_start" in faults else 5
        longer = Outcome(replace(run, stop=factor * outcome.result.metrics["time_s"][0, -1]))
        limit = error / 3 if error < 0.3 else 0.9 * min(error, 1)
        assert longer.relative_error(coordinates) < max(limit, 1e-4) or longer.result.warnings


def check_mean(outcome: Outcome) -> None:
    tolerance = 1e-8 * np.sqrt(outcome.result.metrics["distance_to_optimum"].max())
    if outcome.run.cluster["links"]:
        # At the stop, an exchange may have reached only one of its two workers.
        tolerance += np.ptp(outcome.last[:, FLAT]) + 0.1 * ("compressor" in outcome.run.algorithm)
    assert abs(outcome.last[:, FLAT].mean()) < tolerance


def check_counters(outcome: Outcome) -> None:
    run, result = outcome.run, outcome.result
    faults = run.cluster["faults"]
    for name in ("time_s", "gradients", "messages", "bytes", "updates"):
        assert (np.diff(result.metrics[name]) >= 0).all(), name
    final = {name: values[0, -1] for name, values in result.metrics.items()}
    assert final["samples"] == final["gradients"]
    if "crash_every_s" not in faults:  # The metrics leave out workers that are down.
        distance = (outcome.last**2).sum(1).mean()
        assert distance == pytest.approx(final["distance_to_optimum"], rel=1e-6, abs=1e-12)
    if run.algorithm["kind"] in MAIN:
        assert final["messages"] >= 2 * final.get("exchanges", 0)
        if faults.get("on_return") != "copy":  # A downloaded state counts as bytes too.
            assert final["bytes"] == pytest.approx(final["messages"] * result.info["message_bytes"])
    if result.warnings:
        return
    if isinstance(run.stop, decentral.StopAtGradients):
        assert final["gradients"] == pytest.approx(run.stop.gradients, rel=0.05)
    bytes_per_s = run.cluster["links"].get("nic_bytes_per_s", np.inf) * (len(run.graph) + 1)
    assert final["bytes"] <= 1.05 * bytes_per_s * final["time_s"]


def check_run(outcome: Outcome) -> None:
    result = outcome.result
    for owner, setting in re.findall(r"\b(protocol|algorithm)\.(\w+)", " ".join(result.warnings)):
        assert hasattr(getattr(result, owner), setting), "A warning names an unknown setting."
    if result.diverged_seeds:
        assert result.warnings
        return
    check_counters(outcome)
    if conserves_the_mean(outcome.run):
        check_mean(outcome)
    if not result.warnings:
        check_convergence(outcome)


@pytest.mark.law(MAIN)
def test_pairwise_gossip_is_stable_and_converges_or_warns(draw):
    outcome = first_accepted(draw)
    assert not outcome.result.diverged_seeds or "compressor" in outcome.run.algorithm
    check_run(outcome)


@pytest.mark.law(
    ON_CLUSTERS - PIPELINES - MAIN - {"demo", "halos"}, count=4, kept=[("lt_admm", 149)]
)
def test_any_other_method_converges_or_warns(draw):
    check_run(first_accepted(draw))


OVERTAKEN = {
    "sgp": ["mailbox"],
    "clipped_gossip": ["mailbox", RandomPartner()],
    "relay_sgd": [None],
    "lt_admm": [None],
    "dgd": [None],
    "rfast": [None],
    "gradient_tracking": ["poisson", "rendezvous"],
    "gossip": [RandomPartner()],
    "sgd": ["server", {"kind": "spanning_tree", "everyone": True}],
    "fedbuff": [None, {"overlap": True}],
}
"""Protocols for push-sum, for states per neighbor, for a user's exchanges and for servers."""


@pytest.mark.law(OVERTAKEN, count=len(OVERTAKEN), kept=[("sgd", 136), ("gradient_tracking", 137)])
def test_random_latencies_do_not_prevent_convergence(draw):
    run = replace(draw_run(draw), protocol=draw.choice("protocol", OVERTAKEN[draw.method]))
    links = run.cluster["links"] if draw.chance("limited", 0.3) else {"latency_s": 2.0}
    run = run.with_cluster(links=links | {"jitter": "exponential"})
    centers = np.tile([1.0, -2.0], (4, 1))
    problem = decentral.problem.Quadratic.of(np.array([0.5, 1.0, 0.7, 1.2]), centers)
    if draw.method == "gradient_tracking":
        # A tracker that is replaced after a crash causes a bias, of which the run warns.
        faults = {key: value for key, value in run.cluster["faults"].items() if key != "on_return"}
        run = run.with_cluster(faults=faults)
    # The error needs about 110 updates, and with crashes a spanning tree makes one in 23 s.
    _, result = run.accepted(problem=problem, stop=4000.0, executor="batched")
    assert result.metrics["distance_to_optimum"][0, -1] < 1e-8
