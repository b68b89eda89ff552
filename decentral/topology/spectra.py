"""Eigenvalues and effective resistances of weighted graph Laplacians.

In this module, ``laplacian`` is the sparse ``(n, n)`` matrix ``sum_e w_e (e_i - e_j)(e_i - e_j)^T``
of a connected graph, and ``edges`` is an integer array of shape ``(E, 2)`` with ``i < j``.
Randomized methods use a fixed seed, so their results are reproducible.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import scipy.linalg
import scipy.sparse as sp
import scipy.sparse.linalg as sla
from scipy.linalg.lapack import dpotrf, dpotri
from scipy.special import gammaincinv

from decentral._internal import ties
from decentral.errors import Conflict, InvalidInput

# Measured on one core: all eigenvalues of a dense matrix take 0.25 s at n = 1,500 and 8 s at 5,000;
# a dense inverse takes 4 s and 200 MB at 5,000.
DENSE_EIGENVALUES_MAX_N = 1_500
EXACT_RESISTANCES_MAX_N = 5_000
ESTIMATE_CONFIDENCE = 0.99
_SEED = 20240229


def weighted_laplacian(n: int, edges: np.ndarray, weights: np.ndarray) -> sp.csr_matrix:
    """Return the Laplacian of a weighted graph, without the edges of weight 0."""
    used = weights > 0
    i, j = edges[used].T
    weights = weights[used]
    diagonal = np.bincount(i, weights, n) + np.bincount(j, weights, n)
    nodes = np.arange(n)
    entries = np.concatenate([diagonal, -weights, -weights])
    positions = np.concatenate([nodes, i, j]), np.concatenate([nodes, j, i])
    return sp.csr_matrix((entries, positions), shape=(n, n))


def nearly_disconnected(laplacian: sp.csr_matrix) -> InvalidInput:
    """Return the error for edge rates so uneven that the graph is numerically disconnected."""
    rates = -laplacian.data[laplacian.data < 0]
    return Conflict(
        "edge_rates",
        f"The rates range from {rates.min():.3g} to {rates.max():.3g}, which makes the graph "
        "numerically disconnected. The eigenvalue lambda_2 of the Laplacian must be above 1e-13 "
        "times its largest diagonal entry. Raise the smallest rates.",
    )


def metropolis(n: int, edges: np.ndarray) -> sp.csr_matrix:
    """Return the sparse Metropolis mixing matrix of a graph, which may be disconnected.

    The weight of the edge (i, j) is ``1 / (1 + max(d_i, d_j))``, where d are the degrees.
    """
    degrees = np.bincount(edges.ravel(), minlength=n)
    return mixing(n, edges, 1 / (1 + degrees[edges].max(axis=1, initial=0)))


def mixing(n: int, edges: np.ndarray, weights: np.ndarray) -> sp.csr_matrix:
    """Return the symmetric matrix with ``weights`` on the edges whose rows sum to 1."""
    return sp.csr_matrix(sp.identity(n) - weighted_laplacian(n, edges, weights))


def second_eigenvalue(laplacian: sp.csr_matrix) -> float:
    """Return the smallest positive eigenvalue lambda_2 of a Laplacian.

    Graphs with more than ``DENSE_EIGENVALUES_MAX_N`` nodes use the Lanczos method. For a good
    expander, the method is applied to the Laplacian itself. For other graphs, it is applied to the
    Laplacian's pseudo-inverse, whose largest eigenvalue 1/lambda_2 is well separated from the rest.
    """
    n = laplacian.shape[0]
    diagonal = laplacian.diagonal()
    start = np.random.default_rng(_SEED).standard_normal(n)
    if n <= DENSE_EIGENVALUES_MAX_N:
        value = np.linalg.eigvalsh(laplacian.toarray())[1]
    elif _expands(laplacian):
        # This moves the constant vector's eigenvalue from 0 to the top of the spectrum.
        shift = 2 * diagonal.max()
        lifted = sla.LinearOperator(
            (n, n), matvec=lambda x: laplacian @ x + shift * x.mean(), dtype=float
        )
        value = sla.eigsh(
            lifted, 1, which="SA", v0=start, ncv=40, tol=1e-9, return_eigenvectors=False
        )[0]
    else:
        solve = eliminate(laplacian)
        inverse = sla.LinearOperator(
            (n, n), matvec=lambda x: solve(x.reshape(n, 1))[:, 0], dtype=float
        )
        start -= start.mean()
        value = (
            1 / sla.eigsh(inverse, 1, which="LA", v0=start, tol=1e-12, return_eigenvectors=False)[0]
        )
    if not value > 1e-13 * diagonal.max():
        raise nearly_disconnected(laplacian)
    return float(value)


def largest_eigenvalue(laplacian: sp.csr_matrix) -> float:
    """Return the largest eigenvalue, with a relative accuracy of 1e-7 on large graphs."""
    n = laplacian.shape[0]
    if n <= DENSE_EIGENVALUES_MAX_N:
        return float(np.linalg.eigvalsh(laplacian.toarray())[-1])
    start = np.random.default_rng(_SEED).standard_normal(n)
    (largest,) = sla.eigsh(
        laplacian, 1, which="LA", v0=start, ncv=40, tol=1e-6, return_eigenvectors=False
    )
    return float(largest)


def largest_ratio(numerator: sp.csr_matrix, laplacian: sp.csr_matrix) -> float:
    """Return ``max_x (x^T numerator x) / (x^T laplacian x)``, to about 1% on large graphs."""
    n = laplacian.shape[0]
    if n <= DENSE_EIGENVALUES_MAX_N:
        # Removing one node removes the constant vector, which is in the kernel of both matrices.
        return float(
            scipy.linalg.eigvalsh(numerator.toarray()[1:, 1:], laplacian.toarray()[1:, 1:])[-1]
        )
    solve = _solver(laplacian)

    def apply(x: np.ndarray) -> np.ndarray:
        return solve(numerator @ x.reshape(n, 1), 1e-6)[:, 0]

    start = np.random.default_rng(_SEED).standard_normal(n)
    operator = sla.LinearOperator((n, n), apply, dtype=float)
    return float(
        sla.eigs(operator, 1, which="LR", v0=start, tol=1e-2, return_eigenvectors=False)[0].real
    )


def _solver(laplacian: sp.csr_matrix) -> Callable[[np.ndarray, float], np.ndarray]:
    """Return ``solve(right, tolerance)`` for a Laplacian, using the method that suits its graph."""
    factorized = None if _expands(laplacian) else eliminate(laplacian)

    def solve(right: np.ndarray, tolerance: float) -> np.ndarray:
        if factorized is not None:
            return factorized(right)
        solution = conjugate_gradients(laplacian, right, tolerance)
        return eliminate(laplacian)(right) if solution is None else solution

    return solve


def eliminate(laplacian: sp.csr_matrix) -> Callable[[np.ndarray], np.ndarray]:
    """Return a function that applies a Laplacian's pseudo-inverse to an ``(n, k)`` array.

    It uses a sparse LU factorization of the Laplacian without its last row and column.
    """
    grounded = sp.csc_matrix(laplacian[:-1, :-1])
    factor = sla.splu(
        grounded, "MMD_AT_PLUS_A", diag_pivot_thresh=0.0, options={"SymmetricMode": True}
    )

    def solve(right: np.ndarray) -> np.ndarray:
        right = right - right.mean(axis=0)
        solution = np.vstack([factor.solve(right[:-1]), np.zeros((1, right.shape[1]))])
        return solution - solution.mean(axis=0)

    return solve


def conjugate_gradients(
    laplacian: sp.csr_matrix, right: np.ndarray, tolerance: float, max_iterations: int = 10_000
) -> np.ndarray | None:
    """Solve ``laplacian @ x = b - mean(b)`` for each column b of ``right``, or return None."""
    right = right - right.mean(axis=0)
    diagonal = laplacian.diagonal()[:, None]

    def stacked(function: Callable) -> sla.LinearOperator:
        size = right.size, right.size
        return sla.LinearOperator(
            size, lambda x: function(x.reshape(right.shape)).ravel(), dtype=float
        )

    product = stacked(laplacian.__matmul__)
    preconditioner = stacked(lambda x: x / diagonal)
    solution, failed = sla.cg(
        product, right.ravel(), rtol=tolerance, maxiter=max_iterations, M=preconditioner
    )
    return None if failed else solution.reshape(right.shape)


def _expands(laplacian: sp.csr_matrix) -> bool:
    """Return whether conjugate gradients converge quickly, as they do on expanders.

    There, a factorization fills in: it takes 30 s for 10,000 nodes of degree 18. On paths and
    grids it is faster.
    """
    right = np.random.default_rng(_SEED).standard_normal((laplacian.shape[0], 1))
    return conjugate_gradients(laplacian, right, 1e-7, 60) is not None


def exact_resistances(laplacian: sp.csr_matrix, edges: np.ndarray) -> np.ndarray:
    """Return the effective resistances ``(edges,)``, by inverting a dense matrix.

    A positive constant is added to all entries of the Laplacian, which makes it invertible without
    changing the resistances.
    """
    n = laplacian.shape[0]
    dense = laplacian.toarray(order="F")
    dense += np.trace(dense) / n**2  # This constant matches the matrix's scale.
    # LAPACK's dpotrf computes the Cholesky factor, and dpotri the inverse from that factor.
    factor, failed = dpotrf(dense, overwrite_a=1)
    if failed:
        raise nearly_disconnected(laplacian)
    inverse, _ = dpotri(factor, overwrite_c=1)  # fills the upper triangle, where i < j
    i, j = edges.T
    diagonal = inverse.diagonal()
    resistances = diagonal[i] + diagonal[j] - 2 * inverse[i, j]
    # Foster's identity sum_e w_e R_e = n - 1 detects large rounding errors.
    edge_weights = -np.asarray(laplacian[i, j]).ravel()
    foster_sum = float(edge_weights @ resistances)
    if not math.isclose(foster_sum, n - 1, rel_tol=1e-6):
        raise nearly_disconnected(laplacian)
    return resistances


class Resistances(NamedTuple):
    """The exact or estimated effective resistances of the edges of a graph.

    Attributes:
        values: The resistance of each edge, shape ``(E,)``. The values are estimates if
            ``relative_error`` is not 0.
        largest: The largest resistance found among the edges of positive weight. It is always the
            computed resistance of an actual edge, so it never exceeds the true maximum.
        relative_error: The error bound. With probability ``ESTIMATE_CONFIDENCE``, the true maximum
            is at most ``largest * (1 + relative_error)``.
    """

    values: np.ndarray
    largest: float
    relative_error: float = 0.0


def estimated_resistances(
    laplacian: sp.csr_matrix, edges: np.ndarray, weights: np.ndarray, candidates: int = 128
) -> Resistances:
    """Estimate the effective resistances of all edges with random projections.

    The notation is as follows:

    - B is the incidence matrix, and W is the diagonal matrix of the edge weights.
    - A is the weighted adjacency matrix with entries ``a_ij``, and D is the diagonal matrix of the
      weighted degrees ``d_i``.
    - ``Lambda^+`` is the pseudo-inverse of the Laplacian.
    - ``b_e = e_i - e_j`` is the difference of two unit vectors for the edge e = (i, j).

    The resistance of edge e is ``R_e = ||W^{1/2} B Lambda^+ b_e||^2``. The basic estimator is
    ``||G W^{1/2} B Lambda^+ b_e||^2 / q``, where G is a Gaussian matrix with q rows. It is
    distributed as ``R_e chi^2_q / q``.

    To reduce the variance, this function splits off the first two steps of the random walk
    ``P = A D^{-1}``, which it computes exactly. Only the last term of the following
    sum is estimated::

        R_e = 1/d_i + 1/d_j - 2 a_ij/(d_i d_j) + ||W^{1/2} B Lambda^+ P b_e||^2

    Finally, the resistances of the ``candidates`` edges with the largest upper confidence bounds
    are computed exactly.

    The method is that of Spielman and Srivastava 2011, SIAM J. Comput. 40(6). The basic estimator,
    without our variance reduction, is checked against Spielman's code,
    https://github.com/danspielman/Laplacians.jl (``src/sparsify.jl``).
    """
    n = laplacian.shape[0]
    n_edges = len(edges)
    i, j = edges.T
    degree = laplacian.diagonal()
    rng = np.random.default_rng(_SEED)
    # solve(b, tolerance) applies Lambda^+ to the columns of b.
    solve = _solver(laplacian)

    weighted_incidence = (sp.diags_array(np.sqrt(weights)) @ _incidence(n, edges)).T
    # D^{-1} A
    walk_transposed = sp.identity(n, format="csr") - sp.diags_array(1 / degree) @ laplacian
    # The remainder is the last term of R_e. It is smaller in denser graphs, which need
    # fewer projections q.
    projections = int(np.clip(5e7 / n_edges, 16, 1_000))
    batch_size = int(np.clip(2e7 / n_edges, 1, 64))  # This bounds the memory of G.
    remainder = np.zeros(n_edges)
    for start in range(0, projections, batch_size):
        gaussian = rng.standard_normal((n_edges, min(batch_size, projections - start)))
        potentials = walk_transposed @ solve(weighted_incidence @ gaussian, 1e-4)
        remainder += np.square(potentials[i] - potentials[j]).sum(axis=1) / projections
    exact_terms = 1 / degree[i] + 1 / degree[j] - 2 * weights / (degree[i] * degree[j])
    # By a union bound over the edges, every true remainder is below its estimate divided by this
    # quantile. The p-quantile of chi^2_q is 2 gammaincinv(q/2, p).
    quantile = 2 / projections * gammaincinv(projections / 2, (1 - ESTIMATE_CONFIDENCE) / n_edges)
    resistances = exact_terms + remainder
    upper_bounds = np.where(weights > 0, exact_terms + remainder / quantile, 0.0)
    order = ties.argsort(-upper_bounds)
    exact_edges = order[: min(candidates, np.count_nonzero(weights))]
    # Compute R_e = b_e . Lambda^+ b_e for the chosen edges.
    edge_vectors = _incidence(n, edges[exact_edges]).T.toarray()
    resistances[exact_edges] = (edge_vectors * solve(edge_vectors, 1e-7)).sum(axis=0)
    largest = float(resistances[exact_edges].max())
    # The true maximum can exceed `largest` only at an estimated edge, and only up to its
    # confidence bound.
    bound_of_others = upper_bounds[order[len(exact_edges)]] if len(exact_edges) < n_edges else 0.0
    relative_error = max(float(bound_of_others) / largest - 1, 1e-6)
    return Resistances(resistances, largest, relative_error)


def _incidence(n: int, edges: np.ndarray) -> sp.csr_matrix:
    """Return the matrix whose row for the edge (i, j) has +1 at i and -1 at j."""
    rows = np.tile(np.arange(len(edges)), 2)
    signs = np.repeat([1.0, -1.0], len(edges))
    return sp.csr_matrix((signs, (rows, edges.T.ravel())), shape=(len(edges), n))


def is_edge_transitive(n: int, edges: np.ndarray) -> bool:
    """Return whether a simple graph is a ring, a clique, a hypercube or a square torus.

    The graph must be connected.

    These graphs are edge-transitive, which means that all their edges are equivalent by symmetry.
    Other edge-transitive graphs are not recognized. Hypercubes and tori are recognized only in the
    node order of :mod:`decentral.topology.graphs`.
    """
    n_edges = len(edges)
    i, j = edges.T
    if n_edges == n * (n - 1) // 2:
        return True
    # In a ring, every node has two neighbors.
    if n_edges == n:
        return bool(np.all(np.bincount(edges.ravel(), minlength=n) == 2))
    # In a hypercube, the ends of an edge differ in one bit. x & (x - 1) clears the
    # lowest set bit of x.
    bits = n.bit_length() - 1
    if n == 1 << bits and 2 * n_edges == n * bits and not np.any((i ^ j) & ((i ^ j) - 1)):
        return True
    # In a torus, an edge is one step forward or backward along exactly one axis.
    side = math.isqrt(n)
    if side < 3 or side * side != n or n_edges != 2 * n:
        return False
    row_steps = (j // side - i // side) % side
    column_steps = (j - i) % side
    is_along_one_axis = (row_steps == 0) | (column_steps == 0)
    is_one_step = np.isin(row_steps + column_steps, (1, side - 1))
    return bool(np.all(is_along_one_axis & is_one_step))
