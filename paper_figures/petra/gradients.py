"""PETRA, appendix B: the cosine between its gradients and backpropagation's, by stage, learning
rate and accumulation.
"""

from functools import cache, cached_property, partial

import jax
import numpy as np

import decentral
from decentral.algorithm import PETRA
from decentral.data.batches import BatchReader
from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import BLUE, PURPLE, RED, YELLOW
from decentral.problem import ModelProblem, mlp
from decentral.problem.stage_pass import in_order
from decentral.topology import named
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import GUIDE, LOCKSTEP

EXPERIMENTS = ()
J, MOMENTUM = 10, 0.9
BATCH_SIZE = 32
SETTINGS = {(1, 0.0025): BLUE, (1, 0.005): PURPLE, (1, 0.01): RED, (4, 0.01): YELLOW}
"""The color of each pair of backward passes per update and learning rate."""
STARTS = {False: (300, 700, 1100), True: (40,)}
"""The first batch of each block of batches that is analyzed, for a full run (False) and for a
smoke test (True).
"""
BATCHES, SEEDS = 20, {False: 6, True: 1}


class FixedOrder(BatchReader):
    """Batches that ignore the random key, so that exact gradients can use a run's own batches."""

    def gather(self, shards, worker, stream, step):
        return super().gather(shards, worker, jax.random.key(1), step)


class SameBatches(ModelProblem):
    @cached_property
    def batches(self):
        sizes = [self.batch_size] * len(self.data)
        return FixedOrder(
            self.data, self.sampling, self.batch_size, sizes, self.accumulate, is_full_batch=False
        )


@cache
def problem(seed: int) -> SameBatches:
    drawn = mlp(
        1,
        data="clusters",
        hidden=(32,),
        activation="tanh",
        blocks=J - 2,
        reversible=True,
        initialization="lecun_normal",
        batch_size=BATCH_SIZE,
        seed=seed,
    )
    samples = drawn.data[0].read_all()
    return SameBatches(
        drawn.model,
        samples,
        n=J,
        partition="shared",
        batch_size=BATCH_SIZE,
        sampling="replacement",
        exact_loss=True,
    )


@partial(jax.jit, static_argnums=0)
def exact(problem, params, count):
    """Return the backpropagation gradients of the batches ``count`` at ``params``.

    Both arguments have a leading batch axis.
    """
    key = jax.random.key(0)

    def loss(by_kind, step):
        return problem.value_and_gradient(
            in_order(problem.stages, by_kind), problem.shards, 0, key, step
        )[0]

    return jax.lax.map(lambda arguments: jax.grad(loss)(*arguments), (params, count))


def by_stage(tree) -> list[np.ndarray]:
    """Flatten pytrees with leaves ``(rows, stages, ...)``, given by stage kind, into one array
    ``(rows, size)`` per stage.
    """
    places = [("stem", 0), *(("block", j) for j in range(J - 2)), ("head", 0)]
    stages = [
        [np.asarray(leaf)[:, place] for leaf in jax.tree.leaves(tree[kind])]
        for kind, place in places
    ]
    return [
        np.concatenate([leaf.reshape(len(leaf), -1) for leaf in stage], axis=1) for stage in stages
    ]


def cosine(u: np.ndarray, v: np.ndarray) -> float:
    """Return the mean cosine between corresponding rows of two matrices."""
    u, v = u.astype(float), v.astype(float)
    return float(np.mean((u * v).sum(1) / np.linalg.norm(u, axis=1) / np.linalg.norm(v, axis=1)))


@cache
def cosines(k: int, learning_rate: float, seed: int, smoke: bool) -> np.ndarray:
    """Return three mean cosines for each stage, shape ``(3, J)``.

    The first compares PETRA's gradient with the exact gradient at the current weights. The second
    compares it with the exact gradient at the weights of the forward passes. The third compares the
    two exact gradients.

    In lockstep, batch b passes stage j (counted from 0) forward in tick b + j and backward in tick
    b + 2 (J - 1) - j. The state recorded in the middle of a tick holds the parameters that all its
    passes use, and the next state holds the result of its backward passes.
    """
    length, batch = BATCHES + 2 * (J - 1) + 1, np.arange(BATCHES)
    ticks = np.concatenate([start + np.arange(length) for start in STARTS[smoke]])
    optimizer = decentral.Optimizer(kind="sgd", learning_rate=learning_rate, momentum=MOMENTUM)
    states = decentral.simulate(
        problem(seed),
        named("pipelines", n=J, stages=J),
        PETRA(optimizer=optimizer, accumulate=k, variant="petra"),
        LOCKSTEP,
        stop=float(ticks[-1] + 1),
        record=decentral.Record(times_s=tuple(ticks + 0.5), evaluate=False, states=True),
        seeds=[seed],
    ).states

    def going_forward(kind, leaf):
        first = {"stem": 0, "block": 1, "head": J - 1}[kind]
        return np.stack([leaf[batch + first + i, i] for i in range(leaf.shape[1])], axis=1)

    found = []
    for block, start in enumerate(STARTS[smoke]):
        counts = (start + batch).astype(np.uint32)
        records = [state.algorithm for state in states[block * length : (block + 1) * length]]
        of = jax.tree.map(lambda *leaves: np.concatenate(leaves), *records)
        params = {kind: state.x for kind, state in of.items()}
        buffers = by_stage({kind: state.optimizer[0].trace for kind, state in of.items()})
        seen = {
            kind: jax.tree.map(partial(going_forward, kind), tree) for kind, tree in params.items()
        }
        at_forward = by_stage(exact(problem(seed), seen, counts))
        for j in range(J):
            tick = batch + 2 * (J - 1) - j
            now = jax.tree.map(lambda leaf, tick=tick: leaf[tick], params)
            at_now = by_stage(exact(problem(seed), now, counts))[j]
            emitted = buffers[j][tick + 1] - MOMENTUM * buffers[j][tick]
            if k > 1:  # An update consumes the accumulated sum and resets it.
                total = by_stage({kind: state.total for kind, state in of.items()})[j] / (
                    k * BATCH_SIZE
                )
                update = ((counts + 1) % k == 0)[:, None]
                emitted = np.where(update, emitted, total[tick + 1]) - total[tick]
            pairs = (emitted, at_now), (emitted, at_forward[j]), (at_forward[j], at_now)
            found.append([cosine(*pair) for pair in pairs])
    return np.reshape(found, (-1, J, 3)).mean(0).T


def all_seeds(setting: tuple[int, float], smoke: bool) -> np.ndarray:
    """Return the :func:`cosines` of all seeds, shape ``(seeds, 3, J)``."""
    return np.array([cosines(*setting, seed, smoke) for seed in range(SEEDS[smoke])])


def draw(runs):
    blocks = ", ".join(f"{start + 1:,}" for start in STARTS[runs.smoke])
    note = (
        f"A reversible tanh network with {J} stages in lockstep and momentum {MOMENTUM}. Means "
        f"over blocks of {BATCHES} batches that start at {blocks}, and over {SEEDS[runs.smoke]} "
        "seeds. Bands show the range over seeds. PETRA's gradients are recovered from differences "
        "of its momentum buffers. Exact gradients backpropagate the same batch, either with all "
        "stages' weights at the time of the update or with each stage's weights at the time of "
        "its forward pass. Dashed lines compare these two exact gradients along PETRA's "
        "trajectory, and so represent a method that stores weights and activations."
    )
    with canvas("Alignment of PETRA's gradients", columns=2, panel=(4.9, 3.4), note=note) as (
        figure,
        (row,),
    ):
        for setting, color in SETTINGS.items():
            found, label = all_seeds(setting, runs.smoke), "k = {}, rate {:g}".format(*setting)
            for axes, values in zip(row, (found[:, 0], found[:, 1]), strict=True):
                curve(axes, range(J), values, color=color, marker="o", markersize=3.5, label=label)
            row[0].plot(found[:, 2].mean(0), **GUIDE | {"color": color})
        row[0].set(
            title="With the gradient at the current weights", ylabel="cosine", ylim=(None, 1.01)
        )
        row[1].set(title="With the gradient at forward-time weights", ylabel="cosine")
        for axes in row:
            axes.set(xlabel="stage", xticks=range(J), xticklabels=["stem", *range(2, J), "head"])
        row[1].legend(loc="lower right")
    return figure


def claims(runs):
    source = "Appendix B: the quality of the approximate gradients"
    checked = Claims("PETRA", origin="paper", source=source, tag="not checked", tier="toy network")
    cosines = all_seeds((1, 0.01), runs.smoke)[:, :, 1 : J - 1].mean(2)
    statement = (
        "k = 1, rate 0.01: PETRA is closer to the gradient at the current weights than delayed "
        "gradients with stored weights: difference of cosines, mean of the blocks"
    )
    checked.check("P7", statement, (0, None), cosines[:, 0] - cosines[:, 2])
    return checked
