"""Show how the events of the golden traces differ from those of another checkout.

    python tools/compare_traces.py OTHER_CHECKOUT

Run this before you renew a stored trace. It lists each cell whose events differ, with the largest
change of a time or a duration.
"""

# ruff: noqa: T201
import os
import pickle
import subprocess
import sys
from pathlib import Path

import numpy as np

GENERATE = """
import contextlib, itertools, pickle, sys, warnings
import decentral
from tests.helpers import golden
warnings.simplefilter("ignore")
cells = {}
for cell in itertools.product(golden.PROTOCOLS, golden.CLUSTERS, golden.SEEDS):
    with contextlib.suppress(decentral.InvalidInput):
        trace = golden.timeline(*cell)
        times_s = [trace.time_s] + ([] if trace.duration_s is None else [trace.duration_s])
        cells[cell] = (trace.op.tobytes(), trace.operands.tobytes()), times_s
pickle.dump(cells, sys.stdout.buffer)
"""


def cells_of(checkout: Path) -> dict:
    """Generate the events and their times with the code of a checkout."""
    environment = os.environ | {"PYTHONPATH": str(checkout), "JAX_ENABLE_X64": "1"}
    command = [sys.executable, "-c", GENERATE]
    return pickle.loads(subprocess.check_output(command, cwd=checkout, env=environment))


if __name__ == "__main__":
    ours = cells_of(Path(__file__).resolve().parents[1])
    theirs = cells_of(Path(sys.argv[1]).resolve())
    for cell in sorted(ours | theirs):
        if cell not in ours or cell not in theirs or ours[cell][0] != theirs[cell][0]:
            print(*cell, "other events, or another order", sep=" | ")
        elif change_s := np.abs(np.subtract(ours[cell][1], theirs[cell][1])).max(initial=0):
            print(*cell, f"the same events within {change_s * 1e9:.0f} ns", sep=" | ")
    print(f"{len(ours)} traces were compared.")
