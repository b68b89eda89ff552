"""Specs whose problem is a model: the packaged experiments, the choice of the executor, and the life cycle of a run."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest

import decentral
from decentral.experiment.spec import load_spec
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT

MODULE = """
import decentral
import numpy as np


@decentral.register("problem")
def regression(n: int, data: str):
    def loss(params, state, batch, key):
        return ((batch @ params - batch.sum(1)) ** 2).mean(), state

    x = np.load(data)
    return decentral.Problem.from_loss(loss, np.zeros(3, np.float32), x[:48], n=n, batch_size=4, validation=x[48:])
"""
SPEC = """
import = ["my_models"]
name = "own"
executor = "sequential"
topology = { kind = "ring", n = 3 }
problem = { kind = "regression", data = "x.npy" }
stop = { kind = "epochs", epochs = 2 }
algorithm = { kind = "gossip", optimizer = { kind = "sgd", learning_rate = 0.1 } }
"""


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
            tables(problem=quadratic, executor="batched", devices={"memory_gib": 1.0}), out=tmp_path / "run"
        )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["language_model", "image_classifier"])
def test_every_method_of_a_packaged_experiment_learns(name, tmp_path):
    runs = decentral.run(name, smoke=True, out=tmp_path / "run")
    assert len(runs.results) == 4
    for result in runs.results.values():
        first, *_, last = result.metrics["validation_loss"][0]
        assert last < first
    assert (tmp_path / "run" / "overview.png").exists()


@pytest.mark.slow
def test_interrupted_run_with_a_problem_per_seed_resumes_exactly(tmp_path):
    spec, seen = tables(seeds=2, devices={"memory_gib": 1.0}), []

    def interrupt(evaluation):
        seen.append(evaluation)
        if len(seen) == 3:
            raise KeyboardInterrupt

    whole = decentral.run(spec, out=tmp_path / "whole", plot=False)["gossip"]
    with pytest.raises(KeyboardInterrupt):
        decentral.run(spec, out=tmp_path / "cut", callback=interrupt, checkpoint_every_s=0.0)
    resumed = decentral.resume(tmp_path / "cut", plot=False)["gossip"]
    assert len(set(whole.metrics["validation_loss"][:, -1])) == 2
    np.testing.assert_array_equal(resumed.metrics["validation_loss"], whole.metrics["validation_loss"])


@pytest.mark.slow
def test_registered_model_is_tuned_and_extended_from_a_shell(tmp_path):
    (tmp_path / "my_models.py").write_text(MODULE)
    (tmp_path / "spec.toml").write_text(SPEC + "tune = { seeds = 1, algorithm.lr = [0.001, 0.1, 2.0] }")
    np.save(tmp_path / "x.npy", np.random.default_rng(0).normal(size=(64, 3)))
    for command in ("run spec.toml --out run", "resume run --stop 8"):
        words = [sys.executable, "-m", "decentral", *command.split(), "--import", "my_models"]
        done = subprocess.run(
            words,
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
    tuning = json.loads((tmp_path / "run" / "tuning.json").read_text())["algorithms"]["gossip"]
    assert (tuning["metric"], list(tuning["chosen"].values())) == ("validation_loss", [0.1])
    result = decentral.load(tmp_path / "run")["gossip"]
    assert result.metrics["epochs"][0, -1] == 8
    assert result.metrics["validation_loss"][0, -1] < 1e-2
