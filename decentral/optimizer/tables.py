"""Schedules that JAX cannot trace, which a run evaluates in advance and reads from a table."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import itertools
import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.core
import jax.numpy as jnp
import numpy as np

from decentral._internal.values import as_list
from decentral.errors import Conflict

PREVIEW_ROWS = 256
"""The number of rates that traced code can read outside a run."""


class Setting(NamedTuple):
    """A number in a PyTorch parameter group, or the one at ``entry`` in a tuple such as betas."""

    group: int
    key: str
    entry: int | None = None

    def of(self, groups: Sequence[Mapping[str, Any]]) -> Any:
        """Return its value."""
        value = groups[self.group].get(self.key)
        return value if self.entry is None else value[self.entry]  # type: ignore[index]


@dataclasses.dataclass(frozen=True)
class Table:
    """The first values of a schedule. Later ones are NaN, so that they cannot go unnoticed.

    Attributes:
        content: The bytes of :attr:`rows`, which make tables hashable.
        every: The number of updates that share a row.
        settings: What a scheduler changes beyond one factor on all learning rates. These are the
            further columns, in which learning rates are relative like the factor.
        failure: Why the schedule has no further row, if it has ended.
    """

    content: bytes = dataclasses.field(repr=False)
    every: int
    settings: tuple[Setting, ...] = ()
    failure: str = ""

    @property
    def rows(self) -> np.ndarray:
        """The factor on the learning rate and the ``settings``, with one row for each step."""
        return np.frombuffer(self.content).reshape(-1, 1 + len(self.settings))

    @property
    def needs_own_step(self) -> bool:
        """Whether the schedule changes other settings than rates, which a translation cannot."""
        return any(setting.key != "lr" for setting in self.settings)

    def __call__(self, count: jax.Array) -> jax.Array:
        """Return the factor on the learning rate after ``count`` updates."""
        return self.row(count)[..., 0]

    def row(self, count: jax.Array) -> jax.Array:
        """Return the row that applies after ``count`` updates."""
        rows = jnp.asarray(self.rows, float)
        return jnp.take(rows, count // self.every, axis=0, fill_value=jnp.nan)


@dataclasses.dataclass(frozen=True)
class PythonSchedule:
    """A Python function of the step, or PyTorch's schedulers, of which a run makes a table.

    Attributes:
        source: The function, or private copies of the schedulers.
        every: The number of updates for which each of its rates is used.
    """

    source: Callable[[int], Any] | Schedulers
    every: int = 1

    def __repr__(self) -> str:
        name = getattr(self.source, "__name__", type(self.source).__name__)
        return f"{self.source if isinstance(self.source, Schedulers) else name}, every={self.every}"

    def __call__(self, count: jax.Array) -> jax.Array:
        """Return the factor on the learning rate after ``count`` updates."""
        is_traced = isinstance(count, jax.core.Tracer)
        return self.table(PREVIEW_ROWS * self.every if is_traced else int(count.max()) + 1)(count)

    def table(self, updates: int) -> Table:
        """Evaluate the schedule for a number of updates, or until it fails.

        Raises:
            InvalidInput: It fails at its first step.
        """
        source = self.source
        steps = source.rows() if isinstance(source, Schedulers) else _rows_of(source)
        rows: list[list[float]] = []
        failure = ""
        # PyTorch warns that no optimizer steps between the rows.
        with warnings.catch_warnings(action="ignore"), jax.core.eval_context():
            try:
                for row in itertools.islice(steps, math.ceil(updates / self.every)):
                    rows.append(list(map(float, row)))
                    if not 0 <= rows[-1][0] < math.inf:
                        failure = f"it gives the rate {rows.pop()[0]:g}"
                        break
            except Exception as error:
                failure = f"it raises {type(error).__name__}: {str(error).rstrip('.')}"
        if not rows:
            message = f"The schedule must map a step to a rate, but at step 0 {failure}."
            raise Conflict("optimizer.schedule", message)
        values, settings = np.array(rows), ()
        if isinstance(source, Schedulers):
            values, settings = source.columns(values)
        return Table(values.tobytes(), self.every, settings, failure)


def _rows_of(function: Callable[[int], Any]) -> Iterator[list[Any]]:
    return ([function(step)] for step in itertools.count())


class _GroupsOnly:
    """The part of an optimizer that its scheduler may read and change."""

    __slots__ = ("defaults", "param_groups")
    step = None

    def __init__(self, optimizer: Any) -> None:
        self.defaults = dict(getattr(optimizer, "defaults", {}))
        self.param_groups = [
            {key: copy.deepcopy(value) for key, value in group.items() if key != "params"}
            for group in optimizer.param_groups
        ]


@dataclasses.dataclass(frozen=True, eq=False)
class Schedulers:
    """Copies of schedulers, and of the settings of all parameter groups.

    Attributes:
        schedulers: The schedulers, which are advanced in this order.
        groups: The groups that they change, without their parameters.
        rates: The :func:`base_rates` of the groups.
    """

    schedulers: list[Any]
    groups: list[dict[str, Any]]
    rates: list[float]

    def __repr__(self) -> str:
        return " + ".join(type(each).__name__ for each in self.schedulers)

    @classmethod
    def of(cls, schedulers: Sequence[Any], optimizers: Sequence[Any]) -> Schedulers:
        """Copy schedulers, each of which must belong to one of the ``optimizers``."""
        for scheduler in schedulers:
            _advance_of(scheduler)
            if not any(is_scheduler_of(scheduler, optimizer) for optimizer in optimizers):
                message = (
                    f"{type(scheduler).__name__} schedules another optimizer. Pass both, as in "
                    "Optimizer(optimizer, schedule={'kind': scheduler, 'every': 1})."
                )
                raise Conflict("optimizer.schedule", message)
        stand_ins = list(map(_GroupsOnly, optimizers))
        copies: dict[int, Any] = dict(zip(map(id, optimizers), stand_ins, strict=True))
        originals = [group for each in optimizers for group in each.param_groups]
        groups = [group for each in stand_ins for group in each.param_groups]
        copies.update(zip(map(id, originals), groups, strict=True))
        return cls(copy.deepcopy(list(schedulers), copies), groups, base_rates(groups))

    @property
    def _settings(self) -> list[Setting]:
        """The learning rates, followed by the other numbers of the groups."""
        settings = [Setting(number, "lr") for number in range(len(self.groups))]
        for number, group in enumerate(self.groups):
            for key, value in group.items():
                items = enumerate(value) if isinstance(value, tuple | list) else [(None, value)]
                settings += [
                    Setting(number, key, index)
                    for index, item in items
                    if key != "lr" and type(item) in (int, float)
                ]
        return settings

    def rows(self) -> Iterator[list[Any]]:
        """Yield the leading learning rate and all settings, before each step of the schedulers."""
        running = copy.deepcopy(self)
        settings = [Setting(self._leader, "lr"), *self._settings]
        advances = list(map(_advance_of, running.schedulers))
        for step in itertools.count(1):
            yield [setting.of(running.groups) for setting in settings]
            for advance in advances:
                advance(step)

    @property
    def _leader(self) -> int:
        return next(number for number, rate in enumerate(self.rates) if rate > 0)

    def columns(self, rows: np.ndarray) -> tuple[np.ndarray, tuple[Setting, ...]]:
        """Reduce some :meth:`rows` to a factor, and the settings that do not follow from it."""
        n_rates = len(self.rates)
        unit = self.rates[self._leader]
        rows[:, : 1 + n_rates] /= unit
        factor, values = np.hsplit(rows, [1])
        expected = np.repeat(values[:1], len(values), axis=0)
        expected[:, :n_rates] = factor * self.rates / unit
        differs = np.count_nonzero(~np.isclose(values, expected, 1e-9, 1e-12), axis=0) > 0
        settings = tuple(itertools.compress(self._settings, differs))
        return np.hstack([factor, values[:, differs]]), settings


def base_rates(groups: Sequence[Mapping[str, Any]]) -> list[float]:
    """Return the learning rates that the user has chosen, before a scheduler changed them."""
    rates = [float(group.get("max_lr", group.get("initial_lr", group["lr"]))) for group in groups]
    return rates if any(rates) else [1.0] * len(rates)


def is_scheduler(value: Any) -> bool:
    """Return whether a value is, or lists, a scheduler of PyTorch or an object that acts as one."""
    return any(
        callable(getattr(each, "step", None))
        and not (isinstance(each, type) or hasattr(each, "param_groups"))
        for each in as_list(value)
    )


def is_scheduler_of(scheduler: Any, optimizer: Any) -> bool:
    """Return whether a scheduler holds an optimizer."""
    return any(value is optimizer for value in getattr(scheduler, "__dict__", {}).values())


def _advance_of(scheduler: Any) -> Callable[[int], Any]:
    """Return a function that moves a scheduler to its next step, given that step's number."""
    parameters = inspect.signature(scheduler.step).parameters.values()
    required = [
        each.name
        for each in parameters
        if each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD
    ]
    if not required:
        return lambda step: scheduler.step()
    takes_step = len(required) == 1 and any(word in required[0] for word in ("epoch", "step", "it"))
    if not takes_step or "Plateau" in type(scheduler).__name__:
        message = (
            f"{type(scheduler).__name__} reacts to a metric, so its rates are not known in "
            "advance. Use a fixed schedule, or continue the run with a lower learning rate."
        )
        raise Conflict("optimizer.schedule", message)
    # A scheduler of timm reacts to exactly one of these two methods.
    step_update = getattr(scheduler, "step_update", lambda step: None)
    return lambda step: (scheduler.step(step), step_update(step))
