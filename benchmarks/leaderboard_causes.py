"""Test why five methods rank lowest on the leaderboard. The results are discussed in docs/leaderboard.md.

Each experiment changes one setting of one leaderboard entry, and tunes the method again with the leaderboard's search.

    python -m benchmarks.leaderboard_causes            # all experiments, about five CPU minutes
    python -m benchmarks.leaderboard_causes fedbuff    # those of one method
"""

import json
import sys
from pathlib import Path

import numpy as np

from decentral import enable_compilation_cache
from paper_figures.leaderboard._run import leaderboard
from paper_figures.leaderboard._specs import SETTINGS, SPEC, board_spec, changed, read_toml

STORED = SPEC.with_suffix(".results.json")
FAST_SERVER = {"spec.cluster.server_nic_bytes_per_s": 12 * 7.65e3}
ASYNCHRONOUS_PAIRS = {
    "spec.algorithm.noloco.protocol": {"kind": "rendezvous", "exchanges_per_gradient": 0.03125},
    "spec.tune.algorithm.noloco.protocol": {"exchanges_per_gradient": [2.0**k for k in range(-6, 1)]},
}
EXPERIMENTS = (  # Each has the entry, a description of the change, and the changed keys.
    ("ringleader.classification.slow", "the server's NIC is 12 times as fast", FAST_SERVER),
    ("rennala.classification.slow", "the server's NIC is 12 times as fast", FAST_SERVER),
    ("fedbuff.classification.slow", "the server's NIC is 12 times as fast", FAST_SERVER),
    ("fedbuff.classification.slow", "160 trials instead of 40", {"spec.tune.trials": 160}),
    (
        "fedbuff.classification.mixed",
        "slow workers take fewer steps",
        {"spec.algorithm.fedbuff.protocol.steps": "speed"},
    ),
    (
        "noloco.language.wan",
        "the uplinks are four times as fast",
        {"settings.cluster.wan.cluster.links.nic_bytes_per_s": 4 * 3.825e3},
    ),
    ("noloco.language.mixed", "pairs are asynchronous and non-blocking", ASYNCHRONOUS_PAIRS),
    ("noloco.language.wan", "pairs are asynchronous and non-blocking", ASYNCHRONOUS_PAIRS),
)


def main(methods: list[str]) -> None:
    """Print the stored loss and the new loss for the experiments of some methods, or of all if the list is empty."""
    stored = json.loads(STORED.read_text())
    original = {"spec": board_spec(read_toml(SPEC, "spec")), "settings": read_toml(SETTINGS, "settings")}
    for number, (entry, change, values) in enumerate(EXPERIMENTS):
        method, *setting = entry.split(".")
        if methods and method not in methods:
            continue
        tables = changed(original, values)
        out = Path("runs") / "leaderboard-causes" / f"{method}-{number}"
        found, _ = leaderboard(tables["spec"], tables["settings"], out, only=[method, *setting])
        score = found.scores[method][tuple(setting)]
        assert score is not None, f"The run failed. Its manifest is in {out}."
        before, after = np.mean(stored[entry]["losses"]), score.losses.mean()
        print(f"{entry:<32}{change:<42}{before:.3f} -> {after:.3f}  {score.chosen}", flush=True)


if __name__ == "__main__":
    enable_compilation_cache()
    main(sys.argv[1:])
