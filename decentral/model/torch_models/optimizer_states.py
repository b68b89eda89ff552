"""The state of PyTorch optimizers as two arrays of fixed sizes, which a worker can store.

Each tensor gets a *slot* in one of these. Everything else is written behind them as JSON, which
refers to functions, classes and parameters by their position in a list of known objects. Reading a
state therefore needs no pickle.
"""

from __future__ import annotations

import enum
import json
import math
import re
import sys
import types
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from decentral.optimizer.torch_copies import parameters_of, with_inner

_PLAIN = (type(None), bool, int, float, str)
_CONSTANTS = (
    *(type, enum.Enum, torch.dtype, torch.layout, torch.memory_format, types.ModuleType),
    *(types.FunctionType, types.BuiltinFunctionType, types.MethodType),
)
_ALIGNMENT_BYTES = 16
_SPARE_TEXT_BYTES = 1024
_NUMBER = re.compile(r"-?(\d[\d.e+-]*|Infinity)|NaN|true|false|null")

Entries = dict[str, Any]
"""The encoded key and value of each item, by the number of its dictionary and by its key."""
_Tensors = dict[tuple, tuple[int, torch.Tensor]]
"""Each tensor with its slot, by its place in memory."""


class UnforeseenState(Exception):
    """A state does not fit into the arrays that were sized for it."""


class Buffers(NamedTuple):
    """The arrays of a state.

    Attributes:
        floats: The floating-point tensors that the parameters' dtype can hold.
        raw: The bytes of the other tensors, followed by the text.
    """

    floats: torch.Tensor
    raw: torch.Tensor


class _Slot(NamedTuple):
    is_raw: bool
    start: int
    stop: int
    shape: torch.Size
    dtype: torch.dtype

    def view(self, buffers: Buffers) -> torch.Tensor:
        if self.is_raw:
            return buffers.raw[self.start : self.stop].view(self.dtype).view(self.shape)
        return buffers.floats[self.start : self.stop].view(self.shape)


class StateLayout:
    """The place of each value of some optimizers in a worker's arrays.

    It grows with every state that it encodes, until :meth:`freeze` is called.

    Attributes:
        sizes: The lengths of the two :class:`Buffers`.
    """

    def __init__(self, optimizers: Sequence[Any], dtype: torch.dtype) -> None:
        every = with_inner(optimizers)
        # These are the dictionaries that hold the state.
        places = [
            place
            for each in every
            for place in (vars(each), each.defaults, each.state, *each.param_groups)
        ]
        self._places: list[dict] = list({id(place): place for place in places}.values())
        lists = [each.param_groups for each in every]
        lists += [group["params"] for groups in lists for group in groups]
        hooks = [x for each in every for name, x in vars(each).items() if name.endswith("_hooks")]
        self._known = [*parameters_of(every), *every, *self._places, *lists, *hooks]
        self._positions = {id(each): position for position, each in enumerate(self._known)}
        self._dtype = dtype
        self._slots: list[_Slot] = []
        self._slot_numbers: dict[tuple, int] = {}
        self._is_frozen = False
        self.sizes = [0, 0]
        self._text_bytes = 0
        self._initial, tensors = self.entries()
        self._initial_tensors = {slot: tensor.detach().clone() for slot, tensor in tensors.items()}

    def freeze(self) -> None:
        """Fix the sizes, with room for lists of numbers that still grow."""
        self._is_frozen = True
        self._text_bytes = 2 * self._text_bytes + _SPARE_TEXT_BYTES
        self.sizes[1] += self._text_bytes

    def entries(self) -> tuple[Entries, dict[int, torch.Tensor]]:
        """Return the present entries of the optimizers, and their tensors by slot."""
        entries = {}
        tensors: _Tensors = {}
        for number, place in enumerate(self._places):
            for key, value in place.items():
                encoded_key = self._encoded(key, (), tensors)
                name = f"{number} {encoded_key}"
                entries[name] = [number, encoded_key, self._encoded(value, (name,), tensors)]
        if not self._is_frozen:
            # The size must not depend on the values, which a continued run may change.
            longest = _NUMBER.sub(repr(-sys.float_info.max), json.dumps(entries))
            self._text_bytes = max(self._text_bytes, len(longest))
        return entries, dict(tensors.values())

    def name_of(self, place: dict, key: str) -> str:
        """Return the name of a dictionary's item among the entries."""
        return f"{next(k for k, each in enumerate(self._places) if each is place)} {key}"

    def initial_buffers(self, device: torch.device) -> Buffers:
        """Return the state before the first step."""
        buffers = Buffers(
            torch.zeros(self.sizes[0], dtype=self._dtype, device=device),
            torch.zeros(self.sizes[1], dtype=torch.uint8, device=device),
        )
        self._store_tensors(self._initial_tensors, buffers)
        return buffers

    def load(self, buffers: Buffers) -> Entries:
        """Give the optimizers a state, and return the entries that steps have changed.

        Its tensors are views of ``buffers`` where possible.
        """
        changes = json.loads(self._text_of(buffers).cpu().numpy().tobytes().rstrip(b"\0") or "{}")
        for place in self._places:
            place.clear()
        for number, key, value in filter(None, (self._initial | changes).values()):
            self._places[number][self._decoded(key, buffers)] = self._decoded(value, buffers)
        return changes

    def store(self, buffers: Buffers) -> None:
        """Write the optimizers' state into ``buffers``.

        Unchanged entries are left out, so that a continued run can have other hyperparameters.
        """
        entries, tensors = self.entries()
        changes = {
            name: entry for name, entry in entries.items() if entry != self._initial.get(name)
        }
        text = json.dumps(changes | dict.fromkeys(self._initial.keys() - entries.keys())).encode()
        if len(text) > self._text_bytes:
            raise UnforeseenState
        self._store_tensors(tensors, buffers)
        padded = bytearray(text.ljust(self._text_bytes, b"\0"))
        self._text_of(buffers).copy_(torch.frombuffer(padded, dtype=torch.uint8))

    def _text_of(self, buffers: Buffers) -> torch.Tensor:
        return buffers.raw[-self._text_bytes :] if self._is_frozen else buffers.raw[:0]

    def _store_tensors(self, tensors: dict[int, torch.Tensor], buffers: Buffers) -> None:
        views = ((self._slots[slot].view(buffers), tensor) for slot, tensor in tensors.items())
        # Most have been updated in place. Another may be the view of a slot that is overwritten.
        moved = [
            (view, tensor.detach().clone()) for view, tensor in views if not _is_same(view, tensor)
        ]
        for view, tensor in moved:
            view.copy_(tensor)

    def _encoded(self, value: Any, path: tuple, tensors: _Tensors) -> Any:
        cls = type(value)
        if cls in _PLAIN:
            return value
        if id(value) in self._positions or isinstance(value, _CONSTANTS):
            return ["known", self._position_of(value)]
        if isinstance(value, torch.Tensor) and value.ndim:
            # A tensor that is listed in several places must remain one tensor.
            memory = value.data_ptr(), value.shape, value.stride(), value.dtype
            if memory not in tensors:
                tensors[memory] = self._slot_of(value, path), value
            slot, _ = tensors[memory]
            return ["tensor", slot, *(() if value.is_contiguous() else value.dim_order())]
        if isinstance(value, torch.Tensor):
            return ["scalar", value.item(), self._position_of(value.dtype), value.is_cpu]
        if isinstance(value, np.ndarray | np.generic):
            return ["array", value.tolist(), value.dtype.str]
        if isinstance(value, bytes):
            return ["bytes", value.hex()]
        if cls is dict:
            pairs = [(self._encoded(key, path, tensors), item) for key, item in value.items()]
            return ["dict", *([k, self._encoded(x, (*path, str(k)), tensors)] for k, x in pairs)]
        tag = cls.__name__
        if cls not in (list, tuple):
            tag, value = "object", _reduced(value)
        return [tag, *(self._encoded(x, (*path, k), tensors) for k, x in enumerate(value))]

    def _decoded(self, encoded: Any, buffers: Buffers) -> Any:
        if not isinstance(encoded, list):
            return encoded
        match encoded:
            case "known", position:
                return self._known[position]
            case "tensor", slot, *order:
                tensor = self._slots[slot].view(buffers).to(self._slots[slot].dtype)
                # The order of the axes in memory affects the rounding of decompositions.
                return (
                    tensor.permute(order).contiguous().permute(*np.argsort(order))
                    if order
                    else tensor
                )
            case "scalar", value, dtype, is_cpu:
                device = "cpu" if is_cpu else buffers.floats.device
                return torch.scalar_tensor(value, dtype=self._known[dtype], device=device)
            case "array", values, dtype:
                return np.array(values, dtype)[()]
            case "bytes", digits:
                return bytes.fromhex(digits)
            case "dict", *pairs:
                return {self._decoded(k, buffers): self._decoded(x, buffers) for k, x in pairs}
        tag, *items = encoded
        items = [self._decoded(item, buffers) for item in items]
        if tag == "object":
            return _rebuilt(*items)
        return tuple(items) if tag == "tuple" else items

    def _position_of(self, constant: Any) -> int:
        if id(constant) not in self._positions:
            if self._is_frozen:
                raise UnforeseenState
            if _refers_to_original(constant):
                raise TypeError("it holds a function that refers to the original, unlike a method")
            self._positions[id(constant)] = len(self._known)
            self._known.append(constant)
        return self._positions[id(constant)]

    def _slot_of(self, tensor: torch.Tensor, path: tuple) -> int:
        key = path, tensor.shape, tensor.dtype
        if key not in self._slot_numbers:
            if self._is_frozen:
                raise UnforeseenState
            is_raw = not tensor.is_floating_point() or tensor.itemsize > self._dtype.itemsize
            start = self.sizes[is_raw]
            length = tensor.nbytes if is_raw else tensor.numel()
            unit = _ALIGNMENT_BYTES if is_raw else 1
            self.sizes[is_raw] += unit * math.ceil(length / unit)
            self._slot_numbers[key] = len(self._slots)
            self._slots.append(_Slot(is_raw, start, start + length, tensor.shape, tensor.dtype))
        return self._slot_numbers[key]


def _refers_to_original(constant: Any) -> bool:
    """Return whether a function has captured an optimizer or a tensor, which a copy would share."""
    if not isinstance(constant, types.FunctionType):
        return False
    captured = [cell.cell_contents for cell in constant.__closure__ or ()]
    captured += constant.__defaults__ or ()
    return any(isinstance(each, torch.optim.Optimizer | torch.Tensor) for each in captured)


def _is_same(view: torch.Tensor, tensor: torch.Tensor) -> bool:
    return view.data_ptr() == tensor.data_ptr() and view.stride() == tensor.stride()


def _reduced(value: Any) -> list:
    """Take an object apart as ``copy`` does: a function, its arguments, a state and items."""
    function, arguments, state, items, pairs = (*value.__reduce_ex__(2), None, None, None)[:5]
    return [function, arguments, state, list(items or ()), dict(pairs or ())]


def _rebuilt(function: Any, arguments: tuple, state: Any, items: list, pairs: dict) -> Any:
    value = function(*arguments)
    if state is not None:
        value.__setstate__(state) if hasattr(value, "__setstate__") else vars(value).update(state)
    if items:
        value.extend(items)
    if pairs:
        value.update(pairs)
    return value
