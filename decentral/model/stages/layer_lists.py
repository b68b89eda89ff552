"""The handling of a list of layers that the adapters share when they divide a model into stages."""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from decentral._internal.memoization import SameObject
from decentral.errors import Conflict, InvalidInput


def listed_layers(stages: Any, model: Any) -> list[Any]:
    """Return the callables that ``stages`` lists, with names looked up and lists flattened."""
    if isinstance(stages, str | Mapping) or not isinstance(stages, Iterable):
        raise InvalidInput(
            "stages", stages, "a list of the model's layers, in the order of the forward pass"
        )
    layers = []
    for entry in stages:
        layer = submodule(model, entry) if isinstance(entry, str) else entry
        if isinstance(layer, Sequence) or type(layer).__name__ == "ModuleList":
            layers += listed_layers(layer, model)
        elif callable(layer):
            layers.append(layer)
        else:
            raise InvalidInput("stages", entry, "submodules, their names, or functions")
    if not layers:
        raise InvalidInput("stages", stages, "a list with at least one layer")
    return layers


def submodule(model: Any, name: str) -> Any:
    """Return the part of a model that has a dotted name, such as ``"blocks.0"``."""
    try:
        for part in name.split("."):
            model = model[int(part)] if part.isdigit() else getattr(model, part)
    except (AttributeError, LookupError, TypeError):
        raise Conflict("stages", f"The model has no submodule or method {name!r}.") from None
    return model


def is_reversible(layer: Any) -> bool:
    """Return whether a layer has a method that reconstructs its input."""
    return callable(getattr(type(layer), "inverse", None))


def is_normalization(layer: Any) -> bool:
    """Return whether a layer is a BatchNorm, a LayerNorm or the like, in any framework."""
    names = ("BatchNorm", "LayerNorm", "GroupNorm", "InstanceNorm", "RMSNorm")
    return any(base.__name__.endswith(names) for base in type(layer).__mro__)


def stage_starts(layers: Sequence[Any], has_weights: Sequence[bool]) -> list[int]:
    """Return the first layer of each stage, if every stage has one layer with weights.

    Other layers join the stage before them, so that feedback arrives after the activation function.
    After a reversible layer, they join the next stage instead, because the layer would
    lose its inverse.
    """
    main = [j for j, flag in enumerate(has_weights) if flag]
    pairs = itertools.pairwise(main)
    return [0, *(left + 1 if is_reversible(layers[left]) else right for left, right in pairs)]


def call_layer(layer: Callable, x: Any, **keywords: Any) -> Any:
    """Apply a layer to activations.

    A tuple or a dictionary is unpacked if the layer has an argument for each entry.
    """
    if isinstance(x, tuple | dict):
        positional = x if isinstance(x, tuple) else ()
        named = keywords | x if isinstance(x, dict) else keywords
        try:
            bound = inspect.signature(layer).bind(*positional, **named)
        except (TypeError, ValueError):
            return layer(x, **keywords)
        # The optional second argument of an Equinox layer is not an activation.
        if "state" in named or "state" not in bound.arguments:
            return layer(*positional, **named)
    return layer(x, **keywords)


def coupled(
    block: Callable, x: Any, axis: int, concatenate: Callable, *, inverse: bool = False
) -> Any:
    """Map a pair ``(a, b)``, or an array's halves, to ``(b + block(a), a)``, or back.

    This is the additive coupling of a reversible network. ``concatenate`` is that of the
    framework of ``x``.
    """
    is_pair = isinstance(x, tuple | list)
    if is_pair:
        first, second = x
    else:
        # Plain indexing splits the axis in both JAX and PyTorch.
        leading_slices = (slice(None),) * (axis % x.ndim)
        half = x.shape[axis] // 2
        first = x[(*leading_slices, slice(half))]
        second = x[(*leading_slices, slice(half, None))]
    requirement = (
        f"Reversible splits its input into two halves, here of the shapes {list(first.shape)} and "
        f"{list(second.shape)}. They must be equal, and the block must take and return that shape."
    )
    try:
        residual = block(second if inverse else first)
    except (RuntimeError, TypeError, ValueError) as error:
        raise Conflict("block", f"{requirement} The block failed with: {error}") from error
    if not first.shape == second.shape == residual.shape:
        raise Conflict("block", f"{requirement} The block returns {list(residual.shape)}.")
    pair = (second, first - residual) if inverse else (second + residual, first)
    return pair if is_pair else concatenate(pair, axis)


# -- applying the user's layers to a copy of the model ---------------------------------------------


def moved(layers: Sequence[Any], model: Any, copy: Any, module_type: type) -> list[Any]:
    """Return layers that refer to the submodules and arrays of ``copy`` instead of ``model``.

    The parts of the two models are paired by walking through their attributes together.
    """
    copy_of = {}
    visited = set()
    pending = [(model, copy)]
    while pending:
        original, copied = pending.pop()
        if SameObject(original) in visited or isinstance(original, types.FunctionType):
            continue
        visited.add(SameObject(original))
        if isinstance(original, module_type) or hasattr(original, "shape"):
            copy_of[SameObject(original)] = copied
        copied_children = _children(copied, module_type)
        pending += [
            (child, copied_children[name])
            for name, child in _children(original, module_type).items()
            if name in copied_children
        ]

    def visit(value: Any) -> Any:
        key = SameObject(value)
        if key not in copy_of:
            copy_of[key] = value  # A reference cycle ends here.
            old = _children(value, module_type)
            new = {name: visit(child) for name, child in old.items()}
            if any(new[name] is not old[name] for name in old):
                copy_of[key] = _with_children(value, new)
        return copy_of[key]

    return [visit(layer) for layer in layers]


def _children(value: Any, module_type: type) -> Mapping[Any, Any]:
    """Return the objects to which a module, a container or a function refers.

    A function's globals are keyed by name, and the variables of its closure by position.
    """
    if isinstance(value, module_type):
        return vars(value)
    if isinstance(value, dict):
        return value
    if type(value) in (list, tuple):
        return dict(enumerate(value))
    if isinstance(value, types.MethodType):
        return {"self": value.__self__}
    if isinstance(value, functools.partial):
        return {"func": value.func, "args": value.args, "keywords": value.keywords}
    if not isinstance(value, types.FunctionType):
        return {}
    children: dict[Any, Any] = {
        "__defaults__": value.__defaults__,
        "__kwdefaults__": value.__kwdefaults__,
    }
    children |= {
        name: value.__globals__[name]
        for name in _names(value.__code__)
        if name in value.__globals__
    }
    for index, cell in enumerate(value.__closure__ or ()):
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            children[index] = cell.cell_contents
    return children


def _names(code: types.CodeType) -> set[str]:
    nested = [
        _names(constant) for constant in code.co_consts if isinstance(constant, types.CodeType)
    ]
    return set(code.co_names).union(*nested)


def _with_children(value: Any, children: dict[Any, Any]) -> Any:
    """Return a shallow copy of ``value`` in which the result of :func:`_children` is replaced."""
    if isinstance(value, dict):
        return children
    if type(value) in (list, tuple):
        return type(value)(children.values())
    if isinstance(value, types.MethodType):
        return types.MethodType(value.__func__, children["self"])
    if isinstance(value, functools.partial):
        return functools.partial(children["func"], *children["args"], **children["keywords"])
    if isinstance(value, types.FunctionType):
        return _function_with(value, children)
    # What remains is a module. Writing to its __dict__ bypasses __init__, and works even
    # if it is frozen.
    module = object.__new__(type(value))
    vars(module).update(children)
    return module


def _function_with(function: types.FunctionType, variables: dict) -> types.FunctionType:
    """Copy a function with other values of its closure, its globals and its default arguments."""
    positions = range(len(function.__closure__ or ()))
    closure = tuple(types.CellType(variables.pop(position, None)) for position in positions)
    # The remaining variables have names, and replace the globals of those names.
    copied = types.FunctionType(
        function.__code__, function.__globals__ | variables, closure=closure
    )
    copied.__defaults__ = variables["__defaults__"]
    copied.__kwdefaults__ = variables["__kwdefaults__"]
    return copied
