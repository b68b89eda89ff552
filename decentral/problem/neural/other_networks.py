"""Networks with samples of their own: of a graph, of a picture, of what people like.

With the MLP and the transformer they are what direct feedback alignment was tried on (Launay et al., NeurIPS 2020: transformers,
graph networks, view synthesis, recommenders; recalled), at sizes that train in seconds. Hidden layers are tanh.
"""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np

from decentral.errors import check_choice, check_integer
from decentral.problem.base import PyTree
from decentral.problem.checks import random_generator
from decentral.problem.data import DataSet, Pair
from decentral.problem.neural.layers import dense, one_hot
from decentral.problem.neural.networks import Chain, fully_connected, linear, network
from decentral.problem.neural.stages import Stage

GRAPHS = ("karate", "blocks")


def nodes(*, graph: str = "karate", test_fraction: float = 0.5, seed: int = 0) -> DataSet:
    """The nodes of a graph: a sample is all of it, and says the classes of some."""
    classes = _graph(graph)[1]

    def known(which: np.ndarray, own: np.ndarray) -> Pair:
        labels = np.full((1, len(classes)), -1, np.int32)
        labels[0, which] = own
        return np.eye(len(classes))[None], labels

    found = DataSet.of(np.arange(len(classes)), classes, int(classes.max()) + 1, test_fraction, seed)
    return dataclasses.replace(found, name=graph, joined=known)


@network(nodes, batch_size=1)
def gcn(
    samples: DataSet,
    *,
    graph: str = "karate",
    hidden: tuple[int, ...] = (16,),
    initialization: str = "glorot_normal",
) -> Chain:
    """A graph convolutional network that says the class of each node: tanh(A X W + b), and A X W + b at the end.

    A = D^-1/2 (I + edges) D^-1/2 (Kipf and Welling, ICLR 2017, recalled). Nodes have no features of their own: X is the
    identity. There is one sample, the whole graph; workers differ by the nodes whose class they know, and every gradient is
    that of all of these.

    Args:
        n: workers, of which each knows at least one node's class.
        graph: "karate": 34 members of a club and the two it split into (Zachary 1977, from networkx); "blocks": 160 nodes in
            four groups, an edge with probability 0.15 in a group and 0.02 between groups, the same graph for every seed.
        hidden: units of the hidden layers.
        partition, alpha: of the nodes with a known class, as of ``mlp``.
        weights: "workers" alone, for each has one sample.
        test_fraction: share of nodes whose class nobody knows.
        seed: drives which nodes are known, and to whom.
        others: as of ``mlp``.
    """
    edges = _graph(graph)[0]
    edges = edges + np.eye(len(edges))
    degree = edges.sum(1)
    mixing = edges / np.sqrt(degree[:, None] * degree)

    def convolved(p: PyTree, x: jax.Array) -> jax.Array:
        return dense(p, jnp.einsum("ij,bjf->bif", jnp.asarray(mixing, x.dtype), x))

    own = linear(initialization)._replace(apply=convolved, apply_last=convolved)
    return fully_connected(len(edges), hidden, samples.classes, own, encode=lambda x: x)


def picture(*, side: int = 32) -> DataSet:
    """Places in a picture and its brightness there; a place's class is the one of eight vertical stripes it is in."""
    grid = (np.arange(check_integer("problem.side", side, 2)) + 0.5) / side * 2 - 1
    between = (grid[1:] + grid[:-1]) / 2
    seen, asked = (np.stack(np.meshgrid(g, g, indexing="ij"), -1).reshape(-1, 2) for g in (grid, between))
    stripes = np.minimum((seen[:, 0] + 1) * 4, 7).astype(np.int32)
    return DataSet(seen, brightness(seen), asked, brightness(asked), 1, kinds=stripes)


def brightness(places: np.ndarray) -> np.ndarray:
    """In [0, 1] at places (..., 2) of [-1, 1]^2, ``(..., 1)``: a disk, a bar and waves of two lengths."""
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
    """A network from a place in a picture to its brightness: what view synthesis does with rays, in two dimensions.

    The picture is seen at ``side`` x ``side`` points and asked for between them. The first layer sees the coordinates and sin
    and cos of 2^k pi times them (NeRF, Mildenhall et al. 2020, recalled). The loss is the mean squared error; of held-out
    points there is ``psnr`` too, in dB, with a peak of 1.

    Args:
        side: of the grid.
        frequencies: k = 0 ... frequencies - 1.
        hidden: units of the hidden layers.
        others: as of ``mlp``.
    """
    powers = 2.0 ** np.arange(check_integer("problem.frequencies", frequencies, 0)) * np.pi

    def encoded(x: jax.Array) -> jax.Array:
        turns = (x[..., None] * jnp.asarray(powers, x.dtype)).reshape(len(x), -1)
        return jnp.concatenate([x, jnp.sin(turns), jnp.cos(turns)], -1)

    inputs, own = 2 + 4 * len(powers), linear(initialization)
    chain = fully_connected(inputs, hidden, samples.classes, own, encode=encoded)
    return dataclasses.replace(
        chain, loss=mean_squared, derived=lambda means: {"psnr": -10 * jnp.log10(means["loss"])}
    )


def clicks(
    *,
    users: int = 120,
    items: int = 80,
    rank: int = 3,
    samples: int = 8000,
    test_fraction: float = 0.2,
    seed: int = 0,
) -> DataSet:
    """Pairs of a user and an item, and whether the one likes the other.

    Tastes are of low rank: user u likes item i where u . v + N(0, 0.3^2) > 0, with u, v from N(0, I / rank^1/2), so that the
    product has variance 1. Nothing is known of users and items but what others clicked.
    """
    rng = random_generator(seed, "recommender")
    sizes = check_integer("problem.users", users), check_integer("problem.items", items)
    tastes = [rng.normal(size=(size, check_integer("problem.rank", rank))) / rank**0.25 for size in sizes]
    pairs = np.stack(
        [rng.integers(size, size=check_integer("problem.samples", samples, 2)) for size in sizes], 1
    ).astype(np.int32)
    product = (tastes[0][pairs[:, 0]] * tastes[1][pairs[:, 1]]).sum(1)
    return DataSet.of(pairs, product + 0.3 * rng.normal(size=samples) > 0, 2, test_fraction, seed)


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
    """Embeddings of a user and an item and a network on both, which says whether the one likes the other.

    Args:
        users, items: how many.
        rank: of the tastes, in which users and items are alike.
        samples: pairs with an answer, training and held-out ones together.
        embedding: numbers for a user, and for an item.
        hidden: units of the hidden layers behind the embeddings.
        others: as of ``mlp``.
    """
    check_integer("problem.embedding", embedding)

    def tables(key: jax.Array) -> PyTree:
        draws = zip(("users", "items"), jax.random.split(key), (users, items), strict=True)
        return {name: jax.random.normal(own, (size, embedding), jnp.float32) for name, own, size in draws}

    def looked_up(p: PyTree, x: jax.Array) -> jax.Array:
        return jnp.concatenate([one_hot(x[:, 0], p["users"]), one_hot(x[:, 1], p["items"])], -1)

    chain = fully_connected(2 * embedding, hidden, samples.classes, linear(initialization))
    return Chain({"tables": Stage(tables, looked_up)} | chain.kinds, ("tables", *chain.order))


def mean_squared(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    """Mean squared error over everything; both of one shape."""
    return jnp.mean((outputs - targets) ** 2)


def _graph(name: str) -> tuple[np.ndarray, np.ndarray]:
    """``(edges, classes)``: a symmetric 0/1 matrix, int32 classes of the nodes."""
    if check_choice("problem.graph", name, GRAPHS) == "karate":
        graph = nx.karate_club_graph()
        clubs = [graph.nodes[node]["club"] == "Officer" for node in graph]
        return (nx.to_numpy_array(graph) > 0).astype(float), np.array(clubs, np.int32)
    classes = np.repeat(np.arange(4, dtype=np.int32), 40)
    chance = np.where(classes[:, None] == classes, 0.15, 0.02)
    upper = np.triu(random_generator(0, "blocks").random(chance.shape) < chance, 1)
    return (upper | upper.T).astype(float), classes
