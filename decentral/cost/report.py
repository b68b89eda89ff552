"""The table of ``decentral cost``, with its notes, as text, LaTeX, Markdown, CSV and JSON."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal, NamedTuple, get_args

from decentral._internal import ties
from decentral._internal.units import format_number
from decentral.algorithm.accelerated import Accelerated
from decentral.analysis.names import proper_name
from decentral.analysis.tables import comparison_table, wrapped
from decentral.cluster.job import Job
from decentral.cost.assumptions import assumption_notes
from decentral.cost.methods import (
    MethodPrice,
    Methods,
    Source,
    on_devices,
    spec_tables,
    tokens_per_s,
)
from decentral.cost.mixing_time import sent_share
from decentral.cost.pricing import LONGEST_MIXING_STEPS, Price
from decentral.cost.site_groups import BEST_SITES, joined
from decentral.cost.trust import EXPOSED, SIMILAR, evidence_of, tie_ratio, trusts_of
from decentral.cost.verdict import (
    batch_factor,
    busy_setting,
    deciding_defaults,
    faster_unless,
    leaders,
    outgrows_batch,
)
from decentral.errors import InvalidInput, check_choice, checks_keywords
from decentral.protocol import Overlapped
from decentral.protocol.optical_balance import optical_balance
from decentral.protocol.synchronous.collectives import all_reduce_caveat
from decentral.workload.step.search import TooLarge
from decentral.workload.step.worker import worker_step

CostFormat = Literal["text", "latex", "markdown", "csv"]
FORMATS = get_args(CostFormat)
MORE_NOTES = (
    "For the layouts, the assumptions and the sources, add --why (in Python, call table(why=True))."
)
MIXING_TIME = "mixing time"
_LEGEND = (
    "A worker is a group of GPUs, and the method runs between workers. If each worker updates its "
    "own model, the batch is that of one local step of all workers together. The mixing time is "
    "the number of updates in which averaging divides the consensus distance by e, or the period "
    "of a method that averages all workers. MFU is the share of the GPUs' 16-bit peak that the "
    "model's own FLOPs use. Within a worker, dp, tp and pp are the degrees of data, tensor and "
    "pipeline parallelism. The memory includes Adam's state wherever a method's optimizer is the "
    "default, plain SGD. A larger batch or a longer mixing time may need more tokens, which "
    "decentral plan counts where evidence exists. All values are projections. The evidence is "
    f'"{SIMILAR}" if the model was tested on published runs like this one. It is "extrapolated" if '
    "those had another device or model size, or fewer workers or sites, or if the network takes "
    "over a fifth of the time."
)
_TOTALS = {
    "hours": "hours",
    "kwh": "kWh",
    "money": "price",
    "traffic_money": "traffic price",
    "kg_co2": "kg CO2",
}


class Section(NamedTuple):
    """A table whose ``rows`` are printed below ``title``, and whose ``values`` are written as JSON.

    ``first`` is the heading of the rows' names, and ``notes`` apply only to this table.
    """

    title: str
    rows: Mapping[str, Mapping[str, str]]
    values: Mapping[str, Any]
    first: str = "method"
    notes: Sequence[str] = ()


def formatted(
    sections: Sequence[Section], notes: Sequence[str], format: CostFormat = "text"
) -> str:
    """Return tables with their titles, followed by notes. In LaTeX, the sentences are comments."""
    comment = "% " if format == "latex" else ""

    def bullets(sentences: Sequence[str]) -> str:
        return "".join(f"{wrapped(f'- {sentence}', comment)}\n" for sentence in sentences)

    blocks = []
    for section in sections:
        table = comparison_table(section.rows, format, first=section.first)
        blocks += [f"{wrapped(section.title, comment, indent='')}\n", table, bullets(section.notes)]
    return "\n".join(filter(None, [*blocks, bullets(notes)]))


def as_csv(values_by_method: Mapping[str, Mapping[str, Any]], general_notes: Sequence[str]) -> str:
    """Return each method's unrounded scalar values as CSV, with its notes in the last column."""
    rows = {}
    for name, values in values_by_method.items():
        rows[name] = {
            key: value for key, value in values.items() if not isinstance(value, dict | list)
        }
        rows[name]["notes"] = " ".join([*values["notes"], *general_notes])
    return comparison_table(rows, "csv", first="method")


@checks_keywords
def compare_methods(
    source: Source, *, algorithms: Sequence[str] = (), overrides: Sequence[str] = ()
) -> CostReport:
    """Estimate the tokens/s, MFU and memory of methods, as ``decentral cost`` does.

    Unless the spec fixes them, each method gets one worker per node, or fewer if it needs more
    memory, and the fastest layout that fits. A method that cannot run gets a row and a note with
    the reason. If all-reduce is faster at some of the sites than at all of them, the best such
    group is added as the result ``"best_sites"``, and its row is named after its sites.

    Args:
        source: The name, path or contents of a spec, a graph or its file, or the name or path of a
            cluster. A spec needs no ``[problem]``, ``[topology]`` or ``[stop]``.
        algorithms: Names of the spec's algorithms, or other kinds. The default is those of the
            spec, or else all-reduce, A2CiD2, ACCO and DiLoCo.
        overrides: Strings such as ``"cluster.model=7b"``, with the values in TOML syntax.

    Returns:
        The estimates. Print them to get the table.

    Raises:
        InvalidInput: The spec is invalid, has no model or no devices, or no method can
            run on the cluster.
    """
    methods = Methods.read(spec_tables(source, algorithms), overrides)
    return CostReport(*methods.with_baseline())


def row_of(result: Price | InvalidInput) -> dict[str, str]:
    """Return the cells of a method in the main table."""
    if not isinstance(result, Price):
        return {"workers x GPUs": "does not fit" if isinstance(result, TooLarge) else "cannot run"}
    step, achieved = on_devices(result)
    row = {
        "workers x GPUs": f"{result.workers} x {round(achieved.devices / result.workers, 1):g}",
        "graph": result.graph,
        f"{step.unit}/s": format_number(tokens_per_s(result), ""),
        MIXING_TIME: "",
        "MFU": f"{achieved.mfu:.1%}",
        "memory per GPU": (
            f"{achieved.memory_bytes / 1e9:.1f} of {achieved.memory_capacity_bytes / 1e9:.0f} GB"
        ),
        "batch": f"{result.update_batch:,.0f}",
        "update time": format_number(result.update_s, "seconds"),
    }
    if result.steps_to_agree is not None:
        row[MIXING_TIME] = format_number(float(f"{result.steps_to_agree:.2g}"), "")
    return row


@dataclass(frozen=True, eq=False, repr=False)
class CostReport:
    """The estimates of :func:`compare_methods`. Print it to get the table with its verdict.

    Attributes:
        methods: The spec and its cluster.
        results: The price of each method by name, or the error that says why it cannot run.
        measured: The methods whose tokens the user has measured, which a verdict ranks whatever
            their mixing time.
    """

    methods: Methods
    results: dict[str, MethodPrice | InvalidInput]
    measured: tuple[str, ...] = ()

    @cached_property
    def prices(self) -> dict[str, MethodPrice]:
        """The prices of the methods that can run, by name."""
        return {name: result for name, result in self.results.items() if isinstance(result, Price)}

    def label(self, name: str) -> str:
        """Return the name of a method's row in tables, such as "DiLoCo" or "All-reduce at Oslo"."""
        return self.prices[name].label if name in self.prices else proper_name(name)

    def parts_s(self) -> dict[str, dict[str, float]]:
        """Return the seconds of each method's step by cause, for the same batch.

        The parts add up to the step time. If a method's batch is smaller than the largest one, as
        for the half-steps of ACCO, they add up to the time that it needs for the largest batch.
        """
        batches = {
            name: on_devices(result)[0].batch * result.workers
            for name, result in self.prices.items()
        }
        parts_s = {}
        for name, result in self.prices.items():
            steps = max(batches.values()) / batches[name]
            parts_s[name] = {part: steps * seconds for part, seconds in _parts_s(result).items()}
        return parts_s

    def data(self) -> dict[str, Any]:
        """Return all results as plain data for JSON. Unknown values are None."""
        algorithms: dict[str, Any] = {}
        for name, error in self.results.items():
            algorithms[name] = {
                "fits": False if isinstance(error, TooLarge) else None,
                "notes": [str(error)],
            }
        for name, result in self.prices.items():
            step, achieved = on_devices(result)
            estimate = step.estimate
            algorithms[name] = dataclasses.asdict(achieved) | {
                "label": result.label,
                "fits": True,
                "parameters": float(estimate.model.parameters),
                "workers": result.workers,
                "step_s": result.step_s,
                "update_s": result.update_s,
                "batch_per_update": result.update_batch,
                "graph": result.graph,
                "collective": result.collective,
                "exchanges_per_step": result.exchanges,
                "steps_to_agree": result.steps_to_agree,
                "fewest_exchanges_per_step": result.fewest_exchanges,
                "gradients_per_update": result.gradients_per_update,
                "sent_bytes_per_worker_and_step": result.sent_bytes,
                "useful_share": result.useful_share,
                "mfu_by_convention": {
                    convention: float(mfu * achieved.samples_per_s / estimate.samples_per_s)
                    * result.environment.requirements.gradients_per_batch
                    * float(
                        estimate.machine.devices * estimate.machine.peak_flops / step.peak_flops
                    )
                    for convention, mfu in estimate.conventions().items()
                },
                "parts_s": _parts_s(result),
                "memory_parts_bytes": {
                    part: float(size) for part, size in step.memory.parts.items()
                },
                "totals": self._totals(result),
                "evidence": self.evidence(name),
                "notes": [*self._warnings_on(name), *self._remarks_on(name)],
            }
        return {
            "name": self.methods.spec.name,
            "notes": [*self.verdict(), *self.general_notes()],
            "algorithms": algorithms,
        }

    def table(
        self, format: CostFormat = "text", more: Sequence[Section] = (), *, why: bool = False
    ) -> str:
        """Return the table, the verdict, and the notes that could change a choice.

        Args:
            format: ``"text"``, ``"latex"`` (with the notes as comments), ``"markdown"`` or
                ``"csv"`` (with unrounded values, and the notes in a column).
            more: Further tables, which come before the notes.
            why: Whether to add the layouts, the energy, and all assumptions and sources.
        """
        if check_choice("format", format, FORMATS) == "csv":
            further = [
                comparison_table(section.rows, "csv", first=section.first) for section in more
            ]
            return "\n".join(
                [as_csv(self.data()["algorithms"], list(self.general_notes())), *further]
            )
        rows = {name: row_of(result) for name, result in self.results.items()}
        for name, result in self.prices.items():
            totals = self._totals(result)
            if self.methods.cluster.job.tokens or totals["money"] or totals["traffic_money"]:
                rows[name] |= self._totals_row(result, ("hours", "money", "traffic_money"))
            rows[name]["evidence"] = self.evidence(name)
        rows = {self.label(name): row for name, row in rows.items()}
        sections = [Section(self.title(), rows, {}, notes=list(self.verdict()))]
        if why and self.prices:
            details = {
                result.label: {"layout within a worker": on_devices(result)[1].layout}
                | self._totals_row(result, _TOTALS)
                for result in self.prices.values()
            }
            sections.append(Section(_LEGEND, details, {}))
        return formatted([*sections, *more], self.notes(why=why), format)

    def __repr__(self) -> str:
        return self.table()

    def verdict(self) -> Iterator[str]:
        """Yield at most three sentences that say which method is the fastest, and why.

        The verdict leaves out methods whose mixing time is above 100 updates, and those whose
        updates have over four times the batch of all-reduce. It names the default batch and period
        if they decide the winner.
        """
        candidates = [self.prices[name] for name in self.competitors()]
        ranked = [result for result in candidates if not outgrows_batch(result)]
        if not ranked:
            return
        rates = {result.name: tokens_per_s(result) for result in ranked}
        fastest = ties.largest(rates, key=rates.__getitem__)
        tied = leaders(rates)
        unranked = [
            result
            for name, result in self.prices.items()
            if name not in rates and tie_ratio() * tokens_per_s(result) >= rates[fastest]
        ]
        has_faster_row = any(tokens_per_s(result) > rates[fastest] for result in unranked)
        scope = "Among the methods that the notes do not exclude, " if has_faster_row else ""
        if len(tied) > 1:
            start = f"{scope}it" if scope else "It"
            yield (
                f"{start} is a tie between {joined(list(map(self.label, tied)))}, within the "
                f"model's error of {tie_ratio() - 1:.0%}."
            )
            scope = ""
        gaps = {name: rates[fastest] / rate for name, rate in rates.items() if name not in tied}
        if gaps:
            yield scope + self.lead(fastest, gaps)
        if len(rates) == 1 < len(self.results):
            yield f"{self.label(fastest)} has no rival, for the reasons in the notes."
        yield from deciding_defaults(ranked, unranked)

    def lead(self, name: str, limits: Mapping[str, float], tokens: str = "the tokens") -> str:
        """Say by how much a method leads, but not over rivals that the best sites beat too."""
        label = self.label(name)
        if name == BEST_SITES:
            leads = []
            for rival, limit in limits.items():
                place = " on the whole cluster" if self.label(rival) == "All-reduce" else ""
                leads.append(f"{limit:.3g} times as fast as {self.label(rival)}{place}")
            return f"{label} is {joined(leads)}."
        if BEST_SITES in limits:
            closer = {rival: limit for rival, limit in limits.items() if limit < limits[BEST_SITES]}
            limits = {BEST_SITES: limits[BEST_SITES]} | closer
        elif BEST_SITES in self.prices:
            return f"{label} is faster than {joined(list(map(self.label, limits)))}."
        labeled_limits = {self.label(rival): limit for rival, limit in limits.items()}
        return faster_unless(label, labeled_limits, tokens)

    def competitors(self) -> list[str]:
        """List the methods that can train a neural network, and that mix within 100 updates."""
        algorithms = self.methods.spec.algorithms
        return [
            name
            for name, result in self.prices.items()
            if name in self.measured
            or not (result.mixes_slowly or isinstance(algorithms[name], Accelerated))
        ]

    def evidence(self, name: str) -> str:
        """Return how well measurements support a method's estimate.

        The result is "similar validated", "calibrated", "extrapolated", "assumed" or "not
        validated".
        """
        result = self.prices[name]
        return evidence_of(
            self.methods.spec.algorithms[name], result.environment, on_devices(result)[1].waiting
        )

    def notes(self, *, why: bool = False) -> list[str]:
        """Return the notes that could change the choice of a method, or with ``why`` all notes."""
        names_by_note: dict[str, list[str]] = {}
        for name in self.results:
            for note in (*self._warnings_on(name), *(self._remarks_on(name) if why else ())):
                names_by_note.setdefault(note, []).append(self.label(name))
        grouped = [
            note if len(names) == len(self.results) else f"{', '.join(names)}: {note}"
            for note, names in names_by_note.items()
        ]
        if why:
            return [*grouped, *self.general_notes()]
        return [*grouped, *self._calibration_notes(), MORE_NOTES]

    def title(self) -> str:
        """Describe the model and the devices, unless no method can run."""
        cluster_name = self.methods.cluster.name
        if not self.prices:
            return f"No method can run on {cluster_name}."
        first_price = next(iter(self.prices.values()))
        step, _ = on_devices(first_price)
        devices = Counter[str]()
        cluster = first_price.environment.cluster_or_default
        if list(self.prices) == [BEST_SITES]:
            cluster, _ = self.methods.placed(self.methods.workers)
        for worker in cluster.hardware:
            devices[worker.device.name] += worker.devices
        hardware = " and ".join(f"{count:,} x {name}" for name, count in devices.items())
        unit = f"sequences of {step.sequence:,.0f} tokens" if step.sequence else "samples"
        parameters = format_number(float(step.estimate.model.parameters))
        return (
            f"A model of {parameters} parameters on {hardware} ({cluster_name}). The "
            f"batch counts the {unit} in one update, and the mixing time counts updates."
        )

    def _totals(self, result: Price) -> dict[str, float | None]:
        """Return the time, energy and price of ``cluster.tokens`` tokens, or of a billion."""
        step, achieved = on_devices(result)
        steps = (self.methods.cluster.job.tokens or 1e9) / (step.tokens * result.workers)
        seconds = steps * result.step_s
        traffic_money = None if result.traffic_money is None else steps * result.traffic_money
        return achieved.totals(seconds) | {"hours": seconds / 3600, "traffic_money": traffic_money}

    def _totals_row(self, result: Price, keys: Iterable[str]) -> dict[str, str]:
        step, _ = on_devices(result)
        totals = self._totals(result)
        headings = _TOTALS | {
            "hours": f"hours for {format_number(totals['tokens'] or 0)} {step.unit}"
        }
        return {
            headings[key]: format_number(total)
            for key in keys
            if (total := totals[key]) is not None
        }

    def _warnings_on(self, name: str) -> Iterator[str]:
        """Yield the caveats that could change whether a method is chosen."""
        result = self.results[name]
        if isinstance(result, InvalidInput):
            yield result.advice if isinstance(result, TooLarge) else " ".join(str(result).split())
            return
        step, _ = on_devices(result)
        yield from (*step.warnings, *result.notes)
        spans_nodes = result.environment.cluster_or_default.nodes > result.workers
        ignored_keys = self.methods.keys_between_workers
        if spans_nodes and ignored_keys:
            yield f"Messages between the nodes of one worker ignore {', '.join(ignored_keys)}."
        communication_notes = list(self._communication_notes(result))
        if communication_notes:
            yield " ".join(communication_notes)
        if step.memory.fits and not step.memory.surely_fits:
            yield (
                "No allowed layout stays below 90% of the memory. That is within the error of the "
                "estimate, so a real job may run out of memory."
            )
        yield from assumption_notes(result)
        if step.estimate.method.is_reversible:
            yield "The model is assumed to be reversible."
        if result.useful_share < 0.999:
            yield f"Faults and failures cost {1 - result.useful_share:.1%} of the throughput."
        if step.estimate.method.gradient_share < 1:
            yield "The higher loss of feedback alignment is not counted."
        if step.uses_opus:
            yield _optical_note(result)
        if _communication_share(result) > EXPOSED:
            yield from self._all_reduce_notes(result)

    def _communication_notes(self, result: MethodPrice) -> Iterator[str]:
        """Yield what a method gives up for its throughput, and how much less it could send."""
        if result.mixes_slowly and result.name not in self.measured:
            yield (
                f"The mixing time is above {LONGEST_MIXING_STEPS} updates, so the verdict leaves "
                "this method out."
            )
        share = sent_share(result.methods.spec.algorithms[result.name])
        if share < 1 and result.steps_to_agree is not None:
            yield (
                f"A message carries only one in {format_number(1 / share, '')} entries of the "
                "update. The mixing time does not show this, but the method may need more tokens."
            )
        if outgrows_batch(result):
            yield (
                f"One update has {format_number(batch_factor(result), '')} times the batch of "
                "all-reduce, so the throughput alone cannot rank this method. The hours that "
                "decentral plan estimates include the tokens that such a batch needs."
            )
        elif isinstance(result.protocol, Overlapped) and result.gradients_per_update > 3:
            yield (
                "Slow links enlarge the batch, so this method may need many more tokens. "
                "decentral plan takes that into account."
            )
        if result.misses_exchanges and not isinstance(result.protocol, Overlapped):
            yield (
                f"At the bottleneck of the network, workers make only "
                f"{100 * result.exchange_share:.2g}% of the exchanges that the method asks for."
            )
        yield from busy_setting(result)

    def _remarks_on(self, name: str) -> Iterator[str]:
        """Yield the further notes on a method, such as the accuracy of its estimate."""
        result = self.prices.get(name)
        if result is None:
            return
        step, _ = on_devices(result)
        if result.network_notes:
            yield " ".join(result.network_notes)
        if result.gradients_per_update > 1.05 and step.stages == 1:
            yield (
                f"One update of the model combines {result.gradients_per_update:,.1f} batches of "
                f"{step.batch:g} per worker."
            )
        if step.stages > 1:
            yield (
                f"The workers are the {step.stages} stages of a pipeline, with "
                f"algorithm.accumulate = {result.gradients_per_update * step.stages:.0f} batches "
                f"of {step.batch:g} per update."
            )
        if _communication_share(result) <= EXPOSED and name != BEST_SITES:
            yield from self._all_reduce_notes(result)
        yield from map(
            str,
            trusts_of(
                self.methods.spec.algorithms[name],
                result.environment,
                on_devices(result)[1].waiting,
            ),
        )

    def _all_reduce_notes(self, result: Price) -> Iterator[str]:
        # An algorithm lists its patterns with the preferred one first. These three run
        # as an all-reduce.
        if {"gradient", "batches", "average"}.intersection(
            result.environment.requirements.patterns[:1]
        ):
            cluster, _ = self.methods.placed(self.methods.workers)
            caveat = all_reduce_caveat(cluster.links, len(cluster.hardware))
            if caveat:
                yield caveat

    def general_notes(self) -> Iterator[str]:
        """Yield the notes that concern all methods: sources and assumptions."""
        cluster = self.methods.cluster
        job = cluster.job
        yield from job.notes
        if "links" in cluster.sources:
            yield f"cluster {cluster.name}: {cluster.sources['links']}"
        if job.model is not None and not (job.batch or job.global_batch):
            yield "The batch size is not given. Fix it with --set cluster.global_batch=N."
        yield from self._calibration_notes()
        if not job.calibration:
            yield (
                "To calibrate the compute times, give one measured step of your job "
                "as cluster.calibration."
            )

    def _calibration_notes(self) -> Iterator[str]:
        measured = self.methods.cluster.job.measured_step
        if measured is None or not self.prices:
            return
        hardware = measured.hardware
        step, _ = on_devices(next(iter(self.prices.values())))
        yield (
            f"Your step of {dict(measured.settings)['step_s']:g} s on {hardware.device.name} "
            f"({hardware.port_bytes_per_s / 1e9:.3g} GB/s within a node, "
            f"{hardware.node_bytes_per_s / 1e9:.3g} GB/s between nodes) implies "
            f"{step.estimate.machine.speed:.2f} times the predicted speed of computation. All rows "
            "assume that ratio. The links and the overlap of communication with computation "
            "were not measured."
        )


def _communication_share(result: Price) -> float:
    """Return the share of a step in which workers wait for each other."""
    return _parts_s(result).get("between workers", 0.0) / result.step_s


def _parts_s(result: Price) -> dict[str, float]:
    """Return the seconds of a method's step by cause."""
    step, _ = on_devices(result)
    # All stages of a pipeline keep the pace of the largest one.
    share = step.estimate.method.stage_flops_share
    parts = {part: float(seconds) / share for part, seconds in step.estimate.parts.items()}
    parts["bubble"] = parts.get("bubble", 0.0) + step.step_s * (step.stages - 1 / share)
    parts["stragglers"] = (
        parts.get("stragglers", 0.0) + result.compute_s - step.step_s * step.stages
    )
    undisturbed_s = min(result.fault_free_step_s, result.step_s)
    parts["optical" if step.uses_opus else "between workers"] = undisturbed_s - result.compute_s
    parts["failures"] = result.step_s - undisturbed_s
    return parts


def _optical_note(result: Price) -> str:
    """Name the bottleneck of a method with OPUs, and what it needs to match backpropagation."""
    step, _ = on_devices(result)
    cluster = result.environment.cluster_or_default
    method = dataclasses.replace(step.estimate.method, gradient_share=1.0)
    backpropagation = worker_step(
        cluster, cluster.workload or Job(), step.estimate.model, step.batch, method
    )
    balance = optical_balance(result.environment, backpropagation.step_s)
    assert balance is not None
    return (
        f"{balance.description} The same method without OPUs may be faster than both. The OPU is "
        "modeled, not measured."
    )
