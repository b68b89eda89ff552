"""Fuzz tests: any command line ends with a result (0), an input error (2) or a failed run (1),
never a traceback or a hang.
"""

from __future__ import annotations

import contextlib
import inspect
import io
import random
import resource
import subprocess
import sys
import traceback

import pytest

CASES = 60
SEED = 0
CPU_S = 180
ADDRESSES = 12 * 2**30
SIZES = (
    *(
        "0",
        "1",
        "2",
        "3",
        "7",
        "-1",
        "0.5",
        "1e-9",
        "1e9",
        "1e30",
        "-1e30",
        "1e300",
        "1e-300",
        "nan",
        "inf",
        "-inf",
    ),
    *(
        "2147483647",
        "2147483648",
        "9223372036854775808",
        "1" + "0" * 30,
        "0x" + "f" * 5000,
        "9" * 5000,
    ),
)
VALUES = (
    *SIZES,
    *(
        "true",
        "false",
        "x",
        '""',
        "é",
        "[]",
        "[1]",
        "[0.1, -1]",
        "[[1, 2], [3]]",
        "{}",
        '{kind = "x"}',
        "1979-05-27",
    ),
    *(
        "[" * 99 + "]" * 99,
        "a" * 3000,
        "ring",
        "label",
        "optimal",
        "sgd",
        "log_normal",
        "rendezvous",
        "all_reduce",
    ),
)
"""The values to assign to keys, including huge sizes, wrong types, and names that
belong to other keys.
"""
SPECS = ("quickstart", "stragglers", "geant", "breast_cancer", "optical/pipeline")
NOWHERE = "/dev/null/run"
"""A path where no folder can be created, so that a run is read, validated and prepared
but never executed.
"""


def keys(spec: str) -> list[str]:
    """Return the keys that can be set in a spec, which are the arguments of its components
    and of its cluster.
    """
    from decentral._internal.config.overrides import read_tables
    from decentral.cluster import Faults, Links
    from decentral.cluster.compute import LogNormal
    from decentral.experiment.registry import DEFAULT_KINDS, REGISTRIES

    tables = read_tables(spec, smoke=True)
    builds = {"cluster.compute": LogNormal, "cluster.links": Links, "cluster.faults": Faults}
    for category, kinds in REGISTRIES.items():
        table = tables.get(category, {})
        table = table[0] if isinstance(table, list) else table
        if kind := table.get("kind", DEFAULT_KINDS.get(category)):
            builds[category] = kinds[kind]
    names = [
        f"{category}.{name}"
        for category, build in builds.items()
        for name in inspect.signature(build).parameters
    ]
    return [
        *names,
        *(f"{category}.kind" for category in builds),
        "algorithm.lr",
        "algorithm.optimizer.momentum",
        "seed",
        "seeds",
    ]


def command(draw: random.Random) -> list[str]:
    """Return a random command line."""
    spec = draw.choice(SPECS)
    names = keys(spec)
    sets = [f"{draw.choice(names)}={draw.choice(VALUES)}" for _ in range(draw.choice((1, 1, 2)))]
    if any(one.startswith("cluster.compute") for one in sets):
        sets = ["cluster.compute.kind=log_normal", *sets]
    way = draw.random()
    if way < 0.8:
        return ["run", spec, "--smoke", "--out", NOWHERE, "--set", *sets]
    if way < 0.85:
        count = draw.choice(("-1", "0", "1000000000", "x"))
        return [
            "sweep",
            spec,
            "--dry-run",
            "--out",
            NOWHERE,
            "--seeds",
            count,
            "--set",
            "topology.n=4,8",
            *sets,
        ]
    if way < 0.95:
        graph, size = draw.choice(("ring", "star", "geant", "random_regular")), draw.choice(SIZES)
        return ["topology", graph, "--n", size, "--rate", draw.choice(SIZES)]
    return [draw.choice(("compare", "trace", "report", "resume", "list")), draw.choice(VALUES)]


def main() -> None:
    """Run all cases in this process, with limited CPU time and memory, and print
    those that fail.
    """
    from decentral.cli.main import main as decentral

    resource.setrlimit(resource.RLIMIT_AS, (ADDRESSES, ADDRESSES))
    resource.setrlimit(resource.RLIMIT_CPU, (CPU_S, CPU_S))
    draw = random.Random(SEED)
    for _ in range(CASES):
        words, output = command(draw), io.StringIO()
        # If a case hangs, it is the last one printed.
        print("next", *words, file=sys.stderr, flush=True)
        try:
            with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(output):
                status = decentral(words)
        except SystemExit as leaving:  # argparse
            status = leaving.code
        except Exception:
            status = traceback.format_exc()
        if status not in (0, 1, 2) or (status and not output.getvalue().strip()):
            print(*words, status, sep="\n", flush=True)


@pytest.mark.slow
def test_nothing_that_is_typed_ends_in_a_traceback():
    done = subprocess.run([sys.executable, __file__], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, ""), f"{done.stdout}\nlast: {done.stderr[-2000:]}"


if __name__ == "__main__":
    main()
