"""A wrapper that corrupts the messages of one worker."""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp

from decentral.algorithm.base import pytree, static
from decentral.algorithm.sparse_loco import SparseLoCo
from decentral.algorithm.wrapper import Wrapper, WrapperState
from decentral.errors import Conflict, InvalidInput, Needs, check_choice, check_integer, check_number
from decentral.pytrees import PyTree

FAULTS = ("zeros", "noise", "negated")
_FAULT_STREAM = 0xFA017
"""The constant that is folded into a message's key to derive the key of its corruption.

It is large because a small one would give a key that the inner algorithm also gets from ``jax.random.split``.
"""


class OnWire(NamedTuple):
    """An intact message, and the uint32 seed with which decoding corrupts it, or 0 for never."""

    payload: PyTree
    draw: jax.Array


class Arrived(NamedTuple):
    """A decoded message: as ``received``, possibly corrupted, and as its sender ``meant`` it."""

    received: PyTree
    meant: PyTree


@pytree
class Faulty(Wrapper):
    """A wrapper that corrupts the outgoing messages of one worker of a decentralized algorithm.

    The faulty worker otherwise behaves normally. It computes gradients, receives messages, and uses its intact message in its own
    update. Each message is 4 bytes larger than the wrapped algorithm's, because it carries a marker that says whether it is
    corrupted.

    To test whether the neighbors can detect the fault, pass a :class:`Monitored` algorithm as ``inner``. Its change detectors
    then see the corrupted messages.

    Args:
        inner: The wrapped algorithm, as an object, a name such as ``"gossip"``, or a dict with the name under ``"kind"`` and the
            arguments. Its workers must send messages to each other.
        worker: The index of the faulty worker, from 0 to n - 1.
        after: The number of intact messages that this worker sends before the fault begins.
        fault: The kind of corruption. ``"zeros"`` replaces the message by zeros, ``"negated"`` flips its sign, and ``"noise"``
            adds Gaussian noise to every entry.
        scale: The standard deviation of the noise, relative to the root mean square of each array in the message.
    """

    needs: ClassVar[Needs] = {
        "scale": ("it applies only if fault = 'noise'", lambda self, _: self.fault == "noise")
    }
    worker: int = static(default=0)
    after: int = static(default=0)
    fault: str = static(default="zeros")
    scale: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer("algorithm.worker", self.worker, 0)
        check_integer("algorithm.after", self.after, 0)
        check_choice("algorithm.fault", self.fault, FAULTS)
        check_number("algorithm.scale", self.scale)
        if isinstance(self.inner, SparseLoCo):
            raise Conflict(
                "algorithm.inner",
                f"Faulty cannot wrap {type(self.inner).__name__}, whose decoded messages include a mask of the entries "
                "that were sent. The fault would corrupt this mask too, although it is not part of the transmitted data. "
                "Use DiLoCo with a compressor instead.",
                type(self.inner).__name__,
            )

    def resolve(self, problem: Any, environment: Any) -> Faulty:
        """Return a copy in which the inner algorithm's unset hyperparameters are filled in.

        Args:
            problem: The optimization problem of the run.
            environment: The run's communication graph and rates, or None if they are unknown.

        Raises:
            InvalidInput: ``worker`` is not the index of one of the problem's workers.
        """
        if problem is not None and self.worker >= problem.n_workers:
            raise InvalidInput(
                "algorithm.worker", self.worker, f"a worker index from 0 to {problem.n_workers - 1}"
            )
        return super().resolve(problem, environment)

    def init(self, params, key) -> WrapperState:
        return WrapperState(self.inner.init(params, key), jnp.zeros((), jnp.int32))

    def message(self, state, local, key):
        payload, inner = self.inner.message(state.inner, local, key)
        broken = (local.worker == self.worker) & (state.own >= self.after)
        # The seed is made odd because 0 marks an intact message.
        seed = jax.random.bits(jax.random.fold_in(key, _FAULT_STREAM), (), jnp.uint32) | 1
        draw = jnp.where(broken, seed, 0)
        return OnWire(payload, draw.astype(jnp.uint32)), WrapperState(inner, state.own + 1)

    def decode(self, message):
        meant = self.inner.decode(message.payload)
        leaves, structure = jax.tree.flatten(meant)
        keys = jax.random.split(jax.random.key(message.draw), max(1, len(leaves)))
        received = [
            jnp.where(message.draw > 0, self._broken(leaf, key), leaf) if leaf.size else leaf
            for leaf, key in zip(leaves, keys, strict=False)
        ]
        return Arrived(jax.tree.unflatten(structure, received), meant)

    def _broken(self, leaf, key):
        if self.fault == "zeros":
            return jnp.zeros_like(leaf)
        if self.fault == "negated":
            return -leaf
        noise = jax.random.normal(key, leaf.shape, leaf.dtype)
        return leaf + jnp.asarray(self.scale, leaf.dtype) * jnp.sqrt(jnp.mean(leaf**2)) * noise

    def receive(self, state, message, mine, weight):
        return super().receive(state, message.received, mine.meant, weight)

    def conserved(self, state):
        """Return an empty tuple, which declares that communication conserves no sum over the workers.

        Corrupted messages change the sums that the wrapped algorithm would conserve, such as the sum of the models.
        """
        return ()
