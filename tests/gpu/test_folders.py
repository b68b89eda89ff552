"""Runs continue on the GPU, and move between it and the CPU."""

import os
import subprocess
import sys

import jax
import pytest

import decentral
from decentral.experiment.checkpoints import Checkpoints
from tests.gpu.comparison import MARKS, TF32, WITH_RELU, assert_agree, cpu, gpu, has_gpu, on
from tests.gpu.workloads import METHODS, NETWORKS, settings, simulate
from tests.helpers.paths import ROOT

pytestmark = MARKS

DEVICES = {"cpu": cpu, "gpu": gpu}
TIMES_S = (0.0, 4.0, 8.0, 12.0)
RECORD = decentral.Record(times_s=TIMES_S)
SPEC = """
name = "sweep"
topology = { kind = "ring", n = 4 }
problem = { kind = "language_model", width = 16, heads = 1, layers = 1, eval_samples = 8 }
algorithm = [{ kind = "gossip", optimizer.learning_rate = 0.1 }]
stop = 6.0
record.count = 2
"""


@pytest.mark.sample("jax-sequential-cpu-gpu")
@pytest.mark.parametrize(("first", "second"), [("gpu", "gpu"), ("cpu", "gpu"), ("gpu", "cpu")])
@pytest.mark.parametrize(
    ("network", "executor"), [("jax", "batched"), ("jax", "sequential"), ("torch", "auto")]
)
def test_an_interrupted_folder_continues(
    network, executor, first, second, tmp_path, monkeypatch, report
):
    monkeypatch.setattr(Checkpoints, "after_step", Checkpoints.write)
    evaluated = []

    def interrupt(evaluation):
        evaluated.append(evaluation.record)
        if evaluated == [0, 1, 2]:
            raise KeyboardInterrupt

    def compute(**options):
        options = settings(record=RECORD, executor=executor, **options)
        (result,) = decentral.compare(NETWORKS[network](), "ring", [METHODS["a2cid2"]], **options)
        return result

    folder = {"out": tmp_path / "run", "callback": interrupt}
    with pytest.raises(KeyboardInterrupt):
        on(DEVICES[first](), lambda: compute(**folder))
    resumed = on(DEVICES[second](), lambda: compute(**folder, resume=True))
    assert evaluated == [0, 1, 2, 2, 3], "The run began again."
    assert_agree(resumed, on(cpu(), compute), TF32, report)

    # The first device finds the result finished.
    evaluated.clear()
    with jax.default_device(DEVICES[first]()):
        assert_agree(compute(**folder, resume=True), resumed, 0.0, lambda line: None)
    assert not evaluated


@pytest.mark.xslow
@pytest.mark.parametrize(("first", "second"), [("cpu", "gpu"), ("gpu", "cpu")])
@pytest.mark.parametrize("network", ["resnet", "torch"])
def test_a_result_continues_to_a_later_stop(network, first, second, report):
    def compute(stop, **options):
        record = decentral.Record(times_s=tuple(time_s for time_s in TIMES_S if time_s <= stop))
        return simulate(NETWORKS[network](), "a2cid2", stop=stop, record=record, **options)

    begun = on(DEVICES[first](), lambda: compute(4.0))
    continued = on(DEVICES[second](), lambda: compute(8.0, resume_from=begun))
    assert continued.info["executor"] == begun.info["executor"]
    limit = WITH_RELU if network == "resnet" else TF32
    assert_agree(continued, on(cpu(), lambda: compute(8.0)), limit, report)


@pytest.mark.xslow
def test_a_sweep_in_two_processes(tmp_path, report):
    (tmp_path / "spec.toml").write_text(SPEC)
    command = [sys.executable, "-m", "decentral", "sweep", "spec.toml", "--out", "gpu"]
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    variables = {
        "JAX_PLATFORMS": "cuda,cpu" if has_gpu() else "cpu",
        "PYTHONPATH": os.pathsep.join(paths),
    }
    # Runs with different numbers of workers are separate tasks.
    done = subprocess.run(
        [*command, "--set", "topology.n=3,4", "--launcher", "spawn:2"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    axes = {"topology.n": [3, 4]}
    on(cpu(), lambda: decentral.sweep(tmp_path / "spec.toml", axes, out=tmp_path / "cpu"))
    actual, expected = (list(decentral.load(tmp_path / name)) for name in ("gpu", "cpu"))
    assert len(actual) == 2
    for ours, theirs in zip(actual, expected, strict=True):
        assert_agree(ours, theirs, TF32, report)
