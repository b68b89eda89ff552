"""Arithmetic on integers."""

import math


def divisors(number: int) -> list[int]:
    """Return the divisors of a positive integer in ascending order."""
    small = [k for k in range(1, math.isqrt(number) + 1) if number % k == 0]
    return sorted({*small, *(number // k for k in small)})
