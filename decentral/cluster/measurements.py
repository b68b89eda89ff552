"""Read measured latencies and bandwidths between sites from CSV files."""

from __future__ import annotations

import math
import os
import re
import warnings
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy.sparse.csgraph import csgraph_from_dense, shortest_path

from decentral.cluster.csv_cells import header_words, number_in, read_rows
from decentral.errors import Conflict, InvalidInput, check_choice, suggest

__all__ = ["SiteMatrix", "read_bandwidths", "read_latencies"]

LATENCY_UNITS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
BANDWIDTH_UNITS = {
    f"{prefix}{unit}": factor * size
    for prefix, factor in {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9, "Mi": 2.0**20, "Gi": 2.0**30}.items()
    for unit, size in {"b/s": 1 / 8, "B/s": 1.0}.items()
}
MOST_SITES = 2048
PLAUSIBLE_LATENCY_S = (1e-7, 1.0)
"""The range of plausible one-way latencies in seconds.

Light travels 30 m in the lower limit, and a geostationary satellite link takes about a third of the upper limit.
"""
PLAUSIBLE_BYTES_PER_S = (1e4, 2e12)
WIDE_AREA_LATENCY_S, WIDE_AREA_BYTES_PER_S = 5e-3, 5e9
"""The latency above which a link counts as wide-area (1,000 km), and its highest plausible bandwidth (40 Gb/s, assumed)."""
_SOURCES, _TARGETS = (
    {"src", "source", "from", "sender"},
    {"dst", "dest", "destination", "target", "to", "receiver"},
)
_LATENCY_WORDS = {"rtt", "latency", "ping", "delay"}
_BANDWIDTH_WORDS = {"bandwidth", "throughput", "bw", "rate", "bps", "mbps", "gbps"}


class SiteMatrix(NamedTuple):
    """A matrix of measured latencies or bandwidths between all pairs of sites (locations, such as data centers).

    Attributes:
        sites: The names of the sites. If the file does not name them, they are ``"0"``, ``"1"`` and so on.
        values: The value from the site of each row to the site of each column, shape ``(sites, sites)``. The diagonal holds
            the measurements within a site, and NaN where there is none.
    """

    sites: tuple[str, ...]
    values: np.ndarray


def read_latencies(
    file: str | os.PathLike,
    unit: str,
    round_trip: bool,
    *,
    column: str | None = None,
    source: str | None = None,
    target: str | None = None,
    sites: Sequence[str] | None = None,
) -> SiteMatrix:
    """Read measured latencies between sites (locations) from a CSV file, and return them as one-way times in seconds.

    The file holds either a matrix, or a table with one row per pair of sites. The rows and columns of a labeled
    matrix may list different sites. An empty cell, ``-``, ``NA`` or a 0 between two sites marks a missing value.

    If a pair was measured several times, the median is used. If it was measured in only one direction, that value is used for
    both. A pair that was not measured gets the latency of the shortest path over other sites, with a warning.

    Args:
        file: A CSV file. Commas, semicolons or tabs separate its columns.
        unit: The unit of the values in the file: ``"s"``, ``"ms"``, ``"us"`` or ``"ns"``.
        round_trip: Whether the values are round-trip times, which are halved.
        column: The name of the column with the latencies. By default, the numeric column is used. If there are several, names
            such as ``rtt`` or ``latency`` are preferred, and then names such as ``avg`` or ``median``.
        source: The name of the column with the sending site. By default, it is the first column with a name such as ``src`` or
            ``from``.
        target: The name of the column with the receiving site. By default, it is the first column with a name such as ``dst`` or
            ``to``.
        sites: The names of the sites to read, in this order. By default, all are read. If the file is a matrix without row and
            column names, this list supplies the names.

    Returns:
        The names of the sites, and the matrix of latencies between them.

    Raises:
        InvalidInput: The file cannot be read as such a table, lacks one of ``sites``, or does not connect all of them.
    """
    key = "links.latency_s"
    factor = LATENCY_UNITS[check_choice(f"{key}.unit", unit, LATENCY_UNITS)] / (2 if round_trip else 1)
    names, values, header = _read_matrix(
        key, file, _LATENCY_WORDS, column, source, target, sites, zero_is_missing=True
    )
    _warn_of_other_unit(key, unit, header, header_words(header) & LATENCY_UNITS.keys())
    if not round_trip and "rtt" in header_words(header):
        warnings.warn(
            f"{key}: The column {header} is read as one-way times, but its header suggests round-trip times. "
            "Set round_trip = true.",
            stacklevel=2,
        )
    values = values * factor
    missing = np.isnan(values) & ~np.eye(len(names), dtype=bool)
    if missing.any():
        graph = csgraph_from_dense(np.nan_to_num(values, nan=math.inf), null_value=math.inf)
        values = np.where(missing, shortest_path(graph, method="D"), values)
        if np.isinf(values).any():
            message = (
                f"The measurements in {file} do not connect all sites. There is no path from {_pairs(names, np.isinf(values))}. "
                "Add a measurement, or select connected sites with graph.sites."
            )
            raise Conflict(key, message, str(file))
        warnings.warn(
            f"{key}: {file} has no value for {_pairs(names, missing)}. The shortest path over other sites is used.",
            stacklevel=2,
        )
    return SiteMatrix(names, values)


def read_bandwidths(
    file: str | os.PathLike,
    unit: str,
    *,
    column: str | None = None,
    source: str | None = None,
    target: str | None = None,
    sites: Sequence[str] | None = None,
) -> SiteMatrix:
    """Read measured bandwidths between sites (locations) from a CSV file, and return them in bytes per second.

    The file holds either a matrix, or a table with one row per pair of sites.

    If a pair was measured several times, the median is used. If it was measured in only one direction, that value is used for
    both. A pair that was not measured gets the lowest measured bandwidth, with a warning.

    :func:`read_latencies` reads the same file layouts, and describes how the columns are detected.

    Args:
        file: A CSV file.
        unit: The unit of the values, for example ``"Mb/s"`` or ``"Gb/s"`` for bits, and ``"B/s"``, ``"MB/s"`` or ``"GiB/s"`` for
            bytes.
        column: The name of the column with the bandwidths. By default, it is detected from the header.
        source: The name of the column with the sending site. By default, it is detected from the header.
        target: The name of the column with the receiving site. By default, it is detected from the header.
        sites: The names of the sites to read, in this order. By default, all are read.

    Returns:
        The names of the sites, and the matrix of bandwidths between them.

    Raises:
        InvalidInput: The file cannot be read as such a table, lacks one of ``sites``, or has a bandwidth of zero.
    """
    key = "links.bandwidth_bytes_per_s"
    factor = BANDWIDTH_UNITS[check_choice(f"{key}.unit", unit, BANDWIDTH_UNITS)]
    names, values, header = _read_matrix(key, file, _BANDWIDTH_WORDS, column, source, target, sites)
    stated = re.findall(r"(?<![A-Za-z])([kKmMgG])([bB])(?:ps|/s)", header)
    _warn_of_other_unit(
        key, unit, header, {f"{size.upper().replace('K', 'k')}{bit}/s" for size, bit in stated}
    )
    values, between = values * factor, ~np.eye(len(names), dtype=bool)
    if (blocked := (values == 0) & between).any():
        message = (
            f"{file} has a bandwidth of 0 for {_pairs(names, blocked)}. Bandwidths must be positive. Leave the cell empty if a "
            "value is unknown."
        )
        raise Conflict(key, message, str(file))
    values[values == 0] = math.nan
    if (missing := np.isnan(values) & between).any():
        values[missing] = np.nanmin(values[between])
        warnings.warn(
            f"{key}: {file} has no value for {_pairs(names, missing)}. The lowest measured bandwidth is used.",
            stacklevel=2,
        )
    return SiteMatrix(names, values)


def _warn_of_other_unit(key: str, unit: str, header: str, stated: set[str]) -> None:
    if stated and unit not in stated:
        warnings.warn(
            f"{key}: The column {header} is read in {unit}, but its header suggests another unit. Set unit = {min(stated)!r}.",
            stacklevel=3,
        )


def warn_if_implausible(latency_s: np.ndarray, bytes_per_s: np.ndarray) -> None:
    """Warn if latencies or bandwidths are so large or so small that they were probably given in the wrong unit.

    The arguments are matrices of one-way latencies and of bandwidths between all pairs of sites (locations).
    """
    between = ~np.eye(len(latency_s), dtype=bool)
    latency_s, bytes_per_s = latency_s[between], bytes_per_s[between]
    (shortest_s, longest_s), (slowest, fastest) = PLAUSIBLE_LATENCY_S, PLAUSIBLE_BYTES_PER_S
    found = []
    if latency_s.max() > longest_s:
        found.append(
            f"latency_s: A one-way latency of {latency_s.max():.3g} s is implausible. Are these milliseconds?"
        )
    elif 0 < latency_s.max() < shortest_s:
        found.append(
            f"latency_s: One-way latencies of at most {latency_s.max():.3g} s are implausible. Check the unit."
        )
    limit = np.where(latency_s > WIDE_AREA_LATENCY_S, WIDE_AREA_BYTES_PER_S, fastest)
    if (high := np.isfinite(bytes_per_s) & (bytes_per_s > limit)).any():
        gigabits = bytes_per_s[high].max() * 8e-9
        found.append(
            f"bandwidth_bytes_per_s: {gigabits:.3g} Gb/s over this distance is implausible. Are these bits, not bytes?"
        )
    elif bytes_per_s.min() < slowest:
        found.append(
            f"bandwidth_bytes_per_s: {bytes_per_s.min():.3g} bytes/s is implausible. Are these Mb/s or Gb/s?"
        )
    for message in found:
        warnings.warn(f"links.{message}", stacklevel=2)


def _pairs(names: Sequence[str], chosen: np.ndarray) -> str:
    pairs = np.argwhere(np.triu(chosen | chosen.T))
    more = f" and {len(pairs) - 3} more pairs" if len(pairs) > 3 else ""
    return ", ".join(f"{names[i]} to {names[j]}" for i, j in pairs[:3]) + more


def _read_matrix(
    key: str,
    file: str | os.PathLike,
    keywords: set[str],
    column: str | None,
    source: str | None,
    target: str | None,
    sites: Sequence[str] | None,
    *,
    zero_is_missing: bool = False,
) -> tuple[tuple[str, ...], np.ndarray, str]:
    """Read a CSV file of latencies or bandwidths between sites (locations) into a square matrix.

    Returns:
        A tuple of the names of the sites, the matrix, and the name of the column that held the values (``""`` if it has none).
        The values keep the file's unit. Pairs of sites that were measured in neither direction are NaN.
    """
    rows = read_rows(file, key)
    if uneven := [row for row in rows[1:] if len(row) != len(rows[-1])]:
        message = (
            f"The row {uneven[0]} in {file} has {len(uneven[0])} cells, but the last row has {len(rows[-1])}. Give all rows the "
            "same number of cells."
        )
        raise Conflict(key, message, str(file))
    entries = None if column or source or target else _matrix_entries(rows, sites)
    header = ""
    if entries is None:
        entries, header = _pair_entries(key, rows, keywords, column, source, target)
    found = list(dict.fromkeys(name for side in (0, 1) for entry in entries for name in [entry[side]]))
    names = tuple(found if sites is None else sites)
    for name in names:
        if name not in found:
            raise InvalidInput(
                "graph.sites",
                name,
                f"the name of a site (location) that occurs in {file}",
                suggest(name, found),
            )
    if not 2 <= len(names) <= MOST_SITES:
        message = (
            f"{len(names)} sites were read from {file}, but a cluster needs from 2 to {MOST_SITES} sites (locations). "
            "Use another file, or select sites with graph.sites."
        )
        raise Conflict(key, message, str(file))
    index = {name: k for k, name in enumerate(names)}
    samples: dict[tuple[int, int], list[float]] = {}
    zeros = np.zeros((len(names), len(names)), bool)
    for sender, receiver, cell in entries:
        if sender in index and receiver in index:
            value = number_in(cell)
            if value is None or value < 0 or value > 1e30:
                advice = f"Correct the value from {sender} to {receiver} in {file}."
                raise InvalidInput(key, cell, "a finite number of at least 0, or an empty cell", advice)
            if zero_is_missing and value == 0 and sender != receiver:
                zeros[index[sender], index[receiver]] = True
            elif not math.isnan(value):
                samples.setdefault((index[sender], index[receiver]), []).append(value)
    if zeros.any():
        warnings.warn(
            f"{key}: {file} has 0 for {_pairs(names, zeros)}, which is read as not measured.", stacklevel=3
        )
    if all(i == j for i, j in samples):
        message = (
            f"{file} has no measurement between two different sites (locations) of the cluster. Add such measurements to the "
            "file, or select other sites with graph.sites."
        )
        raise Conflict(key, message, str(file))
    values = np.full((len(names), len(names)), math.nan)
    for pair, repeated in samples.items():
        values[pair] = repeated[0] if len(repeated) == 1 else np.median(repeated)
    values = np.where(np.isnan(values), values.T, values)
    is_unmeasured = (np.isnan(values) | np.eye(len(names), dtype=bool)).all(axis=0) & (zeros | zeros.T).any(
        axis=0
    )
    if sites is None and is_unmeasured.any():
        left_out = ", ".join(names[site] for site in np.flatnonzero(is_unmeasured))
        warnings.warn(
            f"{key}: These sites have only zeros in {file} and are left out: {left_out}.", stacklevel=3
        )
        names = tuple(names[site] for site in np.flatnonzero(~is_unmeasured))
        values = values[np.ix_(~is_unmeasured, ~is_unmeasured)]
    return names, values, header


def _matrix_entries(rows: list[list[str]], sites: Sequence[str] | None) -> list[tuple[str, str, str]] | None:
    """Interpret the rows of a CSV file as a matrix of measurements between sites (locations), with or without site names.

    Returns:
        A tuple ``(sending site, receiving site, text of the cell)`` for each cell, or None if the rows do not form a matrix.
    """

    def is_numeric(cells: Sequence[str]) -> bool:
        return all(number_in(cell) is not None for cell in cells)

    first, width, labels = rows[0], len(rows[-1]), [row[0] for row in rows[1:]]
    columns = first[len(first) - width + 1 :]  # The corner cell may be left out.
    # A list of pairs names sites in its second column, or has a header that names a column of targets.
    has_targets = any(header_words(cell) & _TARGETS for cell in columns)
    has_only_names = all(number_in(name) is None for name in (*columns, *labels))
    is_labeled = has_only_names and not has_targets and all(is_numeric(row[1:]) for row in rows[1:])
    is_labeled |= set(columns) <= set(labels) or set(labels) <= set(columns)
    if is_numeric(first):  # Without its diagonal, a symmetric matrix looks like one whose labels are numbers.
        is_labeled &= not first[0] and any(
            labels == [str(k + base) for k in range(len(labels))] for base in (0, 1)
        )
    if labels and is_labeled and len(set(labels)) == len(labels):
        senders, receivers, body = labels, columns, [row[1:] for row in rows[1:]]
    elif len(rows) == width == len(first) and all(map(is_numeric, rows)):
        named = sites is not None and len(sites) == width
        senders = receivers = list(sites or ()) if named else [str(k) for k in range(width)]
        body = rows
    elif len(rows) - 1 == width == len(first) and all(map(is_numeric, rows[1:])):
        if any(header_words(cell) & _SOURCES for cell in first):
            return None
        senders, receivers, body = first, first, rows[1:]
    elif len(rows) + 1 == width == len(first) and all(is_numeric(row[1:]) for row in rows):
        senders = receivers = [row[0] for row in rows]
        body = [row[1:] for row in rows]
    else:
        return None
    if len(receivers) != len(body[0]):
        return None
    return [
        (sender, receiver, cell)
        for sender, row in zip(senders, body, strict=True)
        for receiver, cell in zip(receivers, row, strict=True)
    ]


def _pair_entries(
    key: str,
    rows: list[list[str]],
    keywords: set[str],
    column: str | None,
    source: str | None,
    target: str | None,
) -> tuple[list[tuple[str, str, str]], str]:
    """Extract latency or bandwidth measurements from a CSV file that has one row for each pair of sites (locations).

    Args:
        key: The name of the setting that gave the file, for error messages.
        rows: The cells of the file, row by row.
        keywords: Words that identify the column of measurements if they occur in its header.
        column: The header of the column of measurements, or None to detect it.
        source: The header of the column of sending sites, or None to detect it.
        target: The header of the column of receiving sites, or None to detect it.

    Returns:
        A pair ``(entries, header)``. Each entry is a tuple of three strings: the sending site, the receiving site and the
        measurement. ``header`` is the header of the column of measurements, or ``""`` if the file has no header row.
    """
    header, body = rows[0], rows[1:]
    if (
        len(header) == len(rows[-1]) == 3
        and number_in(header[2]) is not None
        and not (column or source or target)
    ):
        return [(row[0], row[1], row[2]) for row in rows], ""
    if len(header) < 3 or not body or len(header) != len(body[0]) or number_in(header[-1]) is not None:
        message = (
            f"The format of the CSV file, whose first row starts with {header[:5]}, is not recognized. Give a matrix, or "
            "a header followed by one row per pair of sites with the source, the target and the value."
        )
        raise Conflict(key, message, header[:5])

    def having(wanted: set[str], among: Sequence[int]) -> list[int]:
        return [k for k in among if header_words(header[k]) & wanted]

    def chosen(name: str, given: str | None, default: int) -> int:
        return default if given is None else header.index(check_choice(f"{key}.{name}", given, header))

    every = range(len(header))
    numeric = [k for k in every if any(row[k] for row in body) and number_in(body[0][k]) is not None]
    texts = [k for k in every if k not in numeric]
    fallback = texts if len(texts) >= 2 else [0, 1]
    sender = chosen("source", source, [*having(_SOURCES, every), fallback[0]][0])
    receiver = chosen("target", target, [*having(_TARGETS, every), fallback[1]][0])
    candidates = [k for k in numeric if k not in (sender, receiver)]
    for wanted in (keywords, {"avg", "average", "mean", "median", "p50"}):
        candidates = having(wanted, candidates) or candidates
    if column is None and len(candidates) != 1:
        message = (
            "It is not clear which column of the CSV file holds the measurements. Set column to one of: "
            f"{', '.join(sorted(header))}."
        )
        raise Conflict(f"{key}.column", message)
    value = chosen("column", column, [*candidates, 0][0])
    return [(row[sender], row[receiver], row[value]) for row in body], header[value]
