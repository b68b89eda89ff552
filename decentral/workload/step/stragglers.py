"""The expected compute time of a synchronous step, which waits for the slowest worker."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import scipy  # loads its parts when they are first used
from numpy.typing import ArrayLike

from decentral.cluster.compute import ComputeModel, Constant, IndependentTimes, Pareto
from decentral.errors import InvalidInput
from decentral.workload.step.checks import check_numbers

# The step and the half-width of the quadrature, in standard deviations of the integration variable.
# The integrands are analytic and decay exponentially, so the trapezoidal rule is
# accurate to about 1e-12.
_STEP = 0.05
_REACH = 45.0


def k_of_n(compute: IndependentTimes | Constant, k: ArrayLike, n: ArrayLike) -> np.ndarray:
    """Return the expected seconds until the fastest ``k`` of ``n`` independent workers finish.

    The quantile function is integrated against the density of the k-th order statistic u of n
    uniform variables.
    """
    k, n = np.broadcast_arrays(check_numbers("k", k, 1), check_numbers("n", n, 1))
    if (k > n).any():
        raise InvalidInput("k", k[k > n].max(), "at most n, the number of workers")
    n_slower = n - k
    if isinstance(compute, Constant):
        return np.full(n.shape, compute.mean_s)
    if isinstance(compute, Pareto):
        # Its tail matters beyond the probabilities that float64 can tell from 1.
        # The closed form is a ratio of gamma functions, with poch(x, m) = Gamma(x + m) / Gamma(x).
        power = 1 / compute.alpha
        ratio = scipy.special.poch(n + 1 - power, power) / scipy.special.poch(
            n_slower + 1 - power, power
        )
        return compute.mean_s * (1 - power) * ratio
    # The grid covers logit(u) around its mode, in units of about its standard deviation.
    z_scores = np.arange(-_REACH, _REACH + _STEP / 2, _STEP)
    k = k[..., None]
    n_slower = n_slower[..., None]
    logit_std = np.sqrt(1 / k + 1 / (n_slower + 1))
    logit_mode = np.log(k / (n_slower + 1))
    logit = logit_mode + logit_std * z_scores
    # These are log(u) and log(1 - u), in a form that is accurate in both tails.
    log_u = -np.logaddexp(0, -logit)
    log_complement = -np.logaddexp(0, logit)
    # u follows Beta(k, n_slower + 1). The change of variable to logit(u) adds the factor u (1 - u).
    log_density = (
        k * log_u + (n_slower + 1) * log_complement - scipy.special.betaln(k, n_slower + 1)
    )
    weight = np.exp(log_density) * logit_std * _STEP
    u = np.minimum(np.exp(log_u), np.nextafter(1, 0))  # The quantile at 1 may be infinite.
    return (compute.quantile(u) * weight).sum(-1)


def expected_max(compute: IndependentTimes | Constant, n: ArrayLike) -> np.ndarray:
    """Return the expected seconds of the slowest of ``n`` independent workers."""
    return k_of_n(compute, n, n)


@dataclass(frozen=True)
class SlowestReplica(IndependentTimes):
    """The compute time of a worker that waits for the slowest of its data-parallel replicas."""

    replica: IndependentTimes
    replicas: int

    def __post_init__(self) -> None:
        check_numbers("replicas", self.replicas, 1)

    @cached_property
    def mean_s(self) -> float:  # type: ignore[override]
        """The expected time of the slowest replica."""
        return float(expected_max(self.replica, self.replicas))

    def with_mean(self, mean_s: float) -> ComputeModel:
        return replace(
            self, replica=self.replica.with_mean(self.replica.mean_s * mean_s / self.mean_s)
        )

    def quantile(self, uniform: np.ndarray) -> np.ndarray:
        """Return the quantiles of the slowest replica's time at the probabilities ``uniform``."""
        return self.replica.quantile(np.minimum(uniform ** (1 / self.replicas), np.nextafter(1, 0)))
