"""Small handwritten traces, and the function that builds them."""

import numpy as np

from decentral.trace.groups import Groups
from decentral.trace.ops import LOAD, REDUCE
from decentral.trace.trace import SeedRun, Trace


def trace_of(*events, n=3, horizon_s=None, groups=None, seed=0):
    """Build a trace from events given as tuples ``(time, duration, op, *operands)``."""
    names = list(dict.fromkeys(event[2] for event in events))
    operands = np.array([[*event[3:], *[-1] * (7 - len(event))] for event in events]).reshape(-1, 4)
    return Trace.from_arrays(
        [event[0] for event in events],
        [names.index(event[2]) for event in events],
        operands,
        n_workers=n,
        ops=names,
        horizon_s=horizon_s,
        seed=seed,
        groups=groups or Groups.of([]),
        duration_s=np.array([event[1] for event in events], float),
    )


PAIRED = trace_of(
    (0.0, 0, "gradient_start", 0, 0),
    (0.5, 0, "exchange_start", 0, 1, 1, 2),
    (1.0, 0, "exchange_start", 1, 2, 3, 4),
    (1.5, 1.0, "exchange_commit", 0, 1),
    (1.5, 1.0, "exchange_commit", 1, 2),
    (2.0, 2.0, "gradient_commit", 0, 0),
    (2.5, 0, "cancel", 1, 3),
    (2.5, 0, "cancel", 2, 4),
    (3.0, 0, "gradient_start", 2, 5),
    (4.0, 0, "abandon", 2, 5),
    (4.5, 0, "gradient_start", 1, 6),
    (4.5, 0, "exchange_start", 0, 2, 7, 8),
    (5.0, 0.5, "exchange", 0, 1),
    horizon_s=6.0,
)
ONE_SIDED = trace_of(
    (1.0, 1.0, "gradient", 0),
    (1.0, 0, "send", 0, 0),
    (1.0, 0, "send", 1, 1),
    (2.0, 1.0, "gradient", 0),
    (2.5, 1.5, "receive", 2, 0),
    (3.0, 2.0, "drop", 2, 1),
    (3.0, 1.0, "gradient", 0),
    (3.5, 0, "send_to", 2, 2, 1),
    horizon_s=4.0,
)
SERVED = trace_of(
    (0.0, 0, "pull", 0, 0, 0),
    (0.0, 0, "pull", 1, 0, 1),
    (1.5, 1.0, "evaluate", 0, 0),
    (2.0, 0.5, "push", 0, 0, 0),
    (2.0, 0, "pull", 0, 0, 2),
    (2.5, 2.0, "evaluate", 1, 1),
    (3.5, 1.0, "push", 1, 0, 1),
    (3.5, 1.5, "evaluate", 0, 2),
    (4.0, 0, "abandon", 0, 2),
    horizon_s=5.0,
)
COME_BACK = trace_of(
    (1.0, 1.0, "gradient", 0), (2.0, 0, "copy", 1, 0), (2.0, 0, "reset", 2), horizon_s=2.0
)
IDEAL = Trace.from_arrays(
    [0.5, 1.0, 1.5], [0, 1, 0], [[0, -1], [1, 2], [2, -1]], n_workers=3, seed=4
)


def rounds_of_counts(counts, *, seed=None) -> Trace:
    """Return a trace of overlapped all-reduces, given gradient counts of
    shape ``(all-reduces, workers)``.
    """
    counts = np.asarray(counts)
    rounds, n = counts.shape
    number = np.arange(2 * rounds + 1)  # load 0, load 1, reduce 0, load 2, reduce 1, ...
    reduces = (number > 0) & (number % 2 == 0)
    # The operands are (worker, server, slot, group). Collective r uses slot r and group r, and a
    # load has no group.
    operands = np.zeros((len(number), 4), np.int32)
    operands[:, 2] = np.where(reduces, number // 2 - 1, (number + 1) // 2)
    operands[:, 3] = np.where(reduces, operands[:, 2], -1)
    sender = np.repeat(np.tile(np.arange(n), rounds), counts.ravel())
    groups = Groups.means(counts.sum(1), sender, np.zeros(len(sender)))
    seed_run = SeedRun(seed, float(rounds))
    return Trace(
        time_s=number / 2,
        op=reduces.astype(np.uint8),
        operands=operands,
        ops=(LOAD, REDUCE),
        n_workers=n,
        seed_runs=(seed_run,),
        groups=groups,
        duration_s=reduces / 2,
    )
