"""JAX and PyTorch never read a buffer that the other one is still writing or has reused."""

import numpy as np
import pytest

import decentral
from tests.gpu.comparison import FLOAT32, MARKS, assert_devices_agree, has_gpu
from tests.gpu.workloads import CLUSTER

pytestmark = MARKS

WIDTH = 512
"""The side of a weight matrix that is large enough for its buffers to be donated."""


def squared_error(module, batch):
    return (module(batch[0]) - batch[1]).square().sum(1).mean() / 2


def regression(has_dropout):
    """Return a linear regression, which does not amplify rounding errors.

    The targets are noise, so the model is a sum of unrelated gradients in which each one shows.
    """
    torch = pytest.importorskip("torch")
    from tests.gpu.torch_layers import HostDropout

    torch.manual_seed(0)
    linear = torch.nn.Linear(WIDTH, WIDTH)
    torch.nn.init.zeros_(linear.weight)
    module = torch.nn.Sequential(HostDropout(0.1), linear) if has_dropout else linear
    inputs, targets = np.random.default_rng(0).normal(size=(2, 4160, WIDTH)).astype(np.float32)
    return decentral.Problem.from_torch(
        module,
        (inputs[64:], targets[64:]),
        squared_error,
        n=4,
        batch_size=16,
        validation=(inputs[:64], targets[:64]),
    )


@pytest.mark.sample("gossip-False")
@pytest.mark.parametrize(
    ("kind", "has_dropout"), [("gossip", False), ("acco", False), ("gossip", True)]
)
def test_thousands_of_pytorch_gradients(kind, has_dropout, report):
    # The steps are so small that the final model has not forgotten an early fault.
    algorithm = {"kind": kind, "optimizer": {"kind": "sgd", "learning_rate": 2e-3}}
    stop = decentral.StopAtGradients(3000 if has_gpu() else 40)

    def compute():
        record = decentral.Record(count=4)
        problem = regression(has_dropout)
        return decentral.simulate(
            problem, "ring", algorithm, cluster=CLUSTER, stop=stop, record=record
        )

    assert_devices_agree(compute, FLOAT32, report)
