"""Small handwritten traces, and the function that builds them."""

import numpy as np

from decentral.trace.groups import Groups
from decentral.trace.trace import Trace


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
COME_BACK = trace_of((1.0, 1.0, "gradient", 0), (2.0, 0, "copy", 1, 0), (2.0, 0, "reset", 2), horizon_s=2.0)
IDEAL = Trace.from_arrays([0.5, 1.0, 1.5], [0, 1, 0], [[0, -1], [1, 2], [2, -1]], n_workers=3, seed=4)
