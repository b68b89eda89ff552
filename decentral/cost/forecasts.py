"""The hours and the price in which one method of a plan reaches its loss."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from decentral.cost import tokens as evidence
from decentral.cost.methods import (
    MethodPrice,
    on_devices,
)
from decentral.cost.tokens import TokenFactor

GIVEN_SOURCE = "your measurement"


@dataclass(frozen=True, eq=False)
class Forecast:
    """The time that one method needs to reach the loss of a plan.

    Attributes:
        price: The throughput, at the chosen batch, sites and number of workers.
        factor: The method's tokens over those of all-reduce, or None if it is not known.
        batch_factors: The further factor on the tokens that the batch causes, shape ``(2, 2)``.
            Each row is one law of the critical batch size, with the low and the high
            end of the range.
        plain_hours: The time for the tokens of the plan, without either factor.
    """

    price: MethodPrice
    factor: TokenFactor | None
    batch_factors: np.ndarray
    plain_hours: float

    @property
    def hours(self) -> np.ndarray:
        """The time with both factors, shape ``(2, 2)``. An unknown factor counts as 1."""
        ends = [1.0, 1.0] if self.factor is None else [self.factor.low, self.factor.high]
        return self.plain_hours * self.batch_factors * ends

    @property
    def money(self) -> dict[str, np.ndarray]:
        """The "price" for :attr:`hours`, and its parts "device fee" and "traffic fee", if given."""
        price = self.price
        devices = on_devices(price)[1].money_per_hour
        traffic = price.traffic_money and 3600 * price.traffic_money / price.step_s
        per_hour = {
            "price": None if devices is None else devices + (traffic or 0.0),
            "device fee": devices,
            "traffic fee": traffic,
        }
        return {
            name: rate * self.hours if rate else np.zeros_like(self.hours)
            for name, rate in per_hour.items()
            if rate is not None
        }

    @property
    def mixes_slowly(self) -> bool:
        """Whether the mixing time is long, and no measurement of the user's accounts for that."""
        return self.price.mixes_slowly and not (self.factor and self.factor.source == GIVEN_SOURCE)

    @property
    def is_bounded(self) -> bool:
        """Whether the evidence gives an upper bound on the time."""
        return self.factor is not None and self.factor.high < math.inf


def has_replicas(factor: TokenFactor | None) -> bool:
    """Return whether a factor comes from a published table by replicas."""
    return factor is not None and factor.source in evidence.SOURCES.values()


def finite_end(values: np.ndarray) -> float:
    """Return the upper end of a range, or the lower one if there is no upper end."""
    return values.max() if values.max() < math.inf else values.min()
