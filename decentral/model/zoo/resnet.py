"""Residual networks for small images, and the reversible RevNet of PETRA's paper."""

from __future__ import annotations

import dataclasses
import math

import jax

from decentral._internal.gpu_code import is_tracing_waves
from decentral._internal.pytrees import PyTree
from decentral.errors import InvalidInput, check_integer
from decentral.model.zoo.convnet import MOST_BLOCKS, MOST_CHANNELS
from decentral.model.zoo.layers import (
    batch_norm,
    convolution,
    dense,
    initial_statistics,
    neutral,
    normal_arrays,
)
from decentral.model.zoo.network import (
    Block,
    Network,
    Output,
    check_sizes,
    join_streams,
    residual,
    split_streams,
)


@dataclasses.dataclass(frozen=True)
class ResNet(Network):
    """A 3 x 3 convolution, groups of basic blocks, global average pooling and a dense layer.

    The plain network is torchvision's, with the small stem that is usual for CIFAR. The reversible
    one is that of ``models_RevNet.py`` in https://github.com/stephane-rivaud/PETRA.

    Attributes:
        image_shape: The height, width and number of color channels of an image.
        classes: The number of classes.
        widths: The number of channels in each group of blocks, per stream if the
            network is reversible.
        blocks_per_group: The number of blocks in each group. The first block of a later group
            halves the image.
        reversible: Whether the blocks that keep the image's size work on two streams, and
            can be inverted.
    """

    image_shape: tuple[int, int, int]
    classes: int
    widths: tuple[int, ...] = (64, 128, 256, 512)
    blocks_per_group: int = 2
    reversible: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "widths", check_sizes("problem.network.widths", self.widths))
        check_integer("problem.network.blocks_per_group", self.blocks_per_group, 1, MOST_BLOCKS)
        check_integer("problem.network.widths", max(self.widths, default=1), 1, MOST_CHANNELS)
        if not self.widths:
            raise InvalidInput("problem.network.widths", self.widths, "at least one width")

    @property
    def _streams(self) -> int:
        return 2 if self.reversible else 1

    def blocks(self) -> list[Block]:
        blocks = [
            Block("stem", self._stem, state=initial_statistics(self._streams * self.widths[0]))
        ]
        for group, width in enumerate(self.widths):
            statistics = initial_statistics(width)
            state = {"norm_1": statistics, "norm_2": statistics}
            block = Block(f"block_{group}", _basic_block, state=state)
            if self.reversible:
                block = residual(block.name, _branch, reversible=True, state=state)
            members = [block] * self.blocks_per_group
            if group:
                downsample = _downsample if self.reversible else _basic_block
                members[0] = Block(
                    f"down_{group}", downsample, state=state | {"shortcut": statistics}
                )
            blocks += members
        return [*blocks, Block("head", _head)]

    def init(self, key: jax.Array) -> list[PyTree]:
        channels = self._streams * self.widths[0]
        blocks = [
            {"conv": self._kernel(3, self.image_shape[-1], channels), "norm": neutral(channels)}
        ]
        for group, width in enumerate(self.widths):
            members = [self._block(width, width)] * self.blocks_per_group
            if group:
                inputs = self.widths[group - 1]
                shortcut = {"conv": self._kernel(1, inputs, width), "norm": neutral(width)}
                members[0] = self._block(inputs, width) | {"shortcut": shortcut}
            blocks += members
        head = _default_layer((self._streams * self.widths[-1], self.classes))
        return _drawn(key, [*blocks, head])

    def _kernel(self, side: int, inputs: int, outputs: int) -> PyTree:
        shape = (side, side, inputs, outputs)
        if self.reversible:
            return _default_layer(shape)
        return {"weight": _Random(shape, (2 / (side * side * outputs)) ** 0.5, is_uniform=False)}

    def _block(self, inputs: int, outputs: int) -> PyTree:
        return {
            "conv_1": self._kernel(3, inputs, outputs),
            "norm_1": neutral(outputs),
            "conv_2": self._kernel(3, outputs, outputs),
            "norm_2": neutral(outputs),
        }

    def _stem(
        self, params: PyTree, state: PyTree, images: jax.Array, key: jax.Array | None
    ) -> Output:
        x, state = _layer(params["conv"], params["norm"], state, images, key)
        x = jax.nn.relu(x)
        return Output(split_streams(x) if self.reversible else x, state)


@dataclasses.dataclass(frozen=True)
class _Random:
    """An array to be drawn from U(-scale, scale) or N(0, scale^2)."""

    shape: tuple[int, ...]
    scale: float
    is_uniform: bool = True


def _default_layer(shape: tuple[int, ...]) -> PyTree:
    """Describe PyTorch's default weight and bias."""
    bound = math.prod(shape[:-1]) ** -0.5
    return {"weight": _Random(shape, bound), "bias": _Random(shape[-1:], bound)}


def _drawn(key: jax.Array, tree: PyTree) -> PyTree:
    """Replace each ``_Random`` by its array, in one draw because each draw must be compiled."""
    shapes = [leaf.shape for leaf in jax.tree.leaves(tree) if isinstance(leaf, _Random)]
    normals = iter(normal_arrays(key, shapes))

    def array(leaf: _Random | jax.Array) -> jax.Array:
        if not isinstance(leaf, _Random):
            return leaf
        normal = next(normals)
        return leaf.scale * (jax.lax.erf(normal / 2**0.5) if leaf.is_uniform else normal)

    return jax.tree.map(array, tree)


def _layer(
    kernel: PyTree,
    norm: PyTree,
    state: PyTree,
    x: jax.Array,
    key: jax.Array | None,
    stride: int = 1,
) -> tuple[jax.Array, PyTree]:
    if is_tracing_waves():
        # Under vmap, XLA's own convolution becomes a grouped one, which takes 1.7 times as long.
        x = convolution({"weight": kernel["weight"]}, x, stride)
    else:
        border = len(kernel["weight"]) // 2
        layout = ("NHWC", "HWIO", "NHWC")
        x = jax.lax.conv_general_dilated(
            x, kernel["weight"], (stride, stride), [(border, border)] * 2, dimension_numbers=layout
        )
    return batch_norm(norm, state, x + kernel.get("bias", 0), training=key is not None)


def _two_layers(
    params: PyTree, state: PyTree, x: jax.Array, key: jax.Array | None
) -> tuple[jax.Array, jax.Array, PyTree]:
    """Return the outputs of a block's two layers, the first rectified, and the new state."""
    stride = 2 if "shortcut" in params else 1
    hidden, first = _layer(params["conv_1"], params["norm_1"], state["norm_1"], x, key, stride)
    hidden = jax.nn.relu(hidden)
    change, second = _layer(params["conv_2"], params["norm_2"], state["norm_2"], hidden, key)
    return hidden, change, state | {"norm_1": first, "norm_2": second}


def _shortcut(
    params: PyTree, state: PyTree, x: jax.Array, key: jax.Array | None
) -> tuple[jax.Array, PyTree]:
    if "shortcut" not in params:
        return x, state
    weights = params["shortcut"]
    x, statistics = _layer(weights["conv"], weights["norm"], state["shortcut"], x, key, stride=2)
    return x, state | {"shortcut": statistics}


def _basic_block(params: PyTree, state: PyTree, x: jax.Array, key: jax.Array | None) -> Output:
    _, change, state = _two_layers(params, state, x, key)
    shortcut, state = _shortcut(params, state, x, key)
    return Output(jax.nn.relu(shortcut + change), state)


def _branch(params: PyTree, state: PyTree, x: jax.Array, key: jax.Array | None) -> Output:
    _, change, state = _two_layers(params, state, x, key)
    return Output(jax.nn.relu(change), state)


def _downsample(params: PyTree, state: PyTree, streams: PyTree, key: jax.Array | None) -> Output:
    """Map ``(x1, x2)`` to ``(S(x2) + G(h), h)`` with ``h = F(x1)``, where S and F have stride 2.

    In PETRA's code, an in-place ReLU makes the second stream the rectified ``h``.
    """
    hidden, change, state = _two_layers(params, state, streams[0], key)
    shortcut, state = _shortcut(params, state, streams[1], key)
    return Output((shortcut + jax.nn.relu(change), hidden), state)


def _head(params: PyTree, state: None, streams: PyTree, key: jax.Array | None) -> Output:
    return Output(dense(params, join_streams(streams).mean((1, 2))))
