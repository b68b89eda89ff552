"""The six tiny stages on which the authors' PETRA engine was
recorded (tests/data/petra_engine.npz).
"""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np

from decentral.data.batches import BatchReader
from decentral.problem import ModelProblem, Stage, from_stages, pipelined
from tests.helpers.paths import DATA

ENGINE = DATA / "petra_engine.npz"
NAMES = ("stem", "r1", "r2", "d", "r3", "head")
PARTS = (
    "stem_W",
    "stem_b",
    "r1_W",
    "r1_b",
    "r2_W",
    "r2_b",
    "d_W",
    "d_V",
    "r3_W",
    "r3_b",
    "head_W",
    "head_b",
)
"""The order of the parameter tensors in the recorded flat vectors."""


def _stem(p, x):
    return tuple(jnp.split(jnp.tanh(x @ p["W"].T + p["b"]), 2, axis=-1))


def _residual(p, x):
    return jnp.tanh(x @ p["W"].T + p["b"])


def _block(p, streams):
    x, xt = streams
    return xt + _residual(p, x), x


def _block_inverse(p, streams):
    y, yt = streams
    return yt, y - _residual(p, yt)


def _down(p, streams):
    """Apply the downsampling stage, which has a shortcut V on each stream and a residual
    branch without a bias.
    """
    x, xt = streams
    return xt @ p["V"].T + jnp.tanh(x @ p["W"].T), x @ p["V"].T


def _head(p, streams):
    return jnp.concatenate(streams, axis=-1) @ p["W"].T + p["b"]


def layout(weights) -> list[tuple[str, str, tuple[int, ...]]]:
    """Return ``(stage, leaf, shape)`` for each tensor in the flat parameter vector, in order."""
    return [(*part.split("_"), weights[f"w_{part}"].shape) for part in PARTS]


def pack(params, weights) -> np.ndarray:
    """Flatten a list of the stages' parameters into one vector."""
    return np.concatenate(
        [np.ravel(params[NAMES.index(name)][leaf]) for name, leaf, _ in layout(weights)]
    )


class RecordedBatches(BatchReader):
    """The recorded batch with the index ``step``, regardless of the random key."""

    def gather(self, shards, worker, stream, step):
        rows = jnp.asarray(step, jnp.int32) * self.batch_size + jnp.arange(self.batch_size)[None]
        return jax.tree.map(
            lambda leaf: leaf.at[worker, rows].get(mode="clip"), shards["samples"]
        ), stream


class Recorded(ModelProblem):
    @functools.cached_property
    def batches(self):
        sizes = [self.batch_size] * len(self.data)
        return RecordedBatches(
            self.data, self.sampling, self.batch_size, sizes, self.accumulate, is_full_batch=False
        )


@functools.cache
def engine_problem() -> ModelProblem:
    """Return the problem of training one pipeline on the recorded batches from the recorded
    initial parameters.
    """
    recorded = np.load(ENGINE)

    def stage(name):
        start = {
            leaf: recorded[f"w_{part}_{leaf}"] for part, leaf, _ in layout(recorded) if part == name
        }
        functions = {"stem": [_stem], "d": [_down], "head": [_head]}.get(
            name, [_block, _block_inverse]
        )
        return Stage(lambda key: start, *functions)

    data = (np.concatenate(recorded["X"]), recorded["Y"].ravel())
    options = {"n": len(NAMES), "partition": "contiguous", "batch_size": recorded["Y"].shape[1]}
    model = from_stages({name: stage(name) for name in NAMES}, NAMES, data, **options).model
    return pipelined(Recorded(model, data, **options))
