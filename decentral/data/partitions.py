"""IID and non-IID partitions of a data set among the workers."""

from __future__ import annotations

from typing import Literal, TypeVar, get_args

import numpy as np

from decentral._internal.omitted import is_omitted, omitted
from decentral.errors import Conflict, check_choice, check_integer, check_number, warn
from decentral.problem.checks import check_workers

PartitionKind = Literal["iid", "label", "dirichlet"]
PARTITIONS = get_args(PartitionKind)
DRAWS = 5_000
"""The most attempts to draw Dirichlet proportions that give every worker enough samples."""
T = TypeVar("T")
OMITTED_PARTITION = omitted("iid")
OMITTED_ALPHA = omitted(1.0)


def partition_for(kind: T, alpha: float) -> T | str:
    """Check ``alpha``, and return the Dirichlet partition if the user has given only that."""
    check_number("problem.alpha", alpha, above=True)
    if is_omitted(kind):
        return "iid" if is_omitted(alpha) else "dirichlet"
    # The IID partition is the control of a sweep over the partitions.
    if alpha != 1.0 and not (isinstance(kind, str) and kind in ("dirichlet", "iid")):
        warn(
            f"problem.alpha = {alpha!r} is not used, because it only applies to "
            "partition = 'dirichlet'."
        )
    return kind


def partition(
    labels: np.ndarray,
    n: int,
    kind: str = "dirichlet",
    seed: int | np.random.Generator = 0,
    alpha: float = 1.0,
    at_least: int = 1,
) -> list[np.ndarray]:
    """Split the samples of a data set among the workers, in an IID or non-IID way.

    The built-in problems, such as ``digits``, call this function to split their data. They pass
    their argument ``partition`` as ``kind``.

    Args:
        labels: The class of each sample, of shape ``(samples,)``.
        n: The number of workers.
        kind: The kind of partition.

            - ``"iid"`` shuffles the samples, and cuts them into parts whose sizes
              differ by at most one.
            - ``"label"`` also cuts such parts, but first sorts the shuffled samples by label. Each
              worker then gets one or a few classes.
            - ``"dirichlet"`` divides each class among the workers in proportions drawn from
              Dirichlet(alpha, ..., alpha). The parts have unequal sizes (Yurochkin et al.,
              "Bayesian nonparametric federated learning of neural networks", 2019).

        seed: The seed of the random split, or a NumPy generator.
        alpha: The positive concentration parameter of ``"dirichlet"``. Small values give each
            worker few classes, and large values approach an IID partition.
        at_least: The minimum number of samples per worker for ``"dirichlet"``, a positive integer
            that is usually the batch size. The proportions are redrawn up to 5,000 times until
            every worker has that many.

    Returns:
        A list with one array of sample indices per worker. Every index occurs exactly once.

    Raises:
        InvalidInput: There are fewer samples than workers, or no Dirichlet draw gives every worker
            ``at_least`` samples.

    Example:
        >>> import numpy as np
        >>> from decentral.problem import partition
        >>> labels = np.arange(1000) % 10
        >>> [np.unique(labels[part]).tolist() for part in partition(labels, 5, "label")]
        [[0, 1], [2, 3], [4, 5], [6, 7], [8, 9]]
        >>> parts = partition(labels, 16, "dirichlet", alpha=0.3)
        >>> len(parts), sum(len(part) for part in parts)
        (16, 1000)
    """
    rng = np.random.default_rng(seed)
    check_choice("problem.partition", kind, PARTITIONS)
    partition_for(kind, alpha)
    labels = np.asarray(labels)
    n = check_integer("problem.n", n)
    order = rng.permutation(len(labels))
    if kind == "dirichlet" and len(labels) >= n:
        return _dirichlet_partition(labels, order, n, alpha, at_least, rng)
    if kind == "label":
        order = order[np.argsort(labels[order], kind="stable")]
    parts = np.array_split(order, n)
    advice = f"The data set has {len(labels)} training samples, so use at most that many workers."
    check_workers([len(part) for part in parts], advice)
    return parts


def _dirichlet_partition(
    labels: np.ndarray,
    order: np.ndarray,
    n: int,
    alpha: float,
    at_least: int,
    rng: np.random.Generator,
) -> list[np.ndarray]:
    """Return each worker's sample indices, dividing each class in Dirichlet proportions.

    ``order`` holds all indices, shuffled. The proportions are redrawn until every worker has
    ``at_least`` samples.
    """
    advice = "Use a smaller batch size (or a smaller at_least if you call partition directly)"
    if check_integer("at_least", at_least) > len(labels) // n:
        raise Conflict(
            "problem.batch_size",
            f"Every worker needs at least {at_least} samples, but {len(labels)} samples among {n} "
            f"workers allow at most {len(labels) // n}. {advice}, or use fewer workers.",
            got=at_least,
        )
    class_indices = [order[labels[order] == label] for label in np.unique(labels)]
    # The shape is (classes, 1).
    class_sizes = np.array([[len(indices)] for indices in class_indices])
    worker_sizes = boundaries = np.zeros(n, int)  # These placeholders force a first draw.
    for _ in range(DRAWS):
        if worker_sizes.min() >= at_least:
            break
        cumulative_shares = np.cumsum(rng.dirichlet(np.full(n, alpha), len(class_indices)), axis=1)
        # boundaries[c, w] is where worker w's piece of class c ends. The last worker gets the rest.
        boundaries = np.round(cumulative_shares[:, :-1] * class_sizes).astype(int)
        worker_sizes = np.diff(boundaries, axis=1, prepend=0, append=class_sizes).sum(0)
    check_workers(
        worker_sizes,
        f"The Dirichlet proportions were drawn {DRAWS:,} times. Increase alpha, or "
        "use fewer workers.",
    )
    if worker_sizes.min() < at_least:
        raise Conflict(
            "problem.batch_size",
            f"Every worker needs at least {at_least} samples, but none of {DRAWS:,} Dirichlet "
            f"partitions of {len(labels)} samples among {n} workers achieved this. {advice}, "
            "increase alpha, or use fewer workers.",
            got=at_least,
        )
    pieces_by_class = [
        np.split(indices, cuts) for indices, cuts in zip(class_indices, boundaries, strict=True)
    ]
    return [np.concatenate(worker_pieces) for worker_pieces in zip(*pieces_by_class, strict=True)]
