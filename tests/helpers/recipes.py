"""PyTorch recipes, and plain loops that train with them on a problem's own batches."""

import collections
import copy
import math

import numpy as np
import torch
from torch import nn, optim

import decentral as dc

LOCAL_STEPS = 3
ETA, ALPHA_TILDE = 0.3, 0.8
METHODS = {
    "all_reduce": dc.SGD,
    "diloco": lambda optimizer: dc.DiLoCo(
        optimizer, local_steps=LOCAL_STEPS, outer_learning_rate=0.7, outer_momentum=0.9
    ),
    "a2cid2": lambda optimizer: dc.A2CiD2(optimizer, eta=ETA, alpha_tilde=ALPHA_TILDE),
}


class Network(nn.Module):
    """A perceptron, whose ``branch`` takes part only in the batches that ``is_used`` selects."""

    def __init__(self, is_used=None):
        super().__init__()
        self.first, self.branch, self.last = nn.Linear(4, 6), nn.Linear(6, 6), nn.Linear(6, 3)
        self.is_used = is_used

    def forward(self, inputs):
        hidden = self.first(inputs).tanh()
        if self.is_used is None or self.is_used(inputs):
            hidden = hidden + self.branch(hidden)
        return self.last(hidden)


def network(is_used=None, seed=0):
    torch.manual_seed(seed)
    return Network(is_used)


def samples(count=48, seed=0):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, 4, generator=generator)
    return inputs, inputs[:, :3].argmax(1)


def groups(module):
    rest = [*module.branch.parameters(), *module.last.parameters()]
    return [{"params": module.first.parameters()}, {"params": rest, "lr": 0.02}]


class Unusual(optim.Optimizer):
    """It keeps its state in every place and form that optimizers use."""

    def __init__(self, params, lr=0.1):
        super().__init__(params, {"lr": lr, "calls": 0})
        self.norms = collections.deque(maxlen=3)
        self.masks = {p: torch.arange(p.numel()).view(p.shape) % 5 > 0 for p in self.parameters()}
        self.totals = {p: torch.zeros_like(p) for p in self.parameters()}
        self.listed_totals = list(self.totals.values())

    def parameters(self):
        return [p for group in self.param_groups for p in group["params"]]

    @torch.no_grad()
    def step(self, closure=None):
        used = [p for p in self.parameters() if p.grad is not None]
        self.norms.append(np.sqrt(sum(p.grad.square().sum().item() for p in used)))
        for total in self.listed_totals:
            total *= 0.5
        for group in self.param_groups:
            group["calls"] += 1
            for p in (p for p in group["params"] if p.grad is not None):
                state = self.state[p]
                if not state:
                    state.update(count=0, new=p.grad.clone(), flips=torch.zeros_like(p).long())
                state["count"] += 1
                state["new"], state["old"] = p.grad.clone(), state["new"]
                state["flips"] += state["count"] % 2
                rate = group["lr"] * min(1, group["calls"] / 4) / (1 + np.mean(self.norms))
                self.totals[p] += state["old"]
                direction = (state["new"] + self.totals[p]) / (1 + state["flips"]).sqrt()
                p.data = p.data - rate * direction * self.masks[p]


def warm_cosine(step):
    if step < 3:
        return 0.02 * (step + 1) / 3
    return 0.011 + 0.009 * math.cos(math.pi * min(1, (step - 3) / 8))


class Learner:
    """A module with its recipe, which returns an optimizer and the arguments of dc.Optimizer."""

    def __init__(self, module, recipe, epoch, seed):
        self.module = copy.deepcopy(module)
        self.optimizer, self.arguments = recipe(self.module)
        self.epoch = epoch
        self.seed = seed
        self.steps = 0

    def step(self, problem, workers):
        self.module.zero_grad()
        for worker in workers:
            ((x, y),), _ = problem.batch(worker, self.steps, seed=self.seed)
            loss = nn.functional.cross_entropy(self.module(torch.tensor(x)), torch.tensor(y).long())
            (loss / len(workers)).backward()
        if "clip" in self.arguments:
            nn.utils.clip_grad_norm_(self.module.parameters(), self.arguments["clip"])
        if "learning_rate" in self.arguments:
            for group in self.optimizer.param_groups:
                group["lr"] = self.arguments["learning_rate"](self.steps)
        self.optimizer.step()
        self.steps += 1
        if schedule := self.arguments.get("schedule"):
            every = self.epoch if schedule["every"] == "epoch" else schedule["every"]
            if hasattr(schedule["kind"], "step_update"):
                schedule["kind"].step_update(self.steps)
            elif self.steps % every == 0:
                schedule["kind"].step()

    @property
    def x(self):
        return nn.utils.parameters_to_vector(self.module.parameters()).detach()

    @x.setter
    def x(self, vector):
        nn.utils.vector_to_parameters(vector.clone(), self.module.parameters())


def plain_loop(method, module, recipe, problem, trace, epochs, seed=0):
    """Return the mean of the workers' final parameters, given the batches of their epochs."""
    workers = range(problem.n_workers)
    learners = [Learner(module, recipe, epochs[worker], seed) for worker in workers]
    steps = int(trace.gradients_of_workers[0])
    if method == "all_reduce":
        for _ in range(steps):
            learners[0].step(problem, workers)
        return learners[0].x
    if method == "a2cid2":
        return _a2cid2(learners, problem, trace)
    anchor = learners[0].x
    outer = optim.SGD([anchor], lr=0.7, momentum=0.9, nesterov=True)
    for _ in range(steps // LOCAL_STEPS):
        for worker, learner in enumerate(learners):
            learner.x = anchor
            for _ in range(LOCAL_STEPS):
                learner.step(problem, [worker])
        anchor.grad = anchor - sum(learner.x for learner in learners) / len(learners)
        outer.step()
    return anchor


def _a2cid2(learners, problem, trace):
    tildes = [learner.x for learner in learners]
    times_s = [0.0] * len(learners)

    def flow(worker, now_s):
        x, tilde = learners[worker].x, tildes[worker]
        half_gap = math.exp(-2 * ETA * (now_s - times_s[worker])) * (x - tilde) / 2
        learners[worker].x, tildes[worker] = (x + tilde) / 2 + half_gap, (x + tilde) / 2 - half_gap
        times_s[worker] = now_s

    for now_s, code, (first, second, *_) in zip(
        trace.time_s, trace.op, trace.operands.tolist(), strict=True
    ):
        flow(first, now_s)
        if trace.ops[code].name == "gradient":
            before = learners[first].x
            learners[first].step(problem, [first])
            tildes[first] += learners[first].x - before
            continue
        flow(second, now_s)
        gap = learners[first].x - learners[second].x
        for worker, sign in ((first, 1), (second, -1)):
            learners[worker].x -= sign * gap / 2
            tildes[worker] -= sign * ALPHA_TILDE * gap
    for worker in range(len(learners)):
        flow(worker, trace.horizon_s)
    return sum(learner.x for learner in learners) / len(learners)


def flat(result, module):
    loaded = result.load_into(copy.deepcopy(module))
    return nn.utils.parameters_to_vector(loaded.parameters()).detach()
