"""Stage shapes and event selection for the tests of pipeline protocols."""

import numpy as np

from decentral.trace.ops import StageShape


def shapes(stages):
    blocks = [StageShape("block", "x", "x")] * (stages - 2)
    return (StageShape("stem", "", "x"), *blocks, StageShape("head", "x", ""))


def rows(trace, *instructions):
    return np.flatnonzero(np.array([op.instruction in instructions for op in trace.ops])[trace.op])
