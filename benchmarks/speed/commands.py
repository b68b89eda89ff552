"""The CPU time of whole commands, including imports and compilation."""

from __future__ import annotations

import itertools
import os
import re
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import NamedTuple

from speed.measuring import best_times, children_cpu_s
from speed.table import Table

CHECKOUT = Path(__file__).resolve().parents[2]
SIMULATE = """
import decentral as d
if d.Cluster.__module__.startswith("decentral.timing"):  # The layout of older checkouts.
    from decentral.timing.compute import LogNormal
else:
    from decentral.cluster.compute import LogNormal
cluster = d.Cluster(LogNormal(1.0, 0.3), d.Links(latency_s=0.05, bandwidth_bytes_per_s=1e8))
gossip = d.Gossip({{"kind": "sgd", "learning_rate": 0.01}})
result = d.simulate({problem}, d.topology.named("ring", n=64), gossip, {arguments})
assert 0.95e6 < len(result.trace) / {millions} < 1.05e6, len(result.trace)
"""
RENDEZVOUS = SIMULATE.format(
    problem="d.problem.digits(64, partition='iid', batch_size=8, dtype='float32')",
    arguments="d.Rendezvous(), cluster=cluster, stop=4480.0",
    millions=1,
)
POISSON = SIMULATE.format(
    problem="d.problem.quadratic(64, d=5, dtype='float32')", arguments="stop=52000.0", millions=5
)
README = (CHECKOUT / "README.md").read_text("utf-8")
FIRST_EXAMPLE, *_, OWN_ALGORITHM = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
(STUDY,) = re.findall(r"```toml\n(.*?)```", README, re.DOTALL)
SMALL_SEARCH = """
import decentral as d
problem = d.problem.quadratic(n=8, d=5, heterogeneity=1.0, noise=0.1)
methods = [d.Gossip("sgd"), d.A2CiD2("sgd"), d.LocalSGD("sgd")]
print(d.compare(problem, "ring", methods, stop=50.0, seeds=3, tune="auto").table())
"""
FLOOR = """
import jax
_, errors = jax.lax.scan(lambda x, _: (0.9 * x, x), 1.0, length=100)
errors.block_until_ready()
"""
FIGURE = """
import matplotlib.pyplot as plt
plt.plot(errors)
plt.savefig("floor.png")
"""
TINY = (
    "import decentral as d; d.simulate(d.problem.quadratic(n=16, d=5), 'ring', "
    "d.A2CiD2(), stop=100.0)"
)
DPSGD = """
import decentral as d
cluster = d.Cluster(speed_sigma=0.3, links=d.Links(latency_s=0.05, nic_bytes_per_s=1e4))
d.simulate(d.problem.quadratic(n=16, d=5), "ring", d.DPSGD(0.02), stop=200.0, cluster=cluster)
"""
TUNED = """
import decentral as d
network = {"kind": "mlp", "hidden": [32]}
images = d.problem.image_classifier(16, data="fashion_mnist", batch_size=32, network=network, downsample=2)
methods = [d.DPSGD("sgd"), d.Gossip("sgd"), d.A2CiD2("sgd")]
options = {"stop": 20.0, "seeds": 3, "cluster": d.Cluster(speed_sigma=0.1), "record": d.Record(count=100)}
d.compare(images, "ring", methods, tune={"learning_rate": [0.01, 0.03, 0.1, 0.3]}, **options)
"""  # noqa: E501
PLAN = """
import networkx as nx, numpy as np
from decentral import cost
graph = nx.barabasi_albert_graph(12, 2, seed=0)
rng = np.random.default_rng(0)
for link in graph.edges.values():
    link["latency_s"] = 0.02 * rng.uniform(0.5, 1.5)
    link["bandwidth_bytes_per_s"] = 1e9 * rng.uniform(0.5, 1.5)
for site in graph.nodes.values():
    site.update(speed=rng.uniform(0.5, 1.5), device="H100-SXM5", devices_per_worker=8)
print(cost.plan(graph, overrides=["cluster.model=1b"]))
"""


class Command(NamedTuple):
    """Python's arguments, and the largest allowed ratio by state of the caches, to commit
    0f7937da unless the title names one.
    """

    title: str
    arguments: list[str]
    at_most: dict[str, float]


COMMANDS = (
    Command("the README's first example", ["-c", FIRST_EXAMPLE], {"empty": 0.7, "warm": 0.45}),
    Command("one tiny run of A2CiD2", ["-c", TINY], {}),
    Command("D-PSGD on an unequal cluster", ["-c", DPSGD], {"empty": 0.7}),
    Command("a tuned comparison on Fashion-MNIST, against ab072f4f", ["-c", TUNED], {"empty": 0.8}),
    Command("a plan on 12 unequal sites, against d7d220a1", ["-c", PLAN], {"warm": 1 / 3}),
    Command("decentral run demo", ["-m", "decentral", "run", "demo"], {}),
    Command("decentral run stragglers", ["-m", "decentral", "run", "stragglers"], {"warm": 1.1}),
    Command("a million events on digits, rendezvous", ["-c", RENDEZVOUS], {"warm": 1.1}),
    Command("five million events on ideal Poisson clocks", ["-c", POISSON], {"warm": 1.1}),
)


def small_scripts(table: Table, quick: bool, checkout: Path = CHECKOUT) -> None:
    """Compare small scripts with a floor that imports JAX and compiles one scan."""
    table.section(f"CPU time of small scripts in {checkout} / the floor")
    floor = Command("no figure", ["-c", FLOOR], {})
    floor_with_figure = Command("one figure", ["-c", FLOOR + FIGURE], {})
    study = ["-m", "decentral", "run", "study.toml", "--set", "problem.partition=label"]
    scripts = [  # The first example writes the graph that the study reads.
        (COMMANDS[0]._replace(at_most={}), floor_with_figure),
        (Command("study.toml", study, {"warm": 5.7}), floor_with_figure),
        (Command("a small search", ["-c", SMALL_SEARCH], {"warm": 8.3}), floor),
        (Command("an own algorithm after an edit", ["edited.py"], {}), floor),
    ]
    edits = itertools.count(3)
    assert "0.05" in OWN_ALGORITHM, "The edit needs a constant in the README's algorithm."

    def script_s(script: Command, folder: Path, is_cold: bool) -> float:
        (folder / "study.toml").write_text(STUDY, "utf-8")
        (folder / "edited.py").write_text(
            OWN_ALGORITHM.replace("0.05", f"0.05 / {next(edits)}"), "utf-8"
        )
        shutil.rmtree(folder / "runs", ignore_errors=True)  # A stored result would be reused.
        return _cpu_s(script, checkout, folder / "cache", is_cold=is_cold)

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for (script, own_floor), caches in itertools.product(scripts, ("empty", "warm")):
            is_cold = caches == "empty"
            timers = {
                "script": partial(script_s, script, folder, is_cold),
                "floor": partial(_cpu_s, own_floor, checkout, folder / "cache", is_cold=False),
            }
            best_s = best_times(timers, 1 if quick or is_cold else 3)
            label = (
                f"{script.title}, {own_floor.title}, {caches} caches "
                f"({best_s['script']:.1f} s / {best_s['floor']:.2f} s)"
            )
            table.add(
                label, best_s["script"] / best_s["floor"], "x", at_most=script.at_most.get(caches)
            )


def against_baseline(table: Table, baseline: Path) -> None:
    """Compare each command in this checkout and in another one, with empty and warm caches."""
    small_scripts(table, quick=False, checkout=baseline.resolve())
    table.section(f"CPU time of whole commands, here / in {baseline}")
    for command in COMMANDS:
        with tempfile.TemporaryDirectory() as folder:
            for caches in ("empty", "warm"):
                timers = {
                    name: partial(
                        _cpu_s, command, checkout, Path(folder, name), is_cold=caches == "empty"
                    )
                    for name, checkout in (("here", CHECKOUT), ("baseline", baseline.resolve()))
                }
                # Single times vary by a fifth on a shared machine, which is too much
                # to judge a limit.
                best_s = best_times(timers, 3 if caches in command.at_most else 1)
                label = (
                    f"{command.title}, {caches} caches ({best_s['here']:.1f} s / "
                    f"{best_s['baseline']:.1f} s)"
                )
                table.add(
                    label,
                    best_s["here"] / best_s["baseline"],
                    "x",
                    at_most=command.at_most.get(caches),
                )


def _cpu_s(command: Command, checkout: Path, cache: Path, *, is_cold: bool) -> float:
    """Time a command, which runs in the folder that contains ``cache``."""
    if is_cold:
        shutil.rmtree(cache, ignore_errors=True)
    variables = os.environ | {"PYTHONPATH": str(checkout), "XDG_CACHE_HOME": str(cache)}
    before_s = children_cpu_s()
    subprocess.run(
        [sys.executable, *command.arguments],
        cwd=cache.parent,
        env=variables,
        capture_output=True,
        check=True,
    )
    return children_cpu_s() - before_s
