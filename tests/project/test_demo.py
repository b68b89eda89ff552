"""``make demo`` gives the results that the README shows."""

import subprocess
import sys
from pathlib import Path

import pytest

import decentral
from decentral.experiment.spec import load_spec
from decentral.plotting.overview import overview_figure
from tests.helpers.pages import blocks, demo_commands, inline_commands
from tests.helpers.paths import ROOT


@pytest.mark.slow
def test_the_demo_gives_the_results_of_the_readme(tmp_path, monkeypatch):
    # Users run the demo with the compiler's optimizations.
    monkeypatch.delenv("XLA_FLAGS", raising=False)
    monkeypatch.setenv("COLUMNS", "80")
    (tmp_path / "env").symlink_to(Path(sys.prefix))
    make = ["make", "-f", ROOT / "Makefile", "VENV=env", "--old-file=env/.installed-run"]
    finished = subprocess.run(
        [*make, "--no-print-directory", "demo"], cwd=tmp_path, capture_output=True, text=True
    )
    assert finished.returncode == 0, finished.stderr
    assert "warning" not in finished.stderr
    lines = finished.stdout.splitlines()
    assert max(map(len, lines)) <= 80
    assert lines[-1].endswith("runs/demo-001/overview.png")

    runs = decentral.load(tmp_path / "runs" / "demo-001")
    error = {run.name: run.metrics["suboptimality"][:, -1].mean() for run in runs.values()}
    sent = {run.name: run.metrics["bytes"][:, -1].mean() for run in runs.values()}
    methods = load_spec("demo").algorithms
    assert (methods["gossip"].alpha, methods["a2cid2"].momentum_time_factor) == (0.5, 1)
    gossip, a2cid2 = error.pop("gossip"), error.pop("a2cid2")
    assert methods["gossip"].step_sizes == "paper"
    assert gossip > 1.5 * a2cid2 > 9 * max(error.values())
    titles = [axes.get_title("left") for axes in overview_figure(runs, "").axes]
    assert len(set(titles) - {""}) == 4
    assert sent["gossip"] == sent["a2cid2"] == sent["dadao"] > 5 * sent["all_reduce"]

    readme = blocks("README.md")
    assert set(demo_commands()) <= set(inline_commands("README.md"))
    _, *cost_tables = (block.text for block in readme if block.language == "text")
    for table in cost_tables:
        assert set(table.splitlines()) <= set(lines)
