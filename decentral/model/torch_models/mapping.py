"""The contexts in which ``torch.vmap`` computes for each row what that row would compute alone."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Sequence
from typing import Any, Literal, TypeVar

import jax
import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from decentral._internal import compat
from decentral._internal.global_generators import global_states
from decentral.simulation.contents import content_hash

T = TypeVar("T")
_aten = torch.ops.aten
_DROPOUT_DRAWS = (_aten.bernoulli.p, _aten.bernoulli_.float, _aten.native_dropout.default)
"""The operators of dropout, whose first argument has the rows as its first axis under ``vmap``."""


class NotMappableError(Exception):
    """The rows would get other results together than alone."""


class Mapper:
    """The caller of a model's mapped forward passes, which corrects them only if they need it.

    Mapped code cannot branch on its data, so it does the same in every call until the user edits
    something. It is therefore examined only after :meth:`expect_edits`. That pass is thrown away,
    because PyTorch may round otherwise while it is watched.
    """

    def __init__(self) -> None:
        self._route: Literal["plain", "corrected", "none"] | None = None

    def expect_edits(self) -> None:
        """Find out again how the next forward pass can be mapped, since its code may differ."""
        self._route = None

    def call(self, forward: Callable[[], T], seeds: Sequence[int], device: torch.device) -> T:
        """Return the result of a forward pass whose rows have these seeds. It may run repeatedly.

        Raises:
            NotMappableError: The rows would not get the results that they get alone.
        """
        is_cuda = device.type == "cuda"
        generator = (
            torch.cuda.default_generators[device.index] if is_cuda else torch.default_generator
        )
        if self._route is None:
            self._route = "none"
            before = content_hash([global_states(), generator.get_state()])
            with _MasksByRow(seeds, generator) as masks, _Corrections() as corrections:
                forward()
            if content_hash([global_states(), generator.get_state()]) == before:
                self._route = "corrected"
                # Some operators can be mapped only while they are watched.
                with contextlib.suppress(Exception):
                    if not (masks.is_used or corrections.is_used):
                        forward()
                        self._route = "plain"
        if self._route == "none":
            raise NotMappableError
        if self._route == "plain":
            return forward()
        with _MasksByRow(seeds, generator), _Corrections():
            return forward()


class _Corrections(TorchFunctionMode):
    """A context that replaces the functions which ``vmap`` would change without an error."""

    is_used = False

    def __torch_function__(
        self, func: Any, types: Sequence[type], args: tuple = (), kwargs: dict | None = None
    ) -> Any:
        for operand in jax.tree.leaves([*args, *(kwargs or {}).values()]):
            # The module has kept this parameter somewhere else, where it was not replaced.
            if isinstance(operand, torch.nn.Parameter) and operand.requires_grad:
                raise NotMappableError
        if func in _CORRECTED:
            self.is_used = True
            func = _CORRECTED[func]
        return func(*args, **(kwargs or {}))


def _requires_grad(tensor: torch.Tensor) -> bool:
    """Refuse the question, because a mapped tensor would deny it and so lose its hooks."""
    raise NotMappableError


def _dropout(inputs: torch.Tensor, p: float, training: bool, inplace: bool) -> torch.Tensor:
    """Draw the mask in the order of the input's memory, as a CPU does without ``vmap``."""
    if inputs.is_cuda or not training or not 0 < p < 1:
        return functional.dropout(inputs, p, training, inplace)
    mask = torch.empty_like(inputs).bernoulli_(1 - p).div_(1 - p)
    return inputs.mul_(mask) if inplace else inputs * mask


def _embedding(
    indices: torch.Tensor,
    table: torch.Tensor,
    padding_idx: int | None,
    norm_type: float,
    **options: Any,
) -> torch.Tensor:
    """Look up vectors. ``vmap`` joins the rows' tables, and then knows only the first one's end."""
    if any(options.values()):
        raise NotMappableError
    vectors = functional.embedding(_in_range(indices, len(table)), table)
    if padding_idx is None:
        return vectors
    return vectors.where(indices[..., None] != padding_idx % len(table), vectors.detach())


def _one_hot(indices: torch.Tensor, num_classes: int) -> torch.Tensor:
    return functional.one_hot(_in_range(indices, num_classes), num_classes)


def _in_range(indices: torch.Tensor, count: int) -> torch.Tensor:
    """Return the indices, after a lookup that fails unless they are from 0 to ``count - 1``."""
    valid = torch.arange(count, device=indices.device)
    return functional.embedding(indices, valid[:, None])[..., 0]


_CORRECTED: dict[Any, Any] = {
    functional.dropout: _dropout,
    functional.embedding: _embedding,
    functional.one_hot: _one_hot,
    inspect.getattr_static(torch.Tensor, "requires_grad").__get__: _requires_grad,
}


class _MasksByRow(compat.dispatch_mode_class()):
    """A context in which each row draws its dropout masks from a generator of its own."""

    def __init__(self, seeds: Sequence[int], generator: torch.Generator) -> None:
        super().__init__()
        self._generator = generator
        self._seeds = seeds
        self._states: dict[int, torch.Tensor] = {}

    @property
    def is_used(self) -> bool:
        return bool(self._states)

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: tuple = (), kwargs: dict | None = None
    ) -> Any:
        if func not in _DROPOUT_DRAWS:
            return func(*args, **(kwargs or {}))
        # A GPU's dropout takes no generator, so the default one stands in for each row's.
        generator = self._generator
        outside = generator.get_state()
        rows = []
        for k, (row, seed) in enumerate(zip(args[0], self._seeds, strict=True)):
            if k in self._states:
                generator.set_state(self._states[k])
            else:
                generator.manual_seed(seed)
            rows.append(func(row, *args[1:], **(kwargs or {})))
            self._states[k] = generator.get_state()
        generator.set_state(outside)
        if func is _aten.bernoulli_.float:
            return args[0]
        return jax.tree.map(lambda *parts: torch.stack(parts), *rows)
