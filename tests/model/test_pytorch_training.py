"""Runs with a PyTorch model equal hand-written loops, work with every suitable algorithm, and
load back into the model.
"""

import copy
import subprocess
import sys

import jax
import numpy as np
import pytest

import decentral
from decentral import Problem, Record, simulate, topology
from decentral.optical.feedback import as_feedback
from decentral.problem import Tokens
from tests.helpers import golden
from tests.helpers import training_loops as loops
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def default_settings():
    torch.manual_seed(0)
    with jax.enable_x64(False):
        yield


def network(width=8):
    return nn.Sequential(
        nn.Linear(6, width), nn.BatchNorm1d(width), nn.Tanh(), nn.Dropout(0.3), nn.Linear(width, 3)
    )


class Replica:
    def __init__(self, module):
        self.module = copy.deepcopy(module)
        self.params = dict(self.module.named_parameters())
        self.optimizer = torch.optim.SGD(self.params.values(), loops.LEARNING_RATE, loops.MOMENTUM)

    def arrays(self):
        return [
            {
                name: tensor.detach().numpy().copy()
                for name, tensor in named
                if tensor.is_floating_point()
            }
            for named in (self.module.named_parameters(), self.module.named_buffers())
        ]

    def assign(self, arrays):
        self.module.load_state_dict(
            {name: torch.tensor(value) for name, value in arrays.items()}, strict=False
        )

    def gradient(self, batch, key):
        torch.manual_seed(int(jax.random.bits(key, dtype="uint32")))
        self.optimizer.zero_grad()
        nn.functional.cross_entropy(
            self.module(torch.tensor(batch[0])), torch.tensor(batch[1]).long()
        ).backward()
        return {name: tensor.grad.numpy().copy() for name, tensor in self.params.items()}

    def step(self, gradient):
        for name, tensor in self.params.items():
            tensor.grad = torch.tensor(gradient[name])
        self.optimizer.step()


@pytest.mark.sample("diloco-3", "gossip-3")
@pytest.mark.parametrize(("method", "n"), loops.METHODS)
def test_a_run_equals_a_hand_written_loop(method, n):
    module = network()
    problem = Problem.from_torch(module, loops.DATA, n=n, batch_size=8)
    replicas = [Replica(module) for _ in range(n)]
    result = loops.assert_equals_hand_written_loop(method, problem, replicas)
    assert result.load_into(module, worker=0) is module
    torch.testing.assert_close(module.state_dict(), replicas[0].module.state_dict())


@pytest.mark.xslow
def test_a_saved_result_loads_into_a_model_in_a_new_process(tmp_path):
    problem = Problem.from_torch(network(), loops.DATA, n=2, validation=loops.DATA)
    ring = topology.named("complete", n=2)
    result = simulate(
        problem, ring, decentral.Gossip(loops.OPTIMIZER), stop=5.0, record=Record(count=1)
    )
    result.save(tmp_path / "run")
    code = f"""
import decentral, torch
from tests.model.test_pytorch_training import loops, network
(result,) = decentral.load({str(tmp_path / "run")!r})
x, y = map(torch.tensor, loops.DATA)
print(torch.nn.functional.cross_entropy(result.load_into(network()).eval()(x), y.long()).item())
"""
    printed = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert printed.returncode == 0, printed.stderr
    assert float(printed.stdout) == pytest.approx(
        result.metrics["validation_loss"][0, -1], rel=1e-5
    )

    for other, datum in (
        (network(9), "0.bias"),
        (network()[:4], "4.bias"),
        (network().append(nn.PReLU()), "5.weight"),
    ):
        before = copy.deepcopy(other.state_dict())
        with raises_invalid("model", datum):
            result.load_into(other)
        torch.testing.assert_close(other.state_dict(), before)
    with raises_invalid("model", "Tensor"):
        result.load_into(torch.zeros(3))


def test_gpt2_learns_and_keeps_its_tied_and_frozen_weights():
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(
        vocab_size=16, n_embd=16, n_layer=1, n_head=2, n_positions=8, bos_token_id=0, eos_token_id=0
    )
    module, tokens = transformers.GPT2LMHeadModel(config), Tokens(np.arange(801) % 16, 8)
    positions = module.transformer.wpe.weight.requires_grad_(False).clone()
    problem = Problem.from_torch(
        module, tokens, n=2, batch_size=4, validation=tokens, eval_samples=4
    )
    algorithm = decentral.DiLoCo(
        {"kind": "adamw", "learning_rate": 0.02, "weight_decay": 0.1}, local_steps=5
    )
    result = simulate(
        problem,
        topology.named("complete", n=2),
        algorithm,
        decentral.Rounds(),
        stop=30.5,
        record=Record(count=1),
    )
    assert result.metrics["validation_perplexity"][0, -1] < 2
    assert not {"lm_head.weight", "transformer.wpe.weight"} & set(result.model())
    result.load_into(module).eval()
    assert module.lm_head.weight is module.transformer.wte.weight
    assert torch.equal(module.transformer.wpe.weight, positions)
    assert module(torch.arange(8)[None]).logits.argmax(-1).tolist() == [list(range(1, 9))]


PROTOCOLS = {
    decentral.Poisson(): "gossip a2cid2 dadao",
    decentral.Mailbox(): "adpsgd sgp",
    decentral.Federated(): (
        "async_local_sgd momentum_look_ahead fedbuff ringleader decoupled_diloco"
    ),
    decentral.Federated(regions=2): "halos",
    decentral.Federated(concurrency=2, quorum=2): "fedavg",
    decentral.Server(): "sgd",
    decentral.Overlapped(): "acco dpu wp",
}
"""The algorithms that do not run in synchronous rounds, by protocol."""
UNSUPPORTED = {
    "msda": decentral.Rounds(),
    "continuized": decentral.Poisson(),
    **dict.fromkeys(("petra", "gpipe", "1f1b", "pipedream"), decentral.Pipeline()),
    "dfa": decentral.Pipeline("dfa"),
}
"""Dual methods need the conjugate of the objective, and pipelines need a model that is
divided into stages.
"""


@pytest.fixture(scope="module")
def small_problem():
    with jax.enable_x64(False):
        module = nn.Sequential(nn.BatchNorm1d(6, affine=False), nn.Linear(6, 3))
        return Problem.from_torch(module, loops.DATA, n=4, batch_size=8)


@pytest.mark.sample("sgd", "wp", "sparse_loco", "momentum_look_ahead", "gradient_tracking")
@pytest.mark.filterwarnings("ignore:ClippedGossip does not clip")
@pytest.mark.parametrize("kind", [kind for kind in golden.ALGORITHMS if kind not in UNSUPPORTED])
def test_every_algorithm_with_whole_models_runs(kind, small_problem):
    protocol = next(
        (key for key, kinds in PROTOCOLS.items() if kind in kinds.split()), decentral.Rounds()
    )
    graph = topology.named("path" if kind == "relay_sgd" else "ring", n=4)
    record = Record(count=1)
    result = simulate(
        small_problem, graph, golden.ALGORITHMS[kind], protocol, stop=8.5, record=record
    )
    assert np.isfinite(result.metrics["loss"]).all()
    assert not np.allclose(result.model()["1.weight"], small_problem.initial(None)["1.weight"])
    assert result.model_state()["0.running_mean"].mean() > 0.05


@pytest.mark.parametrize("kind", UNSUPPORTED)
def test_the_other_algorithms_are_rejected(kind, small_problem):
    is_pipeline = isinstance(UNSUPPORTED[kind], decentral.Pipeline)
    graph = (
        topology.named("pipelines", n=4, stages=2, broadcast=True)
        if is_pipeline
        else topology.named("ring", n=4)
    )
    expected = (
        ("problem", "two stages")
        if is_pipeline
        else ("algorithm", type(golden.ALGORITHMS[kind]).__name__)
    )
    with raises_invalid(*expected):
        simulate(small_problem, graph, golden.ALGORITHMS[kind], UNSUPPORTED[kind], stop=8.5)


def test_features_that_trace_the_gradient_are_rejected(small_problem):
    arguments = small_problem, topology.named("ring", n=4)
    with raises_invalid("problem", "two stages"):
        simulate(
            *arguments,
            decentral.Gossip(loops.OPTIMIZER, feedback=as_feedback({"kind": "shallow"})),
            stop=1.0,
        )


def test_the_parameters_of_a_module_can_be_the_initial_point():
    data, other = (torch.ones(8, 2), torch.zeros(8, dtype=torch.int64)), torch.nn.Linear(2, 3)
    result = decentral.simulate(
        decentral.Problem.from_torch(torch.nn.Linear(2, 3), data, n=3),
        {"kind": "ring", "n": 3},
        decentral.Gossip({"kind": "sgd", "learning_rate": 0.01}),
        stop=3.0,
        record=decentral.Record(count=1),
        initial=dict(other.named_parameters()),
    )
    expected = torch.nn.functional.cross_entropy(other(data[0]), data[1]).item()
    assert result.metrics["loss"][0, 0] == pytest.approx(expected, rel=1e-5)
