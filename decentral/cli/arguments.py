"""Arguments that several commands share."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING

from decentral._internal import compat
from decentral.errors import InvalidInput

if TYPE_CHECKING:
    from matplotlib.figure import Figure


Commands = compat.Subparsers


def add_command(
    commands: Commands, name: str, function: Callable, summary: str, description: str = ""
) -> argparse.ArgumentParser:
    """Add a subcommand whose ``function`` takes the options and returns an exit status or None."""
    parser = commands.add_parser(name, help=summary, description=description or summary)
    parser.set_defaults(function=function, parser=parser)
    return parser


def add_spec(parser: argparse.ArgumentParser, category: str = "experiments") -> None:
    """Add the argument ``SPEC``, a TOML file or the name of a packaged spec."""
    parser.add_argument(
        "spec",
        metavar="SPEC",
        help=f"a TOML file, or the name of a packaged spec (see: decentral list {category})",
    )


def add_overrides(parser: argparse.ArgumentParser, example: str) -> None:
    """Add the option ``--set KEY=VALUE``."""
    parser.add_argument(
        "--set",
        metavar="KEY=VALUE",
        nargs="+",
        action="extend",
        default=[],
        help=f"override dotted keys with TOML values, e.g. {example}",
    )


def add_imports(parser: argparse.ArgumentParser) -> None:
    """Add the option ``--import``, which imports the user's modules before the command runs."""
    parser.add_argument(
        "--import",
        dest="imports",
        metavar="MODULE",
        action="append",
        help=(
            "import a module by name or path, so that specs can use the components that it "
            "registers (repeatable)"
        ),
    )


def add_launcher(parser: argparse.ArgumentParser, default: str | None, help: str) -> None:
    """Add the option ``--launcher``, which selects where processes are started."""
    parser.add_argument("--launcher", metavar="LAUNCHER", default=default, help=help)


def save_requested_figure(option: str, target: str, figure: Figure) -> str:
    """Save a figure and return its path. An error names the command-line ``option``."""
    from decentral.plotting.style import save_figure

    try:
        save_figure(figure, target)
    except (InvalidInput, OSError) as error:
        allowed = "the path of a writable file that ends in .png, .pdf or .svg"
        advice = "" if isinstance(error, InvalidInput) else f"{error}."
        raise InvalidInput(option, target, allowed, advice) from None
    return target
