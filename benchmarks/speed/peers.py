"""The CPU time of a round of FedAvg, against the simulators FedJAX and pfl."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from functools import partial

from speed.peer_jobs import CLIENTS, COHORT, LOCAL_STEPS
from speed.processes import call_in_process
from speed.table import Table

PEERS = {
    "FedJAX": ("import jax, fedjax", "fedjax"),
    "pfl": ("import optax, torch, pfl.algorithm", "pfl torch optax"),
}
"""The imports that each peer's job needs, and the packages that provide them."""
ROWS = (
    # Our job, the model, the rounds of the long run, and the peer.
    ("FedAvg in JAX", "mlp", 60, "FedJAX"),
    ("FedAvg in JAX", "cnn", 8, "FedJAX"),
    ("FedAvg in PyTorch", "mlp", 10, "pfl"),
    ("FedAvg in PyTorch", "cnn", 6, "pfl"),
    ("local SGD", "mlp", 60, None),
    ("DiLoCo with AdamW", "mlp", 60, None),
)


def peers(table: Table, quick: bool, python: str = sys.executable) -> None:
    """Time rounds of local steps here, and in the peers that the interpreter ``python`` has."""
    table.section(
        f"CPU time per round of {COHORT} workers and {LOCAL_STEPS} steps, without compilation. "
        f"FedAvg draws them from {CLIENTS:,} clients"
    )
    installed = []
    for peer, (imports, packages) in PEERS.items():
        if subprocess.run([python, "-c", imports], capture_output=True, check=False).returncode:
            print(
                f"  {peer} is skipped. Use --peers PYTHON after: PYTHON -m pip install {packages}"
            )
        else:
            installed.append(peer)

    round_s = partial(call_in_process, "speed.peer_jobs", "round_s")
    for job, model, rounds, peer in ROWS[:1] if quick else ROWS:
        if peer == "pfl" and importlib.util.find_spec("torch") is None:
            continue
        sizes = (rounds // 3 if quick else rounds), 2
        title = f"{model.upper()}, {job}"
        ours_s = round_s(job, model, *sizes)
        table.add(title, 1e3 * ours_s, "ms/round")
        if peer in installed:
            theirs_s = round_s(peer, model, *sizes, python=python)
            table.add(f"{title} / {peer} ({1e3 * theirs_s:.0f} ms)", ours_s / theirs_s, "x")
