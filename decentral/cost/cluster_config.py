"""Build the cluster of a simulation from a cluster file, optionally with the times and message sizes of a large model."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from decentral.cluster.compute import Constant, LogNormal
from decentral.config.overrides import overridden
from decentral.cost.algorithms import ExtraMemory, Strategy
from decentral.cost.cluster_description import ClusterDescription, Hardware, describe
from decentral.cost.estimation import Estimate, estimate
from decentral.cost.model_config import layout_from, model_from
from decentral.cost.simulated_cluster import CostModelCluster, DescribedCluster
from decentral.cost.step.layout import Layout, ineffective_settings, problems
from decentral.cost.step.search import search
from decentral.cost.workload.models import Workload
from decentral.errors import Conflict, InvalidInput, InvalidInputs

__all__ = ["cost_model_cluster", "load_cluster"]

Source = str | os.PathLike | Mapping[str, Any]
STEP_SIGMA = 0.02
"""The standard deviation of the logarithm of a gradient's time (assumed)."""
_MOST_STEPS = 256
_steps: dict[tuple, Estimate] = {}
"""The results of recent layout searches, which the planner needs many times."""


class TooLarge(Conflict):
    """The error for a model that does not fit into the memory of one worker."""


def load_cluster(source: Source, *, default_workers: int | None = None, **settings: Any) -> DescribedCluster:
    """Read a cluster file (a TOML description of devices, links and faults) and return a cluster for simulations.

    Pass the cluster to :func:`decentral.simulate`, which also accepts the name or the path of the file directly. docs/clusters.md
    describes the format.

    Args:
        source: The name of a cluster file that ships with the package, the path of a file, or its contents as a dictionary.
        default_workers: The number of workers to use if the file has no key ``workers``. If this is None too, the number is taken
            from the file's communication graph (the key ``graph.n``) or from its number of sites.
        **settings: Keys that override those of the file, such as ``workers=8`` or ``faults={"loss": 0.01}``.

    Raises:
        InvalidInput: The file does not exist or is invalid, or it names a model that does not fit into the memory of a worker.

    Example:
        >>> import decentral
        >>> cluster = decentral.load_cluster("wan_five", flops_per_gradient=1e15)
        >>> cluster.links.n_sites
        5
        >>> round(cluster.compute.mean_s, 2)  # Seconds per gradient on 8 H100 at 40% of their peak.
        0.32
    """
    tables = source if isinstance(source, Mapping) else {"file": source}
    return cluster_of_run(overridden(tables, settings), default_workers)


def cost_model_cluster(source: Source, model: str | dict, batch: int, **settings: Any) -> CostModelCluster:
    """Return a simulated cluster on which gradients and messages take as long as they would for a given large model.

    A run on this cluster optimizes a small problem, but its simulated times are those of training the large model.

    Args:
        source: The name of a cluster file that ships with the package, the path of a file, or its contents as a dictionary.
        model: The large model, as a size such as ``"1b"``, a name such as ``"llama3_8b"``, or a dictionary of dimensions (see
            ``decentral.cost.model_from``).
        batch: The number of sequences or images in one gradient of one worker.
        **settings: Keys that override those of the cluster file, such as ``workers`` or ``parallelism``.

    Raises:
        InvalidInput: The file or the model is invalid, the workers cannot share the devices evenly, or the model does not fit
            into a worker's memory.
    """
    cluster = load_cluster(source, model=model, batch=batch, **settings)
    assert isinstance(cluster, CostModelCluster)
    return cluster


def cluster_of_run(source: Source, n: int | None, *, graph_used: bool = False) -> DescribedCluster:
    """Build the cluster for a simulation of ``n`` workers from a cluster file, with warnings about the file's unused keys.

    Args:
        source: The name or the path of the cluster file, or its contents as a dictionary.
        n: The number of workers of the run's topology, or None to use the number in the file.
        graph_used: Whether the run takes its communication graph from the ``[graph]`` table of a cluster file. If not, the keys
            of that table cause a warning.
    """
    description, messages = describe(source, n), []
    tables = description.tables
    if "model" in tables:
        cluster: DescribedCluster = with_model(description)
        workers = cluster.workers  # type: ignore[attr-defined]
    else:
        workers = n or tables.get("workers") or description.ranks
        groups_ranks = "workers" in tables and workers in description.worker_counts()
        if not groups_ranks and workers != description.ranks:
            description, messages = _resized(description, workers)
        cluster = _without_model(description, workers)
        if description.has_hardware and not tables.keys() & {"compute", "flops_per_gradient"}:
            messages.append(
                "cluster.compute is not set, so a gradient takes 1 s on the fastest worker. To derive its time from the "
                "hardware, set cluster.model and cluster.batch, or cluster.flops_per_gradient."
            )
    messages += description.unused("run", workers, graph_used=graph_used)
    return dataclasses.replace(cluster, warnings=(*cluster.warnings, *messages))


def _resized(description: ClusterDescription, workers: int) -> tuple[ClusterDescription, list[str]]:
    """Adapt the contents of a cluster file to a run with ``workers`` workers, ignoring the cluster size that the file gives.

    Returns:
        The new cluster description and a list of warnings. The list has a warning for each of the keys ``workers`` and
        ``devices`` that the file sets, because these keys are ignored.
    """
    sizes = [key for key in ("workers", "devices") if key in description.tables]
    tables = {key: value for key, value in description.tables.items() if key not in sizes}
    tables["graph"] = {key: value for key, value in tables["graph"].items() if key != "n"}
    resized = ClusterDescription(dataclasses.replace(description.file, tables=tables), workers)
    if resized.ranks != workers:
        message = (
            f"The topology has {workers} workers, but the cluster's sites have {resized.ranks} workers in total. "
            "Change topology.n or the sites so that the two numbers are equal."
        )
        raise Conflict("topology.n", message, got=workers)
    return resized, [f"cluster.{key} is not used: the topology has {workers} workers." for key in sizes]


def _without_model(description: ClusterDescription, workers: int) -> DescribedCluster:
    """Build a simulated cluster from a cluster file that does not name a neural network under the key ``model``.

    With that key, the time of a gradient would be predicted from the network's architecture. Here it comes from the file's
    setting ``compute``, or from ``flops_per_gradient`` and the speed of the devices. The default is 1 second.
    """
    tables, speeds = description.tables, 1.0
    compute, flops = tables.get("compute", Constant(1.0)), tables.get("flops_per_gradient")
    if flops is not None and "compute" in tables:
        message = "Both cluster.compute and cluster.flops_per_gradient set the time of a gradient. Remove one of them."
        raise Conflict("cluster.compute", message)
    if flops is not None or (tables["sites"] and description.has_hardware):
        rates = np.array([one.flops_per_s for one in description.hardware_of(workers)])
        speeds = rates / rates.max()
        compute = compute if flops is None else Constant(flops / float(rates.max()))
    return DescribedCluster(compute, **description.cluster_arguments(workers, speeds))


def with_model(description: ClusterDescription) -> CostModelCluster:
    """Build a simulated cluster whose compute times are those of the large ``model`` that the cluster file names.

    The cost model predicts the time of a gradient separately for each type of worker hardware. Speeds are relative to the fastest
    worker, which has speed 1.

    Raises:
        TooLarge: The model does not fit into the memory of some worker.
        InvalidInput: The model is invalid, or the workers cannot share the devices evenly.
    """
    tables, counts = description.tables, description.worker_counts()
    default = description.default_workers if description.default_workers in counts else counts[0]
    workers = tables.get("workers", default)
    if workers not in counts:
        allowed = f"a number of workers among which the devices divide evenly: {', '.join(map(str, sorted(counts)))}"
        raise InvalidInput("cluster.workers", workers, allowed)
    if "batch" not in tables:
        message = "This key is required with cluster.model. Set it to the number of sequences in one gradient of one worker."
        raise Conflict("cluster.batch", message)
    model, batch, hardware = model_from(tables["model"]), tables["batch"], description.hardware_of(workers)
    job = Strategy(extra=ExtraMemory(tables.get("extra_bytes_per_parameter", 0.0)))
    by_kind = {
        one: _step(model, one, batch, job, tables.get("parallelism")) for one in dict.fromkeys(hardware)
    }
    alone = [by_kind[one] for one in hardware]
    steps_s, devices = np.array([float(one.step.total_s) for one in alone]), [one.devices for one in hardware]
    fastest, step_s = alone[int(steps_s.argmin())], float(steps_s.min())
    peaks = np.array([float(one.cluster.peak_flops) for one in alone]) * devices
    watts = [float(one.watts) for one in alone if one.power_known]
    arguments = description.cluster_arguments(workers, step_s / steps_s, is_priced=True)
    if "parallelism" in tables:
        messages = [f"cluster.{line}" for line in ineffective_settings(model, fastest.layout)]
        messages += [
            f"cluster.parallelism: the layout may run out of memory ({one.memory.verdict})."
            for one in by_kind.values()
            if not one.memory.fits
        ]
        arguments["warnings"] = (*arguments["warnings"], *messages)
    return CostModelCluster(
        LogNormal(step_s, tables.get("step_sigma", STEP_SIGMA)), **arguments,
        workers=workers, devices=sum(devices) / workers, parameters=float(model.parameters),
        message_bits=tables.get("message_bits", 16), tokens=batch * getattr(model, "sequence", 1),
        mfu=float(fastest.mfu * peaks[steps_s.argmin()] / peaks.mean()), hidden=float(fastest.step.window_s) / step_s,
        device_w=float(np.average(watts, weights=devices)) if len(watts) == workers else None,
        layout="; ".join(dict.fromkeys(map(_describe_layout, by_kind.values()))),
    )  # fmt: skip


def _layout(table: dict, devices: int, batch: int) -> Layout:
    """Convert a cluster file's ``[parallelism]`` table into a ``Layout`` (the split of a model over a worker's devices).

    ``devices`` is the worker's number of devices, and ``batch`` is its batch size. If the table does not set the number of
    data-parallel model copies (``dp``), the layout gets as many copies as the devices allow.
    """
    if not isinstance(table, dict):
        raise InvalidInput(
            "cluster.parallelism", table, "a table of parallelism settings, such as {tp = 2, pp = 4}"
        )
    layout = layout_from(table | {"global_batch": batch, "workers": 1})
    return (
        layout
        if "dp" in table
        else dataclasses.replace(layout, dp=max(devices // max(int(layout.devices), 1), 1))
    )


def _step(
    model: Workload, hardware: Hardware, batch: int, job: Strategy, parallelism: dict | None
) -> Estimate:
    """Estimate the time and memory of one training step on a single worker, without communication with other workers.

    ``parallelism`` is the cluster file's ``[parallelism]`` table, which says how to split the model over the worker's devices. If
    it is None, the fastest split that fits into memory is used. Results are cached.

    Raises:
        TooLarge: The model does not fit into the worker's memory.
    """
    layout = None if parallelism is None else _layout(parallelism, hardware.devices, batch)
    key = model, repr(hardware), batch, job, layout
    if key in _steps:
        return _steps[key]
    precision = layout.precision if layout else hardware.precision
    machine = hardware.machine(precision)
    if layout is None:
        found = search(model, Layout(workers=1, global_batch=batch, precision=precision), machine, job)
        layout = found[0].layout if found else None
    elif wrong := problems(model, layout, hardware.devices):
        raise InvalidInputs("cluster", wrong)
    if layout is None or (one := estimate(model, layout, machine, job)).memory.too_large:
        raise TooLarge(
            "cluster.model",
            f"A model of {float(model.parameters):.3g} parameters with a batch of {batch} does not fit into the memory of a "
            f"worker with {hardware.devices} x {hardware.device.name}. Use fewer, larger workers (decentral plan needs at "
            "least two), or add devices with graph.n or hardware.devices_per_worker.",
        )
    if len(_steps) >= _MOST_STEPS:
        del _steps[next(iter(_steps))]
    _steps[key] = one
    return one


def _describe_layout(one: Estimate) -> str:
    """Return a one-line description of the parallel layout and the memory use in a cost estimate."""
    layout = one.layout
    degrees = [
        f"{name} {getattr(layout, name):g}"
        for name in ("dp", "tp", "pp", "cp", "ep")
        if getattr(layout, name) > 1
    ]
    options = [
        f"{name} {getattr(layout, name)}"
        for name in ("sharding", "recompute")
        if getattr(layout, name) != "none"
    ]
    schedule = [layout.schedule] * bool(layout.pp > 1)
    return ", ".join(
        [*degrees, *schedule, f"micro-batch {layout.micro_batch:g}", *options, one.memory.verdict]
    )
