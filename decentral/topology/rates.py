"""Uniform, degree-based and optimal distributions of the exchange rate over the edges.

The optimal rates minimize chi_1 chi_2, whose square root determines the convergence time of DADAO
and A2CiD2. Let lambda_2 be the second-smallest eigenvalue of the Laplacian, and let C_e = 1/R_e be
the effective conductance between the ends of edge e. Both are concave and homogeneous of degree 1
in the rates, so the problem ::

    maximize sqrt(lambda_2 min_e C_e) = 1/sqrt(2 chi_1 chi_2)   over rates >= 0 with a given sum

is concave, and every local maximum is global. Supergradients of lambda_2 and C_e give an upper
bound on the objective, so the result comes with a bound on its distance from the optimum.

The minimum runs over all edges of the graph, including those with a small rate, although gossip
could ignore an edge that it never uses. Choosing which edges to remove is a combinatorial problem.
On random geometric graphs of 32 workers, removing the edges with a vanishing rate and optimizing
again gains at most 0.9%. The DADAO paper states a semidefinite relaxation (not checked against the
paper). Our formulation was derived independently, and the tests compare it with a
semidefinite program.

The capacities of links and NICs are further linear constraints on the rates, so the problem stays
concave with them.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Literal, NamedTuple, get_args

import numpy as np
import scipy.sparse as sp

from decentral._internal import ties
from decentral.errors import Conflict, check_choice, warn
from decentral.topology.spectra import is_edge_transitive, nearly_disconnected

RateRule = Literal["uniform", "degree", "optimal"]
RATES = get_args(RateRule)
"""The names of the ways to distribute the total exchange rate over the edges of a graph."""
MAX_OPTIMAL_N = 512
MAX_OPTIMAL_EDGES = 20_000
TOLERANCE = 5e-3
"""The relative suboptimality of sqrt(chi_1 chi_2) at which the search stops."""
WARN_ABOVE = 2e-2
"""The relative suboptimality above which the result causes a warning."""


def edge_shares(rates: str, n: int, edges: np.ndarray, multiplicities: np.ndarray) -> np.ndarray:
    """Return the relative rate of each edge under the rule ``rates`` of ``Topology.from_graph``."""
    check_choice("topology.rates", rates, RATES)
    if rates == "uniform" or not len(edges):
        return multiplicities
    if rates == "degree":
        # Every worker spreads the same rate over its edges, so edge (i, j) gets 1 / d_i + 1 / d_j.
        degrees = np.bincount(edges.ravel(), np.repeat(multiplicities, 2), n)
        return multiplicities * (1 / degrees[edges]).sum(axis=1)
    if is_edge_transitive(n, edges):
        # By concavity, averaging optimal rates over the symmetries of the graph keeps them optimal,
        # and makes them uniform.
        return np.ones(len(edges))
    if n > MAX_OPTIMAL_N or len(edges) > MAX_OPTIMAL_EDGES:
        message = (
            f"rates = 'optimal' supports at most {MAX_OPTIMAL_N} workers and {MAX_OPTIMAL_EDGES:,} "
            f"edges, but the graph has {n:,} workers and {len(edges):,} edges. Use rates = "
            "'degree', or set the rates with Topology.with_edge_rates."
        )
        raise Conflict("topology.rates", message, rates)
    # The edges are passed as bytes because the result is cached, and arrays are not hashable.
    shares, excess = optimal_shares(n, np.ascontiguousarray(edges, np.int64).tobytes())
    if excess > WARN_ABOVE:
        warn(
            "The search for rates = 'optimal' did not converge fully. sqrt(chi_1 chi_2) may be "
            f"{excess:.1%} above its minimum."
        )
    return shares


def optimal_rates_within(
    n: int, edges: np.ndarray, total_rate: float, limits: sp.csr_matrix, feasible: np.ndarray
) -> np.ndarray:
    """Minimize chi_1 chi_2 subject to ``limits @ rates <= 1`` and a sum of at most ``total_rate``.

    The rates ``feasible`` are the fallback if the graph is too large or the search
    finds no better ones.
    """
    if n > MAX_OPTIMAL_N or len(edges) > MAX_OPTIMAL_EDGES:
        warn(
            f"rates = 'optimal' can account for link capacities only up to {MAX_OPTIMAL_N} workers "
            f"and {MAX_OPTIMAL_EDGES:,} edges. The rates of overloaded edges were lowered instead, "
            "as with rates = 'uniform'."
        )
        return feasible
    total_limit = sp.csr_matrix(np.full((1, len(edges)), 1 / total_rate))
    budget = _Budget(sp.csr_matrix(sp.vstack([total_limit, limits])))
    shares, _ = optimal_shares(n, np.ascontiguousarray(edges, np.int64).tobytes(), budget)
    best = ties.largest([feasible, shares], key=lambda rates: _score(n, edges, rates, budget))
    return best / budget.used(best)


class _Budget:
    """The hashable constraints ``limits @ rates <= 1``, or ``sum(rates) <= 1`` by default."""

    def __init__(self, limits: sp.csr_matrix | None = None) -> None:
        self._limits = limits
        self._key: tuple[bytes, ...] = ()
        if limits is not None:
            self._key = (limits.data.tobytes(), limits.indices.tobytes(), limits.indptr.tobytes())

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Budget) and self._key == other._key

    def used(self, rates: np.ndarray) -> float:
        """Return the fraction of the tightest constraint that the rates use."""
        return _total(rates) if self._limits is None else float((self._limits @ rates).max())

    def smoothed(
        self, rates: np.ndarray, exponent: float
    ) -> tuple[float, np.ndarray | float, np.ndarray | float]:
        """Return a smooth version of ``log(used(rates))``, its gradient, and a price for each edge.

        The prices satisfy ``prices @ r <= used(r)`` for any rates r.
        """
        if self._limits is None:
            return math.log(_total(rates)), 1 / _total(rates), 1.0
        sides = self._limits @ rates
        value, weights = _power_mean(sides, exponent)
        gradient = self._limits.T @ (weights / sides)
        return value, gradient, gradient / (weights / sides).sum()


_TOTAL = _Budget()


@lru_cache(maxsize=64)
def optimal_shares(n: int, edges: bytes, budget: _Budget = _TOTAL) -> tuple[np.ndarray, float]:
    """Return positive relative rates that minimize sqrt(chi_1 chi_2), and a bound on their excess.

    L-BFGS runs on the logarithms of the rates, with power means in place of maxima. Their exponent
    doubles until the result is provably within ``TOLERANCE``. It is never worse than uniform rates
    or rates by degree. ``edges`` holds the bytes of an int64 array of shape ``(E, 2)``, so that it
    can be a key of the cache.

    The *score* is the objective of the module's docstring, for rates that are scaled to use the
    whole ``budget``. That is a limit on their sum or on the loads of links and NICs.
    """
    from scipy.optimize import minimize  # This is slow to import and rarely needed.
    from threadpoolctl import threadpool_limits  # This is installed with scikit-learn.

    pairs = np.frombuffer(edges, np.int64).reshape(-1, 2)
    n_edges = len(pairs)

    def objective(log_rates: np.ndarray, exponent: float) -> tuple[float, np.ndarray]:
        """Return the smoothed loss with a barrier against vanishing rates, and its gradient."""
        rates = np.exp(log_rates)
        # The barrier is log(budget used) - mean(log_rates). It fades as the power means
        # approach the maxima.
        barrier_weight = 4 / exponent
        chi_1, resistance = _smooth_maxima(n, pairs, rates, exponent)
        # Up to a constant, this is log(chi_1 chi_2). log_decrease is the negative
        # gradient in the rates.
        value = chi_1.log_value + resistance.log_value
        gradient = -chi_1.log_decrease - resistance.log_decrease
        log_budget_used, budget_gradient, _ = budget.smoothed(rates, exponent)
        # The term 2 * log_budget_used evaluates log(chi_1 chi_2) as if the rates were scaled to use
        # the entire budget.
        value = value + (2 + barrier_weight) * log_budget_used - barrier_weight * log_rates.mean()
        rate_gradient = gradient + (2 + barrier_weight) * budget_gradient
        # By the chain rule, the factor `rates` gives the gradient with respect to log_rates.
        return value, rates * rate_gradient - barrier_weight / n_edges

    # The loss does not depend on the scale of the rates. Each search starts from rates with a mean
    # of 1, so none of them exceeds n_edges.
    log_rate_bounds = [(-15.0, math.log(n_edges) + 1)] * n_edges
    options = {"maxiter": 500, "maxcor": 30, "ftol": 1e-11, "gtol": 1e-6}
    # On a busy machine two threads took 120 s for the many small eigenvalue problems where one
    # took 0.4 s (n = 32).
    with threadpool_limits(1, "blas"):
        # Uniform rates and rates by degree are the first two candidates.
        best_rates = np.ones(n_edges)
        best_score = _score(n, pairs, np.ones(n_edges), budget)
        score_upper_bound = math.inf
        candidate_rates = edge_shares("degree", n, pairs, best_rates)
        log_rates = np.zeros(n_edges)
        exponent = 8.0
        while True:
            score = _score(n, pairs, candidate_rates, budget)
            if score > best_score * (1 + ties.TOLERANCE):
                best_rates = candidate_rates
                best_score = score
            if score_upper_bound <= best_score * (1 + TOLERANCE) or exponent > 8192:
                best_rates.setflags(write=False)
                return best_rates, max(score_upper_bound / best_score - 1, 0.0)
            log_rates = minimize(
                objective,
                log_rates,
                args=(exponent,),
                method="L-BFGS-B",
                jac=True,
                bounds=log_rate_bounds,
                options=options,
            ).x
            log_rates -= math.log(np.exp(log_rates).mean())
            candidate_rates = np.exp(log_rates)
            # Any rates r reach an objective of at most gains @ r, and use at least prices @ r of
            # the budget. The best ratio of gain to price among the edges therefore
            # bounds the score.
            chi_1, resistance = _smooth_maxima(n, pairs, candidate_rates, exponent)
            gains = _linear_upper_bound(chi_1, resistance, candidate_rates)
            _, _, prices = budget.smoothed(candidate_rates, exponent)
            score_upper_bound = min(
                score_upper_bound, float((gains / np.maximum(prices, 1e-200)).max())
            )
            exponent *= 2


def _total(rates: np.ndarray) -> float:
    """Sum from first to last.

    Another order would round differently and change the optimal rates.
    """
    return float(np.cumsum(rates)[-1])


def _decompose(
    n: int, edges: np.ndarray, rates: np.ndarray
) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the inverse eigenvalues, eigenvector differences and effective resistances.

    The eigenvalue 0 is left out, and the inverses descend. The differences across the edges have
    the shape ``(E, n - 1)``.
    """
    laplacian = np.zeros((n, n))
    i, j = edges.T
    laplacian[i, j] = laplacian[j, i] = -rates
    np.fill_diagonal(laplacian, -laplacian.sum(axis=1))
    values, vectors = np.linalg.eigh(laplacian)
    if not values[1] > 1e-14 * values[-1]:
        raise nearly_disconnected(sp.csr_matrix(laplacian))
    inverse = 1 / values[1:]
    differences = vectors[i, 1:] - vectors[j, 1:]
    return inverse, differences, np.square(differences) @ inverse


def _score(n: int, edges: np.ndarray, rates: np.ndarray, budget: _Budget) -> float:
    """Return ``sqrt(lambda_2 / max_e R_e)`` for the rates when scaled to use the whole budget."""
    inverse, _, resistances = _decompose(n, edges, rates)
    return 1 / (math.sqrt(inverse[0] * resistances.max()) * budget.used(rates))


class _SmoothMaximum(NamedTuple):
    """A power mean that stands in for the largest of several terms, which depend on the edge rates.

    Attributes:
        log_value: The logarithm of the power mean.
        log_decrease: The negative gradient of ``log_value`` with respect to the rates,
            of shape ``(E,)``.
        weighted_mean: The mean of the terms, each weighted by its share of the power mean.
    """

    log_value: float
    log_decrease: np.ndarray
    weighted_mean: float


def _smooth_maxima(
    n: int, edges: np.ndarray, rates: np.ndarray, exponent: float
) -> tuple[_SmoothMaximum, _SmoothMaximum]:
    """Return smooth versions of ``chi_1`` and of the largest effective resistance."""
    inverse_eigenvalues, eigenvector_differences, resistances = _decompose(n, edges, rates)

    log_chi_1, eigenvalue_weights = _power_mean(inverse_eigenvalues, exponent)
    # The chain rule, with d lambda_k / d rates[e] = eigenvector_differences[e, k]^2.
    chi_1 = _SmoothMaximum(
        log_value=log_chi_1,
        log_decrease=np.square(eigenvector_differences)
        @ (eigenvalue_weights * inverse_eigenvalues),
        weighted_mean=float(eigenvalue_weights @ inverse_eigenvalues),
    )

    log_resistance, edge_weights = _power_mean(resistances, exponent)
    # R_e is the squared length of row e
    potentials = eigenvector_differences * np.sqrt(inverse_eigenvalues)
    # The chain rule, with d R_f / d rates[e] = -(potentials[e] @ potentials[f])^2. The Gram
    # matrix sums over f.
    weighted_gram = (potentials * (edge_weights / resistances)[:, None]).T @ potentials
    resistance = _SmoothMaximum(
        log_value=log_resistance,
        log_decrease=((potentials @ weighted_gram) * potentials).sum(axis=1),
        weighted_mean=float(edge_weights @ resistances),
    )
    return chi_1, resistance


def _linear_upper_bound(
    chi_1: _SmoothMaximum, resistance: _SmoothMaximum, rates: np.ndarray
) -> np.ndarray:
    """Return gains such that ``sqrt(lambda_2 min_e C_e) <= gains @ r`` for any rates r."""
    # lambda_2 <= eigenvalue_slopes @ r, which is a weighted mean of Rayleigh quotients
    # of the Laplacian.
    eigenvalue_slopes = chi_1.log_decrease / chi_1.weighted_mean
    # min_e C_e <= conductance_slopes @ r, which is a weighted mean of the electrical energies of
    # potentials that differ by 1 across an edge.
    conductance_slopes = resistance.log_decrease / resistance.weighted_mean
    # sqrt(x y) <= (balance x + y / balance) / 2 for any balance > 0. This one gives
    # equality at ``rates``.
    balance = math.sqrt((conductance_slopes @ rates) / (eigenvalue_slopes @ rates))
    return (balance * eigenvalue_slopes + conductance_slopes / balance) / 2


def _power_mean(values: np.ndarray, exponent: float) -> tuple[float, np.ndarray]:
    """Return the log of the ``exponent``-norm, and its gradient with respect to ``log(values)``."""
    powers = (values / values.max()) ** exponent
    total = powers.sum()
    return math.log(values.max()) + math.log(total) / exponent, powers / total
