"""A classification problem in which the labels of one worker change during training, used by ``monitor.py``."""

import dataclasses

import jax.numpy as jnp
import numpy as np

from decentral import InvalidInput
from decentral.problem import FiniteSum
from paper_figures.optical._splits import random_generator

NEVER = np.iinfo(np.uint32).max


class Drifting(FiniteSum):
    """A finite sum whose gradients use other labels after some time. Losses and accuracies use the original ones.

    Two further entries of ``shards`` describe the drift. A worker trains on its row of ``"changed_target"`` once it
    has computed ``"since"`` gradients.
    """

    def gradient(self, params, shards, worker, key, count):
        return super().gradient(params, _shards_after(shards, count), worker, key, count)

    def value_and_gradient(self, params, shards, worker, key, count):
        return super().value_and_gradient(params, _shards_after(shards, count), worker, key, count)


def _shards_after(shards: dict, count) -> dict:
    """Return the data on which a worker trains after ``count`` gradients."""
    has_changed = jnp.asarray(count, jnp.uint32) >= shards["since"]
    target = jnp.where(has_changed[:, None], shards["changed_target"], shards["samples"]["target"])
    return shards | {"samples": shards["samples"] | {"target": target}}


def drifting(original: FiniteSum, *, worker: int, after: int) -> Drifting:
    """Return a problem in which every class of one worker's samples becomes another one after ``after`` gradients.

    ``original`` must store classes 0, 1, ... under ``"target"``, as ``decentral.problem.digits`` does.
    """
    if not 0 <= worker < original.n_workers:
        raise InvalidInput("worker", worker, f"a worker index from 0 to {original.n_workers - 1}")
    labels = np.asarray(original.shards["samples"]["target"])
    # A cyclic permutation leaves no class in its place.
    order = random_generator(0, "drift", worker).permutation(labels.max() + 1)
    new_label = np.empty(len(order), labels.dtype)
    new_label[order] = np.roll(order, 1)
    since = np.full(original.n_workers, NEVER, np.uint32)
    since[worker] = after
    drift = {"changed_target": jnp.asarray(new_label[labels]), "since": jnp.asarray(since)}
    fields = {field.name: getattr(original, field.name) for field in dataclasses.fields(FiniteSum)}
    return Drifting(**fields | {"name": f"drifting_{original.name}", "shards": original.shards | drift})
