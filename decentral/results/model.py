"""The final models of a run, and their safetensors file.

The file has a tensor ``seed_S/average/NAME`` for the average model and a tensor ``seed_S/workers/NAME`` with a leading worker
axis, for every seed ``S`` and every leaf of the parameters. ``NAME`` is the leaf's path in the pytree, joined with dots.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from decentral import files
from decentral.errors import InvalidInput, check_integer

BARE = "parameters"
"""The name of parameters that are a single array."""


@dataclass(frozen=True, eq=False)
class FinalModels:
    """The parameters of all workers and seeds at the end of a run.

    Attributes:
        names: The name of each leaf of the parameters, in the order in which JAX flattens them.
        leaves: For each seed, the leaves with a leading worker axis.
        layout: The nesting of the parameters as JSON data, in which an integer is the index of a leaf.
        structure: The JAX tree structure of the parameters, or None if the models were read from a file.
    """

    names: Sequence[str]
    leaves: Sequence[Sequence[np.ndarray]]
    layout: Any
    structure: Any = None

    @classmethod
    def of(cls, parameters: Sequence[Any]) -> FinalModels:
        """Return the models for one pytree per seed, whose leaves have a leading worker axis."""
        import jax

        paths, structure = jax.tree.flatten_with_path(parameters[0])
        names = [jax.tree_util.keystr(path, simple=True, separator=".") or BARE for path, _ in paths]
        # Different paths can have the same name, for example {"a.b": ...} and {"a": {"b": ...}}.
        names = [name if names.count(name) == 1 else f"{name}#{k}" for k, name in enumerate(names)]
        layout = _layout(parameters[0], iter(range(len(names))))
        return cls(names, [jax.tree.leaves(tree) for tree in parameters], layout, structure)

    def select(self, replica: int, worker: int | None, like: Any = None) -> Any:
        """Return a copy of one worker's parameters, or of their average if ``worker`` is None. See :meth:`Result.model`."""
        stacked = self.leaves[replica]
        if worker is not None:
            check_integer("worker", worker, 0, len(stacked[0]) - 1)
        leaves = [_average(leaf) if worker is None else np.array(leaf[worker]) for leaf in stacked]
        if like is None:
            return (
                _nested(self.layout, leaves) if self.structure is None else self.structure.unflatten(leaves)
            )
        import jax

        theirs, structure = jax.tree.flatten(like)
        shapes = [leaf.shape for leaf in leaves]
        if [np.shape(leaf) for leaf in theirs] != shapes:
            raise InvalidInput(
                "like", [np.shape(leaf) for leaf in theirs], f"a pytree with leaves of the shapes {shapes}"
            )
        return jax.tree.unflatten(structure, leaves)

    def save(self, path: Path, seeds: Sequence[int]) -> None:
        """Write a safetensors file atomically."""
        from safetensors.numpy import save

        tensors = {}
        for seed, leaves in zip(seeds, self.leaves, strict=True):
            for name, leaf in zip(self.names, leaves, strict=True):
                tensors[f"seed_{seed}/workers/{name}"] = np.asarray(leaf, order="C")
                tensors[f"seed_{seed}/average/{name}"] = _average(leaf)
        with files.replacing(path) as file:
            file.write(save(tensors, {"decentral": json.dumps({"names": self.names, "layout": self.layout})}))

    @classmethod
    def load(cls, path: Path, seeds: Sequence[int]) -> FinalModels:
        """Read a file that :meth:`save` wrote.

        Raises:
            InvalidInput: The file is damaged.
        """
        from safetensors import SafetensorError, safe_open

        try:
            with safe_open(path, framework="numpy") as file:
                header = json.loads(file.metadata()["decentral"])
                leaves = [
                    [file.get_tensor(f"seed_{seed}/workers/{name}") for name in header["names"]]
                    for seed in seeds
                ]
            _nested(header["layout"], leaves[0])
        except (SafetensorError, OSError, LookupError, TypeError, ValueError, RecursionError) as error:
            advice = f"It is damaged ({error})."
            raise InvalidInput("model", str(path), "a file that this package wrote", advice) from None
        return cls(header["names"], leaves, header["layout"])


def _average(leaf: np.ndarray) -> np.ndarray:
    """Average over the workers in double precision, and return the dtype of the leaf."""
    return np.asarray(leaf.mean(0, dtype=np.result_type(leaf, np.float64)), leaf.dtype, order="C")


def _layout(node: Any, indices: Any) -> Any:
    """Describe a pytree as JSON data. A node of a custom class is described as a dictionary of its children."""
    import jax

    if node is None:
        return None
    if isinstance(node, np.ndarray):
        return next(indices)
    children = jax.tree.flatten_with_path(node, is_leaf=lambda child: child is not node)[0]
    keys = [getattr(key, "key", getattr(key, "name", getattr(key, "idx", None))) for (key,), _ in children]
    items = [_layout(child, indices) for _, child in children]
    if type(node) in (list, tuple):
        return {type(node).__name__: items}
    return {
        "dict": [
            [key if isinstance(key, int) else str(key), item] for key, item in zip(keys, items, strict=True)
        ]
    }


def _nested(layout: Any, leaves: Sequence[np.ndarray]) -> Any:
    """Invert :func:`_layout`."""
    if not isinstance(layout, dict):
        return None if layout is None else leaves[layout]
    ((kind, items),) = layout.items()
    if kind == "dict":
        return {key: _nested(item, leaves) for key, item in items}
    return {"list": list, "tuple": tuple}[kind](_nested(item, leaves) for item in items)
