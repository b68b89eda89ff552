"""Seeded splits of a data set, which are the same as those of the package's built-in problems."""

import zlib

import numpy as np

from decentral.problem import partition


def random_generator(seed: int, purpose: str, *counters: int) -> np.random.Generator:
    """Return an independent random stream for each seed, purpose and tuple of counters."""
    return np.random.default_rng([seed, zlib.crc32(purpose.encode()), *counters])


def held_out(samples: int, validation_fraction: float, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Split ``range(samples)`` at random into training indices and validation indices."""
    order = random_generator(seed, "test split").permutation(samples)
    validation_size = round(validation_fraction * samples)
    return order[validation_size:], order[:validation_size]


def equal_shares(samples: int, n_workers: int, seed: int) -> list[np.ndarray]:
    """Split ``range(samples)`` at random into one share per worker."""
    one_class = np.zeros(samples, np.int32)
    return partition(one_class, n_workers, "iid", random_generator(seed, "partition"))
