"""Quadratic objectives with known curvature, minimizers and gradient noise."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike

from decentral._internal.arrays import precise_matmul, to_device
from decentral._internal.placement import on_host
from decentral._internal.progress import tracked
from decentral._internal.pytrees import PyTree
from decentral.errors import (
    Conflict,
    InvalidInput,
    check_choice,
    check_integer,
    check_number,
    checks_keywords,
)
from decentral.problem.base import Initial, Problem, starting_point, take
from decentral.problem.checks import check_dtype, check_memory, random_generator
from decentral.problem.custom import noise_needs_count

Structure = Literal["dense", "diagonal", "scalar"]


@dataclass(frozen=True, eq=False)
class Quadratic(Problem):
    """A problem with the local objectives ``f_i(x) = 1/2 (x - c_i)^T A_i (x - c_i)``.

    Its gradients may have additive noise.

    Use :func:`quadratic` to generate a random problem, or :meth:`of` to create one from your own
    arrays. The problem has no data set. Metrics that count processed samples therefore count each
    gradient as one sample.

    The strong convexity constant is ``mu = min_i lambda_min(A_i)``, which is negative if some
    ``f_i`` is not convex. The smoothness constant is ``L = max_i lambda_max(A_i)``. The attribute
    ``optimum`` is the solution ``x`` of ``(sum_i A_i) x = sum_i A_i c_i``, or None if ``sum_i A_i``
    is not positive definite.

    The attribute ``shards`` is a dict with the following arrays, for ``n`` workers and
    ``d`` parameters:

    - ``"matrix"`` holds the ``A_i``, as full matrices ``(n, d, d)``, diagonals ``(n, d)`` or
      scalars ``(n,)``.
    - ``"center"`` holds the ``c_i``, with shape ``(n, d)``.
    - ``"noise_scale"`` exists if the gradients have Gaussian noise. It holds the standard
      deviations, with shape ``(n,)``.
    - ``"noise_table"`` exists if the user supplied ``K`` fixed noise vectors per worker instead. It
      has shape ``(n, K + 1, d)``, because a vector of NaN marks the end of each worker's noise.
    """

    name: str
    shards: PyTree
    dtype: np.dtype
    start: Callable[[jax.Array], jax.Array]
    initial_per_worker: bool
    has_default_dtype: bool = False
    validation: None = None

    @classmethod
    @on_host()
    def of(
        cls,
        matrices: np.ndarray,
        centers: np.ndarray,
        *,
        noise: float | np.ndarray = 0.0,
        noise_table: np.ndarray | None = None,
        dtype: DTypeLike | None = None,
        initial: Initial | np.ndarray = "zeros",
        name: str = "quadratic",
    ) -> Quadratic:
        """Create a quadratic problem from the workers' Hessians ``A_i`` and centers ``c_i``.

        Args:
            matrices: The ``A_i``, as symmetric matrices ``(n, d, d)``, diagonals ``(n, d)`` or
                scalars ``(n,)``.
            centers: The ``c_i``, of shape ``(n, d)``.
            noise: The standard deviation ``sigma`` of the Gaussian noise on each gradient
                coordinate, as a scalar or an array ``(n,)``. The expected squared norm of the noise
                is ``d sigma^2``.
            noise_table: Fixed noise vectors that replace the Gaussian noise, of shape ``(n, K, d)``
                for ``K`` gradients per worker. Gradient ``k`` of worker ``i``, counted from 0, adds
                ``noise_table[i, k]``. After the end of the table the gradient is NaN, so that the
                run fails visibly.
            dtype: ``"float32"`` or ``"float64"``. The default follows JAX's x64 mode, and is
                ``"float64"`` in a spec. Without a choice, a sent value counts as four bytes.
            initial: The initial parameters: ``"zeros"``, ``"common"`` (one N(0, I) draw),
                ``"per_worker"`` (one draw per worker), or an array ``(d,)``.
            name: The name of the problem in tables and file names.

        Raises:
            InvalidInput: The shapes do not match, a value is not finite, or a matrix
                is not symmetric.
        """
        has_default_dtype = dtype is None
        dtype = check_dtype(dtype)
        matrices = np.asarray(matrices)
        centers = np.asarray(centers)
        _check_objectives(matrices, centers)
        n, d = centers.shape
        shards = {"matrix": to_device(matrices, dtype), "center": to_device(centers, dtype)}
        shards |= _noise_shards(noise, noise_table, n, d, dtype)
        start, per_worker = starting_point(initial, (d,), dtype)
        return cls(name, shards, dtype, start, per_worker, has_default_dtype)

    @property
    def n_workers(self) -> int:
        return self.shards["center"].shape[0]

    @property
    def is_stochastic(self) -> bool:
        return "noise_scale" in self.shards or "noise_table" in self.shards

    @property
    def reads_in_place(self) -> bool:
        # The gradient of a subclass may read other workers' data.
        return type(self) is Quadratic and not self.is_stochastic

    @property
    def gradient_bytes(self) -> float:
        """The number of bytes that are read to compute one gradient.

        This is the size of the matrix ``A`` and the center ``c`` in one worker's
        objective ``1/2 (x - c)^T A (x - c)``.
        """
        return (self.shards["matrix"].nbytes + self.shards["center"].nbytes) / self.n_workers

    def initial(self, key: jax.Array) -> jax.Array:
        return self.start(key)

    def loss(self, params: jax.Array, shard: PyTree) -> jax.Array:
        return 0.5 * jnp.vdot(
            params - shard["center"], self.full_gradient(params, shard), precision="highest"
        )

    def full_gradient(self, params: jax.Array, shard: PyTree) -> jax.Array:
        matrix = shard["matrix"]
        offset = params - shard["center"]
        return precise_matmul(matrix, offset) if matrix.ndim == 2 else matrix * offset

    @property
    def has_dual(self) -> bool:
        """Whether every worker's Hessian is positive definite, as dual methods need."""
        return self.mu > 0

    def dual_gradient(self, dual: jax.Array, shard: PyTree) -> jax.Array:
        """Return the gradient of the convex conjugate of one worker's quadratic objective.

        For the objective ``1/2 (x - c)^T A (x - c)``, this gradient is ``c + A^-1 dual``.
        """
        matrix = shard["matrix"]
        step = jnp.linalg.solve(matrix, dual) if matrix.ndim == 2 else dual / matrix
        return shard["center"] + step

    def stochastic_gradient(self, params: jax.Array, shard: PyTree, key: jax.Array, /) -> jax.Array:
        if "noise_table" in shard:
            raise noise_needs_count(self)
        return super().stochastic_gradient(params, shard, key)

    def gradient(
        self, params: jax.Array, shards: PyTree, worker: jax.Array, key: jax.Array, count: jax.Array
    ) -> jax.Array:
        """Return the gradient of one worker's objective, plus any noise.

        The exact gradient is ``A (params - c)`` for the worker's matrix ``A`` and center ``c``. The
        noise is Gaussian by default. If the problem was created with a ``noise_table``, the noise
        is ``noise_table[worker, count]`` instead.
        """
        exact = self.full_gradient(
            params, take({k: shards[k] for k in ("matrix", "center")}, worker)
        )
        if "noise_table" in shards:
            step = jnp.asarray(count).astype(jnp.int32)
            return exact + shards["noise_table"].at[worker, step].get(mode="clip")
        if "noise_scale" in shards:
            noise = jax.random.normal(jax.random.fold_in(key, count), exact.shape, exact.dtype)
            return exact + take(shards["noise_scale"], worker) * noise
        return exact

    @cached_property
    def _eigenvalues(self) -> np.ndarray:
        matrices = np.asarray(self.shards["matrix"], np.float64)
        return np.linalg.eigvalsh(matrices) if matrices.ndim == 3 else matrices

    @cached_property
    def mu(self) -> float:  # type: ignore[override]
        return float(self._eigenvalues.min())

    @cached_property
    def L(self) -> float:  # type: ignore[override]
        return float(self._eigenvalues.max())

    @cached_property
    def optimum(self) -> np.ndarray | None:  # type: ignore[override]
        return self.weighted_optimum(np.ones(self.n_workers))

    def weighted_optimum(self, rates: np.ndarray) -> np.ndarray | None:
        """Return the minimizer of a weighted sum of the workers' quadratic objectives.

        Returns:
            The minimizer of shape ``(d,)``, or None if the Hessian of the weighted sum is not
            positive definite.
        """
        matrices = np.asarray(self.shards["matrix"], np.float64)
        centers = np.asarray(self.shards["center"], np.float64)
        weights = np.asarray(rates, np.float64)
        if matrices.ndim == 3:
            total = np.einsum("n,nij->ij", weights, matrices)
            eigenvalues = np.linalg.eigvalsh(total)
            if eigenvalues[0] <= 1e-13 * abs(eigenvalues[-1]):
                return None
            return np.linalg.solve(total, np.einsum("n,nij,nj->i", weights, matrices, centers))
        diagonals = weights[:, None] * (matrices if matrices.ndim == 2 else matrices[:, None])
        total = diagonals.sum(axis=0)
        return (diagonals * centers).sum(axis=0) / total if (total > 0).all() else None


def _check_objectives(matrices: np.ndarray, centers: np.ndarray) -> None:
    if centers.ndim != 2 or 0 in centers.shape or not np.isfinite(centers).all():
        raise Conflict(
            "problem.centers",
            "The centers of the workers' quadratics must be a non-empty array (n, d), for n "
            "workers and d parameters, without NaN or infinity. The given shape "
            f"is {centers.shape}.",
        )
    n, d = centers.shape
    if matrices.shape not in ((n, d, d), (n, d), (n,)) or not np.isfinite(matrices).all():
        raise Conflict(
            "problem.matrices",
            f"For centers of shape {(n, d)}, the matrices must have shape {(n, d, d)}, {(n, d)} or "
            f"{(n,)} and contain no NaN or infinity. The given shape is {matrices.shape}.",
        )
    if matrices.ndim == 3:
        asymmetry = np.abs(matrices - matrices.swapaxes(1, 2)).max(axis=(1, 2))
        if (asymmetry > 1e-6 * np.abs(matrices).max()).any():
            worker = int(asymmetry.argmax())
            raise Conflict(
                "problem.matrices",
                f"The matrix of worker {worker} is not symmetric. Replace each matrix A "
                "by (A + A.T) / 2.",
            )


def _noise_shards(
    noise: float | np.ndarray, noise_table: np.ndarray | None, n: int, d: int, dtype: np.dtype
) -> dict[str, jax.Array]:
    """Validate the gradient noise, and return its entry of ``Quadratic.shards`` if any.

    ``noise`` is the standard deviation of Gaussian noise, for all ``n`` workers or for each.
    Alternatively, ``noise_table`` holds fixed noise vectors in the shape ``(n, gradients, d)``.
    """
    shards = {}
    scale = np.asarray(noise, np.float64)
    if scale.shape not in ((), (n,)) or not np.isfinite(scale).all() or (scale < 0).any():
        raise InvalidInput(
            "problem.noise", noise, f"a finite nonnegative number, or an array of {n} such numbers"
        )
    if noise_table is not None:
        noise_table = np.asarray(noise_table)
        if scale.any():
            message = (
                f"noise = {noise!r} and noise_table cannot be combined. Set noise to 0, or "
                "remove noise_table."
            )
            raise Conflict("problem.noise", message, got=noise)
        if noise_table.ndim != 3 or noise_table.shape[::2] != (n, d):
            raise Conflict(
                "problem.noise_table",
                f"The table must have shape ({n}, K, {d}) for K gradients per worker, but its "
                f"shape is {noise_table.shape}.",
            )
        # A vector of NaN marks the end of each worker's noise.
        end = np.full((n, 1, d), np.nan)
        shards["noise_table"] = jnp.asarray(np.concatenate([noise_table, end], axis=1), dtype)
    elif scale.any():
        shards["noise_scale"] = jnp.asarray(np.broadcast_to(scale, (n,)), dtype)
    return shards


@checks_keywords
def quadratic(
    n: int,
    *,
    d: int = 20,
    condition_number: float = 10.0,
    heterogeneity: float = 1.0,
    noise: float = 0.0,
    structure: Structure = "dense",
    seed: int = 0,
    dtype: str | None = None,
    initial: Initial | np.ndarray = "zeros",
) -> Quadratic:
    """Create a random quadratic problem with a given conditioning, heterogeneity and noise.

    Worker ``i`` has the objective ``f_i(x) = 1/2 (x - c_i)^T A_i (x - c_i)``, which does not depend
    on the number of workers.

    By default, each ``A_i`` has random eigenvectors. Its ``d`` eigenvalues are spaced
    logarithmically from the strong convexity constant ``mu = 1 / condition_number`` to the
    smoothness constant ``L = 1``. If ``d = 1``, the only eigenvalue is 1.

    The workers' minimizers are ``c_i = c + heterogeneity * g_i``, where ``c`` and the ``g_i`` are
    drawn from N(0, I).

    Args:
        n: The number of workers.
        d: The number of parameters.
        condition_number: The ratio ``kappa = L / mu``, at least 1.
        heterogeneity: The standard deviation of the workers' minimizers in each coordinate. With 0
            they all coincide.
        noise: The standard deviation of the Gaussian noise on each gradient coordinate.
        structure: The form of the matrices ``A_i``: ``"dense"``, ``"diagonal"`` or ``"scalar"``.

            - ``"dense"`` matrices need memory for ``n d^2`` values.
            - ``"diagonal"`` matrices have the same eigenvalues in random order, and need memory
              for ``n d`` values.
            - ``"scalar"`` makes ``A_i`` a random multiple of the identity, ``kappa^(-u_i) I`` with
              ``u_i`` uniform on [0, 1). ``mu`` and ``L`` are then the smallest and the largest of
              these multiples.

        seed: The seed from which the matrices and centers are generated.
        dtype: ``"float32"`` or ``"float64"``. The default follows JAX's x64 mode, and is
            ``"float64"`` in a spec. Without a choice, a sent value counts as four bytes.
        initial: The initial parameters: ``"zeros"``, ``"common"`` (one N(0, I) draw),
            ``"per_worker"`` (one draw per worker), or an array ``(d,)``.

    Returns:
        A strongly convex problem with known ``mu``, ``L`` and ``optimum``.

    Raises:
        InvalidInput: An argument is out of range, or the matrices do not fit in memory.

    Example:
        >>> import decentral
        >>> problem = decentral.problem.quadratic(n=8, d=5, condition_number=10.0, noise=0.1)
        >>> round(problem.mu, 3), round(problem.L, 3), problem.optimum.shape
        (0.1, 1.0, (5,))
    """
    n = check_integer("problem.n", n)
    d = check_integer("problem.d", d)
    value_bytes = check_dtype(dtype).itemsize
    kappa = check_number("problem.condition_number", condition_number, low=1.0)
    spread = check_number("problem.heterogeneity", heterogeneity)
    check_number("problem.noise", noise)
    check_choice("problem.structure", structure, get_args(Structure))
    shape = {"dense": (n, d, d), "diagonal": (n, d), "scalar": (n,)}[structure]
    # The arrays exist twice: in float64 while they are generated, and in the dtype of the run.
    n_bytes = (math.prod(shape) + n * d) * (8.0 + value_bytes)
    check_memory(
        "problem.d",
        d,
        n_bytes,
        "Use fewer workers, a smaller d, or structure = 'diagonal' or 'scalar'.",
    )
    spectrum = np.geomspace(1.0, 1.0 / kappa, d)
    common = random_generator(seed, "quadratic center").standard_normal(d)
    centers = np.empty((n, d))
    matrices = np.empty(shape)
    for worker in tracked(range(n), "data", n):
        rng = random_generator(seed, "quadratic worker", worker)
        centers[worker] = common + spread * rng.standard_normal(d)
        if structure == "scalar":
            matrices[worker] = kappa ** -rng.random()
        elif structure == "diagonal":
            matrices[worker] = rng.permutation(spectrum)
        else:
            basis, _ = np.linalg.qr(rng.standard_normal((d, d)))
            matrix = (basis * spectrum) @ basis.T
            matrices[worker] = (matrix + matrix.T) / 2
    return Quadratic.of(matrices, centers, noise=noise, dtype=dtype, initial=initial)
