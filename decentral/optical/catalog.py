"""The random projections by name."""

from decentral.optical.projection import CountSketch, Dense, Fastfood, Hadamard, Projection
from decentral.optical.unit import OpticalUnit

PROJECTIONS: dict[str, type[Projection]] = {
    "gaussian": Dense,
    "hadamard": Hadamard,
    "count_sketch": CountSketch,
    "fastfood": Fastfood,
    "optical": OpticalUnit,
}
"""The classes of random projections by name.

Each takes the arguments ``key``, ``inputs`` and ``outputs``.
"""
