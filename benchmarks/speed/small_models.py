"""The models and the random data that the families, their loops and the peers share.

This module does not import decentral, because the interpreter of the peers may lack it.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp
import numpy as np
import optax

if TYPE_CHECKING:
    import torch

SAMPLES_PER_WORKER = 50
BATCH_SIZE = 10
LEARNING_RATE = 0.05
CLASSES = 10
FEATURES = 30
"""The inputs of the linear model. The MLP and the CNN read images of 28 x 28 pixels."""
TOKENS = 24
LAYERS = {
    "linear": [(FEATURES, CLASSES)],
    "mlp": [(784, 64), (64, CLASSES)],
    "cnn": [(3, 3, 1, 8), (3, 3, 8, 16), (400, CLASSES)],
    "transformer": [(CLASSES, 48), *2 * [(48, 144), (48, 48), (48, 192), (192, 48)], (48, CLASSES)],
}
"""The shapes of each model's weights."""

Params = list[tuple[np.ndarray, np.ndarray]]
Data = tuple[np.ndarray, np.ndarray]


def random_data(model: str, n: int) -> Data:
    """Return inputs and labels, whose first axes are the workers and their samples."""
    rng = np.random.default_rng(0)
    if model == "transformer":
        tokens = rng.integers(CLASSES, size=(n, SAMPLES_PER_WORKER, TOKENS + 1))
        return tokens[..., :-1], tokens[..., 1:]
    shape = n, SAMPLES_PER_WORKER, FEATURES if model == "linear" else 784
    inputs = rng.standard_normal(shape, np.float32)
    return inputs, inputs[..., :CLASSES].argmax(-1)


def initial_params(model: str) -> Params:
    """Return the weight and the bias of each layer."""
    rng = np.random.default_rng(1)
    return [
        (
            rng.standard_normal(shape, np.float32) / math.prod(shape[:-1]) ** 0.5,
            np.zeros(shape[-1], np.float32),
        )
        for shape in LAYERS[model]
    ]


def loss(model: str, params: Params, batch: Data) -> jax.Array:
    """Return the cross-entropy of a model in JAX."""
    x, labels = batch
    if model == "mlp":
        x = jax.nn.relu(_dense(params[0], x))
    elif model == "cnn":
        x = _convolutions(params[:-1], x)
    elif model == "transformer":
        x = _blocks(params[1:-1], _dense(params[0], jax.nn.one_hot(x, CLASSES)))
    return optax.softmax_cross_entropy_with_integer_labels(_dense(params[-1], x), labels).mean()


def _dense(layer: tuple, x: jax.Array) -> jax.Array:
    return x @ layer[0] + layer[1]


def _convolutions(layers: Params, x: jax.Array) -> jax.Array:
    x = x.reshape(-1, 28, 28, 1)
    layout = "NHWC", "HWIO", "NHWC"
    window = 1, 2, 2, 1
    for kernel, bias in layers:
        x = jax.lax.conv_general_dilated(x, kernel, (1, 1), "VALID", dimension_numbers=layout)
        x = jax.nn.relu(x + bias)
        x = jax.lax.reduce_window(x, -np.inf, jax.lax.max, window, window, "VALID")
    return x.transpose(0, 3, 1, 2).reshape(len(x), -1)


def _blocks(layers: Params, x: jax.Array) -> jax.Array:
    for attention, output, up, down in (layers[:4], layers[4:]):
        heads = _dense(attention, jax.nn.standardize(x)).reshape(-1, TOKENS, 12, 12)
        attended = jax.nn.dot_product_attention(*jnp.split(heads, 3, 2), is_causal=True)
        x += _dense(output, attended.reshape(x.shape))
        x += _dense(down, jax.nn.gelu(_dense(up, jax.nn.standardize(x))))
    return jax.nn.standardize(x)


def torch_module(model: str) -> torch.nn.Module:
    """Return the MLP or the CNN in PyTorch."""
    import torch
    from torch import nn

    torch.set_num_threads(1)
    torch.manual_seed(0)
    if model == "mlp":
        return nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, CLASSES))
    return nn.Sequential(
        nn.Unflatten(1, (1, 28, 28)),
        *(nn.Conv2d(1, 8, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(8, 16, 3), nn.ReLU(), nn.MaxPool2d(2)),
        nn.Flatten(),
        nn.Linear(400, CLASSES),
    )
