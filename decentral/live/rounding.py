"""Comparisons of a live run's summary, metrics and final states with a replay, up to rounding."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

import numpy as np

from decentral.analysis.statistics import AXES
from decentral.live.replay import Elements

COUNTS = (*AXES, "messages")
"""Metrics that do not depend on rounding, and must therefore be exactly equal."""
MACHINE_ENTRIES = ("waves", "devices", "problem_hash")
"""Entries of an algorithm's summary that describe how the replay was executed.

They are not compared.
"""


def summary_differences(
    stored: object, replayed: object, tolerance: float, path: tuple[str, ...]
) -> Iterator[str]:
    """Describe the entries below ``path`` that differ by more than the relative ``tolerance``."""
    if isinstance(stored, dict) and isinstance(replayed, dict):
        for key in replayed | stored:
            is_algorithm_summary = len(path) == 2  # The path is ("algorithms", NAME).
            # These entries depend on the machine that ran the replay, or on what the
            # processes noticed.
            if is_algorithm_summary and key in (*MACHINE_ENTRIES, "warnings"):
                continue
            if key in stored and key in replayed:
                yield from summary_differences(stored[key], replayed[key], tolerance, (*path, key))
            elif key in stored:
                yield f"summary.json has the extra entry {'.'.join((*path, key))}."
            else:
                yield f"summary.json lacks {'.'.join((*path, key))}."
    elif isinstance(stored, list) and isinstance(replayed, list) and len(stored) == len(replayed):
        for index, pair in enumerate(zip(stored, replayed, strict=True)):
            yield from summary_differences(*pair, tolerance, (*path, str(index)))
    elif not _agree(stored, replayed, tolerance):
        yield f"summary.json has {'.'.join(path)} = {stored!r}, but the replay gives {replayed!r}."


def _agree(stored: object, replayed: object, tolerance: float) -> bool:
    if isinstance(stored, float) and isinstance(replayed, float):
        return math.isclose(stored, replayed, rel_tol=tolerance)
    return stored == replayed


def metric_difference(
    stored: Mapping[str, np.ndarray],
    replayed: Mapping[str, np.ndarray],
    seed_index: int,
    dtype: np.dtype,
) -> str | None:
    """Describe the first metric of a seed that differs by more than rounding, if any.

    Each metric has shape ``(seeds, evaluation points)``.
    """
    eps = float(np.finfo(dtype).eps)
    for name in {**replayed, **stored}:
        if name not in stored:
            return f"in the metric {name}, which is missing"
        if name not in replayed:
            return f"in the metric {name}, which the replay does not record"
        if stored[name].shape != replayed[name].shape:
            return (
                f"in the metric {name}: it has shape {stored[name].shape}, but the replay "
                f"gives {replayed[name].shape}"
            )
        claimed = stored[name][seed_index]
        expected = replayed[name][seed_index]
        # The number of threads changes the order of sums. A metric that decays to zero keeps the
        # rounding error of its start.
        initial_magnitude = np.abs(np.nan_to_num(expected[:1], posinf=0.0, neginf=0.0)).sum()
        is_exact = name in COUNTS
        rtol = 0.0 if is_exact else math.sqrt(eps)
        atol = 0.0 if is_exact else 4 * eps * initial_magnitude
        agrees = np.isclose(claimed, expected, rtol, atol, equal_nan=True)
        if not agrees.all():
            record = np.flatnonzero(~agrees)[0]
            values = f"it is {claimed[record]:.12g}, but the replay gives {expected[record]:.12g}"
            return f"in the metric {name} at evaluation point {record}: {values}"
    return None


def relative_error(fast: Elements, exact: Elements, seed_index: int, n_workers: int) -> float:
    """Return ``max|fast - exact| / max|exact|`` for one seed. ``fast`` holds all seeds."""
    # Keys are (bank, index), such as ("worker", 3). Other banks hold buffers, which are not
    # compared. In the fast replay, the indices run on across the seeds.
    offsets = {"worker": seed_index * n_workers, "server": seed_index}
    fast_parts = []
    exact_parts = []
    for (bank, index), exact_state in exact.items():
        if bank not in offsets or (bank, index + offsets[bank]) not in fast:
            continue
        for fast_tensor, exact_tensor in zip(
            fast[bank, index + offsets[bank]], exact_state, strict=True
        ):
            is_integer = fast_tensor.dtype.kind in "iub"
            if not is_integer:
                fast_parts.append(fast_tensor.astype(float).ravel())
                exact_parts.append(exact_tensor.astype(float).ravel())
    fast_values = np.concatenate(fast_parts)
    exact_values = np.concatenate(exact_parts)
    with np.errstate(all="ignore"):
        return float(np.abs(fast_values - exact_values).max() / (np.abs(exact_values).max() or 1.0))
