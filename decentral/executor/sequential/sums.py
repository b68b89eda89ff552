"""Weighted sums of gradients or messages that are spread over devices."""

from __future__ import annotations

import jax
import jax.numpy as jnp

from decentral._internal.arrays import is_inexact
from decentral._internal.jaxpr.packing import Packed, Packing
from decentral.executor.sequential.store import Element
from decentral.executor.sequential.workspace import Workspace, scalars
from decentral.problem.model_state import largest


class WeightedSum:
    """A sum with one partial sum per device, so that no term is gathered or stored.

    Integers and random keys cannot be averaged, and are combined by their maximum.
    """

    def __init__(self, workspace: Workspace, packing: Packing) -> None:
        self._workspace = workspace
        self._partial_sums: dict[int, Element] = {}
        buffers = Packed(packing.buffer_shapes, packing)
        flag = jax.ShapeDtypeStruct((), bool)
        weight = jax.ShapeDtypeStruct((), workspace.dtype)
        self._routine = workspace.routine(
            ("add", *packing.buffer_shapes), _add, [buffers, flag, weight, buffers], {1: 0, 4: None}
        )

    def add(self, weight: float, term: Element, device: int) -> None:
        """Add a term to the partial sum of a device, and release the term."""
        workspace = self._workspace
        term = workspace.store.move_to(term, device)
        is_first = device not in self._partial_sums
        total = workspace.store.hold(term) if is_first else self._partial_sums[device]
        arguments = [
            workspace.context,
            total,
            scalars([is_first], bool),
            scalars([weight], workspace.dtype),
            term,
        ]
        (self._partial_sums[device],) = workspace.runner.run(self._routine, arguments, device)

    def total(self) -> Element:
        """Add the partial sums along a binary tree, and return the total on the first device."""
        devices = sorted(self._partial_sums)
        while len(devices) > 1:
            for target, source in zip(devices[::2], devices[1::2], strict=False):
                self.add(1.0, self._partial_sums.pop(source), target)
            devices = devices[::2]
        return self._partial_sums.pop(devices[0])


def _add(context, total, is_first, weight, term):
    def add_array(so_far, new):
        if not is_inexact(new):
            return largest(jnp.stack([so_far, new]))
        # Unlike 0, this start keeps the negative zeros that mark a missing gradient.
        return jnp.where(is_first, -0.0, so_far) + weight.astype(new.dtype) * new

    return (jax.tree.map(add_array, total, term),)
