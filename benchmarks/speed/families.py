"""The CPU time of every family of methods and of the other commands, on a small input and on one
that is ten times as large.
"""

from __future__ import annotations

import importlib.util
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import networkx as nx
import tomli_w

from speed import family_loops as loops
from speed.growth import unequal
from speed.processes import call_in_process, command_s
from speed.small_models import LEARNING_RATE
from speed.table import Table

SCALES = {"small": 1, "large": 10}
CLUSTER = {
    "compute": {"kind": "log_normal", "mean_s": 0.1, "sigma": 0.3},
    "links": {"latency_s": 0.01},
}
SHARED_TABLES = {
    "problem": {"kind": "small_model"},
    "topology": {"kind": "complete"},
    "cluster": CLUSTER,
    "record": {"count": 10},
}


class Family(NamedTuple):
    """The tables that differ from the shared ones, a plain loop, and the size of the small input.

    The large input has ten times the gradients. It also has ten times the workers, unless
    ``has_fixed_workers`` is set.
    """

    tables: dict[str, Any]
    loop: Callable[[int, int], None] | None = None
    workers: int = 24
    gradients: int = 12_000
    has_fixed_workers: bool = False

    def tables_at(self, scale: int, quick: bool) -> dict[str, Any]:
        """Return the tables of a spec, which are also the arguments of ``simulate``."""
        tables = SHARED_TABLES | self.tables
        n = self.workers if self.has_fixed_workers else scale * self.workers
        return tables | {
            "topology": tables["topology"] | {"n": n},
            "stop": {
                "kind": "gradients",
                "gradients": scale * self.gradients // (5 if quick else 1),
            },
        }


def _method(kind: str, **settings: Any) -> dict[str, Any]:
    optimizer = {"kind": "sgd", "learning_rate": LEARNING_RATE}
    return {"algorithm": {"kind": kind, "optimizer": optimizer} | settings}


def _on_graph(kind: str, protocol: str, **settings: Any) -> dict[str, Any]:
    tables = {"topology": {"kind": "watts_strogatz"}, "protocol": {"kind": protocol}}
    return _method(kind, **settings) | tables


def _local_steps_of(model: str, framework: str = "jax") -> dict[str, Any]:
    problem = {"kind": "small_model", "model": model, "framework": framework}
    return _method("local_sgd", local_steps=4) | {"problem": problem}


_network = partial(Family, workers=4, has_fixed_workers=True)
MLP = {"kind": "mlp", "hidden": [48, 48], "batch_size": 16}
BUSY_LINKS = {"links": {"latency_s": 0.01, "nic_bytes_per_s": 2e5}, "faults": {"loss": 0.01}}
TOP_K = {"kind": "top_k", "fraction": 0.1}
OPTICAL = {"kind": "dfa", "matrix": "optical", "error": "ternary", "threshold": 0.2}
FAMILIES = {
    "gossip": Family(
        _on_graph("a2cid2", "poisson") | {"cluster": CLUSTER | BUSY_LINKS}, loops.events
    ),
    "rendezvous": Family(_on_graph("gossip", "rendezvous"), loops.events),
    "mailboxes": Family(_on_graph("adpsgd", "mailbox"), loops.events),
    "inboxes": Family(_on_graph("dgd", "mailbox"), loops.events),
    "mixing": Family(_on_graph("dpsgd", "rounds"), loops.rounds),
    "compression": Family(_on_graph("choco", "rounds", compressor=TOP_K, gamma=0.1), loops.rounds),
    "all_reduce": Family(_method("sgd"), loops.rounds),
    "local_sgd": Family(_method("local_sgd", local_steps=10), loops.rounds),
    "diloco": Family(_method("diloco", local_steps=10), loops.rounds),
    "acco": Family(_method("acco"), loops.rounds),
    "fedavg": Family(
        _method("fedavg", local_steps=5, clients=10), partial(loops.rounds, cohort=10), 100, 5000
    ),
    "fedbuff": Family(
        _method("fedbuff", local_steps=5, buffer=10) | {"topology": {"kind": "star"}},
        loops.events,
        workers=100,
    ),
    "dadao": Family(
        {
            "algorithm": {"kind": "dadao"},
            "problem": {"kind": "least_squares", "d": 6},
            "topology": {"kind": "watts_strogatz"},
        },
        gradients=2400,
    ),
    "pipeline": _network(
        _method("petra")
        | {
            "problem": MLP | {"hidden": [24], "blocks": 4, "reversible": True},
            "topology": {"kind": "pipelines", "stages": 4},
        },
        gradients=400,
    ),
    "learned": _network(
        _method("sgd", optimizer={"kind": "learned", "meta_parameters": "mulo_fashion"})
        | {"problem": MLP | {"parametrization": "mup"}},
        gradients=400,
    ),
    "optical": _network(
        _method("sgd", feedback=OPTICAL)
        | {"problem": MLP, "cluster": CLUSTER | {"optical_units": {"device": "LightOn OPU Gen-3"}}},
        gradients=400,
    ),
    "transformer": _network(
        _local_steps_of("transformer"), partial(loops.jax_steps, "transformer"), gradients=80
    ),
    "cnn": _network(_local_steps_of("cnn"), partial(loops.jax_steps, "cnn"), gradients=80),
    "pytorch": _network(
        _local_steps_of("mlp", "torch"), partial(loops.torch_steps, "mlp"), gradients=160
    ),
}
QUICK_FAMILIES = ("gossip", "local_sgd")
IMPORT = ("--import", "speed.small_problems")


def families(table: Table, quick: bool, names: Sequence[str] = ()) -> None:
    """Time the named families, or all of them, and list the five that are farthest from a loop."""
    if unknown := set(names) - set(FAMILIES):
        raise SystemExit(f"No family is called {min(unknown)}. Choose from {', '.join(FAMILIES)}.")
    ratios = {}
    for name in names or (QUICK_FAMILIES if quick else FAMILIES):
        table.section(f"The family {name}, in new processes with an empty cache of XLA")
        if name == "pytorch" and importlib.util.find_spec("torch") is None:
            print("  This family is skipped. To include it, run: make frameworks")
            continue
        family = FAMILIES[name]
        inputs = [family.tables_at(scale, quick) for scale in SCALES.values()]
        small_s, few, small_executor = _time_routes(table, name, inputs[0])
        large_s, many, large_executor = _time_routes(table, name, inputs[1])
        if small_executor != large_executor:  # Their difference would have no meaning.
            small_s = few = 0
        gradient_s = (large_s - small_s) / (many - few)
        table.add(f"{name}: time per additional gradient", 1e6 * gradient_s, "CPU µs")
        if family.loop:
            loop_s = _loop_gradient_s(family.loop, inputs[-1]["topology"]["n"], many // 5)
            title = f"{name}: {1e6 * gradient_s:,.1f} µs / {1e6 * loop_s:,.1f} µs in a plain loop"
            ratios[title] = gradient_s / loop_s
            table.add(title, ratios[title], "x")
    table.section("The worst rows, by the time per additional gradient / that of a plain loop")
    for title in sorted(ratios, key=ratios.get, reverse=True)[:5]:
        table.add(title, ratios[title], "x")


def _time_routes(table: Table, name: str, tables: dict[str, Any]) -> tuple[float, int, str]:
    """Add the total times of both routes, and return the timing of a warm repeat in Python."""
    timing = call_in_process("speed.small_problems", "cold_and_warm", tables)
    cold_s, warm_s, gradients, executor = timing
    size = f"{tables['topology']['n']:,} workers, {gradients:,} gradients"
    table.add(f"{name}: Python, {size}", cold_s, "CPU s")
    with tempfile.TemporaryDirectory() as folder:
        _write_spec(Path(folder, "spec.toml"), tables)
        run_s = command_s(folder, "run", "spec.toml", *IMPORT)
    table.add(f"{name}: decentral run, {size}", run_s, "CPU s")
    return warm_s, gradients, executor


def _write_spec(path: Path, tables: dict[str, Any]) -> None:
    algorithms = [tables["algorithm"]]
    if "feedback" in algorithms[0]:  # A spec with random feedback must include this baseline.
        algorithms.append(algorithms[0] | {"name": "shallow", "feedback": {"kind": "shallow"}})
    spec = tables | {"name": "benchmark", "algorithm": algorithms}
    path.write_text(tomli_w.dumps(spec), "utf-8")


def _loop_gradient_s(loop: Callable[[int, int], None], n: int, gradients: int) -> float:
    loop(n, n)  # Make the data, and compile.
    start_s = time.process_time()
    loop(n, gradients)
    return (time.process_time() - start_s) / gradients


def other_commands(table: Table, quick: bool) -> None:
    """Time the commands other than ``run``, on graph files, run folders and a spec."""
    table.section("The other commands, in new processes with an empty cache of XLA")
    hardware = "--model", "1b", "--set", "cluster.hardware.device=H100-SXM5"
    for size, scale in list(SCALES.items())[: 1 if quick else None]:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            sites = 10 * scale
            graph = unequal(nx.connected_watts_strogatz_graph(sites, 4, 0.2, seed=0))
            nx.write_graphml(graph, folder / "sites.graphml")
            family = FAMILIES["rendezvous"]
            _write_spec(folder / "small.toml", family.tables_at(1, quick))
            _write_spec(folder / "spec.toml", family.tables_at(scale, quick))
            command_s(folder, "run", "spec.toml", "--out", "run", *IMPORT)
            copies = [f"copy{index}" for index in range(2 * scale)]
            for copy in copies:
                shutil.copytree(folder / "run", folder / copy)
            latencies = ",".join(str(0.002 * (index + 1)) for index in range(2 * scale))
            sweep = "small.toml", "--set", f"cluster.links.latency_s={latencies}", *IMPORT
            on_graph = f"{sites} sites"
            on_run = f"a run of {scale * family.workers} workers"
            commands = {
                f"topology, {on_graph}": ("topology", "sites.graphml"),
                f"topology --plot, {on_graph}": ("topology", "sites.graphml", "--plot", "map.png"),
                f"cost, {on_graph}": ("cost", "sites.graphml", *hardware),
                f"plan, {on_graph}": ("plan", "sites.graphml", *hardware),
                f"report, {on_run}": ("report", "run"),
                f"trace, {on_run}": ("trace", "run"),
                f"compare, {len(copies)} folders": ("compare", *copies),
                f"sweep, {2 * scale} latencies": ("sweep", *sweep),
            }
            for title, arguments in commands.items():
                table.add(f"{size}: decentral {title}", command_s(folder, *arguments), "CPU s")
