"""The command line. Every command imports what it needs when it runs, so that --help costs nothing.

Exit status: 0 success, 2 bad input (one message, nothing written), 1 a run that failed, 130 Ctrl-C.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import inspect
import json
import math
import os
import sys
import warnings
from collections.abc import Callable, Container, Sequence
from contextlib import nullcontext
from threading import Event
from typing import Any, TextIO

from decentral.cache import enable_compilation_cache
from decentral.errors import (
    DecentralError,
    Interrupted,
    InvalidInput,
    RunFailed,
    check_integer,
    printable,
    suggest,
)
from decentral.runner import interrupt as interruption
from decentral.runner.safe_path import safe_path

# NumPy's BLAS beside XLA's own threads: on few cores they get in each other's way (a 65 x 65 eigvalsh then takes a second).
# Read when NumPy is first imported, which the commands below do.
for _library in ("OPENBLAS", "OMP", "MKL"):
    os.environ.setdefault(f"{_library}_NUM_THREADS", "1")

LISTED = (
    "algorithms",
    "optimizers",
    "meta_parameters",
    "topologies",
    "networks",
    "problems",
    "protocols",
    "hardware",
    "experiments",
    "cost_scenarios",
    "meta_trainings",
)
TABLE_RUNS = 32
"""Finished runs of a sweep up to which their table is printed."""
TOLD = 5
"""Failed runs of a sweep that are told with their reasons, and best ones on the edge of what was tried."""


def run(options: argparse.Namespace, processes: Any = None) -> None:
    """Run a spec, print the table of results and where the plot is."""
    from decentral.runner.run import run as run_spec
    from decentral.spec.spec import load_spec

    cluster = (
        [f'cluster={{kind="file", path={json.dumps(os.path.abspath(options.cluster))}}}']
        if options.cluster
        else []
    )
    spec = load_spec(
        options.spec, overrides=[*cluster, *options.set], seeds=options.seeds, smoke=options.smoke
    )
    finished = run_spec(
        spec,
        out=options.out,
        overwrite=options.overwrite,
        live=processes,
        progress=sys.stderr.isatty(),
        command_line=options.command_line,
        plot=False,
    )
    _report(finished)
    if processes is not None:
        imports = "".join(f" --import {words}" for words in options.imports or ())
        print(f"check it    decentral verify {finished.folder}{imports}")


def live(options: argparse.Namespace) -> None:
    """Run a spec with real processes."""
    from decentral.apps.live.api import Processes

    given = {
        "launcher": options.launcher,
        "listen": options.listen,
        "wait_s": options.wait,
        "clock_error": options.clock_error,
    }
    run(options, Processes(**{name: value for name, value in given.items() if value is not None}))


def verify(options: argparse.Namespace) -> int:
    """Say whether the replay of a live run gives what its processes held; 1 if not."""
    from decentral.apps.live.verification import verify as compared

    found = compared(options.dir, launcher=options.launcher)
    print(found)
    if not found:
        print(
            "Are the files as they were written? Bits also depend on the processor, versions and XLA_FLAGS: see manifest.json."
        )
    return 0 if found else 1


def sweep(options: argparse.Namespace) -> int:
    """Run a spec with many settings, or say what that would be; 1 if not one run finished."""
    from decentral.config.grid import parse_axes, read_points
    from decentral.runner.sweep import plan_sweep, run_plan

    plan = plan_sweep(
        options.spec,
        parse_axes(options.set),
        points=None if options.list is None else read_points(options.list),
        draws=options.random,
        seeds=options.seeds,
        smoke=options.smoke,
        out=options.out,
        retry=options.retry,
        command_line=options.command_line,
    )
    if options.dry_run:
        print(plan.table(), end="")
        return 0
    found = run_plan(plan, launcher=options.launcher, progress=sys.stderr.isatty())
    return _report_sweep(found, plan.specs)


def leaderboard(options: argparse.Namespace) -> int:
    """Run what is missing of a leaderboard, and print its table; 1 if not one run finished."""
    from decentral.apps.leaderboard.run import leaderboard as run_leaderboard

    found, figure = run_leaderboard(
        options.spec,
        only=options.only.split(",") if options.only else (),
        smoke=options.smoke,
        out=options.out,
        launcher=options.launcher,
        retry=options.retry,
        progress=sys.stderr.isatty(),
    )
    print(f"{found.table()}\nfigure     {figure}\nintervals  {figure.with_suffix('.csv')}")
    return 0 if any(score for row in found.scores.values() for score in row.values()) else 1


def resume(options: argparse.Namespace) -> None:
    """Finish an interrupted run or meta-training, or extend a finished run."""
    from decentral.results.folder import META_TRAINING
    from decentral.results.result import RunFolder
    from decentral.results.sweep import is_sweep

    folder = None if is_sweep(options.dir) else RunFolder(options.dir)
    if folder and folder.manifest.get("kind") == META_TRAINING and options.stop is None:
        from decentral.apps.meta_training.run import resume_meta_training

        _report_meta_training(resume_meta_training(options.dir, progress=sys.stderr.isatty()))
        return
    from decentral.protocol import StopAtGradients
    from decentral.runner.resume import resume as resume_run

    stop = options.stop
    if stop is not None and folder and "gradients" in folder.spec.get("stop", {}):
        stop = StopAtGradients(int(stop) if stop.is_integer() else stop)
    _report(resume_run(options.dir, stop=stop, progress=sys.stderr.isatty(), plot=False))


def meta_train(options: argparse.Namespace) -> None:
    """Meta-train a learned optimizer; print the meta-loss and where the meta-parameters are."""
    from decentral.apps.meta_training.run import run_meta_training

    finished = run_meta_training(
        options.spec,
        overrides=options.set,
        smoke=options.smoke,
        out=options.out,
        overwrite=options.overwrite,
        devices=options.devices,
        progress=sys.stderr.isatty(),
        command_line=options.command_line,
    )
    _report_meta_training(finished)


def compare(options: argparse.Namespace) -> None:
    """Print a table of finished runs."""
    from decentral.results.comparison import load

    names = {}
    for text in options.names:
        old, equals, new = text.partition("=")
        if not (old and equals and new):
            raise InvalidInput("--names", text, 'OLD=NEW, e.g. gossip="Gossip SGD"')
        names[old] = new
    runs = load(*options.dir)
    runs = runs.only(*options.only.split(",")) if options.only else runs
    print(runs.table(options.columns, names, options.format, hours=options.hours), end="")


def report(options: argparse.Namespace) -> None:
    """Write an HTML file about a folder, and open it if asked."""
    from decentral.apps.report.document import report as write

    path = write(options.dir)
    print(path)
    if options.open:
        import webbrowser

        if not webbrowser.open(path.resolve().as_uri()):
            print("decentral: warning: no browser was found here; open the file yourself", file=sys.stderr)


def topology(options: argparse.Namespace) -> None:
    """Print the constants of a graph."""
    from decentral.config.overrides import packaged, parse_override, read_tables
    from decentral.topology import DIRECTED, TOPOLOGIES, load_network, named, named_directed, network_names

    graphs, networks = TOPOLOGIES | DIRECTED, network_names()
    if options.name in graphs or options.name in networks:
        given = dict(map(parse_override, options.set))
        arguments = {key.removeprefix("topology."): value for key, value in given.items()}
        arguments["kind"] = options.name
        if options.name in networks:
            arguments |= {"kind": "network", "name": options.name, "n": load_network(options.name).n}
    elif os.path.exists(options.name) or options.name in packaged("experiments"):
        tables = read_tables(options.name, overrides=options.set)
        arguments = tables.get("topology")
        if not isinstance(arguments, dict) or "kind" not in arguments:
            raise InvalidInput("topology", options.name, "a spec with a table [topology] and its kind")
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
        raise InvalidInput("topology.n", "nothing", "a whole number, at least 1", "How many workers? --n 16")
    if "rate" in arguments:
        raise InvalidInput("--set rate", arguments["rate"], "arguments of the graph", "Use --rate.")
    if arguments["kind"] in DIRECTED:  # messages, not exchanges: no rates
        summary = named_directed(**arguments).summary()
    else:
        chosen = named(**arguments, rate=options.rate)
        summary = chosen.summary()
        if arguments.get("rates", "uniform") != "uniform":
            arguments["rates"] = "uniform"
            uniform = named(**arguments, rate=options.rate)
            summary |= {"uniform_chi_1": uniform.chi_1, "uniform_chi_2": uniform.chi_2}
            for key, graph in (("", chosen), ("uniform_", uniform)):
                summary[f"{key}sqrt_chi_1_chi_2"] = math.sqrt(graph.chi_1 * graph.chi_2)
    if options.json:
        print(json.dumps(summary, indent=2))
        return
    width = max(map(len, summary))
    for key, value in summary.items():
        if key == "optical_units":
            for unit in value:
                link = f"{unit['latency_s']:g} s, {unit['bandwidth_bytes_per_s']:g} bytes/s one way"
                print(
                    f"{unit['name']:<{width}}  {unit['device']}, serves {len(unit['serves'])} workers; link: {link}"
                )
            continue
        words = f"{value:.6g}" if isinstance(value, float) else "none" if value is None else str(value)
        print(f"{key:<{width}}  {', '.join(value) if isinstance(value, list) else words}")


def trace(options: argparse.Namespace) -> None:
    """Print what happened in a run, or write it for Perfetto, or draw it."""
    from pathlib import Path

    from decentral.analysis.activity import trace_table
    from decentral.analysis.perfetto import write_perfetto
    from decentral.engine.torch_profiler import profile_files
    from decentral.engine.trace import Trace
    from decentral.files import blaming
    from decentral.plotting.gantt import gantt_figure
    from decentral.protocol import Recorded
    from decentral.results.folder import read_manifest, require_run

    shared = ""
    if os.path.isfile(options.dir) or profile_files(Path(options.dir)):
        traces = {Path(options.dir).stem.removeprefix("trace_"): Recorded(options.dir).trace}
    else:
        folder = require_run(options.dir)
        traces = {
            path.stem.removeprefix("trace_"): Trace.load(path) for path in sorted(folder.glob("trace_*.npz"))
        }
        if not traces:
            advice = "This one ran with record.trace = false."
            raise InvalidInput("DIR", str(folder), "a run that kept its trace", advice)
        ran_on = read_manifest(folder).get("trace", {}).items()
        shared = "".join(f"{name}: the events of {trace}\n" for name, trace in ran_on if name != trace)
    with blaming(options.dir, "DIR", "events that fit together", "Its trace is damaged ({error})."):
        if not (options.perfetto or options.gantt or options.cluster):
            print(trace_table(traces) + shared, end="")
        if options.perfetto:
            try:
                write_perfetto(traces, options.perfetto)
            except OSError as error:
                allowed = "a file that can be written"
                raise InvalidInput("--perfetto", options.perfetto, allowed, f"{error}.") from None
            print(f"{options.perfetto}: open it at ui.perfetto.dev or chrome://tracing")
        if options.cluster:
            from decentral.analysis.fit_cluster import write_cluster

            name = next(iter(traces))
            print(f"From the events of {name}:\n{write_cluster(traces[name], options.cluster)}")
            print(f"To simulate these machines: decentral run SPEC --cluster {options.cluster}")
        if options.gantt:
            if len(traces) > 1:
                advice = f"Name one of its files: {', '.join(f'trace_{name}.npz' for name in traces)}"
                raise InvalidInput("--gantt", f"{len(traces)} traces", "one trace to draw", advice)
            print(_drawn("--gantt", options.gantt, gantt_figure(*traces.values())))


def estimate_cost(options: argparse.Namespace) -> None:
    """Print what a model would cost on a cluster, or answer one question about it."""
    from decentral.cost import report as cost_report
    from decentral.cost.config import load_scenario

    def load(*changes: str) -> Any:
        return load_scenario(options.spec, overrides=[*(options.set or ()), *changes], measure=_measure)

    if options.most or options.against:
        alone = "--most" if options.most else "--against"
        for other in ("json", "plot", "why", "search", "sensitivity", *(["against"] if options.most else [])):
            if getattr(options, other):
                raise InvalidInput(alone, f"with --{other}", "a question of its own")
        if options.most:
            print(cost_report.most(load, options.most), end="")
            return
    scenario = load()
    done = cost_report.evaluate_scenario(scenario, searched=options.search, sensitive=options.sensitivity)
    if options.json:
        said = json.dumps(cost_report.data(done), indent=2, allow_nan=False) + "\n"
    elif options.against:
        changed = cost_report.evaluate_scenario(load(*options.against))
        said = cost_report.against(done, changed, " ".join(options.against))
    else:
        asked = {
            cost_report.why: options.why,
            cost_report.layouts: options.search,
            cost_report.sensitivities: options.sensitivity,
        }
        said = "\n".join(answer(done) for answer in asked if asked[answer]) or cost_report.text(done)
    print(said, end="")
    if options.plot:
        from decentral.plotting import breakdown_figure

        parts = {one.algorithm.label: one.parts for one in done.estimates}
        drawn = _drawn("--plot", options.plot, breakdown_figure(scenario.name, parts, cost_report.WORDS))
        print(drawn, file=sys.stderr if options.json else sys.stdout)


def plan(options: argparse.Namespace) -> None:
    """Print which way to train a model on a cluster gets there first."""
    from decentral.apps.planner.command import plan as planned
    from decentral.config.overrides import parse_override

    if options.model is None:
        raise InvalidInput("--model", "nothing", "a size, a name or a file", "For example: --model 1b")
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
        f"\n{found}\n\nfigure    {found.folder / 'plan.png'}\nnumber 1  decentral run {found.folder / 'winner.toml'}"
    )


def _drawn(option: str, target: str, figure: Any) -> str:
    """Write a figure to the file that an option names, which is returned."""
    from decentral.plotting.metrics import save_figure

    try:
        save_figure(figure, target)
    except (InvalidInput, OSError) as error:
        allowed = "a file that can be written, its name ending in .png, .pdf or .svg"
        raise InvalidInput(
            option, target, allowed, "" if isinstance(error, InvalidInput) else f"{error}."
        ) from None
    return target


def figures(options: argparse.Namespace) -> int:
    """Run the experiments that are missing, draw all figures and write the table of claims."""
    import importlib
    from pathlib import Path

    import decentral
    from decentral.config.plugins import make_importable

    check_integer("--jobs", 1 if options.jobs is None else options.jobs)
    root = Path(decentral.__file__).resolve().parents[1]
    if not (root / "paper_figures" / "_lib" / "build.py").is_file():
        advice = "The figure scripts are not installed with the package. Clone the repository and run `pip install -e .` in it."
        raise InvalidInput("decentral figures", f"no paper_figures/ in {root}", "a checkout", advice)
    make_importable("paper_figures", str(root))
    build = importlib.import_module("paper_figures._lib.build")
    runs, out = Path(options.runs or build.RUNS), Path(options.out) if options.out else None
    failed = build.make_figures(
        paper=options.paper, smoke=options.smoke, runs=runs, out=out, jobs=options.jobs
    )
    return 1 if failed else 0


def list_names(options: argparse.Namespace) -> None:
    """Print what there is, a line each."""
    rooms = [options.what] if options.what else LISTED
    for category in rooms:
        if len(rooms) > 1:
            print(f"{category}:")
        entries = _entries(category)
        width = max(map(len, entries), default=0)
        for name, line in entries.items():
            print(f"  {name:<{width}}  {line}")


def doctor(options: argparse.Namespace) -> int:
    """Check versions, devices and known faults."""
    from decentral.cli.doctor import examine

    report, healthy = examine()
    print(report, end="")
    return 0 if healthy else 1


SPEC = "spec SPEC: a TOML file, or a packaged experiment (decentral list experiments)"
SET = "--set KEY=VALUE...: dotted keys and TOML values, e.g. "
OVERWRITE = "--overwrite: replace the folder if it exists"


def parser() -> argparse.ArgumentParser:
    """The grammar of the command line."""
    from decentral import __version__

    top = argparse.ArgumentParser(
        prog="decentral",
        description="Decentralized, asynchronous optimization: how well does it learn, and how fast would it be.",
        epilog="First steps: decentral run quickstart --smoke",
    )
    top.add_argument("--version", action="version", version=f"decentral {__version__}")
    commands = top.add_subparsers(metavar="COMMAND", required=True)

    def command(
        function: Callable, name: str, help: str, *lines: str, more: str = "", own_code: bool = False
    ) -> argparse.ArgumentParser:
        """A command and its arguments, each a line ``--out DIR: what it is``.

        ``...`` after the second word: several; ``N`` and ``R`` are numbers; without a second word it is a switch.
        """
        added = commands.add_parser(name, help=help, description=more or help)
        added.set_defaults(function=function)
        for line in lines:
            words, _, told = line.partition(": ")
            flag, _, metavar = words.partition(" ")
            taken: dict[str, Any] = {"action": "store_true"}
            if metavar:
                taken = {
                    "metavar": metavar.removesuffix("..."),
                    "type": {"N": int, "R": float}.get(metavar, str),
                }
            if metavar.endswith("..."):
                taken |= {"nargs": "+"} | ({"action": "extend", "default": []} if flag[0] == "-" else {})
            added.add_argument(flag, help=told, **taken)
        if own_code:
            told = "import a module of yours, by its name or file: what it registers can be named in specs (repeatable)"
            added.add_argument("--import", dest="imports", metavar="MODULE", action="append", help=told)
        return added

    of_runs = (
        SPEC,
        SET + "topology.n=64 algorithm.a2cid2.eta=0.1",
        "--out DIR: the run folder (default: runs/NAME-001 and counting)",
        "--seeds N: number of seeds",
        "--smoke: the spec's small version: seconds",
        "--cluster FILE: instead of the spec's cluster, one that decentral trace --cluster has measured",
        OVERWRITE,
    )
    command(run, "run", "run a spec and write a run folder", *of_runs, own_code=True)
    command(
        live, "live", "run a spec for real, a process for each worker, and write a run folder",
        *of_runs,
        "--launcher E: who starts them: spawn (the default), dask:tcp://HOST:8786, submitit?timeout_min=60",
        "--listen HOST[:PORT]: where they reach this machine (default: 127.0.0.1, so nobody outside)",
        "--wait R: seconds to wait for all to start (default: 300)",
        "--clock-error R: make clocks go fast and slow by this share, e.g. 0.01",
        more="The spec's seconds are real ones. With a [cluster] gradients and messages are slept out to what it draws; without, "
        "they are as fast as the machines.",
        own_code=True,
    )  # fmt: skip
    command(
        verify, "verify", "replay a live run, check that its states are complete and bit-equal, and check its metrics",
        "dir DIR: the run folder",
        "--launcher E: where to replay, if the run was on other machines (default: spawn)",
        own_code=True,
    ).set_defaults(launcher="spawn")  # fmt: skip
    command(
        sweep, "sweep", "run a spec with many settings; asked again it runs what is missing",
        SPEC,
        "--set KEY=V1,V2...: values of dotted keys with commas between them, e.g. topology.n=16,64 algorithm.lr=0.1,0.3; "
        "with --random also ranges: KEY=1e-3..1e-1:log",
        "--list FILE: these points: a CSV file with a column per dotted key",
        "--random N: N points drawn from the values and ranges, by the spec's seed",
        "--seeds N: number of seeds of each run",
        "--launcher E: inline (the default), spawn:4, dask:tcp://HOST:8786, submitit?timeout_min=60",
        "--out DIR: the sweep's folder (default: runs/NAME-sweep)",
        "--dry-run: say which runs, and how large they are; write nothing",
        "--smoke: the spec's small version",
        "--retry: run again what failed before",
        more="A grid of all values, a list of points, or random draws. Runs are named by what they are: asked again, a sweep "
        "runs what is missing, and asked for more it adds to what is there.",
        own_code=True,
    ).set_defaults(launcher="inline")  # fmt: skip
    command(
        leaderboard, "leaderboard", "all methods on three clusters, tuned alike: one table, one figure; yours too with --import",
        "--spec SPEC: another spec with a table [leaderboard]",
        "--only A1,A2: some algorithms, some settings, or both, e.g. diloco,halos,mlp,wan",
        "--launcher E: as of a sweep (default: spawn, a process per core)",
        "--out DIR: the folder (default: runs/leaderboard); asked again, it runs what is missing there",
        "--smoke: the small version: minutes, not hours",
        "--retry: run again what failed before",
        own_code=True,
    ).set_defaults(spec="leaderboard", launcher="spawn")  # fmt: skip
    command(
        meta_train, "meta-train", "meta-train a learned optimizer, and write a folder with its meta-parameters",
        "spec SPEC: a TOML file, or a packaged one (decentral list meta_trainings)",
        SET + "pes.outer_steps=100 seed=1",
        "--out DIR: the folder (default: runs/NAME-001 and counting)",
        "--smoke: the spec's small version: seconds",
        OVERWRITE,
        "--devices N: JAX devices to share the perturbations (default: all that can)",
    )  # fmt: skip
    command(
        resume, "resume", "finish an interrupted run or meta-training from its last checkpoint, or extend a finished run",
        "dir DIR: the run folder",
        "--stop R: extend a finished run to this stop, in the unit of its own (simulated seconds or gradients)",
        own_code=True,
    )  # fmt: skip
    command(
        compare, "compare", "set finished runs side by side",
        "dir DIR...: run folders, and sweep folders",
        "--columns C1,C2: what to show, in this order, e.g. loss,seconds (default: what differs, at most six)",
        "--only A1,A2: some of the algorithms, in this order, e.g. gossip,a2cid2",
        '--names OLD=NEW...: what algorithms and columns are called instead, e.g. gossip="Gossip SGD"',
        "--hours: add the hours of wall time (CSV and JSON have them)",
        own_code=True,
    ).add_argument("--format", choices=("text", "latex", "csv", "json"), default="text", help="of the table")  # fmt: skip
    command(
        report, "report", "write DIR/report.html: tables, plots and the timeline of a run, in one file",
        "dir DIR: the folder of a run or a sweep",
        "--open: show it in the browser",
    )  # fmt: skip
    command(
        topology, "topology", "constants of a graph: chi_1, chi_2, spectral gap, ...",
        "name NAME|SPEC: a named graph (decentral list topologies), or a spec file",
        "--n N: number of workers",
        "--rate R: exchanges per worker and unit time (default 1)",
        "--rates WORD: how edges share it: uniform, degree, or optimal for chi_1 chi_2",
        SET + "degree=6 (with a spec: topology.degree=6)",
        "--json: print JSON",
    )  # fmt: skip
    command(
        trace, "trace", "what happened in a run: counts, rates, utilization, staleness",
        "dir DIR|FILE: the run folder, a trace file (npz, CSV), or logs of the PyTorch profiler",
        "--gantt FILE: draw who computed and communicated when (PNG, PDF, SVG)",
        "--perfetto FILE: write the events as Chrome trace JSON for ui.perfetto.dev",
        "--cluster FILE: write the times of gradients and messages as a cluster (TOML), to simulate these machines",
    )  # fmt: skip
    command(
        estimate_cost, "cost", "what a model would cost on a real cluster: time, MFU, memory, energy, money",
        "spec SPEC: a TOML file, or a packaged cost scenario (decentral list cost_scenarios)",
        SET + "cluster.devices=512 parallelism.dp=64",
        "--json: print JSON",
        "--why: where the time of a step goes, and what MFU is left",
        "--search: which layout is best? Tries all legal ones; those that nothing beats",
        "--against KEY=VALUE...: what does a change buy? E.g. parallelism.precision=fp8, model.window=4096",
        "--most KEY: how much fits? E.g. model.moe.experts",
        "--sensitivity: what is each number of the hardware worth?",
        "--plot FILE: draw where the time goes (PNG, PDF, SVG)",
    )  # fmt: skip
    command(
        plan, "plan", "which way to train my model on my cluster gets to the same loss first? Some minutes",
        "cluster CLUSTER: a file like those of topologies/, or its name (decentral list networks)",
        "--model MODEL: a size such as 1b, a name such as llama3_8b, or a TOML file with a table [model]",
        "--target TOKENS: reach the loss of ordinary training after so many, e.g. 50b (default: 20 for each parameter)",
        "--budget TIME: e.g. 3h or 2d; without --target, that is what the devices could compute in this time",
        "--only M1,M2: some methods, perhaps with steps or a graph, e.g. diloco:100,a2cid2:ring,all_reduce",
        "--batch N: sequences of one step of all workers (default: four sizes are tried)",
        "--price R: of an hour of one device",
        SET + "network.graph.n=64 network.hardware.device=A100-SXM4-80GB workers=4",
        "--launcher E: as of a sweep (default: spawn, a process per core)",
        "--out DIR: a new folder (default: runs/plan-001 and counting)",
    ).set_defaults(launcher="spawn", only=())  # fmt: skip
    command(list_names, "list", "names a spec can use", own_code=True).add_argument(
        "what", nargs="?", choices=LISTED, help="all of them by default"
    )
    command(
        figures, "figures", "run what is missing, draw the papers' figures and check their claims (needs a checkout)",
        "--paper P: only one paper (dadao, a2cid2, ...) or one script (dadao/rate)",
        "--runs DIR: the run folders (default: runs/figures)",
        "--out DIR: where the figures go (default: beside the run folders)",
        "--jobs N: processes (default: one per core)",
        "--smoke: the small versions: minutes, and no claim is judged",
    )  # fmt: skip
    command(doctor, "doctor", "versions, devices, known faults")
    return top


def main(arguments: Sequence[str] | None = None) -> int:
    """Entry point; returns the exit status, and listens to Ctrl-C where the arguments are the process's own."""
    with (
        interruption.listening() if arguments is None else nullcontext(Event()) as pressed,
        contextlib.redirect_stdout(_Escaping(sys.stdout)),  # type: ignore[type-var]
        contextlib.redirect_stderr(_Escaping(sys.stderr)),  # type: ignore[type-var]
    ):
        if arguments is None:
            # Imports and traced programs make many objects that stay: to look through them every 700 took a tenth of a short run.
            gc.set_threshold(100_000)
        try:
            return _carry_out(sys.argv[1:] if arguments is None else list(arguments))
        except BrokenPipeError:
            # Python would complain once more when it flushes at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            return 0
        except (Exception, KeyboardInterrupt) as error:
            if pressed.is_set():  # to return would be to wait for what JAX computes
                interruption.end(str(error) if isinstance(error, Interrupted) else "interrupted")
            if isinstance(error, KeyboardInterrupt):
                words, status = str(error) or "interrupted", interruption.STATUS
            elif isinstance(error, RunFailed):
                words, status = f"the run failed\n{error}", 1
            elif isinstance(error, DecentralError | OSError):
                words, status = str(error), 2
            else:
                raise
        print(f"decentral: {words}", file=sys.stderr)
        return status


class _Escaping:
    """A terminal that shows what files, specs and names say, and takes no orders from them."""

    def __init__(self, stream: TextIO) -> None:
        self.unescaped = stream

    def write(self, text: str) -> int:
        return self.unescaped.write(printable(text))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unescaped, name)


def _carry_out(arguments: list[str]) -> int:
    options = parser().parse_args(arguments)
    options.command_line = ["decentral", *arguments]
    # Libraries start processes too: on macOS a progress bar starts multiprocessing's resource tracker.
    with interruption.interruptible(), warnings.catch_warnings(), safe_path():
        warnings.showwarning = _show_once()
        if getattr(options, "launcher", "inline") != "inline":
            # This process has nothing to compute and leaves the accelerator's memory alone.
            os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
        if options.function in (sweep, leaderboard, figures):
            # One thread, as in all processes that compute for them: the same bits.
            os.environ.setdefault("NPROC", "1")
        if options.function not in (estimate_cost, list_names):  # they compile nothing, or next to nothing
            with contextlib.suppress(InvalidInput):  # A command can do without the cache.
                enable_compilation_cache()
        if modules := getattr(options, "imports", None):
            from decentral.config.plugins import import_module

            for words in modules:
                import_module(words)
        status = options.function(options) or 0
    sys.stdout.flush()  # here, where a reader that has gone (head, less) is no error
    return status


def _show_once():
    """A warning is for the person at the terminal: what, once, and not where in the code."""
    shown = set()

    def show(message, category, filename, lineno, file=None, line=None) -> None:
        if str(message) not in shown:
            shown.add(str(message))
            print(f"decentral: warning: {message}", file=sys.stderr)

    return show


def _measure(table: Any, notes: list[str]) -> Any:
    from decentral.spec.build import measured_workload  # Only this part of the command needs JAX.

    return measured_workload(table, notes)


def _report(finished) -> None:
    """Print the results of a run, and only then draw its figures."""
    from decentral.runner.output import write_figures

    print(finished.table(), end="")
    for name, result in finished.results.items():
        if cost := result.info.get("optimizer"):
            share, meeting_s = cost["share_of_gradient"], cost["after_meeting_s"]
            print(
                f"{name}: its learned optimizer adds {share:.2g} of each gradient's time, {meeting_s:.2g} s to a meeting"
            )
        if cost := result.info.get("cost"):
            energy = "" if cost["kwh"] is None else f", {cost['kwh']:.3g} kWh"
            print(
                f"{name}: {cost['tokens']:.3g} tokens at {cost['mfu']:.0%} MFU, {cost['device_hours']:.3g} device hours{energy}"
            )
        for unit in next(iter(result.optical_units), ()):
            print(f"{name}: {unit.words}" + " (first seed)" * (len(result.optical_units) > 1))
    print(f"\nrun folder  {finished.folder}", flush=True)
    overview, *tuning = write_figures(finished)
    print(f"plot        {overview}")
    for path in tuning:
        print(f"tuning      {path} (the values chosen are in spec.toml)")


def _report_sweep(found, asked: Container[str]) -> int:
    """Print the table of a small sweep, what failed and why, and where all of it is."""
    from decentral.results.comparison import load

    mine = [run for run in found.runs if run.id in asked]
    failed = [run for run in mine if run.status == "failed"]
    finished = len(mine) - len(failed)
    if finished and len(found.having("finished")) <= TABLE_RUNS:
        print(load(found.folder).table())
    print(f"{finished} of {len(mine)} runs finished, {len(failed)} failed")
    diverged = [run for run in found.diverged() if run.id in asked]
    for run in diverged[:TOLD]:
        print(f"diverged      {run.id}  {run.label}")
    if len(diverged) > TOLD:
        print(f"              and {len(diverged) - TOLD} more")
    for run in failed[:TOLD]:
        print(f"failed        {run.id}  {run.label}\n              {run.failure['message']}")
    if len(failed) > TOLD:
        print(f"              and {len(failed) - TOLD} more")
    if found.search != "random":
        for words in [words for best in found.best() for words in best.edges][:TOLD]:
            print(f"edge          {words}: try values beyond it")
    print(f"sweep folder  {found.folder}")
    if finished and len(found.having("finished")) > TABLE_RUNS:
        print(f"table         decentral compare {found.folder}")
    return 0 if finished else 1


def _report_meta_training(trained) -> None:
    folder = trained.folder
    losses = trained.history["losses"]
    shown = min(20, len(losses))
    width = max(map(len, trained.tasks))
    print(
        f"{'task':<{width}}  loss of a window, mean over the first and the last {shown} of {len(losses)} outer steps"
    )
    for name, series in zip(trained.tasks, losses.T, strict=True):
        print(f"{name:<{width}}  {series[:shown].mean():.3f} -> {series[-shown:].mean():.3f}")
    print(f"\nrun folder       {folder}\nplot             {folder / 'meta_loss.png'}")
    print(f"meta-parameters  {folder / 'meta_parameters.npz'}")
    print('use them         optimizer = { kind = "learned", meta_parameters = "that path" }')


def _entries(category: str) -> dict[str, str]:
    """Name -> a line about it."""
    if category in ("experiments", "cost_scenarios", "meta_trainings"):
        from decentral.config.overrides import packaged

        texts = {name: path.read_text() for name, path in packaged(category).items()}
        return {name: text.partition("\n")[0].lstrip("# ") for name, text in texts.items()}
    if category == "networks":
        from decentral.topology import load_network, network_names

        return {name: load_network(path).description for name, path in network_names().items()}
    if category == "hardware":
        from decentral.hardware import DEVICES, OPTICAL_UNITS

        lines = {name: f"{d.vendor}, {d.memory_bytes / 1e9:.0f} GB ({d.tag})" for name, d in DEVICES.items()}
        for name, unit in OPTICAL_UNITS.items():
            lines[name] = (
                f"optical unit, {unit.max_inputs:,} mirrors, {unit.max_outputs:,} pixels ({unit.tag})"
            )
        return lines
    if category == "meta_parameters":
        from decentral.learned.meta_parameters import SHIPPED, provenance

        origins = {name: provenance(name) for name in SHIPPED}
        trained = "{by} {name}: {outer_steps} outer steps, meta-loss {meta_loss:.3g}"
        return {name: one.get("source") or trained.format(**one) for name, one in origins.items()}
    if category == "topologies":
        from decentral.topology import DIRECTED, TOPOLOGIES

        registry = TOPOLOGIES | DIRECTED
    elif category == "optimizers":
        from decentral.algorithm.optimizer import optimizers

        registry = optimizers()
    else:
        from decentral.spec.registry import REGISTRIES

        registry = REGISTRIES[category.removesuffix("s")]
    return {name: (entry.__doc__ or "").strip().partition("\n")[0] for name, entry in registry.items()}
