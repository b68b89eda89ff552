"""Golden values that a change of the code must not alter: the events of every protocol and the
results of every algorithm.

``tests/reference/test_golden_matrix.py`` compares the current code with them. If a change alters
values on purpose, regenerate them and review the differences:

    python -m tests.helpers.golden --write

Results that change for the same events also need an entry in ``formats.CHANGES``, without which
this command does not update the ledger (see ``golden_ledger.py``).

To print the events of one cell, for comparison with another checkout:

    python -m tests.helpers.golden --show "mailbox | losses"
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import dataclasses
import functools
import hashlib
import itertools
import json
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests import conftest  # noqa: F401  # float64, and a thread for each numerical library

# isort: split
import jax
import jax.numpy as jnp
import numpy as np

from decentral import (
    DGD,
    LTADMM,
    RFAST,
    SPARTA,
    ClippedGossip,
    InvalidInput,
    QuasiGlobalMomentum,
    Record,
    RelaySGD,
    Result,
    Trace,
    replay,
)
from decentral.algorithm import (
    ACCO,
    ADOM,
    ADPSGD,
    CHOCO,
    D2,
    DADAO,
    DFA,
    DPSGD,
    DPU,
    EXTRA,
    MSDA,
    PETRA,
    SGD,
    SGP,
    WP,
    A2CiD2,
    AsyncLocalSGD,
    Continuized,
    DecoupledDiLoCo,
    DeMo,
    DiLoCo,
    FedAvg,
    FedBuff,
    GASLoC,
    Gossip,
    GPipe,
    GradientTracking,
    HALoS,
    LocalSGD,
    MomentumLookAhead,
    NoLoCo,
    OneFOneB,
    PipeDream,
    Ringleader,
    SparseLoCo,
    StageAlgorithm,
    StreamingDiLoCo,
)
from decentral.cluster import Cluster, Faults, Links, NodeLinks, TableLinks, optical_units_from
from decentral.cluster.compute import Constant, LogNormal, Markov
from decentral.problem import Quadratic
from decentral.protocol import (
    AllReduce,
    Federated,
    Mailbox,
    Overlapped,
    Pipeline,
    Poisson,
    Recorded,
    Rendezvous,
    Requirements,
    Rounds,
    Server,
    SpanningTree,
    StepCosts,
    StopAtTime,
)
from decentral.protocol.optical_requests import Service
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end
from decentral.simulation.simulation import Simulation
from decentral.storage import formats
from decentral.topology import named, named_directed
from decentral.trace.ops import StageShape
from decentral.workload.step.optical import RandomProjection
from tests.helpers import golden_ledger
from tests.helpers.chains import reversible_mlp
from tests.helpers.paths import DATA

TRACES, RESULTS, CONSTANTS, NOISELESS = (
    DATA / f"golden_{name}.json" for name in ("traces", "results", "constants", "noiseless")
)
SEEDS = (0, 1)
N = 6
HORIZON_S = 16.0
LOG = Recorded(str(DATA / "golden_log.csv"))

COMPUTE, LINKS = LogNormal(1.0, 0.5), {"latency_s": 0.05, "bandwidth_bytes_per_s": 1e4}
CLUSTERS = {
    "ideal": None,
    "unequal": Cluster(
        COMPUTE,
        Links(latency_sigma=0.5, **LINKS),
        speeds=(1.0, 0.5, 2.0),
        slow_workers=1,
        slow_factor=2.0,
    ),
    "shared half-duplex cards": Cluster(
        COMPUTE, NodeLinks(node_size=2, inter_latency_s=0.05, nic_bytes_per_s=4e3, duplex="half")
    ),
    "jitter": Cluster(COMPUTE, Links(jitter="exponential", **LINKS)),
    "losses": Cluster(
        COMPUTE, Links(**LINKS), Faults(0.1, burst_start=0.1, burst_end=0.5, burst_loss=0.8)
    ),
    "crashes, reset": Cluster(
        COMPUTE, Links(**LINKS), Faults(crash_every_s=6.0, down_s=1.0, on_return="reset")
    ),
    "crashes, copy": Cluster(
        COMPUTE, Links(**LINKS), Faults(crash_every_s=6.0, down_s=1.0, on_return="copy")
    ),
    "partition": Cluster(COMPUTE, Links(**LINKS), Faults(partitions=((3.0, 5.0, 2),))),
    "asymmetric": Cluster(
        LogNormal(0.7, 0.4),
        Links(
            0.03,
            2e4,
            up_bytes_per_s=(3e3, 9e3),
            down_bytes_per_s=(1.5e4, 5e3, 7e3),
            jitter="log_normal",
            jitter_sigma=0.6,
        ),
        speed_sigma=0.4,
    ),
    "sites": Cluster(
        Markov(0.4, 1.7, 0.2, 0.4),
        TableLinks(
            ((0, 0.11, 0.4), (0.07, 0, 0.2), (0.9, 0.3, 0)),
            6e3,
            same_latency_s=0.002,
            same_bytes_per_s=5e4,
        ),
    ),
    # Round numbers make gradients, arrivals, crashes and partitions coincide, so these cells check
    # the tie-breaking rules.
    "ties": Cluster(Constant(0.5), Links(latency_s=0.25), speeds=(1.0, 2.0, 0.5)),
    "ties, outages": Cluster(
        Constant(0.5),
        Links(latency_s=0.25),
        Faults(down=((2, 0.0, 1.0), (0, 3.0, 4.5), (4, 4.0, 7.25), (5, 4.0, 4.5))),
    ),
    "ties, partitions": Cluster(
        Constant(0.5), Links(), Faults(0.2, partitions=((2.0, 4.0, 2), (3.0, 6.5, 5)))
    ),
    "all faults": Cluster(
        LogNormal(0.6, 0.5),
        Links(jitter="exponential", **LINKS),
        Faults(0.15, crash_every_s=9.0, down_s=0.7, partitions=((6.0, 8.0, 4),), on_return="copy"),
    ),
}
PROTOCOLS: dict[str, tuple[Any, str]] = {
    "poisson": (Poisson(), "exchange"),
    "poisson, faster": (Poisson(2.0), "exchange"),
    "poisson, dual": (Poisson(), "dual_exchange"),
    "poisson, changing graph": (
        Poisson(schedule="random_geometric", rounds=3, radius=0.9),
        "exchange",
    ),
    "rendezvous": (Rendezvous(), "exchange"),
    "rendezvous, atomic": (Rendezvous(1.5, messages="atomic"), "exchange"),
    "rendezvous, stale": (Rendezvous(messages="stale", count="fixed"), "exchange"),
    "rendezvous, waiting": (Rendezvous(count="fixed", wait=True), "exchange"),
    "mailbox": (Mailbox(), "push"),
    "mailbox, answered": (Mailbox(1.5, "cyclic", reply=True), "push"),
    "rounds": (Rounds(), "mix"),
    "rounds, overlap": (Rounds(overlap=True), "mix"),
    "rounds, changing graph": (Rounds("matchings", local_steps=2), "mix"),
    "rounds, push-sum": (Rounds(), "push_sum"),
    "rounds, equal times": (Rounds(round_s=2.0), "average"),
    "rounds, tree": (Rounds(collective="tree"), "average"),
    "rounds, matchings": (Rounds("matchings"), "exchange"),
    "rounds, pairs": (Rounds("random_pairs"), "pairs"),
    "all-reduce": (AllReduce(overlap=0.5), "gradient"),
    "all-reduce, first": (AllReduce(first=4), "gradient"),
    "all-reduce, by speed": (
        AllReduce(batches="speed", per_round=9, collective="tree"),
        "gradient",
    ),
    "all-reduce, no no_sync": (AllReduce(accumulate=2, no_sync=False), "gradient"),
    "overlapped": (Overlapped(), "batches"),
    "overlapped, warm-up": (Overlapped(group=2, warm_up=2), "batches"),
    "server": (Server(), "gradient"),
    "server, batch": (Server(batch=4), "gradient"),
    "server, max_delay": (Server(max_delay=3), "gradient"),
    "federated": (Federated(local_steps=3), "sync"),
    "federated, overlap": (Federated(local_steps=3, steps="speed", overlap=True), "sync"),
    "federated, regions": (Federated(local_steps=2, regions=2, region_steps=2), "sync"),
    "federated, quorum": (Federated(local_steps=2, quorum=3, grace_s=0.5), "sync quorum"),
    "spanning tree": (SpanningTree(batch=8), "gradient"),
    "spanning tree, everyone": (SpanningTree(batch=8, everyone=True), "gradient"),
    "federated, rounds": (Federated(local_steps=2, concurrency=3, quorum=3), "sync quorum"),
    "pipeline, petra": (Pipeline(gossip_every=2, streams=2), "stages"),
    "pipeline, gpipe": (Pipeline("gpipe", micro_batches=4), "stages"),
    "pipeline, 1f1b": (Pipeline("1f1b", micro_batches=4), "stages"),
    "pipeline, backprop": (Pipeline("backprop"), "stages"),
    "pipeline, dfa": (Pipeline("dfa", gossip_every=3, feedback_s=0.1), "feedback"),
    "recorded": (LOG, "exchange"),
    "poisson, rates": (
        Poisson(
            exchanges_per_time_unit=2.3,
            schedule="random_geometric",
            switch_s=1.7,
            rounds=4,
            radius=0.8,
        ),
        "exchange",
    ),
    "rendezvous, rate of the algorithm": (Rendezvous(None, wait=True), "exchange"),
    "rendezvous, greedy pairing": (Rendezvous(pairing="greedy"), "exchange"),
    "poisson, optical": (Poisson(max_utilization=0.2), "exchange"),
    "rendezvous, rarely": (Rendezvous(0.4, count="fixed", messages="atomic"), "exchange"),
    "rendezvous, optical": (Rendezvous(0.7), "exchange"),
    "mailbox, push-sum": (Mailbox(0.6), "push"),
    "mailbox, optical": (Mailbox(2.4), "push"),
    "rounds, several mixings": (Rounds("matchings"), "mix"),
    "rounds, common state": (Rounds(), "average"),
    "rounds, gathered and delayed": (Rounds(local_steps=2), "average"),
    "all-reduce, given times": (
        AllReduce(first=5, overlap=0.3, accumulate=3, collective_s=0.37, optimizer_s=0.06),
        "gradient",
    ),
    "overlapped, given times": (
        Overlapped(group=3, warm_up=1, collective_s=2.3, optimizer_s=0.2),
        "batches",
    ),
    "overlapped, tree": (Overlapped(collective="tree"), "batches"),
    "server, slow optimizer": (Server(max_delay=5), "gradient"),
    "server, batch and slow optimizer": (Server(batch=3), "gradient"),
    "federated, restarts": (Federated(overlap=True), "sync"),
    "federated, three regions": (
        Federated(local_steps=3, steps="speed", overlap=True, regions=3),
        "sync",
    ),
    "federated, lockstep": (Federated(local_steps=2, quorum=N), "sync quorum"),
    "federated, optical": (
        Federated(local_steps=2, quorum=2, grace_s=0.13, overlap=True),
        "sync quorum",
    ),
    "spanning tree, given root": (SpanningTree(batch=3, root=5), "gradient"),
    "spanning tree, everyone at a given root": (
        SpanningTree(batch=15, everyone=True, root=2),
        "gradient",
    ),
    "pipeline, given costs": (
        Pipeline(
            window=3,
            forward=0.3,
            backward=0.5,
            reconstruct=0.2,
            turn=0.9,
            gossip_every=3,
        ),
        "stages",
    ),
    "pipeline, gpipe with two streams": (
        Pipeline("gpipe", micro_batches=3, forward=0.4, streams=2),
        "stages",
    ),
    "pipeline, dfa with flushes": (
        Pipeline("dfa", micro_batches=3, forward=0.4, backward=0.7, streams=2),
        "feedback",
    ),
    "pipeline, dfa with a slow unit": (
        Pipeline("dfa", window=2, forward=0.3, feedback_s=0.9),
        "feedback",
    ),
}
"""The protocol and its communication pattern for each name."""
SIZES = {"message_bytes": 700, "reply_bytes": 1900, "model_bytes": 1300}
OPTICAL = {
    "service": Service(RandomProjection(inputs=100, outputs=400, batch=60), before=0.3, after=0.45)
}
ALL_REQUIREMENTS: dict[str, dict[str, Any]] = {
    "rendezvous, rate of the algorithm": {"exchanges_per_time_unit": 1.7},
    "mailbox, push-sum": {"returns_lost": True, "reply": True},
    "rounds, several mixings": {"mixings": 3, "local_steps": 2},
    "rounds, common state": {"common_state": True, "local_steps": 3},
    "rounds, gathered and delayed": {"gathered": True, "delay_steps": 3, "local_steps": 2},
    "federated, restarts": {"restarts": True, "local_steps": 2},
    "federated, three regions": {"restarts": True},
}
"""Protocol name -> the algorithm's requirements, where they differ from those that
:func:`asked` sets.
"""
ALL_COSTS: dict[str, dict[str, Any]] = {
    "rendezvous, rate of the algorithm": SIZES,
    "rendezvous, optical": OPTICAL,
    "poisson, optical": OPTICAL,
    "mailbox, push-sum": SIZES,
    "mailbox, optical": OPTICAL,
    "rounds, several mixings": SIZES,
    "rounds, common state": SIZES | {"optimizer_s": 0.17},
    "rounds, gathered and delayed": SIZES,
    "overlapped, tree": SIZES,
    "server, slow optimizer": SIZES | {"optimizer_s": 0.25},
    "server, batch and slow optimizer": SIZES | {"optimizer_s": 0.4},
    "federated, restarts": SIZES,
    "federated, three regions": SIZES,
    "federated, optical": SIZES | OPTICAL,
    "spanning tree, given root": SIZES | {"optimizer_s": 0.3},
    "pipeline, given costs": {
        "activation_bytes": ((300, 900), (1700, 500)),
        "optimizer_share": 0.1,
    },
}
"""Protocol name -> the step costs, where they differ from those that :func:`asked` sets."""


def asked(protocol: str, cluster: Cluster | None) -> tuple[Any, Any]:
    """Return a named protocol and its environment on a cluster.

    This is the only function here that builds environments.
    """
    kind, pattern = PROTOCOLS[protocol]
    graph = named("grid", n=N)
    requirements = Requirements(patterns=tuple(pattern.split()))
    costs = StepCosts(message_bytes=1000, reply_bytes=1000, model_bytes=1000, optimizer_s=0.01)
    if pattern == "push_sum":
        graph = named_directed("random_digraph", n=N)
    if isinstance(kind, Pipeline):
        graph = named("pipelines", n=N, stages=3, broadcast=True)
        stages = (
            StageShape("stem", "", "x"),
            StageShape("block", "x", "x"),
            StageShape("head", "x", ""),
        )
        requirements = Requirements(patterns=(pattern,), local_steps=kind.micro_batches or 1)
        costs = StepCosts(stages=stages, activation_bytes=((1000, 1000),) * 2, error_bytes=100)
    requirements = dataclasses.replace(requirements, **ALL_REQUIREMENTS.get(protocol, {}))
    costs = dataclasses.replace(costs, **ALL_COSTS.get(protocol, {}))
    if costs.service is not None:
        units = {
            "device": "LightOn OPU Gen-2",
            "count": 2,
            "latency_s": 0.02,
            "bandwidth_bytes_per_s": 4e5,
        }
        graph = named("grid", n=N)
        if cluster is not None or not isinstance(kind, Poisson):  # Ideal clocks have no cluster.
            cluster = dataclasses.replace(
                cluster or Cluster(), optical_units=optical_units_from(units, N)
            )
    return kind, kind.environment(graph, requirements, cluster, costs)


def timeline(protocol: str, cluster: str, seed: int) -> Trace:
    """Return the trace of one protocol on one cluster, without the markers that
    test_membership.py checks.
    """
    kind, environment = asked(protocol, CLUSTERS[cluster])
    trace = kind.timeline(environment, StopAtTime(HORIZON_S), seed)
    markers = ["leave", "join", "fetch"]
    if isinstance(kind, Rounds):
        markers.append("hop")  # test_lost_messages.py checks these.
    kept = np.array([op.name not in markers for op in trace.ops])[trace.op]
    if kept.all():
        return trace
    columns = {
        name: getattr(trace, name)[kept] for name in ("time_s", "op", "operands", "duration_s")
    }
    return dataclasses.replace(trace, **columns)


def reported(trace: Trace) -> Iterator[tuple[str, set[str]]]:
    """Yield a line of text and the set of participants for each event.

    This is the only function here that reads trace columns.

    A line contains the time in nanoseconds, the op, and its operands. A worker is identified by its
    index. A message or gradient in flight is identified by the worker that started it and the time,
    because its own index is arbitrary. A group is listed as its receivers, senders and weights.
    """
    began = {}
    for time_s, code, operands in zip(trace.time_s, trace.op, trace.operands.tolist(), strict=True):
        op, now = trace.ops[code], round(time_s * 1e9)
        words, parts = [str(now), op.name], {f"worker {operands[0]}"}
        for operand, number in zip(op.operands, operands, strict=False):
            if operand.opens:
                began[operand.bank, number] = f"({operands[0]} at {now})"
            elif operand.bank == "group":
                groups = trace.groups
                for k in range(groups.start[number], groups.start[number + 1]):
                    receiver, sender = int(groups.receiver[k]), int(groups.sender[k])
                    if receiver < -1:  # test_lost_messages.py checks the lost messages.
                        continue
                    words.append(f"{receiver}<{sender}*{groups.weight[k]:.9g}")
                    parts |= {f"worker {worker}" for worker in (receiver, sender) if worker >= 0}
            elif (operand.bank, number) in began:
                words.append(began[operand.bank, number])
            else:
                words.append(f"{operand.bank} {number}")
                parts.add(words[-1])
        yield " ".join(words), parts


def digest(trace: Trace) -> str:
    """Return a hash of each participant's sequence of events, which ignores the order of
    unrelated simultaneous events.
    """
    lives = collections.defaultdict(list)
    for line, parts in reported(trace):
        for part in parts:
            lives[part].append(line)
    return hashlib.sha256(json.dumps(lives, sort_keys=True).encode()).hexdigest()[:12]


def durations_digest(trace: Trace) -> str:
    """Return a hash of the events' durations, which the timelines and the idle times
    are computed from.
    """
    took_s = np.zeros(len(trace)) if trace.duration_s is None else trace.duration_s
    lines = [
        f"{line} {seconds:.9f}" for (line, _), seconds in zip(reported(trace), took_s, strict=True)
    ]
    groups = trace.groups
    if (groups.receiver < -1).any():  # Tables that differ only in their lost messages count as one.
        groups = groups.taken(np.unique(groups.digests, return_index=True)[1])
    in_groups = [f"{seconds:.9f}" for seconds in groups.duration_s[groups.receiver >= -1]]
    return hashlib.sha256(json.dumps([sorted(lines), in_groups]).encode()).hexdigest()[:12]


def traces() -> dict[str, Any]:
    """Return both seeds' event counts and hashes for each ``"protocol | cluster"``, or
    ``"refused"`` if it is unsupported.
    """
    found = {}
    for name in (f"{protocol} | {cluster}" for protocol in PROTOCOLS for cluster in CLUSTERS):
        try:
            with warnings.catch_warnings(action="ignore"):
                cell = [timeline(*name.split(" | "), seed) for seed in SEEDS]
        except InvalidInput:
            found[name] = "refused"
            continue
        counts = {op.name: [trace.counts[op.name] for trace in cell] for op in cell[0].ops}
        found[name] = {"events": [len(trace) for trace in cell]} | {
            op: two for op, two in counts.items() if any(two)
        }
        found[name]["hash"] = [digest(trace) for trace in cell]
        found[name]["durations"] = [durations_digest(trace) for trace in cell]
    return found


# -- results ---------------------------------------------------------------------------------------

# A value of 0, 1/2 or 1 hides faults: it cannot distinguish `a` from `1 - a`, or a product from a
# quotient. Every parameter below therefore has another value in at least one cell.
# tools/golden_sensitivity.py checks this.
MOMENTUM = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.8}
ADAM = {"kind": "adam", "learning_rate": 0.3, "b1": 0.8, "b2": 0.95, "eps": 0.02}
OUTER = {"outer_learning_rate": 0.6, "outer_momentum": 0.35, "local_steps": 2}
CURVATURE = {"mu": 1.1, "L": 2.7}
ALGORITHMS: dict[str, Any] = {
    "gossip": Gossip(ADAM, alpha=0.4, accumulators="average"),
    "a2cid2": A2CiD2(MOMENTUM, eta=0.3, alpha=0.45, alpha_tilde=0.7, compressor="int8"),
    "dadao": DADAO(
        nu=0.6,
        eta=0.07,
        alpha=0.13,
        alpha_tilde=0.05,
        theta=0.9,
        beta=0.4,
        beta_tilde=2.3,
        gamma=0.11,
        gamma_tilde=0.21,
        delta=0.15,
        delta_tilde=0.8,
        time_unit=1.15,
        step_sizes="paper",
    ),
    "adpsgd": ADPSGD(MOMENTUM, rescale="realized_rate"),
    "sgp": SGP(MOMENTUM, share=0.7),
    "noloco": NoLoCo(MOMENTUM, coupling=0.9, **OUTER),
    "async_local_sgd": AsyncLocalSGD(MOMENTUM, buffer=4, activation=0.1, discount=0.7, **OUTER),
    "momentum_look_ahead": MomentumLookAhead(MOMENTUM, 0.1, 0.7, local_steps=2),
    "fedbuff": FedBuff(MOMENTUM, buffer=3, discount=0.7, **OUTER),
    "fedavg": FedAvg(MOMENTUM, **OUTER),
    "halos": HALoS(
        MOMENTUM,
        buffer=4,
        activation=0.1,
        discount=0.7,
        global_learning_rate=0.85,
        global_momentum=0.45,
        global_buffer=3,
        merge=0.3,
        **OUTER,
    ),
    "decoupled_diloco": DecoupledDiLoCo(MOMENTUM, **OUTER),
    "continuized": Continuized(eta=0.15, gamma=0.4, gamma_tilde=0.9),
    "dpsgd": DPSGD(MOMENTUM | {"weight_decay": 0.1}, accumulators="average"),
    "local_sgd": LocalSGD(ADAM, accumulators="average", local_steps=2),
    "diloco": DiLoCo(
        ADAM, outer_optimizer=ADAM | {"learning_rate": 0.4}, accumulators="average", local_steps=2
    ),
    "sparse_loco": SparseLoCo(
        MOMENTUM,
        compressor={"kind": "block_top_k", "fraction": 0.6, "side": 3, "bits": 3},
        error_feedback=0.9,
        **OUTER | {"outer_learning_rate": 0.75},
    ),
    "demo": DeMo(
        {"kind": "sgd", "learning_rate": 0.2},
        local_steps=2,
        error_feedback=0.9,
        outer_optimizer={"kind": "sign_sgd", "learning_rate": 0.35},
        compressor={"kind": "block_top_k", "k": 2, "side": 3, "transform": "dct"},
    ),
    "streaming_diloco": StreamingDiLoCo(
        MOMENTUM, fragments=2, keep=0.3, delay=2, **OUTER | {"local_steps": 4}
    ),
    "gasloc": GASLoC(
        MOMENTUM, outer_learning_rate=0.85, gossip_step=1.2, momentum=0.15, local_steps=2
    ),
    "ringleader": Ringleader(MOMENTUM),
    "choco": CHOCO(MOMENTUM, {"kind": "top_k", "fraction": 0.7}, 0.4),
    "msda": MSDA(mixings=3, c_2=1.7, c_3=1.4, eta=0.8, momentum=0.3),
    "adom": ADOM(
        multi_consensus=True,
        mixings=2,
        scale=0.9,
        tau_1=0.55,
        tau_2=0.7,
        sigma_1=0.04,
        sigma_2=0.06,
        eta=0.65,
        alpha=0.45,
        beta=0.25,
        delta=0.03,
        nu=0.6,
        gamma=0.35,
        theta=4.0,
        zeta=0.4,
    ),
    "extra": EXTRA(learning_rate=0.15),
    "d2": D2(learning_rate=0.3),
    "gradient_tracking": GradientTracking(0.05),
    "quasi_global_momentum": QuasiGlobalMomentum(0.05, beta=0.7, mu=0.8),
    "relay_sgd": RelaySGD(MOMENTUM, normalization="initial"),
    "clipped_gossip": ClippedGossip(MOMENTUM, radius=0.7),
    "lt_admm": LTADMM(0.05, local_steps=2, penalty=0.8, penalty_step=0.07, relaxation=0.4),
    "dgd": DGD(MOMENTUM),
    "rfast": RFAST(MOMENTUM),
    "sparta": SPARTA(MOMENTUM, fraction=0.6),
    "sgd": SGD(
        MOMENTUM
        | {"learning_rate": 0.01, "schedule": {"kind": "cosine", "steps": 30, "final": 0.2}}
    ),
    "acco": ACCO(ADAM),
    "dpu": DPU(MOMENTUM, released=True),
    "wp": WP(MOMENTUM),
    "petra": PETRA(MOMENTUM, accumulate=2),
    "gpipe": GPipe(MOMENTUM, accumulate=2),
    "pipedream": PipeDream(MOMENTUM, accumulate=2),
    "1f1b": OneFOneB(MOMENTUM, accumulate=3),
    "dfa": DFA(MOMENTUM, accumulate=2),
}
"""Every registered algorithm. Each runs in all the ``WAYS`` that support it."""
VARIANTS: dict[str, Any] = {
    "tracking, local steps | rounds": GradientTracking(0.05, local_steps=2),
    "gossip, theory | poisson": Gossip(),
    "a2cid2, theory | poisson": A2CiD2(order="released"),
    "dadao, theory | poisson": DADAO(chi_1=1.4, mu_factor=0.8, L_factor=1.2, **CURVATURE),
    "gossip, theory | edge clocks": Gossip(),
    "a2cid2, theory | edge clocks": A2CiD2(),
    "a2cid2, theory | rendezvous": A2CiD2(),
    "dadao, theory | edge clocks": DADAO(**CURVATURE),
    "continuized, theory | poisson": Continuized(**CURVATURE),
    "msda, theory | rounds": MSDA(**CURVATURE),
    "adom, theory | rounds": ADOM(multi_consensus=True, chi=2.4, **CURVATURE),
    "extra, theory | rounds": EXTRA(L=2.7),
    "d2, theory | rounds": D2(L=2.7),
    "sgp, theory | rounds": SGP(MOMENTUM),
    "sgd, warm-up | server": SGD(
        MOMENTUM
        | {"learning_rate": 0.01, "schedule": {"kind": "cosine", "steps": 30, "warmup_steps": 4}}
    ),
    "diloco, compressed | rounds": DiLoCo(
        MOMENTUM, compressor={"kind": "random_k", "fraction": 0.7}, error_feedback=0.9, **OUTER
    ),
    "streaming_diloco, two in flight | rounds": StreamingDiLoCo(
        MOMENTUM, fragments=2, keep=0.3, delay=3, **OUTER | {"local_steps": 4}
    ),
    "decoupled_diloco, fragments | quorum": DecoupledDiLoCo(
        MOMENTUM, fragments=2, **OUTER | {"local_steps": 4}
    ),
    "demo, nesterov | rounds": DeMo(
        MOMENTUM,
        outer_optimizer=None,
        compressor={"kind": "block_top_k", "fraction": 0.6, "side": 3, "transform": "dct"},
        **OUTER,
    ),
}
"""Single cells for the wrappers of the optical figures, and for parameters that have no effect
in ``ALGORITHMS``.

Such parameters include the inputs of the step sizes from theory.
"""
UNEQUAL = Cluster(
    LogNormal(0.9, 0.4), Links(latency_s=0.2, bandwidth_bytes_per_s=1e3), speeds=(1.9, 0.8)
)
FAULTS = Faults(loss=0.1, crash_every_s=10.0, down_s=1.3)


def failing(**changes: Any) -> Cluster:
    """Return the cluster ``UNEQUAL`` with ``FAULTS``, modified by ``changes``."""
    return dataclasses.replace(UNEQUAL, faults=dataclasses.replace(FAULTS, **changes))


WAYS: dict[str, tuple[Any, Any]] = {
    "poisson": (Poisson(), None),
    "edge clocks": (Poisson(), failing()),
    "rendezvous": (
        Rendezvous(1.3),
        dataclasses.replace(UNEQUAL, faults=Faults(loss=0.1, partitions=((3.0, 5.0, 2),))),
    ),
    "mailbox": (Mailbox(1.3), failing(on_return="copy")),
    "broadcast": (Mailbox(0.7, peer="all"), failing(on_return="reset")),
    "rounds": (Rounds(), UNEQUAL),
    "pairs": (Rounds("random_pairs"), UNEQUAL),
    "all-reduce": (AllReduce(), UNEQUAL),
    "server": (Server(), UNEQUAL),
    "server, batch": (Server(batch=3), UNEQUAL),
    "federated": (Federated(overlap=True), failing()),
    "regions": (Federated(regions=2, region_steps=2), failing(on_return="reset")),
    "quorum": (Federated(quorum=3, grace_s=0.4), failing()),
    "sampled": (Federated(concurrency=3, quorum=3), failing()),
    "spanning tree": (SpanningTree(everyone=True), UNEQUAL),
    "overlapped": (Overlapped(), UNEQUAL),
    "pipeline": (Pipeline(forward=1.0, gossip_every=3), Cluster(speeds=(3.0, 2.0))),
    "pipeline, dfa": (Pipeline("dfa", forward=1.0, gossip_every=3), Cluster(speeds=(3.0, 2.0))),
    "recorded": (LOG, None),
}


FLOAT32_CELLS = (
    "gossip | poisson",
    "gossip | mailbox",
    "a2cid2 | rendezvous",
    "dadao | poisson",
    "sgp | mailbox",
    "noloco | pairs",
    "continuized | poisson",
    "dpsgd | rounds",
    "local_sgd | rounds",
    "diloco | rounds",
    "choco | rounds",
    "msda | rounds",
    "extra | rounds",
    "d2 | rounds",
    "gradient_tracking | rounds",
    "sgd | all-reduce",
    "sgd | server",
    "acco | overlapped",
    "halos | regions",
)
"""The cells that also run in 32-bit mode."""


@functools.cache
def problem(staged: bool, dtype: str = "float64", noise: float = 0.1) -> Any:
    """Return a cached problem that all cells share, so that they also share compiled programs."""
    if staged:
        return reversible_mlp(N, stages=3, hidden=2, batch_size=4, dtype=dtype)
    rows = np.arange(3.0 * N).reshape(N, 3)
    return Quadratic.of(1.2 + np.sin(rows) ** 2, 2 * np.cos(3 * rows), noise=noise, dtype=dtype)


def algorithm_of(cell: str) -> Any:
    """Return the algorithm of a cell, ``"algorithm | way"``."""
    return VARIANTS[cell] if cell in VARIANTS else ALGORITHMS[cell.partition(" | ")[0]]


def prepared(
    cell: str,
    seeds: Sequence[int],
    *,
    trace: bool,
    noiseless_dtype: str | None = None,
    **changes: Any,
) -> Simulation:
    """Return the run of a cell before its first event. ``changes`` replace fields of the algorithm.

    ``noiseless_dtype`` selects a run in which neither gradient noise nor transfer times depend
    on the precision.

    Raises:
        InvalidInput: The protocol does not support the algorithm.
    """
    algorithm = dataclasses.replace(algorithm_of(cell), **changes)
    protocol, cluster = WAYS[cell.partition(" | ")[2]]
    staged = isinstance(protocol, Pipeline)
    if noiseless_dtype is None:
        task = problem(staged)
    else:
        task = problem(staged, noiseless_dtype, 0.0)
        cluster = cluster and dataclasses.replace(cluster, links=Links(latency_s=0.07))
    # A grid has unequal degrees, so that mixing weights and effective resistances
    # differ between edges.
    graph = named("pipelines", n=N, stages=3, broadcast=True) if staged else named("grid", n=N)
    if isinstance(algorithm, RelaySGD):
        graph = named("path", n=N)
    start = 5 + np.cos(np.arange(3.0 * N)).reshape(N, 3)
    if staged:  # The problem would draw in float32, whose rounding depends on the compiler.
        shapes = jax.eval_shape(problem(staged).initial, jax.random.key(0))
        start = jax.tree.map(
            lambda leaf: np.cos(np.arange(1.0 * leaf.size)).reshape(leaf.shape), shapes
        )
    return prepare(
        task,
        graph,
        algorithm,
        protocol,
        cluster=cluster,
        stop=HORIZON_S,
        initial=start,
        seeds=seeds,
        record=Record(count=9, trace=trace),
        may_stream=not trace,
    )


def numbers(result: Result) -> dict[str, np.ndarray]:
    """Return, for every seed, ten records of some metrics and the final
    parameters of the workers.
    """
    states = (
        result.final.algorithm["block"]
        if isinstance(result.algorithm, StageAlgorithm)
        else result.final
    )
    points = jax.vmap(result.algorithm.eval_params)(jax.tree.map(jnp.asarray, states))
    parameters = np.asarray(jax.tree.leaves(points)[0]).reshape(len(result.seeds), -1)[:, :12]
    names = "loss", "consensus_distance", "messages", "alarms", "statistic"
    metrics = {name: result.metrics[name] for name in names if name in result.metrics}
    return metrics | {"parameters": parameters}


def reported_values(result: Result) -> dict[str, Any]:
    """Return all metrics, the facts and the warnings of a result, without what can differ
    between processors.
    """
    facts = {name: value for name, value in result.info.items() if not name.endswith("_hash")}
    if isinstance(result.protocol, Recorded):
        del facts["protocol"]  # It has the path of the checkout.
    # The cells give every setting a value, also where a protocol has no use for it.
    warnings = [message for message in result.warnings if " is not used: " not in message]
    facts.pop("warnings", None)
    del facts["device"]
    has_float32_draws = isinstance(result.algorithm, StageAlgorithm)
    names = (
        ["gradients", "updates", "messages", "bytes"]
        if has_float32_draws
        else sorted(result.metrics)
    )
    names = [name for name in names if name != "rounds"]  # test_stop_at_rounds.py checks it.
    return {
        "metrics": {name: result.metrics.get(name) for name in names},
        "facts": facts,
        "warnings": warnings,
    }


def noiseless(cell: str, dtype: str) -> dict[str, np.ndarray]:
    """Return the metrics and parameters of a cell without gradient noise, whose draws would
    depend on the precision.
    """
    with jax.enable_x64(dtype == "float64"):
        result = run_to_end(prepared(cell, SEEDS, trace=True, noiseless_dtype=dtype))
        assert result.model().dtype == dtype
        return numbers(result)


def noiseless_results() -> dict[str, Any]:
    """Return the float64 values with which the runs in 32-bit mode are compared."""
    return {
        cell: {name: values.tolist() for name, values in noiseless(cell, "float64").items()}
        for cell in FLOAT32_CELLS
    }


def plain(cell: str, seeds: Sequence[int] = SEEDS, **changes: Any) -> dict[str, np.ndarray]:
    """Return the metrics and parameters of a cell, computed one seed at a time with the
    sequential executor.
    """
    alone = []
    for seed in seeds:
        run = prepared(cell, [seed], trace=True, **changes)
        options = {
            "environment": run.environments,
            "record": run.record,
            "initial": run.setup.initial,
            "executor": "sequential",
        }
        alone.append(numbers(replay(run.trace, run.problems, run.algorithms, **options)))
    return {name: np.concatenate([one[name] for one in alone]) for name in alone[0]}


def results() -> dict[str, Any]:
    """Return the results, rounded to 12 digits, of every supported
    combination ``"algorithm | protocol"``.
    """
    found = {}
    for cell in (*map(" | ".join, itertools.product(ALGORITHMS, WAYS)), *VARIANTS):
        with contextlib.suppress(InvalidInput):
            rows = {name: values.tolist() for name, values in plain(cell).items()}
            found[cell] = {
                name: [[float(f"{x:.12g}") for x in row] for row in two]
                for name, two in rows.items()
            }
    return found


def constants() -> dict[str, dict[str, float]]:
    """Return each algorithm's default step sizes and other constants, which it derives
    from its theory.
    """
    found = {}
    for name, algorithm in ALGORITHMS.items():
        opened = {
            field.name: None for field in dataclasses.fields(algorithm) if field.default is None
        }
        for way in WAYS:
            with contextlib.suppress(InvalidInput):
                resolved = prepared(f"{name} | {way}", SEEDS[:1], trace=True, **opened).algorithms[
                    0
                ]
                values = {key: getattr(resolved, key) for key in opened}
                found[name] = {
                    key: float(f"{value:.12g}")
                    for key, value in values.items()
                    if isinstance(value, float)
                }
                break
    return {name: values for name, values in found.items() if values}


# -- comparing -------------------------------------------------------------------------------------


def same(one: Any, other: Any) -> bool:
    """Return whether two golden entries are equal, allowing for rounding errors in the
    results of a run.

    The results are of order 1 to 100. Summing in a different order changes them by at most 1e-12
    over these few events. Random matrices are drawn in float32 and can change them by 1e-8 on
    another processor.
    """
    if not isinstance(one, dict) or "events" in one or other is None:
        return one == other
    return one.keys() == other.keys() and all(
        np.allclose(one[name], other[name], rtol=1e-7, atol=1e-8) for name in one
    )


def changed(old: dict[str, Any], new: dict[str, Any]) -> list[str]:
    """Describe the cells that differ.

    For the results of a run, only the last value of each seed is shown.
    """

    def short(cell):
        return (
            {name: [row[-1] for row in two] for name, two in cell.items()}
            if "loss" in (cell or ())
            else cell
        )

    names = [name for name in old | new if not same(old.get(name), new.get(name))]
    return [f"{name}\n  - {short(old.get(name))}\n  + {short(new.get(name))}" for name in names]


def write(path: Path, new: dict[str, Any]) -> None:
    """Write golden values with one cell per line, keeping the old value of any cell that is
    equal up to rounding.
    """
    old = json.loads(path.read_text()) if path.exists() else {}
    cells = {name: old[name] if same(old.get(name), cell) else cell for name, cell in new.items()}
    path.write_text(
        "{\n"
        + ",\n".join(f" {json.dumps(name)}: {json.dumps(cells[name])}" for name in cells)
        + "\n}\n"
    )
    print(*changed(old, new), sep="\n")


def stored_digests() -> dict[str, str]:
    """Return the digest of each stored case of arithmetic, such as ``"results: sgd | server"``."""
    files = {"results": RESULTS, "noiseless": NOISELESS, "constants": CONSTANTS}
    return {
        f"{name}: {cell}": golden_ledger.digest_of(values)
        for name, path in files.items()
        for cell, values in json.loads(path.read_text()).items()
    }


def events_digest(case: str) -> str:
    """Return the digest of the events of a case of :func:`stored_digests`."""
    name, _, cell = case.partition(": ")
    if name == "constants":
        return "-"
    dtype = "float64" if name == "noiseless" else None
    runs = [prepared(cell, [seed], trace=True, noiseless_dtype=dtype) for seed in SEEDS]
    return golden_ledger.digest_of([digest(run.trace) for run in runs])


def update_ledger() -> None:
    """Enter the stored values in the ledger, unless a change of them has no explanation."""
    cases = {
        case: golden_ledger.Digests(values, events_digest(case))
        for case, values in stored_digests().items()
    }
    golden_ledger.update(golden_ledger.Ledger(len(formats.CHANGES), cases))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--write", action="store_true", help="regenerate all golden values and list the changes"
    )
    parser.add_argument(
        "--show", metavar="CELL", help='print the events of a cell: "mailbox | losses"'
    )
    given = parser.parse_args()
    if given.show:
        for seed in SEEDS:
            print(
                *(line for line, _ in reported(timeline(*given.show.split(" | "), seed))), sep="\n"
            )
    if given.write:
        warnings.simplefilter("ignore")
        write(TRACES, traces())
        write(RESULTS, results())
        write(CONSTANTS, constants())
        write(NOISELESS, noiseless_results())
        update_ledger()


if __name__ == "__main__":
    main()
