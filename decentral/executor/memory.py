"""The sizes of an executor's arrays, and the check that they fit into memory."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import jax

from decentral.host_memory import require_memory
from decentral.model.pipeline import WithLoss

COPIES = 3
"""The number of copies to allow for each stored array: the array itself, a temporary of a step or record, and a checkpoint."""


def check_banks(
    states: Mapping[str, int], slots: Mapping[str, int], element_bytes: Mapping[str, int]
) -> None:
    """Check before allocation that a run's states, pending gradients and messages in flight fit into memory.

    Args:
        states: The number of states of each kind, keyed by names such as ``"worker"`` and ``"server"``.
        slots: The peak number of gradients, messages or activations in flight, for each kind of buffer.
        element_bytes: The size in bytes of one state or buffer of each kind.

    Raises:
        InvalidInput: The machine has too little free memory.
    """
    labels = {bank: f"{count:,} {bank} states" for bank, count in states.items()}
    labels |= {bank: f"{count:,} {bank} buffers in flight" for bank, count in slots.items()}
    parts = {
        labels[bank]: COPIES * count * element_bytes[bank] for bank, count in {**states, **slots}.items()
    }
    advice = (
        "Use fewer workers or seeds, or smaller parameters. If messages pile up on slow links, send fewer of them, "
        "raise the bandwidth or stop earlier."
    )
    require_memory(parts, advice)


def size_of(tree: Any) -> int:
    """Return the total size in bytes of a tree of arrays or shapes."""
    tree = tree.message if isinstance(tree, WithLoss) else tree
    return int(sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(tree)))
