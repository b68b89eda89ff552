"""Tune and rank the methods of a spec in several settings. Stored results are not computed again."""

import argparse
import contextlib
import importlib
import os
import sys
from pathlib import Path

import decentral
from decentral.errors import DecentralError, InvalidInput
from paper_figures.leaderboard._files import read_scores
from paper_figures.leaderboard._registered import registered_algorithms
from paper_figures.leaderboard._run import leaderboard
from paper_figures.leaderboard._specs import SETTINGS, SPEC, board_spec, read_toml


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m paper_figures.leaderboard", description=__doc__)
    parser.add_argument(
        "--import",
        dest="imports",
        metavar="MODULE",
        action="append",
        default=[],
        help="a module or .py file that registers your own algorithm, which then gets a row",
    )
    parser.add_argument(
        "--only", metavar="A1,A2", help="select methods, settings or both, e.g. diloco,halos,wan"
    )
    parser.add_argument(
        "--spec",
        type=Path,
        default=SPEC,
        help="the spec, whose stored results are in NAME.results.json beside it",
    )
    parser.add_argument("--settings", type=Path, default=SETTINGS, help="the file with the clusters")
    parser.add_argument(
        "--out",
        metavar="DIR",
        type=Path,
        default=Path("runs/leaderboard"),
        help="the output folder, whose finished runs are reused (default: runs/leaderboard)",
    )
    parser.add_argument("--launcher", default="spawn", help="where to run, as for a sweep (default: spawn)")
    parser.add_argument("--retry", action="store_true", help="repeat the runs that failed")
    parser.add_argument(
        "--recompute", action="store_true", help="ignore the stored results (takes a CPU hour)"
    )
    return parser


def import_plugin(target: str) -> None:
    """Import a module that is given by its name or by the path of its file."""
    name = target
    if target.endswith(".py"):
        path = Path(target).resolve()
        sys.path.insert(0, str(path.parent))
        name = path.stem
    try:
        importlib.import_module(name)
    except ImportError as error:
        raise InvalidInput("--import", target, "a module or the path of a .py file", f"{error}.") from error


def main(options: argparse.Namespace) -> int:
    """Print the leaderboard, and return 1 if all runs failed."""
    # Child processes use one thread, so this one must too for the results to be the same with every launcher.
    os.environ.setdefault("NPROC", "1")
    with contextlib.suppress(InvalidInput):  # The runs can do without the cache.
        decentral.enable_compilation_cache()
    for target in options.imports:
        import_plugin(target)
    if options.imports and not registered_algorithms():
        advice = 'To give one a row, decorate its class with @decentral.register("algorithm").'
        print(f"warning: --import has registered no algorithm. {advice}", file=sys.stderr)
    board, figure = leaderboard(
        board_spec(read_toml(options.spec, "--spec")),
        read_toml(options.settings, "--settings"),
        options.out,
        only=options.only.split(",") if options.only else (),
        stored={} if options.recompute else read_scores(options.spec.with_suffix(".results.json")),
        launcher=options.launcher,
        retry=options.retry,
        progress=sys.stderr.isatty(),
    )
    print(f"{board.table()}\nfigure     {figure}\nintervals  {figure.with_suffix('.csv')}")
    return 0 if any(score for row in board.scores.values() for score in row.values()) else 1


if __name__ == "__main__":
    try:
        sys.exit(main(parser().parse_args()))
    except KeyboardInterrupt:
        print("Interrupted. To continue, repeat the command.", file=sys.stderr)
        sys.exit(130)
    except DecentralError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2 if isinstance(error, InvalidInput) else 1)
