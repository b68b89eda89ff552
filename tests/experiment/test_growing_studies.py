"""A folder gains seeds, a later stop and other methods, and computes only what it lacks."""

import csv
import errno
import json
import os
import re
import shutil
import signal
import warnings
import weakref
from concurrent.futures import Future
from pathlib import Path

import jax
import networkx as nx
import numpy as np
import pytest
import tomli_w

import decentral
from decentral import Gossip
from decentral.cli.main import main
from decentral.errors import DivergenceWarning, NotHeld, RestartWarning, RunFailed
from decentral.experiment.checkpoints import Checkpoints
from decentral.experiment.spec import load_spec
from decentral.experiment.tuning.trials import scores_alike
from decentral.protocol import Poisson
from decentral.results.model import FinalModels
from decentral.simulation.simulation import Simulation
from tests.helpers.errors import raises_invalid
from tests.helpers.reuse import assert_same_study, before_file_operations, record_evaluations

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning"),
    pytest.mark.filterwarnings("ignore:.*ended worse than it began"),
]

SPEC = {
    "name": "study",
    "seeds": 2,
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 3, "noise": 0.3},
    "algorithm": [
        {"name": "base", "kind": "gossip", "optimizer": 0.05},
        {"name": "ours", "kind": "gossip", "optimizer": 0.02},
    ],
    "stop": {"kind": "time", "time_s": 8.0},
    "record": {"count": 2},
}
TUNED = SPEC | {
    "algorithm": SPEC["algorithm"][1:],
    "tune": {"seeds": 1, "algorithm": {"optimizer": {"learning_rate": [0.01, 0.05]}}},
}
BATCHED = {"seed": [0, 10]}
ALONE = {"topology.n": [3, 4]}


@pytest.fixture(autouse=True)
def computed(monkeypatch):
    """A function that returns the earliest time of each method and seed since its last call."""
    monkeypatch.setattr("decentral.experiment.run.write_figures", lambda results: [])
    evaluations = record_evaluations(monkeypatch)

    def since_last_call():
        earliest_s = {(name, seed): time_s for name, seed, time_s in reversed(evaluations)}
        evaluations.clear()
        return earliest_s

    return since_last_call


def run(out, spec=SPEC, stop=8.0, **options):
    return decentral.run(spec, out=out, stop={"time_s": stop}, **options)


def interrupt_at(name, time_s):
    def callback(evaluation):
        if evaluation.name == name and evaluation.metrics["time_s"][0] >= time_s:
            raise KeyboardInterrupt

    return callback


def test_seeds_and_a_later_stop_continue_from_the_folder_alone(tmp_path, computed, capsys):
    out = tmp_path / "study"
    run(out)
    computed()
    grown = run(out, seeds=3)
    assert computed() == {("base", 2): 0, ("ours", 2): 0}
    assert capsys.readouterr().err == (
        f"Reused from {out}: 2 of 3 seeds of base; 2 of 3 seeds of ours. "
        "Computing: base (new seeds); ours (new seeds).\n"
    )
    with pytest.raises(NotHeld, match="several calls"):
        _ = grown[0].final
    with raises_invalid("resume_from", "several calls", "later stop"):
        decentral.simulate(
            SPEC["problem"], SPEC["topology"], Gossip(0.05), stop=9.0, seeds=3, resume_from=grown[0]
        )
    shutil.rmtree(out / "earlier")
    longer = decentral.resume(out, stop=12.0, seeds=4, log=["csv"])
    assert computed() == {
        (name, seed): 0 if seed == 3 else 12 for name in ("base", "ours") for seed in range(4)
    }
    assert "base (new seeds and later stop)" in capsys.readouterr().err
    assert json.loads((out / "manifest.json").read_text())["extended"] == [{"stop": SPEC["stop"]}]
    fresh = run(tmp_path / "fresh", seeds=4, stop=12.0)
    for results in (longer, decentral.load(out)):
        assert_same_study(results, fresh)
        assert results.table() == fresh.table()
    with (out / "metrics.csv").open() as file:
        logged = sorted(float(row["loss"]) for row in csv.DictReader(file))
    assert logged == np.sort([result.metrics["loss"] for result in longer], axis=None).tolist()
    computed()
    run(out, seeds=3)
    run(out, seeds=1)
    assert not computed()
    with pytest.warns(RestartWarning, match="shared with seeds that are left out"):
        run(out, seeds=1, stop=10.0)


def test_only_the_states_of_the_new_seeds_exist_while_they_run(tmp_path, monkeypatch):
    run(tmp_path)
    simulations = weakref.WeakSet()
    alive = set()

    def init(simulation, *arguments, original=Simulation.__init__, **options):
        original(simulation, *arguments, **options)
        simulations.add(simulation)

    def look(evaluation):
        alive.update(simulation.setup.seeds for simulation in simulations)

    monkeypatch.setattr(Simulation, "__init__", init)
    run(tmp_path, seeds=3, callback=look)
    assert alive == {(2,)}


def test_a_neural_network_joins_its_models_states_and_outages(tmp_path):
    def call(out, seeds):
        problem = decentral.problem.mlp(3, data="teacher", hidden=(4,), batch_size=2)
        cluster = {"faults": {"crash_every_s": 6.0, "down_s": 3.0}}
        methods = [Gossip(0.05), decentral.LocalSGD(0.05, local_steps=2)]
        options = {"cluster": cluster, "stop": 8.0, "record": {"count": 2}, "seeds": seeds}
        with warnings.catch_warnings(action="ignore"):
            return decentral.compare(problem, "complete", methods, out=tmp_path / out, **options)

    call("study", [3, 1])
    grown, fresh = call("study", [1, 2, 3]), call("fresh", [1, 2, 3])
    assert_same_study(grown, fresh, tolerance=1e-4)
    assert_same_study(decentral.load(tmp_path / "study"), fresh, tolerance=1e-4)
    assert [result.warnings for result in grown] == [result.warnings for result in fresh]


@pytest.mark.parametrize("rate", [3.0, 1e30], ids=["finite", "infinite"])
def test_a_divergence_of_stored_seeds_is_reported(rate, tmp_path):
    spec = SPEC | {"algorithm": {"kind": "gossip", "optimizer": rate}, "record": {"times_s": [1.0]}}
    for seeds in (2, 1, 3):
        with pytest.warns(DivergenceWarning), np.errstate(all="ignore"):
            (result,) = run(tmp_path, spec, seeds=seeds, stop=30.0)
        assert result.diverged_seeds == tuple(range(seeds))
        assert result.info.get("nonfinite", False) == (rate > 3)


def test_seeds_that_stop_at_different_times_are_joined(tmp_path, computed):
    spec = SPEC | {"stop": {"kind": "gradients", "gradients": 20}, "algorithm": TUNED["algorithm"]}
    decentral.run(spec, out=tmp_path / "study", seeds=1)
    computed()
    grown = decentral.run(spec, out=tmp_path / "study", seeds=3)
    assert computed().keys() == {("ours", 1), ("ours", 2)}
    assert_same_study(grown, decentral.run(spec, out=tmp_path / "fresh", seeds=3))


def test_a_search_outlasts_new_seeds_and_resume_but_not_a_later_stop(tmp_path, computed, capsys):
    def searches():
        return any(name.startswith("tuning") for name, _ in computed())

    out = tmp_path / "study"
    chosen = run(out, TUNED)[0].info["tuned"]
    assert searches()
    run(out, TUNED, seeds=3)
    assert computed() == {("ours", 2): 0}
    for stop in (12.0, 16.0):
        assert decentral.resume(out, stop=stop)[0].info["tuned"] == chosen
        assert computed() == {("ours", seed): stop for seed in range(3)}
    repeated = decentral.run(out / "spec.toml", out=tmp_path / "repeated")
    assert_same_study(decentral.load(out), repeated)
    computed()
    capsys.readouterr()
    searched = run(out, TUNED, seeds=3, stop=16.0)
    assert searches()
    assert "ours (new search)" in capsys.readouterr().err
    assert_same_study(searched, run(tmp_path / "fresh", TUNED, seeds=3, stop=16.0))


@pytest.mark.parametrize("is_sweep", [False, True], ids=["run", "sweep"])
def test_another_record_repeats_a_search_only_if_it_changes_its_scores(
    is_sweep, tmp_path, computed, capsys
):
    def call(**record):
        spec = TUNED | {"record": record or SPEC["record"]}
        if is_sweep:
            decentral.sweep(spec, {"topology.n": [4]}, out=tmp_path)
        else:
            run(tmp_path, spec)
        return {name for name, _ in computed()}

    call()
    assert call(workers=2, count=4, final="model") == {"ours"}
    assert re.search(r"the search of ours.*ours \(another record\)", capsys.readouterr().err)
    assert decentral.load(tmp_path)[0].metrics["loss"].shape == (2, 5)
    assert not call()
    assert call(times_s=[4.0]) == {"tuning ours", "ours"}
    assert call(times_s=[2.0, 4.0]) == {"ours"}


@pytest.mark.parametrize(
    ("own", "other", "is_alike"),
    [
        ({}, {"spacing": "log", "trace": False, "gradient_norm": True, "states": True}, True),
        ({"target": 0.5}, {"target": 0.5, "workers": 2}, True),
        ({"target": 0.5}, {"target": 0.5, "spacing": "linear"}, False),
        ({"target": 0.5}, {"target": 0.5, "count": 3}, False),
        ({}, {"target": 0.5}, False),
        ({"target": 0.5}, {"target": 0.5, "target_metric": "loss"}, False),
    ],
)
def test_the_scores_of_trials_depend_on_what_decides_about_a_target(own, other, is_alike):
    experiment = load_spec(TUNED | {"record": own}).experiment()
    assert scores_alike(experiment, decentral.Record(**other)) == is_alike


def test_wider_waves_and_new_kinds_of_events_are_no_reason_to_start_again(tmp_path, computed):
    spec = SPEC | {
        "topology": {"kind": "ring", "n": 16},
        "cluster": {"links": {"latency_s": 0.05}},
        "algorithm": TUNED["algorithm"],
    }
    widths = []
    for stop in (0.001, 1.0, 16.0):
        with warnings.catch_warnings(action="ignore"):
            warnings.simplefilter("error", RestartWarning)
            grown = run(tmp_path / "study", spec, stop)
        widths.append(tuple(grown[0].info["waves"]["widths"]))
        assert (min(computed().values()) > 0) == (stop > 0.001)
    assert len(set(widths)) == 3
    assert_same_study(grown, run(tmp_path / "fresh", spec, 16.0))


def test_a_call_generates_its_events_and_those_of_one_earlier_call(tmp_path, monkeypatch):
    generated = []

    def timeline(protocol, environment, stop, seed, original=Poisson.timeline):
        generated.append((seed, stop.time_s))
        return original(protocol, environment, stop, seed)

    monkeypatch.setattr(Poisson, "timeline", timeline)
    for seeds, stop in [(1, 4.0), (2, 6.0), (2, 8.0)]:
        generated.clear()
        run(tmp_path, seeds=seeds, stop=stop)
    assert generated == [(0, 8.0), (1, 8.0), (0, 6.0), (1, 6.0)]


def test_a_checkpoint_outlasts_a_call_for_another_version(tmp_path, computed, monkeypatch):
    monkeypatch.setattr(Checkpoints, "after_step", Checkpoints.write)
    out = tmp_path / "study"
    with pytest.raises(KeyboardInterrupt):
        run(out, callback=interrupt_at("ours", 8.0))
    run(out, **{"algorithm.ours.lr": 0.01})
    run(out, stop=2.0)
    computed()
    returned = run(out)
    assert computed() == {("ours", 0): 8, ("ours", 1): 8}
    assert_same_study(returned, run(tmp_path / "fresh"), tolerance=0)


@pytest.mark.parametrize("is_sweep", [False, True], ids=["run", "sweep"])
def test_resume_finds_the_inputs_from_another_directory(is_sweep, tmp_path, computed, monkeypatch):
    def call():
        spec = SPEC | {"cluster": "nets/cluster.toml", "algorithm": TUNED["algorithm"]}
        if is_sweep:
            del spec["cluster"]
            points = [{"topology": {"kind": "network", "name": "ring.graphml"}}]
            return decentral.sweep(spec, points=points, out="runs/study")
        return decentral.run(spec, out="runs/study")

    (tmp_path / "project" / "nets").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    nx.write_graphml(nx.cycle_graph(4), "ring.graphml")
    Path("nets/cluster.toml").write_text('file = "base.toml"')
    Path("nets/base.toml").write_text("compute = 0.5")
    call()
    monkeypatch.chdir(tmp_path)
    Path("project").rename("moved")
    computed()
    decentral.resume("moved/runs/study", stop=12.0)
    assert set(computed().values()) == {12}
    monkeypatch.chdir("moved/runs")
    decentral.resume("study", seeds=3)
    assert computed() == {("ours", 2): 0}
    monkeypatch.chdir("..")
    call()
    assert not computed()
    assert len(decentral.load("runs/study")) == 1


def test_a_longer_list_that_chooses_the_same_value_keeps_the_run(tmp_path, computed):
    first = run(tmp_path, TUNED)
    computed()
    rates = {"algorithm": {"optimizer": {"learning_rate": [1e-6, 0.01, 0.05]}}}
    (result,) = run(tmp_path, TUNED, tune=rates)
    assert {name for name, _ in computed()} == {"tuning ours"}
    np.testing.assert_equal(jax.tree.leaves(result.final), jax.tree.leaves(first[0].final))


def test_an_interrupted_call_loses_no_checkpoint_to_a_larger_one(tmp_path, computed, monkeypatch):
    monkeypatch.setattr(Checkpoints, "after_step", Checkpoints.write)
    out = tmp_path / "study"
    options = {"record": {"count": 4}}
    with pytest.raises(KeyboardInterrupt):
        run(out, callback=interrupt_at("ours", 6.0), **options)
    computed()
    grown = run(out, seeds=3, stop=12.0, **options)
    assert {key: time_s for key, time_s in computed().items() if key[1] == 0} == {
        ("base", 0): 10,
        ("ours", 0): 6,
    }
    assert_same_study(grown, run(tmp_path / "fresh", seeds=3, stop=12.0, **options))


@pytest.mark.parametrize("changes", [{"seeds": 3}, {"stop": 16.0}], ids=["seeds", "stop"])
def test_an_interrupted_growth_continues_from_its_checkpoint(
    changes, tmp_path, computed, monkeypatch
):
    monkeypatch.setattr(Checkpoints, "after_step", Checkpoints.write)
    out = tmp_path / "study"
    run(out)
    end_s = changes.get("stop", 8.0)
    with pytest.raises(KeyboardInterrupt):
        run(out, callback=interrupt_at("ours", end_s), **changes)
    with pytest.warns(decentral.RunWarning, match="has not finished"):
        assert decentral.load(out).keys() == {"base", "ours"}
    shutil.rmtree(out / "earlier")
    computed()
    grown = decentral.resume(out)
    assert set(computed().values()) == {end_s}
    assert_same_study(grown, run(tmp_path / "fresh", **changes))


@pytest.mark.filterwarnings("ignore:.*decentral resume")
@pytest.mark.parametrize("is_sweep", [False, True], ids=["run", "sweep"])
def test_a_growing_folder_can_be_loaded_before_every_file_operation(is_sweep, tmp_path):
    def call(spec, **options):
        if is_sweep:
            return decentral.sweep(spec, BATCHED, out=tmp_path, **options)
        return decentral.run(spec, out=tmp_path, **options)

    counts = []

    def load():
        results = decentral.load(tmp_path)
        counts.append(len(results))
        assert all(result.metrics["loss"].shape[0] == len(result.seeds) for result in results)

    call(SPEC)
    with before_file_operations(load):
        call(SPEC, seeds=3)
        assert set(counts) == {4 if is_sweep else 2}
        call(SPEC | {"algorithm": {"kind": "gossip", "optimizer": 0.01}})
    assert len(counts) > 30


def test_a_callback_that_stops_new_seeds_stops_all(tmp_path):
    def stop(evaluation):
        if evaluation.record == 1:
            raise decentral.StopRun

    run(tmp_path)
    with pytest.warns(RestartWarning, match="callback"):
        stopped = run(tmp_path, seeds=3, callback=stop)
    assert [result.metrics["loss"].shape for result in stopped] == [(3, 2)] * 2


def test_the_metric_of_a_callback_is_joined_only_on_request(tmp_path):
    def add(evaluation):
        evaluation.metrics["own"] = np.array(evaluation.seeds, float)

    run(tmp_path, callback=add)
    with raises_invalid("resume", "callback"):
        run(tmp_path, seeds=3, callback=add)
    with pytest.warns(decentral.RunWarning, match="callback"):
        grown = run(tmp_path, seeds=3, resume=True)
    np.testing.assert_equal(grown[0].metrics["own"][:, -1], [0, 1, np.nan])
    with raises_invalid("resume", "callback"):
        run(tmp_path, seeds=3)


# -- sweeps ----------------------------------------------------------------------------------------


def test_a_batched_sweep_grows_in_batches(tmp_path, computed, capsys, monkeypatch):
    out = tmp_path / "study"
    decentral.sweep(SPEC, BATCHED, out=out)
    computed()
    batches = set()

    def step(simulation, original=Simulation.step):
        batches.add(simulation.setup.seeds)
        original(simulation)

    monkeypatch.setattr(Simulation, "step", step)
    edited = SPEC | {
        "algorithm": [SPEC["algorithm"][0], SPEC["algorithm"][1] | {"optimizer": 0.01}]
    }
    decentral.sweep(edited, BATCHED | {"seeds": 3}, out=out)
    assert batches == {(2, 12), (0, 1, 2, 10, 11, 12)}
    assert capsys.readouterr().err == (
        f"Reused from {out}: 2 of 3 seeds of base in 2 runs. "
        "Computing: base (new seeds) in 2 runs; ours (edited) in 2 runs.\n"
    )
    with pytest.warns(RestartWarning, match="batched runs"):
        decentral.resume(out, stop=12.0)
    assert "again up to the later stop" in capsys.readouterr().err
    fresh = decentral.sweep(edited | {"stop": 12.0}, BATCHED, seeds=3, out=tmp_path / "fresh")
    assert_same_study(decentral.load(out), decentral.load(fresh.folder))
    computed()
    decentral.sweep(SPEC, BATCHED, out=out)
    assert not computed()


def test_a_sweep_lists_all_values_and_computes_only_the_requested_ones(tmp_path, computed):
    def sweep(*sizes, spec=SPEC, **options):
        return decentral.sweep(spec, {"topology.n": sizes}, out=tmp_path, **options)

    sweep(3)
    assert [run.status for run in sweep(4)] == ["finished"] * 2
    edited = SPEC | {
        "algorithm": [SPEC["algorithm"][0], SPEC["algorithm"][1] | {"optimizer": 0.01}]
    }
    assert [run.status for run in sweep(4, spec=edited, seeds=3)] == ["missing", "finished"]
    with pytest.warns(decentral.RunWarning, match="1 of its 2 runs.*earlier call"):
        seeds = {name: len(result.seeds) for name, result in decentral.load(tmp_path).items()}
    assert seeds == {"base (n = 3)": 2, "base (n = 4)": 3, "ours (n = 4)": 3}
    computed()
    assert main(["resume", str(tmp_path)]) == 0
    assert computed().keys() == {("base", 2), ("ours", 0), ("ours", 1), ("ours", 2)}
    assert len(decentral.load(tmp_path)) == 4
    with raises_invalid("--out", "problem", "--set"):
        sweep(4, spec=SPEC | {"problem": {"kind": "quadratic", "d": 2}})


def test_the_line_of_a_sweep_has_the_plan_of_each_seed(tmp_path, computed, capsys):
    spec = tmp_path / "study.toml"
    spec.write_text(tomli_w.dumps(SPEC | {"algorithm": TUNED["algorithm"]}))
    command = ["sweep", str(spec), "--out", str(tmp_path / "study"), "--set"]
    assert main([*command, "seed=0,2"]) == 0
    computed()
    capsys.readouterr()
    assert main([*command, "seed=1,3", "--dry-run"]) == 0
    line = capsys.readouterr().out.splitlines()[0]
    assert line.endswith(
        ": ours in 1 run; 1 of 2 seeds of ours in 1 run. Computing: ours (new seeds) in 1 run."
    )
    assert main([*command, "seed=1,3"]) == 0
    assert line in capsys.readouterr().err
    assert computed() == {("ours", 4): 0}


def test_a_sweep_on_a_full_disk_says_how_to_continue(tmp_path, monkeypatch):
    def full(*arguments):
        raise OSError(errno.ENOSPC, "Full")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", full)
        with pytest.raises(RunFailed, match=r"Full\n.*repeat the same command"):
            decentral.sweep(SPEC, BATCHED, out=tmp_path)
    assert len(decentral.sweep(SPEC, BATCHED, out=tmp_path).having("finished")) == 2


def test_new_values_of_one_method_reuse_the_others(tmp_path, computed):
    decentral.sweep(SPEC, {"algorithm.ours.lr": [0.01]}, out=tmp_path)
    computed()
    decentral.sweep(SPEC, {"algorithm.ours.lr": [0.03, 0.04]}, out=tmp_path)
    assert {name for name, _ in computed()} == {"ours"}
    assert len(decentral.load(tmp_path)) == 4


def test_the_command_line_gives_a_tuned_sweep_a_later_stop(tmp_path, computed):
    spec = tmp_path / "study.toml"
    spec.write_text(tomli_w.dumps(TUNED))
    out = str(tmp_path / "study")
    assert main(["sweep", str(spec), "--set", "topology.n=4", "--out", out]) == 0
    computed()
    assert main(["resume", out, "--stop", "12"]) == 0
    assert computed() == {("ours", 0): 12, ("ours", 1): 12}
    assert main(["sweep", str(spec), "--set", "topology.n=4", "stop=16", "--out", out]) == 0
    (result,) = decentral.load(out)
    assert result.info["stop"] == {"time_s": 16.0}


def test_a_sweep_over_stops_keeps_them(tmp_path):
    for stop in (4.0, 8.0):
        sweep = decentral.sweep(SPEC, {"stop": [stop]}, out=tmp_path)
    assert len(sweep.having("finished")) == 2
    with raises_invalid("stop", "differ in their stop"):
        decentral.resume(tmp_path, stop=12.0)


@pytest.mark.parametrize(
    ("error", "status"), [(OSError(errno.ENOSPC, "Full"), "missing"), (ValueError(), "failed")]
)
def test_a_fault_in_the_second_method_loses_nothing(error, status, tmp_path, computed, monkeypatch):
    def save(models, path, seeds, original=FinalModels.save):
        if "ours" in path.name:
            raise error
        original(models, path, seeds)

    with monkeypatch.context() as patch:
        patch.setattr(FinalModels, "save", save)
        if status == "missing":
            with pytest.raises(RunFailed, match=r"Full\n.*interrupted 2 of the runs"):
                decentral.sweep(SPEC, ALONE, out=tmp_path)
        else:
            decentral.sweep(SPEC, ALONE, out=tmp_path)
    assert [run.status for run in decentral.Sweep.load(tmp_path)] == [status] * 2
    computed()
    sweep = decentral.sweep(SPEC, ALONE, out=tmp_path, retry=status == "failed")
    assert len(sweep.having("finished")) == 2
    assert not computed()


@pytest.mark.parametrize("n_limits", [2, 3])
def test_a_time_limit_of_submitit_interrupts_a_run(n_limits, tmp_path, monkeypatch):
    submitit = pytest.importorskip("submitit")
    remaining = list(range(n_limits))

    def time_out(*arguments):
        raise submitit.core.utils.UncompletedJobError("timed out")

    def after_step(checkpoints, simulation):
        checkpoints.write(simulation)
        if remaining:
            remaining.pop()
            signal.raise_signal(signal.SIGUSR2)

    class Jobs:
        def submit(self, function, *arguments):
            before = signal.signal(signal.SIGUSR2, time_out)
            future = Future()
            try:
                future.set_result(function(*arguments))
            finally:
                signal.signal(signal.SIGUSR2, before)
            return future

    monkeypatch.setattr(Checkpoints, "after_step", after_step)
    monkeypatch.setattr("decentral.experiment.launchers.ignore_local_configuration", lambda: None)
    if n_limits == 3:
        with pytest.raises(RunFailed, match="time limit"):
            decentral.sweep(SPEC, out=tmp_path, launcher=Jobs())
    assert decentral.sweep(SPEC, out=tmp_path, launcher=Jobs())[0].status == "finished"
    assert not remaining


def test_a_longer_list_that_chooses_another_value_replaces_the_run(tmp_path):
    def rates(*values):
        return {"algorithm": {"optimizer": {"learning_rate": list(values)}}}

    (first,) = run(tmp_path / "study", TUNED, tune=rates(1e-4, 1e-3))
    grown = run(tmp_path / "study", TUNED, tune=rates(1e-4, 1e-3, 0.05), seeds=3)
    assert grown[0].info["tuned"] != first.info["tuned"]
    fresh = run(tmp_path / "fresh", TUNED, tune=rates(1e-4, 1e-3, 0.05), seeds=3)
    assert_same_study(grown, fresh)


def test_a_new_seed_gets_its_own_problem(tmp_path):
    problems = [decentral.problem.quadratic(n=4, d=3, noise=0.3, seed=seed) for seed in range(2)]

    def call(out, seeds):
        options = {"stop": 8.0, "record": {"count": 2}, "out": tmp_path / out}
        return decentral.compare(problems[:seeds], "ring", [Gossip(0.05)], seeds=seeds, **options)

    call("study", 1)
    assert_same_study(call("study", 2), call("fresh", 2))


def test_a_sweep_shows_no_result_of_an_edited_file(tmp_path):
    def sweep(n, data_seed):
        rows = np.random.default_rng(data_seed).normal(size=(40, 2))
        rows[:, 1] = rows[:, 0] > 0
        np.savetxt(tmp_path / "data.csv", rows, delimiter=",", header="x,y", comments="")
        problem = {"kind": "csv", "path": str(tmp_path / "data.csv"), "label": "y", "batch_size": 2}
        spec = SPEC | {"problem": problem, "algorithm": TUNED["algorithm"]}
        decentral.sweep(spec, {"topology.n": [n]}, out=tmp_path / "study")

    sweep(3, data_seed=0)
    sweep(4, data_seed=1)
    with pytest.warns(decentral.RunWarning, match="1 of its 2 runs"):
        assert len(decentral.load(tmp_path / "study")) == 1


def test_a_sweep_shows_no_result_of_an_edited_search(tmp_path):
    decentral.sweep(TUNED, {"topology.n": [3]}, out=tmp_path)
    tune = {"seeds": 1, "algorithm": {"optimizer": {"learning_rate": [0.02, 0.04]}}}
    decentral.sweep(TUNED | {"tune": tune}, {"topology.n": [4]}, out=tmp_path)
    with pytest.warns(decentral.RunWarning, match="1 of its 2 runs"):
        assert len(decentral.load(tmp_path)) == 1


def test_a_sweep_keeps_the_stops_that_it_was_given_one_at_a_time(tmp_path):
    spec = SPEC | {"algorithm": TUNED["algorithm"]}
    for stop in (4.0, 8.0):
        decentral.sweep(spec, {"topology.n": [4], "stop": [stop]}, out=tmp_path)
    assert [result.settings for result in decentral.load(tmp_path)] == [{"stop": 4}, {"stop": 8}]


def test_a_sweep_warns_of_values_that_its_new_spec_cannot_have(tmp_path):
    def sweep(name):
        spec = SPEC | {"algorithm": [{"name": name, "kind": "gossip", "optimizer": 0.05}]}
        decentral.sweep(spec, {f"algorithm.{name}.alpha": [0.25]}, out=tmp_path)

    sweep("first")
    with pytest.warns(decentral.RunWarning, match="such as algorithm.first.alpha = 0.25"):
        sweep("second")
