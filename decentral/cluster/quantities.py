"""Latencies and bandwidths that carry their unit, such as "10 ms" or "1 Gb/s"."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection
from typing import Any

import numpy as np

from decentral._internal.csv_files import header_words, with_underscores
from decentral.errors import InvalidInput

FIBER_KM_PER_S = 200_000.0
"""The speed of light in optical fiber in km/s.

It is two thirds of that in vacuum, because the refractive index is about 1.5.
"""
LATENCY_UNITS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
_PREFIXES = {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "Mi": 2.0**20, "Gi": 2.0**30}
BANDWIDTH_UNITS = {
    f"{prefix}{unit}": factor * size
    for prefix, factor in _PREFIXES.items()
    for unit, size in {"b/s": 1 / 8, "B/s": 1.0}.items()
}
UNITS = {"latency": LATENCY_UNITS | {"km": 1 / FIBER_KM_PER_S}, "bandwidth": BANDWIDTH_UNITS}
"""The seconds or bytes per second in each unit of a quantity."""
NUMBER_WITH_UNIT = re.compile(r"\s*(?P<number>\d*\.?\d+([eE][-+]?\d+)?)\s*(?P<unit>[^\d\s]+)\s*")
_SPELLINGS = {
    "^[µμ]": "u",
    "^K(?!i)": "k",
    "(bits?|b)(/s|/sec|ps)?$": "b/s",
    "([bB]ytes?|B)(/s|/sec|ps)?$": "B/s",
}
"""The patterns of other ways to write a unit, each with our spelling."""
_TIME_WORDS = {
    "s": "s sec secs seconds",
    "ms": "ms msec millis millisecond milliseconds",
    "us": "us µs μs usec micros microsecond microseconds",
    "ns": "ns nsec nanos nanosecond nanoseconds",
    "min": "min mins minute minutes",
    "h": "h hr hrs hour hours",
    "d": "d day days",
    "km": "km",
}
UNIT_OF_WORD = {word: unit for unit, words in _TIME_WORDS.items() for word in words.split()}
"""The unit of time or length that a word in the name of a column stands for."""
RATE_IN_NAME = re.compile(
    r"(?:(?<![A-Za-z])|(?<=[a-z]{2})(?=[A-Z]))"
    r"(?i:(?:(?P<prefix>[mg]i|[kmgt]|kilo|mega|giga|tera)[ _]?)?(?P<base>bits?|bytes?|b)"
    r"(?P<per>ps|(?:/|[_ ]per[_ ]|_)(?:second|sec|s)|(?<=bit)|(?<=bits))(?![a-z]))"
)
"""Matches the unit in a name such as ``bw_mbps``, ``rate (MB/s)`` or ``bits_per_second``."""


def time_units_in(name: str, units: Collection[str] = LATENCY_UNITS) -> set[str]:
    """Return those of the ``units`` that a name such as ``rtt_ms`` mentions."""
    return {UNIT_OF_WORD.get(word, "") for word in header_words(name)} & set(units)


def bandwidth_units_in(name: str) -> set[str]:
    """Return the units that a name may state. They are two if it could mean bits or bytes."""
    name = with_underscores(name)
    match = RATE_IN_NAME.search(name)
    if match is None:
        return set()
    if re.search(r"\d[ _]?$", name[: match.start()]) and not match["prefix"]:  # As in 1e6 bit/s.
        return set(BANDWIDTH_UNITS)
    prefix = re.sub("ilo|ega|iga|era", "", (match["prefix"] or "").capitalize()).replace("K", "k")
    base = match["base"]
    # The case tells bits from bytes only where the unit does not have one case throughout.
    is_one_case = match[0].islower() or match[0].isupper()
    if len(base) > 1:
        letters = "b" if base.lower().startswith("bit") else "B"
    elif is_one_case:
        letters = "b" if match["per"].lower() == "ps" else "bB"
    else:
        letters = base
    return {f"{prefix}{letter}/s" for letter in letters}


def is_among(unit: object, stated: set) -> bool:
    """Return whether a name states a unit. Tools such as iperf write MBytes for MiB."""
    return unit in stated or str(unit).replace("iB", "B") in stated


def names_round_trip(name: str) -> bool | None:
    """Return whether a latency's name says round trip or one way, or None if it says neither."""
    words = header_words(name)
    if words & {"oneway", "owd", "half"} or words >= {"one", "way"} or re.search(r"/ ?2", name):
        return False
    return True if words & {"rtt", "roundtrip", "ping"} or words >= {"round", "trip"} else None


def looks_like_quantity(text: str) -> bool:
    """Return whether a text is meant as a number with a unit, and not as the name of a file."""
    return re.fullmatch(r"\s*-?[\d.,]*\d[.,]?([eE][-+]?\d+)?[^\d.]+", text) is not None


def split_unit(name: str, text: str, quantity: str) -> tuple[float, float]:
    """Split a text such as "10 ms" or "1 Gbps" into its number and the factor of its unit.

    Raises:
        InvalidInput: The text is no number with a unit of this quantity. The error has ``name``.
    """
    match = NUMBER_WITH_UNIT.fullmatch(text)
    unit = match["unit"] if match else ""
    for spelling, standard in _SPELLINGS.items():
        unit = re.sub(spelling, standard, unit)
    units = UNITS[quantity]
    if match is None or unit not in units:
        allowed = f"a number, or a positive {quantity} with one of the units {', '.join(units)}"
        raise InvalidInput(name, text, allowed)
    return float(match["number"]), units[unit]


def without_units(name: str, value: Any) -> Any:
    """Convert the texts in a setting or a table of settings to seconds or bytes per second.

    The end of the dotted key ``name`` says whether a value is a latency, a bandwidth or neither.
    """
    if isinstance(value, dict):
        return {key: without_units(f"{name}.{key}", entry) for key, entry in value.items()}
    if type(value) in (list, tuple):
        # A table of latencies may have millions of numbers, which are not visited one by one.
        is_plain = {str, list, tuple, dict}.isdisjoint(map(type, value))
        return value if is_plain else type(value)(without_units(name, entry) for entry in value)
    if not isinstance(value, str) or not name.endswith(("latency_s", "bytes_per_s")):
        return value
    number, factor = split_unit(
        name, value, "latency" if name.endswith("latency_s") else "bandwidth"
    )
    return number * factor


def convert_fields(name: str, instance: Any) -> None:
    """Convert a frozen dataclass's lists and arrays to tuples, and apply :func:`without_units`."""
    for field in dataclasses.fields(instance):
        value = with_tuples(getattr(instance, field.name))
        if field.name.endswith(("latency_s", "bytes_per_s")):
            value = without_units(f"{name}.{field.name}", value)
        object.__setattr__(instance, field.name, value)


def with_tuples(value: Any) -> Any:
    """Return a value with tuples in place of its lists and NumPy arrays, at any depth."""
    if isinstance(value, np.ndarray):
        value = value.tolist()
    if type(value) not in (list, tuple):
        return value
    is_flat = {list, tuple, np.ndarray}.isdisjoint(map(type, value))
    return tuple(value if is_flat else map(with_tuples, value))
