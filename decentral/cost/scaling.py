"""Laws of the loss.

What a scaling law says holds for synchronous training; what asynchrony costs has to be simulated.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike

from decentral.cost.step_time.checks import check_numbers

__all__ = ["LAWS", "AdditiveLaw", "JointLaw"]

PF_DAY = 8.64e19
"""FLOP of a day at 1e15 FLOP/s."""


# -- laws of the loss --------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class AdditiveLaw:
    """L = irreducible + a / N^alpha + b / D^beta, nats per token (Hoffmann et al. 2022).

    Attributes:
        irreducible: the loss of an infinite model on infinite data.
        a: scale of the model's term.
        alpha: its exponent.
        b: scale of the data's term.
        beta: its exponent.
        source: where the numbers are from.
        tag: how they are known.
    """

    irreducible: float
    a: float
    alpha: float
    b: float
    beta: float
    source: str
    tag: str

    def loss(self, parameters: ArrayLike, tokens: ArrayLike) -> np.ndarray:
        """Nats per token; of the shape of both together."""
        n, d = _positive(parameters=parameters, tokens=tokens)
        return self.irreducible + self.a / n**self.alpha + self.b / d**self.beta


@dataclass(frozen=True)
class JointLaw:
    """L = ((critical_parameters / N)^(alpha_n / alpha_d) + critical_tokens / D)^alpha_d, nats per token (Kaplan et al. 2020).

    N leaves out embeddings.

    Attributes:
        critical_parameters: scale of the model's term.
        alpha_n: its exponent.
        critical_tokens: scale of the data's term.
        alpha_d: its exponent.
        source: where the numbers are from.
        tag: how they are known.
    """

    critical_parameters: float
    alpha_n: float
    critical_tokens: float
    alpha_d: float
    source: str
    tag: str

    def loss(self, parameters: ArrayLike, tokens: ArrayLike) -> np.ndarray:
        """Nats per token; of the shape of both together."""
        n, d = _positive(parameters=parameters, tokens=tokens)
        model = (self.critical_parameters / n) ** (self.alpha_n / self.alpha_d)
        return (model + self.critical_tokens / d) ** self.alpha_d


LAWS: dict[str, AdditiveLaw | JointLaw] = {
    "kaplan": JointLaw(8.8e13, 0.076, 5.4e13, 0.095, "Kaplan et al. 2020, arXiv 2001.08361", "recalled"),
    "chinchilla": AdditiveLaw(
        1.69, 406.4, 0.34, 410.7, 0.28, "Hoffmann et al. 2022, arXiv 2203.15556, third approach", "recalled"
    ),
    "besiroglu": AdditiveLaw(
        1.82,
        482,
        0.348,
        2085,
        0.366,
        "Besiroglu et al. 2024, arXiv 2404.10102: the same data, fitted again",
        "recalled",
    ),
}
"""Name -> law. They disagree: for 5.8e23 FLOP Chinchilla's own formula wants 93 tokens for each parameter, the fit to the same
data by Besiroglu et al. 18, and Chinchilla's other two approaches about 20 (recalled), which is what the model was trained on."""


def _positive(**numbers: ArrayLike) -> list[np.ndarray]:
    return [check_numbers(name, value, 0, math.inf, above=True) for name, value in numbers.items()]
