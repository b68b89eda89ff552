"""A run takes no input from another run, another seed or another moment."""

import dataclasses
import re
from concurrent.futures import Future

import jax
import pytest

import decentral
from decentral.errors import RunFailed
from decentral.experiment import batch
from decentral.simulation.batch import kind_of, together
from decentral.simulation.inputs import setup_of
from decentral.simulation.traces import with_events
from decentral.storage.manifest import Manifest
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT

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
