"""The workloads in decentral, with its default choice of an executor."""

from __future__ import annotations

import tempfile
from pathlib import Path

import decentral
from on_gpu.turns import Stopwatch
from on_gpu.workloads import LOCAL_STEPS, Workload

GRAPHS = {"fedavg": "star", "diloco": "complete"}
RUN_GRADIENTS = 64_000
"""The length of the run, which affects the choice of an executor. Only its start is computed."""


def jax_problem(workload: Workload, folder: Path) -> decentral.Problem:
    widths = list(workload.widths)
    if workload.network == "transformer":
        return decentral.problem.language_model(
            workload.workers,
            data=_token_file(workload, folder),
            vocabulary_size=workload.vocabulary_size,
            sequence_length=workload.side,
            width=widths[0],
            layers=workload.depth,
            heads=workload.heads,
            tie_embeddings=True,
            compute_dtype="bfloat16",
            batch_size=workload.batch_size,
        )
    networks = {
        "mlp": {"kind": "mlp", "hidden": widths},
        "cnn": {"kind": "cnn", "channels": widths},
        "resnet": {"kind": "resnet18", "widths": widths, "blocks_per_group": workload.depth},
    }
    return decentral.problem.image_classifier(
        workload.workers,
        network=networks[workload.network],
        data=workload.images(),
        batch_size=workload.batch_size,
    )


def torch_problem(workload: Workload, folder: Path) -> decentral.Problem:
    from on_gpu import torch_networks

    is_text = workload.network == "transformer"
    if is_text:
        data = decentral.problem.Tokens(_token_file(workload, folder), workload.side)
    else:
        data = torch_networks.images(workload)
    return decentral.Problem.from_torch(
        torch_networks.network(workload),
        data,
        n=workload.workers,
        batch_size=workload.batch_size,
        compute_dtype="bfloat16" if is_text else None,
    )


def _token_file(workload: Workload, folder: Path) -> str:
    path = folder / "training.bin"
    workload.tokens().tofile(path)
    return str(path)


def measure(workload: Workload, framework: str) -> Stopwatch:
    """Time the sections between the evaluations of a run on a cluster with latencies."""
    stopwatch = Stopwatch()
    counts = [0.0]

    def lap(evaluation: decentral.Evaluation) -> None:
        if evaluation.record:
            counts.append(float(evaluation.metrics["gradients"][0]))
            stopwatch.lap(counts[-1] - counts[-2])
        if evaluation.record == Stopwatch.SECTIONS:
            raise decentral.StopRun

    algorithm = {"kind": workload.method, "optimizer": workload.optimizer}
    if workload.method in ("fedavg", "diloco"):
        algorithm["local_steps"] = LOCAL_STEPS
    if workload.method == "fedavg":
        algorithm["clients"] = workload.sampled_clients
    sections = RUN_GRADIENTS // workload.gradients
    compute = {"kind": "log_normal", "mean_s": 1.0, "sigma": 0.1}
    with tempfile.TemporaryDirectory() as folder:
        build = torch_problem if framework == "torch" else jax_problem
        decentral.simulate(
            build(workload, Path(folder)),
            GRAPHS.get(workload.method, "ring"),
            algorithm,
            cluster=decentral.Cluster(compute=compute, links=decentral.Links(latency_s=0.02)),
            stop=decentral.StopAtGradients(sections * workload.gradients),
            record=decentral.Record(count=sections, evaluate=False, final="none"),
            callback=lap,
            progress=False,
        )
    return stopwatch
