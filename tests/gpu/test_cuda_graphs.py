"""A PyTorch gradient is replayed as a CUDA graph only if that changes nothing."""

import contextlib
import gc
import random
from unittest import mock

import numpy as np
import pytest

import decentral
from tests.gpu.comparison import gpu, has_gpu, on, relative_difference
from tests.gpu.workloads import simulate

torch = pytest.importorskip("torch")
cuda_graphs = pytest.importorskip("decentral.model.torch_models.cuda_graphs")
checkpoint = pytest.importorskip("torch.utils.checkpoint").checkpoint
emulate_graphs = pytest.importorskip("tests.gpu.emulated_graphs").emulate_graphs
nn = torch.nn
pytestmark = pytest.mark.slow

SETTINGS = {"temperature": 1.0}


class Network(nn.Module):
    """Two layers, between which a function of the module and the activations is applied."""

    def __init__(self, function):
        super().__init__()
        self.first = nn.Sequential(nn.Linear(6, 16, bias=False), nn.BatchNorm1d(16), nn.Tanh())
        self.recurrent = nn.GRU(16, 16) if function is recurrent else None
        self.last = nn.Linear(16, 3)
        self.function = function
        self.generator = np.random.default_rng(0)
        self.calls = 0.0

    def forward(self, inputs):
        return self.last(self.function(self, self.first(inputs)))


def dropout(module, hidden):
    return nn.functional.dropout(hidden, 0.3, module.training)


def attention(module, hidden):
    heads = hidden.view(-1, 1, 2, 8)
    return nn.functional.scaled_dot_product_attention(heads, heads, heads).flatten(1)


def recurrent(module, hidden):
    return module.recurrent(hidden[None])[0][0]


def recomputation(module, hidden):
    return checkpoint(dropout, module, hidden, use_reentrant=False)


def edited_by_a_callback(module, hidden):
    return hidden * SETTINGS["temperature"]


def python_random(module, hidden):
    return hidden * (0.5 if random.random() < 0.2 else 1.0)


def own_generator(module, hidden):
    return hidden * module.generator.uniform(0.5, 1.5)


def counter(module, hidden):
    module.calls += 0.01
    return hidden * (1 + module.calls)


def branch(module, hidden):
    return hidden if hidden[0, 0] > 0 else 0.5 * hidden


def host_array(module, hidden):
    return hidden + torch.arange(16.0).div(16).to(hidden.device, non_blocking=True)


def other_stream(module, hidden):
    """Launch a kernel on the default stream, as a careless extension does."""
    if not has_gpu():
        return hidden
    values, ones = hidden.detach(), torch.ones_like(hidden)
    scale = torch.empty_like(hidden)
    own, default = torch.cuda.current_stream(), torch.cuda.default_stream()
    is_recorded = torch.cuda.is_current_stream_capturing()
    if not is_recorded:
        default.wait_stream(own)
    with torch.cuda.stream(default):
        torch.add(ones, values, out=scale)
    if not is_recorded:
        own.wait_stream(default)
    return hidden * scale


def forbidden_call(module, hidden):
    """Make a call that CUDA forbids in a recording, and that PyTorch does not check."""
    if has_gpu():
        torch.cuda.current_stream().query()
    return dropout(module, hidden)


IS_REPLAYED = {
    dropout: True,
    attention: True,
    edited_by_a_callback: True,
    recurrent: None,  # These depend on the version of PyTorch.
    recomputation: None,
    python_random: False,
    own_generator: False,
    counter: False,
    branch: False,
    host_array: False,
    other_stream: False,
    forbidden_call: False,
}


def train(function):
    def cool(evaluation):
        SETTINGS["temperature"] *= 0.7

    SETTINGS["temperature"] = 1.0
    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(128, 6)).astype(np.float32)
    # About one batch in six has no label.
    labels = np.where(rng.random(128) < 0.8, -100, inputs[:, :3].argmax(1))
    problem = decentral.Problem.from_torch(
        Network(function), (inputs, labels), n=4, batch_size=8, eval_batch_size=8
    )
    return simulate(problem, "a2cid2", stop=24.0, callback=cool)


@pytest.mark.filterwarnings("default")
@pytest.mark.sample(
    *("dropout", "edited_by_a_callback", "python_random", "own_generator", "counter", "branch")
)
@pytest.mark.parametrize("function", IS_REPLAYED)
def test_a_replay_computes_what_the_python_code_does(function, monkeypatch, report):
    if not has_gpu():
        emulate_graphs(monkeypatch)
    replay = cuda_graphs.Recording.replay
    with mock.patch.object(
        cuda_graphs.Recording, "replay", autospec=True, side_effect=replay
    ) as spy:
        actual = on(gpu(), lambda: train(function))
    monkeypatch.setattr(cuda_graphs, "EAGER_GRADIENTS", 10**9)
    expected = on(gpu(), lambda: train(function))
    difference = relative_difference(
        (actual.model(), actual.model_state(), actual.metrics["batch_loss"]),
        (expected.model(), expected.model_state(), expected.metrics["batch_loss"]),
    )
    report(f"{spy.call_count} replays, difference {difference:.1e}")
    assert difference < 1e-5
    needs_gpu = function in (host_array, other_stream, forbidden_call)
    if IS_REPLAYED[function] is not None and (has_gpu() or not needs_gpu):
        assert (spy.call_count > 50) == IS_REPLAYED[function]


def recorded(compute, inputs, monkeypatch):
    """Return the recording of a computation on emulated graphs, or None if it is refused."""
    emulate_graphs(monkeypatch)
    recorder = cuda_graphs.Recorder()
    recorder.record(compute, inputs)
    return recorder._recording


def test_the_code_may_reshape_its_batch_in_place(monkeypatch):
    recording = recorded(lambda batch: [2 * batch[0].squeeze_()], [torch.ones(3, 1)], monkeypatch)
    (output,) = recording.replay([torch.arange(3.0)[:, None]], seed=0)
    assert output.tolist() == [0, 2, 4]


def test_a_recording_keeps_the_tensors_that_its_kernels_read(monkeypatch):
    mask = torch.ones(3)
    recording = recorded(lambda batch: [mask * batch[0]], [torch.ones(3)], monkeypatch)
    assert mask.data_ptr() in [tensor.data_ptr() for tensor in recording.constants]


def test_a_recording_that_differs_from_its_rehearsal_is_refused(monkeypatch):
    factors = iter([1.0, 1.1])
    assert not recorded(lambda batch: [next(factors) * batch[0]], [torch.ones(3)], monkeypatch)


def test_a_failed_capture_is_followed_by_one_that_succeeds(monkeypatch):
    """Emulate PyTorch 2.11, which cleans up only if CUDA accepts the end of a capture."""
    events = []

    @contextlib.contextmanager
    def capture(graph, pool=None, **options):
        events.append("unsafe begin" if gc.isenabled() else "begin")
        yield
        if pool is not None:
            raise RuntimeError("operation failed due to a previous error during capture")
        events.append("end")

    emulate_graphs(monkeypatch)
    cuda_graphs.torch.cuda.graph = capture
    monkeypatch.setattr(
        cuda_graphs.compat, "end_allocation_to_pool", lambda *_: events.append("end of pool")
    )
    cuda_graphs.Recorder().record(lambda batch: [2 * batch[0]], [torch.ones(3)])
    assert events == ["begin", "end of pool", "begin", "end"]
    assert gc.isenabled()
