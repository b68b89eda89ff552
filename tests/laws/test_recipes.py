"""Each ingredient of a PyTorch recipe gives the result of a plain loop on the same batches."""

import numpy as np
import pytest

import decentral as dc

torch = pytest.importorskip("torch")
recipes = pytest.importorskip("tests.helpers.recipes")
optim, schedulers, data = torch.optim, torch.optim.lr_scheduler, torch.utils.data
pytestmark = pytest.mark.slow

WORKERS, STEPS, BATCH_SIZE = 3, 12, 5


def adamw(module):
    return optim.AdamW(module.parameters(), lr=0.02, eps=1e-3, weight_decay=0.3), {}


def function(module):
    return adamw(module)[0], {"learning_rate": recipes.warm_cosine, "clip": 0.5}


def milestones(module):
    optimizer = optim.SGD(recipes.groups(module), lr=0.1, momentum=0.9)
    return optimizer, {"schedule": {"kind": schedulers.MultiStepLR(optimizer, [1, 3]), "every": 2}}


def by_epoch(module):
    optimizer = optim.SGD(module.parameters(), lr=0.3)
    scheduler = schedulers.ExponentialLR(optimizer, 0.5)
    return optimizer, {"schedule": {"kind": scheduler, "every": "epoch"}}


def one_cycle(module):
    optimizer = optim.AdamW(recipes.groups(module), eps=1e-3)
    scheduler = schedulers.OneCycleLR(optimizer, [0.05, 0.02], total_steps=3 * STEPS)
    return optimizer, {"schedule": {"kind": scheduler, "every": 1}}


def common_floor(module):
    """The groups end at one rate, so that their ratio changes."""
    optimizer = optim.SGD(recipes.groups(module), lr=0.1, momentum=0.9)
    scheduler = schedulers.CosineAnnealingLR(optimizer, 4, 0.01)
    return optimizer, {"schedule": {"kind": scheduler, "every": "epoch"}}


class SecondBeta:
    """A scheduler like those of timm, which is told the number of updates."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    def step(self, epoch):
        pass

    def step_update(self, updates):
        self.optimizer.param_groups[0]["betas"] = 0.9, 1 - 0.5 / updates


def second_beta(module):
    optimizer, _ = adamw(module)
    return optimizer, {"schedule": {"kind": SecondBeta(optimizer), "every": 1}}


def only_decay(module):
    return optim.SGD(module.parameters(), lr=0.1, weight_decay=0.3), {}


def unusual(module):
    return recipes.Unusual(recipes.groups(module)), {"clip": 0.8}


def adagrad(module):
    optimizer = optim.Adagrad(module.parameters(), initial_accumulator_value=0.1)
    return optimizer, {"learning_rate": recipes.warm_cosine}


def rarely(inputs):
    """The trial batch has two samples."""
    return len(inputs) > 2 and inputs[0, 0] > 0.5


def mostly(inputs):
    return len(inputs) == 2 or inputs[0, 0] > 0


# Each ingredient has a recipe, the batches that use the branch, and the expected kind of step.
INGREDIENTS = {
    "loader": (adamw, None, "translated"),
    "function": (function, None, "translated"),
    "milestones": (milestones, None, "translated"),
    "by_epoch": (by_epoch, rarely, "translated"),
    "one_cycle": (one_cycle, None, "own"),
    "common_floor": (common_floor, None, "translated"),
    "unusual": (unusual, rarely, "own"),
    "adagrad": (adagrad, None, "own"),
    "never_used": (adamw, lambda inputs: False, "translated"),
    "rarely_used": (adamw, rarely, "own"),
    "only_decay": (only_decay, lambda inputs: len(inputs) == 2, "own"),
    "second_beta": (second_beta, None, "own"),
    "mostly_used": (milestones, mostly, "own"),
}


@pytest.mark.sample(
    *("function-a2cid2", "by_epoch-a2cid2", "by_epoch-all_reduce", "one_cycle-all_reduce"),
    *("common_floor-diloco", "unusual-a2cid2", "rarely_used-all_reduce", "mostly_used-diloco"),
    *("adagrad-diloco", "second_beta-all_reduce", "only_decay-all_reduce"),
)
@pytest.mark.parametrize("method", ["all_reduce", "diloco", "a2cid2"])
@pytest.mark.parametrize("ingredient", INGREDIENTS)
def test_an_ingredient_equals_a_plain_loop(ingredient, method, request):
    seed = request.config.getoption("--law-seed")
    recipe, is_used, expected_step = INGREDIENTS[ingredient]
    module = recipes.network(is_used, seed)
    # Workers with their own optimizers may have epochs of different lengths.
    sizes = [17, 16, 19] if method == "all_reduce" else [17, 3, 11]
    parts = (data.TensorDataset(*recipes.samples(size, seed + size)) for size in sizes)
    loaders = [data.DataLoader(part, BATCH_SIZE, shuffle=True) for part in parts]
    problem = dc.Problem.from_torch(module, loaders)
    optimizer, arguments = recipe(module)
    result = dc.simulate(
        problem,
        "complete",
        recipes.METHODS[method](dc.Optimizer(optimizer, **arguments)),
        stop=dc.StopAtGradients(WORKERS * STEPS),
        record=dc.Record(count=3, evaluate=False),
        seeds=[seed],
    )
    epochs = list(map(len, loaders))
    expected = recipes.plain_loop(method, module, recipe, problem, result.trace, epochs, seed)
    np.testing.assert_allclose(recipes.flat(result, module), expected, atol=1e-5)
    # In an all-reduce, one worker's gradient suffices, so the step depends on the seed's batches.
    if method != "all_reduce" or ingredient not in ("rarely_used", "mostly_used"):
        assert result.info["optimizer_steps"] == {"optimizer": expected_step}
