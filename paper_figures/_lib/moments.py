"""Exact second moments of gossip algorithms on scalar quadratics, which give their decay rate and
their stationary error.

For f_i(x) = a_i x^2 / 2, every event e is a linear map M_e of the stacked states v of all workers.
With A the generator of the dynamics between events, the second moment X = E[v v^T] obeys the
linear equation ::

    X' = A X + X A^T + sum_e rate_e (M_e X M_e^T - X).

The matrices are Jacobians of the algorithm's ``flow``, ``query_point``, ``update``, ``message`` and
``receive``, so the results describe the implementation itself. All computations use float64.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy.linalg
import scipy.sparse as sp
import scipy.sparse.linalg
from jax.flatten_util import ravel_pytree
from numpy.typing import ArrayLike

from decentral.algorithm.base import Algorithm
from decentral.errors import Conflict, InvalidInput
from decentral.topology import Topology

MAX_SIZE = 100
"""The largest total state size m of all workers for an exact spectrum.

The operator takes 8 m^4 bytes, or 0.8 GB at the limit.
"""
SOURCES = ("persistent", "white")
TOLERANCE = 1e-9
"""The relative change at which the iteration for the stationary error stops."""
MAX_ITERATIONS = 10_000


class Decay(NamedTuple):
    """The result of :func:`second_moment_decay`, which describes how fast an algorithm
    converges in mean square.

    Below, v is the vector that stacks the states of all workers.

    Attributes:
        rate: The rate r per time unit for which E||v||^2 decays asymptotically as exp(-r t). It is
            negative if E||v||^2 grows.
        operator: The matrix A of the linear differential equation dM/dt = A M for the second moment
            M = E[v v^T]. Here M is written as a vector, in an orthonormal basis of the
            symmetric matrices.
        slowest: The eigenvector of A that decays most slowly, written as a covariance
            matrix with trace 1.
    """

    rate: float
    operator: np.ndarray
    slowest: np.ndarray


class _LinearMaps(NamedTuple):
    """The updates of an algorithm as matrices that act on a worker's flattened state s.

    Attributes:
        flow: The matrix A such that ``ds/dt = A s`` between two events.
        gradient: For each worker, the map from s to its value after a gradient step.
        push: The vector by which s changes if 1 is added to the gradient of a step.
        exchange: The map from the concatenated states of two workers to their values
            after an exchange.
        conserved: The map from s to the quantities whose sum over the workers an
            exchange preserves.
        eval_params: The row vector that maps s to the parameter at which the model is evaluated.
    """

    flow: np.ndarray
    gradient: np.ndarray
    push: np.ndarray
    exchange: np.ndarray
    conserved: np.ndarray
    eval_params: np.ndarray

    @property
    def state_size(self) -> int:
        return len(self.flow)

    def indices(self, workers: Iterable[int]) -> np.ndarray:
        """Return the positions of some workers' states in the stacked states v."""
        return np.concatenate(
            [worker * self.state_size + np.arange(self.state_size) for worker in workers]
        )

    def block(self, workers: Iterable[int]) -> tuple[np.ndarray, ...]:
        """Return the index of some workers' rows and columns in a matrix that acts on v."""
        indices = self.indices(workers)
        return np.ix_(indices, indices)

    def zero_sum_basis(self, n: int) -> np.ndarray:
        """Return orthonormal columns that span the v whose conserved quantities sum to zero."""
        return scipy.linalg.null_space(np.kron(np.ones((1, n)), self.conserved))


def second_moment_decay(
    algorithm: Algorithm, topology: Topology, curvatures: ArrayLike = ()
) -> Decay:
    """Return the exact rate at which an algorithm with pairwise exchanges converges in mean square
    on a scalar quadratic.

    Worker i has the objective ``a_i x^2 / 2``, and gradients and exchanges follow Poisson clocks.
    Let the vector v stack the states of all workers. The function finds the rate r for which
    E||v||^2 decays asymptotically as exp(-r t). It simulates nothing, but computes r as an
    eigenvalue of the linear differential equation that E[v v^T] follows.

    Exchanges leave the sum of some variables over the workers unchanged, such as the sum of the
    models in gossip. Exchanges alone thus cannot reduce this sum, so the analysis considers only
    states in which it is zero. The algorithm's method ``conserved`` must return these variables.

    Args:
        algorithm: An algorithm with all step sizes set.
        topology: The graph, whose edge rates are the exchange rates per time unit.
        curvatures: The curvature a_i of each worker's objective, shape ``(n,)``. Each worker
            computes one gradient per time unit on average. Pass an empty sequence to analyze
            exchanges without gradients.

    Returns:
        A :class:`Decay`, whose field ``rate`` is r per time unit. Its other fields hold the matrix
        of the differential equation and its slowest mode.

    Raises:
        InvalidInput: The states of all workers have more than 100 entries in total (``MAX_SIZE``),
            or ``curvatures`` is neither empty nor of length n.
    """
    curvatures = np.asarray(curvatures, float)
    if len(curvatures) not in (0, topology.n):
        raise Conflict(
            "curvatures",
            f"There are {len(curvatures)} curvatures, but the topology has {topology.n} workers. "
            "Give one per worker, or none.",
        )
    maps = _linear_maps(algorithm, curvatures)
    if topology.n * maps.state_size > MAX_SIZE:
        raise InvalidInput(
            "topology.n",
            topology.n,
            f"at most {MAX_SIZE // maps.state_size} workers, because the exact computation handles "
            f"{MAX_SIZE} state entries in total and each worker has {maps.state_size}",
        )
    operator = _moment_operator(maps, topology)
    size = len(operator)
    basis = _symmetric_basis(size)
    operator = basis.T @ (basis.T @ operator.reshape(size**2, size**2).T).T
    return _slowest_decay(operator, basis, size)


def _moment_operator(maps: _LinearMaps, topology: Topology) -> np.ndarray:
    """Return the tensor T with ``X'[i, j] = sum T[i, j, k, l] X[k, l]``, in the zero-sum basis."""
    basis = maps.zero_sum_basis(topology.n)
    stacked_size, size = basis.shape

    def event_matrix(workers: Iterable[int], local_matrix: np.ndarray) -> np.ndarray:
        matrix = np.eye(stacked_size)
        matrix[maps.block(workers)] = local_matrix
        return basis.T @ matrix @ basis

    events = [event_matrix([worker], matrix) for worker, matrix in enumerate(maps.gradient)]
    events += [event_matrix(edge, maps.exchange) for edge in topology.edges]
    rates = np.concatenate([np.ones(len(maps.gradient)), topology.edge_rates])

    # The terms rate_e M_e X M_e^T.
    flat_events = np.reshape(events, (len(events), size**2))
    operator = (flat_events.T * rates) @ flat_events
    operator = operator.reshape(size, size, size, size).transpose(0, 2, 1, 3).copy()

    # The terms A X and X A^T, each of which takes half of -sum_e rate_e X.
    flow = basis.T @ np.kron(np.eye(topology.n), maps.flow) @ basis - rates.sum() / 2 * np.eye(size)
    diagonal = np.arange(size)
    operator[:, diagonal, :, diagonal] += flow
    operator[diagonal, :, diagonal, :] += flow
    return operator


def _symmetric_basis(size: int) -> sp.csr_matrix:
    """Return the flattened matrices E_ii and (E_ij + E_ji) / sqrt(2) as orthonormal columns."""
    i, j = np.triu_indices(size)
    weights = np.where(i == j, 0.5, np.sqrt(0.5))  # A diagonal entry is listed twice.
    rows = np.concatenate([i * size + j, j * size + i])
    columns = np.tile(np.arange(len(i)), 2)
    return sp.csr_matrix((np.tile(weights, 2), (rows, columns)), shape=(size**2, len(i)))


def _slowest_decay(operator: np.ndarray, basis: sp.csr_matrix, size: int) -> Decay:
    """Find the rightmost eigenvalue of an operator on symmetric ``(size, size)`` matrices."""

    def covariance(eigenvector: np.ndarray) -> np.ndarray:
        mode = (basis @ np.real(eigenvector)).reshape(size, size)
        return mode / np.trace(mode)

    # The differential equation preserves positive semidefinite matrices. By the Krein-Rutman
    # theorem, the rightmost eigenvalue is therefore real, with a positive semidefinite eigenvector.
    # If the system is stable, this eigenvector dominates the inverse of the operator, where Arnoldi
    # iteration finds it quickly.
    factors = scipy.linalg.lu_factor(operator)
    inverse = scipy.sparse.linalg.LinearOperator(
        operator.shape, lambda vector: scipy.linalg.lu_solve(factors, vector), dtype=float
    )
    start = basis.T @ np.eye(size).ravel()
    eigenvalues, eigenvectors = scipy.sparse.linalg.eigs(inverse, k=1, v0=start)
    eigenvalue = 1 / eigenvalues[0]
    decays = eigenvalue.imag == 0 and eigenvalue.real < 0
    if not decays or np.linalg.eigvalsh(covariance(eigenvectors[:, 0]))[0] < -1e-8:
        # An unstable system needs the slower iteration on the operator itself.
        eigenvalues, eigenvectors = scipy.sparse.linalg.eigs(
            operator, k=1, which="LR", ncv=60, v0=start
        )
        eigenvalue = eigenvalues[0]
    return Decay(-float(eigenvalue.real), operator, covariance(eigenvectors[:, 0]))


def stationary_consensus(algorithm: Algorithm, topology: Topology, source: str) -> float:
    """Return the steady-state disagreement between the workers when their gradients are random
    with unit variance.

    Each worker i has a scalar model x_i, and the disagreement (consensus error) is the mean over
    the workers of E(x_i - mean x)^2. It is computed from the algorithm's equations,
    without a simulation.

    Every worker computes one gradient per time unit on average, and the gradients do not depend on
    x. The mean model then drifts, but the differences between the workers reach a
    stationary distribution.

    The algorithm must meet three conditions, as gossip and A2CiD2 do:

    - Its method ``conserved`` returns the variables that exchanges average, such as the models.
    - Gradient steps change these variables.
    - Its dynamics depend only on the differences between these variables, and not on
      their common value.

    Args:
        algorithm: An algorithm with pairwise exchanges and with all step sizes set.
        topology: The graph, whose edge rates are the exchange rates per time unit.
        source: The model of the random gradients. With ``"white"``, all gradients are independent
            N(0, 1) draws, which models gradient noise. With ``"persistent"``, each worker draws one
            N(0, 1) value and uses it for all its gradients, which models non-IID data. The result
            is the expectation over the draws.

    Raises:
        InvalidInput: ``source`` is unknown, or the disagreement grows without bound.
    """
    if source not in SOURCES:
        raise InvalidInput("source", source, f"one of {', '.join(SOURCES)}")
    n = topology.n
    maps = _linear_maps(algorithm, np.zeros(n))
    basis = maps.zero_sum_basis(n)
    drift = basis.T @ _mean_drift(maps, topology) @ basis
    noise = basis.T @ _gradient_noise(maps, source, basis, drift) @ basis
    solve_lyapunov = _lyapunov_solver(drift)
    # Maps v to all x_i - mean x.
    to_deviations = np.kron(np.eye(n) - 1 / n, maps.eval_params[None])

    # The random times of the events add noise that depends on the moment itself, so iterate
    # to a fixed point.
    moment_from_gradients = solve_lyapunov(-noise)
    moment = moment_from_gradients
    previous_consensus = 0.0
    for _ in range(MAX_ITERATIONS):
        event_noise = _event_noise(maps, topology, basis @ moment @ basis.T)
        moment = moment_from_gradients - solve_lyapunov(basis.T @ event_noise @ basis)
        consensus = float(np.trace(to_deviations @ basis @ moment @ basis.T @ to_deviations.T)) / n
        if abs(consensus - previous_consensus) <= TOLERANCE * consensus:
            return consensus
        previous_consensus = consensus
        if not np.isfinite(consensus):
            break
    raise InvalidInput(
        "algorithm",
        algorithm,
        "an algorithm that is stable on this topology",
        "The variance of the workers' disagreement does not reach a steady state. Use "
        "smaller step sizes.",
    )


def _increment(event: np.ndarray) -> np.ndarray:
    """Return the map from a state to its change in an event, M - I."""
    return event - np.eye(event.shape[-1])


def _mean_drift(maps: _LinearMaps, topology: Topology) -> np.ndarray:
    """Return the matrix D with ``E[v]' = D E[v]``."""
    drift = np.kron(np.eye(topology.n), maps.flow) + scipy.linalg.block_diag(
        *_increment(maps.gradient)
    )
    for edge, rate in zip(topology.edges, topology.edge_rates, strict=True):
        drift[maps.block(edge)] += rate * _increment(maps.exchange)
    return drift


def _gradient_noise(
    maps: _LinearMaps, source: str, basis: np.ndarray, drift: np.ndarray
) -> np.ndarray:
    """Return the rate at which random gradients b add to X. ``drift`` is expressed in ``basis``."""
    push = np.kron(np.eye(len(maps.gradient)), maps.push[:, None])
    noise = push @ push.T
    if source == "white":
        return noise
    # A persistent gradient is correlated with the states, which adds cross terms.
    correlation = basis @ -np.linalg.solve(drift, basis.T @ push)  # E[v b^T]
    for worker, step in enumerate(_increment(maps.gradient)):
        indices = maps.indices([worker])
        correlation_after_step = correlation[:, worker].copy()
        correlation_after_step[indices] += step @ correlation[indices, worker]
        noise[:, indices] += np.outer(correlation_after_step, maps.push)
        noise[indices, :] += np.outer(maps.push, correlation_after_step)
    return noise


def _event_noise(maps: _LinearMaps, topology: Topology, moment: np.ndarray) -> np.ndarray:
    """Return ``sum_e rate_e (M_e - I) X (M_e - I)^T`` for the second moment X."""
    noise = np.zeros_like(moment)
    for worker, step in enumerate(_increment(maps.gradient)):
        block = maps.block([worker])
        noise[block] += step @ moment[block] @ step.T
    exchange = _increment(maps.exchange)
    for edge, rate in zip(topology.edges, topology.edge_rates, strict=True):
        block = maps.block(edge)
        noise[block] += rate * exchange @ moment[block] @ exchange.T
    return noise


def _lyapunov_solver(drift: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
    """Factorize ``drift`` once, and return a solver of ``drift X + X drift^T = right_side``."""
    schur, unitary = scipy.linalg.schur(drift)
    solve_sylvester = scipy.linalg.get_lapack_funcs("trsyl", (schur,))

    def solve(right_side: np.ndarray) -> np.ndarray:
        solution, scale, _ = solve_sylvester(
            schur, schur, unitary.T @ right_side @ unitary, tranb="T"
        )
        return unitary @ (solution / scale) @ unitary.T

    return solve


def _linear_maps(algorithm: Algorithm, curvatures: np.ndarray) -> _LinearMaps:
    """Return the updates of an algorithm as float64 NumPy matrices."""
    with jax.enable_x64(True):
        return jax.tree.map(np.asarray, _jacobians(algorithm, jnp.asarray(curvatures)))


@jax.jit
def _jacobians(algorithm: Algorithm, curvatures: jax.Array) -> _LinearMaps:
    """Differentiate the updates of an algorithm, which must be linear in a worker's state."""
    initial_state, unflatten = ravel_pytree(algorithm.init(jnp.zeros(()), jax.random.key(0)))
    zero = jnp.zeros_like(initial_state)

    def flatten(tree):
        return ravel_pytree(tree)[0]

    def flow(flat_state, dt):
        return flatten(algorithm.flow(unflatten(flat_state), dt))

    def gradient_step(flat_state, curvature, noise):
        state = unflatten(flat_state)
        gradient = curvature * algorithm.query_point(state) + noise
        return flatten(algorithm.update(state, gradient, None))

    def exchange(flat_states):
        first, second = map(unflatten, jnp.split(flat_states, 2))
        first_message, first = algorithm.message(first, None, None)
        second_message, second = algorithm.message(second, None, None)
        first = algorithm.receive(first, second_message, first_message, 1.0)
        second = algorithm.receive(second, first_message, second_message, 1.0)
        return jnp.concatenate([flatten(first), flatten(second)])

    def conserved(flat_state):
        return flatten(algorithm.conserved(unflatten(flat_state)))

    return _LinearMaps(
        flow=jax.jacfwd(lambda dt: jax.jacfwd(flow)(zero, dt))(0.0),
        gradient=jax.vmap(lambda curvature: jax.jacfwd(gradient_step)(zero, curvature, 0.0))(
            curvatures
        ),
        push=jax.jacfwd(lambda noise: gradient_step(zero, 0.0, noise))(0.0),
        exchange=jax.jacfwd(exchange)(jnp.concatenate([zero, zero])),
        conserved=jax.jacfwd(conserved)(zero),
        eval_params=jax.jacfwd(lambda flat_state: algorithm.eval_params(unflatten(flat_state)))(
            zero
        ),
    )
