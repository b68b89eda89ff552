"""Mixtures of experts: how unevenly tokens are routed, and bytes exchanged.

A routing law is the share of all assignments that each expert receives. Assignments are drawn independently: a token may
name an expert twice, where a router names ``top_k`` different ones.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from decentral.cost.step_time.checks import check_numbers
from decentral.errors import InvalidInput, check_integer, check_number

__all__ = ["all_to_all_bytes", "imbalance", "routing_shares", "uniform_imbalance"]

TILE = 128
"""Rows of a tile of a grouped matrix product: an expert's rows are padded to a multiple."""


# -- loads -------------------------------------------------------------------------------------------------------------


def routing_shares(experts: int, top_k: int, skew: float = 0.0) -> np.ndarray:
    """The share of the assignments that each expert receives in the long run.

    Args:
        experts: E.
        top_k: experts of a token; none receives more than each token once, a share of 1 / top_k.
        skew: exponent s of Zipf's law rank^-s, experts in order of their load; 0: uniform.

    Returns:
        (E,) float64 that sum to 1.

    Raises:
        InvalidInput: more experts of a token than there are; a negative skew.
    """
    check_integer("top_k", top_k, 1, check_integer("experts", experts, 1))
    check_number("skew", skew, 0, np.inf)
    shares = np.arange(1.0, experts + 1) ** -skew
    shares = np.maximum(shares / shares.sum(), np.finfo(float).tiny)
    full = np.zeros(experts, bool)
    while (over := ~full & (shares > (1 + 1e-12) / top_k)).any():  # their excess goes to the others
        full |= over
        shares[~full] *= (1 - full.sum() / top_k) / shares[~full].sum()
        shares[full] = 1 / top_k
    return shares


def imbalance(loads: ArrayLike, ranks: int) -> np.ndarray:
    """Load of the busiest rank over the mean, experts placed in order, equally many to a rank.

    Args:
        loads: (..., E) of the experts.
        ranks: that divide E.

    Returns:
        (...) float64, 1 where balanced.

    Raises:
        InvalidInput: the number of ranks does not divide that of experts.
    """
    loads = check_numbers("loads", loads, 0)
    check_integer("ranks", ranks, 1)
    if loads.shape[-1] % ranks:
        raise InvalidInput("ranks", ranks, f"a divisor of {loads.shape[-1]} experts")
    of_ranks = loads.reshape(*loads.shape[:-1], ranks, -1).sum(-1)
    return of_ranks.max(-1) / of_ranks.mean(-1)


def uniform_imbalance(assignments: ArrayLike, ranks: ArrayLike) -> np.ndarray:
    """What chance alone does to a router without skew: 1 + sqrt(2 ln(ranks) ranks / assignments), leading order.

    An upper estimate, for ``assignments`` many times ``ranks``: its excess over 1 is 2.1 times the sampled one on 2 ranks, 1.4
    times on 8, 1.2 times on 64 (measured here). In training it is below 1 %: an imbalance that is seen is the router's.

    Args:
        assignments: tokens times top_k, of all ranks.
        ranks: expert-parallel.
    """
    assignments, ranks = (
        check_numbers("assignments", assignments, 0, above=True),
        check_numbers("ranks", ranks, 1),
    )
    return 1 + np.sqrt(2 * np.log(ranks) * ranks / assignments)


# -- bytes -------------------------------------------------------------------------------------------------------------


class Routed(NamedTuple):
    """Bytes that a rank sends in one direction of a layer, forward; the backward pass sends them again.

    Attributes:
        inside: to other ranks of its node, what it forwards included.
        outside: to other nodes.
    """

    inside: np.ndarray
    outside: np.ndarray


def all_to_all_bytes(
    tokens: ArrayLike,
    row: ArrayLike,
    top_k: ArrayLike,
    ranks: ArrayLike,
    node_size: ArrayLike,
    node_limit: ArrayLike | None = None,
    *,
    once: bool = False,
) -> Routed:
    """Dispatch of tokens to the ranks of their experts, or combination of what these return, routed uniformly.

    A plain all-to-all sends every assignment: tokens top_k row (1 - 1 / ranks) in all. Sent ``once`` (DeepEP, HybridEP) a token
    crosses the network once for each node it has experts on, N (1 - (1 - 1/N)^k) of N in expectation, and is forwarded once to
    each rank there.

    Args:
        tokens: of a rank.
        row: bytes of one.
        top_k: experts of a token.
        ranks: expert-parallel.
        node_size: ranks of a node; at most ``ranks`` count.
        node_limit: nodes that the experts of a token may be on; None: any. It spares nothing unless sent ``once``.
        once: a token goes once to each node, and to each rank.
    """
    ranks = check_numbers("ranks", ranks, 1)
    node_size = np.minimum(check_numbers("node_size", node_size, 1), ranks)
    top_k = check_numbers("top_k", top_k, 1)
    sent = check_numbers("tokens", tokens, 0) * check_numbers("row", row, 0)
    if not once:
        return Routed(sent * top_k * (node_size - 1) / ranks, sent * top_k * (1 - node_size / ranks))
    there = ranks / node_size

    def met(places: np.ndarray) -> np.ndarray:
        return places * (1 - (1 - 1 / places) ** top_k)

    nodes = (
        met(there)
        if node_limit is None
        else np.minimum(met(there), check_numbers("node_limit", node_limit, 1))
    )
    return Routed(sent * met(ranks) * (1 - 1 / node_size), sent * nodes * (1 - 1 / there))
