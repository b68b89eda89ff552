"""A Hypothesis strategy for valid traces over the instruction set."""

import numpy as np
from hypothesis import strategies as st

from decentral.trace.groups import Groups
from decentral.trace.ops import OPS
from decentral.trace.trace import Trace

N = 4
ANSWERED = (
    "sync",
    "upload",
    "answer",
    "collect",
    "respond",
    "accept",
    "relay",
    "adopt",
    "upload_again",
    "answer_again",
    "deliver",
    "deposit",
    "aggregate",
    "download",
    "discard",
)
"""The ops of protocols in which both the workers and a server have their own state."""
NAMES = [
    name
    for name in OPS
    if name not in (*ANSWERED, "send_to") and all(o.bank != "server" for o in OPS[name].operands)
]
RING = np.array(
    [[0.5, 0.25, 0, 0.25], [0.25, 0.5, 0.25, 0], [0, 0.25, 0.5, 0.25], [0.25, 0, 0.25, 0.5]]
)


def matrix(weights):
    receiver, sender = np.nonzero(weights)
    return receiver, sender, weights[receiver, sender]


GROUPS = Groups.of(
    [
        matrix(RING),
        matrix(np.eye(N)[[1, 0, 3, 2]] / 2 + np.eye(N) / 2),
        ([0, 1, -1, 3], [0, 1, 2, 3], [0.25] * 4),
        ([0, 1, 2, 3], [0, 0, 2, 3], [0.25] * 4),
    ]
)


@st.composite
def traces(draw, names=NAMES, favored=()):
    """Draw a trace with an arbitrary sequence of ops, in which every buffer slot is opened
    before it is used. The ``favored`` ops are frequent, and the trace is then long.
    """
    ops = tuple(OPS[name] for name in names)
    events = st.tuples(st.sampled_from([*favored * 6, *names]), st.integers(0, 10**6))
    choices = draw(st.lists(events, min_size=40 if favored else 1, max_size=50))
    op, operands, opened = (
        [],
        [],
        {"gradient": [], "pair": [], "message": [], "held": [], "reply": []},
    )
    elements = 0
    evaluated, asked = set(), []
    for name, entropy in choices:
        rng = np.random.default_rng(entropy)
        workers, columns = rng.permutation(N).tolist(), []
        for operand in OPS[name].operands:
            if operand.bank == "worker":
                columns.append(0 if OPS[name].is_group else workers.pop())
            elif operand.bank == "server":
                columns.append(0)
            elif operand.bank == "unit":
                ready = [0, 1] if name == "request" else asked
                if not ready:
                    break
                columns.append(int(rng.choice(ready)))
                if name == "request":
                    asked.append(columns[-1])
                else:
                    asked.remove(columns[-1])
            elif operand.bank == "group":
                columns.append(
                    int(
                        rng.choice({"mix": [0, 1], "average": [2], "gather": [2]}.get(name, [2, 3]))
                    )
                )
            elif operand.opens:
                columns.append(elements)
                opened[operand.bank].append(elements)
                elements += 1
            else:
                ready = [e for e in opened[operand.bank] if name != "push" or e in evaluated]
                ready = [e for e in ready if name != "evaluate" or e not in evaluated]
                ready = [e for e in ready if name != "match" or e not in columns[2:]]
                if not ready:
                    break
                columns.append(int(rng.choice(ready)))
                if operand.closes:
                    opened[operand.bank].remove(columns[-1])
                evaluated |= {columns[-1]} if name == "evaluate" else set()
        else:
            op.append(names.index(name))
            operands.append(columns + [-1] * (4 - len(columns)))
    gaps = draw(st.lists(st.floats(0, 1), min_size=len(op), max_size=len(op)))
    time_s = np.cumsum(gaps)
    return Trace.from_arrays(
        time_s,
        op,
        np.array(operands).reshape(-1, 4),
        n_workers=N,
        ops=ops,
        groups=GROUPS,
        seed=draw(st.integers(0, 9)),
        horizon_s=60.0,
    )
