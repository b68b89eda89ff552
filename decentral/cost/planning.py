"""The hours in which each method reaches a loss, from its throughput and published evidence."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral._internal import ties
from decentral._internal.config.overrides import algorithm_tables
from decentral._internal.progress import explained_wait
from decentral._internal.units import format_number
from decentral.cost import tokens as evidence
from decentral.cost.methods import (
    MethodPrice,
    Methods,
    Source,
    on_devices,
    spec_tables,
    tokens_per_s,
)
from decentral.cost.pricing import Price
from decentral.cost.report import (
    FORMATS,
    MIXING_TIME,
    CostFormat,
    CostReport,
    Section,
    as_csv,
    formatted,
    row_of,
)
from decentral.cost.site_groups import BEST_SITES, joined
from decentral.cost.tokens import TokenFactor
from decentral.cost.trust import SIMILAR, tie_ratio
from decentral.cost.verdict import faster_unless
from decentral.errors import Conflict, check_choice, check_number, checks_keywords

DEFAULT_METHODS = ("all_reduce", "acco", "diloco", "muloco", "gossip", "a2cid2")
"""The methods that are compared if neither the user nor the spec names any."""
SYNCHRONOUS = ("all_reduce", "acco", "gpipe", "1f1b")
"""The methods that need the tokens of all-reduce at the same batch.

ACCO's paper reports the same loss curves.
"""
SMALLEST_GAIN = 1.02
"""The gain for which the search for a batch goes on, since throughputs err by about 2%."""
GIVEN_SOURCE = "your measurement"
_AT_SAME_BATCH = "the tokens of all-reduce at the same batch"
_NEUTRAL_KEYS = {"name", "kind", "local_steps", "accumulate"}
_SHOWN_COLUMNS = (
    "workers x GPUs",
    "graph",
    "tokens/s",
    "samples/s",
    "batch",
    MIXING_TIME,
)


@dataclass(frozen=True, eq=False)
class Forecast:
    """The time that one method needs to reach the loss of a plan.

    Attributes:
        price: The throughput, at the chosen batch and number of workers.
        factor: The method's tokens over those of all-reduce, or None if it is not known.
        batch_factors: The further factor on the tokens that the batch causes, shape ``(2, 2)``.
            Each row is one law of the critical batch size, with the low and the high
            end of the range.
        plain_hours: The time for the tokens of the plan, without either factor.
    """

    price: MethodPrice
    factor: TokenFactor | None
    batch_factors: np.ndarray
    plain_hours: float

    @property
    def hours(self) -> np.ndarray:
        """The time with both factors, shape ``(2, 2)``. An unknown factor counts as 1."""
        ends = [1.0, 1.0] if self.factor is None else [self.factor.low, self.factor.high]
        return self.plain_hours * self.batch_factors * ends

    def beats(self, other: Forecast) -> bool:
        """Return whether this method is faster over the whole ranges of two known factors."""
        is_known = self.factor is not None and other.factor is not None
        return is_known and bool(np.all(tie_ratio() * self.hours[:, 1] < other.hours[:, 0]))

    @property
    def is_bounded(self) -> bool:
        """Whether the evidence gives an upper bound on the time."""
        return self.factor is not None and self.factor.high < math.inf


@checks_keywords
@explained_wait("Simulating the timing of each method at several batch sizes.")
def plan(
    source: Source,
    *,
    algorithms: Sequence[str] = (),
    overrides: Sequence[str] = (),
    factors: Mapping[str, float | Sequence[float]] | None = None,
) -> Plan:
    """Estimate the hours in which methods reach the same loss, as ``decentral plan`` does.

    The loss is the one that all-reduce with AdamW reaches on ``cluster.tokens`` tokens at its best
    batch size. The default is 20 tokens per parameter. Unless the spec fixes them, each method gets
    the batch, and DiLoCo and MuLoCo the number of replicas, with the shortest time at the
    pessimistic end of the range. No model is trained.

    Args:
        source: The name, path or contents of a spec, a graph or its file, or the name or
            path of a cluster.
        algorithms: Names of the spec's algorithms, or other kinds. The default is those of the
            spec, or else all-reduce, ACCO, DiLoCo, MuLoCo, gossip and A2CiD2. DiLoCo and MuLoCo
            default to 30 local steps.
        overrides: Strings such as ``"cluster.model=7b"``, with the values in TOML syntax.
        factors: Your own measurements, by the name of the method: the tokens that it needs over
            those of all-reduce at the same batch, as a number or a range ``(low, high)``.

    Returns:
        The forecasts and the winner. Print them to get the table.

    Raises:
        InvalidInput: The spec or a factor is invalid, the length of the training is unknown, or
            no method can run.
    """
    tables = {"algorithm": [{"kind": kind} for kind in DEFAULT_METHODS]} | spec_tables(
        source, algorithms
    )
    published_steps = {"local_steps": evidence.PUBLISHED_LOCAL_STEPS}
    tables["algorithm"] = [
        published_steps | table if table.get("kind") in evidence.LOSSES else table
        for table in algorithm_tables(tables)
    ]
    methods = Methods.read(tables, overrides)
    job = methods.cluster.job
    is_language_model = job.model is not None and bool(job.model.tokens_per_sample)
    if not (job.tokens or is_language_model):
        raise Conflict(
            "cluster.tokens",
            "Set this key to the samples or tokens that all-reduce needs for the training.",
        )
    measured = {
        check_choice("--factor", name, methods.spec.algorithm_names()): _measured_factor(factor)
        for name, factor in (factors or {}).items()
    }
    tokens = job.tokens or evidence.TOKENS_PER_PARAMETER * float(
        methods.cluster.job.model.active_parameters
    )
    methods, results = methods.with_baseline()
    search = _Search(methods, tokens, measured, is_language_model)
    forecasts = {
        name: search.best(name, result)
        for name, result in results.items()
        if isinstance(result, Price)
    }
    results |= {name: forecast.price for name, forecast in forecasts.items()}
    # A larger batch can make all sites the better baseline after all.
    if forecasts.keys() >= {BEST_SITES, "all_reduce"} and _rank(forecasts["all_reduce"]) < _rank(
        forecasts[BEST_SITES]
    ):
        del forecasts[BEST_SITES], results[BEST_SITES]
    return Plan(CostReport(methods, results, tuple(measured)), tokens, forecasts)


def _measured_factor(factor: float | Sequence[float]) -> TokenFactor:
    given = factor if isinstance(factor, Sequence) and factor else [factor]
    ends = [check_number("--factor", end, above=True) for end in given]
    return TokenFactor(min(ends), max(ends), GIVEN_SOURCE)


@dataclass(frozen=True)
class _Search:
    """The choice of each method's batch and replicas.

    The evidence applies only to language models.
    """

    methods: Methods
    tokens: float
    measured: Mapping[str, TokenFactor]
    is_language_model: bool

    def best(self, name: str, default: MethodPrice) -> Forecast:
        """Return a method's best forecast, given its estimate with the default settings."""
        start = self._forecast(name, default)
        choices = [self.methods]
        if name == BEST_SITES:
            choices = self.methods.with_each_group()
        elif _has_replicas(start.factor):
            counts = [
                count for count in self.methods.worker_counts(name) if 1 < count <= default.workers
            ]
            choices = [self.methods.with_cluster(workers=count) for count in counts]
        forecasts = [forecast for methods in choices for forecast in self._by_batch(name, methods)]
        return ties.smallest([start, *forecasts], key=_rank)

    def _by_batch(self, name: str, methods: Methods) -> Iterator[Forecast]:
        """Yield forecasts from the default batch upward and downward, as long as they improve."""
        job = methods.cluster.job
        if job.batch or job.global_batch or not self.is_language_model:
            result = methods.best_price(name)
            if isinstance(result, Price):
                yield self._forecast(name, result)
            return
        for step in (2, 1 / 2):
            batch = float(job.gradient_batch(methods.devices, 1))
            previous = None
            while batch.is_integer():
                result = methods.with_job(global_batch=int(batch)).best_price(name)
                if not isinstance(result, Price):
                    break
                forecast = self._forecast(name, result)
                if (
                    previous is not None
                    and SMALLEST_GAIN * forecast.hours.min() > previous.hours.min()
                ):
                    break
                yield forecast
                previous = forecast
                batch *= step

    def _forecast(self, name: str, result: MethodPrice) -> Forecast:
        factor = self.measured.get(name) or self._published_factor(name, result)
        batch_factors = np.ones((2, 2))
        if self.is_language_model:
            batch = tokens_per_s(result) * result.update_s
            # Published runs of DiLoCo prefer larger batches. At best, only that of one
            # replica matters.
            batches = (batch / result.workers if _has_replicas(factor) else batch, batch)
            batch_factors = np.stack(
                [evidence.batch_factors(size, self.tokens) for size in batches], axis=1
            )
        return Forecast(result, factor, batch_factors, self.tokens / tokens_per_s(result) / 3600)

    def _published_factor(self, name: str, result: Price) -> TokenFactor | None:
        """Return the factor of a method whose settings are those of the evidence, or None."""
        table = self.methods.table_of(name)
        kind = table["kind"]
        if table.keys() - _NEUTRAL_KEYS or (
            "protocol" in self.methods.tables and name != BEST_SITES
        ):
            return None
        if not self.is_language_model:
            return TokenFactor(1.0, 1.0, "the reference") if kind == "all_reduce" else None
        parameters = float(self.methods.cluster.job.model.parameters)
        if kind in SYNCHRONOUS:
            extrapolations = evidence.outside(parameters, *evidence.BATCH_LAW_PARAMETERS)
            return TokenFactor(1.0, 1.0, evidence.BATCH_SOURCE, tuple(extrapolations))
        if kind in evidence.LOSSES:
            return evidence.replica_factor(kind, parameters, result.workers, table["local_steps"])
        return None


def _has_replicas(factor: TokenFactor | None) -> bool:
    """Return whether a factor comes from a published table by replicas."""
    return factor is not None and factor.source in evidence.SOURCES.values()


def _rank(forecast: Forecast) -> tuple[bool, bool, bool, float, float]:
    """Order forecasts by whether they fit into memory and mix fast enough, and then by time."""
    step, _ = on_devices(forecast.price)
    return (
        not step.memory.fits,
        forecast.price.mixes_slowly,
        not step.memory.surely_fits,
        forecast.hours.max(),
        forecast.hours.min(),
    )


@dataclass(frozen=True, eq=False, repr=False)
class Plan:
    """The result of :func:`plan`. Print it to get the table, the verdict and the notes.

    Attributes:
        report: The cost of each method at its chosen settings, or the reason why it cannot run.
        tokens: The tokens or samples with which all-reduce reaches the target loss at its
            best batch size.
        forecasts: The hours of the methods that can run, by name.
    """

    report: CostReport
    tokens: float
    forecasts: dict[str, Forecast]

    @property
    def _known(self) -> dict[str, Forecast]:
        """The forecasts of the methods that take part in the verdict and have a known factor."""
        return {
            name: self.forecasts[name]
            for name in self.report.competitors()
            if self.forecasts[name].factor
        }

    @property
    def contenders(self) -> list[str]:
        """The methods with a known factor that no other method beats over the whole range."""
        known = self._known
        return [
            name
            for name, forecast in known.items()
            if not any(rival.beats(forecast) for rival in known.values())
        ]

    @property
    def winner(self) -> str | None:
        """The method that beats all others with a known factor, or None.

        It needs at least one such rival.
        """
        return self.contenders[0] if len(self.contenders) == 1 < len(self._known) else None

    @property
    def safest(self) -> str | None:
        """The method whose time has the lowest upper bound, or None if none has one."""
        most_hours = {
            name: forecast.hours.max()
            for name, forecast in self._known.items()
            if forecast.is_bounded
        }
        return ties.smallest(most_hours, key=most_hours.__getitem__) if most_hours else None

    def break_even(self, name: str, rival: str | None = None) -> float | None:
        """Return the factor below which a method surely beats a rival, or None without one.

        The factor is the method's tokens over those of all-reduce at the method's batch. The
        default rival is :attr:`safest`.
        """
        rival = rival or self.safest
        if rival is None:
            return None
        forecast = self.forecasts[name]
        hours_at_factor_1 = forecast.plain_hours * forecast.batch_factors[:, 1]
        return float(np.min(self.forecasts[rival].hours[:, 0] / hours_at_factor_1))

    def data(self) -> dict[str, Any]:
        """Return the forecasts and the costs as plain data for JSON.

        Unknown and unbounded values are None.
        """
        data = self.report.data()
        for name, forecast in self.forecasts.items():
            values = data["algorithms"][name]
            values["fewest_hours"] = (
                None if forecast.factor is None else float(forecast.hours.min())
            )
            values["most_hours"] = float(forecast.hours.max()) if forecast.is_bounded else None
            values["break_even"] = self.break_even(name)
            values["notes"] = [*self._notes_on(name), *values["notes"]]
        return data | {
            "tokens": self.tokens,
            "winner": self.winner,
            "notes": [" ".join(self._verdict()), *self.report.general_notes()],
        }

    def table(self, format: CostFormat = "text", *, why: bool = False) -> str:
        """Return the table, the verdict and the notes.

        The arguments are those of :meth:`CostReport.table`.
        """
        if check_choice("format", format, FORMATS) == "csv":
            data = self.data()
            return as_csv(data["algorithms"], data["notes"])
        title = (
            f"{self.report.title()} The target is the loss that all-reduce reaches on "
            f"{format_number(self.tokens)} tokens or samples at its best batch size, and the "
            "factor is the multiple of those that a method needs. It includes the effect of the "
            "batch."
        )
        rows = {self.report.label(name): self._row(name) for name in self.report.results}
        findings = list(self._verdict())
        if why:
            findings += [
                f"{self.report.label(name)}: {note}"
                for name in self.forecasts
                for note in self._notes_on(name)
            ]
        return formatted(
            [Section(title, rows, {}, notes=findings)], self.report.notes(why=why), format
        )

    def __repr__(self) -> str:
        return self.table()

    def _row(self, name: str) -> dict[str, str]:
        cells = row_of(self.report.results[name])
        row = {heading: cell for heading, cell in cells.items() if heading in _SHOWN_COLUMNS}
        forecast = self.forecasts.get(name)
        if forecast is None:
            return row
        if forecast.factor is None:
            hours = f"{format_number(forecast.plain_hours, '')} x factor"
            return row | {"factor": "unknown", "hours": hours, "evidence": "not validated"}
        mark = self.report.evidence(name)
        if mark != "not validated" and (
            self._extrapolations(name) or forecast.price.misses_exchanges
        ):
            mark = "extrapolated"
        if mark == SIMILAR and forecast.factor.source == GIVEN_SOURCE:
            mark = "assumed"
        return row | {
            "factor": _range(forecast.hours / forecast.plain_hours),
            "hours": _range(forecast.hours),
            "evidence": mark,
        }

    def _verdict(self) -> Iterator[str]:
        """Compare :attr:`safest` with each other method, so that no wide range hides a gap."""
        safest = self.safest
        if safest is None:
            yield "The evidence bounds the tokens of no method."
            yield from self.report.verdict()
            return
        most_hours = self.forecasts[safest].hours[:, 1]
        rivals = [name for name in self.report.competitors() if name != safest]
        slower = {}
        faster = {}
        for name in rivals:
            is_surely_slower = np.all(tie_ratio() * most_hours < self.forecasts[name].hours[:, 0])
            limit = self.break_even(name) or 0.0
            limit_of_safest = self.break_even(safest, name) or 0.0
            if is_surely_slower or limit_of_safest > tie_ratio():
                slower[name] = limit_of_safest
            elif limit > tie_ratio():
                faster[name] = limit
        if slower:
            is_all_reduce = self.report.methods.table_of(safest)["kind"] == "all_reduce"
            tokens = "the tokens" if is_all_reduce else _AT_SAME_BATCH
            yield self.report.lead(safest, slower, tokens)
        label = self.report.label
        if faster:
            first, *others = faster
            sentence = faster_unless(label(first), {label(safest): faster[first]}, _AT_SAME_BATCH)
            limits = joined([f"{faster[name]:.3g} for {label(name)}" for name in others] or [""])
            yield f"{sentence[:-1]}, and that limit is {limits}." if others else sentence
        tied = [name for name in rivals if name not in slower | faster]
        if tied:
            yield (
                f"The evidence does not separate {joined(list(map(label, [safest, *tied])))}, "
                f"because their times may be within the model's error of {tie_ratio() - 1:.0%}."
            )
        if not rivals:
            yield from self.report.verdict()

    def _extrapolations(self, name: str) -> list[str]:
        """List the ways in which a method with a known factor lies outside its evidence."""
        forecast = self.forecasts[name]
        model = on_devices(forecast.price)[0].estimate.model
        relative_length = self.tokens / model.parameters / evidence.TOKENS_PER_PARAMETER
        conditions = {
            "a batch above the critical one": forecast.batch_factors.max() > 2,
            "a mixture of experts": getattr(model, "moe", None),
            "far more or fewer than 20 tokens per parameter": model.tokens_per_sample
            and not 0.25 < relative_length < 4,
        }
        assert forecast.factor is not None
        return [
            *forecast.factor.extrapolations,
            *(remark for remark, holds in conditions.items() if holds),
        ]

    def _notes_on(self, name: str) -> Iterator[str]:
        """Yield the source of a method's factor, and how to measure an unbounded factor."""
        forecast = self.forecasts[name]
        factor = forecast.factor
        if factor is not None:
            yield f"The factor is from {factor.source}."
            extrapolations = self._extrapolations(name)
            if extrapolations:
                yield f"Extrapolated to {', and to '.join(extrapolations)}."
        if not forecast.is_bounded:
            yield (
                "Measure its tokens over those of all-reduce with decentral compare, at this batch "
                f"and these exchanges per update, and pass the ratio as --factor {name}=X."
            )


def _range(values: np.ndarray) -> str:
    low = format_number(values.min(), "")
    high = format_number(values.max(), "")
    if values.max() == math.inf:
        return f"at least {low}"
    return low if low == high else f"{low} to {high}"
