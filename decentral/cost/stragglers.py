"""The expected compute time of a synchronous step, in which all workers wait for the slowest one."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import scipy  # loads its parts when they are first used
from numpy.typing import ArrayLike

from decentral.cost.step.checks import check_numbers
from decentral.errors import Conflict, InvalidInput, check_choice, check_number

KINDS: dict[str, dict[str, tuple[float, float, bool]]] = {
    "constant": {},
    "normal": {"cv": (0, 0.5, False)},  # A larger cv would often give negative times.
    "lognormal": {"cv": (0, math.inf, False)},
    "exponential": {},
    "shifted_exponential": {"cv": (0, 1, True)},
    "gamma": {"cv": (0, math.inf, True), "shape": (0, math.inf, True)},
    "pareto": {"alpha": (1, math.inf, True)},
    "slow_worker": {"slow_share": (0, 1, False), "slow_factor": (1, math.inf, False)},
}
"""The parameters of each kind of distribution, each with its lower bound, its upper bound and whether the lower is excluded."""
_STEP, _REACH = 0.05, 45.0
"""The step and the half-width of the quadrature, in standard deviations of the integration variable.

The integrands are analytic and decay exponentially, so the trapezoidal rule is accurate to about 1e-12.
"""


@dataclass(frozen=True)
class Spread:
    """A probability distribution of compute times with mean ``mean_s``, which models stragglers in a cost estimate.

    Each kind of distribution takes its own parameters:

    * "constant" and "exponential" have none.
    * "normal" and "lognormal" have ``cv``.
    * "shifted_exponential" is a constant plus an exponential part, whose share of the mean is ``cv``.
    * "gamma" is a constant plus a gamma part, with ``cv`` and ``shape``. Sums of shifted exponentials have this form.
    * "pareto" has the tail exponent ``alpha``.
    * "slow_worker" makes each step ``slow_factor`` times as long with probability ``slow_share``, independently.

    Args:
        kind: The name of the distribution.
        mean_s: The mean in seconds.
        cv: The coefficient of variation, which is the standard deviation divided by the mean.
        shape: The shape parameter of the gamma part.
        alpha: The tail exponent. The probability that a time exceeds t falls as t^-alpha. For alpha <= 2, the variance is
            infinite.
        slow_share: The probability of a slow step.
        slow_factor: The duration of a slow step divided by that of a normal one.

    Raises:
        InvalidInput: The kind is unknown, or a parameter is missing, out of range or not used by this kind.
    """

    kind: str = "constant"
    mean_s: float = 1.0
    cv: float | None = None
    shape: float | None = None
    alpha: float | None = None
    slow_share: float | None = None
    slow_factor: float | None = None

    def __post_init__(self) -> None:
        check_choice("spread.kind", self.kind, KINDS)
        check_number("spread.mean_s", self.mean_s, 0, math.inf, above=True)
        needed = KINDS[self.kind]
        for name in ("cv", "shape", "alpha", "slow_share", "slow_factor"):
            value = getattr(self, name)
            if name in needed:
                low, high, above = needed[name]
                check_number(f"spread.{name}", value, low, high, above=above)
            elif value is not None:
                message = f"This key is {value!r}, but the distribution {self.kind!r} has no such parameter. Remove it."
                raise Conflict(f"spread.{name}", message, got=value)
        if self.kind == "gamma" and self._shift_s < -1e-12 * self.mean_s:
            raise InvalidInput(
                "spread.shape",
                self.shape,
                "at most 1 / cv^2",
                "A larger shape would give the shifted gamma distribution a negative offset. Reduce shape or cv.",
            )

    def quantile(self, u: ArrayLike) -> np.ndarray:
        """Return the quantiles of the compute time at the probabilities ``u``, in seconds.

        Args:
            u: Probabilities in [0, 1], of any shape.

        Returns:
            A float64 array of the same shape.
        """
        with np.errstate(divide="ignore"):
            return self._at(np.log(check_numbers("u", u, 0, 1)))

    # -- the distribution ----------------------------------------------------------------------------------------------

    def _get(self, name: str) -> float:
        value = getattr(self, name)
        assert value is not None, name
        return float(value)

    @property
    def _fast_s(self) -> float:
        return self.mean_s / (1 + self._get("slow_share") * (self._get("slow_factor") - 1))

    @property
    def _least_s(self) -> float:
        return self.mean_s * (1 - 1 / self._get("alpha"))

    @property
    def _shift_s(self) -> float:
        """The constant offset, in seconds, of a compute time with a shifted exponential or shifted gamma distribution."""
        return self.mean_s * (1 - self._get("cv") * math.sqrt(self.shape or 1.0))

    def _at(self, log_u: np.ndarray) -> np.ndarray:
        """Return the quantile of the compute time, in seconds, at the probability exp(log_u).

        Passing the logarithm keeps probabilities close to 1 accurate, which matters for the slowest of many workers.
        """
        above = -np.expm1(log_u)  # 1 - u
        if self.kind == "constant" or self.cv == 0:
            return np.full_like(above, self.mean_s)
        with np.errstate(divide="ignore"):
            match self.kind:
                case "normal":
                    return self.mean_s * (1 + self._get("cv") * scipy.special.ndtri_exp(log_u))
                case "lognormal":
                    sigma = math.sqrt(math.log1p(self._get("cv") ** 2))
                    return self.mean_s * np.exp(sigma * scipy.special.ndtri_exp(log_u) - sigma**2 / 2)
                case "exponential":
                    return -self.mean_s * np.log(above)
                case "shifted_exponential":
                    return self._shift_s - self.mean_s * self._get("cv") * np.log(above)
                case "gamma":
                    shape = self._get("shape")
                    low, high = (
                        scipy.special.gammaincinv(shape, np.exp(log_u)),
                        scipy.special.gammainccinv(shape, above),
                    )
                    scale_s = self.mean_s * self._get("cv") / math.sqrt(shape)
                    return self._shift_s + scale_s * np.where(above < 0.5, high, low)
                case "pareto":
                    return self._least_s * above ** (-1 / self._get("alpha"))
                case _:
                    slow = above < self._get("slow_share")
                    return self._fast_s * np.where(slow, self._get("slow_factor"), 1.0)


EVEN = Spread()
"""The distribution without stragglers, in which every step takes exactly its mean time."""


# -- one barrier -------------------------------------------------------------------------------------------------------


def k_of_n(law: Spread, k: ArrayLike, n: ArrayLike) -> np.ndarray:
    """Return the expected seconds until the fastest ``k`` of ``n`` workers have finished computing.

    This is the duration of a round that does not wait for the n - k slowest workers.

    The Pareto, exponential and slow-worker distributions have closed forms. For the others, the quantile function is integrated
    against the density of the k-th order statistic of n uniform variables, to an accuracy of about 1e-10.

    Args:
        law: The distribution of each worker's time. Workers are independent.
        k: The number of workers to wait for, from 1 to n. It may be an array and need not be an integer.
        n: The number of workers, which broadcasts with ``k``.

    Returns:
        A float64 array of the broadcast shape.

    Raises:
        InvalidInput: ``k`` is below 1 or above ``n``.
    """
    k, n = np.broadcast_arrays(check_numbers("k", k, 1), check_numbers("n", n, 1))
    if (k > n).any():
        raise InvalidInput("k", k[k > n].max(), "at most n, the number of workers")
    rest = n - k
    match law.kind:
        case "constant":
            return np.full(n.shape, law.mean_s)
        case "exponential" | "shifted_exponential":
            share = law.cv if law.cv is not None else 1.0
            return law.mean_s * (
                1 - share + share * (scipy.special.digamma(n + 1) - scipy.special.digamma(rest + 1))
            )
        case "pareto":
            back = 1 / law._get("alpha")
            logs = (
                scipy.special.gammaln(n + 1)
                - scipy.special.gammaln(rest + 1)
                + scipy.special.gammaln(rest + 1 - back)
                - scipy.special.gammaln(n + 1 - back)
            )
            return law._least_s * np.exp(logs)
        case "slow_worker":
            slow = scipy.special.betainc(
                rest + 1, k, law._get("slow_share")
            )  # more than n - k workers are slow
            return law._fast_s * (1 + (law._get("slow_factor") - 1) * slow)
    # x = log(u / (1 - u)) about its mode, in units of about its standard deviation
    y = np.arange(-_REACH, _REACH + _STEP / 2, _STEP)
    k, rest = k[..., None], rest[..., None]
    width = np.sqrt(1 / k + 1 / (rest + 1))
    x = np.log(k / (rest + 1)) + width * y
    log_u, log_above = -np.logaddexp(0, -x), -np.logaddexp(0, x)
    weight = np.exp(k * log_u + (rest + 1) * log_above - scipy.special.betaln(k, rest + 1)) * width * _STEP
    return (np.where(weight > 0, law._at(log_u), 0.0) * weight).sum(-1)


def expected_max(law: Spread, n: ArrayLike) -> np.ndarray:
    """Return the expected compute time of the slowest of ``n`` workers in seconds, which is the duration of a synchronous step.

    The workers' compute times are drawn independently from the distribution ``law``.
    """
    n = check_numbers("n", n, 1)
    each, places = np.unique(n, return_inverse=True)
    return k_of_n(law, each, each)[places].reshape(n.shape)
