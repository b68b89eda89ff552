"""Sweeps: planning, batching and resuming, and that the results do not depend on the launcher or
on interruptions.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import math
import shutil
from concurrent.futures import Future
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path

import numpy as np
import pytest
import tomli_w

import decentral
from decentral import Sweep
from decentral._internal.config.grid import parse_axes, points_of
from decentral.cli import main as cli
from decentral.errors import InvalidInput, InvalidInputs, RunWarning
from decentral.experiment import sweep_plan
from decentral.experiment.launchers import TaskResult
from decentral.experiment.spec import load_spec
from decentral.experiment.study import together as merging
from decentral.experiment.study.identity.hashing import source_hash
from decentral.simulation.simulation import Simulation
from decentral.storage.folder import exclusive, write_json
from tests.helpers.errors import mentions, raises_invalid, raises_with, warns_with

RATE = "algorithm.optimizer.learning_rate"
BASE = {
    "name": "tiny",
    "seed": 3,
    "seeds": 2,
    "topology": {"kind": "ring", "n": 4},
    "problem": {
        "kind": "quadratic",
        "d": 3,
        "noise": 0.1,
        "heterogeneity": 1.0,
        "dtype": "float32",
    },
    "stop": {"kind": "time", "time_s": 16.0},
    "record": {"count": 4},
    "algorithm": [{"kind": "gossip", "optimizer": {"kind": "sgd", "learning_rate": 0.1}}],
}


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Workers:
    """An executor that only writes a manifest for each run.

    A process dies if a run has one of the ``deadly`` learning rates.
    """

    def __init__(self, deaths: int = 0) -> None:
        self.deaths, self.deadly, self.ran = deaths, [13.0], list[str]()

    def submit(self, function, /, *arguments) -> Future:
        folder, group = Path(arguments[-2]), arguments[-1]
        missing = [run.id for run in decentral.Sweep.load(folder).having("missing")]
        runs = [run for run in groups_of(folder)[group] if run["id"] in missing]
        future: Future = Future()
        self.deaths -= 1
        if self.deaths >= 0 or any(run["set"].get(RATE) in self.deadly for run in runs):
            future.set_exception(BrokenProcessPool("killed"))
            return future
        for run in runs:
            (folder / "runs" / run["id"]).mkdir(exist_ok=True)
            write_json(folder / "runs" / run["id"] / "manifest.json", {"status": "finished"})
            self.ran.append(run["id"])
        future.set_result(TaskResult())
        return future


def groups_of(source: Path | sweep_plan.SweepPlan) -> dict[int, list[dict]]:
    """Return the runs of each group, as listed in ``sweep.json``."""
    record = (
        json.loads((source / "sweep.json").read_text())
        if isinstance(source, Path)
        else source.record
    )
    groups: dict[int, list[dict]] = {}
    for run in record["runs"]:
        groups.setdefault(run["group"], []).append(run)
    return groups


# -- planning --------------------------------------------------------------------------------------


def test_points_of_a_grid_and_of_a_list():
    axes = parse_axes(
        ["a=1, 'x,y' ,[2,3],{b=[4,5]}", "topology.kind=ring,star", "seed=1", "times=[1,2],[3,4]"]
    )
    assert axes == {
        "a": [1, "x,y", [2, 3], {"b": [4, 5]}],
        "topology.kind": ["ring", "star"],
        "seed": 1,
        "times": [[1, 2], [3, 4]],
    }
    listed = [{"topology.n": 16, "topology.kind": "ring"}, {"topology.n": 64}]
    assert points_of({"seed": np.arange(2)}, listed=listed)[1:3] == [
        listed[0] | {"seed": 1},
        listed[1] | {"seed": 0},
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--set", "topology.n=16,,8"], "--set topology.n"),
        (["--set", "topology.n=8", "topology.n=16"], "'topology.n=16'"),
        (["--set", "topology.n"], "KEY=VALUE"),
        (["--set", "topology.m=1,2"], "topology.m"),
        (["--set", "topology.n=0,2,1"], "topology.n = 0"),
        (["--launcher", "fork", "--set", "topology.n=8"], "spawn:4"),
    ],
)
def test_what_is_wrong_is_reported_before_anything_is_written(arguments, words, capsys):
    assert cli.main(["sweep", "quickstart", "--smoke", "--out", "there", *arguments]) == 2
    assert words in capsys.readouterr().err
    assert not Path("there").exists()


@pytest.mark.slow
def test_all_problems_at_once_with_the_messages_of_a_single_run():
    with pytest.raises(InvalidInputs) as caught:
        sweep_plan.plan_sweep(
            BASE, {"topology.n": [4, 0], "protocol.kind": ["poisson", "all_reduce"]}
        )
    # One is in the tables, and one appears when the graph and the problem are built.
    assert len(caught.value.problems) == 2
    tables = BASE | {"record": {"count": 4, "target_metric": "sub_optimality"}}
    with raises_invalid("record.target_metric", "'suboptimality'") as alone:
        decentral.run(tables)
    with pytest.raises(InvalidInput) as together:
        decentral.sweep(tables, {RATE: [0.1, 0.2]})
    assert str(together.value).partition(": ")[2] == str(alone.value).partition(": ")[2]
    assert not Path("runs").exists()


# -- execution -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_run_is_named_by_its_spec_and_points_that_are_one_run_are_folded():
    same = [
        {"topology.n": 4},
        {"problem.noise": 0.1},
        {"protocol.kind": "poisson"},
        {"algorithm.name": "gossip"},
    ]
    same += [
        {"algorithm.optimizer.nesterov": False},
        {"algorithm.alpha": 0.5},
        {"record.evaluate": True},
    ]
    plan = sweep_plan.plan_sweep(
        BASE, points=[{"topology.n": 8}, *same, {RATE: 1}, {RATE: 1.0}, {"stop.time_s": 16}]
    )
    assert len(plan.specs) == 3
    assert (
        next(iter(plan.specs))
        == source_hash(load_spec(BASE | {"topology": {"kind": "ring", "n": 8}}))[:12]
    )
    assert plan.folder == Path("runs/tiny-sweep")
    assert not plan.folder.exists()


@pytest.mark.slow
def test_runs_of_one_shape_are_computed_together(monkeypatch):
    axes = {"topology.n": [4, 8], RATE: [0.1, 0.2], "topology.kind": ["ring", "star"]}
    assert [len(runs) for runs in groups_of(sweep_plan.plan_sweep(BASE, axes)).values()] == [4, 4]
    for unlike in (
        {"stop.time_s": [16.0, 32.0]},
        {"record.count": [4, 5]},
        {"problem.d": [3, 4]},
        {"record.events": [[1], [2]]},
        {"algorithm.optimizer.kind": ["sgd", "adam"]},
        {"protocol.kind": ["poisson", "rendezvous"]},
    ):
        assert len(groups_of(sweep_plan.plan_sweep(BASE, unlike))) == 2, unlike
    events = 2 * 4 * 16 * 1.5  # seeds, workers, seconds, events per gradient
    for limit, value, sizes in (
        ("GROUP_RUNS", 3, [3, 1]),
        ("GROUP_EVENTS", 2.5 * events, [2, 2]),
        ("GROUP_BYTES", 1, [1] * 4),
    ):
        monkeypatch.setattr(sweep_plan, limit, value)
        plan = sweep_plan.plan_sweep(BASE, {RATE: [0.1, 0.2, 0.3, 0.4]})
        assert [len(runs) for runs in groups_of(plan).values()] == sizes, limit


@pytest.mark.slow
def test_a_repeated_sweep_runs_what_is_missing_and_a_larger_one_adds_runs():
    workers = Workers()
    found = decentral.sweep(BASE, {RATE: [0.1, 13.0]}, launcher=workers)
    assert [run.status for run in found.runs] == ["finished", "failed"]
    decentral.sweep(BASE, {RATE: [0.1, 13.0]}, launcher=workers)
    assert workers.ran == [found.runs[0].id]
    workers.deadly = []
    retried = decentral.sweep(BASE, {RATE: [0.1, 13.0]}, launcher=workers, retry=True)
    assert (
        workers.ran
        == [run.id for run in retried.having("finished")]
        == [run.id for run in found.runs]
    )
    groups = groups_of(found.folder)
    more = decentral.sweep(BASE, {RATE: [0.1, 0.2], "topology.n": [4, 8]}, launcher=workers)
    assert len(more.runs) == 5  # The run with topology.n = 4 and the first rate already existed.
    assert [run.id for run in more.runs[:2]] == [run.id for run in found.runs]
    assert groups.items() <= groups_of(found.folder).items()
    assert more.runs[0].varied == {RATE: 0.1, "topology.n": 4}  # These values come from the spec.
    shutil.rmtree(more.runs[3].folder)
    workers.ran.clear()
    decentral.sweep(BASE, {RATE: [0.1, 0.2], "topology.n": [4, 8]}, launcher=workers)
    assert workers.ran == [more.runs[3].id]


@pytest.mark.slow
def test_runs_of_a_file_that_has_changed_are_replaced():
    spec = BASE | {
        "algorithm": [{"kind": "dpsgd", "optimizer": {"learning_rate": 0.1}}],
        "topology": {"kind": "complete", "n": 4},
        "protocol": {"kind": "rounds", "mixing": "w.npy"},
    }
    workers, found = Workers(), []
    for own in (0.0, 0.5):
        np.save("w.npy", own * np.eye(4) + (1 - own) / 4)
        found.append(decentral.sweep(spec, {"seed": [1, 2]}, launcher=workers))
    assert [run.set for run in found[1].runs] == [{"seed": 1}, {"seed": 2}]
    assert not {run.id for run in found[0].runs} & {run.id for run in found[1].runs}


@pytest.mark.slow
def test_a_folder_is_of_one_sweep():
    decentral.sweep(BASE, {RATE: [0.1, 0.2]}, out="there", launcher=Workers())
    before = Path("there/sweep.json").read_bytes()
    with raises_invalid("--out", "problem"):
        decentral.sweep(
            BASE | {"problem": {"kind": "quadratic", "d": 4}}, {RATE: [0.1]}, out="there"
        )
    # A file in place of a folder emulates a read-only file system, because root
    # ignores permissions.
    Path("there/checkpoint").touch()
    assert len(decentral.sweep(BASE, {RATE: [0.2, 0.1]}, out="there").having("finished")) == 2
    with raises_invalid("DIR", "Errno", got="there"):
        decentral.sweep(BASE, {RATE: [0.3]}, out="there")
    Path("there/checkpoint").unlink()
    with exclusive(Path("there")), raises_invalid("DIR", got="there"):
        decentral.sweep(BASE, {RATE: [0.3]}, out="there")
    assert Path("there/sweep.json").read_bytes() == before
    Path("else").mkdir()
    Path("else/mine").touch()
    with raises_invalid("--out", got="else"):
        decentral.sweep(BASE, {RATE: [0.1]}, out="else")


@pytest.mark.slow
def test_a_run_that_kills_its_process_fails_alone_and_is_reported_at_once(capsys):
    found = decentral.sweep(BASE, {RATE: [0.1, 0.2, 13.0, 0.4]}, launcher=Workers(deaths=2))
    assert [run.status for run in found.runs] == ["finished", "finished", "failed", "finished"]
    assert mentions(found.runs[2].failure["message"], "process", 3)
    assert mentions(
        capsys.readouterr().err,
        f"{found.runs[2].id} ({RATE} = 13.0)",
        found.runs[2].failure["message"],
    )


WARNS = BASE | {  # too few exchanges for DADAO
    "seeds": 1,
    "stop": {"kind": "time", "time_s": 8.0},
    "problem": BASE["problem"] | {"noise": 0.0},
    "algorithm": [
        {"kind": "dadao", "protocol": {"kind": "poisson", "exchanges_per_time_unit": 0.5}}
    ],
}


@pytest.mark.slow
def test_what_runs_warn_of_is_reported_once_with_a_name_and_kept():
    with pytest.warns(UserWarning, match="chi_1 chi_2") as caught:
        found = decentral.sweep(WARNS, {"seed": [3, 4]})
    for run in found.runs:
        warned = json.loads((run.folder / "manifest.json").read_text())["warnings"]
        assert any("chi_1 chi_2" in words for words in warned)
    reported = [str(one.message) for one in caught if "chi_1 chi_2" in str(one.message)]
    assert len(reported) == 1
    assert mentions(reported[0], found.runs[0].id, "seed = 3")


@pytest.mark.slow
def test_a_run_that_cannot_begin_spares_its_group():
    """In one of two runs that would share one trace, a worker waits forever for a crashed one."""
    tables = BASE | {
        "topology": {"kind": "path", "n": 2},
        "protocol": {"kind": "rendezvous", "count": "fixed"},
        "cluster": {"faults": {"down": [[1, 1.5, math.inf]]}},
        "stop": {"kind": "time", "time_s": 50.0},
    }
    with warns_with(RunWarning, "down"):
        found = decentral.sweep(tables, {"protocol.wait": [False, True]})
    assert [run.status for run in found.runs] == ["finished", "failed"]
    assert len(groups_of(found.folder)) == 1
    assert mentions(found.runs[1].failure["message"], "rendezvous", "2 s")
    with pytest.warns(UserWarning, match="1 of its 2 runs have failed"):
        assert len(decentral.load(found.folder)) == 1
    with raises_invalid("DIR", "'failed'"):
        decentral.load(found.runs[1].folder)


def test_not_a_sweep(tmp_path):
    with raises_invalid("DIR", "sweep.json", got=str(tmp_path)):
        Sweep.load(tmp_path)
    for record in (
        {"runs": [{}]},
        {"name": "a", "source": {}, "search": "grid", "provenance": {}, "runs": [{"id": ".."}]},
    ):
        write_json(tmp_path / "sweep.json", record)
        with raises_invalid("sweep", "sweep.json"):
            Sweep.load(tmp_path)


# -- results ---------------------------------------------------------------------------------------


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore::decentral.errors.DivergenceWarning")
def test_one_of_a_group_that_diverges_does_not_affect_the_others():
    """One of three learning rates on one trace diverges.

    The others are bitwise unaffected.
    """
    wild = decentral.sweep(BASE, {RATE: [0.1, 0.2, 1e30]}, out="wild")
    assert wild.diverged() == [wild.runs[2]]
    tame = decentral.sweep(BASE, {RATE: [0.1, 0.2, 0.3]}, out="tame")
    for one, other in zip(wild.runs[:2], tame.runs[:2], strict=True):
        for name in ("metrics.npz", "summary.json"):
            assert (one.folder / name).read_bytes() == (other.folder / name).read_bytes()
    loss = {
        run: result.metrics["loss"][:, -1].mean()
        for run, result in zip((0.1, 0.2), decentral.load("wild"), strict=False)
    }
    (best,) = wild.best()
    assert best.run.varied == {RATE: min(loss, key=loss.__getitem__)}
    assert best.edges in (
        [f"gossip: the best optimizer.learning_rate, {rate}, is the {end} that was tried"]
        for rate, end in ((0.1, "smallest"), (0.2, "largest"))
    )


@pytest.mark.xslow
def test_a_sweep_interrupted_anywhere_ends_as_one_that_was_not(monkeypatch):
    """Two algorithms share a trace, in groups of four runs.

    The second group is interrupted, and runs of the first are lost.
    """
    tables = BASE | {"algorithm": [*BASE["algorithm"], {"kind": "a2cid2"}]}
    rate = "algorithm.gossip.optimizer.learning_rate"
    axes = {"topology.n": [4, 6], "topology.kind": ["ring", "star"], rate: [0.1, 0.2]}
    whole = decentral.sweep(tables, axes, out="whole")
    assert len(whole.having("finished")) == 8
    assert len(groups_of(whole.folder)) == 2
    step, made = Simulation.step, []

    def interrupted(self):
        made.append(self.name)
        if made.count("a2cid2") > 4 + 2:  # Each group has 4 steps of this algorithm.
            raise KeyboardInterrupt
        step(self)

    with monkeypatch.context() as patch:
        patch.setattr(Simulation, "step", interrupted)
        with raises_with(KeyboardInterrupt, "4 of 8", "cut"):
            decentral.sweep(tables, axes, out="cut")
    for place in (0, 3):
        shutil.rmtree(Path("cut/runs", whole.runs[place].id))
    again = decentral.sweep(tables, axes, out="cut", launcher="spawn:1")
    for one, other in zip(whole.runs, again.runs, strict=True):
        for name in ("metrics.npz", "summary.json", "spec.toml", "trace_gossip.npz"):
            assert (one.folder / name).read_bytes() == (other.folder / name).read_bytes(), name
    runs = decentral.load("cut")
    assert len(runs) == 8 + 4  # The learning rate of gossip does not change A2CiD2.
    assert "gossip (n = 4, kind = ring, learning_rate = 0.1)" in runs.results
    assert "topology.kind" in runs.table().splitlines()[0]


@pytest.mark.xslow
@pytest.mark.parametrize(
    "changes",
    [
        {
            "protocol.kind": "rendezvous",
            "cluster.links": [{"latency_s": 0.01}, {"latency_s": 0.05}],
        },
        {"algorithm.kind": "adpsgd", "protocol.kind": "mailbox", "seed": [3, 4]},
        {"algorithm.kind": "dpsgd", "protocol.kind": "rounds", "topology.kind": ["ring", "star"]},
        {"algorithm.kind": "sgd", "protocol.kind": "server", "seed": [3, 4]},
        {"algorithm.kind": "sgd", "protocol.kind": "all_reduce", "seed": [3, 4]},
    ],
    ids=["slots", "messages", "matrices", "server", "all-reduce"],
)
@pytest.mark.filterwarnings("ignore::decentral.errors.DivergenceWarning")
def test_a_run_is_the_same_alone_under_every_protocol(changes):
    """The result also does not depend on the other runs of its group, in which two
    of four diverge.
    """
    tables = BASE | {"cluster": {"kind": "uniform", "slow_workers": 1, "slow_factor": 3.0}}
    merged = decentral.sweep(tables, changes | {RATE: [0.02, 1e30]})
    assert merged.diverged() == list(merged.runs[1::2])
    assert len(groups_of(merged.folder)) == 1
    for run in merged.runs[::2]:
        (alone,), (ours,) = decentral.run(run.tables, plot=False), decentral.load(run.folder)
        assert ours.metrics.keys() == alone.metrics.keys()
        for key, values in alone.metrics.items():
            np.testing.assert_allclose(ours.metrics[key], values, rtol=1e-4, atol=1e-5, err_msg=key)
        same = ours.info.keys() - {"waves", "to_target"}
        assert {key for key in same if ours.info[key] != alone.info[key]} == set()


# Importing submitit closes the streams of all log handlers. Within a command, that would close
# pytest's capture.
with contextlib.suppress(ImportError):
    importlib.import_module("submitit")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "status"),
    [
        ("spawn:2", 0),
        ("submitit?cluster=local", 0),
        ("spwan", 2),
        ("submitit?cluster=local&timeout=5", 2),
    ],
)
def test_a_dry_run_checks_the_launcher_and_writes_nothing(launcher, status):
    words = [
        "sweep",
        "quickstart",
        "--smoke",
        "--set",
        "topology.n=4,6",
        "--out",
        "there",
        "--dry-run",
    ]
    assert cli.main([*words, "--launcher", launcher]) == status
    assert not Path("there").exists()


@pytest.mark.slow
@pytest.mark.filterwarnings("always")
def test_the_command_line_plans_runs_and_reuses_a_sweep(capsys):
    Path("warns.toml").write_text(tomli_w.dumps(WARNS))
    words = ["sweep", "warns.toml", "--set", "topology.n=4,6", "--out", "there"]
    assert cli.main([*words, "--dry-run"]) == 0
    output = capsys.readouterr()
    assert "2 runs: 0 finished, 0 failed, 2 to do" in output.out
    assert "MiB" in output.out
    assert "chi_1 chi_2" in output.err
    assert not Path("there").exists()
    assert cli.main(words) == 0
    output = capsys.readouterr().out
    assert "2 of 2 runs finished, 0 failed" in output
    assert [line.split()[:2] for line in output.splitlines()[2:4]] == [
        ["DADAO", "4"],
        ["DADAO", "6"],
    ]
    assert cli.main([*words, "--dry-run"]) == 0
    assert "2 finished, 0 failed, 0 to do" in capsys.readouterr().out
    assert cli.main(["compare", "there", "--format", "json"]) == 0
    assert [row["topology.n"] for row in json.loads(capsys.readouterr().out)] == [4, 6]
    assert cli.main(["resume", "there"]) == 0
    assert "Reused from there: all methods in 2 runs.\n" in capsys.readouterr().err


@pytest.mark.slow
def test_runs_computed_together_report_their_own_message_sizes():
    cluster = {"file": "jean_zay_a100", "model": "1b", "batch": 8, "workers": 4}
    spec = BASE | {"cluster": cluster, "protocol": {"kind": "rendezvous"}, "seeds": 1}
    found = decentral.sweep(spec, {"cluster.message_bits": [32, 8]})
    assert len(groups_of(found.folder)) == 1
    wide, narrow = (
        result.metrics["bytes"][0, -1] / result.metrics["messages"][0, -1]
        for result in decentral.load(found.folder)
    )
    assert wide == pytest.approx(4 * narrow)


@pytest.mark.slow
def test_a_long_run_that_keeps_no_trace_is_sized_as_a_stream():
    spec = BASE | {"stop": {"kind": "time", "time_s": 1e8}, "record": {"count": 4, "trace": False}}
    (sizes,) = sweep_plan.plan_sweep(spec).sizes.values()
    assert sizes["gossip"].memory_bytes < 2**30


@pytest.mark.slow
def test_a_batch_that_fails_is_reported_and_its_runs_are_computed_alone(monkeypatch):
    def broken(*arguments):
        raise RuntimeError("a fault in the batch")

    monkeypatch.setattr(merging, "together", broken)
    with pytest.warns(UserWarning, match="a fault in the batch") as caught:
        found = decentral.sweep(BASE, {RATE: [0.1, 0.2]})
    assert len(caught) == 1
    assert [run.status for run in found.runs] == ["finished", "finished"]


@pytest.mark.slow
def test_a_sweep_is_a_container_of_its_runs():
    found = decentral.sweep(BASE, {RATE: [0.1, 0.2]}, launcher=Workers())
    first, second = found
    assert (len(found), found[0], found[second.id]) == (2, first, second)
    assert [first.id in found, second in found, "0" in found] == [True, True, False]


def test_run_ids_depend_on_kinds_and_not_on_class_names():
    cluster = {"compute": {"kind": "exponential"}, "faults": {"down": [[1, 1.0, 2.0]]}}
    tables = BASE | {"cluster": cluster, "protocol": {"kind": "rendezvous"}}
    spec = load_spec(tables)
    before, machines = source_hash(spec), spec.experiment().cluster
    parts = machines, machines.compute, machines.links, machines.faults, spec.experiment().stop
    names = {
        type(part): type(part).__name__
        for part in (*parts, *spec.algorithms.values(), *spec.protocols().values())
    }
    try:  # monkeypatch cannot restore the name of a class.
        for cls in names:
            cls.__name__ = "Renamed"
        assert source_hash(spec) == before
    finally:
        for cls, name in names.items():
            cls.__name__ = name
    assert (
        source_hash(load_spec(tables | {"cluster": cluster | {"compute": {"kind": "constant"}}}))
        != before
    )


@pytest.mark.slow
def test_the_best_run_has_the_lowest_error_and_reports_the_edge_of_the_grid():
    sweep = decentral.sweep(BASE, {RATE: [1e-3, 0.1, 1e-2]}, out="sweep", launcher="inline")
    (best,) = sweep.best()
    assert best.run.set == {RATE: 0.1}
    assert best.metric == "suboptimality"
    (edge,) = best.edges
    assert "largest" in edge


@pytest.mark.parametrize("points", [3, [3], "ab"])
def test_points_must_be_a_list_of_tables(points, tmp_path):
    with raises_invalid("points"):
        decentral.sweep("quickstart", points=points, out=tmp_path / "sweep")
