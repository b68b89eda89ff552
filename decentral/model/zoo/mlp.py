"""The multilayer perceptron, and its variants for graphs, coordinates and recommendation."""

from __future__ import annotations

import dataclasses
import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np

from decentral.errors import Conflict, check_choice, check_flag, check_integer
from decentral.model.zoo.layers import Linear, embedding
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
from decentral.pytrees import PyTree

ACTIVATIONS = {"relu": jax.nn.relu, "tanh": jnp.tanh, "gelu": jax.nn.gelu}


@dataclasses.dataclass(frozen=True)
class MLP(Network):
    """A fully connected network with one block for each hidden layer, each residual block and the output layer.

    Attributes:
        inputs: The number of input features of the first layer.
        hidden: The width of each hidden layer.
        outputs: The number of outputs.
        linear: The initialization, precision and parametrization of the layers.
        activation: The name of the nonlinearity.
        residual_blocks: The number of blocks ``x + activation(x W + b)``, which are as wide as the last hidden layer.
        reversible: Whether the residual blocks are reversible. There must then be a single hidden layer, which produces the two
            streams and has no activation function.
    """

    inputs: int
    hidden: tuple[int, ...]
    outputs: int
    linear: Linear
    activation: str = "tanh"
    residual_blocks: int = 0
    reversible: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "hidden", check_sizes("problem.hidden", self.hidden))
        check_choice("problem.activation", self.activation, ACTIVATIONS)
        check_flag("problem.reversible", self.reversible)
        hidden = list(self.hidden)
        if self.is_mup and not hidden:
            message = (
                "parametrization = 'mup' needs at least one hidden layer, but hidden is empty. "
                "Add a layer width to hidden, or set parametrization to 'standard'."
            )
            raise Conflict("problem.hidden", message, got=hidden)
        if check_integer("problem.blocks", self.residual_blocks, 0) and not hidden:
            message = (
                f"The {self.residual_blocks} residual blocks take their width from the last hidden layer, but hidden is empty. "
                "Add a layer width to hidden."
            )
            raise Conflict("problem.hidden", message, got=hidden)
        if self.reversible and len(hidden) != 1:
            message = f"A reversible network needs exactly one hidden layer, but hidden is {hidden}. Give a single width."
            raise Conflict("problem.hidden", message, got=hidden)
        if self.reversible and not self.residual_blocks:
            message = "A reversible network needs residual blocks, but blocks is 0. Set it to at least 1, or remove reversible."
            raise Conflict("problem.blocks", message, got=0)

    @property
    def is_mup(self) -> bool:  # noqa: D102
        return self.linear.is_mup

    @property
    def has_independent_samples(self) -> bool:  # noqa: D102
        return self.linear.has_independent_samples

    def blocks(self) -> list[Block]:  # noqa: D102
        blocks = [Block("stem", self._stem)] if self.hidden else []
        for inputs, outputs in itertools.pairwise(self.hidden):
            blocks.append(Block(f"layer_{inputs}_{outputs}", self._layer))
        blocks += [residual("block", self._layer, reversible=self.reversible)] * self.residual_blocks
        return [*blocks, Block("head", self._head)]

    def init(self, key: jax.Array) -> list[PyTree]:  # noqa: D102
        return draw_blocks(key, self._initializers())

    def _initializers(self) -> list[Initializer]:
        streams = 2 if self.reversible else 1
        widths = (self.inputs, *self.hidden)
        shapes = [(inputs, streams * outputs) for inputs, outputs in itertools.pairwise(widths)]
        shapes += [(widths[-1], widths[-1])] * self.residual_blocks
        by_shape = {shape: functools.partial(self.linear.init, shape=shape) for shape in shapes}
        head = functools.partial(self.linear.init_output, shape=(streams * widths[-1], self.outputs))
        return [*(by_shape[shape] for shape in shapes), head]

    def _encode(self, samples: jax.Array) -> jax.Array:
        """Convert a batch of samples to the input of the first layer."""
        return samples.reshape(len(samples), -1)

    def _mix(self, x: jax.Array) -> jax.Array:
        """Transform the input of every layer. Graph networks aggregate over neighbors here."""
        return x

    def _stem(self, params: PyTree, state: None, x: jax.Array, key: jax.Array | None) -> Output:
        if not self.reversible:
            return self._layer(params, state, self._encode(x), key)
        hidden = self.linear.apply(params, self._mix(self._encode(x)))
        return Output(split_streams(hidden), intermediates={"layer": hidden})

    def _layer(self, params: PyTree, state: None, x: jax.Array, key: jax.Array | None) -> Output:
        hidden = self.linear.apply(params, self._mix(x))
        return Output(ACTIVATIONS[self.activation](hidden), intermediates={"layer": hidden})

    def _head(self, params: PyTree, state: None, x: PyTree, key: jax.Array | None) -> Output:
        features = join_streams(x) if self.hidden else self._encode(x)
        logits = self.linear.apply_output(params, self._mix(features))
        return Output(logits, intermediates={"logits": logits})


@dataclasses.dataclass(frozen=True, kw_only=True)
class GraphNetwork(MLP):
    """A graph convolutional network on samples ``(nodes, features)``. ``edges`` lists both directions of every edge."""

    edges: tuple[tuple[int, int], ...]

    def _encode(self, samples: jax.Array) -> jax.Array:
        return samples

    def _mix(self, x: jax.Array) -> jax.Array:
        adjacency = np.eye(x.shape[1])
        adjacency[*np.transpose(self.edges)] = 1
        degree = adjacency.sum(1)
        normalized = adjacency / np.sqrt(degree[:, None] * degree)
        return jnp.einsum("ij,bjf->bif", jnp.asarray(normalized, x.dtype), x)


@dataclasses.dataclass(frozen=True, kw_only=True)
class CoordinateNetwork(MLP):
    """An MLP for regression on coordinates and their sines and cosines at several ``frequencies``."""

    frequencies: int

    def prediction_loss(self, predictions: jax.Array, targets: jax.Array) -> jax.Array:
        """Return the mean squared error."""
        return jnp.mean((predictions - targets) ** 2)

    def _encode(self, samples: jax.Array) -> jax.Array:
        factors = jnp.asarray(2.0 ** np.arange(self.frequencies) * np.pi, samples.dtype)
        angles = (samples[..., None] * factors).reshape(len(samples), -1)
        return jnp.concatenate([samples, jnp.sin(angles), jnp.cos(angles)], -1)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Recommender(MLP):
    """An MLP on the embeddings of a user and an item, each of which provides half of the inputs."""

    users: int
    items: int

    def blocks(self) -> list[Block]:  # noqa: D102
        return [Block("tables", self._look_up), *super().blocks()]

    def _initializers(self) -> list[Initializer]:
        return [self._init_tables, *super()._initializers()]

    def _init_tables(self, key: jax.Array) -> PyTree:
        user_key, item_key = jax.random.split(key)
        return {
            "users": jax.random.normal(user_key, (self.users, self.inputs // 2), jnp.float32),
            "items": jax.random.normal(item_key, (self.items, self.inputs // 2), jnp.float32),
        }

    def _look_up(self, params: PyTree, state: None, pairs: jax.Array, key: jax.Array | None) -> Output:
        users = embedding(params["users"], pairs[:, 0])
        items = embedding(params["items"], pairs[:, 1])
        return Output(jnp.concatenate([users, items], -1))
