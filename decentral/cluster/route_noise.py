"""The loss and the jitter of a route, as they follow from those of the lines that it crosses.

A line may have its *own* loss or jitter. NaN marks a line without one, to which the cluster's
*general* value applies. ``routes`` is a matrix of zeros and ones of shape ``(routes, lines)``.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import scipy.sparse as sp

from decentral.cluster.lines import Lines

_HIGHEST_LOSS = 1 - 1e-12
"""A limit that keeps the number of retransmissions finite on a long route of lossy lines."""


class RouteLosses(NamedTuple):
    """The losses of routes, as arrays of shape ``(routes,)``.

    Attributes:
        own: The probability that one of the lines with an own loss drops a message.
        has_general: Whether the general loss applies too, which it does once per message.
    """

    own: np.ndarray
    has_general: np.ndarray

    @classmethod
    def of(cls, routes: sp.csr_matrix, line_loss: np.ndarray) -> RouteLosses:
        """Compound the losses of the lines. A route within a site has only the general loss."""
        hops = routes.getnnz(axis=1)
        known_loss = np.nan_to_num(line_loss)
        compounded = -np.expm1(routes @ np.log1p(-known_loss))
        # A single line keeps the exact value, so that it gives the run of an equal general loss.
        own = np.where(hops == 1, routes @ known_loss, np.minimum(compounded, _HIGHEST_LOSS))
        return cls(own, has_general=(hops == 0) | np.isnan(routes @ line_loss))

    def with_general(self, general_loss: float) -> np.ndarray:
        """Return the probability that a message is lost outside of bursts."""
        return self.own + (1 - self.own) * self.has_general * general_loss


class RouteJitter(NamedTuple):
    """The jitter of routes, as arrays of shape ``(routes,)``.

    Attributes:
        varying_share: The share of the latency that is spent on lines with any jitter.
        latency_sigma: The log-normal jitter of that share, or NaN for the general jitter.
        transmission_sigma: The same for the transmission time, which the narrowest line sets.
    """

    varying_share: np.ndarray
    latency_sigma: np.ndarray
    transmission_sigma: np.ndarray

    @classmethod
    def of(
        cls, routes: sp.csr_matrix, lines: Lines, line_sigma: np.ndarray, general_variance: float
    ) -> RouteJitter:
        """Combine the jitter of the lines, given the variance of the general jitter's factor.

        A sum of independent delays becomes one log-normal delay with the same mean and variance
        (Fenton 1960, The sum of log-normal probability distributions in scatter transmission
        systems). The lines without an own jitter count as one delay.
        """
        total_s = routes @ lines.latency_s
        own_s = routes @ (lines.latency_s * (line_sigma > 0))
        general_s = routes @ (lines.latency_s * np.isnan(line_sigma)) * (general_variance > 0)
        varying_s = own_s + general_s
        variance = routes @ (lines.latency_s**2 * np.expm1(np.nan_to_num(line_sigma) ** 2))
        variance += general_s**2 * general_variance
        with np.errstate(invalid="ignore"):
            varying_share = np.where(total_s > 0, varying_s / total_s, 1.0)
            of_sum = np.where(own_s > 0, np.sqrt(np.log1p(variance / varying_s**2)), np.nan)
        latency_sigma = np.where(routes.getnnz(axis=1) == 1, routes @ line_sigma, of_sum)

        rows, crossed = routes.nonzero()
        is_narrowest = lines.bytes_per_s[crossed] == lines.narrowest_bytes_per_s(routes)[rows]
        transmission_sigma = np.full(len(total_s), np.nan)
        np.fmax.at(transmission_sigma, rows[is_narrowest], line_sigma[crossed[is_narrowest]])
        return cls(varying_share, latency_sigma, transmission_sigma)
