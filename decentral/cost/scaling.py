"""Scaling laws that predict a language model's loss from its parameter count and its training tokens.

They apply to synchronous training. The effect of asynchrony on the loss has to be simulated.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike

from decentral.workload.step.checks import check_numbers

__all__ = ["LAWS", "AdditiveLaw", "JointLaw"]

PF_DAY = 8.64e19
"""The FLOPs in one petaflop/s-day."""


@dataclass(frozen=True)
class AdditiveLaw:
    """The scaling law L = irreducible + a / N^alpha + b / D^beta, in nats per token, for N parameters and D tokens.

    This is the form of Hoffmann et al. 2022 (https://arxiv.org/abs/2203.15556).

    Attributes:
        irreducible: The loss of an infinite model on infinite data.
        a: The constant in the numerator of the model-size term.
        alpha: The exponent of the model-size term.
        b: The constant in the numerator of the data-size term.
        beta: The exponent of the data-size term.
        source: The publication that gives the constants.
        tag: A label that states whether the constants were checked against the paper, such as "not checked".
    """

    irreducible: float
    a: float
    alpha: float
    b: float
    beta: float
    source: str
    tag: str

    def loss(self, parameters: ArrayLike, tokens: ArrayLike) -> np.ndarray:
        """Return the loss, in nats per token, that this scaling law predicts.

        Args:
            parameters: The number of model parameters, as a number or an array.
            tokens: The number of training tokens, which broadcasts with ``parameters``.
        """
        n, d = _positive(parameters=parameters, tokens=tokens)
        return self.irreducible + self.a / n**self.alpha + self.b / d**self.beta


@dataclass(frozen=True)
class JointLaw:
    """The scaling law L = ((critical_parameters / N)^(alpha_n / alpha_d) + critical_tokens / D)^alpha_d, in nats per token.

    This is the form of Kaplan et al. 2020 (https://arxiv.org/abs/2001.08361), for N non-embedding parameters and D tokens.

    Attributes:
        critical_parameters: The constant in the numerator of the model-size term.
        alpha_n: The exponent of the model-size term.
        critical_tokens: The constant in the numerator of the data-size term.
        alpha_d: The exponent of the data-size term.
        source: The publication that gives the constants.
        tag: A label that states whether the constants were checked against the paper, such as "not checked".
    """

    critical_parameters: float
    alpha_n: float
    critical_tokens: float
    alpha_d: float
    source: str
    tag: str

    def loss(self, parameters: ArrayLike, tokens: ArrayLike) -> np.ndarray:
        """Return the loss, in nats per token, that this scaling law predicts.

        Args:
            parameters: The number of non-embedding parameters, as a number or an array.
            tokens: The number of training tokens, which broadcasts with ``parameters``.
        """
        n, d = _positive(parameters=parameters, tokens=tokens)
        model = (self.critical_parameters / n) ** (self.alpha_n / self.alpha_d)
        return (model + self.critical_tokens / d) ** self.alpha_d


LAWS: dict[str, AdditiveLaw | JointLaw] = {
    "kaplan": JointLaw(8.8e13, 0.076, 5.4e13, 0.095, "Kaplan et al. 2020, arXiv 2001.08361", "not checked"),
    "chinchilla": AdditiveLaw(
        1.69,
        406.4,
        0.34,
        410.7,
        0.28,
        "Hoffmann et al. 2022, arXiv 2203.15556, third approach",
        "not checked",
    ),
    "besiroglu": AdditiveLaw(
        1.82,
        482,
        0.348,
        2085,
        0.366,
        "Besiroglu et al. 2024, arXiv 2404.10102: the same data, fitted again",
        "not checked",
    ),
}
"""Three published scaling laws, by name. Their constants are not checked against the paper.

The laws disagree. For 5.8e23 FLOP, Chinchilla's formula gives an optimum of 93 tokens per parameter, and the refit of the same
data by Besiroglu et al. gives 18. Chinchilla's other two approaches give about 20, which is the ratio that the model was trained
with.

The constants of ``"kaplan"`` differ from the paper's joint fit of L(N, D), which gives ``critical_parameters`` = 6.4e13,
``alpha_n`` = 0.076, ``critical_tokens`` = 1.8e13 and ``alpha_d`` = 0.103. At 20 tokens per parameter and 1e9 to 7e10 parameters,
that fit predicts a loss that is lower by 0.05 to 0.06.
"""


def _positive(**numbers: ArrayLike) -> list[np.ndarray]:
    return [check_numbers(name, value, 0, math.inf, above=True) for name, value in numbers.items()]
