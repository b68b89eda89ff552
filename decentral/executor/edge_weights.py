"""A sparse table in which compiled code looks up the weight of a pairwise exchange."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse as sp

from decentral._internal.arrays import to_device


class EdgeWeights(NamedTuple):
    """The edge weights of all seeds, with one sparse row per worker.

    The matrix is stored in compressed sparse row format, so that compiled code can look up a weight
    by binary search.

    Attributes:
        first: The position of each worker's first entry, int32 of shape ``(total_workers + 1,)``.
        neighbor: The column of each entry, which is the neighbor's index within its seed, int32.
            Each row is sorted by it.
        weight: The weight of each entry.
        strides: The step lengths of the binary search, int32. They are descending powers of two,
            enough for the longest row.
    """

    first: jax.Array
    neighbor: jax.Array
    weight: jax.Array
    strides: jax.Array

    @classmethod
    def of(
        cls, n: int, edges: Sequence[np.ndarray], weights: Sequence[np.ndarray | None], dtype
    ) -> EdgeWeights:
        """Build the table from each seed's edges ``(edges, 2)`` and weights, where None means 1."""
        matrix = sp.csr_matrix(sp.vstack(list(map(partial(_symmetric, n), edges, weights))))
        largest_degree = int(np.diff(matrix.indptr).max())
        strides = 2 ** np.arange((largest_degree - 1).bit_length())[::-1]
        return cls(
            to_device(matrix.indptr, jnp.int32),
            to_device(matrix.indices, jnp.int32),
            to_device(matrix.data, dtype),
            to_device(strides, jnp.int32),
        )

    def between(self, worker, neighbor) -> jax.Array:
        """Return the weight of the edge between two workers, or 1 if there is none.

        The two indices are counted differently. With n workers per seed, ``worker`` runs over all
        seeds, from 0 to ``seeds * n - 1``. ``neighbor`` is counted within the same seed,
        from 0 to ``n - 1``.
        """
        position = self.first[worker]
        end = self.first[worker + 1]
        for stride in self.strides:
            probe = position + stride
            position = jnp.where(
                (probe < end) & (self.neighbor[probe] <= neighbor), probe, position
            )
        return jnp.where(self.neighbor[position] == neighbor, self.weight[position], 1)


def _symmetric(n: int, edges: np.ndarray, weights: np.ndarray | None) -> sp.csr_matrix:
    values = np.ones(len(edges)) if weights is None else weights
    upper = sp.csr_matrix((values, tuple(edges.T)), shape=(n, n))
    return upper + upper.T
