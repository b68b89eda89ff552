"""Stored work moves between a CPU and a GPU, whose rules and kernels are emulated."""

import contextlib

import jax
import numpy as np
import pytest

import decentral
from decentral._internal.jaxpr import packing
from decentral.executor import choice
from decentral.executor.batched import executor as batched
from decentral.experiment.checkpoints import Checkpoints
from decentral.model.training import ModelProblem
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end
from decentral.storage.checkpoint import UnfitCheckpoint
from tests.gpu.workloads import METHODS, NETWORKS, settings, simulate

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:.*The GPU's kernels are not deterministic"),
]

DIRECTIONS = pytest.mark.parametrize(("first", "second"), [("cpu", "gpu"), ("gpu", "cpu")])


@contextlib.contextmanager
def on(platform):
    """Give a platform its own executor, packing, waves and hash of the model's operators."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jax, "default_backend", lambda: platform)
        patch.setattr(packing, "LARGEST_PACKED_SIZE_ON_CPU", 100)
        patch.setattr(choice, "LARGE_GOSSIP_PARAMETERS", 100)
        patch.setattr(choice, "SERIAL_CLIENT_PARAMETERS", 1)
        patch.setattr(batched, "CHUNK_EVENTS", 8)
        patch.setattr(batched, "ACCELERATOR_WAVE_BYTES", 1)
        digest = ModelProblem.digest.func
        patch.setattr(ModelProblem, "digest", property(lambda self: digest(self) + platform))
        yield


def assert_close(actual, expected):
    np.testing.assert_allclose(
        actual.metrics["validation_loss"], expected.metrics["validation_loss"], rtol=1e-4
    )
    for ours, theirs in zip(*map(jax.tree.leaves, (actual.model(), expected.model())), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-4)


def until(stop_s):
    return {"stop": stop_s, "record": decentral.Record(count=2)}


@pytest.mark.sample("jax-gpu-cpu")
@DIRECTIONS
@pytest.mark.parametrize("network", ["jax", "torch"])
def test_a_folder_is_resumed_reused_and_extended(network, first, second, tmp_path, monkeypatch):
    evaluated_s = []

    def compare(stop_s, learning_rate=0.05):
        (result,) = decentral.compare(
            NETWORKS[network](),
            "ring",
            [decentral.Gossip(learning_rate)],
            out=tmp_path,
            resume=True,
            callback=lambda evaluation: evaluated_s.append(evaluation.metrics["time_s"][0]),
            **settings(**until(stop_s)),
        )
        return result

    def interrupt(checkpoints, simulation):
        if len(simulation.recorded) == 2:
            checkpoints.write(simulation)
            raise KeyboardInterrupt

    with on(first), monkeypatch.context() as patch:
        patch.setattr(Checkpoints, "after_step", interrupt)
        with pytest.raises(KeyboardInterrupt):
            compare(4.0)
    with on(second):
        compare(4.0)
    with on(first):
        compare(4.0)
        compare(6.0)
    with on(second):
        result = compare(8.0)
    assert evaluated_s == [0, 2, 4, 6, 8]
    assert result.info["executor"] == (
        "batched" if (network, first) == ("jax", "gpu") else "sequential"
    )
    options = settings(stop=8.0, record=decentral.Record(count=4))
    assert_close(
        result, decentral.simulate(NETWORKS[network](), "ring", decentral.Gossip(0.05), **options)
    )
    # An edit is still noticed.
    with on(first):
        compare(8.0, learning_rate=0.01)
    assert evaluated_s.count(0) == 2


@pytest.mark.sample("fedavg-cpu-gpu")
@DIRECTIONS
@pytest.mark.parametrize("method", ["a2cid2", "fedavg"])
def test_a_checkpoint_between_evaluations_brings_its_plan(method, first, second):
    def start(stop_s):
        options = settings(executor="batched", **until(stop_s))
        return prepare(NETWORKS["jax"](n=16), "ring", METHODS[method], **options)

    with on(first):
        begun = start(8.0)
        begun.step()
        while begun.is_paused:
            begun.step()
        snapshot = dict(begun.snapshot())
        expected = run_to_end(begun)
    with on(second):
        resumed = start(8.0)
        assert resumed.executor.wave_order != begun.executor.wave_order
        with pytest.raises(UnfitCheckpoint):
            resumed.restore(snapshot | {"wave_widths": -snapshot["wave_widths"]})
        assert not resumed.executor.adopt_plan({"wave_widths": snapshot["wave_widths"][1:]})
        resumed.restore(snapshot)
        assert_close(run_to_end(resumed), expected)


@pytest.mark.xslow
@DIRECTIONS
def test_resume_from_keeps_the_executor_and_notices_another_problem(first, second):
    with on(first):
        begun = simulate(NETWORKS["jax"](), "a2cid2", **until(4.0))
    with on(second):
        continued = simulate(NETWORKS["jax"](), "a2cid2", resume_from=begun, **until(8.0))
        expected = simulate(NETWORKS["jax"](), "a2cid2", stop=8.0, record=decentral.Record(count=4))
        with pytest.raises(decentral.InvalidInput, match="their problem"):
            simulate(NETWORKS["jax"](accumulate=2), "a2cid2", resume_from=begun, **until(8.0))
    assert continued.info["executor"] == begun.info["executor"] != expected.info["executor"]
    assert_close(continued, expected)


@pytest.mark.xslow
@DIRECTIONS
def test_the_kernels_of_a_builtin_network_are_no_edit(first, second, tmp_path, monkeypatch):
    gradient = ModelProblem.gradient

    def with_own_constant(*arguments):
        factor = 1.5 if jax.default_backend() == "gpu" else 2.5
        return jax.tree.map(lambda leaf: leaf * factor / factor, gradient(*arguments))

    monkeypatch.setattr(ModelProblem, "gradient", with_own_constant)
    evaluations = []
    for platform in (first, second):
        with on(platform):
            options = {"out": tmp_path, "callback": evaluations.append} | until(2.0)
            decentral.compare(NETWORKS["resnet"](), "ring", [METHODS["a2cid2"]], **options)
    assert len(evaluations) == 3


@pytest.mark.xslow
@DIRECTIONS
def test_a_sweep_of_a_spec_gets_a_later_stop(first, second, tmp_path):
    spec = {
        "name": "moved",
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "image_classifier", "network": {"kind": "mlp", "hidden": [4]}},
        "algorithm": [{"kind": "gossip", "optimizer": {"learning_rate": 0.1}}],
        "record": {"count": 1},
        "stop": 2.0,
    }
    with on(first):
        decentral.sweep(spec, {"topology.n": [4]}, out=tmp_path)
        (begun,) = decentral.load(tmp_path)
        executor = begun.info["executor"]
    with on(second):
        decentral.resume(tmp_path, stop=4.0)
    (result,) = decentral.load(tmp_path)
    assert result.info["executor"] == executor
    # A restart would have only one evaluation after the first.
    assert result.metrics["time_s"].tolist() == [[0, 2, 4]]
