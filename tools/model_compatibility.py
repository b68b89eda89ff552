"""One small classifier, written for every kind of model, and the methods that the compatibility
page trains it with.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

import decentral
from decentral import Problem

WORKERS = 2
STOP_S = 100.0
FEATURES = 8
WIDTH = 16
BASE_WIDTH = 8
CLASSES = 3

ADAM = {"kind": "adam", "learning_rate": 0.01}
OPTICAL_SKETCH = {
    "kind": "sketch",
    "projector": "optical",
    "calibrated": True,
    "refresh": "signs",
    "fraction": 0.25,
}
METHODS: dict[str, dict[str, Any]] = {
    "A2CiD2": {"kind": "a2cid2", "optimizer": ADAM},
    "ACCO": {"kind": "acco", "optimizer": ADAM},
    "DiLoCo": {"kind": "diloco", "optimizer": ADAM, "local_steps": 5},
    "PETRA": {"kind": "petra", "optimizer": ADAM},
    "µLO": {"kind": "mulo"},
    "DFA": {"kind": "dfa", "optimizer": ADAM},
    "optical DFA": {"kind": "optical_dfa", "optimizer": ADAM},
    "optical sketch": {"kind": "choco", "optimizer": ADAM, "compressor": OPTICAL_SKETCH},
    "live": {"kind": "dpsgd", "optimizer": ADAM},
}
"""The algorithm of each column.

The live run is synchronous, so that its result does not depend on real time.
"""


def initial_layers(width: int) -> list[dict[str, np.ndarray]]:
    """Return the initial parameters of the two dense layers, with weights of
    shape ``(inputs, outputs)``.
    """
    generator = np.random.default_rng(0)
    layers = []
    for inputs, outputs in itertools.pairwise((FEATURES, width, CLASSES)):
        weight = generator.normal(size=(inputs, outputs)) / np.sqrt(inputs)
        layers.append({"weight": weight.astype(np.float32), "bias": np.zeros(outputs, np.float32)})
    return layers


def data_options() -> dict[str, Any]:
    """Return the data and the options that all of the user's models share."""
    features = np.random.default_rng(1).normal(size=(384, FEATURES)).astype(np.float32)
    labels = features[:, :CLASSES].argmax(axis=1)
    return {
        "data": (features[:256], labels[:256]),
        "validation": (features[256:], labels[256:]),
        "n": WORKERS,
        "batch_size": 32,
    }


def built_in() -> Problem:
    """Return the built-in multilayer perceptron, which has its own data and initialization."""
    return decentral.problem.mlp(
        WORKERS,
        data="digits",
        hidden=(WIDTH,),
        batch_size=32,
        parametrization="mup",
        dtype="float32",
    )


def in_jax() -> Problem:
    """Return the classifier as plain JAX functions."""

    def hidden_layer(layer, x):
        return jax.nn.tanh(x @ layer["weight"] + layer["bias"])

    def output_layer(layer, x):
        return x @ layer["weight"] + layer["bias"]

    def loss(params, batch):
        features, labels = batch
        logits = output_layer(params[1], hidden_layer(params[0], features))
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    return Problem.from_loss(
        loss,
        initial_layers(WIDTH),
        stages=[hidden_layer, output_layer],
        mup_base=initial_layers(BASE_WIDTH),
        **data_options(),
    )


def in_pytorch() -> Problem:
    """Return the classifier as a ``torch.nn.Sequential``."""
    import torch

    def dense(params):
        layer = torch.nn.Linear(*params["weight"].shape)
        layer.load_state_dict({name: torch.tensor(array.T) for name, array in params.items()})
        return layer

    def network(width):
        hidden, output = map(dense, initial_layers(width))
        return torch.nn.Sequential(hidden, torch.nn.Tanh(), output)

    return Problem.from_torch(network(WIDTH), mup_base=network(BASE_WIDTH), **data_options())


def in_flax() -> Problem:
    """Return the classifier as a ``flax.nnx.Sequential``."""
    from flax import nnx

    def dense(params):
        weight = params["weight"]
        return nnx.Linear(
            *weight.shape, kernel_init=nnx.initializers.constant(weight), rngs=nnx.Rngs(0)
        )

    def network(width):
        hidden, output = map(dense, initial_layers(width))
        return nnx.Sequential(hidden, jax.nn.tanh, output)

    return Problem.from_flax(network(WIDTH), mup_base=network(BASE_WIDTH), **data_options())


def in_equinox() -> Problem:
    """Return the classifier as an ``equinox.nn.Sequential``."""
    import equinox as eqx

    def dense(params):
        layer = eqx.nn.Linear(*params["weight"].shape, key=jax.random.key(0))
        arrays = jax.device_put((params["weight"].T, params["bias"]))
        return eqx.tree_at(lambda layer: (layer.weight, layer.bias), layer, arrays)

    def network(width):
        hidden, output = map(dense, initial_layers(width))
        return eqx.nn.Sequential([hidden, eqx.nn.Lambda(jax.nn.tanh), output])

    return Problem.from_equinox(network(WIDTH), mup_base=network(BASE_WIDTH), **data_options())


MODELS: dict[str, Callable[[], Problem]] = {
    "built-in": built_in,
    "`from_loss`": in_jax,
    "PyTorch": in_pytorch,
    "Flax": in_flax,
    "Equinox": in_equinox,
}


def train(problem: Problem, method: str, stop_s: float = STOP_S) -> decentral.Result:
    """Train a problem under one of ``METHODS``, at one gradient per worker and second."""
    record = decentral.Record(count=1)
    if method != "live":
        return decentral.simulate(problem, "complete", METHODS[method], stop=stop_s, record=record)
    from decentral.live import live

    stop = decentral.StopAtGradients(round(stop_s) * WORKERS)
    return live(problem, "complete", METHODS[method], stop=stop, record=record)


def remaining_loss(result: decentral.Result) -> float:
    """Return the final validation loss of a run as a fraction of the initial one."""
    losses = result.metrics["validation_loss"][0]
    return float(losses[-1] / losses[0])
