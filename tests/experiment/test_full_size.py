"""The full-size specs, on small generated files in the real formats."""

import subprocess
import sys
import tomllib

import jax
import numpy as np
import pytest

import decentral
from tests.helpers.image_files import write_cifar, write_idx
from tests.helpers.paths import ROOT

pytestmark = pytest.mark.slow
FULL = ROOT / "experiments" / "full"


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_cifar(tmp_path / "data/cifar-10-batches-bin")
    write_idx(tmp_path / "data/mnist")
    (tmp_path / "data/openwebtext").mkdir()
    for part in ("training", "validation"):
        np.random.default_rng(0).integers(50257, size=400, dtype=np.uint16).tofile(
            f"data/openwebtext/{part}.bin"
        )


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore:.*(feedback.threshold|schedule ends after)")
@pytest.mark.parametrize("name", [path.stem for path in sorted(FULL.glob("*.toml"))])
def test_a_few_steps_change_every_model(name):
    for result in decentral.run(f"full/{name}", smoke=True, out="run"):
        first, last = result.metrics["validation_loss"][0]
        assert np.isfinite(last)
        assert last != first


def test_the_token_files_hold_every_document_once(tmp_path):
    pytest.importorskip("datasets")
    (tmp_path / "source").mkdir()
    (tmp_path / "source/train.txt").write_text("Hello world\n" * 40)
    subprocess.run(
        [sys.executable, ROOT / "tools/openwebtext.py", "--source", "source"], check=True
    )
    document = [15496, 995, 50256]
    assert np.fromfile("data/openwebtext/training.bin", np.uint16).tolist() == 38 * document
    assert np.fromfile("data/openwebtext/validation.bin", np.uint16).tolist() == 2 * document


def torch_logits(params, images):
    """ResNet-18 in training mode, with PyTorch's functions on our parameters."""
    from torch.nn import functional

    def layer(x, conv, norm, stride=1):
        weight = conv["weight"].permute(3, 2, 0, 1)
        x = functional.conv2d(x, weight, stride=stride, padding=weight.shape[-1] // 2)
        return functional.batch_norm(x, None, None, norm["scale"], norm["bias"], training=True)

    stem, *blocks, head = params
    x = layer(images.permute(0, 3, 1, 2), **stem).relu()
    for block in blocks:
        stride = 2 if "shortcut" in block else 1
        shortcut = layer(x, **block["shortcut"], stride=2) if "shortcut" in block else x
        hidden = layer(x, block["conv_1"], block["norm_1"], stride).relu()
        x = (layer(hidden, block["conv_2"], block["norm_2"]) + shortcut).relu()
    return x.mean((2, 3)) @ head["weight"] + head["bias"]


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore:.*schedule ends after")
def test_three_steps_of_the_a2cid2_recipe_equal_a_pytorch_loop():
    torch = pytest.importorskip("torch")
    spec = tomllib.loads((FULL / "a2cid2_cifar10.toml").read_text())
    settings = {key: value for key, value in spec["problem"].items() if key != "kind"}
    assert (
        decentral.problem.image_classifier(1, **settings | {"batch_size": 5}).n_parameters
        == 11_173_962
    )
    # The crops and flips have their own test. Two narrow groups have both kinds of blocks.
    changes = {
        "network": {"kind": "resnet18", "widths": [4, 8], "blocks_per_group": 1},
        "crop": 0,
        "flip": False,
        "downsample": 2,
        "batch_size": 5,
        "eval_samples": 1,
        "dtype": "float64",
    }
    problem = decentral.problem.image_classifier(1, **settings | changes)
    initial = jax.tree.map(np.array, problem.initial(jax.random.key(0)))
    record = decentral.Record(count=1, evaluate=False)
    stop = decentral.StopAtGradients(3)
    result = decentral.simulate(
        problem, "ring", spec["algorithm"][0], stop=stop, record=record, initial=initial
    )

    params = jax.tree.map(lambda leaf: torch.tensor(leaf, requires_grad=True), initial)
    tensors = jax.tree.leaves(params)
    groups = [
        {"params": [tensor for tensor in tensors if tensor.ndim > 1], "weight_decay": 5e-4},
        {"params": [tensor for tensor in tensors if tensor.ndim == 1]},
    ]
    optimizer = torch.optim.SGD(groups, lr=0.1, momentum=0.9)
    warmup = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: 1 + 31 * step / 50
    )  # An epoch has 10 steps.
    pixels, _ = problem.data[0].read_all()
    for step in range(3):
        ((images, labels),), _ = problem.batch(0, step)
        images = (images - pixels.mean((0, 1, 2))) / pixels.std((0, 1, 2))
        optimizer.zero_grad()
        logits = torch_logits(params, torch.tensor(images))
        torch.nn.functional.cross_entropy(logits, torch.tensor(labels).long()).backward()
        torch.nn.utils.clip_grad_norm_(tensors, 1.0)
        optimizer.step()
        warmup.step()
    for ours, theirs in zip(jax.tree.leaves(result.model()), tensors, strict=True):
        # PyTorch adds 1e-6 to the norm.
        np.testing.assert_allclose(ours, theirs.detach().numpy(), atol=1e-6)
