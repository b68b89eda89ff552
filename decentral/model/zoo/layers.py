"""Neural network layers in plain JAX. Parameters are dicts of arrays, and the first axis of an input is the batch axis."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from decentral.errors import check_choice
from decentral.pytrees import PyTree

INITIALIZATIONS: dict[str, Callable[..., Any]] = {
    "pytorch": lambda: jax.nn.initializers.variance_scaling(1 / 3, "fan_in", "uniform"),
    **{
        name: getattr(jax.nn.initializers, name)
        for name in (
            *("he_normal", "he_uniform", "lecun_normal", "lecun_uniform"),
            *("glorot_normal", "glorot_uniform"),
        )
    },
}
"""The weight initializers, by name.

``"pytorch"`` is the default of PyTorch's ``Linear`` and ``Conv2d`` (``kaiming_uniform(a=sqrt(5))``). It draws weights and biases
from U(-1/sqrt(fan_in), 1/sqrt(fan_in)), as stated in PyTorch's documentation of ``Linear``. The other names are those of
``jax.nn.initializers``, and set the biases to 0.
"""
Layer = Callable[[jax.Array, tuple[int, ...]], dict[str, jax.Array]]
"""A function ``(key, shape) -> {"weight", "bias"}`` that initializes a layer. The last axis of ``shape`` is the output axis."""


def layers(initialization: str) -> Layer:
    """Return a function ``(key, shape) -> {"weight", "bias"}`` that draws the initial parameters of one layer.

    ``initialization`` names the distribution of the weights, such as ``"pytorch"`` or ``"he_normal"``.
    """
    draw = INITIALIZATIONS[check_choice("problem.initialization", initialization, INITIALIZATIONS)]()

    def layer(key: jax.Array, shape: tuple[int, ...]) -> dict[str, jax.Array]:
        first, second = jax.random.split(key)
        weight = draw(first, shape, jnp.float32)
        bias = jnp.zeros(shape[-1], jnp.float32)
        if initialization == "pytorch":
            limit = (weight.size // shape[-1]) ** -0.5
            bias = jax.random.uniform(second, bias.shape, jnp.float32, -limit, limit)
        return {"weight": weight, "bias": bias}

    return layer


def mup_layer(key: jax.Array, shape: tuple[int, ...], bias: float = 1.0) -> dict[str, jax.Array]:
    """Draw the initial weights and biases of a layer for the maximal update parametrization (µP).

    The weights are truncated normal draws divided by ``sqrt(fan_in)``. The biases are normal with standard deviation ``bias``.
    """
    first, second = jax.random.split(key)
    weight = jax.random.truncated_normal(first, -2.0, 2.0, shape, jnp.float32) * shape[0] ** -0.5
    return {"weight": weight, "bias": bias * jax.random.normal(second, shape[1:], jnp.float32)}


def dense(
    params: PyTree, x: jax.Array, multiply: Callable[[jax.Array, jax.Array], jax.Array] = jnp.matmul
) -> jax.Array:
    """Apply a fully connected layer, ``x @ weight + bias``.

    ``multiply`` is the function that computes the matrix product, for example in emulated low precision.
    """
    return multiply(x, params["weight"]) + params["bias"]


def convolution(params: PyTree, x: jax.Array, stride: int = 1) -> jax.Array:
    """Apply a zero-padded convolution to images ``x`` of shape ``(batch, ..., input channels)``.

    The kernel ``params["weight"]`` has the shape ``(k, ..., input channels, output channels)``, where the size ``k`` is odd.

    The convolution is computed as a matrix product with shifted copies of the image (im2col). On CPU, this is several times
    faster than XLA's own convolution when each worker has a different kernel.
    """
    kernel, space = params["weight"], x.shape[1:-1]
    sides = kernel.shape[:-2]
    padded = jnp.pad(x, [(0, 0), *((side // 2, side // 2) for side in sides), (0, 0)])
    around = [
        padded[:, *(slice(s, s + side, stride) for s, side in zip(shift, space, strict=True))]
        for shift in itertools.product(*map(range, sides))
    ]
    return jnp.concatenate(around, axis=-1) @ kernel.reshape(-1, kernel.shape[-1]) + params["bias"]


def halved(x: jax.Array) -> jax.Array:
    """Halve the height and the width of images ``(batch, ..., channels)`` with max pooling of size 2.

    Every axis between the first and the last is pooled. If an axis has an odd length, its last entry is dropped.
    """
    for axis in range(1, x.ndim - 1):
        even = jax.lax.slice_in_dim(x, 0, x.shape[axis] // 2 * 2, axis=axis)
        x = even.reshape(*x.shape[:axis], -1, 2, *x.shape[axis + 1 :]).max(axis + 1)
    return x


def one_hot(indices: jax.Array, table: jax.Array) -> jax.Array:
    """Look up rows of an embedding table by multiplying it with one-hot vectors.

    Indexing is avoided because its derivative is a scatter operation, which is slow in XLA on CPU.
    """
    return jax.nn.one_hot(indices, len(table), dtype=table.dtype) @ table


def neutral(width: int) -> dict[str, jax.Array]:
    """Return the initial parameters of a normalization layer, with a scale of 1 and a bias of 0."""
    return {"scale": jnp.ones(width, jnp.float32), "bias": jnp.zeros(width, jnp.float32)}


def layer_norm(params: PyTree, x: jax.Array) -> jax.Array:
    """Apply layer normalization over the last axis, with an epsilon of 1e-5."""
    return _normed(params, x, (-1,))


def batch_norm(params: PyTree, x: jax.Array) -> jax.Array:
    """Apply batch normalization with the mean and the biased variance of each channel in this batch, and an epsilon of 1e-5."""
    return _normed(params, x, tuple(range(x.ndim - 1)))


def _normed(params: PyTree, x: jax.Array, axes: tuple[int, ...]) -> jax.Array:
    centered = x - x.mean(axes, keepdims=True)
    variance = jnp.square(centered).mean(axes, keepdims=True)
    return centered * jax.lax.rsqrt(variance + 1e-5) * params["scale"] + params["bias"]


def attention_scores(mixed: jax.Array, heads: int, power: float = -0.5) -> jax.Array:
    """Return the scaled dot products of queries and keys, of shape ``(batch, heads, tokens, tokens)``, without a causal mask.

    Args:
        mixed: The concatenated queries, keys and values, of shape ``(batch, tokens, 3 * width)``.
        heads: The number of attention heads.
        power: The exponent in the scaling factor ``head_dimension**power``. It is -0.5 by default, and -1 in the maximal update
            parametrization (µP).
    """
    query, key, _ = _by_head(mixed, heads)
    return jnp.einsum("...qhd,...khd->...hqk", query, key) * query.shape[-1] ** power


def attended(scores: jax.Array, mixed: jax.Array, heads: int) -> jax.Array:
    """Return the output of causal multi-head attention, of shape ``(batch, tokens, width)``.

    Args:
        scores: The attention logits before masking, of shape ``(batch, heads, tokens, tokens)``.
        mixed: The concatenated queries, keys and values, of shape ``(batch, tokens, 3 * width)``.
        heads: The number of attention heads.
    """
    tokens = mixed.shape[-2]
    past = jnp.tril(jnp.ones((tokens, tokens), bool))
    weights = jax.nn.softmax(jnp.where(past, scores, -jnp.inf))
    values = _by_head(mixed, heads)[2]
    return jnp.einsum("...hqk,...khd->...qhd", weights, values).reshape(*mixed.shape[:-1], -1)


def _by_head(mixed: jax.Array, heads: int) -> list[jax.Array]:
    """Split the output of an attention layer's input projection into queries, keys and values.

    Each of the three arrays has shape ``(batch, tokens, heads, head dimension)``.
    """
    return jnp.split(mixed.reshape(*mixed.shape[:-1], 3 * heads, -1), 3, axis=-2)


@jax.custom_vjp
def with_loss(x: jax.Array, loss: jax.Array) -> jax.Array:
    """Return ``x`` unchanged, but add the gradient of the auxiliary ``loss`` during backpropagation.

    The gradients are the same as if ``loss`` were added to the model's final loss. A pipeline stage can therefore have an
    auxiliary loss without sending it to the last stage.

    The class ``MoEAuxLossAutoScaler`` of the training framework Megatron-LM uses the same technique.
    """
    del loss
    return x


with_loss.defvjp(lambda x, loss: (x, jnp.ones_like(loss)), lambda one, cotangent: (cotangent, one))


def cross_entropy(scores: jax.Array, labels: jax.Array) -> jax.Array:
    """Return the mean cross-entropy in nats of logits ``(..., classes)`` and labels ``(...)``. Labels of -1 are ignored."""
    # A mask replaces indexing, whose derivative is a scatter operation that is slow in XLA on CPU.
    of_label = jnp.sum(scores * jax.nn.one_hot(labels, scores.shape[-1], dtype=scores.dtype), axis=-1)
    return _mean_of_labeled(jax.nn.logsumexp(scores, axis=-1) - of_label, labels)


def accuracy(scores: jax.Array, labels: jax.Array) -> jax.Array:
    """Return the top-1 accuracy of logits ``(..., classes)`` for labels ``(...)``. Labels of -1 are ignored."""
    right = jax.lax.argmax(scores, scores.ndim - 1, jnp.int32).astype(labels.dtype) == labels
    return _mean_of_labeled(right.astype(scores.dtype), labels)


def _mean_of_labeled(values: jax.Array, labels: jax.Array) -> jax.Array:
    if labels.ndim == 0:
        return values
    mask = (labels >= 0).astype(values.dtype)
    return jnp.sum(values * mask) / jnp.sum(mask)
