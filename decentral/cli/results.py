"""Commands that read finished runs: ``compare``, ``report`` and ``trace``."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral.cli.arguments import Commands, add_command, add_imports, save_requested_figure
from decentral.errors import Conflict, InvalidInput, quoted, suggest

if TYPE_CHECKING:
    from decentral.results.comparison import Comparison
    from decentral.trace.trace import Trace

_MOST_LISTED = 12
"""The most runs of a sweep that an error lists."""


def add_commands(commands: Commands) -> None:
    """Add the subcommands ``compare``, ``report`` and ``trace`` to the command-line parser."""
    _add_compare(commands)
    _add_report(commands)
    _add_trace(commands)


def _add_compare(commands: Commands) -> None:
    parser = add_command(commands, "compare", compare, "print a table that compares finished runs")
    parser.add_argument("dir", metavar="DIR", nargs="+", help="run folders and sweep folders")
    parser.add_argument(
        "--columns",
        metavar="C1,C2",
        help=(
            "the columns, in order, e.g. loss,seconds (default: up to six columns whose values "
            "differ between the runs)"
        ),
    )
    parser.add_argument(
        "--against",
        metavar="KEY",
        help=(
            "show one of the columns for each value of a swept key, e.g. topology.n; or plot "
            "curves against seconds, or a count such as bytes"
        ),
    )
    parser.add_argument(
        "--plot",
        metavar="FILE",
        help=(
            "draw the first of the columns (PNG, PDF, SVG), by default against a swept key, or "
            "against seconds if none varies or --panels is given"
        ),
    )
    parser.add_argument(
        "--panels", metavar="KEY", help="split the plot into a panel per value of a swept key"
    )
    _add_where(parser, "keep the results with these values of swept keys, e.g. topology.n=8,16")
    parser.add_argument(
        "--only", metavar="A1,A2", help="select algorithms, in order, e.g. gossip,a2cid2"
    )
    parser.add_argument(
        "--names",
        metavar="OLD=NEW",
        nargs="+",
        action="extend",
        default=[],
        help='rename algorithms and columns, e.g. gossip="Gossip SGD"',
    )
    parser.add_argument(
        "--target",
        type=float,
        metavar="VALUE",
        help="report the time to this target instead of the run's own, e.g. 0.85",
    )
    parser.add_argument(
        "--target-metric",
        metavar="METRIC",
        help="the metric of that target, e.g. validation_accuracy (default: that of the run)",
    )
    parser.add_argument(
        "--hours",
        action="store_true",
        help="add the wall time in hours (CSV and JSON always have it)",
    )
    parser.add_argument(
        "--format",
        choices=("text", "latex", "markdown", "csv", "json"),
        default="text",
        help="the format of the table",
    )
    add_imports(parser)


def _add_where(parser: argparse.ArgumentParser, help: str) -> None:
    parser.add_argument(
        "--where", metavar="KEY=VALUE", nargs="+", action="extend", default=[], help=help
    )


def _add_report(commands: Commands) -> None:
    parser = add_command(
        commands,
        "report",
        report,
        "write DIR/report.html, a single file with the tables, plots and timelines of a run",
    )
    parser.add_argument("dir", metavar="DIR", help="a run folder or a sweep folder")
    parser.add_argument("--open", action="store_true", help="open the report in the browser")


def _add_trace(commands: Commands) -> None:
    parser = add_command(
        commands,
        "trace",
        trace,
        "summarize the events of a run (counts, rates, utilization, staleness), or "
        "draw Gantt charts",
    )
    parser.add_argument(
        "dir",
        metavar="DIR|FILE",
        help="a run or sweep folder, a trace file (npz, CSV), or logs of the PyTorch profiler",
    )
    _add_where(parser, "select one run of a sweep by its settings, e.g. topology.n=8 lr=0.1")
    parser.add_argument(
        "--only",
        metavar="A1,A2",
        help="select the traces of some algorithms, e.g. gossip,all-reduce",
    )
    parser.add_argument(
        "--gantt",
        metavar="FILE",
        help=(
            "draw a Gantt chart (PNG, PDF, SVG); for several traces, gantt.png becomes one "
            "gantt_NAME.png per trace"
        ),
    )
    for option, key, end in (("--from", "from_s", "start"), ("--until", "until_s", "end")):
        parser.add_argument(
            option, dest=key, type=float, metavar="SECONDS", help=f"the {end} of the Gantt chart"
        )
    parser.add_argument(
        "--perfetto",
        metavar="FILE",
        help="write the events as Chrome trace JSON for ui.perfetto.dev",
    )
    parser.add_argument(
        "--cluster",
        metavar="FILE",
        help=(
            "write the compute and message times as a cluster file (TOML), to "
            "simulate these machines"
        ),
    )


def compare(options: argparse.Namespace) -> None:
    """Run ``decentral compare``, which prints a table of finished runs."""
    from decentral.results.comparison import load, with_settings_of_sweep
    from decentral.results.selection import setting_named, varied_settings

    if options.panels and not options.plot:
        raise Conflict("--panels", "Panels are parts of a figure. Add --plot FILE.")
    names = {}
    for text in options.names:
        old, equals, new = text.partition("=")
        if not (old and equals and new):
            raise InvalidInput(
                "--names",
                text,
                'OLD=NEW, e.g. gossip="Gossip SGD"',
                "OLD is the stored name, and NEW is the name to show.",
            )
        names[old] = new
    runs = load(*options.dir)
    has_settings = any(result.settings for result in runs)
    if options.against or options.plot or options.where:
        runs = with_settings_of_sweep(runs)
    runs = runs.where(_parse_where(options.where))
    if options.only:
        runs = runs.only(*options.only.split(","))
    against = options.against
    if options.plot and against is None:
        keys = [key for result in runs for key in result.settings]
        if options.where:
            keys = varied_settings(list(runs))
        # The kind of an algorithm already has its own line in the figure.
        swept = (key for key in keys if key != "kind")
        against = next(swept, "seconds") if has_settings and not options.panels else "seconds"
    has_curves = options.plot and setting_named(list(runs), against) is None
    target = {"target": options.target, "target_metric": options.target_metric}
    setting = None if has_curves else against
    table = runs.table(
        options.columns, names, options.format, against=setting, hours=options.hours, **target
    )
    print(table, end="")
    if options.plot:
        metric = options.columns.split(",")[0].strip() if options.columns else None
        names = _without_columns(names, runs) if has_curves else names
        figure = runs.plot(metric, against, panels=options.panels, names=names, **target)
        # The standard output holds only the table, which may be redirected to a file.
        print(save_requested_figure("--plot", options.plot, figure), file=sys.stderr)


def _without_columns(names: Mapping[str, str], runs: Comparison) -> dict[str, str]:
    """Keep the new names of results, methods and settings, because curves have no columns."""
    from decentral.analysis.names import proper_name
    from decentral.results.table import own_name

    known = {proper_name(key) for run in runs for key in (run.name, own_name(run), *run.settings)}
    return {old: new for old, new in names.items() if proper_name(old) in known}


def _parse_where(texts: list[str]) -> dict[str, Any]:
    from decentral._internal.config.grid import parse_axes

    try:
        return parse_axes(texts)
    except InvalidInput as error:
        raise error.renamed(error.name.replace("--set", "--where")) from None


def report(options: argparse.Namespace) -> None:
    """Run ``decentral report``, which writes the HTML report of a run or a sweep."""
    from decentral.plotting.report.document import report as write

    path = write(options.dir)
    print(path)
    if options.open:
        import webbrowser

        if not webbrowser.open(path.resolve().as_uri()):
            print(
                "decentral: warning: no browser was found. Open the file manually.", file=sys.stderr
            )


def trace(options: argparse.Namespace) -> None:
    """Run ``decentral trace``, which summarizes, exports or draws the events of a run."""
    from decentral._internal.files import blaming
    from decentral.analysis.perfetto import write_perfetto
    from decentral.analysis.trace_summary import trace_table

    # Algorithms that ran on the same events share one stored trace.
    traces, trace_name_of_algorithm = _load_traces(_run_of_sweep(options.dir, options.where))
    if not options.gantt and (options.from_s, options.until_s) != (None, None):
        raise Conflict(
            "--gantt", "--from and --until select a part of a Gantt chart. Name its file."
        )
    if options.only is not None:
        traces = _selected(traces, trace_name_of_algorithm, options.only.split(","))
        # Each selected algorithm now has its own entry, so no notes on sharing are needed.
        trace_name_of_algorithm = {}
    sharing_notes = "".join(
        f"{name}: same events as {trace}\n"
        for name, trace in trace_name_of_algorithm.items()
        if name != trace
    )
    # Unexpected exceptions in this block are reported as a damaged input file.
    with blaming(
        options.dir,
        "DIR",
        "a run folder or file with a valid trace",
        "The trace is damaged ({error}).",
    ):
        if not (options.perfetto or options.gantt or options.cluster):
            print(trace_table(traces) + sharing_notes, end="")
        if options.perfetto:
            try:
                write_perfetto(traces, options.perfetto)
            except OSError as error:
                allowed = "a file that can be written"
                raise InvalidInput(
                    "--perfetto", options.perfetto, allowed, f"Writing failed: {error}."
                ) from None
            print(f"{options.perfetto}: open it at ui.perfetto.dev or chrome://tracing")
        if options.cluster:
            from decentral.analysis.fit_cluster import write_cluster

            name = next(iter(traces))
            print(f"From the events of {name}:\n{write_cluster(traces[name], options.cluster)}")
            print(
                "To simulate these machines: decentral run SPEC "
                f"--cluster {quoted(options.cluster)}"
            )
        if options.gantt:
            _draw_gantt_charts(traces, options)
            print(sharing_notes, end="")


def _run_of_sweep(source: str, where: list[str]) -> str:
    """Return the folder of the one run of a sweep that has some settings, or any other source."""
    from decentral._internal.config.overrides import algorithm_names
    from decentral.analysis.names import name_with_settings
    from decentral.results.comparison import load
    from decentral.results.sweep import Sweep
    from decentral.storage.sweep_record import is_sweep

    if not is_sweep(source):
        if where:
            raise Conflict("--where", f"{source} is not a sweep folder. Omit this option.")
        return source
    kept = load(source).where(_parse_where(where))
    finished = Sweep.load(source).having("finished")
    matches = [
        run
        for run in finished
        if all(
            name_with_settings(name, run.varied_of(name)) in kept
            for name in algorithm_names(run.tables)
        )
    ]
    if len(matches) != 1:
        choices = [
            " ".join(quoted(f"{key}={value}") for key, value in run.varied.items())
            for run in matches or finished
        ]
        if len(choices) > _MOST_LISTED:
            choices[_MOST_LISTED:] = [f"and {len(choices) - _MOST_LISTED} more"]
        message = f"{len(matches)} runs of this sweep match. Select one by its settings:"
        raise Conflict("--where", "\n  ".join([message, *choices]))
    return str(matches[0].folder)


def _load_traces(source: str) -> tuple[dict[str, Trace], dict[str, str]]:
    """Return the traces of a file or run by name, and the name of each algorithm's trace."""
    from decentral.protocol import Recorded
    from decentral.storage.contents import FolderContents
    from decentral.trace.torch_profiler import profile_files
    from decentral.trace.trace import Trace

    if os.path.isfile(source) or profile_files(Path(source)):
        return {Path(source).stem.removeprefix("trace_"): Recorded(source).trace}, {}
    run = FolderContents(source)
    folder = run.path
    traces = {
        path.stem.removeprefix("trace_"): Trace.load(path)
        for path in sorted(folder.glob("trace_*.npz"))
    }
    for algorithm, name in run.manifest.trace.items():  # A backup may lack some of these files.
        if name not in traces and (trace := run.trace(algorithm)) is not None:
            traces[name] = trace
    if not traces:
        message = (
            f"The run in {folder} has no trace (log of events), because it ran with record.trace = "
            "false. Set record.trace = true and run again."
        )
        raise Conflict("DIR", message, str(folder))
    return traces, run.manifest.trace


def _selected(
    traces: Mapping[str, Trace], trace_of: Mapping[str, str], names: list[str]
) -> dict[str, Trace]:
    """Return the traces of the algorithms in ``names``."""
    known = {
        name: traces[trace_name] for name, trace_name in trace_of.items() if trace_name in traces
    } | dict(traces)
    for name in names:
        if name not in known:
            raise InvalidInput("--only", name, "an algorithm of this run", suggest(name, known))
    return {name: known[name] for name in names}


def _draw_gantt_charts(traces: Mapping[str, Trace], options: argparse.Namespace) -> None:
    """Save a chart of each trace, with its name in the file name if there are several."""
    from decentral.plotting.gantt import gantt_figure

    stem, suffix = os.path.splitext(options.gantt)
    for name, events in traces.items():
        path = options.gantt if len(traces) == 1 else f"{stem}_{name}{suffix}"
        try:
            figure = gantt_figure(
                events, from_s=options.from_s or 0.0, until_s=options.until_s, title=name
            )
        except InvalidInput as error:
            option = {"from_s": "--from", "until_s": "--until"}.get(error.name, error.name)
            raise error.renamed(option) from None
        print(save_requested_figure("--gantt", path, figure), flush=True)
