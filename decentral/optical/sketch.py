"""The compressor that sends random projections of each tensor."""

from __future__ import annotations

import dataclasses
import math
from typing import Any, Literal, get_args

import jax
import jax.numpy as jnp

from decentral.algorithm.compression.base import Fractional
from decentral.cluster import optical_unit
from decentral.errors import (
    SEEDS,
    Conflict,
    InvalidInput,
    check_choice,
    check_flag,
    check_integer,
)
from decentral.optical.catalog import PROJECTIONS
from decentral.optical.projection import Projection, counters, fold, signs, threefry, words_of
from decentral.optical.unit import NotCalibrated, OpticalUnit

SketchProjector = Literal["gaussian", "hadamard", "count_sketch", "optical"]
SKETCHES = get_args(SketchProjector)
"""The projections that :class:`Sketch` supports, because their contraction factor is known."""
Refresh = Literal["none", "round", "signs", "region"]
REFRESH = get_args(Refresh)
"""The values of ``refresh``, which says what a :class:`Sketch` redraws for every message."""


@dataclasses.dataclass(frozen=True)
class Sketch(Fractional):
    r"""A linear sketch, which sends k random projections of each tensor.

    The receiver decodes them as :math:`\alpha H^T H x`.

    Here x is a tensor of d entries, H is a random k x d matrix, and :math:`\alpha` is a scale. A
    message holds the k values H x and a 4-byte seed, from which the sender and the receiver
    generate H. A tensor with at most k entries is sent uncompressed.

    If H is redrawn for every message, then ``E H^T H = I``. The best :math:`\alpha` then equals the
    compressor's contraction factor (see ``Compressor.delta``). It depends on the kind of H, which
    the argument ``projector`` selects:

    - ``"gaussian"``: k / (k + d + 1).
    - ``"hadamard"``: about k / d.
    - ``"count_sketch"``: 1 / (1 + (d - 1) / k).

    None of these is better than the compressor ``"random_k"``, which achieves k / d without
    arithmetic. The advantage of sketches is linearity: if all workers use the same H, the sum of
    their sketches is the sketch of their sum.

    A fixed H with k < d never transmits the components outside its row space, so a share 1 - k / d
    of the workers' disagreement remains permanently. Two settings prevent this without redrawing
    all of H. ``refresh="signs"`` multiplies x by new random signs for each message.
    ``refresh="region"`` uses a different group of k rows of a large fixed matrix for each message.

    With ``projector="optical"``, an optical processing unit (OPU) multiplies by H. The OPU is a
    device that computes a fixed random projection by scattering light onto a camera. Each input is
    encoded in 6 bits and a sign, which takes 24 camera frames. Decoding needs the transpose of H,
    so H must be measured (calibrated) and stored, with d values per camera pixel. The OPU thus
    saves no memory here. We assume that the measurement is exact.

    Args:
        fraction: The ratio k / d of the sketch size to the leaf size, in (0, 1].
        projector: The kind of projection: "gaussian", "hadamard", "count_sketch" or "optical".
        refresh: The part that is redrawn for every message. It is "round" for all of H, "signs" for
            the signs of the inputs, "region" for the rows taken from a large H (only "gaussian" and
            "optical"), or "none". An OPU does not support "round", because its
            scattering medium fixes H.
        seed: The seed of the parts that are not redrawn. For an OPU, it determines the
            transmission matrix.
        rows: The number of rows of the large matrix for ``refresh="region"``. The default is 2^31 -
            1, or the number of camera pixels for an OPU.
        calibrated: Whether the OPU's transmission matrix has been measured.
        matched: Whether the receiver decodes with the sender's matrix. False models two OPUs with
            different matrices, and serves to demonstrate the resulting divergence.
        allow_rank_deficient: Whether to accept a fixed H with k < d, to demonstrate that it fails.

    Raises:
        InvalidInput: H is fixed with k < d and ``allow_rank_deficient`` is False, or the projector
            does not support the chosen ``refresh``.
        NotCalibrated: The projector is "optical", but ``calibrated`` is False.
    """

    projector: SketchProjector = "gaussian"
    refresh: Refresh = "round"
    seed: int = 0
    rows: int | None = None
    calibrated: bool = False
    matched: bool = True
    allow_rank_deficient: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("compressor.projector", self.projector, SKETCHES)
        check_choice("compressor.refresh", self.refresh, REFRESH)
        check_integer("compressor.seed", self.seed, 0, SEEDS)
        for name in ("calibrated", "matched", "allow_rank_deficient"):
            check_flag(f"compressor.{name}", getattr(self, name))
        if self.rows is not None:
            check_integer("compressor.rows", self.rows, 1)
        if self.refresh == "none" and self.fraction < 1 and not self.allow_rank_deficient:
            raise Conflict(
                "compressor.refresh",
                f"A sketch with refresh = 'none' and fraction = {self.fraction:g} always uses the "
                "same low-rank matrix, so the workers cannot reach consensus with any step size. "
                "Set refresh to 'round', 'signs' or 'region', or set allow_rank_deficient = true "
                "to observe the failure.",
                self.refresh,
            )
        if self.projector == "optical" and not self.calibrated:
            raise NotCalibrated(
                "compressor.calibrated",
                False,
                "true for an optical sketch",
                "Decoding needs the transpose of the OPU's transmission matrix, which must be "
                "measured and stored (parameters times pixels values, the memory that the OPU was "
                "meant to save). Set calibrated = true to assume that this was done. Norms and "
                "distances of sketches need no transpose.",
            )
        unsupported_refresh = {"optical": "round", "hadamard": "region", "count_sketch": "region"}
        if unsupported_refresh.get(self.projector) == self.refresh:
            raise Conflict(
                "compressor.refresh",
                f"The projector {self.projector!r} does not support refresh = {self.refresh!r}. "
                "Use refresh = 'signs'.",
                self.refresh,
            )

    @property
    def reducible(self) -> bool:
        """Whether all workers use the same matrix, so that an all-reduce can sum their sketches."""
        return self.refresh == "none"

    @property
    def needs_opu(self) -> bool:
        return self.projector == "optical"

    def kept(self, size: int) -> int:
        return min(super().kept(size), size)

    def map(
        self, size: int, seed: Any, *, other: bool = False
    ) -> tuple[Projection, jax.Array | int]:
        """Return the projection for a message's seed, and the signs that multiply its input.

        ``size`` counts the tensor's entries. With ``other``, the projection is unrelated
        to the sender's.
        """
        n_projections = self.kept(size)
        # words_of and fold play the roles of jax.random.key and fold_in for the generator of
        # the projections.
        key = words_of(self.seed + 1 if other else self.seed)
        input_signs = 1
        region_arguments = {}
        if self.refresh == "round":
            key = fold(key, seed)
        elif self.refresh == "signs":
            # The generator hashes the index of each entry to two words, of which one suffices.
            random_bits = threefry(fold(key, seed), jnp.uint32(0), counters(size))[0]
            input_signs = signs(random_bits)
        elif self.refresh == "region":
            # The message's seed selects a group of rows of the large matrix, which is given
            # by its first row.
            region = seed % self._n_regions(n_projections)
            region_arguments = {"first": region * n_projections}
        return PROJECTIONS[self.projector](
            key, size, n_projections, **region_arguments
        ), input_signs

    def _n_regions(self, kept: int) -> int:
        """Return the number of disjoint groups of ``kept`` rows in the large matrix."""
        most_rows = 2**31 - 1
        if self.projector == "optical":
            most_rows = optical_unit(OpticalUnit.hardware).max_outputs
        rows = self.rows or most_rows
        if rows < kept:
            allowed = (
                f"at least {kept}, because each message uses that many rows of the random "
                "projection matrix"
            )
            raise InvalidInput("compressor.rows", rows, allowed)
        if rows > most_rows:
            allowed = (
                f"at most {most_rows:,}, the total number of rows that the random "
                "projection matrix can have"
            )
            raise InvalidInput("compressor.rows", rows, allowed)
        return rows // kept

    def encode(self, leaf, key) -> tuple:
        flat = leaf.ravel()
        if self.kept(flat.size) == flat.size:
            return (flat,)
        seed_key, noise_key = jax.random.split(key)
        seed = None if self.refresh == "none" else jax.random.bits(seed_key, dtype=jnp.uint32)
        projection, sign = self.map(flat.size, seed)
        return projection.apply(flat * sign, noise_key).astype(leaf.dtype), seed

    def decode(self, sent, shape):
        size = math.prod(shape)
        if self.kept(size) == size:
            return sent[0].reshape(shape)
        values, seed = sent
        projection, sign = self.map(size, seed, other=not self.matched)
        if isinstance(projection, OpticalUnit):
            projection = dataclasses.replace(projection, known=projection.rows())
        return (projection.contraction * projection.adjoint(values) * sign).reshape(shape)

    def delta(self, size: int) -> float:
        """Return the expected contraction factor, which is 0 for a fixed or mismatched matrix."""
        if self.kept(size) == size:
            return 1.0
        if self.refresh == "none" or not self.matched:
            return 0.0
        projection, _ = self.map(size, 0)
        return projection.contraction
