"""The reversible residual network (RevNet) on which the pipeline-parallel method PETRA was published."""

from __future__ import annotations

import dataclasses
import functools

import jax

from decentral._internal.pytrees import PyTree
from decentral.errors import InvalidInput
from decentral.model.zoo.layers import Linear, batch_norm, convolution, dense, initial_statistics, neutral
from decentral.model.zoo.network import (
    Block,
    Initializer,
    Network,
    Output,
    check_sizes,
    draw_blocks,
    join_streams,
    residual,
    split_streams,
)


@dataclasses.dataclass(frozen=True)
class RevNet(Network):
    """The network of :func:`~decentral.problem.revnet`.

    Attributes:
        colors: The number of color channels of an image.
        classes: The number of classes.
        widths: The number of channels per stream in each group of blocks.
        depths: The number of blocks in each group, including its downsampling block.
        linear: The initialization of the convolutions and of the output layer.
    """

    colors: int
    classes: int
    widths: tuple[int, ...]
    depths: tuple[int, ...]
    linear: Linear

    def __post_init__(self) -> None:
        object.__setattr__(self, "widths", check_sizes("problem.widths", self.widths))
        object.__setattr__(self, "depths", check_sizes("problem.blocks", self.depths))
        if not self.widths or len(self.depths) != len(self.widths):
            allowed = f"one block count for each of the {len(self.widths)} entries of problem.widths"
            raise InvalidInput("problem.blocks", self.depths, allowed)

    def blocks(self) -> list[Block]:  # noqa: D102
        blocks = [Block("stem", _stem, state=initial_statistics(2 * self.widths[0]))]
        for group, (width, depth) in enumerate(zip(self.widths, self.depths, strict=True)):
            statistics = initial_statistics(width)
            state = {"norm_1": statistics, "norm_2": statistics}
            members = [residual(f"block_{group}", _branch, reversible=True, state=state)] * depth
            if group:
                members[0] = Block(f"down_{group}", _downsample, state=state | {"shortcut": statistics})
            blocks += members
        return [*blocks, Block("head", _head)]

    def init(self, key: jax.Array) -> list[PyTree]:  # noqa: D102
        initializers: list[Initializer] = [self._init_stem]
        for group, (width, depth) in enumerate(zip(self.widths, self.depths, strict=True)):
            members = [functools.partial(self._init_branch, width, width)] * depth
            if group:
                members[0] = functools.partial(self._init_downsample, self.widths[group - 1], width)
            initializers += members
        head = functools.partial(self.linear.init, shape=(2 * self.widths[-1], self.classes))
        return draw_blocks(key, [*initializers, head])

    def _init_stem(self, key: jax.Array) -> PyTree:
        channels = 2 * self.widths[0]
        return {"conv": self.linear.init(key, (3, 3, self.colors, channels)), "norm": neutral(channels)}

    def _init_branch(self, inputs: int, outputs: int, key: jax.Array) -> PyTree:
        first, second = jax.random.split(key)
        return {
            "conv_1": self.linear.init(first, (3, 3, inputs, outputs)),
            "norm_1": neutral(outputs),
            "conv_2": self.linear.init(second, (3, 3, outputs, outputs)),
            "norm_2": neutral(outputs),
        }

    def _init_downsample(self, inputs: int, outputs: int, key: jax.Array) -> PyTree:
        shortcut_key, branch_key = jax.random.split(key)
        shortcut = {"conv": self.linear.init(shortcut_key, (1, 1, inputs, outputs)), "norm": neutral(outputs)}
        return self._init_branch(inputs, outputs, branch_key) | {"shortcut": shortcut}


def _layer(
    kernel: PyTree, norm: PyTree, state: PyTree, x: jax.Array, key: jax.Array | None, stride: int = 1
) -> tuple[jax.Array, PyTree]:
    return batch_norm(norm, state, convolution(kernel, x, stride), training=key is not None)


def _stem(params: PyTree, state: PyTree, images: jax.Array, key: jax.Array | None) -> Output:
    x, state = _layer(params["conv"], params["norm"], state, images, key)
    return Output(split_streams(jax.nn.relu(x)), state)


def _branch(params: PyTree, state: PyTree, x: jax.Array, key: jax.Array | None) -> Output:
    hidden, first = _layer(params["conv_1"], params["norm_1"], state["norm_1"], x, key)
    y, second = _layer(params["conv_2"], params["norm_2"], state["norm_2"], jax.nn.relu(hidden), key)
    return Output(jax.nn.relu(y), {"norm_1": first, "norm_2": second})


def _downsample(params: PyTree, state: PyTree, streams: PyTree, key: jax.Array | None) -> Output:
    """Map ``(x1, x2)`` to ``(S(x2) + G(h), h)`` with ``h = F(x1)``, where the shortcut ``S`` and the layer ``F`` have stride 2.

    In PETRA's code, an in-place ReLU makes the second stream the rectified ``h``.
    """
    hidden, first = _layer(params["conv_1"], params["norm_1"], state["norm_1"], streams[0], key, stride=2)
    hidden = jax.nn.relu(hidden)
    change, second = _layer(params["conv_2"], params["norm_2"], state["norm_2"], hidden, key)
    weights = params["shortcut"]
    shortcut, third = _layer(weights["conv"], weights["norm"], state["shortcut"], streams[1], key, stride=2)
    return Output(
        (shortcut + jax.nn.relu(change), hidden), {"norm_1": first, "norm_2": second, "shortcut": third}
    )


def _head(params: PyTree, state: None, streams: PyTree, key: jax.Array | None) -> Output:
    return Output(dense(params, join_streams(streams).mean((1, 2))))
