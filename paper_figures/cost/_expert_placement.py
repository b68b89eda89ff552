"""Load imbalance for two placements of experts on ranks, used by ``sparsity.py``."""

import numpy as np
from numpy.typing import ArrayLike

from decentral.cost.step_time.checks import check_numbers
from decentral.cost.step_time.moe import imbalance
from decentral.errors import check_integer


def scattered_imbalance(loads: ArrayLike, ranks: int) -> float:
    """The ``imbalance`` of ``(E,)`` loads where experts lie on the ranks in no order: the mean of 64 orders, always the same."""
    rng = np.random.default_rng(0)
    return float(imbalance([rng.permutation(np.asarray(loads)) for _ in range(64)], ranks).mean())


def packed_imbalance(loads: ArrayLike, ranks: int, slots: int) -> float:
    """The ``imbalance`` where the busiest experts have copies in spare slots, and all are packed by their known loads.

    The heaviest goes first, each to the rank with the least load: the idea of DeepSeek's EPLB (read, its README), without its
    groups of nodes.

    Args:
        loads: (E,) of the experts; the copies of one share its load equally.
        ranks: expert-parallel.
        slots: experts that a rank holds.

    Raises:
        InvalidInput: fewer slots in all than experts, or more on a rank than there are experts.
    """
    loads = check_numbers("loads", loads, 0)
    check_integer("slots", slots, -(-loads.size // check_integer("ranks", ranks, 1)), loads.size)
    copies = np.ones(loads.size, int)
    for _ in range(ranks * slots - loads.size):
        copies[np.where(copies < ranks, loads / copies, -1).argmax()] += 1
    there, of_ranks = np.zeros((ranks, loads.size)), np.zeros(ranks)
    order = np.argsort(-loads / copies, kind="stable")
    for expert in np.repeat(order, copies[order]):
        free = there.sum(1) < slots
        without = free & (there[:, expert] == 0)
        rank = np.where(without if without.any() else free, of_ranks, np.inf).argmin()
        there[rank, expert] += 1
        of_ranks[rank] += loads[expert] / copies[expert]
    return float(imbalance(of_ranks, ranks))
