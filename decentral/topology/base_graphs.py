"""The Base-(k+1) graphs of Takezawa et al. 2023, which average exactly in finitely many rounds.

A round is a list of weighted edges, in which each worker has at most k peers.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence

Link = tuple[int, int, float]  # Two workers, and the weight that each gives to the other.


def base_rounds(n: int, k: int) -> list[list[Link]]:
    """Return the rounds of the Base-(k+1) graph on ``n`` workers (Algorithm 3)."""
    n_groups = _smooth_part(n, k)
    size = n // n_groups
    # First average within each group, and then across the groups at equal positions.
    within = [_simple_base(range(start, start + size), k) for start in range(0, n, size)]
    across = [_hyper_hypercube(range(place, n, size), k) for place in range(size)]
    composed = _in_parallel(within) + _in_parallel(across)
    return min(composed, _simple_base(range(n), k), key=len)


def _in_parallel(schedules: list[list[list[Link]]]) -> list[list[Link]]:
    """Unite the corresponding rounds of equally long schedules on disjoint workers."""
    return [list(itertools.chain.from_iterable(rounds)) for rounds in zip(*schedules, strict=True)]


def _cliques(groups: Iterable[Sequence[int]]) -> list[Link]:
    """Return the weighted edges ``(i, j, weight)`` that join all workers within each of the given groups.

    With these weights, one gossip round gives every worker the exact average of its group.
    """
    return [(i, j, 1 / len(group)) for group in groups for i, j in itertools.combinations(group, 2)]


def _smooth_part(n: int, k: int) -> int:
    """Return the largest divisor of ``n`` that has no prime factor above ``k + 1``."""
    smooth = 1
    for factor in range(
        2, k + 2
    ):  # Composite factors have no effect, because their primes have been removed.
        while n % factor == 0:
            n, smooth = n // factor, smooth * factor
    return smooth


def _hyper_hypercube(nodes: Sequence[int], k: int) -> list[list[Link]]:
    """Return gossip rounds after which all ``nodes`` hold their exact average, with at most k peers per node and round.

    This is the k-peer hyper-hypercube of Takezawa et al. 2023. Each round is a list of edges ``(i, j, weight)``.

    The number of nodes is split greedily into factors of at most ``k + 1``, and each factor gives one round.
    """
    rounds, stride = [], 1
    while stride < len(nodes):
        rest = len(nodes) // stride
        factor = next(f for f in range(k + 1, 1, -1) if rest % f == 0)
        starts = [i for i in range(len(nodes)) if i // stride % factor == 0]
        rounds.append(_cliques([nodes[i + m * stride] for m in range(factor)] for i in starts))
        stride *= factor
    return rounds


def _simple_base(nodes: Sequence[int], k: int) -> list[list[Link]]:
    """Return gossip rounds that average any number of ``nodes`` exactly, with at most k peers per node and round.

    This is the Simple Base-(k+1) graph, Algorithm 2 of Takezawa et al. 2023. Each round is a list of edges ``(i, j, weight)``.
    """
    n, base = len(nodes), k + 1
    if _smooth_part(n, k) == n:
        return _hyper_hypercube(nodes, k)
    # Write n in base k + 1, starting with the most significant digit. Each digit gives one part, which consists of `digit`
    # blocks of `power` workers.
    parts, start = [], 0
    for exponent in range(int(math.log(n, base)) + 1, -1, -1):
        power = base**exponent
        digit = (n - start) // power
        if digit:
            parts.append([nodes[start + b * power : start + (b + 1) * power] for b in range(digit)])
            start += digit * power
    members = [list(itertools.chain.from_iterable(blocks)) for blocks in parts]
    whole = [_hyper_hypercube(part, k) for part in members]
    inside = [[_hyper_hypercube(block, k) for block in blocks] for blocks in parts]
    # 1. Every part reaches consensus. The first part takes longest, and repeating the rounds of the others changes nothing.
    rounds = [[link for cube in whole if cube for link in cube[m % len(cube)]] for m in range(len(whole[0]))]
    # 2. Each part in turn exchanges with all later parts. Afterwards, the mean of the later parts and the mean of each of its own
    #    blocks both equal the mean over this part and the later ones.
    # 3. Every block then reaches consensus.
    for m in range(len(inside[0][0]) + 1):
        links: list[Link] = []
        if m < len(parts) - 1:
            free = [list(block) for block in parts[m]]
            later = list(itertools.chain.from_iterable(members[m + 1 :]))
            weight = len(members[m]) / (len(members[m]) + len(later)) / len(free)
            links += [(block.pop(), node, weight) for node in later for block in free]
            # The remaining workers are already in consensus. Averaging them is free, and helps if gradient steps intervene.
            idle = list(itertools.chain.from_iterable(free))
            links += _cliques(idle[i : i + base] for i in range(0, len(idle), base))
        for part, cubes in enumerate(inside[:m]):
            for cube in cubes:
                links += cube[(m - 1 - part) % len(cube)] if cube else []
        rounds.append(links)
    return rounds
