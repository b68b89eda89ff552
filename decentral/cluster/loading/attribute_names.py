"""What the name of an edge's attribute, such as ``rtt_ms``, says about its quantity and unit."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from numbers import Real
from typing import Any

from decentral._internal.csv_files import header_words, with_underscores
from decentral.cluster.quantities import (
    NUMBER_WITH_UNIT,
    RATE_IN_NAME,
    UNIT_OF_WORD,
    UNITS,
    bandwidth_units_in,
    time_units_in,
)

_CERTAIN_WORDS = {
    "latency": {"latency", "delay", "rtt", "ping"},
    "bandwidth": {"bandwidth", "bw"},
}
_WORDS_WITH_UNIT = {
    "latency": {"lat", "owd", "roundtrip", "round", "dist", "distance", "length"},
    "bandwidth": {"capacity", "speed", "rate", "bitrate", "throughput"},
}
"""The words that name a quantity only beside a unit."""
_QUALIFIERS = {"avg", "average", "mean", "median", "link", "edge", "propagation", "in", "time"}
_QUALIFIERS |= {"one", "way", "oneway", "trip"}
"""The other words of a name that says exactly what we need."""
_OTHER_MEANINGS = {"std", "stddev", "sd", "sigma", "var", "variance", "variation", "jitter"}
_OTHER_MEANINGS |= {"error", "queue", "queueing", "queuing", "timeout", "budget", "used", "usage"}
"""The words that make a name stand for another quantity, as in ``latency_std_ms``."""
_KEYS_OF_LINKS = {
    "latency": r"((line|inter|intra)_)?latency_s|km|node_size",
    "bandwidth": r"(bandwidth|line)_bytes_per_s|node_size",
}


def gives(links: object, quantity: str) -> bool:
    """Return whether a cluster's table or model of the links gives a quantity between sites."""
    if not isinstance(links, Mapping):
        return True
    return any(re.fullmatch(_KEYS_OF_LINKS[quantity], str(key)) for key in links)


def announced(
    quantity: str, keys: Collection[object], values_of: Callable[[str], list[Any]]
) -> dict[str, float | None]:
    """Return those of the attributes ``keys`` that hold a quantity.

    Each has the factor that converts it to seconds or bytes per second, or None if its unit is not
    clear. Names such as ``max_rtt_ms`` count only if none is more exact, and lengths come last.
    """
    factors: dict[str, float | None] = {}
    similar: dict[str, float | None] = {}
    lengths: dict[str, float | None] = {}
    for key in sorted(key for key in keys if isinstance(key, str)):
        if quantity == "latency":
            units = time_units_in(key, UNITS[quantity])
            words = {word for word in header_words(key) if UNIT_OF_WORD.get(word) not in units}
        else:
            units = bandwidth_units_in(key)
            words = header_words(RATE_IN_NAME.sub(" ", with_underscores(key)))
            words = words or {"bandwidth" if units else key}
        own_words = _CERTAIN_WORDS[quantity] | (_WORDS_WITH_UNIT[quantity] if units else set())
        is_exact = words <= own_words | _QUALIFIERS
        is_clear = len(units) == 1 and (units == {"km"} or words & _CERTAIN_WORDS[quantity])
        if not words & own_words or words & _OTHER_MEANINGS or not (is_exact or is_clear):
            continue
        values = values_of(key)
        if len(units) == 1 and values:
            (unit,) = units
            if unit == "km":
                lengths[key] = UNITS[quantity][unit]
            else:
                (factors if is_exact else similar)[key] = UNITS[quantity][unit]
        elif any(isinstance(value, Real) and value for value in values):
            factors[key] = None
        elif any(NUMBER_WITH_UNIT.fullmatch(str(value)) for value in values if value):
            factors[key] = 1.0  # Each value carries its own unit.
    return factors or similar or ({} if "km" in keys else lengths)
