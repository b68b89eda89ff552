"""The contexts in which ``torch.vmap`` computes for each row what that row would compute alone."""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from decentral._internal import compat
from decentral._internal.global_generators import global_states

_aten = torch.ops.aten
_DROPOUT_DRAWS = (_aten.bernoulli.p, _aten.bernoulli_.float, _aten.native_dropout.default)
"""The operators of dropout, whose first argument has the rows as its first axis under ``vmap``."""


class NotMappableError(Exception):
    """The rows would get other results together than alone."""


@contextlib.contextmanager
def as_if_alone(dropout_seeds: Sequence[int], device: torch.device) -> Iterator[None]:
    """Return the context of a call of ``vmap``, whose rows have these seeds if they use dropout.

    Raises:
        NotMappableError: The code has drawn other random numbers, which the rows would share.
    """
    is_cuda = device.type == "cuda"
    generator = torch.cuda.default_generators[device.index] if is_cuda else torch.default_generator

    def states() -> list[bytes]:
        return [
            state.numpy().tobytes() if torch.is_tensor(state) else pickle.dumps(state)
            for state in (*global_states(), generator.get_state())
        ]

    before = states()
    masks = _MasksByRow(dropout_seeds, generator) if dropout_seeds else contextlib.nullcontext()
    with masks, _Corrections():
        yield
    if states() != before:
        raise NotMappableError


class _Corrections(TorchFunctionMode):
    """A context that replaces the functions which ``vmap`` would change without an error."""

    def __torch_function__(
        self, func: Any, types: Sequence[type], args: tuple = (), kwargs: dict | None = None
    ) -> Any:
        # A mapped tensor denies that it requires a gradient, so its hooks would be left out.
        if getattr(func, "__self__", None) is torch.Tensor.requires_grad:
            raise NotMappableError
        return _CORRECTED.get(func, func)(*args, **(kwargs or {}))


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
    valid = torch.arange(len(table), device=table.device)
    indices = functional.embedding(indices, valid[:, None])[..., 0]  # This checks their range.
    vectors = functional.embedding(indices, table)
    if padding_idx is None:
        return vectors
    return vectors.where(indices[..., None] != padding_idx % len(table), vectors.detach())


_CORRECTED: dict[Any, Any] = {functional.dropout: _dropout, functional.embedding: _embedding}


class _MasksByRow(compat.dispatch_mode_class()):
    """A context in which each row draws its dropout masks from a generator of its own."""

    def __init__(self, seeds: Sequence[int], generator: torch.Generator) -> None:
        super().__init__()
        self._generator = generator
        own = torch.Generator(generator.device)
        self._states = [own.manual_seed(seed).get_state() for seed in seeds]

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: tuple = (), kwargs: dict | None = None
    ) -> Any:
        if func not in _DROPOUT_DRAWS:
            return func(*args, **(kwargs or {}))
        # A GPU's dropout takes no generator, so the default one stands in for each row's.
        generator = self._generator
        outside = generator.get_state()
        rows = []
        for k, (row, state) in enumerate(zip(args[0], self._states, strict=True)):
            generator.set_state(state)
            rows.append(func(row, *args[1:], **(kwargs or {})))
            self._states[k] = generator.get_state()
        generator.set_state(outside)
        if func is _aten.bernoulli_.float:
            return args[0]
        return jax.tree.map(lambda *parts: torch.stack(parts), *rows)
