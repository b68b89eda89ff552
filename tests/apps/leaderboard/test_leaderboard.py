"""The leaderboard: which algorithms take part, which runs are repeated, and the contents of its table."""

import csv
import json
import shutil
import subprocess
import sys
import tomllib

import jax
import numpy as np
import pytest

import decentral
from decentral.apps.leaderboard.run import leaderboard
from decentral.apps.leaderboard.table import Leaderboard, Score
from decentral.spec.spec import load_spec
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT

SPEC = """
name = "small"
seeds = 2
topology = { kind = "ring", n = 4 }
problem = { kind = "quadratic", d = 2, noise = 0.1 }
stop = { kind = "time", time_s = 12.0 }
record = { count = 2, trace = false }
tune = { seeds = 1, algorithm.lr = [0.001, 0.5, 30.0] }
algorithm = [{ kind = "sgd", protocol = "all_reduce" }]
leaderboard.cluster = { equal = {}, slow = { cluster.speeds = [1.0, 0.2] } }
"""
OWN = """
import decentral

@decentral.register("algorithm")
@decentral.pytree
class Mine(decentral.DPSGD):
    pass
"""


@pytest.mark.slow
def test_a_registered_method_adds_a_row_and_nothing_else_runs_again(tmp_path):
    spec = SPEC.replace('protocol = "all_reduce"', 'protocol = "all_reduce", optimizer.kind = "sgd"')
    (tmp_path / "small.toml").write_text(spec)
    (tmp_path / "my_method.py").write_text(OWN)
    folder = tmp_path / "runs" / "small"

    def command(*more):
        words = [sys.executable, "-m", "decentral", "leaderboard", "--spec", "small.toml", *more]
        subprocess.run(words, cwd=tmp_path, check=True)
        rows = {
            row["algorithm"]: row
            for row in csv.DictReader((folder / "leaderboard.csv").read_text().splitlines())
        }
        return rows, {(path, path.stat().st_mtime_ns) for path in folder.glob("runs/*/tuning.json")}

    (before, ran), (after, ran_now) = command("--launcher", "inline"), command("--import", "my_method")
    assert (set(before), set(after)) == ({"sgd"}, {"sgd", "Mine"})
    assert ran < ran_now
    assert len(ran_now) == 4
    assert (folder / "leaderboard.png").is_file()
    alone = decentral.run(tomllib.loads(spec), cluster={"speeds": [1.0, 0.2]}, out=tmp_path / "alone")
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
        ({"leaderboard": {"cluster": 3}}, [], raises_invalid("leaderboard", "leaderboard.AXIS.SETTING")),
        ({"leaderboard": {"cluster": {"odd": {"cluster": {"sped": 1}}}}}, [], raises_invalid("cluster.sped")),
    ],
)
def test_rejected_before_anything_runs(changes, only, rejected, tmp_path, monkeypatch):
    # Algorithms that other tests have registered would take part.
    monkeypatch.setattr("decentral.config.plugins._registered", {})
    with rejected:
        leaderboard(tomllib.loads(SPEC) | changes, only=only, out=tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_results_beside_a_spec_are_reused_until_their_settings_change(tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.config.plugins._registered", {})
    spec = tmp_path / "small.toml"
    spec.write_text(
        SPEC.replace('protocol = "all_reduce"', 'protocol = "all_reduce", optimizer.kind = "sgd"')
    )

    def computed(name, **options):
        found, _ = leaderboard(spec, out=tmp_path / name, **options)
        return found.table("csv"), len(list((tmp_path / name).glob("runs/*")))

    table, _ = computed("first")
    shutil.copy(tmp_path / "first" / "leaderboard.results.json", tmp_path / "small.results.json")
    assert computed("second") == (table, 0)
    assert computed("third", recompute=True) == (table, 2)
    spec.write_text(spec.read_text().replace("0.2]", "0.3]"))
    assert computed("fourth")[1] == 1
    (tmp_path / "small.results.json").write_text('{"sgd.slow": {}}')
    with raises_invalid("results file", "--recompute"):
        computed("fifth")


@pytest.mark.slow
def test_the_packaged_leaderboard_is_complete_and_is_the_one_in_the_documentation(tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.config.plugins._registered", {})
    monkeypatch.setattr(
        "decentral.apps.leaderboard.run.plan_sweep", None
    )  # A missing entry would take minutes.
    found, _ = leaderboard(out=tmp_path)
    assert found.table() in (ROOT / "docs" / "leaderboard.md").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["all-reduce", "ad-psgd", "choco", "diloco", "async-local-sgd"])
def test_the_packaged_results_are_those_of_the_present_code(name, tmp_path):
    """The tolerance allows for float32 rounding, which differs between processors."""
    tables = tomllib.loads((ROOT / "experiments" / "leaderboard.toml").read_text())
    stored = json.loads((ROOT / "experiments" / "leaderboard.results.json").read_text())
    entry, setting = stored[f"{name}.classification.slow"], tables["leaderboard"]["cluster"]["slow"]
    tables["algorithm"] = [table for table in tables["algorithm"] if table["name"] == name]
    del tables["tune"], tables["smoke"]
    chosen = {f"algorithm.{key}": value for key, value in entry["chosen"].items()}
    tables["topology"] = setting.pop("topology")
    with jax.enable_x64(False):
        run = decentral.run(tables, out=tmp_path / "run", plot=False, **setting, **chosen)
    assert run[name].metrics["loss"][:, -1].mean() == pytest.approx(np.mean(entry["losses"]), rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize("base", [decentral.DiLoCo, decentral.StreamingDiLoCo, decentral.FedBuff])
def test_a_variant_of_a_listed_method_gets_its_search_even_in_a_smoke_run(
    base, tmp_path, monkeypatch, request
):
    class Planned(Exception):
        pass

    def plan_sweep(_, points, **options):
        raise Planned(points)

    monkeypatch.setattr("decentral.config.plugins._registered", {})
    monkeypatch.setattr("decentral.apps.leaderboard.run.plan_sweep", plan_sweep)
    decentral.register("algorithm")(decentral.pytree(type("Variant", (base,), {})))
    request.addfinalizer(lambda: decentral.algorithm.ALGORITHMS.pop("Variant"))
    with pytest.raises(Planned) as caught:
        leaderboard(smoke=True, out=tmp_path)
    (run,) = (run for run in caught.value.args[0] if run["name"] == "Variant.classification.wan")
    grid = load_spec(run).grids()["Variant"]
    assert set(grid) == {"optimizer.learning_rate", "outer_learning_rate", "outer_momentum", "local_steps"}
    assert min(grid["local_steps"]) == getattr(base(), "fragments", 1)
