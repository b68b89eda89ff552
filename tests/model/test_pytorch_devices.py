"""PyTorch shares buffers, GPUs and their memory with JAX.

CUDA is emulated, so only the adapter's logic is tested.
"""

import os
from types import SimpleNamespace
from unittest import mock

import jax
import numpy as np
import pytest

from decentral import Gossip, Problem, Record, simulate
from decentral._internal import compat
from decentral._internal.jaxpr.kernel import Kernel
from decentral._internal.jaxpr.packing import Packed
from decentral._internal.random_keys import HostKey
from tests.helpers.errors import raises_invalid, warns_with

torch = pytest.importorskip("torch")
torch_devices = pytest.importorskip("decentral.model.torch_models.devices")
Profile = pytest.importorskip("decentral.model.torch_models.profile").Profile
observed_loss = pytest.importorskip("decentral.model.torch_models.losses").observed_loss
nn = torch.nn
pytestmark = pytest.mark.slow

CPU = jax.devices("cpu")[0]
DATA = np.random.default_rng(0).normal(size=(32, 3)), np.arange(32) % 2


def gpu(**report):
    return SimpleNamespace(platform="gpu", local_hardware_id=1, memory_stats=lambda: report)


@pytest.fixture
def cuda(monkeypatch):
    """Replace ``torch.cuda`` for the module that handles devices, and select the second GPU."""
    emulated = mock.MagicMock()
    monkeypatch.setattr(torch_devices, "torch", emulated)
    monkeypatch.setattr(torch_devices, "torch_device", lambda device: torch.device("cuda:1"))
    return emulated.cuda


def test_packed_tensors_take_one_transfer_per_buffer():
    module = nn.Sequential(
        nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.BatchNorm1d(5), nn.Linear(5, 2)
    )
    module.unused = nn.Parameter(torch.ones(()))
    problem = Problem.from_torch(module, DATA, n=2, batch_size=8, accumulate=2)
    params = problem.initial(None)
    state = problem.model.initial_state()
    batches, key = problem.batch(0, 0)
    expected = problem.model.gradient(params, state, batches, key, CPU)
    packed = [Packed.of(params, params), Packed.of(state, params)]
    with mock.patch.object(torch, "from_dlpack", wraps=torch.from_dlpack) as imports:
        loss, gradient, new_state = problem.model.packed_gradient(
            *packed, batches, HostKey.of(key), CPU
        )
    assert imports.call_count == 3  # The parameters, the statistics and their counters.
    actual = (loss, gradient.unpack(), new_state.unpack())
    jax.tree.map(lambda *pair: np.testing.assert_allclose(*pair, atol=1e-6), actual, expected)
    jax.tree.map(np.testing.assert_array_equal, packed[1].unpack(), state)


def test_a_module_on_a_gpu_is_not_trained_on_the_cpu():
    class OnGpu(nn.Parameter):
        device = torch.device("cuda:0")

    module = nn.Linear(3, 2)
    module.weight = OnGpu(module.weight.data)
    with raises_invalid("module", "jax[cuda12]", "module.cpu()"):
        Problem.from_torch(module, DATA, n=2)


def test_pytorch_computes_on_the_stream_of_jax_without_waiting(cuda, monkeypatch):
    shared, own = mock.Mock(), cuda.current_stream.return_value
    monkeypatch.setattr(torch_devices, "_stream_of_jax", lambda device: shared)
    with torch_devices.borrowed(CPU) as target:
        cuda.device.assert_called_once_with(target)
        cuda.device.return_value.__enter__.assert_called_once()
        cuda.stream.assert_called_once_with(shared)
        cuda.stream.return_value.__enter__.assert_called_once()
        shared.wait_stream.assert_called_once_with(own)
        own.wait_stream.assert_not_called()
    own.wait_stream.assert_called_once_with(shared)
    cuda.synchronize.assert_not_called()


def test_a_cpu_adds_up_the_weight_of_a_loss_without_operators():
    """They would take time, and change the digest by which stored runs know their problem."""
    logits, labels = torch.zeros(3, 2), torch.tensor([0, 1, -100])
    loss = observed_loss(lambda: nn.functional.cross_entropy(logits, labels))
    assert type(loss.weight) is float
    assert loss.weight == 2


def test_preallocation_is_reported_unless_it_was_requested(monkeypatch):
    assert "XLA_PYTHON_CLIENT_PREALLOCATE" in os.environ
    monkeypatch.setenv("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    torch_devices.warn_of_preallocation(gpu(pool_bytes=2, bytes_limit=75))
    with warns_with(UserWarning, "XLA_PYTHON_CLIENT_PREALLOCATE=false"):
        torch_devices.warn_of_preallocation(gpu(pool_bytes=75, bytes_limit=75))
    monkeypatch.setenv("XLA_PYTHON_CLIENT_PREALLOCATE", "true")
    torch_devices.warn_of_preallocation(gpu(pool_bytes=75, bytes_limit=75))


def test_free_memory_accounts_for_other_processes(cuda, monkeypatch):
    cuda.mem_get_info.return_value = (60, 100)
    cuda.memory_reserved.return_value = 5
    assert torch_devices.unreserved_bytes(gpu(pool_bytes=10)) == 60
    monkeypatch.setenv("DECENTRAL_PROCESSES_PER_GPU", "2")
    assert torch_devices.unreserved_bytes(gpu(pool_bytes=10)) == 35


def train(problem, **options):
    return simulate(
        problem,
        "complete",
        Gossip({"learning_rate": 0.1}),
        stop=3.0,
        record=Record(count=1),
        **options,
    )


def test_states_leave_room_for_the_memory_of_pytorch(monkeypatch):
    problem = Problem.from_torch(nn.Linear(3, 512), DATA, n=16, batch_size=2)
    gradient_bytes = problem.working_bytes(CPU)
    monkeypatch.setattr(problem.model, "free_bytes", lambda device: gradient_bytes - 1)
    with raises_invalid("memory", "outside JAX's memory pool"):
        train(problem)
    monkeypatch.setattr(problem.model, "free_bytes", lambda device: gradient_bytes + 1)
    with raises_invalid("memory", "single event"):
        train(problem)


def test_reading_ahead_changes_neither_augmentation_nor_dropout():
    def collate(samples):
        inputs, labels = torch.utils.data.default_collate(samples)
        return inputs + torch.randn_like(inputs), labels

    torch.manual_seed(0)  # Some initial weights cause a warning about the size of the batch.
    module = nn.Sequential(nn.Dropout(0.3), nn.Linear(3, 2))
    problem = Problem.from_torch(module, DATA, n=2, batch_size=4, collate=collate)
    with mock.patch("decentral.data.prefetch.Prefetcher.start") as skipped:
        expected = train(problem).model()
    assert skipped.called
    jax.tree.map(np.testing.assert_array_equal, train(problem).model(), expected)


def test_several_devices_in_one_process_are_pointed_to_torchrun(monkeypatch):
    monkeypatch.setattr("decentral.Devices.chosen", lambda self: [CPU, CPU])
    with warns_with(UserWarning, "torchrun --nproc-per-node 2"):
        train(Problem.from_torch(nn.Linear(3, 2), DATA, n=2), devices=2)


@pytest.mark.filterwarnings("ignore:LSTM with projections is not supported with oneDNN")
@pytest.mark.parametrize(
    ("kind", "mode", "options"),
    [
        (nn.RNN, 1, {"bias": False}),
        (nn.LSTM, 2, {"num_layers": 2, "bidirectional": True, "batch_first": True}),
        (nn.LSTM, 2, {"num_layers": 2, "proj_size": 3}),
        (nn.GRU, 3, {"num_layers": 3, "bidirectional": True}),
    ],
)
def test_recurrent_layers_count_the_same_flops_with_cudnn(kind, mode, options):
    layer = kind(6, 8, **options)
    sequence = torch.zeros(5, 4, 6)
    with Profile({}) as on_cpu:
        output, _ = layer(sequence)
        on_cpu.is_forward = False
        output.sum().backward()

    weights = [weight.detach().to("meta") for weight in layer.parameters()]
    count = len(layer.all_weights)
    samples = 5 if layer.batch_first else 4
    hidden = torch.zeros(count, samples, layer.proj_size or 8, device="meta")
    cell = torch.zeros(count, samples, 8, device="meta") if mode == 2 else None
    operands = sequence.to("meta"), weights, len(weights) // count, None, hidden, cell
    sizes = mode, 8, layer.proj_size, layer.num_layers
    settings = *sizes, layer.batch_first, 0.0, True, layer.bidirectional, [], None
    # The meta device has no backward kernel, so that operator is only described.
    backward = mock.Mock(wraps=getattr(torch.ops.aten, compat.CUDNN_RNN_BACKWARD).default)
    backward.overloadpacket = getattr(torch.ops.aten, compat.CUDNN_RNN_BACKWARD)
    backward._schema = backward.overloadpacket.default._schema
    backward.return_value = ()
    with Profile({}) as on_gpu:
        output, *_ = getattr(torch.ops.aten, compat.CUDNN_RNN)(*operands, *settings)
    on_gpu.is_forward = False
    needed = [False, False, False, True]
    arguments = *operands, output, output, None, None, *settings, None, needed
    on_gpu.__torch_dispatch__(backward, (), arguments)

    assert on_gpu.operations.flops == on_cpu.operations.flops
    forward_flops = [
        sum(product.flops for product in profile.operations.products)
        for profile in (on_cpu, on_gpu)
    ]
    assert forward_flops[0] == forward_flops[1]
    assert not on_gpu.operations.unknown


def test_a_module_may_call_flatten_parameters(monkeypatch):
    class Network(nn.GRU):
        def forward(self, inputs):
            self.flatten_parameters()
            return super().forward(inputs[:, None])[0][:, 0]

    def move_weights(layer):  # cuDNN does this.
        with torch.no_grad():
            for weight in layer.parameters():
                weight.set_(weight.clone())

    module = Network(3, 2, batch_first=True)
    monkeypatch.setattr(nn.RNNBase, "flatten_parameters", move_weights)
    Problem.from_torch(module, DATA, n=2)
    assert "flatten_parameters" not in vars(module)


def test_a_run_survives_that_a_gpu_refuses_to_donate_viewed_weights(monkeypatch):
    problem = Problem.from_torch(nn.Linear(3, 2), DATA, n=2, batch_size=8)
    compile_call = Kernel.executable
    refused = []

    def executable(kernel, call, device):
        def run(*values):
            if call.donated and not (refused and refused[-1]):
                refused.append({value.unsafe_buffer_pointer() for value in values[: call.donated]})
                message = "INVALID_ARGUMENT: Donation requested for buffer with external reference"
                raise jax.errors.JaxRuntimeError(message)
            if call.donated:
                assert values[0].unsafe_buffer_pointer() not in refused[-1]
                refused[-1] = None
            return compile_call(kernel, call, device)(*values)

        return run

    def losses():
        result = simulate(problem, "complete", Gossip(0.1), stop=4.0, record=Record(count=2))
        return result.metrics["loss"]

    monkeypatch.setattr("decentral.executor.sequential.runner.SMALLEST_DONATED_BYTES", 0)
    expected = losses()
    monkeypatch.setattr(Kernel, "executable", executable)
    np.testing.assert_array_equal(losses(), expected)
    assert refused
