"""The table of measurements and their requirements."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Line:
    """One line of the table."""

    what: str
    measured: float
    unit: str
    required: str = ""
    ok: bool | None = None

    def __str__(self) -> str:
        number = f"{self.measured:,.0f}" if abs(self.measured) >= 1000 else f"{self.measured:.3g}"
        verdict = {None: "", True: "ok", False: "MISSED"}[self.ok]
        return (
            f"  {self.what:<74} {number:>12} {self.unit:<15} {self.required:>12}  {verdict}"
        ).rstrip()


class Table:
    """A table that prints each line as soon as it is measured and records which
    requirements were missed.
    """

    def __init__(self) -> None:
        self.lines: list[Line] = []

    def section(self, title: str) -> None:
        print(f"\n{title}", flush=True)

    def add(
        self,
        what: str,
        measured: float,
        unit: str,
        *,
        at_least: float | None = None,
        at_most: float | None = None,
    ) -> None:
        line = Line(what, measured, unit)
        if at_least is not None:
            line.required = f">= {at_least:,g}"
            line.ok = bool(measured >= at_least)
        elif at_most is not None:
            line.required = f"<= {at_most:,g}"
            line.ok = bool(measured <= at_most)
        self.lines.append(line)
        print(line, flush=True)

    @property
    def missed(self) -> list[str]:
        return [line.what for line in self.lines if line.ok is False]
