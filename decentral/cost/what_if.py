"""The further tables of ``decentral cost``, each of which covers every method of a report."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Sequence
from typing import Any

from decentral.analysis.names import PART_LABELS
from decentral.cluster import ClusterSpec, Hardware
from decentral.cost.assumptions import hardware_kinds, with_hardware
from decentral.cost.methods import Methods, on_devices, tokens_per_s
from decentral.cost.pricing import Price
from decentral.cost.report import CostReport, Section, report_of, row_of
from decentral.errors import InvalidInput
from decentral.workload.step.search import TooLarge

MOST_SEARCHED = 256
"""The largest number of workers that ``--search`` simulates."""
SENSITIVITY_FACTOR = 1.1
"""The factor of the finite differences, which must be large against the noise of a simulation."""


def why(report: CostReport) -> Section:
    """Break the step time of every method down by cause."""
    shares = {
        name: {part: seconds / sum(parts.values()) for part, seconds in parts.items()}
        for name, parts in report.parts_s().items()
    }
    rows = {
        label: {
            report.label(name): f"{parts.get(part, 0.0):z.1%}" for name, parts in shares.items()
        }
        for part, label in PART_LABELS.items()
        if any(parts.get(part, 0.0) >= 5e-4 for parts in shares.values())
    }
    return Section("Share of the step time by cause:", rows, shares, first="cause")


def search(report: CostReport) -> Section:
    """List each method's best layout for each number of workers, whatever the spec fixes."""
    methods = report.methods
    job = methods.cluster.job
    unsearched_settings = tuple(
        (key, value) for key, value in job.parallelism if key in ("precision", "dispatcher")
    )
    cluster = methods.with_job(parallelism=unsearched_settings).cluster
    if cluster.has_nodes and job.model is not None:
        # Keep the devices, and let the number of workers vary.
        cluster = dataclasses.replace(cluster, devices=cluster.total_devices, workers=None)
    methods = dataclasses.replace(methods, cluster=cluster)
    table_rows = {}
    json_values: dict[str, list[dict[str, Any]]] = {name: [] for name in methods.spec.algorithms}
    for name in methods.spec.algorithms:
        worker_counts = sorted(methods.worker_counts(name))
        # Many workers are slow to simulate. If all counts are large, only the smallest is priced.
        quick_counts = [count for count in worker_counts if count <= MOST_SEARCHED]
        for workers in quick_counts or worker_counts[:1]:
            # Leave out the counts that are invalid or do not fit into memory.
            with contextlib.suppress(InvalidInput):
                result = methods.price_with(name, workers)
                _, performance = on_devices(result)
                table_rows[f"{result.label}, {workers}"] = {
                    **row_of(result),
                    "layout": performance.layout,
                }
                json_values[name].append({"workers": workers, **dataclasses.asdict(performance)})
    return Section(
        "The fastest layout that fits, for each number of workers:", table_rows, json_values
    )


def against(report: CostReport, overrides: Sequence[str]) -> Section:
    """Compare every method with itself after some keys of the spec have changed."""
    methods = Methods.read(report.methods.tables, overrides)
    changed_report = report_of(methods)
    if len(methods.spec.algorithms) != len(report.methods.spec.algorithms):
        raise InvalidInput(
            "--against", " ".join(overrides), "a change that keeps the number of algorithms"
        )
    table_rows = {
        changed_report.label(name): row_of(result)
        for name, result in changed_report.results.items()
    }
    json_values = changed_report.data()["algorithms"]
    known_notes = report.notes()
    new_notes = [note for note in changed_report.notes() if note not in known_notes]
    # An override may rename a method, and a balanced row may exist on only one side.
    old_names = dict(zip(methods.spec.algorithms, report.methods.spec.algorithms, strict=True))
    for name, after in changed_report.prices.items():
        old_name = old_names[after.name]
        suffix = name.removeprefix(after.name)
        if before := report.prices.get(old_name + suffix, report.prices.get(old_name)):
            json_values[name]["speedup"] = tokens_per_s(after) / tokens_per_s(before)
            table_rows[changed_report.label(name)]["speedup"] = (
                f"{json_values[name]['speedup']:.2f}"
            )
    return Section(f"With {' '.join(overrides)}:", table_rows, json_values, notes=new_notes)


def most(report: CostReport, key: str) -> Section:
    """Find every method's largest value of an integer key that fits, within a factor of two."""
    start = _current_value(report.methods, key)
    rows = {}
    values = {}
    for name in report.methods.spec.algorithms:
        value, limit = _largest_value(report.methods, name, key, start)
        rows[report.label(name)] = {key: f"{value:,}" if value else "none", "limited by": limit}
        values[name] = {"value": value or None, "limited_by": limit}
    return Section("The largest value that fits, within a factor of two:", rows, values)


def _current_value(methods: Methods, key: str) -> int:
    """Return the value of a dotted integer key of the model or of the parallelism."""
    value: Any = methods.cluster.job
    for part in key.split(".")[1:]:
        # The parallelism is a tuple of pairs, in which a missing degree is 1.
        value = dict(value).get(part, 1) if isinstance(value, tuple) else getattr(value, part, None)
    is_integer = isinstance(value, int | float) and not isinstance(value, bool) and value % 1 == 0
    if not key.startswith(("cluster.model.", "cluster.parallelism.")) or not is_integer:
        allowed = (
            "an integer key of cluster.model or cluster.parallelism, such as cluster.model.layers"
        )
        raise InvalidInput("--most", key, allowed)
    methods.with_values({key: int(value)})  # This rejects an unknown key.
    return int(value)


def _largest_value(methods: Methods, name: str, key: str, value: int) -> tuple[int, str]:
    """Halve or double ``value`` until it just fits, and return it with what rules out more."""
    while value and _limit(methods, name, key, value):
        value //= 2
    while True:
        limit = _limit(methods, name, key, max(2 * value, 1))
        if limit or value >= 2**30:
            return value, limit
        value *= 2


def _limit(methods: Methods, name: str, key: str, value: int) -> str:
    """Return what rules out a value for one method, or an empty string."""
    try:
        result = methods.with_values({key: value}).best_price(name)
    except InvalidInput as error:
        return str(error).splitlines()[-1]
    if not isinstance(result, Price):
        return "memory" if isinstance(result, TooLarge) else str(result).splitlines()[-1]
    step, _ = on_devices(result)
    return "" if step.memory.fits else "memory"


def sensitivity(report: CostReport) -> Section:
    """Return d log(step time) / d log(parameter) for every method, at its number of workers."""
    values: dict[str, dict[str, float]] = {name: {} for name in report.prices}
    larger = _scaled_clusters(report.methods.cluster, SENSITIVITY_FACTOR)
    smaller = _scaled_clusters(report.methods.cluster, 1 / SENSITIVITY_FACTOR)
    for name, result in report.prices.items():
        for parameter in larger:
            high_s = result.on(larger[parameter]).step_s
            low_s = result.on(smaller[parameter]).step_s
            # This is a central difference. The logarithm's base is the ratio of the two
            # parameter values.
            values[name][parameter] = math.log(high_s / low_s, SENSITIVITY_FACTOR**2)
    rows = {
        report.label(name): {key: f"{slope:+z.2f}" for key, slope in slopes.items()}
        for name, slopes in values.items()
    }
    return Section(
        "The percent by which the step time changes if a parameter rises by 1%:", rows, values
    )


def _scaled_clusters(cluster: ClusterSpec, factor: float) -> dict[str, ClusterSpec]:
    """Return a copy of a cluster for each hardware parameter, in which it is scaled."""
    return {
        "FLOP/s": _with_scaled_devices(cluster, factor, 1.0),
        "memory bandwidth": _with_scaled_devices(cluster, 1.0, factor),
        "link bandwidth": dataclasses.replace(
            cluster, bandwidth_factor=cluster.bandwidth_factor * factor
        ),
        "latency": dataclasses.replace(cluster, latency_factor=cluster.latency_factor * factor),
    }


def _with_scaled_devices(
    cluster: ClusterSpec, flops_factor: float, memory_factor: float
) -> ClusterSpec:
    def scaled(hardware: Hardware) -> Hardware:
        device = hardware.device
        device = dataclasses.replace(
            device,
            peaks={dtype: rate * flops_factor for dtype, rate in device.peaks.items()},
            ceilings={dtype: rate * flops_factor for dtype, rate in device.ceilings.items()},
            memory_bytes_per_s=device.memory_bytes_per_s * memory_factor,
        )
        return dataclasses.replace(hardware, device=device)

    return with_hardware(cluster, {kind: scaled(kind) for kind in hardware_kinds(cluster)})
