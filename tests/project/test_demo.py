"""``make demo`` gives the results that the README shows."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.cli.main import main
from decentral.experiment.spec import load_spec
from decentral.plotting.overview import overview_figure
from tests.helpers.pages import blocks, demo_commands, inline_commands
from tests.helpers.paths import ROOT


def final_errors(runs):
    return {run.name: run.metrics["suboptimality"][:, -1].mean() for run in runs}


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
    error = final_errors(runs)
    sent = {run.name: run.metrics["bytes"][:, -1].mean() for run in runs.values()}
    methods = load_spec("demo").algorithms
    assert methods["a2cid2"].momentum_time_factor == 1
    assert methods["gossip"].step_sizes == methods["a2cid2"].step_sizes == "cluster"
    tied = [error[name] for name in ("a2cid2", "diloco", "all_reduce")]
    assert max(tied) < 1.5 * min(tied)
    assert 1.5 * max(tied) < error["gossip"] < error["dadao"]
    figure = overview_figure(runs, "")
    assert "All-reduce computes 23% of the time" in [axes.get_title("left") for axes in figure.axes]
    assert "\n" not in figure.get_supxlabel()
    assert sent["gossip"] == sent["a2cid2"] == sent["dadao"] > 5 * sent["all_reduce"]

    readme = blocks("README.md")
    assert set(demo_commands()) <= set(inline_commands("README.md"))
    _, *cost_tables = (block.text for block in readme if block.language == "text")
    for table in cost_tables:
        assert set(table.splitlines()) <= set(lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "leaders"),
    [
        ("cluster.latency_factor=3", {"a2cid2", "gossip"}),
        ("cluster.latency_factor=0.333", {"a2cid2", "all_reduce", "diloco"}),
        ("cluster.compute.mean_s=0.025", {"a2cid2", "all_reduce"}),
        ("problem.partition=label", {"all_reduce", "diloco"}),
    ],
    ids=["slower links", "faster links", "faster workers", "sorted digits"],
)
def test_all_methods_of_the_demo_learn_after_a_change(tmp_path, capsys, change, leaders):
    assert main(["run", "demo", "--set", change, "--out", str(tmp_path / "run")]) == 0
    assert "warning" not in capsys.readouterr().err

    runs = decentral.load(tmp_path / "run")
    assert len(runs) == 5
    for run in runs:
        errors = run.metrics["suboptimality"]
        assert np.all(errors[:, -1] < errors[:, 0] / 5), run.name
    error = final_errors(runs)
    assert set(sorted(error, key=error.get)[: len(leaders)]) == leaders
