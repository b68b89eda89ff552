"""The compressors by name, and the compression of whole messages."""

from __future__ import annotations

import copy
import dataclasses
import math
from collections.abc import Mapping
from typing import Any

import jax

from decentral._internal.config.kinds import Kinds, build_from_table
from decentral._internal.pytrees import PyTree
from decentral.algorithm.compression.base import Compressor, Encoded, Ordered
from decentral.algorithm.compression.quantizers import (
    E3M0,
    BFloat16,
    Float16,
    Sign,
    StochasticInt4,
    StochasticInt8,
)
from decentral.algorithm.compression.sparsifiers import BlockTopK, RandomK, TopK
from decentral.problem.base import Problem
from decentral.problem.layouts import Labels

COMPRESSORS = Kinds(
    {
        "top_k": TopK,
        "random_k": RandomK,
        "block_top_k": BlockTopK,
        "sign": Sign,
        "fp16": Float16,
        "bf16": BFloat16,
        "int8": StochasticInt8,
        "int4": StochasticInt4,
        "e3m0": E3M0,
        "sketch": "decentral._internal.lazy_names:Sketch",
    }
)
"""The class of every compressor by its ``kind`` in a spec."""


def as_compressor(value: Compressor | str | Mapping | None) -> Compressor | None:
    """Build a compressor from its name or a table. None means no compression."""
    return None if value is None else build_from_table("compressor", value, COMPRESSORS, Compressor)


def compressor_table(compressor: Compressor) -> dict[str, Any]:
    """Return the table from which :func:`as_compressor` builds a compressor.

    A user's own compressor gets the name of its class as its kind, which only describes it.
    """
    kinds = (kind for kind, cls in COMPRESSORS.items() if type(compressor) is cls)
    kind = next(kinds, type(compressor).__name__)
    fields = dataclasses.fields(compressor) if dataclasses.is_dataclass(compressor) else ()
    settings = {field.name: getattr(compressor, field.name) for field in fields if field.init}
    return {"kind": kind, **{name: value for name, value in settings.items() if value is not None}}


def with_layouts(algorithm: Any, problem: Problem) -> Any:
    """Return a copy of an algorithm whose compressors know the layouts of the problem's model."""
    bound = copy.copy(algorithm)
    for name, value in vars(algorithm).items():
        if isinstance(value, Ordered):
            compressor = copy.copy(value)
            object.__setattr__(compressor, "layouts", Labels.of(problem.layouts))
            object.__setattr__(bound, name, compressor)
    return bound


def compress(compressor: Compressor | None, tree: PyTree, key: jax.Array) -> PyTree:
    """Return the compressed form of ``tree``, or ``tree`` itself if ``compressor`` is None."""
    return tree if compressor is None else compressor.compress(tree, key)


def decompress(payload: PyTree) -> PyTree:
    """Return a message with its compressed leaves decoded to dense arrays.

    Other leaves are unchanged.
    """

    def dense(node: Any) -> Any:
        if not isinstance(node, Encoded):
            return node
        decoded = node.compressor.decode(node.sent, node.layout.standard_shape)
        return node.layout.restore(decoded).astype(node.dtype)

    return jax.tree.map(dense, payload, is_leaf=lambda node: isinstance(node, Encoded))


def is_coarse(compressor: Compressor | None) -> bool:
    """Return whether a compressor is coarser than int8, and so unfit for whole models."""
    size = 1000
    return compressor is not None and compressor.delta(size) < StochasticInt8().delta(size)


def contraction(compressor: Compressor | None, params: PyTree) -> float:
    """Return the smallest ``Compressor.delta`` of a model's tensors, or 1 if uncompressed."""
    if compressor is None:
        return 1.0
    sizes = [math.prod(leaf.shape) for leaf in jax.tree.leaves(params)]
    return min((compressor.delta(size) for size in sizes if size), default=1.0)
