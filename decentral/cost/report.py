"""The table of ``decentral cost``, as text and as JSON."""

from __future__ import annotations

import dataclasses
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from decentral._internal.units import format_number
from decentral.analysis.tables import comparison_table
from decentral.cluster import Job
from decentral.cost.methods import Methods, Source, on_devices, spec_tables
from decentral.cost.pricing import Price
from decentral.cost.scaling import LAWS
from decentral.cost.trust import trust_of
from decentral.protocol.optical_balance import optical_balance
from decentral.protocol.synchronous.collectives import all_reduce_caveat
from decentral.workload.step.memory import MARGINAL
from decentral.workload.step.search import TooLarge
from decentral.workload.step.worker import worker_step

WIDTH = 110
DOES_NOT_FIT = "does not fit"
_LEGEND = (
    "A worker is a group of GPUs, and the method runs between workers. In one step, all workers "
    "together process one batch. MFU is the share of the GPUs' 16-bit peak that the model's own FLOPs "
    "use. Within a worker, dp, tp and pp are the degrees of data, tensor and pipeline parallelism. "
    "The memory includes Adam's state, unless a method has an optimizer other than plain SGD. "
    "A method that exchanges rarely may need more data; compare losses with decentral run."
)
_TOTALS = {
    "hours": "hours",
    "kwh": "kWh",
    "money": "price",
    "traffic_money": "traffic price",
    "kg_co2": "kg CO2",
}


def compare_methods(
    source: Source, *, algorithms: Sequence[str] = (), overrides: Sequence[str] = ()
) -> CostReport:
    """Estimate the tokens/s, MFU and memory of training methods on real devices, as ``decentral cost`` does.

    Unless the spec fixes them, each method gets a number of workers and a layout that fit into memory.

    Args:
        source: The name, path or contents of a spec, or the name or path of a cluster. A spec needs no
            ``[problem]``, ``[topology]`` or ``[stop]``.
        algorithms: Names of the spec's algorithms, or other kinds. The default is those of the spec, or else
            all-reduce, A2CiD2, ACCO and DiLoCo.
        overrides: Strings such as ``"cluster.model=7b"``, with the values in TOML syntax.

    Returns:
        The estimates. Print them to get the table.

    Raises:
        InvalidInput: The spec is invalid, has no model or no devices, or a method cannot run on the cluster.
    """
    methods = Methods.read(spec_tables(source, algorithms), overrides)
    return CostReport(methods, methods.prices())


def row_of(result: Price | TooLarge) -> dict[str, str]:
    """Return the cells of a method in the main table."""
    if not isinstance(result, Price):
        return {"workers x GPUs": DOES_NOT_FIT}
    step, achieved = on_devices(result)
    return {
        "workers x GPUs": f"{result.workers} x {achieved.devices / result.workers:g}",
        f"{step.unit}/s": format_number(achieved.tokens_per_s or achieved.samples_per_s, ""),
        "MFU": f"{achieved.mfu:.1%}",
        "memory per GPU": f"{achieved.memory_bytes / 1e9:.1f} of {achieved.memory_capacity_bytes / 1e9:.0f} GB",
        "batch": f"{achieved.batch * result.workers:,.0f}",
        "step time": format_number(result.step_s, "seconds"),
        "exchanges per step": "" if result.exchanges is None else f"{result.exchanges:.2g}",
    }


@dataclass(frozen=True, eq=False, repr=False)
class CostReport:
    """The estimates of :func:`compare_methods`. Print it to get the table with its notes.

    Attributes:
        methods: The spec and its cluster.
        results: The price of each method by name, or the error that says why it does not fit into memory.
    """

    methods: Methods
    results: dict[str, Price | TooLarge]

    @cached_property
    def prices(self) -> dict[str, Price]:
        """The prices of the methods that fit into memory, by name."""
        return {name: result for name, result in self.results.items() if isinstance(result, Price)}

    def parts_s(self) -> dict[str, dict[str, float]]:
        """Return the seconds of each method's step by cause, for the same batch.

        The parts add up to the step time. If a method's batch is smaller than the largest one, as for the half-steps
        of ACCO, they add up to the time that it needs for the largest batch.
        """
        batches = {name: on_devices(result)[0].batch * result.workers for name, result in self.prices.items()}
        parts_s = {}
        for name, result in self.prices.items():
            steps = max(batches.values()) / batches[name]
            parts_s[name] = {part: steps * seconds for part, seconds in _parts_s(result).items()}
        return parts_s

    def data(self) -> dict[str, Any]:
        """Return all results as plain data for JSON. Unknown values are None."""
        algorithms = {name: {"fits": False, "notes": [str(result)]} for name, result in self.results.items()}
        for name, result in self.prices.items():
            step, achieved = on_devices(result)
            estimate = step.estimate
            algorithms[name] = dataclasses.asdict(achieved) | {
                "fits": True,
                "parameters": float(estimate.model.parameters),
                "workers": result.workers,
                "step_s": result.step_s,
                "exchanges_per_step": result.exchanges,
                "gradients_per_update": result.gradients_per_update,
                "sent_bytes_per_worker_and_step": result.sent_bytes,
                "useful_share": result.useful_share,
                "mfu_by_convention": {
                    convention: float(mfu * achieved.samples_per_s / estimate.samples_per_s)
                    * result.environment.requirements.gradients_per_batch
                    * float(estimate.machine.devices * estimate.machine.peak_flops / step.peak_flops)
                    for convention, mfu in estimate.conventions().items()
                },
                "parts_s": _parts_s(result),
                "memory_parts_bytes": {part: float(size) for part, size in step.memory.parts.items()},
                "totals": self._totals(result),
                "notes": list(self._notes_on(name)),
            }
        return {
            "name": self.methods.spec.name,
            "notes": list(self._general_notes()),
            "algorithms": algorithms,
        }

    def table(self) -> str:
        """Return the assumptions and the table of tokens/s, MFU and memory."""
        rows = {name: row_of(result) for name, result in self.results.items()}
        return f"{self._title()}\n\n{comparison_table(rows, first='method')}"

    def __repr__(self) -> str:
        sections = [self.table()]
        if self.prices:
            sections.append(textwrap.fill(_LEGEND, WIDTH) + "\n")
            rows = {name: self._totals_row(result) for name, result in self.prices.items()}
            sections.append(comparison_table(rows, first="method"))
        notes = [*self._grouped_notes(), *self._general_notes()]
        sections += [textwrap.fill(f"- {note}", WIDTH, subsequent_indent="  ") for note in notes]
        return "\n".join(sections)

    def _grouped_notes(self) -> Iterator[str]:
        """Yield each distinct note once, after the names of its methods unless it concerns all."""
        names_by_note: dict[str, list[str]] = {}
        for name in self.results:
            for note in self._notes_on(name):
                names_by_note.setdefault(note, []).append(name)
        for note, names in names_by_note.items():
            if len(names) == len(self.results):
                yield note
            else:
                yield f"{', '.join(names)}: {note}"

    def _title(self) -> str:
        """Describe the model and the devices, or only name the cluster if no method fits into memory."""
        cluster_name = self.methods.cluster.name
        if not self.prices:
            return cluster_name
        # All methods have the same model and devices, so any price describes them.
        first_price = next(iter(self.prices.values()))
        step, _ = on_devices(first_price)
        devices = Counter[str]()
        for worker in first_price.environment.cluster_or_default.hardware:
            devices[worker.device.name] += worker.devices
        hardware = " and ".join(f"{count:,} x {name}" for name, count in devices.items())
        unit = f"sequences of {step.sequence:,.0f} tokens" if step.sequence else "samples"
        parameters = format_number(float(step.estimate.model.parameters))
        return f"A model of {parameters} parameters on {hardware} ({cluster_name}). The batch counts {unit}."

    def _totals(self, result: Price) -> dict[str, float | None]:
        """Return the time, energy and price of ``cluster.tokens`` tokens or samples, or of a billion."""
        step, achieved = on_devices(result)
        steps = (self.methods.cluster.job.tokens or 1e9) / (step.tokens * result.workers)
        seconds = steps * result.step_s
        traffic_money = None if result.traffic_money is None else steps * result.traffic_money
        return achieved.totals(seconds) | {"hours": seconds / 3600, "traffic_money": traffic_money}

    def _totals_row(self, result: Price) -> dict[str, str]:
        step, achieved = on_devices(result)
        totals = self._totals(result)
        headings = _TOTALS | {"hours": f"hours for {format_number(totals['tokens'] or 0)} {step.unit}"}
        row = {"layout within a worker": achieved.layout}
        for key, heading in headings.items():
            total = totals[key]
            if total is not None:
                row[heading] = format_number(total)
        return row

    def _notes_on(self, name: str) -> Iterator[str]:
        """Yield the caveats about one method and the accuracy of its estimate."""
        result = self.results[name]
        if not isinstance(result, Price):
            yield result.advice
            return
        step, _ = on_devices(result)
        yield from (*step.warnings, *result.notes)
        safe_memory_share = MARGINAL[0]
        if step.memory.total_bytes > safe_memory_share * step.memory.available_bytes:
            yield "The spare memory is smaller than the error of the estimate, so a real job may run out of memory."
        spans_nodes = result.environment.cluster_or_default.nodes > result.workers
        ignored_keys = self.methods.keys_between_workers
        if spans_nodes and ignored_keys:
            yield f"Messages between the nodes of one worker ignore {', '.join(ignored_keys)}."
        if result.misses_exchanges:
            yield (
                f"Workers achieve {result.exchanges:.2g} of the {result.requested_exchanges:.2g} exchanges per "
                "step that the method asks for, and keep computing meanwhile."
            )
        if result.gradients_per_update > 1.05:
            yield f"One update of the model combines the batches of {result.gradients_per_update:.3g} steps."
        if step.stages > 1:
            yield f"The workers are the {step.stages} stages of a pipeline, which passes on batches of {step.batch:g}."
        if step.estimate.method.is_reversible:
            yield "The model is assumed to be reversible."
        if result.useful_share < 0.999:
            yield f"Faults and failures cost {1 - result.useful_share:.1%} of the throughput."
        if step.uses_opus:
            yield _optical_note(result)
        yield from self._accuracy_notes(name, result)

    def _accuracy_notes(self, name: str, result: Price) -> Iterator[str]:
        """Yield how well published measurements support the estimate of one method."""
        communication_patterns = result.environment.requirements.patterns
        # An algorithm lists its patterns with the preferred one first. These three run as an all-reduce.
        prefers_all_reduce = communication_patterns and communication_patterns[0] in (
            "gradient",
            "batches",
            "average",
        )
        if prefers_all_reduce:
            cluster = self.methods.cluster.cluster(self.methods.workers)
            caveat = all_reduce_caveat(cluster.links, len(cluster.hardware))
            if caveat:
                yield caveat
        # Measurements are looked up by the kind of algorithm, and all methods with a server count as one
        # kind.
        if result.environment.has_server:
            kind = "server"
        else:
            spec = self.methods.spec
            kind = spec.algorithm[spec.algorithm_names().index(name)].kind
        step, _ = on_devices(result)
        communication_share = _parts_s(result)["between workers"] / result.step_s
        for trust in trust_of(kind, step.estimate, communication_share):
            yield str(trust)

    def _general_notes(self) -> Iterator[str]:
        """Yield the notes that concern all methods: sources, assumptions and the predicted loss."""
        cluster = self.methods.cluster
        job = cluster.job
        yield from job.notes
        if "links" in cluster.sources:
            yield f"cluster {cluster.name}: {cluster.sources['links']}"
        if job.model is not None and not (job.batch or job.global_batch):
            yield "The batch size is assumed. Change it with --set cluster.global_batch=N."
        if job.model is not None and job.model.tokens_per_sample and job.tokens:
            active = job.model.active_parameters
            losses = ", ".join(f"{name} {law.loss(active, job.tokens):.3f}" for name, law in LAWS.items())
            yield f"Loss from scaling laws, in nats per token (not checked against the paper): {losses}."


def _parts_s(result: Price) -> dict[str, float]:
    """Return the seconds of a method's step by cause."""
    step, _ = on_devices(result)
    # All stages of a pipeline keep the pace of the largest one.
    share = step.estimate.method.stage_flops_share
    parts = {part: float(seconds) / share for part, seconds in step.estimate.parts.items()}
    parts["bubble"] = parts.get("bubble", 0.0) + step.step_s * (step.stages - 1 / share)
    parts["stragglers"] = parts.get("stragglers", 0.0) + result.compute_s - step.step_s * step.stages
    undisturbed_s = min(result.fault_free_step_s, result.step_s)
    parts["optical" if step.uses_opus else "between workers"] = undisturbed_s - result.compute_s
    parts["failures"] = result.step_s - undisturbed_s
    return parts


def _optical_note(result: Price) -> str:
    """Name the bottleneck of a method with OPUs, and what it needs to match backpropagation on the same GPUs."""
    step, _ = on_devices(result)
    cluster = result.environment.cluster_or_default
    method = dataclasses.replace(step.estimate.method, gradient_share=1.0)
    backpropagation = worker_step(cluster, cluster.workload or Job(), step.estimate.model, step.batch, method)
    balance = optical_balance(result.environment, backpropagation.step_s)
    assert balance is not None
    return f"{balance.description} The OPU is modeled, not measured."
