"""The parts of a user's recipe that depend on the run: tables of rates, and PyTorch's own step."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from decentral._internal import ranks
from decentral.algorithm.base import Algorithm, optimizers_of
from decentral.analysis.events import where
from decentral.errors import Conflict
from decentral.optimizer.schedules import (
    SHARED,
    WORKER_EPOCHS,
    LearningRateSchedule,
    has_python_schedule,
    is_schedule,
    with_table,
)
from decentral.optimizer.tables import PythonSchedule, Table
from decentral.optimizer.torch_groups import TorchGroups
from decentral.simulation.budgets import round_gradients, schedule_positions
from decentral.simulation.setup import Setup

_SPARE_SHARE = 1.25
"""The margin of a table, for a method that looks ahead or a worker that copies a count."""


def prepared(setup: Setup, *, needs_own_step: bool = False) -> Setup:
    """Return a setup whose Python schedules are tables that cover its events.

    A PyTorch optimizer gets its own step if its scheduler needs it, and the workers' optimizer also
    with ``needs_own_step``. Only the sequential executor takes such a step.

    Raises:
        InvalidInput: A schedule ends before the run.
    """
    first = setup.algorithms[0]
    if not (needs_own_step or has_python_schedule(first)):
        return setup
    tables = {
        path: _covering_table(setup, path[0].name, node)
        for path, node in jax.tree.leaves_with_path(first, is_leaf=is_schedule)
        if is_schedule(node) and isinstance(node.kind, PythonSchedule)
    }
    names = {path[0].name for path, table in tables.items() if table.needs_own_step}
    names |= {"optimizer"} if needs_own_step else set()
    kinds = {name: vars(first)[name].kind.with_own_step() for name in names}

    def changed(algorithm: Algorithm) -> Algorithm:
        algorithm = jax.tree.map_with_path(
            lambda path, node: with_table(node, tables[path]) if path in tables else node,
            algorithm,
            is_leaf=is_schedule,
        )
        for name, kind in kinds.items():
            vars(algorithm)[name].kind = kind  # The map has copied the optimizer.
        return algorithm

    distinct = {id(each): each for each in setup.algorithms}
    copies = {key: changed(each) for key, each in distinct.items()}
    algorithms = tuple(copies[id(each)] for each in setup.algorithms)
    executor = "sequential" if names else setup.executor
    return dataclasses.replace(setup, algorithms=algorithms, executor=executor)


def _covering_table(setup: Setup, name: str, schedule: LearningRateSchedule) -> Table:
    steps = _steps_of(setup, name, schedule)
    # Runs of similar lengths get one table, and so share their compiled code.
    table = schedule.kind.table(2 ** math.ceil(math.log2(_SPARE_SHARE * steps + 2)))
    if len(table.rows) * table.every < steps:
        message = (
            f"The run needs {math.ceil(steps / table.every):,} rates of its schedule, but at step "
            f"{len(table.rows):,} {table.failure}. Lengthen the schedule, or stop earlier."
        )
        raise Conflict(f"{name}.schedule", message)
    if table.settings and schedule.is_added:
        message = "A continued run can gain only a schedule that scales all learning rates alike."
        raise Conflict(f"{name}.schedule", message)
    return table


def _steps_of(setup: Setup, name: str, schedule: LearningRateSchedule) -> int:
    """Return the number of positions of a schedule that the busiest optimizer reaches."""
    trace = setup.trace
    if name == "outer_optimizer":
        if schedule.unit == WORKER_EPOCHS:
            message = "An outer optimizer reads no batches. Set every to a number of outer steps."
            raise Conflict(f"{name}.schedule.every", message)
        if per_round := round_gradients(setup.protocol, setup.environments[0]):
            return int(
                np.bincount(trace.seed_of_event, trace.gradients_of_events).max() // per_round
            )
        may_step = where(trace, lambda op: op.is_group or op.changes("server"))
        return int(np.bincount(trace.seed_of_event[may_step]).max(initial=0))
    clients = schedule.arguments.get(SHARED)
    per_batch, per_update = setup.shared.gradients_per_batch, setup.algorithms[0].events_per_update
    unit = "gradients" if clients else schedule.unit
    positions = schedule_positions(unit, setup.problems, per_batch, per_update, trace)
    return int(positions.max(initial=0)) // (clients or 1) + 1


def torch_groups_of(algorithm: Algorithm) -> TorchGroups | None:
    """Return the workers' PyTorch optimizer, if they have one."""
    optimizer = optimizers_of(algorithm).get("optimizer")
    return optimizer.kind if optimizer and isinstance(optimizer.kind, TorchGroups) else None


def optimizer_steps(algorithm: Algorithm) -> dict[str, str]:
    """Return ``"own"`` or ``"translated"`` for each PyTorch optimizer of an algorithm."""
    return {
        name: "own" if optimizer.runs_own_step else "translated"
        for name, optimizer in optimizers_of(algorithm).items()
        if isinstance(optimizer.kind, TorchGroups)
    }


@dataclasses.dataclass(frozen=True)
class Usage:
    """The parameters of a PyTorch module that a run's backward passes have reached and missed.

    Attributes:
        used: The names of those that have had a gradient in some pass.
        unused: The names of those that have had none in some pass.
        needs_own_step: Whether the run has given up the translation of its optimizer for that.
    """

    used: frozenset[str] = frozenset()
    unused: frozenset[str] = frozenset()
    needs_own_step: bool = False

    def joined(self, used: set[str], unused: set[str]) -> Usage:
        """Add the passes of all ranks."""
        of_ranks = ranks.all_gather([sorted(used), sorted(unused)], "the use of parameters")
        used_by_ranks, unused_by_ranks = zip(*of_ranks, strict=True)
        return Usage(
            self.used.union(*used_by_ranks),
            self.unused.union(*unused_by_ranks),
            self.needs_own_step,
        )

    def arrays(self) -> dict[str, np.ndarray]:
        """Return the entries of a checkpoint."""
        return {
            "usage_used": np.array(sorted(self.used), str),
            "usage_unused": np.array(sorted(self.unused), str),
            "usage_needs_own_step": np.array(self.needs_own_step),
        }

    @classmethod
    def stored_in(cls, arrays: Mapping[str, np.ndarray], model: Any) -> Usage:
        """Invert :meth:`arrays`. Without them, the run is taken to be like the model's trial."""
        if "usage_used" not in arrays:
            return cls(frozenset(model.parameter_names.values()) - model.unused_in_trial)
        used, unused = (frozenset(arrays[f"usage_{key}"].tolist()) for key in ("used", "unused"))
        return cls(used, unused, bool(arrays["usage_needs_own_step"]))
