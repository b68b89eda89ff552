"""The PyTorch adapter computes what PyTorch computes, leaves the user's objects alone, and
rejects what cannot work.
"""

import copy
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from decentral import Problem
from decentral.problem import Tokens
from tests.helpers.errors import raises_invalid, warns_with

torch = pytest.importorskip("torch")
nn, F = torch.nn, torch.nn.functional
pytestmark = pytest.mark.slow

CPU = jax.devices("cpu")[0]
X = np.random.default_rng(0).normal(size=(64, 6))
DATA = X, (X[:, 0] > 0).astype(np.int32) + (X[:, 1] > 0)
TOKENS = np.random.default_rng(0).integers(32, size=20_000)


@pytest.fixture(autouse=True)
def default_settings():
    torch.manual_seed(0)
    with jax.enable_x64(False):
        yield


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 3)
        self.dropout, self.unused = nn.Dropout(0.3), nn.Parameter(torch.ones(1, 2))
        self.register_buffer("mask", torch.ones(8))

    def hidden(self, x):
        return self.dropout(self.norm(self.first(x)).tanh()) * self.mask

    def forward(self, x):
        return self.last(self.hidden(x))


def gpt2(**settings):
    transformers = pytest.importorskip("transformers")
    sizes = {
        "vocab_size": 32,
        "n_embd": 16,
        "n_layer": 1,
        "n_head": 2,
        "n_positions": 64,
    } | settings
    return transformers.GPT2LMHeadModel(
        transformers.GPT2Config(bos_token_id=0, eos_token_id=0, **sizes)
    )


def make(module, data=DATA, **options):
    return Problem.from_torch(module, data, **{"n": 2, "batch_size": 8} | options)


def first_gradient(problem, step=0):
    model = problem.model
    return model.gradient(
        problem.initial(None), model.initial_state(), *problem.batch(0, step), CPU
    )


def classification_loss(module, batch):
    return F.cross_entropy(module(batch[0].float()), batch[1].long())


def assert_equals_backward(problem, module, loss=classification_loss):
    """Compare the first gradient of a problem with an ordinary backward pass of ``module``."""
    found_loss, gradient, state = first_gradient(problem)
    batches, key = problem.batch(0, 0)
    torch.manual_seed(int(jax.random.bits(key, dtype="uint32")))
    expected = sum(loss(module, jax.tree.map(torch.tensor, batch)) for batch in batches) / len(
        batches
    )
    expected.backward()
    assert found_loss == pytest.approx(expected.item(), rel=1e-5)
    trainable = {name: tensor for name, tensor in module.named_parameters() if tensor.requires_grad}
    assert set(gradient) == set(trainable)
    for name, tensor in trainable.items():
        wanted = torch.zeros_like(tensor) if tensor.grad is None else tensor.grad.to_dense()
        np.testing.assert_allclose(gradient[name], wanted, atol=1e-6, rtol=1e-4, err_msg=name)
    for name, value in (state or {}).items():
        np.testing.assert_allclose(value, module.get_buffer(name), atol=1e-6, err_msg=name)


@pytest.mark.parametrize("accumulate", [1, 3])
def test_gradient_and_statistics_equal_those_of_backward(accumulate):
    module = Net()
    module.first.bias.requires_grad = False
    problem = make(module, accumulate=accumulate)
    assert set(problem.model.initial_state()) == {
        "norm.running_mean",
        "norm.running_var",
        "norm.num_batches_tracked",
    }
    assert_equals_backward(problem, module)


def test_buffers_keep_their_dtypes_except_that_int64_is_stored_as_int32():
    module = nn.Linear(6, 3)
    dtypes = {"int64": "int32", "int8": "int8", "bool": "bool", "float32": "float32"}
    for name in dtypes:
        module.register_buffer(f"of_{name}", torch.ones(2, dtype=getattr(torch, name)))
    problem = make(module, state_buffers=[f"of_{name}" for name in dtypes])
    for state in (problem.model.initial_state(), first_gradient(problem)[2]):
        assert {name: state[f"of_{name}"].dtype.name for name in dtypes} == dtypes


def test_the_module_the_arrays_and_the_global_generator_are_left_alone():
    module = Net().eval()
    before, generator = copy.deepcopy(module.state_dict()), torch.get_rng_state()
    problem = make(module)
    expected = first_gradient(problem)
    assert torch.equal(generator, torch.get_rng_state())
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)
    assert not module.training
    assert all(parameter.grad is None for parameter in module.parameters())
    with torch.no_grad():
        for tensor in module.state_dict().values():
            tensor.zero_()
        jax.tree.map(np.testing.assert_array_equal, first_gradient(problem), expected)
    jax.tree.map(
        np.testing.assert_array_equal, first_gradient(pickle.loads(pickle.dumps(problem))), expected
    )
    assert not problem.model.initial_state()["norm.running_mean"].any()


def test_parameters_are_shared_without_a_copy_and_can_be_donated_afterwards():
    seen = []

    def loss(module, batch):
        seen.append(module.first.weight.data_ptr())
        return classification_loss(module, batch)

    problem = make(Net(), loss=loss)
    params = jax.tree.map(jnp.copy, problem.initial(None))
    address = params["first.weight"].unsafe_buffer_pointer()
    problem.model.gradient(params, problem.model.initial_state(), *problem.batch(0, 0), CPU)
    assert seen[-1] == address
    assert (
        jax.jit(lambda x: x + 1, donate_argnums=0)(params["first.weight"]).unsafe_buffer_pointer()
        == address
    )


def test_modes():
    module = Net()
    assert_equals_backward(make(copy.deepcopy(module).eval()), copy.deepcopy(module))
    module.norm.eval()
    problem = make(module)
    assert problem.model.initial_state() is None
    assert_equals_backward(problem, module)
    metrics = make(module, validation=DATA).evaluate_model(problem.initial(None), None, CPU)
    x, y = torch.tensor(DATA[0]).float(), torch.tensor(DATA[1]).long()
    logits = module.eval()(x).detach()
    expected = F.cross_entropy(logits, y).item(), (logits.argmax(1) == y).float().mean().item()
    assert (metrics["validation_loss"], metrics["validation_accuracy"]) == pytest.approx(expected)


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_activation_checkpointing(use_reentrant):
    from torch.utils.checkpoint import checkpoint

    class Checkpointed(Net):
        def forward(self, x):
            if not self.training:
                return super().forward(x)
            return self.last(
                checkpoint(self.hidden, x.requires_grad_(), use_reentrant=use_reentrant)
            )

    module = Checkpointed()
    assert_equals_backward(make(module), module)


def test_recurrent_layers_and_sparse_gradients():
    class Recurrent(nn.Module):
        def __init__(self):
            super().__init__()
            self.embed, self.lstm = (
                nn.Embedding(32, 8, sparse=True),
                nn.LSTM(8, 32, batch_first=True),
            )

        def forward(self, tokens):
            return self.lstm(self.embed(tokens))[0]

    module = Recurrent()
    problem = make(module, Tokens(TOKENS, 5))
    assert_equals_backward(
        problem, module, lambda net, batch: F.cross_entropy(net(batch[0]).mT, batch[1])
    )
    assert problem.gradient_flops == pytest.approx(6 * 40 * 4 * 32 * (8 + 32), rel=0.1)


@pytest.mark.filterwarnings(
    "ignore::DeprecationWarning"
)  # Importing the compiler warns about PyTorch's own code.
def test_a_compiled_module_is_unwrapped():
    module = Net()
    assert_equals_backward(make(torch.compile(module)), module)


def test_bfloat16():
    module, seen = Net(), set()
    module.last.register_forward_hook(lambda layer, inputs, output: seen.add(output.dtype))
    exact = first_gradient(make(module))[1]["last.weight"]
    for options in ({"compute_dtype": torch.bfloat16}, {}):
        seen.clear()
        problem = make(module if options else module.bfloat16(), **options)
        found = first_gradient(problem)[1]["last.weight"]
        assert seen == {torch.bfloat16}
        assert found.dtype == problem.initial(None)["last.weight"].dtype == np.float32
        np.testing.assert_allclose(found, exact, atol=0.02)


def test_hugging_face_gpt2_with_tied_weights_shifts_the_targets_once():
    module = gpt2().eval()
    problem = make(module, Tokens(TOKENS, 8))
    assert problem.n_parameters == module.num_parameters()
    assert problem.model.initial_state() is None
    assert module.config.use_cache
    assert_equals_backward(
        problem, module.train(), lambda net, b: F.cross_entropy(net(b[0]).logits.mT, b[1])
    )

    module.zero_grad()
    module.activation_checkpointing_enable()
    rows = TOKENS.reshape(-1, 8)
    problem = make(module, {"input_ids": rows, "labels": rows})
    assert_equals_backward(problem, module, lambda net, batch: net(**batch, use_cache=False).loss)


def test_a_masked_language_model_cannot_predict_the_next_token():
    transformers = pytest.importorskip("transformers")
    config = transformers.BertConfig(
        vocab_size=32,
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
        intermediate_size=8,
    )
    with raises_invalid("loss", "BertForMaskedLM"):
        make(transformers.BertForMaskedLM(config), Tokens(TOKENS, 8))


def test_a_module_that_takes_targets_as_nanogpt_does():
    class Nano(nn.Embedding):
        def forward(self, idx, targets=None):
            logits = super().forward(idx)
            return (
                (logits[:, -1:], None)
                if targets is None
                else (logits, F.cross_entropy(logits.mT, targets))
            )

    module = Nano(32, 32)
    assert_equals_backward(
        make(module, Tokens(TOKENS, 8)), module, lambda net, batch: net(*batch)[1]
    )


@pytest.mark.parametrize(("batch_size", "accumulate"), [(4, 2), (16, 1)])
def test_estimates_from_a_few_samples_match_the_profiler(batch_size, accumulate):
    module, sizes = gpt2(vocab_size=512, n_embd=128, n_layer=2), []
    module.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    problem = make(module, Tokens(TOKENS, 32), batch_size=batch_size, accumulate=accumulate)
    estimate, flops = problem.working_bytes(CPU), problem.gradient_flops
    assert max(sizes) < batch_size
    with torch.profiler.profile(profile_memory=True, acc_events=True) as profiler:
        first_gradient(problem)
    events = [
        event for event in profiler.profiler.kineto_results.events() if event.name() == "[memory]"
    ]
    peak = np.cumsum(
        [event.nbytes() for event in sorted(events, key=lambda event: event.start_ns())]
    ).max()
    assert estimate == pytest.approx(peak, rel=0.15)
    per_token = 6 * (2 * 12 * 128**2 + 512 * 128) + 12 * 2 * 32 * 128
    assert flops == pytest.approx(per_token * 32 * batch_size * accumulate, rel=0.02)


def test_the_digest_follows_the_weights_and_the_loss():
    module = Net()

    def smoothed(amount):
        return lambda net, batch: F.cross_entropy(net(batch[0]), batch[1], label_smoothing=amount)

    digest = make(module, loss=smoothed(0.1)).digest
    assert digest == make(copy.deepcopy(module), loss=smoothed(0.1)).digest
    assert digest != make(module, loss=smoothed(0.2)).digest
    assert digest != make(Net(), loss=smoothed(0.1)).digest


def test_a_buffer_that_changes_only_later_must_be_declared():
    class Rare(Net):
        def forward(self, x):
            if self.training and self.norm.num_batches_tracked == 1:
                self.mask.mul_(0.5)
            return self.last(self.dropout(self.norm(self.first(x))))

    with raises_invalid("module", "mask", "state_buffers"):
        first_gradient(make(Rare(), accumulate=2))
    assert first_gradient(make(Rare(), accumulate=2, state_buffers=["mask"]))[2]["mask"][0] == 0.5


def test_a_counter_in_a_python_attribute_is_reported():
    class Counting(Net):
        def forward(self, x):
            self.steps += 1
            return super().forward(x)

    module = Counting()
    module.steps = 0
    with warns_with(UserWarning, "steps"):
        make(module)


def hooked(change):
    module = nn.Linear(6, 3)

    def hook(layer, inputs):
        change(layer)

    module.register_forward_pre_hook(hook)
    return module


def sharing_memory():
    module = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6))
    module[1].weight.data = module[0].weight.data
    return module


@pytest.mark.parametrize(
    ("build", "datum"),
    [
        (lambda: nn.DataParallel(Net()), "DataParallel"),
        (lambda: nn.LazyLinear(3), "lazy"),
        (lambda: nn.Linear(6, 3, device="meta"), "meta"),
        (lambda: Net().half(), "float16"),
        (lambda: Net().requires_grad_(False), "requires_grad=True"),
        (lambda: hooked(lambda layer: layer.weight.data.clamp_(-9, 9)), "weight"),
        (lambda: hooked(lambda layer: setattr(layer.bias, "data", layer.bias.data + 1)), "bias"),
        (lambda: hooked(lambda layer: setattr(layer, "bias", nn.Parameter(torch.ones(3)))), "bias"),
        (sharing_memory, "1.weight"),
        (dict, "torch.nn.Module"),
    ],
)
def test_unsupported_modules(build, datum):
    with raises_invalid("module", datum):
        make(build())


def test_unsupported_losses():
    module = Net()
    for arguments in (
        {"data": (X, X[:, 0])},
        {"data": (X, DATA[1] + 3)},
        {"module": nn.Linear(6, 1)},
        {"loss": lambda net, batch: net(batch[0])},
        {"loss": lambda net, batch: classification_loss(net, batch).detach()},
        {"loss": lambda net, batch: classification_loss(module, batch)},
        {"loss": lambda batch: 0},
    ):
        with raises_invalid("loss"):
            make(**{"module": module} | arguments)
    assert module.last.weight.grad is None
    with raises_invalid("evaluate"):
        make(module, evaluate=lambda net, batch: {"accuracy": 1.0})


def test_labels_beyond_the_last_class_are_rejected_with_their_range():
    with raises_invalid("loss", 3, 0, 2):
        first_gradient(Problem.from_torch(nn.Linear(6, 3), (X, DATA[1] + 3), n=2, batch_size=4))
