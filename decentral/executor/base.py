"""The interface between a simulation and its executor, and the code that both executors share.

A *bank* is an array of states or buffers of one kind, a *slot* is the buffer of one gradient or message in flight, and a *row* is
a batch of independent events.
"""

from __future__ import annotations

import abc
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar

import jax
import numpy as np

from decentral.algorithm import Algorithm
from decentral.errors import Conflict, InvalidInput
from decentral.executor.batched.schedule import BatchShapes
from decentral.executor.devices import Devices
from decentral.executor.program import ExecutionContext, Program
from decentral.executor.start import Start
from decentral.executor.targets import Targets
from decentral.jaxpr.kernel import shapes_like
from decentral.problem import Problem
from decentral.results.model import FinalModels
from decentral.results.record import Record
from decentral.trace.stream import Window
from decentral.trace.trace import Trace

Piece = tuple[int, int, int, int, int]
"""A part of a run that is executed in one step, as ``(first row, last row, first section, last section, record)``.

``record`` is the index of the evaluation at the end of the part, or -1 if there is none. A row is a batch of independent events.
A section is a sequence of rows, followed by group operations such as an all-reduce. For the sequential executor, every event is a
row.
"""


@dataclass(frozen=True, eq=False)
class RunLayout:
    """Everything that an executor needs to know about a run in order to allocate its states and execute its events.

    It does not change during the run. Several attributes refer to the kinds of data that a run stores, by names such as
    ``"worker"`` (a worker's state) and ``"message"`` (a message in flight).

    Attributes:
        trace: The events of the run. If they are generated part by part, this is a ``Stream``, which has the same totals.
        problems: The problem of each seed.
        record: The recording options.
        devices: The user's choice of devices, or None.
        initial_states: The states that the user gave, or None to create them with the algorithm's ``init``.
        shapes: The array shapes of an earlier batched run whose compiled code this run may reuse, or None.
        program: The types of events and the problem, which together determine the compiled code.
        context: The arrays that events read, namely the hyperparameters, the random keys and the data.
        targets: The reference values of the metrics, such as the optimum and the held-out samples.
        start: The object that creates the initial states.
        holder: Where the trained models are stored: ``"worker"``, ``"server"`` or ``"stage"`` (for pipelines).
        served: Whether both the workers and the servers have states of their own.
        models: The number of models per seed.
        per_problem: Whether the seeds have different problems.
        elements: The shapes and dtypes of one item of each kind of data, by name.
        element_bytes: The size in bytes of one item of each kind of data, by name.
        used: The names of the kinds of data that at least one event uses.
        unit_s: The algorithm's unit of time, in seconds.
    """

    trace: Trace
    problems: Sequence[Problem]
    record: Record
    devices: Devices | None
    initial_states: Any
    shapes: BatchShapes | None
    program: Program
    context: ExecutionContext
    targets: Targets
    start: Start
    holder: str
    served: bool
    models: int
    per_problem: bool
    elements: Mapping[str, Any]
    element_bytes: Mapping[str, int]
    used: frozenset[str]
    unit_s: float

    @property
    def replicas(self) -> int:
        """The number of seeds. Each seed has its own set of workers, which is called a replica."""
        return len(self.trace.replicas)

    @property
    def dtype(self) -> np.dtype:
        """The dtype of the parameters."""
        return np.dtype(self.program.problem.dtype)

    @cached_property
    def parameter_shapes(self) -> Any:
        """The shapes and dtypes of the parameters of one model."""
        return shapes_like(jax.eval_shape(self.program.problem.initial, jax.random.key(0)))

    @property
    def state_shapes(self) -> Any:
        """The shapes and dtypes of the state of one model."""
        return self.elements[self.holder]

    @property
    def state_banks(self) -> dict[str, int]:
        """A dictionary that counts the run's states by their kind of owner, over all seeds.

        For example, it is ``{"worker": 16}`` for a gossip run with 8 workers and 2 seeds.
        """
        trace = self.trace
        names = ("worker", "server") if self.served else dict(trace.banks) or (self.holder,)
        return {name: trace.persistent[name] * self.replicas for name in names}

    @property
    def roots(self) -> list[jax.Array]:
        """The JAX random key of each seed, from which the keys of its workers are derived."""
        return [jax.random.key(replica.seed or 0) for replica in self.trace.replicas]

    def among_models(self, members: np.ndarray | None) -> np.ndarray | None:
        """Return the mask ``members`` if workers hold the evaluated models, and otherwise None."""
        return members if self.holder == "worker" else None

    def among_model_states(self, members: np.ndarray | None) -> np.ndarray | None:
        """Return the mask ``members`` if workers hold the evaluated non-trainable states, and otherwise None."""
        return members if self.model_state_holder == "worker" else None

    @property
    def model_state_holder(self) -> str:
        """The kind of node whose non-trainable state is evaluated."""
        rule = self.program.model_state
        # A server that receives no model state cannot be evaluated with its own.
        has_local_state = rule is not None and (rule.local_state or not rule.is_averaged)
        return "worker" if self.served and has_local_state else self.holder

    @property
    def model_state_bank(self) -> str | None:
        """The ``bank`` of :meth:`Executor.states` that has the evaluated non-trainable states."""
        return "worker" if self.model_state_holder == "worker" else None

    @property
    def log_bank(self) -> str | None:
        """The ``bank`` of :meth:`Executor.states` that has the losses of the latest batches."""
        return "worker" if self.served else None


def whole_state(state: Any) -> Any:
    """Select all of a state."""
    return state


def model_state_of(state: Any) -> Any:
    """Select the non-trainable part of a model's state."""
    return state.model_state


class Executor(abc.ABC):
    """The base class of executors, which hold the workers' states, apply events to them and compute their metrics.

    Attributes:
        name: The value of the argument ``executor`` that selects this class.
        slots: The largest number of gradients, messages or activations in flight, for each kind of buffer.
    """

    name: ClassVar[str]
    slots: dict[str, int]

    def __init__(self, layout: RunLayout) -> None:
        self.layout = layout

    @abc.abstractmethod
    def plan_window(self, window: Window, trace: Trace, events: np.ndarray, is_first: bool) -> list[Piece]:
        """Divide the next part of a run's events into steps, each of which one call of :meth:`advance` executes.

        A long run loads its events into memory in consecutive parts, called windows. A short run has a single window.

        Args:
            window: The window to plan, which also gives the positions at which metrics are evaluated.
            trace: The events of this window. Any unequal weights of the workers in the objective must already be applied to them.
            events: The number of events before each evaluation of the metrics, for the whole run.
            is_first: Whether this is the first window of the run.

        Returns:
            One tuple per step. It holds the four arguments of :meth:`advance`, and then the index of the evaluation that follows
            the step, or -1 if none does.
        """

    @abc.abstractmethod
    def allocate(self) -> None:
        """Create the initial states. Raise :class:`~decentral.InvalidInput` first if the run would not fit into memory."""

    @abc.abstractmethod
    def compile(self) -> None:
        """Compile in advance the JAX functions that execute the events. No state is changed."""

    @abc.abstractmethod
    def advance(self, first: int, last: int, section: int, end: int) -> None:
        """Apply the next part of the run's events to the states.

        The devices may still be computing afterward, unless a record or the end of the run follows.

        The arguments are index ranges that :meth:`plan_window` has computed. The plan groups independent events into batches. It
        groups consecutive batches into sections, each of which ends with collective operations such as an all-reduce.

        Args:
            first: The index of the first batch to execute.
            last: The index after the last batch to execute.
            section: The index of the first section to complete.
            end: The index after the last section to complete.
        """

    @abc.abstractmethod
    def last_write_s(self, record: int | None) -> np.ndarray:
        """Return the simulated time in seconds at which each state was last updated, for all workers and then all servers.

        Args:
            record: None to get the times as of the end of the run, or an index to get them as of one evaluation of the metrics.
                Index 0 is the first evaluation in the part of the run that is currently in memory.
        """

    @abc.abstractmethod
    def measure(self, elapsed: np.ndarray, members: np.ndarray | None) -> dict[str, np.ndarray]:
        """Compute the metrics of the current states, and return them by name as arrays with one value per seed.

        ``elapsed`` is the time since each model's last update. If the algorithm changes its state continuously between updates,
        each model is evaluated as it would be after that time. ``members`` is a mask ``(seeds, workers)`` of the workers
        that count, or None if no worker can fail.
        """

    def metric_names(self, elapsed: np.ndarray) -> Iterable[str]:
        """Return the names of the metrics that :meth:`measure` computes from the workers' states."""
        return self.measure(elapsed, None)

    @abc.abstractmethod
    def states(self, select: Callable[[Any], Any] = whole_state, bank: str | None = None) -> Any:
        """Return the algorithm's current states as one pytree of NumPy arrays, stacked along a leading axis.

        Args:
            select: A function that picks the wanted part of a state. By default, the whole state is returned.
            bank: ``"worker"`` for the states of all workers, or ``"server"`` for those of all servers. By default, there is one
                state per trained model, whether a worker, a server or a pipeline holds it.
        """

    @abc.abstractmethod
    def magnitudes(self) -> np.ndarray:
        """Return the largest absolute value in each model's state, which is infinite if any value is not finite."""

    @abc.abstractmethod
    def final(
        self, models: slice, algorithms: Sequence[Algorithm], elapsed: np.ndarray, members: np.ndarray | None
    ) -> tuple[Callable[[], Any] | None, Callable[[], FinalModels]]:
        """Return two functions with which a ``Result`` fetches the final states and the final parameters on demand.

        The functions take no arguments. They do not refer to this executor, so its memory can be freed. The first
        is None if the states are too large to keep.

        Args:
            models: The models to include, as a slice of the list of all models of all seeds.
            algorithms: The algorithm of each included seed.
            elapsed: The time from each model's last update to the end of the run. It matters for algorithms whose state changes
                continuously between updates.
            members: A mask ``(seeds, models)`` of the models that count in the average, or None for all.
        """

    @abc.abstractmethod
    def arrays(self) -> Mapping[str, np.ndarray]:
        """Return all states, and all gradients and messages in flight, as named NumPy arrays for a checkpoint."""

    @abc.abstractmethod
    def load(self, arrays: Mapping[str, np.ndarray], *, grow: bool) -> None:
        """Restore the states, and the gradients and messages in flight, from a checkpoint that :meth:`arrays` returned.

        If ``grow`` is true, the checkpoint may come from a run that reserved space for fewer gradients and messages than this
        one.
        """

    @property
    @abc.abstractmethod
    def rounding(self) -> Any:
        """The settings of this executor that affect floating-point rounding, such as its batch widths.

        A run can continue exactly from the end of a shorter run only if these settings are equal.
        """

    @abc.abstractmethod
    def info(self) -> dict[str, Any]:
        """Return entries for ``Result.info`` that describe the execution."""

    def model_states(self) -> Any:
        """Return the non-trainable states of a ``ModelProblem``, such as BatchNorm statistics.

        The first axis of each leaf indexes the seeds, and the second the workers or servers that hold a state.
        """
        layout = self.layout
        return _by_replica(self.states(model_state_of, layout.model_state_bank), layout.replicas)


def _by_replica(tree: Any, replicas: int) -> Any:
    return jax.tree.map(lambda leaf: leaf.reshape(replicas, len(leaf) // replicas, *leaf.shape[1:]), tree)


def stored_array(arrays: Mapping[str, np.ndarray], name: str, dtype: Any) -> np.ndarray:
    """Return an array of a checkpoint, or raise :class:`InvalidInput` if it is missing or has another dtype."""
    value = arrays.get(name)
    if value is not None and value.dtype == np.dtype(f"V{dtype.itemsize}"):
        value = value.view(dtype)  # An npz file stores types such as bfloat16 as raw bytes.
    if value is None or value.dtype != dtype:
        raise other_states()
    return value


def other_states() -> InvalidInput:
    """Build the error that reports a checkpoint whose states have other shapes or dtypes than the run needs."""
    message = (
        "The checkpoint belongs to another run, because its states have other shapes or dtypes than this run needs. Use a "
        "checkpoint of this run, or start a new run."
    )
    return Conflict("checkpoint", message)


def cut_into_pieces(
    window: Window, rows: np.ndarray, segments: Sequence[int], capacity: int, group_capacity: int
) -> list[Piece]:
    """Divide consecutive events into steps that are small enough for one call of ``Executor.advance``.

    The events have already been grouped into batches of independent events. Consecutive batches form a section, which ends with
    collective operations such as an all-reduce. A step ends at the next evaluation of the metrics, or earlier if it is full.

    Args:
        window: The events to divide, with the positions at which metrics are evaluated.
        rows: The index of the first batch of each section, followed by the total number of batches.
        segments: The section indices at which steps must be cut: the start, each evaluation of the metrics, and the end.
        capacity: The largest number of batches in one step.
        group_capacity: The largest number of sections in one step.

    Returns:
        One tuple ``(first, last, section, end, evaluation)`` per step. The step covers the batches ``range(first, last)`` and the
        sections ``range(section, end)``. ``evaluation`` is the index of the evaluation that follows it, or -1 if none does.
    """
    pieces, records = [], len(window.barriers)
    for segment, (section, end) in enumerate(itertools.pairwise(segments)):
        barrier, row = window.first_barrier + segment if segment < records else -1, int(rows[section])
        while True:
            # A step has as many whole sections as fit. A section that does not fit is cut between its rows.
            whole = int(np.searchsorted(rows, row + capacity, side="right")) - 1
            upto = min(whole, section + group_capacity, end)
            if upto >= end:
                pieces.append((row, int(rows[end]), section, end, barrier))
                break
            stop = int(rows[upto]) if upto > section else row + capacity
            pieces.append((row, stop, section, max(upto, section), -1))
            row, section = stop, max(upto, section)
    return [piece for piece in pieces if piece[1] > piece[0] or piece[3] > piece[2] or piece[4] >= 0]
