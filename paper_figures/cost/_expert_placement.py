"""Load imbalance for two placements of experts on ranks, used by ``sparsity.py``."""

import numpy as np
from numpy.typing import ArrayLike

from decentral.errors import check_integer
from decentral.workload.step.checks import check_numbers
from decentral.workload.step.moe import imbalance


def scattered_imbalance(loads: ArrayLike, ranks: int) -> float:
    """Return the load imbalance of experts with loads of shape ``(E,)`` that are placed on the
    ranks at random.

    The result is the mean over 64 random permutations with a fixed seed.
    """
    rng = np.random.default_rng(0)
    return float(imbalance([rng.permutation(np.asarray(loads)) for _ in range(64)], ranks).mean())


def packed_imbalance(loads: ArrayLike, ranks: int, slots: int) -> float:
    """Return the load imbalance when the busiest experts are replicated into spare slots and all
    are packed by known load.

    Experts are placed in order of decreasing load, each on the least loaded rank. This is the idea
    of DeepSeek's EPLB (checked against its README), without its groups of nodes.

    Args:
        loads: The load of each expert, shape ``(E,)``. The replicas of an expert share
            its load equally.
        ranks: The number of expert-parallel ranks.
        slots: The number of experts that each rank holds.

    Raises:
        InvalidInput: There are fewer slots in total than experts, or more slots per
            rank than experts.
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
