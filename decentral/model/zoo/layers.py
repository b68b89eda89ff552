"""Neural network layers in plain JAX.

Parameters are dicts of arrays, and the first axis of an input is the batch axis.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral._internal.gpu_code import may_use_fused_kernels
from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict, check_choice
from decentral.model.zoo.precision import PRECISIONS, product
from decentral.problem.roles import PARAMETRIZATIONS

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

``"pytorch"`` is the default of PyTorch's ``Linear`` and ``Conv2d``
(``kaiming_uniform(a=sqrt(5))``). It draws weights and biases from U(-1/sqrt(fan_in),
1/sqrt(fan_in)), as stated in PyTorch's documentation of ``Linear``. The other names are those of
``jax.nn.initializers``, and set the biases to 0.
"""
EPSILON = 1e-5
"""The constant that normalization layers add to the variance, as in PyTorch."""
MOMENTUM = 0.1
"""The weight of a new batch in the running statistics of BatchNorm, as in PyTorch."""
MOST_ONE_HOT_ROWS = 128
"""The largest embedding table that is read by a matrix product instead of by indexing."""
FEWEST_FUSED_TOKENS = 128
"""The length from which the scores of attention outweigh its inputs, and a GPU fuses it."""
FUSED_HEAD_SIZES = range(8, 129, 8)
"""The sizes of a head for which cuDNN has fused attention on all GPUs that have any."""


@dataclasses.dataclass(frozen=True)
class Linear:
    """How a network initializes and applies its linear layers.

    :func:`~decentral.problem.mlp` lists the choices.

    Attributes:
        initialization: The distribution of the weights.
        precision: The low-precision format to emulate. The output layer always uses full precision.
        parametrization: ``"standard"``, or ``"mup"`` for the maximal update parametrization (µP).
        mup_bias: The standard deviation of the initial biases under µP.
    """

    initialization: str = "pytorch"
    precision: str = "float32"
    parametrization: str = "standard"
    mup_bias: float = 0.0

    def __post_init__(self) -> None:
        check_choice("problem.initialization", self.initialization, INITIALIZATIONS)
        check_choice("problem.precision", self.precision, PRECISIONS)
        check_choice("problem.parametrization", self.parametrization, PARAMETRIZATIONS)
        if self.is_mup and self.initialization != "pytorch":
            raise Conflict(
                "problem.initialization",
                "parametrization = 'mup' defines its own initialization, but initialization is "
                f"{self.initialization!r}. Remove problem.initialization.",
                got=self.initialization,
            )

    @property
    def is_mup(self) -> bool:
        """Whether the layers use the maximal update parametrization."""
        return self.parametrization == "mup"

    @property
    def has_independent_samples(self) -> bool:
        """Whether each sample of a batch is rounded with its own quantization scale."""
        return self.precision != "fp8_tensor"

    def init(self, key: jax.Array, shape: tuple[int, ...]) -> dict[str, jax.Array]:
        """Draw the weight and the bias of a layer.

        The last axis of ``shape`` is the output axis.
        """
        weight_key, bias_key = jax.random.split(key)
        scale = math.prod(shape[:-1]) ** -0.5
        if self.is_mup:
            return {
                "weight": jax.random.truncated_normal(weight_key, -2.0, 2.0, shape, jnp.float32)
                * scale,
                "bias": self.mup_bias * jax.random.normal(bias_key, shape[-1:], jnp.float32),
            }
        weight = INITIALIZATIONS[self.initialization]()(weight_key, shape, jnp.float32)
        bias = jnp.zeros(shape[-1], jnp.float32)
        if self.initialization == "pytorch":
            bias = jax.random.uniform(bias_key, bias.shape, jnp.float32, -scale, scale)
        return {"weight": weight, "bias": bias}

    def init_together(
        self, key: jax.Array, shapes: Sequence[tuple[int, ...]]
    ) -> list[dict[str, jax.Array]]:
        """Return what :meth:`init` draws for each layer j from ``fold_in(key, j)``, at once.

        This applies to the initialization ``"pytorch"``.

        All arrays come from one draw, because XLA needs about a second to compile each. A longer
        draw starts like a shorter one.
        """
        keys = jax.vmap(lambda index: jax.random.split(jax.random.fold_in(key, index)))(
            jnp.arange(len(shapes))
        )
        longest = max(map(math.prod, shapes))
        uniforms = jax.vmap(lambda key: jax.random.uniform(key, (longest,), jnp.float32))(
            keys.ravel()
        )
        layers = []
        for index, shape in enumerate(shapes):
            fan_in = math.prod(shape[:-1])
            scale = np.float32(fan_in**-0.5)
            weight = (2 * uniforms[2 * index, : math.prod(shape)] - 1) * np.sqrt(
                3 * np.float32(1 / 3 / fan_in)
            )
            bias = uniforms[2 * index + 1, : shape[-1]] * (2 * scale) - scale
            layers.append({"weight": weight.reshape(shape), "bias": bias})
        return layers

    def init_output(self, key: jax.Array, shape: tuple[int, ...]) -> dict[str, jax.Array]:
        """Draw the output layer, which starts at zero under µP."""
        if self.is_mup:
            return {
                "weight": jnp.zeros(shape, jnp.float32),
                "bias": jnp.zeros(shape[-1], jnp.float32),
            }
        return self.init(key, shape)

    def apply(self, params: PyTree, x: jax.Array) -> jax.Array:
        """Apply a hidden layer in the emulated precision."""
        return dense(params, x, product(self.precision))

    def apply_output(self, params: PyTree, x: jax.Array) -> jax.Array:
        """Apply the output layer, whose result is divided by its fan-in under µP."""
        outputs = dense(params, x)
        return outputs / x.shape[-1] if self.is_mup else outputs


def normal_arrays(key: jax.Array, shapes: Sequence[tuple[int, ...]]) -> list[jax.Array]:
    """Return one standard normal float32 array for each of the given shapes.

    All arrays are slices of a single random vector, because XLA needs about a second to compile
    each separate draw.
    """
    sizes = [math.prod(shape) for shape in shapes]
    pieces = jax.lax.split(jax.random.normal(key, (sum(sizes),), jnp.float32), sizes)
    return [piece.reshape(shape) for piece, shape in zip(pieces, shapes, strict=True)]


def dropout(x: jax.Array, rate: float, key: jax.Array | None, site: int = 0) -> jax.Array:
    """Apply dropout to ``x`` and scale the kept entries by ``1 / (1 - rate)``.

    If ``key`` is None, return ``x`` unchanged.

    ``site`` is the index of this dropout layer in its block. It lets different layers derive
    different masks from one key.
    """
    if key is None or not rate:
        return x
    kept = jax.random.bernoulli(jax.random.fold_in(key, site), jnp.float32(1 - rate), x.shape)
    return jnp.where(kept, x / (1 - rate), 0)


def dense(
    params: PyTree, x: jax.Array, multiply: Callable[[jax.Array, jax.Array], jax.Array] = jnp.matmul
) -> jax.Array:
    """Apply a fully connected layer, ``x @ weight + bias``. The bias is optional.

    ``multiply`` is the function that computes the matrix product, for example in
    emulated low precision.
    """
    outputs = multiply(x, params["weight"])
    return outputs + params["bias"] if "bias" in params else outputs


def convolution(params: PyTree, x: jax.Array, stride: int = 1) -> jax.Array:
    """Apply a zero-padded convolution to images ``x`` of shape ``(batch, ..., input channels)``.

    The kernel ``params["weight"]`` has the shape ``(k, ..., input channels, output channels)``,
    where the size ``k`` is odd.

    The convolution is computed as a matrix product with shifted copies of the image (im2col). On
    CPU, this is several times faster than XLA's own convolution when each worker has a
    different kernel.
    """
    kernel = params["weight"]
    space = x.shape[1:-1]
    sides = kernel.shape[:-2]
    padded = jnp.pad(x, [(0, 0), *((side // 2, side // 2) for side in sides), (0, 0)])
    around = [
        padded[:, *(slice(s, s + side, stride) for s, side in zip(shift, space, strict=True))]
        for shift in itertools.product(*map(range, sides))
    ]
    return dense(
        params | {"weight": kernel.reshape(-1, kernel.shape[-1])}, jnp.concatenate(around, axis=-1)
    )


def halved(x: jax.Array) -> jax.Array:
    """Halve the height and the width of images ``(batch, ..., channels)`` by max pooling.

    Every axis between the first and the last is pooled. If an axis has an odd length, its last
    entry is dropped.
    """
    for axis in range(1, x.ndim - 1):
        even = jax.lax.slice_in_dim(x, 0, x.shape[axis] // 2 * 2, axis=axis)
        x = even.reshape(*x.shape[:axis], -1, 2, *x.shape[axis + 1 :]).max(axis + 1)
    return x


def embedding(table: jax.Array, indices: jax.Array) -> jax.Array:
    """Look up rows of an embedding table. An index that is too large gives NaN."""
    if len(table) > MOST_ONE_HOT_ROWS:
        return jnp.take(table, indices, axis=0, mode="fill")
    # The derivative of indexing is a scatter operation, which on CPU is slower than a
    # small matrix product.
    one_hot = jax.nn.one_hot(indices, len(table), dtype=table.dtype)
    return jnp.where(indices[..., None] < len(table), one_hot, jnp.nan) @ table


def at_least_float32(x: jax.Array) -> jax.Array:
    """Convert an array of a 16-bit type to float32, and return any wider array unchanged."""
    return x.astype(jnp.promote_types(x.dtype, jnp.float32))


def neutral(width: int) -> dict[str, jax.Array]:
    """Return the initial parameters of a normalization layer, with a scale of 1 and a bias of 0."""
    return {"scale": jnp.ones(width, jnp.float32), "bias": jnp.zeros(width, jnp.float32)}


def layer_norm(params: PyTree, x: jax.Array) -> jax.Array:
    """Apply layer normalization over the last axis."""
    exact = at_least_float32(x)
    centered = exact - exact.mean(-1, keepdims=True)
    variance = jnp.square(centered).mean(-1, keepdims=True)
    return _rescaled(params, centered, variance).astype(x.dtype)


def initial_statistics(channels: int) -> dict[str, np.ndarray]:
    """Return the running mean and variance of a BatchNorm layer before training."""
    return {"mean": np.zeros(channels, np.float32), "variance": np.ones(channels, np.float32)}


def batch_norm(
    params: PyTree, running: PyTree, x: jax.Array, *, training: bool
) -> tuple[jax.Array, PyTree]:
    """Apply PyTorch's batch normalization, and return the result and the new statistics.

    Training normalizes each channel with the statistics of the batch. Evaluation uses ``running``
    and leaves it unchanged.
    """
    upcast = at_least_float32(x)
    if not training:
        return _rescaled(params, upcast - running["mean"], running["variance"]).astype(
            x.dtype
        ), running
    axes = tuple(range(x.ndim - 1))
    mean = upcast.mean(axes)
    centered = upcast - mean
    variance = jnp.square(centered).mean(axes)
    values_per_channel = math.prod(x.shape[:-1])
    # As in PyTorch, only the running variance has Bessel's correction.
    unbiased = {
        "mean": mean,
        "variance": variance * values_per_channel / max(values_per_channel - 1, 1),
    }
    running = jax.tree.map(lambda old, new: old + MOMENTUM * (new - old), running, unbiased)
    return _rescaled(params, centered, variance).astype(x.dtype), running


def _rescaled(params: PyTree, centered: jax.Array, variance: jax.Array) -> jax.Array:
    return centered * jax.lax.rsqrt(variance + EPSILON) * params["scale"] + params["bias"]


def attention_scores(mixed: jax.Array, heads: int, power: float = -0.5) -> jax.Array:
    """Return the unmasked scores ``(batch, heads, tokens, tokens)``, times ``head_size**power``.

    ``mixed`` holds the queries, keys and values, with the shape ``(batch, tokens, 3 * width)``.
    """
    query, key, _ = _by_head(mixed, heads)
    return jnp.einsum("...qhd,...khd->...hqk", query, key) * query.shape[-1] ** power


def attended(scores: jax.Array, mixed: jax.Array, heads: int) -> jax.Array:
    """Return the causal attention ``(batch, tokens, width)`` for :func:`attention_scores`."""
    tokens = mixed.shape[-2]
    past = jnp.tril(jnp.ones((tokens, tokens), bool))
    weights = jax.nn.softmax(jnp.where(past, scores, -jnp.inf))
    values = _by_head(mixed, heads)[2]
    return jnp.einsum("...hqk,...khd->...qhd", weights, values).reshape(*mixed.shape[:-1], -1)


def fused_attention(mixed: jax.Array, heads: int, power: float) -> jax.Array | None:
    """Return :func:`attended` without storing the scores, or None if no kernel can do that."""
    tokens, head_size = mixed.shape[-2], mixed.shape[-1] // (3 * heads)
    has_kernel = mixed.dtype == jnp.bfloat16 and head_size in FUSED_HEAD_SIZES
    if not (has_kernel and tokens >= FEWEST_FUSED_TOKENS and may_use_fused_kernels()):
        return None
    values = jax.nn.dot_product_attention(
        *_by_head(mixed, heads), scale=head_size**power, is_causal=True, implementation="cudnn"
    )
    return values.reshape(*mixed.shape[:-1], -1)


def _by_head(mixed: jax.Array, heads: int) -> list[jax.Array]:
    """Split the output of an attention layer's input projection into queries, keys and values.

    Each of the three arrays has shape ``(batch, tokens, heads, head dimension)``.
    """
    return jnp.split(mixed.reshape(*mixed.shape[:-1], 3 * heads, -1), 3, axis=-2)
