"""Find, check and run the code blocks of the README and the documentation."""

from __future__ import annotations

import argparse
import dataclasses
import importlib.util
import re
import shlex
import tomllib
from collections.abc import Container, Iterator
from functools import cache
from pathlib import Path

import jax

from decentral.cli.main import main, parser
from decentral.experiment.spec import Spec, load_spec
from tests.helpers.paths import ROOT

FENCE = re.compile(r"^```([^\n`]*)\n(.*?)^```", re.DOTALL | re.MULTILINE)
NOT_RUN = re.compile(r"<!-- not run: (.+) -->\s*\Z")
CODE = {"python", "sh", "toml"}
TEXT = {"text", "json", "csv"}
PLACEHOLDER = re.compile(r"\[|\.\.\.|…|\b(?:SPEC|DIR|FILE|NAME|KEY)\b")


@dataclasses.dataclass(frozen=True)
class Block:
    """A fenced code block of a page."""

    page: str
    line: int
    language: str
    text: str
    not_run: str | None  # The reason why the block is not run.

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def commands(self) -> list[str]:
        """The lines of the block that start with a known shell command."""
        lines = self.text.replace("\\\n", " ").splitlines()
        known = ("decentral ", "make ", "python ", "pip ", "git ", "cd ")
        return [line.strip() for line in lines if line.strip().startswith(known)]

    @property
    def is_synopsis(self) -> bool:
        """Whether the block contains placeholders and therefore cannot be run."""
        return any(PLACEHOLDER.search(line.split("#")[0]) for line in self.commands)


def pages() -> list[str]:
    """Return the paths of the pages to check, relative to the root of the repository."""
    generated = {"docs/claims.md", "docs/validation.md"}
    found = [
        path
        for path in (ROOT / "docs").glob("*.md")
        if str(path.relative_to(ROOT)) not in generated
    ]
    found += [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *ROOT.glob("[!.]*/README.md")]
    return sorted({str(path.relative_to(ROOT)) for path in found})


@cache
def blocks(page: str) -> tuple[Block, ...]:
    """Return the code blocks of a page in order, without MyST directives."""
    text = (ROOT / page).read_text()
    found = []
    for match in FENCE.finditer(text):
        language = match[1].strip()
        why = NOT_RUN.search(text[: match.start()])
        line = text.count("\n", 0, match.start()) + 2
        if not language.startswith("{"):
            found.append(Block(page, line, language, match[2], why[1] if why else None))
    return tuple(found)


def inline_commands(page: str) -> Iterator[str]:
    """Yield the ``decentral`` and ``make`` commands that occur as inline code."""
    text = FENCE.sub("", (ROOT / page).read_text())
    yield from re.findall(r"`((?:decentral|make) [^`]+)`", text)


# -- commands --------------------------------------------------------------------------------------


def check_command(line: str) -> None:
    """Assert that the subcommand, options, make target, script or extras of a command line exist.

    The other arguments are checked when :func:`run_page` runs the command.
    """
    words = shlex.split(line.split("  ")[0], comments=True)
    if words[0] == "make":
        assert re.search(rf"^{words[1]}:", (ROOT / "Makefile").read_text(), re.MULTILINE), (
            f"make has no {words[1]}"
        )
    elif words[:2] == ["python", "-m"]:
        assert importlib.util.find_spec(words[2]), f"there is no module {words[2]}"
    elif words[0] == "python":
        assert (ROOT / words[1]).is_file(), f"there is no {words[1]}"
    elif words[0] == "pip":
        extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"][
            "optional-dependencies"
        ]
        for extra in re.findall(r"(?:\.|decentral)\[([\w,]+)\]", line):
            assert set(extra.split(",")) <= set(extras), f"there is no extra {extra}"
    elif words[0] == "decentral":
        (commands,) = (
            one for one in parser()._actions if isinstance(one, argparse._SubParsersAction)
        )
        assert words[1] in commands.choices, f"decentral has no command {words[1]}"
        for option in re.findall(r"(?<![\w-])--[a-z][\w-]*", line):
            known = commands.choices[words[1]]._option_string_actions
            assert option in known, f"decentral {words[1]} has no {option}"


# -- specs -----------------------------------------------------------------------------------------


def check_spec(text: str) -> None:
    """Validate a whole spec, some of its tables, or some keys of an algorithm's table."""
    tables = tomllib.loads(text)
    if "hardware" in tables:
        return  # tests/cluster/loading/test_cluster_file.py reads this file with its CSV file.
    if "name" in tables or "parallelism" in tables or "pes" in tables:
        if "topology" in tables:
            load_spec(tables)
        return
    top_level = {field.name for field in dataclasses.fields(Spec)}
    whole = {key: value for key, value in tables.items() if key in top_level}
    algorithm = {key: value for key, value in tables.items() if key not in top_level}
    base = {
        "name": "fragment",
        "topology": {"kind": "ring", "n": 8},
        "problem": {"kind": "quadratic", "d": 4},
        "stop": {"kind": "time", "time_s": 1.0},
        "algorithm": [{"kind": "gossip", **algorithm}],
    }
    tables = base | whole
    first = tables["algorithm"][0]
    # A spec with feedback is rejected without a control, which a fragment need not show.
    if "feedback" in first or first["kind"] == "dfa":
        control = first | {"name": "control", "feedback": {"kind": "shallow"}}
        tables["algorithm"] = [*tables["algorithm"], control]
    load_spec(tables)


# -- running ---------------------------------------------------------------------------------------


def demo_commands() -> list[str]:
    """Return the commands that ``make demo`` runs."""
    (recipe,) = re.findall(
        r"^demo:.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text(), re.MULTILINE
    )
    return re.findall(r"\$\(BIN\)/(.*)", recipe)


def run_page(page: str, *, python: bool = True, omitted: Container[str] = ()) -> int:
    """Run a page's blocks from top to bottom in the current folder.

    The Python blocks share one namespace, and a spec with a ``name`` is written to a
    file of that name.

    Args:
        page: The path of the page, relative to the root of the repository.
        python: Whether to run the Python blocks in addition to the commands.
        omitted: The commands that are not run.

    Returns:
        The number of blocks that ran.
    """
    names: dict = {"__name__": page}
    ran = 0
    for block in blocks(page):
        if block.not_run:
            continue
        if block.language == "python" and python:
            with jax.enable_x64(False):  # This is JAX's default for users.
                exec(
                    compile("\n" * (block.line - 1) + block.text, page, "exec", dont_inherit=True),
                    names,
                )
        elif block.language == "toml" and (name := tomllib.loads(block.text).get("name")):
            Path(f"{name}.toml").write_text(block.text)
        elif block.language in ("sh", "") and block.commands and not block.is_synopsis:
            for line in block.commands:
                words = shlex.split(line, comments=True)
                if words[0] == "decentral" and line not in omitted:
                    status = main(words[1:])
                    assert status == 0, f"{block}: {line}: exit status {status}"
        else:
            continue
        ran += 1
    return ran
