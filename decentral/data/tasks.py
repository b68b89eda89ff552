"""Built-in data sets for node classification, image regression and recommendation."""

from __future__ import annotations

import dataclasses

import networkx as nx
import numpy as np

from decentral.data.builtin import DataSet, Pair
from decentral.data.checks import random_generator
from decentral.errors import check_choice, check_integer

GRAPHS = ("karate", "blocks")


def nodes(*, graph: str = "karate", validation_fraction: float = 0.5, seed: int = 0) -> DataSet:
    """Return a data set for classifying the nodes of a graph.

    ``graph`` is ``"karate"`` for Zachary's karate club, or ``"blocks"`` for a stochastic block model.

    Every worker sees the whole graph, but knows the labels of only its own share of the training nodes. A worker's data therefore
    consist of a single sample, which is the graph with the label -1 at all other nodes.
    """
    classes = labeled_graph(graph)[1]

    def known(which: np.ndarray, node_labels: np.ndarray) -> Pair:
        labels = np.full((1, len(classes)), -1, np.int32)
        labels[0, which] = node_labels
        return np.eye(len(classes))[None], labels

    dataset = DataSet.of(np.arange(len(classes)), classes, int(classes.max()) + 1, validation_fraction, seed)
    return dataclasses.replace(dataset, name=graph, joined=known)


def picture(*, side: int = 32) -> DataSet:
    """Return a regression data set that maps pixel coordinates to the brightness of a synthetic image.

    The training pixels form a grid of ``side`` x ``side`` points. Non-IID partitions need a class for each sample, so the image
    is divided into eight stripes, and a pixel's stripe serves as its class.
    """
    grid = (np.arange(check_integer("problem.side", side, 2)) + 0.5) / side * 2 - 1
    between = (grid[1:] + grid[:-1]) / 2
    train, validation = (
        np.stack(np.meshgrid(g, g, indexing="ij"), -1).reshape(-1, 2) for g in (grid, between)
    )
    stripes = np.minimum((train[:, 0] + 1) * 4, 7).astype(np.int32)
    return DataSet(train, brightness(train), validation, brightness(validation), 1, kinds=stripes)


def brightness(places: np.ndarray) -> np.ndarray:
    """Return the brightness ``(..., 1)`` in [0, 1] of a synthetic image at coordinates ``(..., 2)`` in [-1, 1]^2.

    The image shows a disk, a bar and waves of two wavelengths.
    """
    x, y = places[..., 0], places[..., 1]
    waves = 0.5 + 0.2 * np.sin(3 * np.pi * x) * np.cos(2 * np.pi * y) + 0.1 * np.sin(7 * np.pi * (x + y))
    disk = np.hypot(x - 0.3, y + 0.25) < 0.4
    bar = (np.abs(y - 0.6) < 0.1) & (np.abs(x + 0.2) < 0.6)
    return np.where(disk, 1.0 - waves, np.where(bar, 0.95, waves))[..., None]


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


def labeled_graph(name: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the symmetric 0/1 adjacency matrix and the int32 class of each node, for the graph ``"karate"`` or ``"blocks"``."""
    if check_choice("problem.graph", name, GRAPHS) == "karate":
        graph = nx.karate_club_graph()
        clubs = [graph.nodes[node]["club"] == "Officer" for node in graph]
        return (nx.to_numpy_array(graph) > 0).astype(float), np.array(clubs, np.int32)
    classes = np.repeat(np.arange(4, dtype=np.int32), 40)
    probability = np.where(classes[:, None] == classes, 0.15, 0.02)
    upper = np.triu(random_generator(0, "blocks").random(probability.shape) < probability, 1)
    return (upper | upper.T).astype(float), classes
