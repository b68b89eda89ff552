"""Computation of exact minimizers with Newton's method. It always uses float64, whatever the dtype of the run."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from decentral.cache import kept
from decentral.problem.base import to_float64
from decentral.pytrees import PyTree

LARGEST = (
    2000  # The largest number of parameters for which the optimum is computed, because the Hessian is dense.
)
ITERATIONS = 100


class Minimizer:
    """A solver for the exact minimum of a weighted mean of the workers' convex objectives, with cached results.

    It minimizes ``f(x) = mean_i w_i loss(x, shard_i)``, where ``shard_i`` is the data of worker ``i``.

    The weights ``w_i`` can change from call to call without a new compilation. This is useful for asynchronous runs, in which a
    worker that computes more gradients effectively has a larger weight.

    Args:
        loss: The local objective ``loss(params, shard)``, which must be convex and twice differentiable.
        like: Example parameters, of which only the structure and the shapes are used.
        shards: The data of all workers, as a pytree of arrays whose first axis is the worker axis.
    """

    def __init__(self, loss: Callable[[PyTree, PyTree], jax.Array], like: PyTree, shards: PyTree) -> None:
        self._shards, self._factors = shards, {}
        with jax.enable_x64(True):
            flat, unravel = ravel_pytree(to_float64(like))
            self._unravel = unravel
            self._mean = jax.jit(_mean(lambda x, shard: loss(unravel(x), shard)), static_argnames="order")
            shards = to_float64(shards)
            leaves = jax.tree.leaves(shards)
            program = self._mean.lower(flat, shards, np.ones(len(leaves[0])), order=0).as_text()
        digest = hashlib.sha256(Path(__file__).read_bytes() + program.encode())
        for leaf in leaves:
            digest.update(leaf.tobytes())
        self._key = digest.hexdigest()

    def minimum(
        self, start: PyTree, weights: np.ndarray, start_weights: np.ndarray | None = None
    ) -> tuple[PyTree, float] | None:
        """Minimize the weighted mean of the workers' objectives.

        Args:
            start: The parameters from which the search starts.
            weights: The nonnegative weight of each worker, of shape ``(workers,)``.
            start_weights: An optional hint for a warm start. If ``start`` is the solution of an earlier call, pass that call's
                weights here. The solver then tries BFGS before Newton's method. BFGS is much faster, but it is accurate only to
                about 13 digits, and it assumes that the minimizer is unique.

        Returns:
            The pair ``(minimizer, minimum value)`` in float64. The result is None if no minimum is attained, or if a nearly
            singular Hessian shows that the minimizer is not unique.
        """
        with jax.enable_x64(True):
            x = np.asarray(ravel_pytree(to_float64(start))[0])

            def solve() -> np.ndarray:
                mean = partial(self._mean, shards=jax.device_put(to_float64(self._shards)))
                if start_weights is not None:
                    found = _bfgs(
                        partial(mean, weights=weights, order=1), x, self._factor(mean, x, start_weights)
                    )
                    if found is not None:
                        return found
                return _newton(partial(mean, weights=weights), x)

            arguments = [array.tobytes().hex() for array in (x, weights, start_weights) if array is not None]
            found = kept(" ".join([self._key, *arguments]), solve)
            if not found.size:
                return None
            return jax.tree.map(np.asarray, self._unravel(jnp.asarray(found[1:]))), float(found[0])

    def _factor(self, mean: Callable, x: np.ndarray, weights: np.ndarray) -> tuple[np.ndarray, bool]:
        """Return the Cholesky factor of the weighted objective's Hessian at ``x``. The most recent factor is cached."""
        import scipy.linalg

        key = x.tobytes(), weights.tobytes()
        if key not in self._factors:
            self._factors = {key: scipy.linalg.cho_factor(np.asarray(mean(x, weights=weights, order=2)[2]))}
        return self._factors[key]


def _bfgs(evaluate: Callable, x: np.ndarray, factor: tuple[np.ndarray, bool]) -> np.ndarray | None:
    """Minimize a function with BFGS (Nocedal and Wright, Numerical Optimization, algorithm 7.4).

    There is no line search. A line search compares function values, and rounding errors hide their differences long before the
    iterate is accurate.

    Args:
        evaluate: The function that returns the value and the gradient at a point.
        x: The starting point.
        factor: The Cholesky factor of the initial approximation of the Hessian.

    Returns:
        The flat array ``[minimum value, *minimizer]``, or None if the iteration does not converge.
    """
    import scipy.linalg

    value, gradient = map(np.asarray, evaluate(x))
    history = []
    for _ in range(ITERATIONS):
        step, coefficients = -gradient, []
        for s, y in reversed(history):
            coefficients.append(s @ step / (s @ y))
            step = step - coefficients[-1] * y
        step = scipy.linalg.cho_solve(factor, step, check_finite=False)
        for (s, y), coefficient in zip(history, reversed(coefficients), strict=True):
            step = step + (coefficient - y @ step / (s @ y)) * s
        if np.linalg.norm(step) <= 1e-14 * np.linalg.norm(x):
            return np.append(value, x)
        x, previous = x + step, gradient
        value, gradient = map(np.asarray, evaluate(x))
        if not (np.isfinite(value) and np.isfinite(gradient).all() and step @ (gradient - previous) > 0):
            return None
        history.append((step, gradient - previous))
    return None


def _newton(mean: Callable, x: np.ndarray) -> np.ndarray:
    """Minimize a convex function, starting at ``x``, and return the flat array ``[minimum value, *minimizer]``.

    The array is empty if there is no unique minimizer. ``mean(x, order=...)`` returns the function's value and its derivatives up
    to that order.

    L-BFGS first gets close to the minimum. Newton's method with backtracking (Boyd and Vandenberghe, Convex Optimization, section
    9.5.2) then continues until rounding errors stop the gradient from shrinking.
    """
    import scipy.linalg  # SciPy is slow to import, and is not needed if the minimum is cached.
    import scipy.optimize

    no_minimum = np.empty(0)

    def evaluate(x: np.ndarray, order: int = 2) -> tuple[Any, ...]:
        value, *derivatives = mean(x, order=order)
        return float(value), *map(np.asarray, derivatives)

    value, gradient, hessian = evaluate(x)
    at_start, largest = abs(value), np.linalg.eigvalsh(hessian)[-1]

    def singular(hessian: np.ndarray) -> bool:
        # The smallest eigenvalue is compared with the largest eigenvalue at the starting point.
        return not np.linalg.eigvalsh(hessian)[0] > 1e-12 * largest

    if singular(hessian):
        return no_minimum
    # A Hessian costs as much as hundreds of gradients, so L-BFGS gets close to the minimum first.
    near = scipy.optimize.minimize(
        evaluate, x, args=1, jac=True, method="L-BFGS-B", options={"ftol": 0.0, "gtol": 1e-9}
    ).x
    if np.all(np.isfinite(near)):
        x, (value, gradient, hessian) = near, evaluate(near)
    for _ in range(ITERATIONS):
        try:
            factor = scipy.linalg.cho_factor(hessian)
            step = -scipy.linalg.cho_solve(factor, gradient)
        except (np.linalg.LinAlgError, ValueError):  # The Hessian is not positive definite or not finite.
            return no_minimum
        decrement = -gradient @ step
        if decrement <= 1e-9 * max(abs(value), at_start):
            # Differences of f are now lost in rounding, so take full steps until the gradient stops shrinking.
            while np.linalg.norm(new := evaluate(x + step, 1)[1]) < np.linalg.norm(gradient):
                x, gradient = x + step, new
                step = -scipy.linalg.cho_solve(factor, gradient)
            return no_minimum if singular(hessian) else np.append(evaluate(x, 1)[0], x)
        for size in 0.5 ** np.arange(30):
            new = evaluate(x + size * step)
            if new[0] <= value - 1e-4 * size * decrement:
                break
        else:
            return no_minimum
        x, (value, gradient, hessian) = x + size * step, new
    return no_minimum


def _mean(loss: Callable) -> Callable:
    """Return a function that computes the weighted mean of the workers' losses, and optionally its derivatives.

    The function takes ``(x, shards, weights, order)``: the parameters, the data of all workers, the workers' weights, and the
    order of differentiation. Order 0 gives the value, order 1 adds the gradient, and order 2 adds the Hessian. The workers are
    processed one at a time to save memory.
    """

    def mean(x: jax.Array, shards: PyTree, weights: jax.Array, order: int) -> tuple[jax.Array, ...]:
        def parts(x: jax.Array, shard: PyTree) -> tuple[jax.Array, ...]:
            if order == 0:
                return (loss(x, shard),)
            value_and_grad = jax.value_and_grad(lambda x: loss(x, shard))
            if order == 1:
                return value_and_grad(x)
            at, change = jax.linearize(value_and_grad, x)
            return *at, jax.vmap(change)(jnp.eye(x.size, dtype=x.dtype))[1]

        n = jax.tree.leaves(shards)[0].shape[0]
        first = jax.tree.map(lambda leaf: leaf[0], shards)
        zeros = jax.tree.map(lambda s: jnp.zeros(s.shape, s.dtype), jax.eval_shape(parts, x, first))

        def add(total: PyTree, one: PyTree) -> tuple[PyTree, None]:
            shard, weight = one
            return jax.tree.map(lambda t, part: t + weight * part, total, parts(x, shard)), None

        total, _ = jax.lax.scan(add, zeros, (shards, weights))
        return jax.tree.map(lambda leaf: leaf / n, total)

    return mean
