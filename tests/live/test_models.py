"""The user's own models in live runs.

Their classes are local, and therefore as little importable as those of a notebook.
"""

import jax
import numpy as np
import pytest

import decentral as dc
from decentral.live import Processes, live, verify

pytestmark = pytest.mark.slow
INPUTS = np.random.default_rng(0).normal(size=(64, 3)).astype(np.float32)
DATA = INPUTS, (INPUTS[:, 0] > 0).astype(np.int32)
SAMPLES = list(zip(*DATA, strict=True))


def unequal_batches():
    def loss(params, batch):
        return ((batch[0] @ params - batch[1]) ** 2).mean()

    return dc.Problem.from_loss(
        loss,
        np.zeros(3),
        DATA,
        n=2,
        partition=[np.arange(24), np.arange(24, 64)],
        batch_size="full",
    )


def from_torch(**options):
    nn = pytest.importorskip("torch").nn

    class Net(nn.Sequential):
        pass

    return dc.Problem.from_torch(
        Net(nn.BatchNorm1d(3), nn.Dropout(0.1), nn.Linear(3, 2)), DATA, n=2, batch_size=8, **options
    )


def local_statistics():
    return from_torch(model_state="local")


def from_flax():
    nnx = pytest.importorskip("flax.nnx")

    class Net(nnx.Module):
        def __init__(self, rngs):
            self.norm = nnx.BatchNorm(3, rngs=rngs)
            self.dropout = nnx.Dropout(0.1, rngs=rngs)
            self.head = nnx.Linear(3, 2, rngs=rngs)

        def __call__(self, x):
            return self.head(self.dropout(self.norm(x)))

    return dc.Problem.from_flax(Net(nnx.Rngs(0)), SAMPLES, n=2)


def from_equinox():
    eqx = pytest.importorskip("equinox")

    class Net(eqx.Module):
        norm: eqx.nn.BatchNorm
        head: eqx.nn.MLP

        def __init__(self, key):
            self.norm = eqx.nn.BatchNorm(3, "batch", mode="ema")
            self.head = eqx.nn.MLP(3, 2, 4, 1, key=key)

        def __call__(self, x, state):
            x, state = self.norm(x, state)
            return self.head(x), state

    model, state = eqx.nn.make_with_state(Net)(jax.random.key(0))
    return dc.Problem.from_equinox(model, SAMPLES, state=state, n=2)


@pytest.mark.sample(
    "unequal_batches-algorithm0-None",
    "from_torch-algorithm1-None",
    "from_torch-algorithm3-protocol3",
)
@pytest.mark.parametrize(
    ("build", "algorithm", "protocol"),
    [
        (unequal_batches, dc.DPSGD(0.1), None),
        (from_torch, dc.Gossip(0.1), None),
        (from_torch, dc.SGD(0.1), dc.AllReduce(accumulate=2)),
        (from_torch, dc.SGD(0.1), dc.Server(batch=4)),
        (local_statistics, dc.FedBuff(0.1, local_steps=2), None),
        (from_flax, dc.SGD(0.1), dc.Server()),
        (from_equinox, dc.DiLoCo(0.1, local_steps=4), None),
    ],
)
def test_a_model_trains_live_and_is_verified(pool, build, algorithm, protocol):
    result = live(
        build(),
        dc.topology.named("path", n=2),
        algorithm,
        protocol,
        stop=dc.StopAtGradients(24),
        record=dc.Record(count=2),
        processes=Processes(pool),
    )
    verification = verify(result, launcher=pool)
    assert verification
    assert verification.runs[0].rounding == pytest.approx(0, abs=1e-5)
    assert result.metrics["loss"][0, -1] < result.metrics["loss"][0, 0]
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(result.model()))


@pytest.mark.xslow
def test_a_live_run_that_moves_an_unused_parameter_says_so_and_is_verified(pool):
    torch = pytest.importorskip("torch")

    class Net(torch.nn.Linear):
        def forward(self, inputs):
            return inputs @ self.weight.T + (self.bias if inputs[0, 0] > 0 else 0)

    torch.manual_seed(0)
    module = Net(3, 2)
    with pytest.warns(UserWarning, match="steps that did not use it"):
        result = live(
            dc.Problem.from_torch(module, DATA, n=2, batch_size=8),
            dc.topology.named("path", n=2),
            dc.Gossip(torch.optim.AdamW(module.parameters())),
            stop=dc.StopAtGradients(24),
            record=dc.Record(count=2, evaluate=False),
            processes=Processes(pool),
        )
    assert verify(result, launcher=pool)
