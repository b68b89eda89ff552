"""Trainable parameters that stay on their worker, as in FedBN (Li et al., 2021, arXiv:2102.07623)."""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

import jax

from decentral._internal.pytrees import PyTree


class LocalState(NamedTuple):
    """A worker's local parameters, and the state of the optimizer that trains them."""

    params: PyTree
    optimizer: Any


@dataclasses.dataclass(frozen=True)
class LocalParameters:
    """A split of the parameters into a local and a shared part, each of which has None in place of the other's leaves.

    Attributes:
        is_local: A flag for each leaf of the parameters.
    """

    is_local: tuple[bool, ...]

    def local(self, tree: PyTree) -> PyTree:
        """Return the part of a pytree like the parameters that stays on the worker."""
        return self._part(tree, is_local=True)

    def shared(self, tree: PyTree) -> PyTree:
        """Return the part of a pytree like the parameters that the algorithm sees."""
        return self._part(tree, is_local=False)

    def _part(self, tree: PyTree, *, is_local: bool) -> PyTree:
        leaves, structure = jax.tree.flatten(tree)
        pairs = zip(leaves, self.is_local, strict=True)
        return structure.unflatten(leaf if flag == is_local else None for leaf, flag in pairs)

    def restrict(self, algorithm: Any) -> Any:
        """Return a copy of an algorithm whose optimizers train the shared part."""

        def is_optimizer(node: Any) -> bool:
            return hasattr(node, "for_part")

        def restricted(node: Any) -> Any:
            return node.for_part(self.shared) if is_optimizer(node) else node

        return jax.tree.map(restricted, algorithm, is_leaf=is_optimizer)


def join(shared: PyTree, local: PyTree) -> PyTree:
    """Combine the two parts of the parameters."""
    return jax.tree.map(
        lambda leaf, other: other if leaf is None else leaf, shared, local, is_leaf=lambda node: node is None
    )
