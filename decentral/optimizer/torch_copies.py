"""Copies of PyTorch optimizers without their parameters, from which workers build their own."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from decentral.errors import Conflict


class _Stored:
    """An optimizer's attributes. The optimizer itself would lose most of them in a pickle."""

    original_class: type


class SavedOptimizers:
    """Optimizers as they were given, whose parameters are replaced by empty tensors.

    Attributes:
        machines: The working copies that runs have built, by what they were built for.
    """

    def __init__(self, optimizers: Sequence[Any]) -> None:
        torch = sys.modules["torch"]
        self._count = len(optimizers)
        self.machines: dict[tuple, Any] = {}
        every = with_inner(optimizers)
        empty: dict[int, Any] = {}
        for parameter in parameters_of(optimizers):
            stand_in = empty[id(parameter)] = torch.empty(0).as_subclass(type(parameter))
            vars(stand_in.requires_grad_(parameter.requires_grad)).update(vars(parameter))
        for optimizer in every:
            _check(optimizer, empty.keys())

        def stored(optimizer: Any) -> _Stored:
            result = _Stored()
            result.original_class = type(optimizer)
            return result

        self._stored = _recast(every, stored, empty)
        # deepcopy has listed the objects that it has copied under this key.
        tensors = filter(torch.is_tensor, empty.get(id(empty), ()))
        storages = {p.untyped_storage().data_ptr() for p in parameters_of(optimizers) if p.numel()}
        if any(tensor.untyped_storage().data_ptr() in storages for tensor in tensors):
            raise refusal(optimizers[0], "holds views of its parameters, such as their data")

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"machines": {}}

    def _definition(self) -> Any:
        return self._stored

    def rebuilt(self) -> list[Any]:
        """Return new copies of the optimizers."""
        every = _recast(self._stored, lambda each: object.__new__(each.original_class), {})
        return every[: self._count]


def with_inner(optimizers: Iterable[Any]) -> list[Any]:
    """Return optimizers, followed by those that they wrap, as Lookahead does."""
    base = sys.modules["torch.optim"].Optimizer
    found = list(optimizers)
    for optimizer in found:  # The loop also visits the inner optimizers that it appends.
        found += [x for x in vars(optimizer).values() if isinstance(x, base) and x not in found]
    return found


def parameters_of(optimizers: Iterable[Any]) -> list[Any]:
    """Return the parameters of all groups."""
    return [p for each in optimizers for group in each.param_groups for p in group["params"]]


def refusal(optimizer: Any, reason: str) -> Conflict:
    """Return the error for an optimizer that workers cannot run."""
    return Conflict(
        "optimizer",
        f"{type(optimizer).__name__} {reason}. Workers can run an optimizer whose step() needs "
        "only its parameters and their gradients, and whose state has a fixed size.",
    )


def _check(optimizer: Any, addresses: Iterable[int]) -> None:
    """Reject an optimizer whose copy would silently compute something else."""
    if callable(getattr(optimizer, "eval", None)):
        raise refusal(optimizer, "needs calls of its train() and eval()")
    for place in (vars(optimizer), *optimizer.param_groups):
        for value in place.values():
            if isinstance(value, sys.modules["torch"].nn.Module):
                raise refusal(optimizer, "holds a module")
            items = value if isinstance(value, dict | set | list | tuple) else ()
            if any(type(item) is int and item in addresses for item in items):
                raise refusal(optimizer, "looks up its parameters by id() instead of by tensor")


def _recast(objects: list[Any], create: Callable[[Any], Any], copies: dict[int, Any]) -> list[Any]:
    """Copy the attributes of objects, which may refer to each other, into objects of new types."""
    copies |= {id(each): create(each) for each in objects}
    # A scheduler replaces `step` with a function that refers to the original.
    attributes = [
        {name: item for name, item in vars(each).items() if name not in ("step", "original_class")}
        for each in objects
    ]
    for each, copied in zip(objects, copy.deepcopy(attributes, copies), strict=True):
        vars(copies[id(each)]).update(copied)
    return [copies[id(each)] for each in objects]
