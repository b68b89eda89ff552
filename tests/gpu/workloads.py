"""Tiny networks, and a method of each family.

Smooth activations and SGD keep rounding errors small, which ReLU and Adam would amplify.
"""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral

N_WORKERS = 4
CHANNELS = 8
SGD = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.5}
METHODS = {
    "a2cid2": decentral.A2CiD2(SGD),
    "dpsgd": decentral.DPSGD(SGD),
    "all_reduce": decentral.SGD(SGD),
    "acco": decentral.ACCO(SGD),
    "diloco": decentral.DiLoCo(SGD, local_steps=3),
    "fedavg": decentral.FedAvg(SGD, local_steps=3),
    "petra": decentral.PETRA(SGD),
    "dgd": decentral.DGD(SGD),
    "choco": decentral.CHOCO(SGD, {"kind": "random_k", "fraction": 0.5}, 0.4),
}
CLUSTER = decentral.Cluster(links=decentral.Links(latency_s=0.05), speed_sigma=0.2)


def settings(**changes: Any) -> dict[str, Any]:
    """Return the options of a short run."""
    return {"cluster": CLUSTER, "stop": 12.0, "record": decentral.Record(count=3)} | changes


def simulate(problem: decentral.Problem, method: str, **changes: Any) -> decentral.Result:
    return decentral.simulate(problem, "ring", METHODS[method], **settings(**changes))


def images(channels_first: bool = False) -> tuple[tuple, dict[str, Any]]:
    """Return images whose class is their brightest color, and the other options of a problem."""
    rng = np.random.default_rng(0)
    labels = rng.integers(3, size=320)
    pixels = (rng.normal(size=(320, 4, 4, 3)) + np.eye(3)[labels, None, None]).astype(np.float32)
    if channels_first:
        pixels = np.ascontiguousarray(pixels.transpose(0, 3, 1, 2))
    options = {"n": N_WORKERS, "batch_size": 16, "validation": (pixels[256:], labels[256:])}
    return (pixels[:256], labels[:256]), options


def _convolve(weight, pixels):
    axes = ("NHWC", "HWIO", "NHWC")
    return jax.lax.conv_general_dilated(pixels, weight, (1, 1), "SAME", dimension_numbers=axes)


def _activate(params, hidden, statistics):
    normalized = (hidden - statistics["mean"]) / jnp.sqrt(statistics["variance"] + 1e-5)
    return jnp.tanh(normalized * params["scale"]).reshape(len(hidden), -1)


def _cross_entropy(logits, labels):
    chosen = jax.nn.log_softmax(logits.astype(jnp.float32)) * jax.nn.one_hot(labels, 3)
    return -chosen.sum(1).mean()


def _loss(params, state, batch, key):
    hidden = _convolve(params["filters"], batch[0])
    statistics = {"mean": hidden.mean((0, 1, 2)), "variance": hidden.var((0, 1, 2))}
    hidden = _activate(params, hidden, statistics)
    hidden = hidden * jax.random.bernoulli(key, 0.9, hidden.shape) / 0.9
    state = jax.tree.map(lambda old, new: 0.9 * old + 0.1 * new, state, statistics)
    return _cross_entropy(hidden @ params["head"], batch[1]), state


def _evaluate(params, state, batch):
    hidden = _activate(params, _convolve(params["filters"], batch[0]), state)
    return _cross_entropy(hidden @ params["head"], batch[1])


def jax_network(**changes: Any) -> decentral.Problem:
    """Return a convolutional network in JAX with BatchNorm and dropout."""
    rng = np.random.default_rng(1)
    params = {
        "filters": rng.normal(0, 0.2, (3, 3, 3, CHANNELS)),
        "scale": np.ones(CHANNELS),
        "head": rng.normal(0, 0.05, (16 * CHANNELS, 3)),
    }
    state = {"mean": np.zeros(CHANNELS), "variance": np.ones(CHANNELS)}
    data, options = images()
    return decentral.Problem.from_loss(
        _loss, params, data, state=state, evaluate=_evaluate, dtype="float32", **options | changes
    )


def builtin_network(kind: str = "resnet18") -> decentral.Problem:
    """Return a narrow built-in network with BatchNorm, whose initial parameters JAX draws."""
    data, options = images()
    network = {"kind": kind, "widths": [4, 8], "blocks_per_group": 1}
    return decentral.problem.image_classifier(network=network, data=data, **options)


def torch_network(dropout: str | None = None, **changes: Any) -> decentral.Problem:
    """Return a convolutional network in PyTorch with BatchNorm.

    Its dropout draws on the ``"host"``, which gives all devices the same masks, or on the
    ``"device"``.
    """
    torch = pytest.importorskip("torch")
    from tests.gpu.torch_layers import HostDropout

    nn = torch.nn
    torch.manual_seed(0)
    drop = {None: nn.Identity, "host": HostDropout, "device": nn.Dropout}[dropout]
    module = nn.Sequential(
        *(nn.Conv2d(3, CHANNELS, 3, padding=1, bias=False), nn.BatchNorm2d(CHANNELS), nn.Tanh()),
        *(nn.Flatten(), nn.Linear(16 * CHANNELS, 16, bias=False), nn.BatchNorm1d(16), nn.Tanh()),
        *(nn.Linear(16, 16), nn.Tanh(), drop(0.1)),
        nn.Linear(16, 3),
    )
    data, options = images(channels_first=True)
    return decentral.Problem.from_torch(module, data, **options | changes)


NETWORKS = {
    "jax": jax_network,
    "resnet": builtin_network,
    "revnet": lambda: builtin_network("revnet18"),
    "torch": torch_network,
    "torch_dropout": lambda: torch_network("host"),
}
