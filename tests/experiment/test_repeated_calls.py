"""The same call with the same folder continues where it stopped, and no other call
is taken for it.
"""

import importlib
import json
import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import DPSGD, Gossip, Record, compare
from decentral._internal import progress
from decentral.simulation.simulation import Simulation
from decentral.trace.groups import Groups
from tests.helpers.errors import raises_invalid

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning"),
]

FEATURES = np.random.default_rng(0).normal(size=(4, 8, 2))
CODE = {
    "loss": 1.0,
    "jitted array": 1.0,
    "score": 1.0,
    "update": 1.0,
    "message": 1.0,
    "priority": 1.0,
}
"""The constants that the tests edit, as a user edits code in a notebook."""


@decentral.pytree
class Scaled(Gossip):
    def update(self, state, gradient, key):
        return super().update(state, CODE["update"] * gradient, key)

    def receive(self, state, message, mine, weight):
        return super().receive(state, message, mine, CODE["message"] * weight)

    def model_priority(self, state):
        return CODE["priority"]


def sample_loss(x, sample):
    weights = np.array([1.0, CODE["jitted array"]])
    return CODE["loss"] * jnp.square(sample @ jax.jit(lambda x: weights * x)(x) - 1)


def scores(x, sample):
    return {"size": CODE["score"] * x @ x}


def call(out, features=FEATURES, **changes):
    problem = decentral.Problem.from_sample_loss(sample_loss, np.zeros(2), features, scores=scores)
    arguments = {
        "topology": "ring",
        "algorithms": [Scaled(0.05)],
        "stop": 6.0,
        "record": Record(count=2),
    }
    return compare(problem, out=out, **arguments | changes)


def interrupt_at(name):
    def callback(evaluation):
        if evaluation.name == name:
            raise KeyboardInterrupt

    return callback


@pytest.mark.xslow
def test_an_interrupted_search_repeats_only_the_trials_in_progress(tmp_path, monkeypatch):
    tuning = importlib.import_module("decentral.experiment.tuning.search")
    run_to_end = tuning.run_to_end
    batches = []

    def run_trials(simulation, **options):
        batches.append(simulation.setup.name)
        if len(batches) == 2:
            raise KeyboardInterrupt
        run_to_end(simulation, **options)

    # The trials of each optimizer form a batch of their own.
    search = {"learning_rate": [0.01, 0.05], "optimizer.kind": ["sgd", "adam"]}
    methods = {"first": DPSGD("sgd"), "second": DPSGD(0.02)}
    settings = {"algorithms": methods, "seeds": 2, "tune": {"first": search, "seeds": 1}}
    whole = call(tmp_path / "whole", **settings)
    out = tmp_path / "parts"

    monkeypatch.setattr(tuning, "run_to_end", run_trials)
    with pytest.raises(KeyboardInterrupt):
        call(out, **settings)
    with pytest.raises(KeyboardInterrupt):
        call(out, callback=interrupt_at("second"), **settings)
    assert len(batches) == 3
    with pytest.warns(decentral.RunWarning, match="repeat the call"):
        finished = decentral.load(out)["first"]
    merged = decentral.Comparison({"first": finished, "second": whole["second"]})
    assert "not paired" not in merged.table()

    evaluated = []
    continued = call(out, callback=lambda evaluation: evaluated.append(evaluation.name), **settings)
    assert len(batches) == 3
    assert set(evaluated) == {"second"}
    np.testing.assert_equal(continued.metrics, whole.metrics)
    assert continued.table() == whole.table()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    out = tmp_path_factory.mktemp("finished") / "run"
    call(out)
    return out


def test_a_finished_call_is_only_loaded(folder):
    runs = call(folder, callback=lambda evaluation: pytest.fail("The algorithm ran again."))
    np.testing.assert_equal(runs.metrics, decentral.load(folder).metrics)


def is_computed(folder, tmp_path, **changes):
    """Return whether a call computes its first method, although a copy of a folder has one."""
    evaluations = []
    copy = shutil.copytree(folder, tmp_path / "copy")
    runs = call(copy, callback=evaluations.append, **changes)
    return any(evaluation.name == runs[0].name for evaluation in evaluations)


@pytest.mark.parametrize("edited", ["loss", "jitted array", "score"])
def test_an_edited_problem_is_rejected(folder, edited, monkeypatch):
    monkeypatch.setitem(CODE, edited, 0.5)
    with raises_invalid("--out", "problem"):
        call(folder)


@pytest.mark.parametrize("edited", ["update", "message", "priority"])
def test_an_edited_algorithm_is_computed_again(folder, edited, monkeypatch, tmp_path):
    monkeypatch.setitem(CODE, edited, 0.5)
    assert is_computed(folder, tmp_path)


@pytest.mark.parametrize(
    "changes",
    [{"algorithms": [Scaled(0.04)]}, {"tune": {"learning_rate": [0.01, 0.05]}}],
    ids=lambda changes: next(iter(changes)),
)
def test_other_settings_are_computed_again(folder, changes, tmp_path):
    assert is_computed(folder, tmp_path, **changes)


def test_the_values_of_the_initial_parameters_are_an_input(tmp_path):
    call(tmp_path, initial=np.ones(2))
    with raises_invalid("--out", "initial parameters"):
        call(tmp_path, initial=-np.ones(2))


@pytest.mark.parametrize("setting", ["extra_steps", "limit"])
def test_code_that_only_a_later_trial_reaches_is_an_input(tmp_path, monkeypatch, setting):
    @decentral.pytree
    class Optional(Gossip):
        extra_steps: int = 0
        limit: float = decentral.static(default=0.0)

        def update(self, state, gradient, key):
            if self.extra_steps or self.limit:
                gradient = CODE["update"] * gradient
            return super().update(state, gradient, key)

        def search_space(self, gradients):
            start = getattr(self, setting)
            choices = decentral.algorithm.Choices((start, start + 1), start)
            return {"optimizer.learning_rate": decentral.algorithm.StepSize(0.05), setting: choices}

    options = {"algorithms": [Optional(0.05)], "tune": {"auto": True, "trials": 2, "seeds": 1}}
    call(tmp_path / "first", **options)
    monkeypatch.setitem(CODE, "update", 0.5)
    assert is_computed(tmp_path / "first", tmp_path, **options)


def test_a_long_list_runs_in_equal_batches_of_one_program_and_resumes(tmp_path, monkeypatch):
    tuning = importlib.import_module("decentral.experiment.tuning.search")
    run_to_end = tuning.run_to_end
    batches = []

    def run_trials(simulation, **options):
        batches.append(simulation.executor)
        if len(batches) == 2:
            raise KeyboardInterrupt
        run_to_end(simulation, **options)

    def scores(folder, rates):
        call(tmp_path / folder, tune={"learning_rate": rates, "seeds": 1})
        (entry,) = json.loads((tmp_path / folder / "tuning.json").read_text())[
            "algorithms"
        ].values()
        return [trial["score"] for trial in entry["trials"]]

    rates = np.geomspace(0.001, 0.1, 35).tolist()
    expected = scores("short", rates[::4] + rates[-1:])
    monkeypatch.setattr(tuning, "run_to_end", run_trials)
    with pytest.raises(KeyboardInterrupt):
        scores("long", rates)
    ours = scores("long", rates)
    assert len(ours) == 35
    assert ours[::4] + ours[-1:] == pytest.approx(expected, rel=1e-9)
    assert [executor.layout.n_seeds for executor in batches] == [12] * 4
    assert len({(executor.program, executor.shapes) for executor in batches[2:]}) == 1


def test_batches_with_different_events_share_one_program(tmp_path, monkeypatch):
    tuning = importlib.import_module("decentral.experiment.tuning.search")
    run_to_end = tuning.run_to_end
    batches = []

    def run_trials(simulation, **options):
        batches.append((simulation.executor.program, simulation.executor.shapes))
        run_to_end(simulation, **options)

    monkeypatch.setattr(tuning, "run_to_end", run_trials)
    rates = np.geomspace(4.0, 1.0, 17).tolist()
    call(tmp_path, tune={"protocol.exchanges_per_time_unit": rates, "seeds": 1})
    first, second = batches
    assert second == first


def test_trials_run_in_smaller_batches_if_memory_is_short(tmp_path, monkeypatch):
    tuning = importlib.import_module("decentral.experiment.tuning.search")
    memory = importlib.import_module("decentral.simulation.memory")
    run_to_end = tuning.run_to_end
    batches = []

    def run_trials(simulation, **options):
        batches.append((simulation.executor.name, simulation.layout.n_seeds))
        run_to_end(simulation, **options)

    def require_memory(bytes_by_purpose, advice):
        if "the state of 32 workers" in bytes_by_purpose:
            raise decentral.errors.Conflict("memory", advice)
        return 0.0

    monkeypatch.setattr(tuning, "run_to_end", run_trials)
    monkeypatch.setattr(memory, "require_memory", require_memory)
    call(tmp_path, tune={"learning_rate": [0.01, 0.02, 0.03, 0.04], "seeds": 2})
    assert batches == [("batched", 4)] * 2


def test_the_code_of_each_kind_of_group_event_is_an_input(tmp_path, monkeypatch):
    @decentral.pytree
    class Warmed(decentral.DPU):
        """Synchronous steps, followed by overlapped ones."""

        def requirements(self, environment=None):
            return decentral.protocol.Requirements(patterns=("gradient", "batches"))

        def update(self, state, gradient, key):
            return state._replace(x=state.x - 0.1 * gradient)

        def reduce(self, state, gradient, count, key):
            return super().reduce(state, CODE["update"] * gradient, count, key)

    ops = ["step", "load", "reduce"]
    groups = Groups.of([([-1] * 4, range(4), [0.25] * 4)])
    trace = decentral.Trace.from_arrays(
        [1.0, 2.0, 3.0], ops, np.zeros((3, 4), int), n_workers=4, ops=ops, groups=groups
    )
    trace.save(tmp_path / "trace.npz")
    method = Warmed(0.1), decentral.Recorded(str(tmp_path / "trace.npz"))
    call(tmp_path / "first", algorithms=[method], stop=3.0)
    monkeypatch.setitem(CODE, "update", 0.5)
    assert is_computed(tmp_path / "first", tmp_path, algorithms=[method], stop=3.0)


@pytest.mark.parametrize(
    "changes",
    [
        {"features": 2 * FEATURES},
        {"executor": "sequential"},
        {"topology": "complete"},
        {"features": 2 * FEATURES, "stop": 7.0, "seeds": [1]},
        {"cluster": decentral.Cluster(speed_sigma=0.2)},
        {"cluster": decentral.Cluster(prices={"traffic_gb": 1.0})},
        {"initial": np.ones(2)},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_other_shared_inputs_are_rejected(folder, changes):
    manifest = (folder / "manifest.json").read_text()
    with raises_invalid("--out"):
        call(folder, **changes)
    assert (folder / "manifest.json").read_text() == manifest


def test_the_unit_of_a_schedule_is_an_input(tmp_path):
    def decaying(unit):
        return [
            Gossip(
                {
                    "kind": "sgd",
                    "learning_rate": 0.05,
                    "schedule": {"kind": "linear", "steps": 4, "unit": unit},
                }
            )
        ]

    call(tmp_path / "first", algorithms=decaying("seconds"))
    assert is_computed(tmp_path / "first", tmp_path, algorithms=decaying("gradients"))


@pytest.mark.xslow
def test_a_measured_gradient_time_is_kept(tmp_path):
    problem = decentral.problem.image_classifier(2, network="mlp", batch_size=2)
    cluster = decentral.Cluster(compute={"kind": "measured"})
    settings = {
        "cluster": cluster,
        "stop": decentral.StopAtGradients(8),
        "record": Record(count=2, evaluate=False),
    }
    arguments = problem, "complete", {"first": DPSGD(0.1), "second": DPSGD(0.2)}
    with pytest.raises(KeyboardInterrupt):
        compare(*arguments, out=tmp_path, callback=interrupt_at("second"), **settings)
    measured_s = json.loads((tmp_path / "manifest.json").read_text())["measured_s"]
    for result in compare(*arguments, out=tmp_path, **settings):
        assert result.metrics["time_s"][0, -1] == pytest.approx(4 * measured_s, abs=1e-8)


def test_a_pytorch_module_is_reused_only_on_request(tmp_path):
    torch = pytest.importorskip("torch")
    data = torch.ones(8, 2), torch.arange(8) % 2
    problem = decentral.Problem.from_torch(torch.nn.Linear(2, 2), data, n=2, batch_size=2)
    settings = {"stop": 2.0, "record": Record(count=1), "out": tmp_path}
    first = compare(problem, "complete", [DPSGD(0.1)], **settings)
    with raises_invalid("resume"):
        compare(problem, "complete", [DPSGD(0.1)], **settings)
    again = compare(problem, "complete", [DPSGD(0.1)], resume=True, **settings)
    np.testing.assert_equal(again.metrics, first.metrics)

    # The reason for overwriting may be an edit of the module, which the omitted method predates.
    compare(problem, "complete", {"other": DPSGD(0.2)}, overwrite=True, **settings)
    assert decentral.load(tmp_path / "earlier" / "1").keys() == {"dpsgd"}
    evaluations = []
    compare(problem, "complete", [DPSGD(0.1)], resume=True, callback=evaluations.append, **settings)
    assert evaluations


def test_a_trial_that_cannot_run_ranks_last_and_a_log_file_shows_progress(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(progress, "LOG_INTERVAL_S", 0.0)
    settings = {
        "algorithms": [decentral.A2CiD2(0.05)],
        "protocol": decentral.Rendezvous(),
        "constants": "realized",
    }
    with pytest.warns(decentral.RunWarning, match="could not run, and ranks last"):
        runs = call(
            tmp_path, stop=20.0, tune={"protocol.exchanges_per_gradient": [0.001, 1.0]}, **settings
        )
    assert runs[0].info["tuned"] == {"protocol.exchanges_per_gradient": 1.0}
    trials = json.loads((tmp_path / "tuning.json").read_text())["algorithms"]["a2cid2"]["trials"]
    assert ["error" in trial for trial in trials] == [True, False]
    assert "tuning: 2 of 2 trials" in capsys.readouterr().err


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning")
@pytest.mark.parametrize("has_spec", [False, True])
def test_a_comparison_that_grows_computes_only_what_is_new_and_equals_one_call(
    has_spec, tmp_path, monkeypatch
):
    def run(out, kinds, rates):
        computed.clear()
        if not has_spec:
            return call(tmp_path / out, algorithms=kinds, tune={"learning_rate": rates, "seeds": 1})
        spec = {
            "name": "growing",
            "topology": {"kind": "ring", "n": 4},
            "problem": {"kind": "quadratic", "d": 2},
            "stop": {"kind": "time", "time_s": 6.0},
            "algorithm": [{"kind": kind} for kind in kinds],
            "tune": {"seeds": 1, "algorithm": {"optimizer": {"learning_rate": rates}}},
        }
        return decentral.run(spec, out=tmp_path / out, plot=False)

    def step(simulation, original=Simulation.step):
        if simulation.next_piece == 0:
            computed[simulation.name] = len(simulation.algorithms)
        original(simulation)

    computed = {}
    monkeypatch.setattr(Simulation, "step", step)
    run("grown", ["gossip"], [0.001])
    run("grown", ["gossip"], [0.01, 0.001])
    assert computed == {"tuning gossip": 1, "gossip": 1}
    run("grown", ["a2cid2", "gossip"], [0.01, 0.001])
    assert computed == {"tuning a2cid2": 2, "a2cid2": 1}
    run("grown", ["a2cid2", "gossip"], [0.01, 0.1])
    assert computed["tuning gossip"] == 2
    run("grown", ["a2cid2", "gossip"], [0.01, 0.001])
    assert not computed
    at_once = run("at_once", ["a2cid2", "gossip"], [0.01, 0.001])
    grown = decentral.load(tmp_path / "grown")
    assert grown.table() == at_once.table()
    for result in at_once:
        np.testing.assert_allclose(
            grown[result.name].metrics["loss"], result.metrics["loss"], rtol=1e-12
        )
        np.testing.assert_allclose(grown[result.name].model(), result.model(), rtol=1e-12)
