"""The automatic search: what it tries, what it reports, and where it runs."""

import json

import numpy as np
import optax
import pytest
import tomli_w

import decentral
from decentral.algorithm import ALGORITHMS, Choices, StepSize
from decentral.cli.main import main
from decentral.experiment.tuning import search as tuning
from decentral.experiment.tuning.sampler import Scan, scan_then_search
from tests.helpers.errors import raises_invalid

SPEC = {
    "name": "auto",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 2, "heterogeneity": 1.0, "noise": 0.3, "seed": 0},
    "stop": 24.0,
    "record": {"count": 4},
    "algorithm": ["adpsgd", {"kind": "diloco", "protocol": {"kind": "rounds", "round_s": 3.0}}],
    "tune": {"auto": True, "trials": 16, "seeds": 1},
}


def trials_of(runs):
    record = json.loads((runs.folder / "tuning.json").read_text())
    return {
        name: [trial["values"] for trial in entry["trials"]]
        for name, entry in record["algorithms"].items()
    }


@pytest.mark.parametrize("best", [20, 57, 100])
def test_the_search_finds_a_step_size_far_from_its_start(best):
    def loss(point):
        return np.inf if point[0] > best + 5 else (point[0] - best) ** 2 + (point[1] - 4) ** 2

    scan = Scan(steps_per_octave=2, shifts=[np.zeros(7, int)])
    tried = []
    while len(tried) < 48:
        losses = list(map(loss, tried))
        tried += scan_then_search(scan, [121, 7], (60, 0), tried, losses, 48 - len(tried))
    assert len(set(tried)) == 48
    assert min(map(loss, tried)) <= 2


@pytest.mark.parametrize("kind", ALGORITHMS)
def test_every_method_has_a_space_that_begins_with_its_step_size_or_says_why_not(kind):
    algorithm = ALGORITHMS[kind]()
    if kind in ("msda", "adom", "continuized"):
        with pytest.raises(decentral.InvalidInput, match="define its method search_space"):
            algorithm.search_space(100.0)
        return
    first, *others = algorithm.search_space(100.0).values()
    assert isinstance(first, StepSize)
    assert all(isinstance(axis, Choices) for axis in others)


@pytest.fixture(scope="module")
def tuned(tmp_path_factory):
    return decentral.run(SPEC, out=tmp_path_factory.mktemp("auto") / "run", plot=False)


@pytest.mark.slow
def test_bare_names_get_equal_budgets_and_one_line_each(tuned):
    trials = trials_of(tuned)
    assert [len(points) for points in trials.values()] == [16, 16]
    assert "protocol.round_s" in trials["diloco"][0]
    assert "protocol.local_steps" not in trials["diloco"][0]
    table = tuned.table()
    assert "tuned for the final suboptimality, with 16 trials" in table
    assert "\nAD-PSGD: learning_rate = " in table
    assert "tuned learning_rate" not in table
    assert "tuned_learning_rate" in tuned.table(format="csv")


@pytest.mark.slow
def test_the_written_spec_repeats_the_result_without_a_search(tuned, tmp_path):
    path = tuned.save_spec(tmp_path / "tuned.toml")
    again = decentral.run(path, out=tmp_path / "again", plot=False)
    assert not (again.folder / "tuning.json").exists()
    for first, second in zip(tuned, again, strict=True):
        np.testing.assert_array_equal(first.metrics["loss"], second.metrics["loss"])
    with raises_invalid("path"):
        tuned.save_spec(path)


@pytest.mark.xslow
def test_a_launcher_tries_the_same_points(tuned, tmp_path):
    options = ["--set", "algorithm=['adpsgd']", "--launcher", "spawn:1"]
    spec = tmp_path / "auto.toml"
    spec.write_text(tomli_w.dumps(SPEC))
    assert main(["run", str(spec), "--out", str(tmp_path / "run"), *options]) == 0
    assert trials_of(decentral.load(tmp_path / "run"))["adpsgd"] == trials_of(tuned)["adpsgd"]


@pytest.mark.slow
def test_an_interrupted_search_continues_with_the_same_trials(tuned, tmp_path, monkeypatch):
    run_to_end = tuning.run_to_end
    rounds = []

    def interrupted_in_the_second_round(simulation, **options):
        rounds.append(simulation.name)
        if len(rounds) == 2:
            raise KeyboardInterrupt
        return run_to_end(simulation, **options)

    monkeypatch.setattr(tuning, "run_to_end", interrupted_in_the_second_round)
    spec = SPEC | {"algorithm": ["adpsgd"]}
    with pytest.raises((KeyboardInterrupt, decentral.errors.Interrupted)):
        decentral.run(spec, out=tmp_path / "run", plot=False)
    resumed = decentral.resume(tmp_path / "run")
    assert len(rounds) == 3
    assert trials_of(resumed)["adpsgd"] == trials_of(tuned)["adpsgd"]


@decentral.pytree
class Averaged(decentral.Algorithm):
    """A user's algorithm whose learning rate is far too small to reach the target."""

    learning_rate: float = 1e-7

    def init(self, params, key):
        return params

    def update(self, state, gradient, key):
        return state - self.learning_rate * gradient

    def message(self, state, local, key):
        return state, state

    def receive(self, state, message, mine, weight):
        return state + 0.5 * weight * (message - mine)

    def eval_params(self, state):
        return state


@pytest.mark.xslow
def test_own_algorithms_and_lists_are_searched_for_a_target(tmp_path):
    problem = decentral.problem.quadratic(n=4, d=2)
    options = {"stop": 20.0, "record": decentral.Record(count=20, target=0.02)}
    methods = {"mine": Averaged(), "gossip": decentral.Gossip("adam")}
    tune = {"auto": True, "trials": 24, "seeds": 1, "gossip.alpha": [0.4, 0.6]}
    runs = decentral.compare(problem, "ring", methods, tune=tune, **options)
    assert runs["mine"].info["tuned"]["learning_rate"] > 0.01
    assert runs["gossip"].info["tuned"].keys() == {"optimizer.learning_rate", "alpha"}
    assert runs["gossip"].info["tuned"]["alpha"] in (0.4, 0.6)
    assert "tuned for the time to suboptimality 0.02, with 24 trials" in runs.table()
    assert 'problem = "FILL IN"' in runs.save_spec(tmp_path / "tuned.toml").read_text()


@pytest.mark.slow
def test_what_cannot_be_searched_is_rejected_before_any_trial():
    problem = decentral.problem.quadratic(n=4, d=2)
    with pytest.raises(decentral.InvalidInput, match="does not reveal its arguments"):
        decentral.compare(
            problem, "ring", [decentral.Gossip(optax.sgd(0.1))], stop=5.0, tune="auto"
        )
    with raises_invalid("tune"):
        decentral.compare(problem, "ring", ["gossip"], stop=5.0, tune="automatic")
    with raises_invalid("launcher"):
        decentral.compare(problem, "ring", ["gossip"], stop=5.0, launcher="spawn:2")


@pytest.mark.slow
def test_the_momentum_time_factor_keeps_the_product_that_decides_stability():
    problem = decentral.problem.quadratic(n=64, d=2, initial="per_worker")
    protocol = decentral.Rendezvous(exchanges_per_gradient=8.0)
    options = {"stop": 60.0, "record": decentral.Record(count=2, evaluate=False)}
    default, longer = (
        decentral.simulate(
            problem, "ring", decentral.A2CiD2(0.0, momentum_time_factor=factor), protocol, **options
        )
        for factor in (1.0, 4.0)
    )
    assert longer.algorithm.eta == pytest.approx(default.algorithm.eta / 4)
    assert longer.algorithm.alpha_tilde == pytest.approx(4 * default.algorithm.alpha_tilde)
    # Bursts lower only eta, so alpha_tilde is that of the paper.
    graph = decentral.topology.named("ring", n=64)
    assert default.algorithm.alpha_tilde == pytest.approx(np.sqrt(graph.chi_1 / graph.chi_2) / 2)
    first, *_, last = default.metrics["consensus_distance"][0]
    assert last < 1e-3 * first


@pytest.mark.slow
def test_dadao_sends_no_more_than_the_pace_of_a_straggler_needs():
    problem = decentral.problem.quadratic(n=16, d=2)
    cluster = decentral.Cluster(speeds=(1.0,) * 15 + (0.25,))
    result = decentral.simulate(problem, "ring", decentral.DADAO(), cluster=cluster, stop=20.0)
    graph = result.environments[0].delayed
    assert np.sqrt(2 * graph.chi_1 * graph.chi_2) == pytest.approx(graph.gradient_times.max())
