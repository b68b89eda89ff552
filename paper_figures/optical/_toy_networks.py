"""The problems ``gcn``, ``coordinates`` and ``recommender`` of the experiments that
``families.py`` draws.

With the transformer, they cover the kinds of task on which Launay et al. (NeurIPS 2020) tested
direct feedback alignment, at sizes that train in seconds. The list of tasks is checked against the
authors' repository (https://github.com/lightonai/dfa-scales-to-modern-deep-learning). All hidden
layers use tanh.

Every problem has ``n`` workers, among which the training samples are split at random. ``hidden``
lists the widths of the hidden layers, and ``seed`` determines the splits and any random data.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import decentral
from decentral.problem import ModelProblem, Stage, from_stages
from paper_figures.optical._splits import equal_shares, held_out, random_generator

IGNORED_LABEL = -100
COMMUNITIES = 4
COMMUNITY_SIZE = 40


@decentral.register("problem")
def gcn(
    n: int, *, hidden: tuple[int, ...] = (16,), seed: int = 0, dtype: str = "float32"
) -> ModelProblem:
    """Return the problem of finding each node's community in a random graph, with a graph
    convolutional network.

    A layer maps ``X`` to ``A X W + b``, where ``A`` is the normalized adjacency matrix with
    self-loops (Kipf and Welling, ICLR 2017; checked against https://github.com/tkipf/gcn). The
    nodes have no features, so the input is the identity matrix.

    The labels of half of the nodes are held out. Every worker has a single sample: the whole graph
    with its share of the labels.
    """
    communities = np.repeat(np.arange(COMMUNITIES, dtype=np.int32), COMMUNITY_SIZE)
    n_nodes = len(communities)
    adjacency = _normalized_adjacency(communities).astype(dtype)

    def graph_with_labels_of(nodes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        labels = np.full(n_nodes, IGNORED_LABEL, np.int32)
        labels[nodes] = communities[nodes]
        return np.eye(n_nodes, dtype=dtype)[None], labels[None]

    training, validation = held_out(n_nodes, 0.5, seed)
    layers = _layers(
        (n_nodes, *hidden, COMMUNITIES),
        jax.nn.initializers.glorot_normal(),
        aggregate=lambda x: jnp.einsum("ij,bjf->bif", adjacency, x),
    )
    data = [graph_with_labels_of(training[share]) for share in equal_shares(len(training), n, seed)]
    return _problem(
        "gcn", layers, data, validation=graph_with_labels_of(validation), batch_size=1, dtype=dtype
    )


def _normalized_adjacency(communities: np.ndarray) -> np.ndarray:
    """Draw a stochastic block model, which is the same for all seeds, and
    return ``D^-1/2 (I + adjacency) D^-1/2``.
    """
    edge_probability = np.where(communities[:, None] == communities, 0.15, 0.02)
    draws = random_generator(0, "blocks").random(edge_probability.shape)
    upper = np.triu(draws < edge_probability, 1)
    with_loops = np.eye(len(communities)) + (upper | upper.T)
    degree = with_loops.sum(1)
    return with_loops / np.sqrt(degree[:, None] * degree)


@decentral.register("problem")
def coordinates(
    n: int,
    *,
    side: int = 32,
    frequencies: int = 4,
    hidden: tuple[int, ...] = (64, 64),
    batch_size: int = 64,
    seed: int = 0,
    dtype: str = "float32",
) -> ModelProblem:
    """Return the problem of mapping a position in a synthetic image to its brightness, a
    two-dimensional analog of NeRF.

    The training positions form a grid of ``side`` x ``side`` points, and the validation positions
    lie between them. The MLP receives ``x``, ``sin(2^k pi x)`` and ``cos(2^k pi x)`` for all k
    below ``frequencies``. This encoding is checked against https://github.com/bmild/nerf, whose
    code omits the factor pi of its paper (Mildenhall et al. 2020).

    The loss is the mean squared error. The metric ``psnr`` is the peak signal-to-noise ratio in dB.
    """

    def samples_on(ticks: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        positions = np.stack(np.meshgrid(ticks, ticks, indexing="ij"), -1).reshape(-1, 2)
        return _encoded(positions, frequencies).astype(dtype), _brightness(positions).astype(dtype)

    ticks = (np.arange(side) + 0.5) / side * 2 - 1
    midpoints = (ticks[1:] + ticks[:-1]) / 2
    inputs, targets = samples_on(ticks)
    return _problem(
        "coordinates",
        _layers((inputs.shape[1], *hidden, 1), jax.nn.initializers.lecun_normal()),
        [(inputs[share], targets[share]) for share in equal_shares(len(inputs), n, seed)],
        loss=lambda predictions, targets: jnp.mean((predictions - targets) ** 2),
        derived=lambda means: {"psnr": -10 * jnp.log10(means["loss"])},
        validation=samples_on(midpoints),
        batch_size=batch_size,
        dtype=dtype,
    )


def _encoded(positions: np.ndarray, frequencies: int) -> np.ndarray:
    angles = positions[..., None] * np.pi * 2.0 ** np.arange(frequencies)
    angles = angles.reshape(len(positions), -1)
    return np.hstack([positions, np.sin(angles), np.cos(angles)])


def _brightness(positions: np.ndarray) -> np.ndarray:
    """Return the brightness ``(samples, 1)`` at positions in [-1, 1]^2 of an image with a disk,
    a bar and waves.
    """
    x, y = positions.T
    waves = (
        0.5
        + 0.2 * np.sin(3 * np.pi * x) * np.cos(2 * np.pi * y)
        + 0.1 * np.sin(7 * np.pi * (x + y))
    )
    disk = np.hypot(x - 0.3, y + 0.25) < 0.4
    bar = (np.abs(y - 0.6) < 0.1) & (np.abs(x + 0.2) < 0.6)
    return np.where(disk, 1.0 - waves, np.where(bar, 0.95, waves))[:, None]


@decentral.register("problem")
def recommender(
    n: int,
    *,
    users: int = 120,
    items: int = 80,
    rank: int = 3,
    samples: int = 8000,
    embedding: int = 16,
    hidden: tuple[int, ...] = (32,),
    batch_size: int = 64,
    seed: int = 0,
    dtype: str = "float32",
) -> ModelProblem:
    """Return the problem of predicting whether a user likes an item, with an MLP on embeddings of
    size ``embedding``.

    The data are ``samples`` random pairs of a user and an item, of which one fifth is held out.
    """
    pairs, likes = _preferences(users, items, rank, samples, seed)

    def init_tables(key: jax.Array) -> dict[str, jax.Array]:
        user_key, item_key = jax.random.split(key)
        return {
            "users": jax.random.normal(user_key, (users, embedding), jnp.float32),
            "items": jax.random.normal(item_key, (items, embedding), jnp.float32),
        }

    def look_up(tables: dict[str, jax.Array], pairs: jax.Array) -> jax.Array:
        return jnp.concatenate([tables["users"][pairs[:, 0]], tables["items"][pairs[:, 1]]], -1)

    layers = _layers((2 * embedding, *hidden, 2), jax.nn.initializers.lecun_normal())
    training, validation = held_out(samples, 0.2, seed)
    shares = [training[share] for share in equal_shares(len(training), n, seed)]
    return _problem(
        "recommender",
        [Stage(init_tables, look_up), *layers],
        [(pairs[share], likes[share]) for share in shares],
        validation=(pairs[validation], likes[validation]),
        batch_size=batch_size,
        dtype=dtype,
    )


def _preferences(
    users: int, items: int, rank: int, samples: int, seed: int
) -> tuple[np.ndarray, np.ndarray]:
    """Draw pairs of indices ``(user, item)``, and label them 1 if the noisy product of their
    latent vectors is positive.
    """
    rng = random_generator(seed, "recommender")
    # With this scale, the product of two latent vectors has the variance 1.
    user_vectors = rng.normal(size=(users, rank)) / rank**0.25
    item_vectors = rng.normal(size=(items, rank)) / rank**0.25
    user = rng.integers(users, size=samples)
    item = rng.integers(items, size=samples)
    affinity = (user_vectors[user] * item_vectors[item]).sum(1)
    likes = affinity + 0.3 * rng.normal(size=samples) > 0
    return np.stack([user, item], 1).astype(np.int32), likes.astype(np.int32)


def _layers(
    widths: Sequence[int], initializer: Callable, aggregate: Callable = lambda x: x
) -> list[Stage]:
    """Return the fully connected layers between ``widths``.

    Each applies ``aggregate`` to its input first.
    """

    def layer(shape: tuple[int, int], activation: Callable) -> Stage:
        def init(key: jax.Array) -> dict[str, jax.Array]:
            # The package's networks draw their weights with this key too.
            weight_key, _ = jax.random.split(key)
            weight = initializer(weight_key, shape, jnp.float32)
            return {"weight": weight, "bias": jnp.zeros(shape[1], jnp.float32)}

        return Stage(
            init, lambda params, x: activation(aggregate(x) @ params["weight"] + params["bias"])
        )

    *hidden_shapes, output_shape = itertools.pairwise(widths)
    return [*(layer(shape, jnp.tanh) for shape in hidden_shapes), layer(output_shape, lambda x: x)]


def _problem(name: str, layers: Sequence[Stage], data: list, **options: Any) -> ModelProblem:
    by_name = {f"layer {index}": layer for index, layer in enumerate(layers)}
    return from_stages(
        by_name,
        list(by_name),
        data,
        name=name,
        sampling="replacement",
        weights="workers",
        exact_loss=True,
        **options,
    )
