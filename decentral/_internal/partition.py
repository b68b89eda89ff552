"""The division of a sequence of layers into consecutive groups of about equal work."""

from __future__ import annotations

import itertools
from collections.abc import Sequence


def balanced_starts(work: Sequence[float], factors: Sequence[float]) -> list[int]:
    """Return the first layer of each group, so that the largest load is as small as possible.

    A group's load is the work of its layers times its entry of ``factors``. No group is empty.
    Among equally good divisions, the one with the smallest second largest load wins, and so on.
    """
    work_before = [0, *itertools.accumulate(work)]
    spare_layers = len(work) - len(factors)
    # This dynamic program adds one group per round. best[end] is the best division of the layers
    # before end, as the groups' loads in descending order and their first layers.
    best: dict[int, tuple[list[float], list[int]]] = {0: ([], [])}
    for group, factor in enumerate(factors):
        extended = {}
        for end in range(group + 1, group + 2 + spare_layers):
            for start in range(min(end - 1, max(best)), group - 1, -1):
                load = factor * (work_before[end] - work_before[start])
                if end in extended and load > extended[end][0][0]:
                    break  # An earlier start would only add to this load.
                loads, starts = best[start]
                candidate = sorted([*loads, load], reverse=True), [*starts, start]
                extended[end] = min(extended.get(end, candidate), candidate)
        best = extended
    return best[len(work)][1]
