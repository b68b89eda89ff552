"""Small problems with their own data: node classification on a graph, image regression, and recommendation.

With the transformer, they cover the kinds of task on which Launay et al. (NeurIPS 2020) tested direct feedback alignment, at
sizes that train in seconds. The list of tasks is checked against the authors' repository
(https://github.com/lightonai/dfa-scales-to-modern-deep-learning). All hidden layers use tanh.
"""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np

from decentral.data.builtin import DataSet, Pair
from decentral.data.checks import random_generator
from decentral.errors import check_choice, check_integer
from decentral.model.zoo.layers import dense, one_hot
from decentral.problem.networks import Chain, fully_connected, linear, network
from decentral.problem.stages import Stage
from decentral.pytrees import PyTree

GRAPHS = ("karate", "blocks")


def nodes(*, graph: str = "karate", validation_fraction: float = 0.5, seed: int = 0) -> DataSet:
    """Return a data set for classifying the nodes of a graph.

    ``graph`` is ``"karate"`` for Zachary's karate club, or ``"blocks"`` for a stochastic block model.

    Every worker sees the whole graph, but knows the labels of only its own share of the training nodes. A worker's data therefore
    consist of a single sample, which is the graph with the label -1 at all other nodes.
    """
    classes = _graph(graph)[1]

    def known(which: np.ndarray, node_labels: np.ndarray) -> Pair:
        labels = np.full((1, len(classes)), -1, np.int32)
        labels[0, which] = node_labels
        return np.eye(len(classes))[None], labels

    found = DataSet.of(np.arange(len(classes)), classes, int(classes.max()) + 1, validation_fraction, seed)
    return dataclasses.replace(found, name=graph, joined=known)


@network(nodes, batch_size=1)
def gcn(
    samples: DataSet,
    *,
    graph: str = "karate",
    hidden: tuple[int, ...] = (16,),
    initialization: str = "glorot_normal",
) -> Chain:
    """Create a node classification problem for a graph convolutional network (GCN).

    Each hidden layer maps its input ``X`` to ``tanh(A X W + b)``, and the output layer omits the tanh.
    ``A = D^-1/2 (I + adjacency) D^-1/2`` is the normalized adjacency matrix, where ``D`` holds the row sums of ``I + adjacency``
    (Kipf and Welling, ICLR 2017; checked against https://github.com/tkipf/gcn). The nodes have no features, so the first layer's
    input is the identity matrix.

    Every worker knows the whole graph, but only the labels of its own subset of the nodes. The whole graph with these labels
    counts as the worker's single training sample. Each gradient therefore uses all of the worker's labels.

    Further arguments, such as ``initialization`` and ``dtype``, are described in :func:`mlp`.

    Args:
        n: The number of workers. Each needs at least one labeled node.
        graph: The graph whose nodes are classified, which is unrelated to the workers' communication graph. ``"karate"`` is
            Zachary's karate club (1977, from networkx), with 34 nodes in two classes. ``"blocks"`` is a stochastic block model
            with 160 nodes in four classes, and edge probabilities of 0.15 within and 0.02 between classes. Neither graph depends
            on the seed.
        hidden: The width of each hidden layer.
        partition: The split of the labeled nodes among the workers, such as ``"iid"`` (see :func:`mlp` for the choices).
        alpha: The concentration parameter of the ``"dirichlet"`` partition.
        weights: The weighting of the objective. Only ``"workers"`` is supported, because each worker has one sample.
        validation_fraction: The fraction of the nodes whose labels are held out.
        seed: The seed of the train/test split and of the partition.
    """
    edges = _graph(graph)[0]
    edges = edges + np.eye(len(edges))
    degree = edges.sum(1)
    mixing = edges / np.sqrt(degree[:, None] * degree)

    def convolved(p: PyTree, x: jax.Array) -> jax.Array:
        return dense(p, jnp.einsum("ij,bjf->bif", jnp.asarray(mixing, x.dtype), x))

    linears = linear(initialization)._replace(apply=convolved, apply_last=convolved)
    return fully_connected(len(edges), hidden, samples.classes, linears, encode=lambda x: x)


def picture(*, side: int = 32) -> DataSet:
    """Return a regression data set that maps pixel coordinates to the brightness of a synthetic image.

    The training pixels form a grid of ``side`` x ``side`` points. Non-IID partitions need a class for each sample, so the image
    is divided into eight stripes, and a pixel's stripe serves as its class.
    """
    grid = (np.arange(check_integer("problem.side", side, 2)) + 0.5) / side * 2 - 1
    between = (grid[1:] + grid[:-1]) / 2
    train, test = (np.stack(np.meshgrid(g, g, indexing="ij"), -1).reshape(-1, 2) for g in (grid, between))
    stripes = np.minimum((train[:, 0] + 1) * 4, 7).astype(np.int32)
    return DataSet(train, brightness(train), test, brightness(test), 1, kinds=stripes)


def brightness(places: np.ndarray) -> np.ndarray:
    """Return the brightness ``(..., 1)`` in [0, 1] of a synthetic image at coordinates ``(..., 2)`` in [-1, 1]^2.

    The image shows a disk, a bar and waves of two wavelengths.
    """
    x, y = places[..., 0], places[..., 1]
    waves = 0.5 + 0.2 * np.sin(3 * np.pi * x) * np.cos(2 * np.pi * y) + 0.1 * np.sin(7 * np.pi * (x + y))
    disk = np.hypot(x - 0.3, y + 0.25) < 0.4
    bar = (np.abs(y - 0.6) < 0.1) & (np.abs(x + 0.2) < 0.6)
    return np.where(disk, 1.0 - waves, np.where(bar, 0.95, waves))[..., None]


@network(picture, batch_size=64)
def coordinates(
    samples: DataSet,
    *,
    frequencies: int = 4,
    hidden: tuple[int, ...] = (64, 64),
    initialization: str = "lecun_normal",
) -> Chain:
    """Create a regression problem in which an MLP learns to map a position in an image to the brightness at that position.

    The image is synthetic. The training positions form a regular grid, and the validation positions lie between them. The MLP receives
    the coordinates ``x`` together with their positional encoding, ``sin(2^k pi x)`` and ``cos(2^k pi x)`` for several integers
    ``k``.

    The task is a two-dimensional analog of view synthesis with neural radiance fields (NeRF; Mildenhall et al. 2020). The
    encoding is checked against the NeRF authors' code (https://github.com/bmild/nerf). The only difference is the factor ``pi``,
    which is in the NeRF paper but not in the NeRF code (see https://github.com/bmild/nerf/issues/65).

    Further arguments, such as ``partition`` and ``batch_size``, are described in :func:`mlp`.

    Args:
        n: The number of workers.
        side: The number of grid points along each axis.
        frequencies: The number of frequencies in the positional encoding, for ``k = 0, ..., frequencies - 1``.
        hidden: The width of each hidden layer.

    Returns:
        A problem whose loss is the mean squared error. It also reports ``psnr``, the peak signal-to-noise ratio on the test
        positions in dB, for a peak brightness of 1.
    """
    powers = 2.0 ** np.arange(check_integer("problem.frequencies", frequencies, 0)) * np.pi

    def encoded(x: jax.Array) -> jax.Array:
        angles = (x[..., None] * jnp.asarray(powers, x.dtype)).reshape(len(x), -1)
        return jnp.concatenate([x, jnp.sin(angles), jnp.cos(angles)], -1)

    inputs, linears = 2 + 4 * len(powers), linear(initialization)
    chain = fully_connected(inputs, hidden, samples.classes, linears, encode=encoded)
    return dataclasses.replace(
        chain, loss=mean_squared, derived=lambda means: {"psnr": -10 * jnp.log10(means["loss"])}
    )


def clicks(
    *,
    users: int = 120,
    items: int = 80,
    rank: int = 3,
    samples: int = 8000,
    validation_fraction: float = 0.2,
    seed: int = 0,
) -> DataSet:
    """Generate a data set of (user, item) pairs, each labeled with whether the user likes the item.

    The preferences have low rank. Users and items have latent vectors ``u`` and ``v`` drawn from N(0, I / sqrt(rank)), so that
    ``u . v`` has variance 1. The label is 1 if ``u . v + N(0, 0.3^2) > 0``. The only features are the user and item indices.
    """
    rng = random_generator(seed, "recommender")
    sizes = check_integer("problem.users", users), check_integer("problem.items", items)
    factors = [rng.normal(size=(size, check_integer("problem.rank", rank))) / rank**0.25 for size in sizes]
    pairs = np.stack(
        [rng.integers(size, size=check_integer("problem.samples", samples, 2)) for size in sizes], 1
    ).astype(np.int32)
    product = (factors[0][pairs[:, 0]] * factors[1][pairs[:, 1]]).sum(1)
    return DataSet.of(pairs, product + 0.3 * rng.normal(size=samples) > 0, 2, validation_fraction, seed)


@network(clicks, batch_size=64)
def recommender(
    samples: DataSet,
    *,
    users: int = 120,
    items: int = 80,
    embedding: int = 16,
    hidden: tuple[int, ...] = (32,),
    initialization: str = "lecun_normal",
) -> Chain:
    """Create a recommendation problem in which an MLP on user and item embeddings predicts whether a user likes an item.

    The data are synthetic, with low-rank preferences.

    Further arguments, such as ``partition`` and ``batch_size``, are described in :func:`mlp`.

    Args:
        n: The number of workers.
        users: The number of users.
        items: The number of items.
        rank: The rank of the true preference matrix.
        samples: The total number of labeled (user, item) pairs for training and testing.
        embedding: The dimension of the user embeddings and of the item embeddings.
        hidden: The width of each hidden layer after the embeddings.
    """
    check_integer("problem.embedding", embedding)

    def tables(key: jax.Array) -> PyTree:
        draws = zip(("users", "items"), jax.random.split(key), (users, items), strict=True)
        return {
            name: jax.random.normal(subkey, (size, embedding), jnp.float32) for name, subkey, size in draws
        }

    def looked_up(p: PyTree, x: jax.Array) -> jax.Array:
        return jnp.concatenate([one_hot(x[:, 0], p["users"]), one_hot(x[:, 1], p["items"])], -1)

    chain = fully_connected(2 * embedding, hidden, samples.classes, linear(initialization))
    return Chain({"tables": Stage(tables, looked_up)} | chain.kinds, ("tables", *chain.order))


def mean_squared(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    """Return the mean squared error between two arrays of the same shape."""
    return jnp.mean((outputs - targets) ** 2)


def _graph(name: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the symmetric 0/1 adjacency matrix and the int32 class of each node, for the graph ``"karate"`` or ``"blocks"``."""
    if check_choice("problem.graph", name, GRAPHS) == "karate":
        graph = nx.karate_club_graph()
        clubs = [graph.nodes[node]["club"] == "Officer" for node in graph]
        return (nx.to_numpy_array(graph) > 0).astype(float), np.array(clubs, np.int32)
    classes = np.repeat(np.arange(4, dtype=np.int32), 40)
    probability = np.where(classes[:, None] == classes, 0.15, 0.02)
    upper = np.triu(random_generator(0, "blocks").random(probability.shape) < probability, 1)
    return (upper | upper.T).astype(float), classes
