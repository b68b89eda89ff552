"""Ways to deal the samples of one data set out to the workers."""

from __future__ import annotations

import warnings

import numpy as np

from decentral.errors import check_choice, check_integer, check_number
from decentral.problem.finite_sum import check_workers

PARTITIONS = ("iid", "label", "dirichlet")
DRAWS = 5_000
"""Of the proportions of "dirichlet", until every worker has enough samples: a second or so."""


def check_alpha(kind: str, alpha: float) -> None:
    """InvalidInput for a concentration that is none; a warning where nobody asks for it."""
    if check_number("problem.alpha", alpha, above=True) != 1.0 and kind != "dirichlet":
        warnings.warn(
            f"problem.alpha = {alpha!r} is not used: it needs partition = 'dirichlet'.", stacklevel=2
        )


def partition(
    labels: np.ndarray,
    n: int,
    kind: str = "dirichlet",
    seed: int | np.random.Generator = 0,
    alpha: float = 1.0,
    at_least: int = 1,
) -> list[np.ndarray]:
    """Deal the samples of a data set out to the workers: the indices of each, together every index exactly once.

    The data sets of this package are dealt out so (``partition`` and ``alpha`` in a spec).

    Args:
        labels: class of each sample, shape (samples,).
        n: workers.
        kind: "iid": a random permutation cut into pieces whose sizes differ by at most one. "label": the same after
            sorting by label (ties in random order), so that a worker sees one or few classes. "dirichlet": the samples
            of each class are dealt to the workers in proportions ~ Dirichlet(alpha, ..., alpha) (Yurochkin et al.,
            "Bayesian nonparametric federated learning of neural networks", 2019); sizes are unequal. The proportions are drawn
            again until every worker has enough samples.
        seed: of the permutation and the proportions; or a NumPy generator that draws them.
        alpha: above 0; small: few classes per worker, large: all alike. Only for "dirichlet".
        at_least: samples that a worker of "dirichlet" needs.

    Raises:
        InvalidInput: fewer samples than workers, or ``DRAWS`` draws that all leave a worker with too few.

    Example:
        >>> import numpy as np
        >>> from decentral.problem import partition
        >>> labels = np.arange(1000) % 10
        >>> parts = partition(labels, 16, alpha=0.3)
        >>> labels[parts[0]]  # The labels of worker 0 come mostly from a few classes.
    """
    rng = np.random.default_rng(seed)
    check_choice("problem.partition", kind, PARTITIONS)
    check_alpha(kind, alpha)
    labels, n = np.asarray(labels), check_integer("problem.n", n)
    order = rng.permutation(len(labels))
    if kind == "dirichlet" and len(labels) >= n:
        at_least = min(at_least, len(labels) // n)  # who asks for more refuses it by its own name
        members = [order[labels[order] == label] for label in np.unique(labels)]
        totals = np.array([[len(own)] for own in members])
        sizes = cuts = np.zeros(n, int)
        for _ in range(DRAWS):
            if sizes.min() >= at_least:
                break
            shares = np.cumsum(rng.dirichlet(np.full(n, alpha), len(members)), axis=1)
            cuts = np.round(shares[:, :-1] * totals).astype(int)
            sizes = np.diff(cuts, axis=1, prepend=0, append=totals).sum(0)
        check_workers(sizes, f"So ended {DRAWS:,} draws of proportions. Raise alpha, or take fewer workers.")
        pieces = [np.split(own, places) for own, places in zip(members, cuts, strict=True)]
        return [np.concatenate(parts) for parts in zip(*pieces, strict=True)]
    if kind == "label":
        order = order[np.argsort(labels[order], kind="stable")]
    parts = np.array_split(order, n)
    advice = f"The data set has {len(labels)} training samples: take at most as many workers."
    check_workers([len(part) for part in parts], advice)
    return parts
