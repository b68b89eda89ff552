"""Small problems with their own data: node classification on a graph, image regression, and recommendation.

With the transformer, they cover the kinds of task on which Launay et al. (NeurIPS 2020) tested direct feedback alignment, at
sizes that train in seconds. The list of tasks is checked against the authors' repository
(https://github.com/lightonai/dfa-scales-to-modern-deep-learning). All hidden layers use tanh.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np

from decentral.data.tasks import clicks, labeled_graph, nodes, picture
from decentral.errors import Conflict, check_integer
from decentral.model.zoo.layers import Linear
from decentral.model.zoo.mlp import CoordinateNetwork, GraphNetwork, Recommender
from decentral.problem.packaged import TrainingOptions, network_problem
from decentral.problem.training import ModelProblem


def gcn(
    n: int,
    *,
    validation_fraction: float = 0.5,
    graph: str = "karate",
    hidden: tuple[int, ...] = (16,),
    initialization: str = "glorot_normal",
    partition: str = "iid",
    alpha: float = 1.0,
    weights: str = "workers",
    batch_size: int | None = 1,
    sampling: str = "replacement",
    initial: str = "common",
    seed: int = 0,
    dtype: str = "float32",
) -> ModelProblem:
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
        seed: The seed of the validation split and of the partition.
    """
    if weights == "samples":
        raise Conflict(
            "problem.weights",
            "In the problem gcn, the data of each worker form a single sample, so weighting the workers by their number of "
            "samples (weights = 'samples') has no effect. Set weights to 'workers'.",
            got=weights,
        )
    dataset = nodes(graph=graph, validation_fraction=validation_fraction, seed=seed)
    adjacency, _ = labeled_graph(graph)
    edges = tuple((first, second) for first, second in np.argwhere(adjacency).tolist())
    network = GraphNetwork(len(adjacency), hidden, dataset.classes, Linear(initialization), edges=edges)
    options = TrainingOptions(n, partition, alpha, weights, batch_size, sampling, initial, seed, dtype)
    return network_problem("gcn", network, dataset, options)


def coordinates(
    n: int,
    *,
    side: int = 32,
    frequencies: int = 4,
    hidden: tuple[int, ...] = (64, 64),
    initialization: str = "lecun_normal",
    partition: str = "iid",
    alpha: float = 1.0,
    weights: str = "workers",
    batch_size: int | None = 64,
    sampling: str = "replacement",
    initial: str = "common",
    seed: int = 0,
    dtype: str = "float32",
) -> ModelProblem:
    """Create a regression problem in which an MLP learns to map a position in an image to the brightness at that position.

    The image is synthetic. The training positions form a grid, and the validation positions lie between them. The MLP receives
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
        A problem whose loss is the mean squared error. It also reports ``psnr``, the peak signal-to-noise ratio on the validation
        positions in dB, for a peak brightness of 1.
    """
    dataset = picture(side=side)
    n_frequencies = check_integer("problem.frequencies", frequencies, 0)
    inputs = 2 + 4 * n_frequencies  # Two coordinates, and their sines and cosines at each frequency.
    network = CoordinateNetwork(inputs, hidden, 1, Linear(initialization), frequencies=frequencies)
    options = TrainingOptions(n, partition, alpha, weights, batch_size, sampling, initial, seed, dtype)
    return network_problem("coordinates", network, dataset, options, derived=_psnr)


def _psnr(means: dict[str, jax.Array]) -> dict[str, jax.Array]:
    """Return the peak signal-to-noise ratio in dB, given the mean squared error."""
    return {"psnr": -10 * jnp.log10(means["loss"])}


def recommender(
    n: int,
    *,
    rank: int = 3,
    samples: int = 8000,
    validation_fraction: float = 0.2,
    users: int = 120,
    items: int = 80,
    embedding: int = 16,
    hidden: tuple[int, ...] = (32,),
    initialization: str = "lecun_normal",
    partition: str = "iid",
    alpha: float = 1.0,
    weights: str = "workers",
    batch_size: int | None = 64,
    sampling: str = "replacement",
    initial: str = "common",
    seed: int = 0,
    dtype: str = "float32",
) -> ModelProblem:
    """Create a recommendation problem in which an MLP on user and item embeddings predicts whether a user likes an item.

    The data are synthetic, with low-rank preferences.

    Further arguments, such as ``partition`` and ``batch_size``, are described in :func:`mlp`.

    Args:
        n: The number of workers.
        users: The number of users.
        items: The number of items.
        rank: The rank of the true preference matrix.
        samples: The total number of labeled (user, item) pairs for training and validation.
        embedding: The dimension of the user embeddings and of the item embeddings.
        hidden: The width of each hidden layer after the embeddings.
    """
    dataset = clicks(
        users=users,
        items=items,
        rank=rank,
        samples=samples,
        validation_fraction=validation_fraction,
        seed=seed,
    )
    embedding = check_integer("problem.embedding", embedding)
    inputs = 2 * embedding  # The embeddings of a user and an item are concatenated.
    network = Recommender(inputs, hidden, dataset.classes, Linear(initialization), users=users, items=items)
    options = TrainingOptions(n, partition, alpha, weights, batch_size, sampling, initial, seed, dtype)
    return network_problem("recommender", network, dataset, options)
