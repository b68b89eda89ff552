"""The reports of ``decentral cost``, as text or as JSON."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from decentral.cost.algorithms import JOB_KINDS, Strategy
from decentral.cost.estimation import Estimate, estimate, feedback_task, sensitivity
from decentral.cost.scaling import LAWS
from decentral.cost.scenario import Scenario
from decentral.cost.step.energy import money
from decentral.cost.step.mfu import flops_per_token
from decentral.cost.step.optical import verdict
from decentral.cost.step.search import LayoutCandidate, pareto, search
from decentral.cost.workload.models import Transformer
from decentral.errors import Conflict, InvalidInput

PART_LABELS = {
    "peak": "compute at peak",
    "ceiling": "matmul rate below peak",
    "shape": "matmul shapes",
    "attention": "attention",
    "memory-bound": "memory-bound kernels",
    "quantization": "quantization",
    "launches": "kernel launches",
    "recompute": "recomputation",
    "routing": "expert routing",
    "bubble": "pipeline bubble",
    "tensor parallel": "tensor parallel",
    "context parallel": "context parallel",
    "expert parallel": "expert parallel",
    "sends": "sends between stages",
    "sharding": "sharding",
    "data parallel": "data parallel",
    "optimizer": "optimizer",
    "projection": "projection of the error",
    "between workers": "between workers",
    "stragglers": "stragglers",
    "data": "data loading",
    "failures": "failures",
}
"""The printed label of each part of a step, in the order of the time breakdown."""
SYNCHRONOUS = ("ddp", "fsdp")
"""The kinds of algorithm that compute the same updates as synchronous SGD, however long their messages take."""
DEGREES = ("tp", "pp", "virtual", "dp", "ep", "cp", "micro_batch")
SHOWN = 15
"""The largest number of layouts that the text report of a search lists. The JSON report has all of them."""


@dataclass(frozen=True)
class CostReport:
    """The results of ``decentral cost`` for one scenario (a model, a cluster and a list of algorithms).

    Besides an estimate for each algorithm, the report holds the results of two searches over parallel layouts, which are the ways
    to split the model over the devices. The first search always runs, and the second runs only on request. Both consider only
    valid layouts that fit into memory.

    Attributes:
        scenario: The scenario that was evaluated.
        estimates: The estimate of each algorithm.
        best: The result of the first search: the layout with the highest model FLOPs utilization under synchronous training. It
            is None if no layout fits.
        tried: The number of layouts that the first search considered.
        found: The result of the second search: the layouts that are Pareto-optimal in throughput, memory and cost for the
            scenario's first algorithm, fastest first. It is None if this search was not requested.
        legal: The number of layouts that the second search considered.
        sensitivity: The values of d log(step time) / d log(parameter) by algorithm and hardware parameter, or None if they were
            not requested.
    """

    scenario: Scenario
    estimates: list[Estimate]
    best: LayoutCandidate | None
    tried: int
    found: list[LayoutCandidate] | None = None
    legal: int = 0
    sensitivity: dict[str, dict[str, float]] | None = None


def evaluate_scenario(scenario: Scenario, *, searched: bool = False, sensitive: bool = False) -> CostReport:
    """Estimate the cost of every algorithm of a cost scenario, and find the parallel layout that uses the devices best.

    The best layout is the one with the highest model FLOPs utilization under synchronous training.

    Args:
        scenario: The scenario, for example from :func:`load_scenario`.
        searched: Whether to also find the parallel layouts on the Pareto front of throughput, memory and cost. This search uses
            the scenario's first algorithm.
        sensitive: Whether to also compute the sensitivity of the step time to each hardware parameter.

    Raises:
        InvalidInput: A step time is not finite, for example because failures are more frequent than restarts.
    """
    done = scenario.estimates()
    seconds = [_number(one.step_s) for one in done]
    if not all(0 < one < np.inf for one in seconds):
        message = f"The estimated step times, {seconds} s, are not all positive and finite, so no report can be made."
        if scenario.conditions.device_mtbf_s:
            message += " Failures occur faster than the job can restart or save a checkpoint. Increase failures.device_mtbf_s."
        raise Conflict("scenario", message, got=seconds)
    best, tried = _best_layout(scenario, done)
    legal, found = _searched(scenario) if searched else (0, None)
    effects = {one.algorithm.label: _sensitivity(one) for one in done} if sensitive else None
    return CostReport(scenario, done, best, tried, found, legal, effects)


def _best_layout(scenario: Scenario, done: Sequence[Estimate]) -> tuple[LayoutCandidate | None, int]:
    """Search for the parallel layout with the highest model FLOPs utilization under synchronous training.

    Returns:
        A pair: the best layout (None if no layout fits into memory), and the number of valid layouts that fit.
    """
    if scenario.synchronous is not None:
        legal, front = _searched(
            replace(scenario, algorithms=(scenario.synchronous,), devices=()), fastest_only=True
        )
        return max(front, key=lambda one: one.mfu, default=None), legal
    islands = {None} | {one.layout.workers for one in done if one.algorithm.kind in SYNCHRONOUS}
    tried = [
        candidate
        for workers in islands
        for candidate in search(
            scenario.model, replace(scenario.layouts[0], workers=workers), scenario.cluster, Strategy("ddp"), scenario.conditions
        )
    ]  # fmt: skip
    return max(tried, key=lambda one: one.mfu, default=None), len(tried)


def _searched(scenario: Scenario, *, fastest_only: bool = False) -> tuple[int, list[LayoutCandidate]]:
    """Search the parallel layouts for the first algorithm of a cost scenario.

    Returns:
        A pair: the number of valid layouts that fit into memory, and the layouts on the Pareto front of throughput, memory and
        cost.
    """
    model, layout, cluster = scenario.model, scenario.layouts[0], scenario.cluster
    algorithm, conditions = scenario.algorithms[0], scenario.conditions
    if type(algorithm) is Strategy:
        found = search(model, layout, cluster, algorithm, conditions, devices=scenario.devices)
        return len(found), pareto(found)
    # With the number of workers fixed, a faster worker never makes a slower run. It is therefore enough to rank the layouts
    # without communication between workers, and to simulate the best ones for each number of devices.
    layout = replace(layout, workers=int(layout.n_workers))
    silent = Strategy(message_bits=0, extra=algorithm.extra_memory(layout))
    found = search(
        model, layout, cluster, silent, replace(conditions, device_mtbf_s=None), devices=scenario.devices
    )
    priced = []
    for devices in sorted({one.devices for one in found}):
        for one in pareto(other for other in found if other.devices == devices)[
            : 1 if fastest_only else None
        ]:
            result = estimate(model, one.layout, replace(cluster, devices=devices), algorithm, conditions)
            rate = _number(result.tokens_per_s)
            priced.append(
                one._replace(tokens_per_s=rate, device_s=1e6 * devices / rate, mfu=_number(result.mfu))
            )
    return len(found), pareto(priced)


def _sensitivity(one: Estimate) -> dict[str, float]:
    """Return how strongly the step time of the cost estimate ``one`` depends on each hardware parameter.

    The result maps each parameter's name to d log(step time) / d log(parameter). For example, -1 means that doubling the
    parameter halves the step time.
    """
    if type(one.algorithm) is Strategy:
        return sensitivity(one)
    # The communication is simulated. To limit the noise, use large finite differences and turn off random device failures.
    return sensitivity(replace(one, conditions=replace(one.conditions, device_mtbf_s=None)), change=0.1)


def data(done: CostReport) -> dict[str, Any]:
    """Return a cost report as a dictionary that can be written as JSON. The names of the keys include their units."""
    scenario, cluster = done.scenario, done.scenario.cluster
    found: dict[str, Any] = {
        "name": scenario.name,
        "cluster": {
            "device": cluster.device.name, "devices": cluster.devices, "node_size": cluster.node_size,
            "peak_flops_per_s": cluster.peak_flops,
            "node_bytes_per_s": _number(cluster.node_bytes_per_s) if np.isfinite(cluster.node_bytes_per_s) else None,
        },
        "model": {"parameters": _number(scenario.model.parameters),
            "active_parameters": _number(scenario.model.active_parameters)},
        "mfu_convention": scenario.convention,
        "best_attainable": None if done.best is None else _candidate(scenario, done.best),
        "notes": list(scenario.notes),
        "algorithms": {one.algorithm.label: _numbers(scenario, one) for one in done.estimates},
    }  # fmt: skip
    if done.found is not None:
        found["search"] = {
            "legal": done.legal,
            "pareto": [_candidate(scenario, one) for one in done.found],
        }
    return found if done.sensitivity is None else found | {"sensitivity": done.sensitivity}


def _numbers(scenario: Scenario, one: Estimate) -> dict[str, Any]:
    """Convert one algorithm's cost estimate into a dictionary for the JSON report.

    Values that are unknown or do not apply are None.
    """
    powered, trusted, n = one.power_known, scenario.trust(one), _number(one.layout.n_workers)
    run, traffic = None, _number(one.exchange.traffic_money)
    if one.conditions.tokens is not None:
        run = {
            "steps": _number(one.steps), "hours": _number(one.run_s) / 3600, "kwh": _number(one.run_kwh) if powered else None,
            "price": _number(one.run_money), "co2_kg": _number(one.run_co2_kg) if powered else None,
            "traffic_price": None if traffic is None else traffic * _number(one.steps),
        }  # fmt: skip
    interval = None
    if len(trusted) == 1 and trusted[0].low is not None and trusted[0].high is not None:
        # An interval is given only if the accuracy of the worker's own step is all that matters.
        interval = [_number(one.step_s) / trusted[0].high, _number(one.step_s) / trusted[0].low]
    return {
        "step_s": _number(one.step_s),
        "step_s_interval": interval,
        "samples_per_s": _number(one.samples_per_s),
        "tokens_per_s": _number(one.tokens_per_s) if isinstance(scenario.model, Transformer) else None,
        "mfu": _mfu(scenario, one),
        "hfu": _number(one.hfu),
        "mfu_by_convention": _each(one.conventions()),
        "batch_over_asked": _number(one.exchange.batch),
        "workers": n,
        "devices_per_worker": _number(one.layout.devices) / n,
        "message_bits": _number(one.algorithm.message_bits),
        "staleness": JOB_KINDS.get(one.algorithm.kind),
        "useful_share": 1 - _number(one.parts["failures"] / one.step_s),
        "parts_s": _each(one.parts),
        "memory_bytes": _each(one.memory.parts),
        "memory_fits": bool(one.memory.fits),
        "memory_verdict": one.memory.verdict,
        "sent_bytes_per_device_and_step": _each(one.sent_bytes),
        "link_bytes_per_step": _each(one.link_bytes),
        "power_w_per_device": _number(one.watts) if powered else None,
        "energy_j_per_step": _number(one.energy_j) if powered else None,
        "price_per_step": _number(
            money(one.step_s, one.cluster.devices, one.conditions.price_per_device_hour)
        ),
        "traffic_price_per_step": traffic,
        "run": run,
        "trust": list(map(str, trusted)),
        "notes": _notes(one),
    }


def _notes(one: Estimate) -> list[str]:
    """Return the caveats that a cost report prints about one algorithm's estimated step time, as a list of sentences."""
    batch, notes = _number(one.exchange.batch), list(one.exchange.notes)
    if batch > 1.05:
        notes.append(
            f"Workers compute while they wait, so an update has {batch:.3g} times the batch and takes "
            f"{_seconds(batch * _number(one.step_s))}. The step time is that of the requested batch."
        )
    return notes


def _mfu(scenario: Scenario, one: Estimate | LayoutCandidate) -> float:
    """Return the model FLOPs utilization (MFU) to print in a cost report, counting FLOPs in the way that the user chose.

    ``one`` is a cost estimate or a result of the search for parallel layouts. Papers count the FLOPs of a transformer in
    different ways, so ``one.mfu`` is converted to the formula that ``scenario.convention`` names. For other models, it is
    returned as it is.
    """
    if not isinstance(scenario.model, Transformer):
        return _number(one.mfu)
    again = one.layout.recompute == "full"
    counted = flops_per_token(scenario.model, scenario.convention, embedding=False, recomputed=again)
    return _number(one.mfu * counted / (3 * scenario.model.forward_flops))


def _candidate(scenario: Scenario, one: LayoutCandidate) -> dict[str, Any]:
    names = (*DEGREES, "schedule", "sharding", "recompute", "sequence_parallel")
    values = {name: getattr(one.layout, name) for name in names}
    return {
        "devices": one.devices, "tokens_per_s": one.tokens_per_s, "mfu": _mfu(scenario, one), "memory_bytes": one.memory_bytes,
        "device_s_per_million_tokens": one.device_s,
        "layout": {name: value if isinstance(value, str | bool) else int(value) for name, value in values.items()},
    }  # fmt: skip


def _number(value: Any) -> Any:
    """Convert a scalar to a Python float, and pass None through."""
    return None if value is None else float(np.asarray(value))


def _each(values: Mapping[str, Any]) -> dict[str, float]:
    return {name: _number(value) for name, value in values.items()}


# -- as text ----------------------------------------------------------------------------------------------------------------


def counted(scenario: Scenario) -> str:
    """Return the unit of a scenario's throughput: "tokens" or "samples"."""
    return "tokens" if isinstance(scenario.model, Transformer) else "samples"


def text(done: CostReport) -> str:
    """Return the main cost report as text that fits on one terminal screen."""
    scenario, numbers = done.scenario, data(done)
    algorithms, known = numbers["algorithms"], {}
    for name, one in algorithms.items():
        for accuracy in one["trust"]:
            known.setdefault(accuracy, []).append(name)
    lines = [
        *_head(done, numbers),
        *_table(algorithms, _rows(scenario, algorithms)),
        "",
        _best(numbers["best_attainable"], done.tried),
        *_too_large(algorithms),
        "",
        "Accuracy and notes:",
        *(f"  {', '.join(names)}: {accuracy}" for accuracy, names in known.items()),
    ]
    if any(one.algorithm.kind not in SYNCHRONOUS for one in done.estimates):
        lines.append(
            "  Methods that rarely communicate have a high MFU even if they converge slowly. Use decentral run to compare losses."
        )
    lines += [f"  {name}: {note}" for name, one in algorithms.items() for note in one["notes"]]
    lines += [f"  {note}" for note in scenario.notes]
    lines += [f"\n{paragraph}" for paragraph in (*_optical(done), *_other_counts(scenario, algorithms))]
    lines += [
        "",
        "More reports: --why, --search, --against KEY=VALUE, --most KEY, --sensitivity (decentral cost --help)",
    ]
    return "\n".join(lines) + "\n"


def why(done: CostReport) -> str:
    """Return the output of ``decentral cost --why``: the step time broken down by cause, and the best attainable utilization."""
    numbers = data(done)
    algorithms = numbers["algorithms"]
    name, first = next(iter(algorithms.items()))
    lost = {part: seconds / first["step_s"] for part, seconds in first["parts_s"].items() if part != "peak"}
    most = sorted(lost.items(), key=lambda item: -item[1])[:4]
    losses = ", ".join(f"{PART_LABELS[part]} {_percent(share)}" for part, share in most)
    lines = [
        *_head(done, numbers),
        f"{name} has an MFU of {_percent(first['mfu'])}. The largest overheads, as shares of the step, are: {losses}.",
        "",
        "Time of each part, its share of the step, and the MFU that remains after it:",
        *_table(algorithms, _waterfall(algorithms)),
        "",
        _best(numbers["best_attainable"], done.tried),
        *_too_large(algorithms),
    ]
    return "\n".join(lines) + "\n"


def layouts(done: CostReport) -> str:
    """Return the output of ``decentral cost --search``: the layouts on the Pareto front of throughput, memory and cost."""
    numbers = data(done)
    return "\n".join([*_head(done, numbers), *_search(numbers["search"], counted(done.scenario))]) + "\n"


def sensitivities(done: CostReport) -> str:
    """Return the output of ``decentral cost --sensitivity``: a table of how the step time depends on each hardware parameter."""
    numbers, found = data(done), done.sensitivity or {}
    hardware = dict.fromkeys(name for one in found.values() for name in one)
    cells = {name: [f"{one.get(name, 0.0):+.3f}" for one in found.values()] for name in hardware}
    title = "Sensitivity d log(step time) / d log(parameter). A value of -0.5 means that doubling the parameter saves 29 %."
    return "\n".join([*_head(done, numbers), title, *_table(numbers["algorithms"], cells)]) + "\n"


def against(done: CostReport, changed: CostReport, change: str) -> str:
    """Return the output of ``decentral cost --against``, which compares a cost scenario with a modified copy of it.

    Args:
        done: The report of the original scenario.
        changed: The report of the modified scenario.
        change: The description of the modification, which becomes the header of its column.

    Raises:
        InvalidInput: The two scenarios have different numbers of algorithms.
    """
    before, after = (data(one)["algorithms"] for one in (done, changed))
    if len(before) != len(after):
        raise InvalidInput(
            "--against",
            change,
            "a change that keeps the number of algorithms",
            "The scenarios are compared algorithm by algorithm.",
        )
    rows = {}
    for (name, one), (other, two) in zip(before.items(), after.items(), strict=True):
        ratio = two["step_s"] / one["step_s"]
        sides = [
            f"{_seconds(side['step_s'])}, MFU {_percent(side['mfu'])}, {sum(side['memory_bytes'].values()) / 1e9:.1f} GB"
            + ("" if side["memory_fits"] else ": does not fit")
            for side in (one, two)
        ]
        rows[name if name == other else f"{name}, {other}"] = [*sides, f"{1 / ratio:.2f} times as fast"]
    return "\n".join([*_head(done, data(done)), *_table(("original", change, "speedup"), rows)]) + "\n"


def most(load: Callable[..., Scenario], key: str) -> str:
    """Return the output of ``decentral cost --most``, which finds how large a setting can be before memory runs out.

    The value is doubled until the model no longer fits, or halved until it fits. The answer is thus accurate to a factor of two.

    Args:
        load: A function that returns the scenario with any number of ``"key=value"`` overrides.
        key: The dotted key of an integer setting, such as ``model.moe.experts``.

    Raises:
        InvalidInput: The key is not an integer setting of the model or the layout, or no value fits.
    """
    scenario = load()
    table, *names = key.split(".")
    value: Any = {"model": scenario.model, "parallelism": scenario.layouts[0]}.get(table)
    for name in names:
        value = getattr(value, name, None)
    if not isinstance(value, int | float) or isinstance(value, bool) or value < 1 or value % 1:
        allowed = "the key of an integer setting, e.g. model.moe.experts"
        advice = (
            "--most finds the largest value of a setting that fits into memory. "
            "The setting must belong to the scenario's [model] or [parallelism] table."
        )
        raise InvalidInput("--most", key, allowed, advice)
    value, lines, limit = int(value), [], ""

    def fits(value: int) -> bool:
        nonlocal limit
        try:
            scenario = load(f"{key}={value}")
        except InvalidInput as error:
            limit = str(error).splitlines()[-1].strip()
            lines.append(f"{key} = {value:,}: invalid")
            return False
        one = scenario.estimates()[0]
        lines.append(
            f"{key} = {value:,}: {_number(scenario.model.parameters) / 1e9:.3g} B parameters, step "
            f"{_seconds(_number(one.step_s))}, "
            f"memory {one.memory.verdict}"
        )
        limit = limit if one.memory.fits else "memory"
        return bool(one.memory.fits)

    if fits(value):
        while value < 2**40 and fits(2 * value):
            value *= 2
    else:
        value //= 2
        while value and not fits(value):
            value //= 2
        if not value:
            message = (
                f"No value of {key} is valid and fits into memory. Reduce another setting, such as the micro-batch or the "
                f"model's size. Last attempt: {lines[-1]}."
            )
            raise Conflict("--most", message, got=key)
    return (
        "\n".join(
            [*lines, "", f"Largest value, within a factor of two: {key} = {value:,}. Limited by: {limit}"]
        )
        + "\n"
    )


def _head(done: CostReport, numbers: Mapping[str, Any]) -> list[str]:
    """Return the header lines of a report, which describe the model, the machine and the layout."""
    scenario, lay = done.scenario, done.scenario.layouts[0]
    total, active = numbers["model"].values()
    size = f"{total / 1e9:.3g} B parameters" if total >= 1e8 else f"{total:,.0f} parameters"
    size += f", {active / 1e9:.3g} B active" if active < 0.99 * total else ""
    device, devices, node_size, _, rate = numbers["cluster"].values()
    network = (
        ""
        if rate is None or scenario.synchronous is not None
        else f", {_amount(rate * 8 / 1e9)} Gb/s achieved per node"
    )
    name = f" ({scenario.cluster.name})" if scenario.cluster.name else ""
    degrees = ", ".join(f"{key} {_number(getattr(lay, key)):g}" for key in ("tp", "pp", "cp", "dp", "ep"))
    experts = f", etp {_number(lay.etp):g}, dispatcher {lay.dispatcher}" if active < 0.99 * total else ""
    return [
        f"{scenario.name}: {size}",
        f"{devices} {device}, {node_size} per node{network}{name}",
        f"{degrees}{experts}; batch {_number(lay.global_batch):g} in micro-batches of {_number(lay.micro_batch):g}; "
        f"{lay.precision}, sharding {lay.sharding}, recompute {lay.recompute}, schedule {lay.schedule}",
        "",
    ]


def _too_large(algorithms: Mapping[str, dict[str, Any]]) -> list[str]:
    """Return a line for each algorithm whose estimated memory exceeds the device's capacity."""
    return [
        f"{name}: memory {one['memory_verdict']}"
        for name, one in algorithms.items()
        if not one["memory_fits"]
    ]


def _rows(scenario: Scenario, algorithms: Mapping[str, dict[str, Any]]) -> dict[str, list[str]]:
    """Return the main table of a cost report, as a dictionary from each row's label to its cells (one per algorithm).

    Rows whose values are all unknown or trivial are omitted.
    """
    node = _number(scenario.cluster.node_size)

    def worker(one: Mapping[str, Any]) -> str:
        size = one["devices_per_worker"]
        what = (
            f"{size:g} GPU"
            if size < node or size == 1
            else "1 node"
            if size == node
            else f"{size / node:g} nodes"
        )
        return f"{one['workers']:g} x {what}"

    def run(key: str, shown: Callable[[float], str]) -> Callable[[Any], str | None]:
        return lambda one: shown(one["run"][key]) if one["run"] and one["run"][key] is not None else None

    sent = "sent_bytes_per_device_and_step"
    shown: dict[str, Callable[[Any], str | None]] = {
        "workers": worker,
        "uncompressed values": lambda one: f"{one['message_bits']:g} bits",
        "step time": lambda one: _seconds(one["step_s"]),
        "  80 % prediction interval": lambda one: " - ".join(map(_seconds, one["step_s_interval"] or ())) or "not known",
        f"{counted(scenario)}/s": lambda one: _amount(one["tokens_per_s"] or one["samples_per_s"]),
        f"MFU ({scenario.convention})" if isinstance(scenario.model, Transformer) else "MFU": lambda one: _percent(one["mfu"]),
        "actual / requested batch": lambda one: f"{one['batch_over_asked']:.2f}",
        "memory per device": lambda one: f"{sum(one['memory_bytes'].values()) / 1e9:.1f} GB",
        "sent per device and step": lambda one: _bytes(sum(one[sent].values())),
        "  between workers": lambda one: _bytes(one[sent]["between workers"]),
        "useful time under failures": lambda one: _percent(one["useful_share"]),
        "staleness": lambda one: one["staleness"],
        "energy per step": lambda one: one["energy_j_per_step"] and f"{one['energy_j_per_step'] / 3.6e6:.3g} kWh",
        "device price per step": lambda one: None if one["price_per_step"] is None else f"{one['price_per_step']:.3g}",
        "traffic price per step": lambda one: None if one["traffic_price_per_step"] is None
        else f"{one['traffic_price_per_step']:.3g}",
        "energy of the run": run("kwh", lambda kwh: f"{kwh / 1e3:,.4g} MWh"),
        "duration of the run": run("hours", lambda hours: _seconds(3600 * hours)),
        "device price of the run": run("price", _amount),
        "traffic price of the run": run("traffic_price", _amount),
        "CO2 of the run": run("co2_kg", lambda kg: f"{kg / 1e3:,.3g} t"),
    }  # fmt: skip
    if all(f"{one['batch_over_asked']:.2f}" == "1.00" for one in algorithms.values()):
        del shown["actual / requested batch"]
    if all(one["useful_share"] == 1 for one in algorithms.values()):
        del shown["useful time under failures"]
    if all(one["staleness"] in ("0", None) for one in algorithms.values()):
        del shown["staleness"]
    rows = {name: [cell(one) for one in algorithms.values()] for name, cell in shown.items()}
    return {name: [cell or "not known" for cell in cells] for name, cells in rows.items() if any(cells)}


def _waterfall(algorithms: Mapping[str, dict[str, Any]]) -> dict[str, list[str]]:
    rows: dict[str, list[str]] = {label: [] for label in PART_LABELS.values()}
    for one in algorithms.values():
        reached_s = 0.0
        for part, label in PART_LABELS.items():
            seconds = one["parts_s"].get(part, 0.0)
            reached_s += seconds
            share, left = seconds / one["step_s"], one["mfu"] * one["step_s"] / reached_s
            cell = f"{_seconds(seconds):>9} {100 * share:5.1f} %  {_percent(left):>7}"
            rows[label].append(cell if share >= 5e-4 else "")
    return {label: cells for label, cells in rows.items() if any(cells)}


def _best(best: Mapping[str, Any] | None, tried: int) -> str:
    """Return the report's sentence on the highest attainable model FLOPs utilization and the parallel layout that reaches it."""
    if best is None:
        return "Best attainable MFU: no valid synchronous layout of this batch fits into memory."
    lay = best["layout"]
    extra = f", {lay['virtual']} virtual stages" if lay["virtual"] > 1 else ""
    return (
        f"Best attainable MFU of this cluster, model and batch (synchronous, best of {tried:,} valid layouts that fit): "
        f"{_percent(best['mfu'])} with tp {lay['tp']}, pp {lay['pp']}{extra}, dp {lay['dp']}, ep {lay['ep']}, cp {lay['cp']}, "
        f"micro-batch {lay['micro_batch']}, sharding {lay['sharding']}, recompute {lay['recompute']}."
    )


def _optical(done: CostReport) -> list[str]:
    """Return a paragraph for each algorithm that uses an optical processing unit (OPU), comparing the OPU with a GPU.

    An OPU's cost depends on its hardware generation, the batch size, the measurement mode and the number format, so the paragraph
    always states these.
    """
    lines = []
    for one in done.estimates:
        if one.algorithm.kind == "dfa" and one.algorithm.projector == "optical":
            task, hardware = feedback_task(one)
            try:
                comparison = verdict(task, hardware)
            except InvalidInput as error:  # The comparison needs the GPU's power, which may not be known.
                comparison = f"{hardware.unit.name}, {task.describe(hardware.unit)}. No comparison: {error}"
            lines.append(f"{one.algorithm.label} (the optical unit is modeled, not measured):\n{comparison}")
    return lines


def _other_counts(scenario: Scenario, algorithms: Mapping[str, dict[str, Any]]) -> list[str]:
    """Return the lines of a cost report that give the predicted loss and alternative values of the model FLOPs utilization (MFU).

    The loss comes from scaling laws, and is omitted if the number of training tokens is unknown. The MFU is that of the first
    algorithm, under several formulas for counting FLOPs. The list is empty if the model is not a transformer.
    """
    if not isinstance(scenario.model, Transformer):
        return []
    lines, tokens, active = [], scenario.conditions.tokens, _number(scenario.model.active_parameters)
    if tokens is not None:
        laws = ", ".join(f"{name} {float(law.loss(active, tokens)):.3f}" for name, law in LAWS.items())
        lines.append(
            f"Loss from scaling laws for {active:.3g} parameters and {tokens:.3g} tokens, in nats per token (independent of the "
            f"algorithm; constants not checked against the paper): {laws}"
        )
    first, one = next(iter(algorithms.items()))
    named = ", ".join(f"{name} {_percent(value)}" for name, value in one["mfu_by_convention"].items())
    return [
        *lines,
        f"MFU of {first} in other conventions (16-bit peak, input embedding not counted): {named}",
    ]


def _search(found: Mapping[str, Any], counts: str) -> list[str]:
    """Format the result of a layout search as lines of text, with one table row for each layout on the Pareto front."""
    best = found["pareto"]
    if not best:
        return ["No valid layout of this batch fits into memory."]
    heads = ("devices", f"{counts}/s", "MFU", "memory", f"device-hours/M {counts}", "tp", "pp", "virtual", "dp", "ep", "cp",
             "micro-batch", "sharding", "recompute")  # fmt: skip
    rows: list[Sequence[str]] = [heads]
    for one in best[:SHOWN]:
        lay = one["layout"]
        rows.append(
            (f"{one['devices']}", f"{one['tokens_per_s']:,.0f}", _percent(one["mfu"]), f"{one['memory_bytes'] / 1e9:.1f} GB",
             f"{one['device_s_per_million_tokens'] / 3600:.3f}", *(str(lay[name]) for name in DEGREES), lay["sharding"],
             lay["recompute"])
        )  # fmt: skip
    title = f"{found['legal']} valid layouts fit into memory. The Pareto front of throughput, memory and cost has {len(best)}."
    more = [f"... and {len(best) - SHOWN} more"] if len(best) > SHOWN else []
    return [title, *_aligned(rows), *more]


def _table(heads: Sequence[str] | Mapping[str, Any], rows: Mapping[str, Sequence[str]]) -> list[str]:
    return _aligned([("", *heads), *((name, *cells) for name, cells in rows.items())])


def _aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a text table whose first column is left-aligned and whose other columns are right-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [
        "  ".join(
            [f"{first:<{widths[0]}}", *(f"{cell:>{width}}" for cell, width in zip(rest, widths[1:], strict=True))]
        ).rstrip()
        for first, *rest in rows
    ]  # fmt: skip


def _amount(value: float) -> str:
    """Format a number with three significant digits if it is below 100, and as a rounded integer otherwise."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %"


def _seconds(seconds: float) -> str:
    for unit, least, size in (
        ("days", 86400 * 3, 86400),
        ("h", 3600 * 2, 3600),
        ("min", 600, 60),
        ("s", 1, 1),
        ("ms", 1e-3, 1e-3),
    ):
        if seconds >= least:
            return f"{seconds / size:.3g} {unit}"
    return f"{seconds / 1e-6:.3g} us" if seconds >= 1e-6 else f"{seconds:.3g} s"


def _bytes(value: float) -> str:
    for unit, size in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if value >= size:
            return f"{value / size:.3g} {unit}"
    return f"{value:.3g} B"
