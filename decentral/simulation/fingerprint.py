"""Hashes that identify a problem, and the arithmetic that a simulation has done up to some event."""

from __future__ import annotations

import hashlib
import re
import weakref
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from decentral.engine.arrays import unwrap_keys
from decentral.engine.trace import ColumnHash, Trace
from decentral.problem import Problem
from decentral.problem.base import take

_ADDRESS = re.compile(r"0x[0-9a-f]+")
_problem_digests: dict[int, str] = {}


class Fingerprint(NamedTuple):
    """The inputs that determine the state of a simulation after some events. They are hashed on demand.

    Attributes:
        past: The hash of the events of earlier windows.
        events: The events of the current window that are done.
        batching: The batch widths, the ops that occur, and the number of devices.
        problems: The problem of each replica.
        algorithms: The algorithms with their step sizes, and the initial parameters and states.
        weights: The random keys and the weights of gradients and exchanges. Some depend on the rates of the whole run.
    """

    past: ColumnHash
    events: Trace
    batching: Any
    problems: Sequence[Problem]
    algorithms: Any
    weights: Any

    def arrays(self) -> dict[str, np.ndarray]:
        """Return the hashes as arrays for a checkpoint."""
        return {f"fingerprint_{k}": np.array(digest) for k, digest in enumerate(self._digests().values())}

    def difference(self, arrays: Mapping[str, np.ndarray]) -> str:
        """Describe the first part that differs from the stored :meth:`arrays`, or return an empty string."""
        parts = enumerate(self._digests().items())
        return next(
            (part for k, (part, digest) in parts if str(arrays.get(f"fingerprint_{k}")) != digest), ""
        )

    def _digests(self) -> dict[str, str]:
        events = self.past.copy()
        events.add(self.events)
        return {
            "their problem": problem_hash(self.problems),
            "their algorithm, step sizes or initial state": _tree_hash(self.algorithms),
            "their events before the earlier stop": events.hexdigest(self.events, 0.0),
            "their seeds, or weights that depend on the rates of the whole run": _tree_hash(self.weights),
            "how their events are batched, which affects the rounding": repr(self.batching),
        }


def problem_hash(problems: Sequence[Problem]) -> str:
    """Return a hash that is equal for problems that compute the same loss and gradient on the same data."""
    digests = dict.fromkeys(map(_problem_digest, problems))
    return hashlib.sha256("".join(digests).encode()).hexdigest()


def _problem_digest(problem: Problem) -> str:
    if id(problem) not in _problem_digests:
        zero = jnp.int32(0)

        def compute(shards: Any, key: jax.Array) -> Any:
            params, shard = problem.initial(key), take(problem.measured(shards), zero)
            return (
                params,
                problem.loss(params, shard),
                problem.gradient(params, shards, zero, key, jnp.uint32(0)),
            )

        with jax.enable_x64(bool(problem.dtype == np.float64)):
            program = jax.make_jaxpr(compute)(problem.shards, jax.random.key(0))
        data = program.consts, problem.shards, problem.held_out
        _problem_digests[id(problem)] = _tree_hash(
            (_ADDRESS.sub("", str(program.jaxpr)), jax.tree.leaves(data))
        )
        weakref.finalize(problem, _problem_digests.pop, id(problem), None)
    return _problem_digests[id(problem)]


def _tree_hash(tree: Any) -> str:
    """Hash the structure and the leaves of a pytree, without the memory addresses in the names of functions."""
    leaves, structure = jax.tree.flatten(unwrap_keys(tree))
    digest = hashlib.sha256(_ADDRESS.sub("", str(structure)).encode())
    for leaf in leaves:
        array = np.asarray(leaf)
        digest.update(_ADDRESS.sub("", repr(leaf)).encode() if array.dtype == object else array.tobytes())
    return digest.hexdigest()
