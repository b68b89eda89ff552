"""Specs whose problem is a model: the packaged experiments and the choice of the executor."""

import pytest

import decentral
from decentral.experiment.spec import load_spec
from tests.helpers.errors import raises_invalid


def tables(**changes) -> dict:
    return {
        "name": "tiny",
        "topology": {"kind": "ring", "n": 3},
        "problem": {
            "kind": "image_classifier",
            "network": {"kind": "cnn", "channels": [2]},
            "batch_size": 8,
            "eval_samples": 32,
        },
        "stop": {"kind": "time", "time_s": 8.0},
        "record": {"times_s": [2.0, 4.0, 6.0, 8.0]},
        "algorithm": {"kind": "gossip", "optimizer": {"kind": "sgd", "learning_rate": 0.1}},
        "executor": "sequential",
    } | changes


def test_unknown_executor_is_rejected():
    with raises_invalid("executor", "sequential", got="eager"):
        load_spec(tables(executor="eager"))


def test_batched_executor_cannot_keep_states_on_the_host(tmp_path):
    quadratic = {"kind": "quadratic", "d": 2}
    with raises_invalid("executor", "devices.memory_gib"):
        decentral.run(
            tables(problem=quadratic, executor="batched", devices={"memory_gib": 1.0}),
            out=tmp_path / "run",
        )


@pytest.mark.xslow
@pytest.mark.parametrize("name", ["language_model", "image_classifier"])
def test_every_method_of_a_packaged_experiment_learns(name, tmp_path):
    runs = decentral.run(name, smoke=True, out=tmp_path / "run")
    assert len(runs.results) == 4
    for result in runs.results.values():
        first, *_, last = result.metrics["validation_loss"][0]
        assert last < first
    assert (tmp_path / "run" / "overview.png").exists()
