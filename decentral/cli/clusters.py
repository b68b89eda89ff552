"""Commands that analyze a cluster: ``topology``, ``cost`` and ``plan``."""

from __future__ import annotations

import argparse
import inspect
import json
import math
import os
import sys
from typing import Any

from decentral.cli.arguments import (
    Commands,
    add_command,
    add_imports,
    add_launcher,
    add_overrides,
    add_spec,
    save_requested_figure,
)
from decentral.errors import Conflict, InvalidInput, suggest


def add_commands(commands: Commands) -> None:
    """Add the subcommands ``topology``, ``cost`` and ``plan`` to the command-line parser."""
    parser = add_command(
        commands, "topology", topology, "print the constants of a graph: chi_1, chi_2, spectral gap, ..."
    )
    parser.add_argument(
        "name", metavar="NAME|SPEC", help="a named graph (see: decentral list topologies), or a spec file"
    )
    parser.add_argument("--n", type=int, help="the number of workers")
    parser.add_argument("--rate", type=float, help="exchanges per worker and unit of time (default: 1)")
    parser.add_argument(
        "--rates",
        metavar="RULE",
        help="how the exchange rate is divided among the edges: uniform, degree, or optimal (minimizes chi_1 chi_2)",
    )
    add_overrides(parser, "degree=6 (with a spec: topology.degree=6)")
    parser.add_argument("--json", action="store_true", help="print JSON")

    parser = add_command(
        commands,
        "cost",
        estimate_cost,
        "estimate the cost of training a model on a real cluster: time, MFU, memory, energy, money",
    )
    parser.set_defaults(compiles=False)
    add_spec(parser, "cost_scenarios")
    add_overrides(parser, "cluster.devices=512 parallelism.dp=64")
    add_imports(parser)
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument(
        "--why", action="store_true", help="break down the time of a step and its effect on MFU"
    )
    parser.add_argument(
        "--search",
        action="store_true",
        help="try all valid parallel layouts and list the Pareto-optimal ones",
    )
    parser.add_argument(
        "--against",
        metavar="KEY=VALUE",
        nargs="+",
        action="extend",
        default=[],
        help="compare with a changed scenario, e.g. parallelism.precision=fp8 model.window=4096",
    )
    parser.add_argument(
        "--most",
        metavar="KEY",
        help="find the largest value of a key that fits into memory, e.g. model.moe.experts",
    )
    parser.add_argument(
        "--sensitivity", action="store_true", help="show how the result depends on each hardware parameter"
    )
    parser.add_argument("--plot", metavar="FILE", help="draw the breakdown of the time (PNG, PDF, SVG)")

    parser = add_command(
        commands,
        "plan",
        plan,
        "find the method that trains a model to a given loss fastest on a cluster (takes some minutes)",
    )
    parser.add_argument(
        "cluster",
        metavar="CLUSTER",
        help="a cluster file (docs/clusters.md), or the name of a packaged one (see: decentral list networks)",
    )
    parser.add_argument(
        "--model",
        help="a size such as 1b, a name such as llama3_8b, a Hugging Face config.json, or a TOML file with a [model] table",
    )
    parser.add_argument(
        "--target",
        metavar="TOKENS",
        help="the target is the loss of all-reduce after this many tokens, e.g. 50b (default: 20 per parameter)",
    )
    parser.add_argument(
        "--budget",
        metavar="TIME",
        help="the available time, e.g. 3h or 2d; without --target, it determines the number of tokens of the target",
    )
    parser.add_argument(
        "--only",
        metavar="M1,M2",
        default=(),
        help="select methods, optionally with local steps or a graph, e.g. diloco:100,a2cid2:ring,all_reduce",
    )
    parser.add_argument(
        "--batch",
        metavar="N",
        type=int,
        help="the global batch size in sequences (default: four sizes are tried)",
    )
    parser.add_argument("--price", type=float, help="the price of one device hour")
    add_overrides(parser, "graph.n=64 hardware.device=A100-SXM4-80GB workers=4")
    add_launcher(parser, "spawn", "where to run, as for a sweep (default: spawn, one process per core)")
    parser.add_argument(
        "--out", metavar="DIR", help="a new output folder (default: runs/plan-001, or the next free number)"
    )


def topology(options: argparse.Namespace) -> None:
    """Run ``decentral topology``, which prints the properties of a communication graph, such as its spectral gap."""
    from decentral.cluster.file import cluster_names, named_topology, read_cluster
    from decentral.config.overrides import packaged, parse_override, read_tables
    from decentral.topology import DIRECTED, TOPOLOGIES, named_directed

    graphs, networks = TOPOLOGIES | DIRECTED, cluster_names()
    if options.name in graphs or options.name in networks:
        given = dict(map(parse_override, options.set))
        arguments = {key.removeprefix("topology."): value for key, value in given.items()}
        arguments["kind"] = options.name
        if options.name in networks:
            arguments |= {
                "kind": "network",
                "name": options.name,
                "n": len(read_cluster(options.name).graph()),
            }
    elif os.path.exists(options.name) or options.name in packaged("experiments"):
        tables = read_tables(options.name, overrides=options.set)
        arguments = tables.get("topology")
        if not isinstance(arguments, dict) or "kind" not in arguments:
            raise InvalidInput(
                "topology",
                options.name,
                "a spec with a [topology] table that sets kind",
                'This spec does not name a graph. Add, for example, kind = "ring" under [topology].',
            )
        graph = graphs.get(str(arguments["kind"]))
        if graph and "seed" in inspect.signature(graph).parameters:
            arguments = {"seed": tables.get("seed", 0)} | arguments
    else:
        known = [*graphs, *networks, *packaged("experiments")]
        allowed = "a named graph or network, or a spec"
        raise InvalidInput("topology", options.name, allowed, suggest(options.name, known))
    if options.n is not None:
        arguments["n"] = options.n
    if options.rates is not None:
        arguments["rates"] = options.rates
    if "n" not in arguments:
        raise Conflict(
            "topology.n", "The number of workers is missing. Give it with --n, for example --n 16."
        )
    if "rate" in arguments:
        raise Conflict(
            "--set rate",
            "The exchange rate is not an argument of the graph, so it has its own option. "
            f"Use --rate {arguments['rate']} instead.",
            arguments["rate"],
        )
    if (
        arguments["kind"] in DIRECTED
    ):  # A directed graph has one-way messages and therefore no exchange rates.
        summary = named_directed(**arguments).summary()
    else:
        chosen = named_topology(**arguments, rate=options.rate)
        summary = chosen.summary()
        if arguments.get("rates", "uniform") != "uniform":
            arguments["rates"] = "uniform"
            uniform = named_topology(**arguments, rate=options.rate)
            summary |= {"uniform_chi_1": uniform.chi_1, "uniform_chi_2": uniform.chi_2}
            for key, graph in (("", chosen), ("uniform_", uniform)):
                summary[f"{key}sqrt_chi_1_chi_2"] = math.sqrt(graph.chi_1 * graph.chi_2)
    if options.json:
        print(json.dumps(summary, indent=2))
        return
    width = max(map(len, summary))
    for key, value in summary.items():
        text = f"{value:.6g}" if isinstance(value, float) else "none" if value is None else str(value)
        print(f"{key:<{width}}  {', '.join(value) if isinstance(value, list) else text}")


def estimate_cost(options: argparse.Namespace) -> None:
    """Run ``decentral cost``, which prints the estimated time, memory, energy and price of training a model on a cluster.

    Options such as ``--why``, ``--search`` and ``--sensitivity`` print a more specific analysis instead.
    """
    from decentral.cost import report as cost_report
    from decentral.cost.scenario import load_scenario

    def load(*changes: str) -> Any:
        return load_scenario(options.spec, overrides=[*(options.set or ()), *changes], measure=_measure)

    if options.most or options.against:
        alone = "--most" if options.most else "--against"
        for other in ("json", "plot", "why", "search", "sensitivity", *(["against"] if options.most else [])):
            if getattr(options, other):
                raise Conflict(
                    alone, f"{alone} cannot be combined with --{other}. Run the command once for each option."
                )
        if options.most:
            print(cost_report.most(load, options.most), end="")
            return
    scenario = load()
    done = cost_report.evaluate_scenario(scenario, searched=options.search, sensitive=options.sensitivity)
    if options.json:
        output = json.dumps(cost_report.data(done), indent=2, allow_nan=False) + "\n"
    elif options.against:
        changed = cost_report.evaluate_scenario(load(*options.against))
        output = cost_report.against(done, changed, " ".join(options.against))
    else:
        requested = {
            cost_report.why: options.why,
            cost_report.layouts: options.search,
            cost_report.sensitivities: options.sensitivity,
        }
        output = "\n".join(section(done) for section in requested if requested[section]) or cost_report.text(
            done
        )
    print(output, end="")
    if options.plot:
        from decentral.plotting import breakdown_figure

        parts = {one.algorithm.label: one.parts for one in done.estimates}
        drawn = save_requested_figure(
            "--plot", options.plot, breakdown_figure(scenario.name, parts, cost_report.PART_LABELS)
        )
        print(drawn, file=sys.stderr if options.json else sys.stdout)


def _measure(table: Any, notes: list[str]) -> Any:
    from decentral.spec.build import measured_workload  # Only this part of the command needs JAX.

    return measured_workload(table, notes)


def plan(options: argparse.Namespace) -> None:
    """Run ``decentral plan``, which finds and prints the method that trains a given model fastest on a given cluster."""
    from decentral.apps.planner.command import plan as planned
    from decentral.config.overrides import parse_override

    if options.model is None:
        raise Conflict(
            "--model", "The model is missing. Give a size, a name or a file, for example --model 1b."
        )
    given = {
        name: getattr(options, name)
        for name in ("budget", "target", "only", "batch", "price", "out", "launcher")
    }
    found = planned(
        options.cluster,
        options.model,
        settings=dict(map(parse_override, options.set)),
        progress=True,
        **given,
    )
    print(
        f"\n{found}\n\nfigure    {found.folder / 'plan.png'}\nmethod 1  decentral run {found.folder / 'winner.toml'}"
    )
