"""The nodes that hold the models of a run."""

from __future__ import annotations

from typing import Literal, NamedTuple

from decentral.executor.program import Program
from decentral.trace.ops import SYNC
from decentral.trace.trace import Trace


class Holders(NamedTuple):
    """Where a run keeps its models.

    Attributes:
        kind: The kind of node whose models are evaluated. The stages of a pipeline hold
            one model together.
        per_seed: The number of those models in each seed.
        is_served: Whether the workers have states of their own beside the servers' models.
    """

    kind: Literal["worker", "server", "stage"]
    per_seed: int
    is_served: bool = False

    @classmethod
    def of(cls, program: Program, trace: Trace) -> Holders:
        """Infer the holders from the events."""
        if trace.has_stages:
            return cls("stage", trace.n_workers // program.problem.workers_per_model)
        if any(op.pattern == SYNC.pattern for op in trace.ops):
            return cls("server", 1, is_served=True)
        return (
            cls("server", 1) if "server" in program.used_banks() else cls("worker", trace.n_workers)
        )

    @property
    def banks(self) -> tuple[str, ...]:
        """The kinds of node that have a state of the algorithm."""
        return ("worker", "server") if self.is_served else (self.kind,)
