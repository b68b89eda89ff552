"""The conversion between the sequential executor's store and the arrays of a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping

import jax
import numpy as np

from decentral.arrays import is_key, unwrap_keys, wrap_keys
from decentral.executor.base import (
    RunLayout,
    other_states,
    stored_array,
)
from decentral.executor.devices import fetched
from decentral.executor.sequential.interpreter import START, EventInterpreter


def checkpoint_arrays(interpreter: EventInterpreter) -> dict[str, np.ndarray]:
    """Return all states, and all gradients and messages in flight, as named NumPy arrays for a checkpoint.

    An array that several states share is stored once. Index tables record which arrays make up each state and each buffer.
    """
    store, numbers, tables = interpreter.store, {}, {}
    for (bank, index), element in sorted(store.elements.items()):
        row = [index, *(numbers.setdefault(buffer, len(numbers)) for buffer in element)]
        tables.setdefault(f"elements_{bank}", []).append(row)
    arrays = {f"state_{number}": fetched(buffer.value) for buffer, number in numbers.items()}
    return arrays | {name: np.array(rows) for name, rows in tables.items()} | interpreter.clock.arrays()


def load_checkpoint(
    layout: RunLayout, interpreter: EventInterpreter, arrays: Mapping[str, np.ndarray]
) -> None:
    """Replace the states and the messages in flight with those of a checkpoint."""
    store, clock = interpreter.store, interpreter.clock
    tables = {
        name.removeprefix("elements_"): rows for name, rows in arrays.items() if name.startswith("elements_")
    }
    if any(len(tables.get(bank, ())) != count for bank, count in layout.state_banks.items()):
        raise other_states()
    elements, buffers = {}, {}
    for bank, rows in tables.items():
        shapes = interpreter.packing(layout.elements["worker" if bank == START else bank]).buffer_shapes
        plain = jax.eval_shape(unwrap_keys, shapes)
        if rows.shape[1] != 1 + len(shapes):
            raise other_states()
        for index, *numbers in rows.tolist():
            for number, shape, like in zip(numbers, shapes, plain, strict=True):
                value = stored_array(arrays, f"state_{number}", like.dtype)
                if value.shape != like.shape:
                    raise other_states()
                buffers[number] = wrap_keys(value, shape) if is_key(shape) else value
            elements[bank, index] = numbers
    # A shorter run without outages has no states to reset to, so this run keeps its own.
    for place in [place for place in store.elements if place[0] != START]:
        store.release(store.elements.pop(place))
    adopted = {number: store.adopt(value)[0] for number, value in buffers.items()}
    for place, numbers in elements.items():
        store.put(place, store.hold(adopted[number] for number in numbers))
    store.release(adopted.values())
    clock.load(arrays)
