"""Commands that read finished runs: ``compare``, ``report`` and ``trace``."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from decentral.cli.arguments import Commands, add_command, add_imports, save_requested_figure
from decentral.errors import Conflict, InvalidInput, quoted, suggest

if TYPE_CHECKING:
    from decentral.trace.trace import Trace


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
        help="show one of the columns for each value of a swept key, e.g. topology.n",
    )
    parser.add_argument(
        "--plot", metavar="FILE", help="draw that column against the swept key (PNG, PDF, SVG)"
    )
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
        help="a run folder, a trace file (npz, CSV), or logs of the PyTorch profiler",
    )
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
    from decentral.results.comparison import load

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
    if options.only:
        runs = runs.only(*options.only.split(","))
    against = options.against
    if options.plot and against is None:
        # The kind of an algorithm already has its own line in the figure.
        keys = (key for result in runs for key in result.settings if key != "kind")
        against = next(keys, None)
        if against is None:
            message = "These runs vary no setting. To see their curves, use decentral report."
            raise Conflict("--plot", message)
    target = {"target": options.target, "target_metric": options.target_metric}
    table = runs.table(
        options.columns, names, options.format, against=against, hours=options.hours, **target
    )
    print(table, end="")
    if options.plot:
        figure = runs.plot(options.columns, str(against), names=names, **target)
        # The standard output holds only the table, which may be redirected to a file.
        print(save_requested_figure("--plot", options.plot, figure), file=sys.stderr)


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
    traces, trace_name_of_algorithm = _load_traces(options.dir)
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
            _draw_gantt_charts(traces, options.gantt)
            print(sharing_notes, end="")


def _load_traces(source: str) -> tuple[dict[str, Trace], dict[str, str]]:
    """Return the traces of a file or run by name, and the name of each algorithm's trace."""
    from decentral.protocol import Recorded
    from decentral.results.folder import read_manifest, require_run
    from decentral.trace.torch_profiler import profile_files
    from decentral.trace.trace import Trace

    if os.path.isfile(source) or profile_files(Path(source)):
        return {Path(source).stem.removeprefix("trace_"): Recorded(source).trace}, {}
    folder = require_run(source)
    traces = {
        path.stem.removeprefix("trace_"): Trace.load(path)
        for path in sorted(folder.glob("trace_*.npz"))
    }
    if not traces:
        message = (
            f"The run in {folder} has no trace (log of events), because it ran with record.trace = "
            "false. Set record.trace = true and run again."
        )
        raise Conflict("DIR", message, str(folder))
    return traces, read_manifest(folder).get("trace", {})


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


def _draw_gantt_charts(traces: Mapping[str, Trace], target: str) -> None:
    """Save a chart of each trace, with its name in the file name if there are several."""
    from decentral.plotting.gantt import gantt_figure

    stem, suffix = os.path.splitext(target)
    for name, events in traces.items():
        path = target if len(traces) == 1 else f"{stem}_{name}{suffix}"
        print(save_requested_figure("--gantt", path, gantt_figure(events, title=name)), flush=True)
