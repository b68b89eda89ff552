"""Comparisons of a live run's summary, metrics and final states with a replay, up to rounding."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from decentral.analysis.statistics import AXES
from decentral.apps.live.replay import Elements

COUNTS = (*AXES, "messages")
"""Metrics that do not depend on rounding, and must therefore be exactly equal."""
MACHINE_ENTRIES = ("rows", "devices", "problem_hash")
"""Entries of an algorithm's summary that describe how the replay was executed. They are not compared."""


def summary_differences(stored: Any, replayed: Any, tolerance: float, path: tuple[str, ...]) -> Iterator[str]:
    """Yield a sentence for each entry in which a run's ``summary.json`` differs from the summary of its replay.

    Floats are compared with the relative ``tolerance``. ``path`` has the keys that lead to the entries being compared.
    """
    if isinstance(stored, dict) and isinstance(replayed, dict):
        for key in replayed | stored:
            if len(path) == 2 and key in MACHINE_ENTRIES:
                continue
            if key in stored and key in replayed:
                yield from summary_differences(stored[key], replayed[key], tolerance, (*path, key))
            else:
                yield f"summary.json {'has the extra entry' if key in stored else 'lacks'} {'.'.join((*path, key))}."
    elif isinstance(stored, list) and isinstance(replayed, list) and len(stored) == len(replayed):
        for index, pair in enumerate(zip(stored, replayed, strict=True)):
            yield from summary_differences(*pair, tolerance, (*path, str(index)))
    elif not _agree(stored, replayed, tolerance):
        yield f"summary.json has {'.'.join(path)} = {stored!r}, but the replay gives {replayed!r}."


def _agree(stored: Any, replayed: Any, tolerance: float) -> bool:
    if isinstance(stored, float) and isinstance(replayed, float):
        return math.isclose(stored, replayed, rel_tol=tolerance)
    return stored == replayed


def metric_difference(
    stored: Mapping[str, np.ndarray], replayed: Mapping[str, np.ndarray], k: int, dtype: np.dtype
) -> str | None:
    """Compare the stored metrics of a live run's ``k``-th seed with those of its replay.

    Return a description of the first metric that differs by more than rounding errors, or None if all agree.
    """
    eps = float(np.finfo(dtype).eps)
    for name in {**replayed, **stored}:
        if name not in stored or name not in replayed:
            return f"in the metric {name}, which {'the replay does not record' if name in stored else 'is missing'}"
        if stored[name].shape != replayed[name].shape:
            return f"in the metric {name}: it has shape {stored[name].shape}, but the replay gives {replayed[name].shape}"
        theirs, ours = stored[name][k], replayed[name][k]
        # The number of threads changes the order of sums. A metric that decays to zero keeps the rounding error of its start.
        start = np.abs(np.nan_to_num(ours[:1], posinf=0.0, neginf=0.0)).sum()
        rtol, atol = (0.0, 0.0) if name in COUNTS else (math.sqrt(eps), 4 * eps * start)
        for record in np.flatnonzero(~np.isclose(theirs, ours, rtol, atol, equal_nan=True)):
            values = f"it is {theirs[record]:.12g}, but the replay gives {ours[record]:.12g}"
            return f"in the metric {name} at evaluation point {record}: {values}"
    return None


def relative_error(fast: Elements, exact: Elements, k: int, n: int) -> float:
    """Return the relative difference between the final states of two replays of a live run, which measures rounding errors.

    The value is ``max|fast - exact| / max|exact|`` over the floating-point entries of one seed's states.

    Args:
        fast: The final states of all seeds, from an ordinary simulation.
        exact: The final states of one seed, from the bitwise exact replay.
        k: The position of that seed among all seeds.
        n: The number of workers per seed.
    """
    pairs = [
        (a.astype(float).ravel(), b.astype(float).ravel())
        for (bank, number), state in exact.items()
        if (place := (bank, number + k * (n if bank == "worker" else 1))) in fast
        and bank in ("worker", "server")
        for a, b in zip(fast[place], state, strict=True)
        if a.dtype.kind not in "iub"
    ]
    a, b = map(np.concatenate, zip(*pairs, strict=True))
    with np.errstate(all="ignore"):
        return float(np.abs(a - b).max() / (np.abs(b).max() or 1.0))
