"""Statements that a figure checks, with their origin, their measurement and their verdict.

Claims of papers are kept apart from our own conjectures. Statements that fail are kept.
Nothing here needs JAX.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from decentral.analysis.statistics import Paired, in_pairs, mean_interval
from decentral.errors import InvalidInput, suggest

ORIGINS = {
    "paper": (
        "A paper states it, or its authors published it with the paper. The accepted "
        "range may be ours."
    ),
    "ours": (
        "It is our own expectation or derivation, a value from an independent measurement, or an "
        "extension of a paper's statement to a setting that the paper does not discuss."
    ),
}
"""The possible origins of a statement.

A paper's statement is called a claim, and one of ours is called a conjecture.
"""
TAGS = {
    "read": "read in the paper",
    "code": "read in the authors' published code, or in its output",
    "not checked": "not checked against the source",
    "derived": "derived from the equations or measured independently",
}
"""The ways in which the source of a statement has been verified."""
TIERS = {
    "exact": "a deterministic computation",
    "convex": "simulations of convex problems",
    "toy network": (
        "simulations of small neural networks, which can show a mechanism but cannot reproduce a "
        "published result"
    ),
    "real data": (
        "simulations of small neural networks on real images or text, which can show a paper's "
        "effect but not its numbers"
    ),
    "network on GPU": "simulations of neural networks of a realistic size",
}
"""The kinds of evidence with which a statement is checked."""
VERDICTS = ("holds", "does not hold", "undecided")
TOY_VERDICTS = {"holds": "mechanism shown", "does not hold": "mechanism not shown"}
CONJECTURE_VERDICTS = {
    "holds": "confirmed",
    "does not hold": "not confirmed",
    "undecided": "inconclusive",
}
RULES = ("inside", "overlaps")
NOT_JUDGED = "smoke test: not judged"
AFTER_THE_RESULT = "chosen after the result was seen"
"""The ``note`` of a statement that was not written down before its measurement."""
_CONTAINS_BOUND = "the interval contains a bound of the accepted range"

Interval = tuple[float, float]
Measurement = ArrayLike | tuple[float, Interval | None] | Paired


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A statement of a paper or a conjecture of ours, together with the measurement that checks it.

    Attributes:
        id: A label such as ``"B3"``. Several statements may share one.
        paper: The paper or topic, such as ``"DADAO"``, by which the table is grouped.
        origin: The author of the statement, a key of :data:`ORIGINS`.
        statement: One sentence that names the measured quantity.
        source: The place where the statement is made, or the argument that it rests on. The claims
            of a paper that have the same source share a row on the page of claims.
        tag: The way in which the source was verified, a key of :data:`TAGS`. A paper's statement
            cannot be ``"derived"``.
        tier: The kind of evidence, a key of :data:`TIERS`.
        accepted: The accepted range ``(low, high)``, including its bounds. A bound of
            None is unlimited.
        rule: The condition on the confidence interval. With ``"inside"`` it must lie within the
            accepted range, and the statement is undecided if it contains a bound. With
            ``"overlaps"`` it only has to intersect the range, which suits statements that two
            things are equal.
        measured: The measured value. If it is not finite, the statement does not hold,
            whatever the range.
        interval: The 95% confidence interval ``(low, high)`` of the value, or None
            if there is none.
        undecided: The reason why no verdict can be given, such as an optimum on the edge of a
            tuning grid or too few seeds. It is empty if a verdict can be given.
        note: Additional information that is needed to interpret the value.
        cause: One sentence that attributes a failed or undecided statement to our setting, our
            expectation, or the paper.
    """

    id: str
    paper: str
    origin: str
    statement: str
    source: str
    tag: str
    tier: str
    accepted: tuple[float | None, float | None]
    rule: str = "inside"
    measured: float
    interval: Interval | None = None
    undecided: str = ""
    note: str = ""
    cause: str = ""

    def __post_init__(self) -> None:
        for name, allowed in (("origin", ORIGINS), ("tag", TAGS), ("tier", TIERS), ("rule", RULES)):
            value = getattr(self, name)
            if value not in allowed:
                raise InvalidInput(
                    f"claim.{name}", value, ", ".join(allowed), suggest(str(value), allowed)
                )
        if self.origin == "paper" and self.tag == "derived":
            raise InvalidInput(
                "claim.origin", self.origin, '"ours" for a statement that we derived'
            )
        low, high = self._range
        if not low <= high:
            raise InvalidInput("claim.accepted", self.accepted, "(low, high) with low <= high")
        if self.interval is not None and not np.isfinite(self.interval).all():
            # One seed has no interval.
            object.__setattr__(self, "interval", None)

    @property
    def _range(self) -> Interval:
        low, high = self.accepted
        if low is None:
            low = -math.inf
        if high is None:
            high = math.inf
        return low, high

    @property
    def verdict(self) -> str:
        """The verdict on the statement, one of :data:`VERDICTS`."""
        if self.undecided:
            return "undecided"
        low, high = self._range
        least, most = self.interval or (self.measured, self.measured)
        if not math.isfinite(self.measured) or most < low or least > high:
            return "does not hold"
        if self.rule == "overlaps" or low <= least <= most <= high:
            return "holds"
        return "undecided"

    @property
    def is_open(self) -> bool:
        """Whether the statement does not hold or is undecided."""
        return self.verdict != "holds"

    @property
    def reason(self) -> str:
        """The reason why the statement is undecided or has no finite value, or an empty string
        if neither is the case.
        """
        if self.verdict == "undecided":
            return self.undecided or f"{_CONTAINS_BOUND}: more seeds are needed, {self._more_seeds}"
        return "" if math.isfinite(self.measured) else "no finite value was measured"

    @property
    def _more_seeds(self) -> str:
        """An estimate, as text, of the factor by which the number of seeds must grow to
        decide the statement.

        It assumes that the measured value stays the same and that the interval shrinks as one over
        the square root of the number of seeds. With few seeds the interval shrinks faster, so this
        is an upper estimate.
        """
        least, most = self.interval or (self.measured, self.measured)
        factors = []
        for bound in self._range:
            if least <= bound <= most:
                end = most if bound > self.measured else least
                with np.errstate(divide="ignore"):
                    factors.append(np.divide(end - self.measured, bound - self.measured) ** 2)
        if max(factors) < 100:
            return f"up to {math.ceil(max(factors))} times as many"
        return "perhaps over 100 times as many"

    @property
    def verdict_text(self) -> str:
        """The verdict as it is printed, which is worded differently for conjectures and for
        claims checked on a toy network.
        """
        if self.origin == "ours":
            return CONJECTURE_VERDICTS[self.verdict]
        if self.tier in ("toy network", "real data"):
            return TOY_VERDICTS.get(self.verdict, self.verdict)
        return self.verdict

    @property
    def measured_text(self) -> str:
        """The measured value as text, followed by its confidence interval if it has one."""
        if self.interval is None:
            return number(self.measured, 6)
        return f"{number(self.measured)} [{number(self.interval[0])}, {number(self.interval[1])}]"

    def line(self, *, judged: bool = True) -> str:
        """Return the line that is printed for the statement.

        It contains no verdict if ``judged`` is false.
        """
        if not judged:
            verdict = NOT_JUDGED
        elif self.reason:
            verdict = f"{self.verdict_text} ({self.reason})"
        else:
            verdict = self.verdict_text
        note = f" [{self.note}]" if self.note else ""
        return (
            f"{self.id} ({self.paper}, {self.tier}; {self.tag}: {self.source}) {self.statement}: "
            f"{self.measured_text}, accepted {format_range(self.accepted)}: {verdict}{note}"
        )

    def as_dict(self, *, judged: bool = True) -> dict[str, Any]:
        """Return the statement as a JSON-compatible dictionary that includes the
        verdict and its reason.
        """
        entry = dataclasses.asdict(self)
        # "undecided" is stored as "reason", and the other two follow the verdict.
        del entry["undecided"], entry["note"], entry["cause"]
        entry["accepted"] = list(self.accepted)
        if not math.isfinite(self.measured):
            entry["measured"] = None
        if self.interval is not None:
            entry["interval"] = list(self.interval)
        if judged:
            entry.update(verdict=self.verdict, words=self.verdict_text, reason=self.reason)
        else:
            entry.update(verdict=None, words=NOT_JUDGED, reason="")
        entry["note"] = self.note
        entry["cause"] = self.cause if judged and self.is_open else ""
        return entry

    @classmethod
    def from_dict(cls, entry: Mapping[str, Any]) -> Claim:
        """Return the statement that is described by a dictionary from :meth:`as_dict`."""
        fields = {
            field.name: entry[field.name]
            for field in dataclasses.fields(cls)
            if field.name in entry
        }
        fields["accepted"] = tuple(entry["accepted"])
        if entry["measured"] is None:
            fields["measured"] = math.nan
        if entry["interval"] is not None:
            fields["interval"] = tuple(entry["interval"])
        # A reason that follows from the interval is computed again.
        if entry["verdict"] == "undecided" and not entry["reason"].startswith(_CONTAINS_BOUND):
            fields["undecided"] = entry["reason"]
        return cls(**fields)


class Claims(list[Claim]):
    """A list of checked statements that share default attributes.

    Args:
        paper: The paper or topic to which the statements belong.
        causes: A mapping from a substring of ``"{id} {statement}"`` to the ``cause`` of the
            statements that contain it. The first matching entry is used.
        common: Default values for other attributes of :class:`Claim`.

    Example:
        >>> from paper_figures._lib.claims import Claims
        >>> checked = Claims("DADAO", origin="paper", source="abstract", tag="read", tier="convex")
        >>> exponents = [0.48, 0.50, 0.51]  # One measurement for each seed.
        >>> checked.check(
        ...     "B3",
        ...     "The number of gradients grows as kappa to this power.",
        ...     (0.42, 0.56),
        ...     exponents,
        ... )
        >>> checked[0].verdict
        'holds'
    """

    def __init__(self, paper: str, causes: Mapping[str, str] | None = None, **common: str) -> None:
        super().__init__()
        self.causes = causes or {}
        self.common = {"paper": paper, **common}

    def check(
        self,
        id: str,
        statement: str,
        accepted: tuple[float | None, float | None],
        measured: Measurement,
        **attributes: str,
    ) -> None:
        """Check a statement against a measurement and append it to the list.

        Args:
            id: The label of the statement.
            statement: One sentence that names the measured quantity.
            accepted: The accepted range ``(low, high)``. A bound of None is unlimited.
            measured: The measurement. It is a number, an array with one value per seed (whose mean
                and 95% confidence interval are used), a pair ``(value, interval)``, or a paired
                comparison of two algorithms (whose ratio is used).
            attributes: Other attributes of :class:`Claim`, such as ``note`` and ``cause``.
        """
        value, interval = _value_and_interval(measured)
        cause = next(
            (cause for key, cause in self.causes.items() if key in f"{id} {statement}"), ""
        )
        attributes = {"cause": cause, **self.common, **attributes}
        claim = Claim(
            id=id,
            statement=statement,
            accepted=accepted,
            measured=float(value),
            interval=interval,
            **attributes,
        )
        self.append(claim)


def _value_and_interval(measured: Measurement) -> tuple[ArrayLike, Interval | None]:
    if isinstance(measured, Paired):
        ratio = math.nan if measured.ratio is None else measured.ratio
        return ratio, measured.ratio_interval
    if isinstance(measured, tuple):
        return measured[0], measured[1]
    if np.ndim(measured):
        return over_seeds(measured)
    return measured, None


def number(value: float, digits: int = 4) -> str:
    """Format a value with ``digits`` significant digits.

    Integers below one million are written in full.
    """
    if math.isfinite(value) and float(value).is_integer() and abs(value) < 1e6:
        return str(int(value))
    return f"{value:.{digits}g}"


def near(value: float, by: float = 0, *, share: float = 0) -> Interval:
    """Return a range around a value that extends to each side by ``by`` plus the fraction
    ``share`` of a positive value.
    """
    return (1 - share) * value - by, (1 + share) * value + by


def format_range(accepted: tuple[float | None, float | None]) -> str:
    """Format an accepted range as text, such as ``"at least 0.5"``."""
    low, high = accepted
    if low is None:
        return "any value" if high is None else f"at most {high:.6g}"
    if low == high:
        return f"equal to {low:.6g}"
    return f"at least {low:.6g}" if high is None else f"{low:.6g} to {high:.6g}"


def over_seeds(values: ArrayLike) -> tuple[float, Interval]:
    """Return the mean over seeds and its 95% Student's t interval, which is NaN for one seed."""
    mean, half_width = mean_interval(np.asarray(values, float))
    return float(mean), (float(mean - half_width), float(mean + half_width))


def ratio_over_seeds(numerators: ArrayLike, denominators: ArrayLike) -> tuple[float, Interval]:
    """Return the ratio of two positive means over paired seeds, and its 95% confidence interval.

    The interval is a Student's t interval of the jackknifed logarithm of the ratio. Theoretical
    results concern expectations, so the ratio of the means is the right estimate, whereas the mean
    of the ratios is biased.
    """
    numerators, denominators = in_pairs(numerators, denominators)
    seeds = len(numerators)
    log_ratio = np.log(numerators.mean() / denominators.mean())
    if seeds == 1:
        return float(np.exp(log_ratio)), (math.nan, math.nan)
    leave_one_out = np.log((numerators.sum() - numerators) / (denominators.sum() - denominators))
    mean, half_width = mean_interval(seeds * log_ratio - (seeds - 1) * leave_one_out)
    return float(np.exp(log_ratio)), (
        float(np.exp(mean - half_width)),
        float(np.exp(mean + half_width)),
    )
