"""Published evidence on how many tokens a method needs to reach a given loss.

The reference is data-parallel AdamW at its best batch size. All evidence is from dense language
models that were trained on about 20 tokens per parameter.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from decentral._internal.units import format_number

TOKENS_PER_PARAMETER = 20
PUBLISHED_LOCAL_STEPS = 30
"""The local steps of all runs in ``LOSSES``."""
BATCH_SOURCE = (
    "the critical batch sizes of Bergsma et al. (arXiv:2505.13738) and Zhang et "
    "al. (arXiv:2410.21676)"
)
BATCH_LAW_PARAMETERS = (85e6, 3.3e9)
"""The model sizes of the fits of the critical batch size (not checked against the papers)."""
DATA_TERMS = ((410.7, 0.28), (2085, 0.366))
"""The b and beta of the loss term b / tokens^beta.

They are from Hoffmann et al. (2022) and from Besiroglu et al. (2024).
"""

# The final loss of the reference and of the method, by the number of parameters.
_DILOCO = {  # With 1, 2, 4 and 8 replicas.
    35e6: (3.485, 3.482, 3.508, 3.554, 3.621),
    90e6: (3.167, 3.162, 3.182, 3.213, 3.265),
    180e6: (2.950, 2.943, 2.957, 2.981, 3.019),
    335e6: (2.784, 2.777, 2.788, 2.808, 2.841),
    550e6: (2.653, 2.645, 2.657, 2.673, 2.698),
    1.3e9: (2.460, 2.451, 2.464, 2.472, 2.493),
    2.4e9: (2.326, 2.317, 2.323, 2.332, 2.351),
    4e9: (2.224, 2.219, 2.220, 2.230),
    10e9: (2.090, 2.086, 2.086, 2.096),
}
_MULOCO = {  # Data-parallel Muon, DiLoCo with 16 replicas, and MuLoCo with 16 replicas.
    150e6: (3.158, 3.124, 3.326, 3.222),
    416e6: (2.682, 2.641, 2.808, 2.713),
    914e6: (2.440, 2.402, 2.522, 2.448),
    1.76e9: (2.266, 2.246, 2.348, 2.291),
    3.1e9: (2.145, 2.128, 2.215, 2.165),
}


def _excess_losses(table: dict[float, tuple[float, ...]], column: int) -> dict[float, float]:
    return {
        size: losses[column] - losses[0] for size, losses in table.items() if column < len(losses)
    }


LOSSES = {
    "diloco": {2**power: _excess_losses(_DILOCO, power + 1) for power in range(4)}
    | {16: _excess_losses(_MULOCO, 2)},
    "muloco": {1: _excess_losses(_MULOCO, 1), 16: _excess_losses(_MULOCO, 3)},
}
"""The loss above that of the reference, by method, replicas and parameters.

Muon stands for MuLoCo with one replica.
"""
SOURCES = {
    "diloco": (
        "Charles et al. (arXiv:2503.09799, tables 4 and 5), and Thérien et al. "
        "(arXiv:2505.23725) for 16 replicas"
    ),
    "muloco": (
        "Thérien et al. (arXiv:2505.23725). It includes the gain of Muon, which "
        "all-reduce could use too"
    ),
}


class TokenFactor(NamedTuple):
    """The tokens that a method needs, as a multiple of those of all-reduce.

    Attributes:
        low: The smallest factor that the evidence supports.
        high: The largest one, which is infinite if the evidence gives no upper bound.
        source: The evidence.
        extrapolations: The ways in which the question lies outside the evidence.
    """

    low: float
    high: float
    source: str
    extrapolations: tuple[str, ...] = ()


def best_batch(tokens: float) -> float:
    """Return the tokens per batch at which a training reaches the lowest loss (Bergsma et al.)."""
    return 2048 * 0.0306 * tokens**0.383


def batch_factors(batch: float | np.ndarray, tokens: float) -> np.ndarray:
    """Return the factor on the tokens at a batch of ``batch`` tokens, under each of two laws.

    A loss needs tokens in proportion to 1 + batch / critical batch (McCandlish et al.,
    arXiv:1812.06162). The factor is 1 up to the best batch. Zhang et al. report the batch that
    costs 20% more, which is a fifth of the critical one. The constants of both laws are from
    third-party summaries.
    """
    critical = np.array([2048 * 0.0471 * tokens**0.462, 5 * 512 * 22.91 * (tokens / 1e6) ** 0.47])
    return np.maximum((critical + batch) / (critical + best_batch(tokens)), 1.0)


def replica_factor(method: str, parameters: float, replicas: int, local_steps: int) -> TokenFactor:
    """Return the range of a method's factor in the published runs closest to this setting.

    A difference in loss is converted to tokens with each of ``DATA_TERMS``, which were
    fitted to other data.
    """
    table = LOSSES[method]
    factors = []
    extrapolations = []
    for published_replicas in _neighbors(table, replicas):
        excess_losses = table[published_replicas]
        extrapolations += outside(parameters, min(excess_losses), max(excess_losses))
        for size in _neighbors(excess_losses, parameters):
            data_losses = [
                (b / (TOKENS_PER_PARAMETER * size) ** beta, beta) for b, beta in DATA_TERMS
            ]
            factors += [
                (1 - excess_losses[size] / loss) ** (-1 / beta) for loss, beta in data_losses
            ]
    low = min(factors)
    # A loss that is slightly below that of the reference comes from single runs,
    # and proves no gain.
    high = max(*factors, 1.0)
    # Both more replicas and more local steps raise the loss, by an unknown amount.
    if replicas > max(table) or local_steps > PUBLISHED_LOCAL_STEPS:
        high = math.inf
        extrapolations.append(
            f"more than {max(table)} replicas or {PUBLISHED_LOCAL_STEPS} local steps"
        )
    if local_steps < PUBLISHED_LOCAL_STEPS:
        low = min(low, 1.0)
        extrapolations.append(f"fewer than {PUBLISHED_LOCAL_STEPS} local steps")
    return TokenFactor(low, high, SOURCES[method], tuple(dict.fromkeys(extrapolations)))


def outside(parameters: float, smallest: float, largest: float) -> list[str]:
    """Return a remark if a model's size lies more than 5% outside those of some evidence."""
    if smallest / 1.05 <= parameters <= largest * 1.05:
        return []
    return [f"a model outside {format_number(smallest)} to {format_number(largest)} parameters"]


def _neighbors(published: Iterable[float], value: float) -> set[float]:
    """Return the nearest published values below and above a value, as far as they exist."""
    ordered = sorted(published)
    below = max((point for point in ordered if point <= value), default=ordered[0])
    above = min((point for point in ordered if point >= value), default=ordered[-1])
    return {below, above}
