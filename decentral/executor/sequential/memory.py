"""The prediction and the check of the sequential executor's memory use."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from decentral.errors import Conflict
from decentral.executor.base import (
    RunLayout,
)
from decentral.executor.devices import Devices, free_device_bytes
from decentral.executor.memory import COPIES, size_of
from decentral.executor.sequential.initial import start_interpreter
from decentral.executor.sequential.records import Recorder
from decentral.executor.sequential.store import Store
from decentral.host_memory import require_memory
from decentral.jaxpr.kernel import Call, Kernel
from decentral.trace.slots import assign_slots
from decentral.trace.trace import Trace

DRY_RUN_EVENTS = 2000
"""The minimum number of events in the dry run that predicts the sequential executor's memory use.

For later events, the prediction uses the peak number of gradients and messages in flight.
"""
NEGLIGIBLE_BYTES = 2**26
"""The amount of memory in bytes that is too small to be worth checking.

A run needs no dry run if its states take less than this even when they share no arrays.
"""
EVALUATION_COPIES = 2
"""The copies of the parameters that a record needs: the average model, and one worker's model after ``flow``."""
_WORKING = "activations and other working memory"
_MEMORY_ADVICE = (
    "Use fewer workers or seeds, an optimizer with less state, or smaller batches with problem.accumulate. Delete "
    "earlier results that are no longer needed. If messages pile up on slow links, send fewer of them."
)


class _MemoryGuard:
    """A guard that stops a run before its states fill the memory and the operating system kills the process.

    The memory of a run is normally estimated from its events before it starts. That is impossible if the protocol decides on its
    events by reading the workers' states. This guard therefore checks the free memory during the run, as the states grow.

    Args:
        expected_bytes: The size up to which the states are known to fit.
        step_bytes: The largest number of bytes that one event adds to the states.
        working_bytes: The memory that one event needs beside the states.
    """

    def __init__(self, expected_bytes: float, step_bytes: float, working_bytes: float) -> None:
        self._checked_bytes, self._working_bytes = expected_bytes, working_bytes
        self._step_bytes = max(step_bytes, NEGLIGIBLE_BYTES)

    def __call__(self, total_bytes: int) -> None:
        if total_bytes <= self._checked_bytes:
            return
        # The second step covers the event that passes the next check.
        parts = {"more states and messages": 2 * self._step_bytes, _WORKING: self._working_bytes}
        held = f"The states and messages already take {total_bytes / 2**30:,.3g} GiB and are still growing."
        require_memory(parts, f"{held} {_MEMORY_ADVICE}")
        self._checked_bytes = total_bytes + self._step_bytes


class MemoryCheck:
    """The check that a run fits into memory."""

    def __init__(
        self,
        layout: RunLayout,
        trace: Trace,
        slots: dict[str, int],
        devices: Sequence[Any],
        limits: Devices | None,
    ) -> None:
        self.layout = layout
        self._trace = trace
        self.slots = slots
        self.devices = devices
        self._limits = limits

    def store(self) -> Store:  # noqa: D102
        capacity, working = self._check_memory()
        store, layout = Store(self.devices, capacity), self.layout
        step = max(
            layout.element_bytes[bank]
            for bank in (*layout.state_banks, *layout.used & layout.element_bytes.keys())
        )
        on_host = working if self.devices[0].platform == "cpu" else 0.0
        store.on_peak = _MemoryGuard(max(self.estimated_bytes - working, NEGLIGIBLE_BYTES), step, on_host)
        return store

    def _check_memory(self) -> tuple[float, float]:
        """Predict the peak memory of the run, and raise an error if it does not fit.

        Returns:
            A pair ``(capacity, working)`` of sizes in bytes. ``capacity`` is the memory that states may occupy on each device, or
            infinity if no limit is needed. ``working`` is the temporary memory of the computations, for example for activations.
        """
        layout, trace, problem = self.layout, self._trace, self.layout.program.problem
        sizes, limit = layout.element_bytes, free_device_bytes(self.devices, self._limits)
        unshared = sum(count * sizes[bank] for bank, count in (layout.state_banks | self.slots).items())
        model_bytes = problem.working_bytes(self.devices[0])
        if layout.holder == "stage" or unshared < min(NEGLIGIBLE_BYTES, (limit - model_bytes) / COPIES):
            parts = {"states and messages": unshared, _WORKING: model_bytes or (COPIES - 1) * unshared}
            self.estimated_bytes = require_memory(parts, _MEMORY_ADVICE)
            return math.inf, parts[_WORKING]
        copy_bytes = size_of(self.layout.parameter_shapes)
        # The dry run counts the gradient itself.
        working = [model_bytes - copy_bytes]
        # A model evaluates its workers one at a time.
        stacked_copies = layout.targets.recorded.size if problem.model is None else 0
        working.append((EVALUATION_COPIES + stacked_copies) * copy_bytes)

        def on_call(kernel: Kernel, call: Call, device: int) -> None:
            kernel.executable(call, self.devices[device])
            working[-1] = max(working[-1], call.temporary_bytes[self.devices[device]])

        events = min(len(trace), max(DRY_RUN_EVENTS, 12 * trace.total_workers))
        early = assign_slots(trace.part(0, events))[1]
        # A slot of a pairwise exchange shares both of its messages with the slot at the other end.
        later = sum(
            (count - early.get(bank, 0)) * sizes[bank] / (1 + (bank == "pair"))
            for bank, count in self.slots.items()
        )
        store = self._dry_run(events, math.inf, on_call)
        reserve, capacity = max(working), math.inf
        # Without events nothing shows how far the states will grow, so they have to be able to leave the device.
        if store.peak_device_bytes + later + reserve > limit or (not events and limit < math.inf):
            capacity = max(0.0, limit - reserve)
            needed = self._dry_run(events, capacity, None).peak_device_bytes + reserve
            if needed > limit:
                message = (
                    f"A single event needs about {needed / 2**30:,.3g} GiB, of which {reserve / 2**30:,.3g} are working memory, "
                    f"but only {limit / 2**30:,.3g} GiB are free on a device."
                )
                raise Conflict("memory", f"{message} {_MEMORY_ADVICE}")
        parts = {
            f"the states of {trace.total_workers:,} workers and their messages": store.peak_bytes + later,
            _WORKING: reserve * len(self.devices),
        }
        self.estimated_bytes = sum(parts.values())
        # The host holds what does not fit on an accelerator, and at the end of the run it holds all states.
        require_memory(
            parts if self.devices[0].platform == "cpu" else dict([next(iter(parts.items()))]), _MEMORY_ADVICE
        )
        return capacity, parts[_WORKING]

    def _dry_run(self, events: int, capacity_bytes: float, on_call: Callable | None) -> Store:
        """Predict the memory use of a run by executing its events on array shapes only, without any arithmetic.

        Args:
            events: The number of events to execute, from the start of the run.
            capacity_bytes: The memory that states may occupy on each device.
            on_call: An optional function that is notified of each computation that a real run would perform.

        Returns:
            The ``Store`` that tracked the arrays. Its attributes ``peak_bytes`` and ``peak_device_bytes`` hold the peak memory.
        """
        store = Store(self.devices, capacity_bytes, is_dry=True)
        interpreter = start_interpreter(self.layout, self._trace, store)
        interpreter.runner.on_call = on_call
        interpreter.advance(0, events)
        for model in range(self.layout.models * self.layout.replicas):
            Recorder(self.layout, interpreter)._view(interpreter, model, 0.0)  # The final models are kept.
        return store
