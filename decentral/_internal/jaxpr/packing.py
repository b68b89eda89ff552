"""The storage of a pytree's tensors in a few flat buffers.

JAX and DLPack take host time for every array that they are given, whatever its size. The sequential
executor therefore passes buffers around, and only compiled code sees the tensors.
"""

from __future__ import annotations

import dataclasses
import math
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import cached_property, lru_cache, partial
from typing import Any, NamedTuple

import jax
import numpy as np
from jax import lax
from jax.core import ShapedArray
from jax.extend.core import Primitive
from jax.interpreters import mlir
from jax.tree_util import PyTreeDef

from decentral._internal.arrays import default_platform, is_key
from decentral._internal.gpu_code import WITHOUT_CUDA_GRAPHS
from decentral._internal.pytrees import PyTree

LARGEST_BUFFER_SIZE = 2**25
"""The number of entries up to which tensors share a buffer.

It bounds the temporary copies of a buffer.
"""
LARGEST_PACKED_SIZE_ON_CPU = 2**16
"""The size above which a CPU takes longer to copy a tensor than to pass it separately."""
MOST_SEPARATE_SCALARS = 8
"""The length up to which a list of scalars is passed item by item."""
_ALIGNMENT = 64


class Segment(NamedTuple):
    """The entries ``start:stop`` of a buffer, which hold one leaf of a pytree."""

    leaf: int
    shape: tuple[int, ...]
    start: int
    stop: int


@dataclasses.dataclass(frozen=True)
class Packing:
    """The assignment of a pytree's tensors to buffers.

    A buffer has one dtype and no padding. It is flat, unless it holds a single tensor,
    whose shape it keeps.

    Attributes:
        structure: The structure of the pytree.
        segments: For each buffer, the tensors that it holds.
        dtypes: The dtype of each buffer.
    """

    structure: PyTreeDef
    segments: tuple[tuple[Segment, ...], ...]
    dtypes: tuple[np.dtype, ...]

    @classmethod
    def of(cls, tree: PyTree, params: PyTree = None) -> Packing:
        """Return the packing of a pytree of arrays or shapes.

        Parts that may change separately never share a buffer, so that workers can share the
        unchanged ones. These parts are the subtrees that are shaped like the parameters, and the
        fields of tuples and dataclasses outside them. Without ``params``, every tensor is a
        buffer of its own.
        """
        leaves, structure = jax.tree.flatten(tree)
        counts = (
            [1] * len(leaves)
            if params is None
            else _part_lengths(structure, jax.tree.structure(params))
        )
        segments = []
        first = 0
        for count in counts:
            segments += _fill_buffers(leaves, range(first, first + count))
            first += count
        dtypes = [leaves[buffer[0].leaf].dtype for buffer in segments]
        return _first_equal(cls(structure, tuple(segments), tuple(dtypes)))

    def __hash__(self) -> int:
        # A packing is a static argument of compiled functions, so its hash must not
        # visit every tensor.
        return hash((self.structure.num_leaves, self.dtypes))

    @cached_property
    def buffer_shapes(self) -> list[jax.ShapeDtypeStruct]:
        """The shape and dtype of each buffer."""
        return [
            jax.ShapeDtypeStruct(
                segments[0].shape if len(segments) == 1 else (segments[-1].stop,), dtype
            )
            for segments, dtype in zip(self.segments, self.dtypes, strict=True)
        ]

    @cached_property
    def shapes(self) -> PyTree:
        """The pytree with the shape and dtype of each tensor."""
        return jax.eval_shape(self.unpack, self.buffer_shapes)

    def buffers_of(self, leaves: slice) -> slice:
        """Return the positions of the buffers that hold one field of a tuple."""
        first_leaves = [segments[0].leaf for segments in self.segments]
        return slice(
            bisect_left(first_leaves, leaves.start), bisect_left(first_leaves, leaves.stop)
        )

    def pack(self, tree: PyTree) -> list[Any]:
        """Return the buffers that hold a pytree of NumPy arrays, JAX arrays, tracers or shapes."""
        leaves = jax.tree.leaves(tree)
        return [join([leaves[segment.leaf] for segment in segments]) for segments in self.segments]

    def unpack(self, buffers: Sequence[Any]) -> PyTree:
        """Return the pytree that the buffers hold. The tensors of a NumPy buffer are views."""
        return self.unpack_each([buffers])[0]

    def unpack_each(self, rows: Sequence[Sequence[Any]]) -> list[PyTree]:
        """Unpack several lists of buffers. Pytrees that share a buffer also share its tensors."""
        trees = [[None] * self.structure.num_leaves for _ in rows]
        for segments, *buffers in zip(self.segments, *rows, strict=True):
            distinct = {id(buffer): buffer for buffer in buffers}
            tensors = {key: split(buffer, segments) for key, buffer in distinct.items()}
            for leaves, buffer in zip(trees, buffers, strict=True):
                for segment, tensor in zip(segments, tensors[id(buffer)], strict=True):
                    leaves[segment.leaf] = tensor
        return [self.structure.unflatten(leaves) for leaves in trees]


@partial(jax.tree_util.register_dataclass, data_fields=["buffers"], meta_fields=["packing"])
@dataclasses.dataclass(frozen=True)
class Packed:
    """A pytree of tensors in its packed form, whose leaves are the buffers."""

    buffers: list[Any]
    packing: Packing

    @classmethod
    def of(cls, tree: PyTree, params: PyTree = None) -> Packed:
        """Pack a pytree of arrays as :meth:`Packing.of` prescribes."""
        packing = Packing.of(tree, params)
        return cls(packing.pack(tree), packing)

    def unpack(self) -> PyTree:
        """Return the pytree of tensors."""
        return self.packing.unpack(self.buffers)

    def with_tensors(self, tree: PyTree) -> Packed:
        """Pack another pytree of the same shapes and dtypes."""
        return Packed(self.packing.pack(tree), self.packing)


def join(tensors: Sequence[Any]) -> Any:
    """Return the buffer that holds the given tensors, which is a NumPy array if they all are."""
    if len(tensors) == 1:
        return tensors[0]
    if all(isinstance(tensor, np.ndarray | np.generic) for tensor in tensors):
        return np.concatenate(tensors, axis=None)
    if isinstance(tensors[0], jax.ShapeDtypeStruct):
        return jax.ShapeDtypeStruct((sum(tensor.size for tensor in tensors),), tensors[0].dtype)
    return join_p.bind(*tensors)


def split(buffer: Any, segments: tuple[Segment, ...]) -> list[Any]:
    """Return the tensors of one buffer."""
    if len(segments) == 1:
        return [buffer]
    if isinstance(buffer, np.ndarray):
        return [buffer[segment.start : segment.stop].reshape(segment.shape) for segment in segments]
    return split_p.bind(buffer, shapes=tuple(segment.shape for segment in segments))


@lru_cache(maxsize=256)
def _first_equal(packing: Packing) -> Packing:
    """Return one object for equal packings, so that calls can compare them by identity."""
    return packing


def _part_lengths(node: PyTreeDef, params: PyTreeDef) -> Iterator[int]:
    """Yield the number of leaves in each part of a tree structure that is packed separately."""
    if node.num_leaves <= 1 or node == params:
        yield node.num_leaves
    elif node.node_data()[0] is Packed:
        yield from [1] * node.num_leaves
    elif _has_fields(node, params) or _contains(node, params):
        for child in node.children():
            yield from _part_lengths(child, params)
    else:
        yield node.num_leaves


def _has_fields(node: PyTreeDef, params: PyTreeDef) -> bool:
    kind = node.node_data()[0]
    # A model may itself be a dataclass. It then also appears with masked or compressed tensors.
    if kind is not tuple and params.num_nodes > 1 and kind is params.node_data()[0]:
        return False
    return issubclass(kind, tuple) or dataclasses.is_dataclass(kind)


def _contains(node: PyTreeDef, params: PyTreeDef) -> bool:
    if node.num_nodes <= params.num_nodes:
        return node == params
    return any(_contains(child, params) for child in node.children())


def _fill_buffers(leaves: Sequence[Any], part: range) -> list[tuple[Segment, ...]]:
    """Distribute the leaves with the indices ``part`` over as few buffers as the limits allow."""
    sizes = {index: math.prod(leaves[index].shape) for index in part}
    largest_packed_size = (
        LARGEST_PACKED_SIZE_ON_CPU if default_platform() == "cpu" else LARGEST_BUFFER_SIZE
    )
    # A few scalars, such as the indices of an event, are passed one by one.
    is_few_scalars = len(part) <= MOST_SEPARATE_SCALARS and not any(
        leaves[index].shape for index in part
    )
    # If most of the work is on large tensors, packing the others would only lengthen
    # the compilation.
    is_worth_packing = not is_few_scalars and sum(sizes.values()) <= largest_packed_size * len(part)
    buffers: list[list[Segment]] = []
    # For each dtype, the buffer to which tensors are currently added.
    open_buffer_by_dtype: dict[Any, list[Segment]] = {}
    # Tensors of odd sizes come last, so that the others are aligned for vector instructions
    # without padding.
    for index in sorted(part, key=lambda index: -math.gcd(sizes[index], _ALIGNMENT)):
        leaf = leaves[index]
        size = sizes[index]
        # A tensor that is not packed gets a buffer of its own.
        is_packed = is_worth_packing and size <= largest_packed_size and not is_key(leaf)
        buffer = open_buffer_by_dtype.get(leaf.dtype) if is_packed else None
        if buffer is None or buffer[-1].stop + size > LARGEST_BUFFER_SIZE:
            buffer = []
            buffers.append(buffer)
        start = buffer[-1].stop if buffer else 0
        buffer.append(Segment(index, tuple(leaf.shape), start, start + size))
        if is_packed:
            open_buffer_by_dtype[leaf.dtype] = buffer
    # The buffers are ordered by the index of their first leaf.
    return sorted(map(tuple, buffers))


def _join(*tensors: jax.Array) -> jax.Array:
    return lax.concatenate([lax.reshape(tensor, (tensor.size,)) for tensor in tensors], 0)


def _split(buffer: jax.Array, *, shapes: Sequence[tuple[int, ...]]) -> list[jax.Array]:
    pieces = lax.split(buffer, [math.prod(shape) for shape in shapes])
    return [lax.reshape(piece, shape) for piece, shape in zip(pieces, shapes, strict=True)]


_compiled_split = jax.jit(_split, static_argnames="shapes", compiler_options=WITHOUT_CUDA_GRAPHS)


def _split_eagerly(buffer: jax.Array, *, shapes: Sequence[tuple[int, ...]]) -> list[jax.Array]:
    (device,) = buffer.devices()
    if device.platform != "cpu":
        return _compiled_split(buffer, shapes=shapes)
    # NumPy saves the compilation of one loop per tensor. It makes a copy, because the buffer
    # may be overwritten.
    pieces = np.split(np.array(buffer), np.cumsum([math.prod(shape) for shape in shapes[:-1]]))
    return jax.device_put(list(map(np.reshape, pieces, shapes)), device)


# As primitives, these two steps can be recognized in a traced program, and removed
# where they cancel.
join_p = Primitive("join_tensors")
join_p.def_impl(jax.jit(_join))
join_p.def_abstract_eval(
    lambda *tensors: ShapedArray((sum(tensor.size for tensor in tensors),), tensors[0].dtype)
)
mlir.register_lowering(join_p, mlir.lower_fun(_join, multiple_results=False))

split_p = Primitive("split_buffer")
split_p.multiple_results = True
split_p.def_impl(_split_eagerly)
split_p.def_abstract_eval(
    lambda buffer, *, shapes: [ShapedArray(shape, buffer.dtype) for shape in shapes]
)
mlir.register_lowering(split_p, mlir.lower_fun(_split, multiple_results=True))
