"""The summary table of a comparison: its columns, number formats and paired statistics."""

from __future__ import annotations

import csv
import io
import json
import re
from pathlib import Path

import numpy as np
import pytest
import tomli_w

import decentral
from decentral.analysis import final_metrics, mean_interval
from decentral.errors import NotHeld
from tests.helpers.errors import raises_invalid, raises_with

SEEDS = np.array([0.0, 10.0, 20.0, 30.0])


def folder(
    path: Path,
    losses: dict[str, np.ndarray],
    *,
    seeds=(0, 1, 2, 3),
    spec=(),
    recorded=(),
    **manifest,
) -> Path:
    """Write a finished run folder with the given final losses, without running anything.

    ``recorded`` maps further metrics to the final value of each algorithm.
    """
    path.mkdir()
    metrics = {
        name: {
            "gradients": np.full((len(values), 2), 9.0),
            "loss": np.stack([values + 1, values], axis=1),
        }
        | {
            metric: np.full((len(values), 2), float(ends[k]))
            for metric, ends in dict(recorded).items()
        }
        for k, (name, values) in enumerate(losses.items())
    }
    np.savez(
        path / "metrics.npz",
        **{f"{name}/{key}": of[key] for name, of in metrics.items() for key in of},
    )
    algorithms = {
        name: {"final": final_metrics(of), "seeds": list(seeds)} for name, of in metrics.items()
    }
    summary = {"name": "x", "seeds": list(seeds), "paired": "trace", "algorithms": algorithms}
    (path / "summary.json").write_text(json.dumps(summary))
    manifest = {
        "status": "finished",
        "steps": dict.fromkeys(losses, "given"),
        "device": {"kind": "cpu"},
        "trace": dict.fromkeys(losses, "shared"),
        "trace_hash": {"shared": [path.name]},
        "wall_s": {name: {"run": 1700.0, "compile": 100.0} for name in losses},
    } | manifest
    (path / "manifest.json").write_text(json.dumps(manifest))
    tables = {"problem": {"kind": "quadratic"}, "topology": {"kind": "ring", "n": 4}} | dict(spec)
    (path / "spec.toml").write_text(tomli_w.dumps(tables))
    return path


def compare(paths, format: str = "text", **how) -> str:
    """Return the summary table of these run folders."""
    return decentral.load(*paths).table(format=format, **how)


def bold(table: str) -> list[str]:
    """Return the names of the rows that have a bold cell."""
    return [
        line.split(" & ")[0] for line in table.splitlines() if r"\mathbf" in line and " & " in line
    ]


def cells(line: str) -> list[str]:
    """Split a line of a text table into its cells."""
    return re.split(r"  +(?![ ±])", line)


JITTER = np.array([0.1, -0.1, 0.05, -0.05])


def test_exact_latex_output(tmp_path):
    """The spread over seeds is 17 times the difference, but every seed shows the difference, so
    the better mean is bold.
    """
    path = folder(tmp_path / "a", {"plain_sgd": SEEDS + 11, "a2cid2": SEEDS + 10 + JITTER})
    assert compare([path], "latex").splitlines()[2:] == [
        r"algorithm & loss & gradients \\",
        r"\midrule",
        r"plain\_sgd & $26.0 \pm 20.5$ & $9$ \\",
        r"A2CiD2 & $\mathbf{25.0 \pm 20.5}$ & $9$ \\",
        r"\bottomrule",
        r"\end{tabular}",
        "% mean ± 95% confidence interval over 4 seeds, on the same events",
        "% bold: significantly better than every other row (paired over seeds, 95% level, not "
        "corrected for multiple comparisons)",
    ]


@pytest.mark.parametrize(
    ("others", "rows"),
    [
        ({"b": SEEDS + 1}, ["a"]),
        ({"b": SEEDS + 10 * JITTER}, []),  # better and worse equally often
        ({"b": SEEDS + 1, "c": SEEDS + 10 * JITTER}, []),  # better than only one of the two others
        ({"b": SEEDS + 1, "c": SEEDS - 1 + JITTER}, ["c"]),
        ({"b": SEEDS}, []),  # identical results
        ({"b": np.array([np.nan, 1, 2, 3])}, []),
        ({}, []),  # no other algorithm to compare with
    ],
)
def test_bold_follows_the_paired_interval(others, rows, tmp_path):
    assert bold(compare([folder(tmp_path / "run", {"a": SEEDS} | others)], "latex")) == rows


@pytest.mark.parametrize(
    ("changes", "differs"),
    [
        ({}, ""),
        ({"seeds": (4, 5, 6, 7)}, "seeds"),
        ({"spec": {"problem": {"kind": "logistic"}}}, "problem"),
        ({"spec": {"topology": {"kind": "ring", "n": 5}}}, "workers"),
        ({"spec": {"topology": {"kind": "star", "n": 4}}}, ""),
    ],
)
def test_runs_are_paired_if_they_share_their_random_streams(changes, differs, tmp_path):
    paths = [
        folder(tmp_path / "x", {"a": SEEDS}),
        folder(tmp_path / "y", {"b": SEEDS + 1}, **changes),
    ]
    assert bold(compare(paths, "latex")) == ([] if differs else ["a"])
    (_, other) = json.loads(compare(paths, "json"))
    assert (other["loss_minus_best"]["mean"] is None) == bool(differs)
    output = (
        f"because they differ in {differs}: a, b"
        if differs
        else "4 seeds, with common random numbers"
    )
    assert output in compare(paths)


def test_a_trace_is_shared_where_its_hash_is_the_same(tmp_path):
    """The entry ``paired`` that each run has stored for its own algorithms is ignored."""
    paths = [
        folder(tmp_path / name, {"a": SEEDS}, trace={"a": "a"}, trace_hash={"a": [reported]})
        for name, reported in (("x", "1"), ("y", "1"), ("z", "2"))
    ]
    for chosen, output in ((paths[:1], "-"), (paths[:2], "trace"), (paths[1:], "random_streams")):
        assert {row["paired"] for row in json.loads(compare(chosen, "json"))} == {output}


@pytest.mark.parametrize(
    ("target", "judged"),
    [
        (("loss", 0.5), True),
        # The column heading shows six digits, so it is the same for both.
        (("loss", 0.5 + 1e-9), False),
        (("suboptimality", 0.5), False),  # The machine-readable heading is the same for both.
    ],
)
def test_times_to_different_targets_are_not_judged_against_each_other(target, judged, tmp_path):
    """``a`` reaches the target 5 s earlier on every seed, within 0.1 s."""
    path = folder(tmp_path / "run", {"a": 0 * SEEDS, "b": 0 * SEEDS})
    summary, arrays = (
        json.loads((path / "summary.json").read_text()),
        dict(np.load(path / "metrics.npz")),
    )
    axes = ("time_s", "bytes")
    for name, (metric, level), times in (
        ("a", ("loss", 0.5), 1 + SEEDS),
        ("b", target, 6 + SEEDS + JITTER),
    ):
        mean, half_width = map(float, mean_interval(times))
        reached = {"mean": mean, "half_width": half_width, "seeds": 4, "reached": 4}
        output = {"metric": metric, "target": level} | dict.fromkeys(axes, reached)
        summary["algorithms"][name]["to_target"] = output
        progress = np.tile([0.0, 0.1, 1.0], (4, 1))
        arrays[f"{name}/gradients"] = 9 * progress
        arrays[f"{name}/{metric}"] = arrays[f"{name}/loss"] = 1 - progress
        arrays |= {f"{name}/{axis}": progress * times[:, None] / (1 - level) for axis in axes}
    (path / "summary.json").write_text(json.dumps(summary))
    np.savez(path / "metrics.npz", **arrays)
    assert bold(compare([path], "latex")) == ["a"] * judged
    rows = {row["algorithm"]: row for row in json.loads(compare([path], "json"))}
    for axis in axes:
        assert ("best" in rows["a"][f"{axis}_to_target"]) == judged
        assert "best" not in rows["b"][f"{axis}_to_target"]
        difference = (rows["b"].get(f"{axis}_to_target_minus_best") or {}).get("mean")
        assert difference == (pytest.approx(5.0) if judged else None)


def test_csv_and_json_have_the_paired_differences(tmp_path):
    path = folder(tmp_path / "run", {"a": SEEDS + 1, "b": SEEDS + JITTER})
    worse, best = json.loads(compare([path], "json"))
    assert worse["loss_minus_best"]["mean"] == pytest.approx(1.0)
    assert worse["loss_minus_best"]["half_width"] == pytest.approx(
        float(mean_interval(1 - JITTER)[1])
    )
    assert best["loss_minus_best"] is None
    assert best["loss"]["best"] is True
    assert "best" not in worse["loss"]
    assert (worse["seeds"], worse["steps"]) == (4, "given")
    assert (worse["compute_hours"], worse["tuning_hours"]) == (0.5, 0.0)
    first, second = csv.DictReader(io.StringIO(compare([path], "csv")))
    assert float(first["loss_minus_best"]) == worse["loss_minus_best"]["mean"]
    assert second["loss_minus_best"] == ""
    assert float(second["loss_half_width"]) == best["loss"]["half_width"]


def test_theory_and_tuned_share_no_table_without_saying_so(tmp_path):
    losses = {"a": SEEDS, "b": SEEDS + 1}
    alike = folder(tmp_path / "alike", losses, steps={"a": "tuned", "b": "tuned"})
    mixed = folder(tmp_path / "mixed", losses, steps={"a": "theory", "b": "tuned"})
    assert "step sizes" not in compare([alike])
    assert [line.split()[-1] for line in compare([mixed]).splitlines()[2:4]] == ["theory", "tuned"]
    assert "step sizes" in compare([mixed], "latex").splitlines()[2]
    both = compare([alike, mixed]).splitlines()[2:6]
    assert [line.split()[-1] for line in both] == ["tuned", "tuned", "theory", "tuned"]


def test_hours(tmp_path):
    path = folder(tmp_path / "run", {"a": SEEDS, "b": SEEDS + 1}, tuning_wall_s={"a": 900.0})
    reported = "compute: 1.25 hours on cpu, including 0.25 for tuning\n"
    assert compare([path], hours=True) == compare([path]) + reported
    assert compare([path], "latex", hours=True).endswith("% " + reported)
    assert compare([path], "csv", hours=True) == compare([path], "csv")


def test_the_default_is_at_most_six_columns_starting_with_those_in_which_the_rows_differ(tmp_path):
    same = {
        "time_s": (4, 4),
        "bytes": (48, 48),
        "samples": (72, 72),
        "updates": (9, 9),
        "exchanges": (0, 0),
    }
    losses, few = (
        {"a": SEEDS, "b": SEEDS + 1},
        same | {"updates": (9, 3), "consensus_distance": (0, 0)},
    )
    table = compare([folder(tmp_path / "few", losses, recorded=few)]).splitlines()
    assert table[0].split("  ")[0] == "algorithm"
    assert cells(table[0])[1:] == ["loss", "updates", "simulated time (s)", "sent (B)", "gradients"]
    faster = folder(
        tmp_path / "faster", losses, recorded=same | {"time_s": (4, 5), "bytes": (48, 0)}
    )
    assert cells(compare([faster]).splitlines()[0])[1:4] == [
        "loss",
        "simulated time (s)",
        "sent (B)",
    ]


def result_of(name: str, scale: float, main: str, **info) -> decentral.Result:
    """Return a result with the metrics of a classifier, without running anything."""
    values = np.array([[4.0, 1.0], [4.0, 1.1], [4.0, 1.3]])
    metrics = {"time_s": np.tile([0.0, 40.0], (3, 1)), "gradients": 900 * scale * values}
    for key in (main, f"{main}_workers", "consensus_distance"):
        metrics[key] = 0.0123 * scale * values
    for suffix in ("", "_workers", "_worst"):
        metrics[f"validation_accuracy{suffix}"] = 0.9 / values
    return decentral.Result(name, (0, 1, 2), metrics, info | {"sampled_workers": 16}, {})


@pytest.mark.parametrize("main", ["suboptimality", "validation_loss"])
@pytest.mark.parametrize("scale", [0.1, 1e-6])
@pytest.mark.parametrize("kind", ["one row", "run", "tuned", "sweep"])
def test_a_default_table_is_one_block_of_80_columns(kind, scale, main, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    tuned = {}
    if kind == "tuned":
        tuned = {"optimizer.learning_rate": 0.0177, "local_steps": 123, "outer_learning_rate": 1.4}
    results = [result_of("all_reduce", scale, main), result_of("local_sgd", 1, main, tuned=tuned)]
    runs = decentral.Comparison(results[:1] if kind == "one row" else results)
    if kind == "sweep":
        for setting in ("topology.n", "algorithm.optimizer.learning_rate"):
            runs = decentral.concat({8: runs, 16: runs}, name=setting)
    table = runs.table()
    assert table.count("\n---") == 1
    assert max(map(len, table.splitlines())) <= 80
    assert "workers'" in table
    assert all(f" {value}" in table for value in tuned.values())


@pytest.mark.parametrize(
    ("info", "is_shown"),
    [
        ({"stop": {"time_s": 40.0}}, False),
        ({"stop": {"gradients": 900}}, True),
        ({"stop": {"time_s": 90.0}, "stopped": True}, True),
    ],
)
def test_a_column_that_only_repeats_the_stop_is_omitted(info, is_shown):
    table = decentral.Comparison([result_of("gossip", 1, "loss", **info)]).table()
    assert ("simulated time" in table) == is_shown


def test_printed_tables_have_readable_units_and_files_have_raw_values(tmp_path):
    recorded = {"bytes": (23_889_300, 1_500_000), "time_s": (72_000, 5_400), "tokens": (2.5e9, 3e9)}
    runs = decentral.load(folder(tmp_path / "run", {"a": SEEDS, "b": SEEDS + 1}, recorded=recorded))
    header, _, first, second, *_ = map(cells, runs.table(list(recorded)).splitlines())
    assert header == ["algorithm", "sent (MB)", "simulated time (h)", "tokens (billions)"]
    assert first == ["a", "23.89", "20.0", "2.5"]
    assert second == ["b", "1.50", "1.5", "3.0"]
    for format in ("latex", "html"):
        assert all(text in runs.table(list(recorded), format=format) for text in (*header, "23.89"))
    assert cells(runs.table("bytes", {"bytes": "Traffic"}).splitlines()[0]) == [
        "algorithm",
        "Traffic (MB)",
    ]
    assert json.loads(runs.table(format="json"))[0]["bytes"]["mean"] == 23_889_300
    assert float(next(csv.DictReader(io.StringIO(runs.table(format="csv"))))["bytes"]) == 23_889_300


def test_columns_in_the_order_asked_for_under_the_names_given(tmp_path):
    recorded = {"time_s": (4, 5), "my_score": (1, 2)}
    runs = decentral.load(folder(tmp_path / "run", {"a": SEEDS, "b": SEEDS + 1}, recorded=recorded))
    names = {"a": "Gossip & SGD", "loss": "Loss", "algorithm": "Method"}
    lines = runs.table(["my_score", "seconds", "loss"], names, "latex").splitlines()
    assert lines[2] == r"Method & my score & simulated time (s) & Loss \\"
    assert lines[4] == r"Gossip \& SGD & $1$ & $4$ & $\mathbf{15.0 \pm 20.5}$ \\"
    (row, _) = json.loads(runs.table("time_s", format="json"))
    assert row == {"algorithm": "a", "time_s": {"mean": 4.0, "half_width": 0.0}}
    with raises_invalid("columns", "'loss'", "time_s"):
        runs.table("los,seconds,x")
    with raises_invalid("names", got="gossip"):
        runs.table(names={"gossip": "Gossip"})
    with raises_invalid("names", got="gossip"):
        runs.plot("loss", names={"gossip": "Gossip"})


def test_a_missing_entry_is_reported_with_its_folder(tmp_path):
    runs = [folder(tmp_path / str(number), {"a": SEEDS, "b": SEEDS + 1}) for number in range(2)]
    summary = json.loads((runs[1] / "summary.json").read_text())
    del summary["algorithms"]["b"]["seeds"]
    (runs[1] / "summary.json").write_text(json.dumps(summary))
    with raises_invalid("summary", 1, "summary.json", "'seeds'"):
        decentral.load(*runs)


def test_objects_that_a_folder_does_not_store_raise_on_access(tmp_path):
    """Duplicate names are prefixed with the name of their folder."""
    paths = [folder(tmp_path / "x", {"a": SEEDS, "b": SEEDS}), folder(tmp_path / "y", {"a": SEEDS})]
    runs = decentral.load(*paths)
    assert list(runs.results) == ["x: a", "b", "y: a"]
    assert list(runs.only("b", "x: a").results) == ["b", "x: a"]
    with raises_invalid("names", got="a"):
        runs.only("a")
    result = runs["x: a"]
    assert result.trace is None
    assert result.idle_share is None
    for name in ("final", "problems", "algorithm"):
        with raises_with(NotHeld, tmp_path / "x"):
            getattr(result, name)


def test_a_comparison_is_a_container_of_named_results(tmp_path):
    runs = decentral.load(folder(tmp_path / "run", {"a": SEEDS, "b": SEEDS + 1}))
    a, b = runs
    assert ["a" in runs, b in runs, "c" in runs] == [True, True, False]
    assert runs[0] is runs["a"] is a
    assert runs[-1] is b
    assert dict(runs) == dict(runs.items()) == {"a": a, "b": b}


@pytest.mark.slow
def test_separate_runs_keep_their_own_targets():
    problem = decentral.problem.quadratic(n=4, d=3)
    runs = {
        name: decentral.simulate(
            problem, "ring", decentral.Gossip(0.1), stop=10.0, record={"target": target}
        )
        for name, target in {"none": None, "easy": 0.75, "hard": 0.5}.items()
    }
    comparison = decentral.Comparison(runs)
    rows = csv.DictReader(io.StringIO(comparison.table(["target"], format="csv")))
    assert [row["target"] for row in rows] == ["", "0.75", "0.5"]
    assert comparison.table().count("time to suboptimality") == 2
