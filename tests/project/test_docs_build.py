"""The documentation builds without warnings and works offline.

A broken link or an undocumented name fails the build.
"""

import os
import re
import shutil
import subprocess
import sys

import pytest

import decentral
from tests.helpers.paths import ROOT

FETCHES = re.compile(
    r"""<(?:script|img|iframe|source)[^>]+src=["'](?:https?:)?//|<link[^>]+rel=["'](?:stylesheet|preload|icon)["'][^>]+href="""
    r"""["'](?:https?:)?//|url\(["']?(?:https?:)?//|@import\s+["'](?:https?:)?//"""
)


def build(source, target, *arguments):
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    }
    command = [
        sys.executable,
        "-m",
        "sphinx",
        "--fail-on-warning",
        "--keep-going",
        "--nitpicky",
        "--quiet",
    ]
    return subprocess.run(
        [*command, *arguments, str(source), str(target)],
        env=environment,
        capture_output=True,
        text=True,
    )


@pytest.mark.slow
def test_build(tmp_path):
    from sphinx.util.inventory import InventoryFile

    done = build(ROOT / "docs", tmp_path)
    assert done.returncode == 0, done.stderr
    with open(tmp_path / "objects.inv", "rb") as file:
        inventory = InventoryFile.load(file, "", lambda base, uri: uri)
    known = {name for kind, names in inventory.items() if kind.startswith("py:") for name in names}
    assert {f"decentral.{name}" for name in decentral.__all__} <= known
    hooks = "Algorithm.resolve", "NodeProtocol.nodes", "Problem.from_loss", "problem.Model.check"
    assert {f"decentral.{name}" for name in hooks} <= known
    internal = "DADAO.resolve", "Poisson.nodes", "Problem.without_caches", "Record.marks"
    assert known.isdisjoint(f"decentral.{name}" for name in internal)
    poisson = (tmp_path / "api" / "protocol.html").read_text().split('id="decentral.Poisson"')[1]
    assert "runs_live" not in poisson.split('class="py class"')[0]  # It is no argument.
    pages = sorted(tmp_path.rglob("*.html"))
    assert len(pages) > 30
    for page in pages:
        assert not FETCHES.search(page.read_text()), page
    for sheet in tmp_path.rglob("*.css"):
        assert not FETCHES.search(sheet.read_text()), sheet
    executed = (tmp_path / "generated" / "notebooks" / "01_your_own_graph.html").read_text()
    assert "over 5 seeds" in executed  # The version for the tests has two.
    assert not re.search(r"jupyter\.widget|\d k events/s", executed)  # There are no progress bars.
    with_formulas = (tmp_path / "time_model.html").read_text()
    assert re.search(r'src="_static/mathjax/tex-svg\.js', with_formulas)
    assert (tmp_path / "_static" / "mathjax" / "tex-svg.js").stat().st_size > 1e6


@pytest.mark.xslow
def test_broken_links_and_missing_docstrings_fail_the_build(tmp_path):
    """Each planted mistake causes a warning, and the build treats warnings as errors."""
    docs = tmp_path / "docs"
    shutil.copytree(
        ROOT / "docs", docs, ignore=shutil.ignore_patterns("api", "generated", "images", "*.json")
    )
    for page in docs.glob("*.md"):
        if page.name != "scope.md":
            page.unlink()
    (docs / "index.md").write_text(
        "# Broken\n\n```{toctree}\nscope\n```\n\n[a page](nowhere.md) [a "
        "heading](scope.md#nowhere) [a file](../nowhere.py)\n"
        "{py:func}`decentral.nowhere` {doc}`nowhere`\n"
    )
    with open(docs / "conf.py", "a") as conf:
        conf.write(
            "\nfrom decentral import protocol\n\nexclude_patterns += ['api', "
            "'api.rst', 'generated']\n"
            "protocol.Undocumented = type('Undocumented', (), "
            "{})\nprotocol.__all__.append('Undocumented')\n"
        )
    done = build(docs, tmp_path / "built")
    assert done.returncode != 0
    for message in (
        "decentral.protocol.Undocumented is public and has no docstring",
        "'nowhere.md'",
        "'nowhere'",
        "'../nowhere.py'",
        "py:func reference target not found: decentral.nowhere",
        "unknown document: 'nowhere'",
    ):
        assert message in done.stderr, f"{message}\n{done.stderr}"
