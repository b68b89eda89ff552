"""The leaderboard: which algorithms take part, which runs are repeated, and the contents of its table."""

import csv
import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import jax
import numpy as np
import pytest

import decentral
from paper_figures.leaderboard import _registered
from paper_figures.leaderboard._files import read_scores
from paper_figures.leaderboard._run import leaderboard, run_specs
from paper_figures.leaderboard._specs import SETTINGS, board_spec, changed
from paper_figures.leaderboard._table import Leaderboard, Score
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT

SPEC = """
name = "small"
seeds = 2
topology = { kind = "ring", n = 4 }
problem = { kind = "quadratic", d = 2, noise = 0.1 }
stop = { kind = "time", time_s = 12.0 }
record = { count = 2, trace = false }
tune = { seeds = 1, trials = 3, algorithm.lr = [0.001, 0.5, 30.0] }
algorithm = [{ kind = "sgd", protocol = "all_reduce", optimizer.kind = "sgd" }]
"""
AXES = "cluster = { equal = {}, slow = { cluster.speeds = [1.0, 0.2] } }"
OWN = """
import decentral

@decentral.register("algorithm")
@decentral.pytree
class Mine(decentral.DPSGD):
    pass
"""


PACKAGED = ROOT / "experiments" / "leaderboard.toml"
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")


@pytest.fixture(autouse=True)
def algorithms(monkeypatch):
    """The algorithms that the leaderboard finds, without those that other tests have registered."""
    algorithms = {}
    monkeypatch.setattr(_registered, "ALGORITHMS", algorithms)
    return algorithms


def small():
    return board_spec(tomllib.loads(SPEC)), tomllib.loads(AXES)


def packaged():
    return board_spec(tomllib.loads(PACKAGED.read_text())), tomllib.loads(SETTINGS.read_text())


@pytest.mark.slow
def test_a_registered_method_adds_a_row_and_nothing_else_runs_again(tmp_path):
    (tmp_path / "small.toml").write_text(SPEC)
    (tmp_path / "settings.toml").write_text(AXES)
    (tmp_path / "my_method.py").write_text(OWN)

    def command(out, *more):
        words = [sys.executable, "-m", "paper_figures.leaderboard", "--out", out, *more]
        words += ["--spec", "small.toml", "--settings", "settings.toml"]
        subprocess.run(words, cwd=tmp_path, check=True, env=os.environ | {"PYTHONPATH": str(ROOT)})
        table = (tmp_path / out / "leaderboard.csv").read_text()
        return {row["algorithm"]: row for row in csv.DictReader(table.splitlines())}

    before = command("first", "--launcher", "inline")
    (tmp_path / "first" / "leaderboard.results.json").rename(tmp_path / "small.results.json")
    command("second")  # It has nothing to compute, and must leave the folder usable for a later sweep.
    after = command("second", "--import", "my_method", "--launcher", "spawn:1")
    assert (set(before), set(after)) == ({"sgd"}, {"sgd", "Mine"})
    computed = decentral.Sweep.load(tmp_path / "second" / "sweep")
    assert {run.tables["name"]: run.status for run in computed} == {
        "Mine.equal": "finished",
        "Mine.slow": "finished",
    }
    assert (tmp_path / "second" / "leaderboard.png").is_file()
    alone = decentral.run(tomllib.loads(SPEC), cluster={"speeds": [1.0, 0.2]}, out=tmp_path / "alone")
    assert float(after["sgd"]["slow"]) == pytest.approx(alone["sgd"].metrics["loss"][:, -1].mean())


def test_the_table_marks_the_best_the_edge_and_the_failed():
    """``always`` is 1 % worse on every seed, which a paired test detects.

    ``lucky`` is worse on average but better on one seed.
    """
    best = np.array([1.0, 2.0, 3.0])
    scores = {
        "failed": None,
        "lucky": Score(best * [0.8, 1.2, 1.1], {"lr": 1.0, "local_steps": 1}, ("lr", "local_steps")),
        "always": Score(1.01 * best, {"momentum": 0.0, "local_steps": 1}, ("momentum", "local_steps")),
    }
    found = Leaderboard({name: {("wan",): one} for name, one in (scores | {"best": Score(best)}).items()})
    assert [line.split() for line in found.table().splitlines()[1:5]] == [
        ["best", "1.0", "2.00*"],
        ["always", "2.0", "2.02o"],
        ["lucky", "3.0", "2.17*!"],
        ["failed", "4.0", "failed"],
    ]
    assert [label.get_text() for label in found.figure().axes[0].get_yticklabels()] == list(found.ranks)


@pytest.mark.parametrize(
    ("changes", "only", "rejected"),
    [
        ({}, ["slw"], raises_invalid("--only", "'slow'")),
        ({"cluster": 3}, [], raises_invalid("--settings", "AXIS.CHOICE")),
        ({"cluster.slow.algorithm.sdg.protocol": "server"}, [], raises_invalid("--settings", got="sdg")),
        ({"cluster.slow.cluster.sped": 1}, [], raises_invalid("cluster.sped")),
    ],
)
def test_rejected_before_anything_runs(changes, only, rejected, tmp_path):
    board, axes = small()
    with rejected:
        leaderboard(board, changed(axes, changes), tmp_path / "out", only=only)
    assert not (tmp_path / "out").exists()


def test_a_foreign_file_is_not_replaced(tmp_path):
    (tmp_path / "leaderboard.csv").write_text("mine")
    with raises_invalid("--out", "leaderboard.csv"):
        leaderboard(*small(), tmp_path)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"]


@pytest.mark.slow
def test_stored_results_are_reused_until_their_settings_change(tmp_path):
    board, axes = small()

    def computed(name, axes, stored):
        found, _ = leaderboard(board, axes, tmp_path / name, stored=stored)
        return found.table("csv"), len(list((tmp_path / name).glob("sweep/runs/*")))

    table, _ = computed("first", axes, {})
    results_file = tmp_path / "first" / "leaderboard.results.json"
    stored = read_scores(results_file)
    assert computed("second", axes, stored) == (table, 0)
    slower = changed(axes, {"cluster.slow.cluster.speeds": [1.0, 0.1]})
    assert computed("second", slower, stored)[1] == 1
    results_file.write_text('{"sgd.slow": {}}')
    with raises_invalid("results file", "--recompute"):
        read_scores(results_file)


@pytest.mark.slow
def test_a_diverged_run_counts_as_failed(tmp_path):
    board, axes = small()
    wild = {"kind": "gossip", "optimizer": {"kind": "sgd", "learning_rate": 1e6}}
    board = changed(board, {"algorithm": {"wild": wild}, "tune.algorithm": {}})
    found, _ = leaderboard(board, axes, tmp_path, only=["equal"])
    assert found.scores == {"wild": {("equal",): None}}


@pytest.mark.slow
def test_the_stored_leaderboard_is_complete_and_is_the_one_in_the_documentation(tmp_path, monkeypatch):
    monkeypatch.setattr(decentral, "sweep", None)  # A missing entry would take minutes.
    found, _ = leaderboard(*packaged(), tmp_path, stored=read_scores(PACKAGED.with_suffix(".results.json")))
    assert found.table() in (ROOT / "docs" / "leaderboard.md").read_text()


@pytest.mark.slow
@pytest.mark.skipif(not FASHION_MNIST.is_dir(), reason="needs Debian's package dataset-fashion-mnist")
@pytest.mark.parametrize("name", ["all-reduce", "ad-psgd", "relay-sgd", "diloco", "async-local-sgd"])
def test_the_packaged_results_are_those_of_the_present_code(name, tmp_path):
    """The tolerance allows for float32 rounding, which differs between processors."""
    run_name = f"{name}.slow"
    entry = json.loads(PACKAGED.with_suffix(".results.json").read_text())[run_name]
    spec = run_specs(*packaged(), [name], [("slow",)])[run_name]
    del spec["tune"]
    chosen = {f"algorithm.{key}": value for key, value in entry["chosen"].items()}
    with jax.enable_x64(False):
        run = decentral.run(spec, out=tmp_path / "run", plot=False, **chosen)
    assert run[name].metrics["validation_loss"][:, -1].mean() == pytest.approx(
        np.mean(entry["losses"]), rel=0.03
    )


@pytest.mark.parametrize("base", [decentral.DiLoCo, decentral.StreamingDiLoCo, decentral.FedBuff])
def test_a_variant_of_a_listed_method_gets_its_search(base, algorithms):
    algorithms["Variant"] = decentral.pytree(type("Variant", (base,), {"__module__": __name__}))
    board, axes = packaged()
    (spec,) = run_specs(_registered.with_registered(board), axes, ["Variant"], [("wan",)]).values()
    grid = spec["tune"]["algorithm"]
    assert set(grid) == {"optimizer.learning_rate", "outer_learning_rate", "outer_momentum", "local_steps"}
    assert min(grid["local_steps"]) == getattr(base(), "fragments", 1)


def test_a_registered_method_gets_the_decaying_rate_or_a_warning(algorithms):
    for kind, base in {"Adam": decentral.DPSGD, "Own": decentral.EXTRA, "Fixed": decentral.DADAO}.items():
        algorithms[kind] = decentral.pytree(type(kind, (base,), {"__module__": __name__}))
    board, _ = packaged()
    with pytest.warns(UserWarning, match="no optimizer") as issued:
        tables = _registered.with_registered(board)["algorithm"]
    decay = {"kind": "linear", "unit": "budget"}
    assert tables["Adam"]["optimizer"]["schedule"] == tables["Own"]["schedule"] == decay
    messages = [str(warning.message) for warning in issued]
    assert [message.split()[0] for message in messages if "does not decay" in message] == ["Fixed"]
