"""The seeds and the end of a search's trials, which are independent of the reported run."""

import json
import tomllib

import numpy as np
import pytest
import tomli_w

import decentral
from decentral.cli.main import main
from decentral.experiment.spec import load_spec
from decentral.experiment.tuning.space import space_of
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning")

RATES = [0.05, 0.2]
SPEC = {
    "name": "tiny",
    "seeds": 2,
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 3, "noise": 0.1, "seed": 0},
    "stop": {"kind": "time", "time_s": 16.0},
    "record": {"count": 4},
    "algorithm": [{"kind": "gossip"}],
}
GRADIENTS = {"kind": "gradients", "gradients": 64}


def tables(tune: dict, **changes) -> dict:
    return SPEC | {"tune": {"algorithm": {"optimizer": {"learning_rate": RATES}}} | tune} | changes


def compare(tune: dict, **options) -> decentral.Comparison:
    options = {"stop": 16.0, "seeds": 2, "record": {"count": 4}} | options
    problem = decentral.problem.quadratic(n=4, d=3, noise=0.1)
    tune = {"learning_rate": RATES} | tune
    return decentral.compare(problem, "ring", ["gossip"], tune=tune, **options)


def search_in(folder) -> dict:
    return json.loads((folder / "tuning.json").read_text())


def trials_in(folder) -> list[dict]:
    return search_in(folder)["algorithms"]["gossip"]["trials"]


# -- seeds -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("reported", "expected"),
    [
        ({}, (1_000_000, 1_000_001, 1_000_002)),
        ({"seed": 7, "seeds": 20}, (1_000_000, 1_000_001, 1_000_002)),
        ({"seed": 2**31 - 2}, (1_000_000, 1_000_001, 1_000_002)),
        ({"seed": 1_000_001}, (1_000_000, 1_000_003, 1_000_004)),
    ],
)
def test_the_default_seeds_move_only_to_avoid_a_reported_one(reported, expected):
    assert load_spec(tables({}, **reported)).experiment().tuning_seeds == expected


@pytest.mark.parametrize("seeds", [[9], [7, 2, 2**31 - 1]])
def test_a_spec_and_an_override_can_list_the_seeds(seeds):
    listed = load_spec(tables({"seeds": seeds}))
    overridden = load_spec(tables({"seeds": 2}), overrides=[f"tune.seeds={seeds}"])
    written = load_spec(tomllib.loads(tomli_w.dumps(listed.as_dict())))
    for spec in (listed, overridden, written):
        assert spec.experiment().tuning_seeds == tuple(seeds)


BAD_SEEDS = {
    "repeated": [5, 5],
    "negative": [5, -1],
    "huge": [2**31],
    "empty": [],
    "reported": [5, 1],
    "fractional": [5.5],
    "too many": 1_000_001,
}


@pytest.mark.parametrize("seeds", BAD_SEEDS.values(), ids=BAD_SEEDS)
def test_bad_seeds_are_rejected_before_anything_is_written(seeds, tmp_path):
    with pytest.raises(decentral.InvalidInput, match=r"tune\.seeds"):
        load_spec(tables({"seeds": seeds}))
    with pytest.raises(decentral.InvalidInput, match=r"tune\.seeds"):
        load_spec(tables({}), overrides=[f"tune.seeds={seeds}"])
    with raises_invalid("tune.seeds"):
        compare({"seeds": seeds}, out=tmp_path / "run")
    assert not list(tmp_path.iterdir())


def test_more_reported_seeds_may_not_reach_a_listed_one():
    with raises_invalid("tune.seeds", "[2, 3]", "tune.seeds=3"):
        load_spec(tables({"seeds": [2, 3, 4]}), overrides=["seeds=4"])


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [[7, 4], range(4, 6), np.array([7, 4])], ids=str)
def test_the_trials_run_on_the_listed_seeds(seeds, tmp_path):
    compare({"seeds": seeds}, out=tmp_path)
    assert search_in(tmp_path)["seeds"] == list(seeds)
    problem = decentral.problem.quadratic(n=4, d=3, noise=0.1)
    for rate, trial in zip(RATES, trials_in(tmp_path), strict=True):
        alone = decentral.simulate(problem, "ring", decentral.Gossip(rate), stop=16.0, seeds=seeds)
        assert trial["final"] == pytest.approx(alone.metrics["suboptimality"][:, -1], rel=1e-9)


@pytest.mark.slow
def test_the_command_line_sets_the_seeds_and_the_stop_as_python_does(tmp_path):
    spec = tmp_path / "tiny.toml"
    spec.write_text(tomli_w.dumps(tables({})))
    options = ["--set", "tune.seeds=[7,4]", "tune.stop=8", "--out", str(tmp_path / "command")]
    assert main(["run", str(spec), *options]) == 0
    compare({"seeds": [7, 4], "stop": 8.0}, out=tmp_path / "python")
    assert trials_in(tmp_path / "command") == trials_in(tmp_path / "python")


RANDOM_SPEEDS = {"speed_sigma": 0.6}


def automatic_spaces(**changes) -> dict:
    """Return what each method's search may try, including the rounds that suit its stragglers."""
    spec = SPEC | {
        "algorithm": ["adpsgd", "sgd", "diloco"],
        "cluster": RANDOM_SPEEDS,
        "stop": GRADIENTS | {"gradients": 800},
        "tune": "auto",
    }
    experiment = load_spec(spec | changes).experiment()
    spaces = {name: space_of(experiment, name) for name in experiment.by_name}
    return {
        name: (space.grid, space.start, space.balanced and space.balanced(1))
        for name, space in spaces.items()
    }


@pytest.mark.slow
def test_the_automatic_space_depends_only_on_a_reported_seed_with_a_slower_worker():
    spaces = automatic_spaces()
    assert spaces["diloco"][2]
    assert automatic_spaces(seeds=8) == spaces
    assert automatic_spaces(seed=5, seeds=1) == spaces
    of_many = automatic_spaces(seeds=200)
    assert of_many["diloco"][2]["protocol.round_s"] > spaces["diloco"][2]["protocol.round_s"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
@pytest.mark.parametrize("tune", [{}, {"auto": True, "trials": 10}], ids=["lists", "automatic"])
def test_the_trials_do_not_depend_on_the_reported_seeds(tune, tmp_path):
    for name, seeds in (("first", [0, 1]), ("second", [7, 5, 3])):
        compare(tune, seeds=seeds, cluster=RANDOM_SPEEDS, out=tmp_path / name)
    assert trials_in(tmp_path / "first") == trials_in(tmp_path / "second")


# -- the stop --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stop", "short", "end", "metric", "final"),
    [
        (16.0, 8.0, 8.0, "time_s", 16.0),
        (GRADIENTS, GRADIENTS | {"gradients": 32}, 32, "gradients", 64),
    ],
    ids=["seconds", "gradients"],
)
def test_trials_with_a_stop_are_those_of_a_shorter_run(stop, short, end, metric, final, tmp_path):
    (result,) = compare({"stop": end}, stop=stop, out=tmp_path / "long")
    compare({}, stop=short, out=tmp_path / "short")
    assert trials_in(tmp_path / "long") == trials_in(tmp_path / "short")
    np.testing.assert_array_equal(result.metrics[metric][:, -1], final)


@pytest.mark.slow
@pytest.mark.parametrize("tune", [{}, {"auto": True, "trials": 2}], ids=["lists", "automatic"])
def test_trials_are_judged_at_their_stop_if_the_run_is_recorded_later(tune, tmp_path):
    record = {"times_s": [4.0, 16.0]}
    (result,) = compare(tune | {"stop": 8.0}, record=record, out=tmp_path / "long")
    compare(tune, stop=8.0, record={"times_s": [4.0, 8.0]}, out=tmp_path / "short")
    assert trials_in(tmp_path / "long") == trials_in(tmp_path / "short")
    assert result.metrics["time_s"][0].tolist() == record["times_s"]


@pytest.mark.slow
def test_the_automatic_space_is_that_of_a_run_as_short_as_the_trials():
    spaces = automatic_spaces(tune={"auto": True, "stop": 200})
    assert spaces == automatic_spaces(stop=GRADIENTS | {"gradients": 200})
    assert spaces != automatic_spaces()


@pytest.mark.parametrize("end", [0, -1.0, float("inf"), float("nan"), "8", True])
def test_a_bad_stop_is_rejected(end):
    with raises_invalid("tune.stop"):
        load_spec(tables({"stop": end}, stop=GRADIENTS))
    with raises_invalid("tune.stop"):
        compare({"stop": end}, stop=GRADIENTS)


@pytest.mark.parametrize("unit", ["gradients", "rounds"])
def test_a_stop_that_counts_is_a_whole_number(unit):
    changes = {"stop": {"kind": unit, unit: 64}, "algorithm": ["sgd"]}
    spec = load_spec(tables({}, **changes), overrides=["tune.stop=32"])
    assert getattr(spec.experiment().tuning_stop, unit) == 32
    with pytest.raises(decentral.InvalidInput, match=r"32\.5"):
        load_spec(tables({"stop": 32.5}, **changes))
