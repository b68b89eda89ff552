"""decentral: a simulator for decentralized, asynchronous optimization.

Time first, numbers second::

    spec --> timeline --> trace --> plan --> run --> record
             (when)       (IR)      (rows)   (JAX)

A first run in Python (from a shell, try ``decentral run quickstart``)::

    import decentral
    from decentral import problem, topology

    result = decentral.simulate(
        problem.quadratic(n=16, d=5, dtype="float32"), topology.named("ring", n=16), decentral.A2CiD2(), stop=100.0
    )
    result.metrics["loss"]          # (seeds, record times)

    runs = decentral.run("quickstart", seeds=3, out="runs/a")   # decentral run quickstart --seeds 3 --out runs/a
    runs = decentral.load("runs/a")                             # next day
    runs.plot("loss", against="seconds")

Names are loaded on first use, so importing the package, the topologies and the command line's help cost no JAX.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from decentral.version import __version__ as __version__

if TYPE_CHECKING:
    from decentral import (
        algorithm,
        analysis,
        cost,
        engine,
        errors,
        hardware,
        learned,
        optical,
        plotting,
        problem,
        protocol,
        testing,
        timing,
        topology,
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
        Algorithm,
        AsyncLocalSGD,
        Continuized,
        DecoupledDiLoCo,
        DeMo,
        DiLoCo,
        EventTriggered,
        FedBuff,
        GASLoC,
        Gossip,
        GradientTracking,
        HALoS,
        LocalSGD,
        MomentumLookAhead,
        NoLoCo,
        Optimizer,
        Ringleader,
        SparseLoCo,
        StreamingDiLoCo,
        pytree,
        static,
    )
    from decentral.apps.coordinate_check import coordinate_check
    from decentral.apps.gradient_tuning import tune_by_gradient
    from decentral.apps.live.api import Processes, live
    from decentral.apps.live.verification import verify
    from decentral.apps.meta_training.run import meta_train
    from decentral.apps.meta_training.tasks import ProblemTask
    from decentral.apps.meta_training.trainer import PES, MetaTrained, MetaTrainingFailed
    from decentral.apps.planner.command import plan
    from decentral.engine.ops import Op, Operand
    from decentral.engine.trace import Trace
    from decentral.errors import DecentralError, InvalidInput, ProtocolError, RunFailed, RunWarning
    from decentral.problem import Problem
    from decentral.protocol import (
        AllReduce,
        Environment,
        Federated,
        Mailbox,
        Node,
        NodeProtocol,
        Overlapped,
        Pipeline,
        Poisson,
        Recorded,
        Rendezvous,
        Rounds,
        Server,
        SpanningTree,
        StopAtGradients,
        StopAtTime,
    )
    from decentral.results.comparison import Comparison, load
    from decentral.results.result import Evaluation, Result
    from decentral.results.sweep import Sweep
    from decentral.runner.resume import resume
    from decentral.runner.run import run
    from decentral.runner.sweep import sweep
    from decentral.simulation.api import replay, simulate
    from decentral.simulation.divergence import Diverged
    from decentral.simulation.record import Record
    from decentral.simulation.sharding import Devices
    from decentral.simulation.simulation import Simulation
    from decentral.spec.registry import register
    from decentral.timing import Cluster, Faults, Links
    from decentral.topology import DirectedTopology, Topology

_HOMES = {
    "decentral.algorithm": (
        "A2CiD2 ACCO ADOM ADPSGD Continuized D2 EXTRA GradientTracking MSDA PETRA Algorithm AsyncLocalSGD CHOCO DADAO "
        "DFA DPSGD DPU DiLoCo EventTriggered Gossip LocalSGD NoLoCo Optimizer SGD SGP WP pytree static "
        "DeMo DecoupledDiLoCo FedBuff GASLoC HALoS MomentumLookAhead Ringleader SparseLoCo StreamingDiLoCo"
    ),
    "decentral.engine.ops": "Op Operand",
    "decentral.engine.trace": "Trace",
    "decentral.errors": "DecentralError InvalidInput ProtocolError RunFailed RunWarning",
    "decentral.results.comparison": "Comparison load",
    "decentral.results.result": "Evaluation Result",
    "decentral.runner.resume": "resume",
    "decentral.results.sweep": "Sweep",
    "decentral.simulation.api": "replay simulate",
    "decentral.simulation.divergence": "Diverged",
    "decentral.simulation.record": "Record",
    "decentral.simulation.simulation": "Simulation",
    "decentral.spec.registry": "register",
    "decentral.runner.sweep": "sweep",
    "decentral.apps.gradient_tuning": "tune_by_gradient",
    "decentral.apps.meta_training.run": "meta_train",
    "decentral.apps.meta_training.tasks": "ProblemTask",
    "decentral.apps.coordinate_check": "coordinate_check",
    "decentral.simulation.sharding": "Devices",
    "decentral.apps.live.api": "Processes live",
    "decentral.runner.run": "run",
    "decentral.apps.live.verification": "verify",
    "decentral.apps.meta_training.trainer": "PES MetaTrained MetaTrainingFailed",
    "decentral.apps.planner.command": "plan",
    "decentral.problem": "Problem",
    "decentral.protocol": (
        "AllReduce Federated StopAtGradients Mailbox Environment Overlapped Pipeline Poisson Recorded Rendezvous Rounds Server "
        "Node NodeProtocol SpanningTree StopAtTime"
    ),
    "decentral.timing": "Cluster Faults Links",
    "decentral.topology": "DirectedTopology Topology",
}
"""Module -> the names that are loaded from it on first use."""
_SUBPACKAGES = (
    "algorithm", "analysis", "cost", "engine", "errors", "plotting", "hardware", "learned", "optical", "problem", "protocol",
    "testing", "timing", "topology",
)  # fmt: skip
_HOME_OF = {name: home for home, names in _HOMES.items() for name in names.split()}

__all__ = [
    "ACCO",
    "ADOM",
    "ADPSGD",
    "CHOCO",
    "D2",
    "DADAO",
    "DFA",
    "DPSGD",
    "DPU",
    "EXTRA",
    "MSDA",
    "PES",
    "PETRA",
    "SGD",
    "SGP",
    "WP",
    "A2CiD2",
    "Algorithm",
    "AllReduce",
    "AsyncLocalSGD",
    "Cluster",
    "Comparison",
    "Continuized",
    "DeMo",
    "DecentralError",
    "DecoupledDiLoCo",
    "Devices",
    "DiLoCo",
    "DirectedTopology",
    "Diverged",
    "Environment",
    "Evaluation",
    "EventTriggered",
    "Faults",
    "FedBuff",
    "Federated",
    "GASLoC",
    "Gossip",
    "GradientTracking",
    "HALoS",
    "InvalidInput",
    "Links",
    "LocalSGD",
    "Mailbox",
    "MetaTrained",
    "MetaTrainingFailed",
    "MomentumLookAhead",
    "NoLoCo",
    "Node",
    "NodeProtocol",
    "Op",
    "Operand",
    "Optimizer",
    "Overlapped",
    "Pipeline",
    "Poisson",
    "Problem",
    "ProblemTask",
    "Processes",
    "ProtocolError",
    "Record",
    "Recorded",
    "Rendezvous",
    "Result",
    "Ringleader",
    "Rounds",
    "RunFailed",
    "RunWarning",
    "Server",
    "Simulation",
    "SpanningTree",
    "SparseLoCo",
    "StopAtGradients",
    "StopAtTime",
    "StreamingDiLoCo",
    "Sweep",
    "Topology",
    "Trace",
    "algorithm",
    "analysis",
    "coordinate_check",
    "cost",
    "engine",
    "errors",
    "hardware",
    "learned",
    "live",
    "load",
    "meta_train",
    "optical",
    "plan",
    "plotting",
    "problem",
    "protocol",
    "pytree",
    "register",
    "replay",
    "resume",
    "run",
    "simulate",
    "static",
    "sweep",
    "testing",
    "timing",
    "topology",
    "tune_by_gradient",
    "verify",
]  # fmt: skip


def __getattr__(name: str):
    if name in _HOME_OF:
        return getattr(importlib.import_module(_HOME_OF[name]), name)
    if name in _SUBPACKAGES:
        return importlib.import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])
