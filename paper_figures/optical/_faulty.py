"""A wrapper that corrupts the messages of one worker."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from decentral import InvalidInput, pytree, static
from paper_figures.optical._wrapper import Wrapper, WrapperState

_FAULT_STREAM = 0xFA017
"""The constant that is folded into a message's key to derive the key of its corruption.

It is large because a small one would give a key that the inner algorithm also gets from ``jax.random.split``.
"""


class OnWire(NamedTuple):
    """An intact message, and the uint32 seed with which decoding corrupts it, or 0 for never."""

    payload: Any
    draw: jax.Array


class Arrived(NamedTuple):
    """A decoded message: as ``received``, possibly corrupted, and as its sender ``meant`` it."""

    received: Any
    meant: Any


@pytree
class Faulty(Wrapper):
    """A wrapper that corrupts the outgoing messages of one worker of a decentralized algorithm.

    The faulty worker otherwise behaves normally. It computes gradients, receives messages, and uses its intact message in its own
    update. Each message is 4 bytes larger than the wrapped algorithm's, because it carries a marker that says whether it is
    corrupted.

    To test whether the neighbors can detect the fault, pass a :class:`Monitored` algorithm as ``inner``. Its change detectors
    then see the corrupted messages.

    Args:
        inner: The wrapped algorithm.
        worker: The index of the faulty worker, from 0 to n - 1.
        after: The number of intact messages that this worker sends before the fault begins.
        fault: ``"zeros"`` replaces the message by zeros, and ``"noise"`` adds Gaussian noise to every entry.
        scale: The standard deviation of the noise, relative to the root mean square of each array in the message.
    """

    worker: int = static(default=0)
    after: int = static(default=0)
    fault: str = static(default="zeros")
    scale: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.fault not in ("zeros", "noise"):
            raise InvalidInput("fault", self.fault, "'zeros' or 'noise'")

    def resolve(self, problem, environment):
        if problem is not None and not 0 <= self.worker < problem.n_workers:
            raise InvalidInput("worker", self.worker, f"a worker index from 0 to {problem.n_workers - 1}")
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
        noise = jax.random.normal(key, leaf.shape, leaf.dtype)
        return leaf + jnp.asarray(self.scale, leaf.dtype) * jnp.sqrt(jnp.mean(leaf**2)) * noise

    def receive(self, state, message, mine, weight):
        return super().receive(state, message.received, mine.meant, weight)

    def conserved(self, state):
        # Corrupted messages change the sums that the wrapped algorithm would conserve.
        return ()
