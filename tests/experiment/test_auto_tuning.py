"""The automatic search: what it tries, what it reports, and where it runs."""

import dataclasses
import json
import re
import tomllib

import numpy as np
import optax
import pytest
import tomli_w

import decentral
from decentral.algorithm import ALGORITHMS, Choices, StepSize, WithOptimizer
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
        tried += scan_then_search(scan, [121, 7], [(60, 0)], tried, losses, 48 - len(tried))
    assert len(set(tried)) == 48
    assert min(map(loss, tried)) <= 2


@pytest.mark.parametrize("budget", [2, 8, 10, 16, 48])
@pytest.mark.parametrize("best", [20, 60, 100])
@pytest.mark.parametrize("further", [(5, 2), (2, 5), (5, 5)])
def test_a_search_tries_a_further_start_and_repeats_no_trial(budget, best, further):
    scan = Scan(steps_per_octave=2, shifts=[-np.arange(7)])
    starts = [(60, position) for position in (2, *further)]
    tried = []
    while len(tried) < budget:
        losses = [(point[0] - best) ** 2 for point in tried]
        tried += scan_then_search(scan, [121, 7], starts, tried, losses, budget - len(tried))
    assert len(set(tried)) == len(tried) == budget
    assert any(point[1] == 5 for point in tried)


def test_every_value_needs_a_step_factor():
    with raises_invalid("Choices.step_factors"):
        Choices((1.0, 2.0, 4.0), start=1.0, step_factors=(1.0, 0.5))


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


NOT_SEARCHED = {
    "The theory derives it from the problem, the graph or a searched setting.": {
        "a2cid2": "eta alpha alpha_tilde",
        "dadao": "mu L chi_1 nu eta alpha alpha_tilde theta beta beta_tilde gamma gamma_tilde "
        "delta delta_tilde time_unit",
        "msda": "mu L mixings c_2 c_3 eta momentum",
        "adom": "mu L mixings scale tau_1 tau_2 sigma_1 sigma_2 eta alpha beta delta nu gamma "
        "theta zeta chi",
        "continuized": "mu L eta gamma_tilde",
        "extra": "L",
        "d2": "L",
        "noloco": "coupling",
    },
    "It is the number of workers, or follows from that number.": {
        "ringleader": "workers",
        "relay_sgd": "n_workers",
        "async_local_sgd": "buffer",
    },
    "It defines the experiment, by saying how much is sent or when it arrives.": {
        "streaming_diloco": "fragments delay",
        "decoupled_diloco": "fragments",
        "sparta": "fraction",
        "fedavg": "clients",
        "fedbuff": "buffer",
    },
    "Another value gives a variant of the method.": {
        "sgp": "share",
        "diloco": "error_feedback",
        "sparse_loco": "outer_momentum",
        "demo": "outer_learning_rate outer_momentum local_steps",
        "gradient_tracking": "local_steps",
        "async_local_sgd": "discount activation",
        "fedbuff": "discount",
        "lt_admm": "relaxation",
    },
    "It scales the same term as a searched setting.": {"lt_admm": "penalty_step"},
    "Five other settings are searched.": {
        "halos": "buffer discount activation global_momentum global_buffer merge"
    },
}


@pytest.mark.parametrize("kind", ALGORITHMS)
def test_each_numeric_setting_is_searched_or_has_a_reason_not_to_be(kind):
    algorithm = ALGORITHMS[kind]()
    numeric = {
        field.name
        for field in dataclasses.fields(algorithm)
        if field.init and any(name in str(field.type) for name in ("float", "int"))
    }
    searched = {} if kind in ("msda", "adom", "continuized") else algorithm.search_space(100.0)
    excused = {name for kinds in NOT_SEARCHED.values() for name in kinds.get(kind, "").split()}
    assert numeric - searched.keys() == excused


@pytest.fixture(scope="module")
def tuned(tmp_path_factory):
    return decentral.run(SPEC, out=tmp_path_factory.mktemp("auto") / "run", plot=False)


@pytest.mark.slow
def test_bare_names_get_equal_budgets_and_one_line_each(tuned):
    trials = trials_of(tuned)
    assert [len(points) for points in trials.values()] == [16, 16]
    assert "protocol.round_s" in trials["diloco"][0]
    assert "local_steps" not in trials["diloco"][0]
    table = tuned.table()
    assert "tuned for the final suboptimality, with 16 trials" in table
    assert "\nAD-PSGD: learning_rate = " in table
    assert "tuned learning_rate" not in table
    assert "tuned_learning_rate" in tuned.table(format="csv")


STRAGGLER = {"speeds": [1.0, 1.0, 1.0, 0.25]}


@pytest.fixture(scope="module")
def with_straggler(tmp_path_factory):
    spec = SPEC | {
        "algorithm": ["adpsgd", "sgd", "diloco"],
        "cluster": STRAGGLER,
        "stop": 60.0,
        "record": {"count": 60, "spacing": "linear", "target": 0.05},
    }
    return decentral.run(spec, out=tmp_path_factory.mktemp("straggler") / "run", plot=False)


@pytest.mark.slow
def test_each_method_tries_its_remedy_for_a_straggler_without_starving_it(tuned, with_straggler):
    trials = trials_of(with_straggler)
    assert {trial["rescale"] for trial in trials["adpsgd"]} == {"none", "realized_rate"}
    assert with_straggler["sgd"].info["tuned"]["protocol.batches"] == "speed"
    assert any("protocol.round_s" in trial for trial in trials["diloco"])
    assert all(trial.get("protocol.per_round", np.inf) >= 13 for trial in trials["sgd"])
    assert all(trial.get("protocol.round_s", np.inf) >= 4.0 for trial in trials["diloco"])
    assert not any("rescale" in trial for trial in trials_of(tuned)["adpsgd"])


def assert_best_trials_equal_ordinary_runs(runs, folder):
    record = json.loads((runs.folder / "tuning.json").read_text())
    spec = tomllib.loads((runs.folder / "tuned.toml").read_text()) | {"seed": record["seeds"][0]}
    for result in decentral.run(spec, out=folder, plot=False):
        entry = record["algorithms"][result.name]
        best = next(trial for trial in entry["trials"] if trial["values"] == entry["chosen"])
        np.testing.assert_allclose(best["final"], result.metrics[entry["metric"]][:, -1], rtol=1e-4)
        if record["target"] is not None:
            times_s = result.time_to_target(entry["metric"], record["target"])
            np.testing.assert_allclose(best["time_to_target_s"], times_s)


@pytest.mark.slow
def test_a_trial_has_the_error_and_the_time_of_an_ordinary_run(with_straggler, tmp_path):
    assert_best_trials_equal_ordinary_runs(with_straggler, tmp_path / "again")


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("kind", sorted(set(ALGORITHMS) - {"msda", "adom", "continuized"}))
def test_every_method_can_be_tuned_with_a_straggler(kind, tmp_path):
    spec = SPEC | {"algorithm": [kind], "cluster": STRAGGLER, "stop": 80.0}
    if hasattr(ALGORITHMS[kind], "accumulate"):
        spec["problem"] = {
            "kind": "mlp",
            "data": "teacher",
            "hidden": [4],
            "blocks": 2,
            "reversible": True,
        }
    if kind == "dfa":
        spec["topology"] = {"kind": "pipelines", "n": 4, "broadcast": True}
        spec["algorithm"] = [
            kind,
            {"kind": "dfa", "name": "shallow", "feedback": {"kind": "shallow"}},
        ]
    if kind == "relay_sgd":
        spec["topology"] = {"kind": "path", "n": 4}
    runs = decentral.run(spec, out=tmp_path / "run", plot=False)
    # DADAO rejects the trials whose factors make mu larger than L.
    assert kind == "dadao" or '"error"' not in (runs.folder / "tuning.json").read_text()
    assert_best_trials_equal_ordinary_runs(runs, tmp_path / "again")


def briefly_tuned(methods, **options):
    options = {"stop": 40.0, "tune": {"auto": True, "trials": 2, "seeds": 1}} | options
    problem = decentral.problem.quadratic(n=4, d=2)
    return decentral.compare(problem, "ring", methods, record={"count": 1}, **options)


@pytest.mark.slow
def test_entries_keep_the_period_that_tells_them_apart_and_share_one_bar(capsys):
    runs = briefly_tuned([decentral.LocalSGD(local_steps=k) for k in (2, 20)], progress=True)
    assert [result.trace.counts["average"] for result in runs] == [20, 2]
    assert "local_steps = 20 (not searched)" in " ".join(runs.table().split())
    assert set(re.findall(r"tuning.*?\d+/(\d+)", capsys.readouterr().err)) == {"4"}


@pytest.mark.parametrize("key", ["local_steps", "round_s"])
def test_a_shared_protocol_may_not_replace_the_periods_that_tell_entries_apart(key):
    methods = [decentral.LocalSGD(local_steps=k) for k in (2, 20)]
    with raises_invalid(f"protocol.{key}"):
        briefly_tuned(methods, protocol=decentral.Rounds(**{key: 4}), tune=None)


@pytest.mark.xslow
def test_trials_on_real_devices_equal_ordinary_runs_although_their_time_units_differ(tmp_path):
    cluster = {
        "model": "350m",
        "hardware": {"device": "H100-SXM5"},
        "links": {"kind": "uniform", "nic_bytes_per_s": 1e11},
    }
    spec = SPEC | {"algorithm": ["diloco"], "cluster": cluster, "stop": 8.0}
    runs = decentral.run(spec, out=tmp_path / "run", plot=False)
    assert_best_trials_equal_ordinary_runs(runs, tmp_path / "again")


@pytest.mark.slow
@pytest.mark.parametrize("stop", [decentral.StopAtBytes(2000), decentral.StopAtRounds(10)])
def test_the_period_is_not_searched_if_longer_rounds_would_get_more_gradients(stop, capsys):
    (result,) = briefly_tuned([decentral.LocalSGD(local_steps=2)], stop=stop, progress=False)
    assert "local_steps" not in result.info["tuned"]
    assert capsys.readouterr() == ("", "")


@decentral.pytree
class Pulled(WithOptimizer):
    """A user's copy of ``Gossip(alpha=pull)``."""

    pull: float = 0.25

    def message(self, state, local, key):
        return state.x, state

    def receive(self, state, message, mine, weight):
        return state._replace(x=state.x + self.pull * weight * (message - mine))


@pytest.mark.slow
def test_a_users_method_gets_rescale_and_names_what_was_not_searched(tmp_path):
    runs = briefly_tuned([Pulled()], cluster=STRAGGLER)
    assert "pull = 0.25 (not searched)" in " ".join(runs.table().split())
    gossip = decentral.Gossip(runs[0].algorithm.optimizer, alpha=0.25, rescale="realized_rate")
    (built_in,) = briefly_tuned([gossip], cluster=STRAGGLER, tune=None)
    np.testing.assert_allclose(runs[0].metrics["loss"], built_in.metrics["loss"], rtol=1e-5)
    with pytest.warns(UserWarning, match=r"register.*Pulled"):
        runs.save_spec(tmp_path / "tuned.toml")


@decentral.pytree
class Magnified(Pulled):
    """A method whose best learning rate is inversely proportional to ``gain``."""

    gain: float = 1.0

    def update(self, state, gradient, key):
        return super().update(state, self.gain * gradient, key)

    def search_space(self, gradients):
        gains = Choices((1.0, 1e4), start=1.0, step_factors=(1.0, 1e-4))
        return {"optimizer.learning_rate": StepSize(0.1), "gain": gains}


@pytest.mark.slow
def test_the_step_size_follows_the_step_factors_of_another_setting(tmp_path):
    runs = briefly_tuned({"mine": Magnified()}, tune=SPEC["tune"], out=tmp_path / "run")
    trials = [trial for trial in trials_of(runs)["mine"] if trial["gain"] > 1]
    assert max(trial["optimizer.learning_rate"] for trial in trials) < 1e-3


NESTEROV = {"kind": "sgd", "learning_rate": 0.7, "momentum": 0.9, "nesterov": True}


def outer_steps(folder, settings, **tune):
    """Return the inner rate, the outer rate and the outer momentum of each trial of DiLoCo."""
    diloco = decentral.DiLoCo(0.1, **settings)
    runs = briefly_tuned([diloco], tune=SPEC["tune"] | tune, out=folder)
    prefix = "outer_optimizer." if "outer_optimizer" in settings else "outer_"
    keys = "optimizer.learning_rate", f"{prefix}learning_rate", f"{prefix}momentum"
    return [tuple(trial[key] for key in keys) for trial in trials_of(runs)["diloco"]]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
def test_diloco_is_searched_alike_however_the_values_of_its_paper_are_given(tmp_path):
    trials = outer_steps(tmp_path / "default", {})
    assert {trial[1:] for trial in trials[:8]} == {(1.4, 0.5)}
    assert [trial[1:] for trial in trials[8:12]] == [(0.7, 0.9)] * 2 + [(5.6, 0.5)] * 2
    # The two trials of the long outer step enclose the best product of both rates in the scan.
    product = 5.6 * np.sqrt(trials[10][0] * trials[11][0])
    assert any(product == pytest.approx(1.4 * trial[0], rel=0.01) for trial in trials[:8])

    typed = {"outer_learning_rate": 0.7, "outer_momentum": 0.9}
    assert outer_steps(tmp_path / "typed", typed) == trials
    assert outer_steps(tmp_path / "optimizer", {"outer_optimizer": NESTEROV}) == trials


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
def test_a_short_search_tries_the_outer_step_that_the_user_gave(tmp_path):
    assert (0.1, 0.7, 0.9) in outer_steps(tmp_path / "short", {}, trials=8)
    listed = outer_steps(tmp_path / "listed", {}, trials=8, learning_rate=[0.03, 0.1, 0.3])
    assert (0.1, 0.7, 0.9) in listed
    unusual = {"outer_learning_rate": 30.0, "outer_momentum": 0.35}
    assert outer_steps(tmp_path / "unusual", unusual, trials=8)[0] == (0.1, 30.0, 0.35)


@pytest.mark.slow
def test_rounds_that_starve_a_worker_give_a_warning_and_reject_rescale():
    options = {"cluster": STRAGGLER, "tune": None, "protocol": decentral.Rounds(round_s=2.0)}
    with pytest.warns(decentral.RunWarning, match="no gradient of 1 of 4 workers"):
        briefly_tuned([decentral.DiLoCo(0.05)], **options)
    with pytest.raises(decentral.InvalidInput, match=r"round_s to at least 4\.21"):
        briefly_tuned([decentral.DiLoCo(0.05, rescale="realized_rate")], **options)
    options["protocol"] = decentral.AllReduce(first=3)
    with raises_invalid("algorithm.rescale"):
        briefly_tuned([decentral.SGD(0.05, rescale="realized_rate")], **options)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
def test_entries_that_differ_in_their_optimizer_and_their_kind_of_rounds_are_fully_searched():
    adam = decentral.LocalSGD({"kind": "adam", "learning_rate": 0.01})
    methods = {"sgd": decentral.LocalSGD(0.1), "adam": (adam, decentral.Rounds(round_s=5.0))}
    assert "not searched" not in " ".join(briefly_tuned(methods).table().split())
    with pytest.raises(decentral.InvalidInput, match="replaces this period"):
        briefly_tuned(methods, tune={"local_steps": [2, 8]})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
def test_a_list_of_optimizers_keeps_the_searched_learning_rate():
    tune = {"auto": True, "trials": 2, "seeds": 1, "optimizer": ["sgd", "adam"]}
    (result,) = briefly_tuned(["dpsgd"], tune=tune)
    rate = result.algorithm.optimizer.arguments["learning_rate"]
    assert rate == result.info["tuned"]["optimizer.learning_rate"]


def sgd_under(protocol):
    return decentral.SGD(0.1), protocol


RIVALS = {
    "rate": (decentral.Gossip(0.002), decentral.Gossip(0.1), {"optimizer.learning_rate"}),
    "alpha": (decentral.Gossip(0.002), decentral.Gossip(0.1, alpha=0.8), {"alpha"}),
    "protocol": (decentral.Gossip(0.002), (decentral.Gossip(0.1, alpha=0.8), "rendezvous"), set()),
    "functions": (
        decentral.Gossip(lambda learning_rate=0.002: optax.sgd(learning_rate)),
        decentral.Gossip(lambda learning_rate=0.1: optax.adam(learning_rate)),
        set(),
    ),
    "bare rate": (
        decentral.QuasiGlobalMomentum(learning_rate=0.002, beta=0.5),
        decentral.QuasiGlobalMomentum(learning_rate=0.1),
        {"beta"},
    ),
    "factors": (
        decentral.DADAO(),
        decentral.DADAO(L_factor=2.0, mu_factor=0.5),
        {"L_factor", "mu_factor"},
    ),
    "warm start": (
        decentral.DADAO(),
        decentral.DADAO(L_factor=2.0, mu_factor=0.5, warm_start=False),
        set(),
    ),
    "outer rate": (
        decentral.DiLoCo(0.1, outer_learning_rate=0.5),
        decentral.DiLoCo(0.2, outer_learning_rate=1.0),
        {"outer_learning_rate"},
    ),
    "rennala": (sgd_under(decentral.Server(batch=2)), sgd_under(decentral.Server()), set()),
    "default batch": (
        sgd_under(decentral.SpanningTree()),
        sgd_under(decentral.SpanningTree(batch=8)),
        {"protocol.batch"},
    ),
}


@pytest.mark.slow
@pytest.mark.sample("rate", "alpha", "default batch")
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(("entry", "rival", "fixed"), RIVALS.values(), ids=RIVALS)
def test_only_the_settings_that_keep_two_entries_distinct_stay_fixed(entry, rival, fixed, tmp_path):
    briefly_tuned({"entry": entry, "rival": rival}, out=tmp_path)
    search = json.loads((tmp_path / "tuning.json").read_text())["algorithms"]["entry"]
    assert search.get("fixed", {}).keys() == fixed


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_default_batch_is_tuned_like_the_same_batch_written_out():
    protocols = {"default": decentral.SpanningTree(), "written": decentral.SpanningTree(batch=4)}
    default, written = briefly_tuned({name: sgd_under(tree) for name, tree in protocols.items()})
    assert "protocol.batch" in default.info["tuned"]
    assert default.info["tuned"] == written.info["tuned"]


@pytest.mark.slow
def test_the_written_spec_repeats_the_result_without_a_search(tuned, tmp_path):
    path = tuned.save_spec(tmp_path / "tuned.toml")
    again = decentral.run(path, out=tmp_path / "again", plot=False)
    assert not (again.folder / "tuning.json").exists()
    for first, second in zip(tuned, again, strict=True):
        np.testing.assert_array_equal(first.metrics["loss"], second.metrics["loss"])
    assert tuned.save_spec(path) == path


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
    with pytest.warns(UserWarning, match=r"register.*Averaged"):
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
