"""A run takes no input from another run, another seed or another moment."""

import dataclasses
import os
import re
import warnings
from concurrent.futures import Future
from pathlib import Path

import jax
import pytest

import decentral
from decentral._internal.config import plugins
from decentral.errors import RunFailed
from decentral.experiment import batch
from decentral.experiment.study.identity.input_files import InputFiles
from decentral.simulation.batch import kind_of, together
from decentral.simulation.inputs import setup_of
from decentral.simulation.traces import with_events
from decentral.storage.manifest import Manifest
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT
from tests.helpers.routes import BOWL, Bowl, bowl, own_kinds

pytestmark = pytest.mark.slow

SPEC = {
    "name": "rings",
    "stop": 6.0,
    "record": {"count": 2},
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 3, "dtype": "float32"},
    "algorithm": {"kind": "dpsgd", "optimizer": 0.05},
}
RATES = {"algorithm.optimizer.learning_rate": [0.05, 0.1]}


class Queue:
    """A launcher that runs each task at once, in a context that stands for another process."""

    def __init__(self, context):
        self.context = context

    def submit(self, function, *arguments):
        future = Future()
        with self.context:
            future.set_result(function(*arguments))
        return future


@pytest.mark.parametrize("step", ["run_alone", "_run_merged"])
def test_a_file_that_is_edited_during_a_sweep_leaves_no_wrong_result(step, tmp_path, monkeypatch):
    cluster = tmp_path / "cluster.toml"
    original = "[links]\nlatency_s = 0.01\n"
    cluster.write_text(original)
    spec = SPEC | {"cluster": {"file": str(cluster)}}
    axes = RATES if step == "_run_merged" else {"topology.n": [4, 5]}
    compute = getattr(batch, step)

    def after_an_edit(*arguments):
        cluster.write_text("[links]\nlatency_s = 2.0\n")
        return compute(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(batch, step, after_an_edit)
        with pytest.raises(RunFailed, match=r"(?s)cluster\.toml.* edited.* 2 of the runs"):
            decentral.sweep(spec, axes, out=tmp_path / "study")
    cluster.write_text(original)
    gradients = {}
    for name in "study", "fresh":
        decentral.sweep(spec, axes, out=tmp_path / name)
        gradients[name] = [
            run.metrics["gradients"][0, -1] for run in decentral.load(tmp_path / name)
        ]
    assert gradients["study"] == gradients["fresh"]


def stored_bowl(n: int, path: str, log: str):
    """A user's problem that reads one file and appends to another."""
    with open(log, "a") as file:
        file.write("built\n")
    return Bowl(n, float(Path(path).read_text()))


@pytest.fixture
def own_spec(tmp_path):
    (tmp_path / "slope.txt").write_text("1")
    paths = {"path": str(tmp_path / "slope.txt"), "log": str(tmp_path / "log.txt")}
    with own_kinds():
        decentral.register("problem")(stored_bowl)
        yield SPEC | {"problem": {"kind": "stored_bowl"} | paths}


def test_a_file_that_the_users_code_writes_does_not_stop_a_sweep(own_spec, tmp_path):
    with warnings.catch_warnings(action="ignore"):
        sweep = decentral.sweep(own_spec, RATES, out=tmp_path / "study")
    assert [run.status for run in sweep] == ["finished", "finished"]


def test_a_run_on_an_edited_file_of_the_users_code_is_not_reused(own_spec, tmp_path, monkeypatch):
    slope = tmp_path / "slope.txt"
    own_spec["problem"]["log"] = os.devnull
    compute = batch.run_alone

    def after_an_edit(*arguments):
        slope.write_text("2.0")
        return compute(*arguments)

    def first_loss():
        decentral.sweep(own_spec, {"topology.n": [4]}, out=tmp_path / "study")
        (result,) = decentral.load(tmp_path / "study")
        return result.metrics["loss"][0, 0]

    with monkeypatch.context() as patch:
        patch.setattr(batch, "run_alone", after_an_edit)
        with pytest.warns(UserWarning, match=r"slope\.txt.* changed"):
            edited = first_loss()
    slope.write_text("1")
    assert first_loss() == pytest.approx(edited / 2)


def test_a_log_beside_the_data_is_no_edit(tmp_path):
    (tmp_path / "log.txt").write_text("begun")
    planned = InputFiles.of({"problem": {"kind": "mnist", "path": str(tmp_path)}})
    (tmp_path / "log.txt").write_text("begun and continued")
    assert not planned.edited()


def test_a_module_that_a_worker_imports_in_another_version_is_edited(monkeypatch):
    with own_kinds():
        planned = InputFiles.of({"problem": BOWL})
        monkeypatch.setitem(plugins._code, bowl, "another source")
        assert planned.edited() == [bowl.__module__]


@pytest.mark.parametrize("has_x64", [False, True])
def test_a_sweep_is_resumed_in_the_precision_in_which_it_was_begun(has_x64, tmp_path, monkeypatch):
    monkeypatch.delenv("JAX_ENABLE_X64", raising=False)
    with jax.enable_x64(has_x64):
        decentral.sweep(SPEC | {"executor": "sequential"}, {"topology.n": [4]}, out=tmp_path)
    with jax.enable_x64(not has_x64):
        decentral.resume(tmp_path, stop=12.0)
    assert [len(run.info["earlier_stops"]) for run in decentral.load(tmp_path)] == [1]


def test_a_worker_computes_in_the_precision_of_its_caller(tmp_path):
    sweep = decentral.sweep(SPEC, RATES, out=tmp_path, launcher=Queue(jax.enable_x64(False)))
    assert [Manifest.read(run.folder).flags["x64"] for run in sweep] == [True, True]


def test_a_sequential_sweep_continues_to_a_later_stop(tmp_path):
    spec = SPEC | {"executor": "sequential"}
    decentral.sweep(spec, RATES, out=tmp_path)
    decentral.sweep(spec | {"stop": 12.0}, RATES, out=tmp_path)
    assert [len(run.info["earlier_stops"]) for run in decentral.load(tmp_path)] == [1, 1]


def setup_at(algorithm, **options):
    problem = decentral.problem.quadratic(n=4, d=3)
    setup = setup_of(problem, "ring", algorithm, stop=4.0, executor="batched", **options)
    return with_events([setup])[0]


def with_requirements(setup, **changes):
    (environment,) = setup.environments
    requirements = dataclasses.replace(environment.requirements, **changes)
    environment = dataclasses.replace(environment, requirements=requirements)
    return dataclasses.replace(setup, environments=(environment,))


def test_only_the_listed_inputs_may_differ_within_a_batch():
    setup = setup_at(decentral.DPSGD(0.1))
    assert kind_of(setup) == kind_of(setup_at(decentral.DPSGD(0.2), seeds=[3, 4], name="other"))
    assert kind_of(setup) == kind_of(with_requirements(setup, local_steps=2))
    for other in (
        dataclasses.replace(setup, is_live=True),
        dataclasses.replace(setup, initial=setup.problems[0].optimum),
        with_requirements(setup, gathered=True),
    ):
        assert kind_of(setup) != kind_of(other)


def test_equal_and_unequal_speeds_are_not_batched():
    # Only a run with unequal speeds records the distances to the weighted optimum.
    equal, unequal = (
        setup_at(decentral.Gossip(0.1), cluster=decentral.Cluster(speed_sigma=sigma))
        for sigma in (0.0, 0.3)
    )
    assert kind_of(equal) != kind_of(unequal)


def test_a_simulation_refuses_seeds_that_differ_in_what_they_must_share():
    setup = setup_at(decentral.DPSGD(0.1))
    other = with_requirements(setup, gradients_per_batch=2, local_steps=2, exact_rounds=True)
    with raises_invalid("seeds", "gradients_per_batch (1 and 2)"):
        together([setup, other], "both")


def test_no_layout_reads_the_environment_or_the_events_of_the_first_seed():
    package = ROOT / "decentral"
    files = [
        package / "simulation" / f"{name}.py" for name in ("layout", "weights", "worker_scales")
    ]
    first_seed = re.compile(r"(environments|seed_runs)\[0\]|setup\.requirements")
    for file in (*files, *(package / "executor").rglob("*.py")):
        assert not first_seed.search(file.read_text(encoding="utf-8")), file
