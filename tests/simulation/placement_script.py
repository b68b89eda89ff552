"""Runs on an emulated machine with a GPU, which ``test_placement.py`` starts in a new process.

Of JAX's two CPU devices, the first plays the GPU and the second the host.
"""

import contextlib
import json
import sys
import traceback
from pathlib import Path

import jax
import numpy as np
from jax._src import compiler
from jax._src.interpreters import pxla

GPU, HOST = jax.local_devices()
_local_devices = jax.local_devices
jax.local_devices = lambda process_index=None, backend=None: (
    [HOST] if backend == "cpu" else _local_devices(process_index)
)

import decentral  # noqa: E402
from decentral._internal.arrays import default_device  # noqa: E402
from decentral.executor import choice  # noqa: E402
from decentral.simulation import outcome  # noqa: E402
from decentral.storage import provenance  # noqa: E402

outcome.device_name = lambda: "gpu" if default_device() == GPU else "cpu"
provenance.device_entry = lambda: {"platform": outcome.device_name()}
uses_of_gpu = []


def _spy(module, name, devices_of):
    original = getattr(module, name)

    def call(*arguments, **options):
        if GPU in devices_of(*arguments, **options):
            frames = [f for f in traceback.extract_stack() if "site-packages" not in f.filename]
            uses_of_gpu.append(f"{name}: {[f'{f.filename}:{f.lineno}' for f in frames[-4:-1]]}")
        return original(*arguments, **options)

    setattr(module, name, call)


_spy(compiler, "compile_or_get_cached", lambda _, __, devices, *a, **k: list(devices.flat))
_spy(pxla, "batched_device_put", lambda _, __, ___, devices, *a, **k: devices)


@contextlib.contextmanager
def without_gpu():
    """Assert that a block compiles nothing for the GPU, and puts nothing on it."""
    uses_of_gpu.clear()
    before = jax.live_arrays()
    yield
    assert not uses_of_gpu, "\n".join(dict.fromkeys(uses_of_gpu))
    new = set(map(id, jax.live_arrays())) - set(map(id, before))
    assert not [a.shape for a in jax.live_arrays() if id(a) in new and GPU in a.devices()]
    assert jax.config.jax_default_device is None


def simulate(problem, **options):
    gossip = decentral.Gossip({"kind": "sgd", "learning_rate": 0.1})
    options = {"stop": 2.0, "record": decentral.Record(count=2)} | options
    return decentral.simulate(problem, "ring", gossip, **options)


def read(result):
    """Read all that a result computes on demand, and return its device."""
    result.model(), result.final, dict(result.checkpoint() or {})
    return dict(result.info)["device"]


def regression(params):
    x = np.random.default_rng(0).normal(size=(24, 2)).astype(np.float32)
    return decentral.Problem.from_loss(lambda w, x: ((x @ w - 1) ** 2).mean(), params, x, n=3)


SPEC = {
    "name": "tiny",
    "topology": {"kind": "ring", "n": 3},
    "problem": {"kind": "quadratic", "d": 2},
    "algorithm": [{"kind": "gossip"}],
    "stop": {"kind": "time", "time_s": 2.0},
    "record": {"count": 2},
}


def small_runs(folder):
    with without_gpu():
        quadratic = decentral.problem.quadratic(n=3, d=2)
        result = simulate(quadratic)
        assert read(result) == "cpu"
        assert read(decentral.resume(result, stop=4.0)) == "cpu"
        gossip = decentral.Gossip({"kind": "sgd", "learning_rate": 0.1})
        assert read(decentral.replay(result.trace, quadratic, gossip)) == "cpu"
        assert decentral.problem.least_squares(n=3, d=2).optimal_value is not None
        result.save(folder / "saved")
        assert read(simulate(regression(np.zeros(2)), executor="sequential")) == "cpu"


def chosen_devices(folder):
    quadratic = decentral.problem.quadratic(n=3, d=2)
    on_cpu = simulate(quadratic)
    with jax.default_device(GPU):
        on_gpu = simulate(quadratic)
    assert read(on_gpu) == "gpu"
    np.testing.assert_array_equal(on_gpu.model(), on_cpu.model())
    pinned = regression(jax.device_put(np.zeros(2, np.float32), GPU))
    for problem, devices in [(pinned, None), (quadratic, 1)]:
        with choice.on_device_for(problem, devices):
            assert default_device() == GPU
    # An array that merely lies on the GPU is no choice.
    assert read(simulate(regression(jax.numpy.zeros(2)))) == "cpu"


def folders(folder):
    with without_gpu():
        decentral.run(SPEC, out=folder / "run", plot=False)
        assert read(decentral.resume(folder / "run", stop=4.0, plot=False)[0]) == "cpu"
        tune = {"optimizer.learning_rate": [0.01, 0.1], "seeds": 1}
        tuned = decentral.compare(
            SPEC["problem"], SPEC["topology"], ["gossip"], stop=2.0, tune=tune
        )
        assert read(tuned[0]) == "cpu"
    manifest = json.loads((folder / "run" / "manifest.json").read_text())
    assert manifest["device"]["platform"] == "cpu"


def mixed_sweep(folder):
    choice.ACCELERATOR_FLOPS = 200
    grid = {"problem.d": [2, 16], "algorithm.gossip.optimizer.learning_rate": [0.01, 0.02]}
    sweep = decentral.sweep(SPEC, grid, out=folder / "sweep", launcher="inline")
    for run in sweep:
        expected = "cpu" if run.set["problem.d"] == 2 else "gpu"
        (result,) = decentral.load(folder / "sweep" / "runs" / run.id)
        assert result.info["device"] == result.place.run.manifest.device["platform"] == expected


def pytorch(folder):
    import torch

    torch.manual_seed(0)
    x = np.random.default_rng(0).normal(size=(24, 2)).astype(np.float32)
    data = x, (x[:, 0] > 0).astype(np.int64)
    module = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
    torch.cuda.is_available = lambda: False  # Such a PyTorch cannot read the arrays of a GPU.
    with without_gpu():
        problem = decentral.Problem.from_torch(module, data, n=3, batch_size=4, stages=module)
        assert read(simulate(problem)) == "cpu"

    def loss_for_gpu(module, batch):
        assert default_device() == GPU
        return module(batch[0]).square().mean()

    problem = decentral.Problem.from_torch(module, data, loss_for_gpu, n=3, batch_size=4)
    with choice.on_device_for(problem):
        assert default_device() == GPU


if __name__ == "__main__":
    for case in sys.argv[2:]:
        globals()[case](Path(sys.argv[1]))
