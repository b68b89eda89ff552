"""Read measured latencies and bandwidths between sites from CSV files.

A file is a matrix, or a list with one row per pair of sites. Both are read as entries (sender,
receiver, cell). In a list, ``source``, ``target`` and ``column`` name the columns of senders,
receivers and values, and ``keywords`` are words that suggest the column of values. ``key`` names
the setting in messages.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy.sparse.csgraph import csgraph_from_dense, shortest_path

from decentral._internal.labeled import are_worker_numbers, in_numbered_order
from decentral.cluster.loading.csv_cells import header_words, number_in, read_rows
from decentral.cluster.quantities import BANDWIDTH_UNITS, LATENCY_UNITS
from decentral.errors import Conflict, InvalidInput, check_choice, suggest, warn

__all__ = ["SiteMatrix", "read_bandwidths", "read_latencies"]

MOST_SITES = 2048
PLAUSIBLE_LATENCY_S = (1e-7, 1.0)
"""The range of plausible one-way latencies in seconds.

Light travels 30 m in the lower limit, and a geostationary satellite link takes about a third of
the upper limit.
"""
PLAUSIBLE_BYTES_PER_S = (1e4, 2e12)
SOURCE_HEADERS = {"src", "source", "from", "sender"}
TARGET_HEADERS = {"dst", "dest", "destination", "target", "to", "receiver"}
_LATENCY_WORDS = {"rtt", "latency", "ping", "delay"}
_BANDWIDTH_WORDS = {"bandwidth", "throughput", "bw", "rate", "bps", "mbps", "gbps"}


_Entry = tuple[str, str, str]
"""One measurement: the sending site, the receiving site and the text of the cell."""


class SiteMatrix(NamedTuple):
    """The measured latencies or bandwidths between all pairs of sites.

    Attributes:
        sites: The names of the sites. If the file does not name them, they are ``"0"``,
            ``"1"`` and so on.
        values: The value from the site of each row to the site of each column, shape
            ``(sites, sites)``. The diagonal holds the measurements within a site, and NaN
            where there is none.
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
    """Read the latencies between sites from a CSV file, as one-way times in seconds.

    The file holds either a matrix, or a table with one row per pair of sites. The rows and columns
    of a labeled matrix may list different sites. An empty cell, ``-``, ``NA`` or a 0 between two
    sites marks a missing value.

    If a pair was measured several times, the median is used. If it was measured in only one
    direction, that value is used for both. A pair that was not measured gets the latency of the
    shortest path over other sites, with a warning.

    Args:
        file: A CSV file. Commas, semicolons or tabs separate its columns.
        unit: The unit of the values in the file: ``"s"``, ``"ms"``, ``"us"`` or ``"ns"``.
        round_trip: Whether the values are round-trip times, which are halved.
        column: The name of the column with the latencies. By default, the numeric column is used.
            If there are several, names such as ``rtt`` or ``latency`` are preferred, and then names
            such as ``avg`` or ``median``.
        source: The name of the column with the sending site. By default, it is the first column
            with a name such as ``src`` or ``from``.
        target: The name of the column with the receiving site. By default, it is the first column
            with a name such as ``dst`` or ``to``.
        sites: The names of the sites to read, in this order. By default, all are read. If the file
            is a matrix without row and column names, this list supplies the names.

    Returns:
        The names of the sites, and the matrix of latencies between them.

    Raises:
        InvalidInput: The file cannot be read as such a table, lacks one of ``sites``, or does not
            connect all of them.
    """
    key = "links.latency_s"
    factor = LATENCY_UNITS[check_choice(f"{key}.unit", unit, LATENCY_UNITS)] / (
        2 if round_trip else 1
    )
    names, values, header = _read_matrix(
        key, file, _LATENCY_WORDS, column, source, target, sites, zero_is_missing=True
    )
    _warn_of_other_unit(key, unit, header, header_words(header) & LATENCY_UNITS.keys())
    if not round_trip and "rtt" in header_words(header):
        warn(
            f"{key}: The column {header} is read as one-way times, but its header suggests "
            "round-trip times. Set round_trip = true."
        )
    values = values * factor
    missing = np.isnan(values) & ~np.eye(len(names), dtype=bool)
    if missing.any():
        graph = csgraph_from_dense(np.nan_to_num(values, nan=math.inf), null_value=math.inf)
        values = np.where(missing, shortest_path(graph, method="D"), values)
        if np.isinf(values).any():
            message = (
                f"The measurements in {file} do not connect all sites. "
                f"There is no path from {_describe_pairs(names, np.isinf(values))}. "
                "Add a measurement, or select connected sites with graph.sites."
            )
            raise Conflict(key, message, str(file))
        warn(
            f"{key}: {file} has no value for {_describe_pairs(names, missing)}. The shortest path "
            "over other sites is used."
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
    """Read the bandwidths between sites from a CSV file, in bytes per second.

    The file holds either a matrix, or a table with one row per pair of sites.

    If a pair was measured several times, the median is used. If it was measured in only one
    direction, that value is used for both. A pair that was not measured gets the lowest measured
    bandwidth, with a warning.

    :func:`read_latencies` reads the same file layouts, and describes how the columns are detected.

    Args:
        file: A CSV file.
        unit: The unit of the values, for example ``"Mb/s"`` or ``"Gb/s"`` for bits, and ``"B/s"``,
            ``"MB/s"`` or ``"GiB/s"`` for bytes.
        column: The name of the column with the bandwidths. By default, it is detected
            from the header.
        source: The name of the column with the sending site. By default, it is detected
            from the header.
        target: The name of the column with the receiving site. By default, it is detected
            from the header.
        sites: The names of the sites to read, in this order. By default, all are read.

    Returns:
        The names of the sites, and the matrix of bandwidths between them.

    Raises:
        InvalidInput: The file cannot be read as such a table, lacks one of ``sites``, or has a
            bandwidth of zero.
    """
    key = "links.bandwidth_bytes_per_s"
    bytes_per_s_per_unit = BANDWIDTH_UNITS[check_choice(f"{key}.unit", unit, BANDWIDTH_UNITS)]
    names, values, header = _read_matrix(key, file, _BANDWIDTH_WORDS, column, source, target, sites)
    # Find units such as "Mbps" or "KB/s" in the header, and spell them as "Mb/s" or "kB/s".
    header_units = re.findall(r"(?<![A-Za-z])([kKmMgG])([bB])(?:ps|/s)", header)
    _warn_of_other_unit(
        key,
        unit,
        header,
        {
            f"{prefix.upper().replace('K', 'k')}{bit_or_byte}/s"
            for prefix, bit_or_byte in header_units
        },
    )
    values = values * bytes_per_s_per_unit
    is_off_diagonal = ~np.eye(len(names), dtype=bool)
    is_zero = (values == 0) & is_off_diagonal
    if is_zero.any():
        message = (
            f"{file} has a bandwidth of 0 for {_describe_pairs(names, is_zero)}. Bandwidths must "
            "be positive. Leave the cell empty if a value is unknown."
        )
        raise Conflict(key, message, str(file))
    # Only the diagonal can still hold zeros, which mean that nothing was measured within the site.
    values[values == 0] = math.nan
    missing = np.isnan(values) & is_off_diagonal
    if missing.any():
        values[missing] = np.nanmin(values[is_off_diagonal])
        warn(
            f"{key}: {file} has no value for {_describe_pairs(names, missing)}. The lowest "
            "measured bandwidth is used."
        )
    return SiteMatrix(names, values)


def _warn_of_other_unit(key: str, unit: str, header: str, stated: set[str]) -> None:
    if stated and unit not in stated:
        warn(
            f"{key}: The column {header} is read in {unit}, but its header suggests another unit. "
            f"Set unit = {min(stated)!r}."
        )


def warn_if_implausible(latency_s: np.ndarray, bytes_per_s: np.ndarray) -> None:
    """Warn if the matrices of latencies or bandwidths between sites seem to be in another unit."""
    is_off_diagonal = ~np.eye(len(latency_s), dtype=bool)
    latency_s = latency_s[is_off_diagonal]
    bytes_per_s = bytes_per_s[is_off_diagonal]
    shortest_s, longest_s = PLAUSIBLE_LATENCY_S
    min_bytes_per_s, max_bytes_per_s = PLAUSIBLE_BYTES_PER_S
    messages = []
    if latency_s.max() > longest_s:
        messages.append(
            f"latency_s: A one-way latency of {latency_s.max():.3g} s is implausible. Are "
            "these milliseconds?"
        )
    elif 0 < latency_s.max() < shortest_s:
        messages.append(
            f"latency_s: One-way latencies of at most {latency_s.max():.3g} s are "
            "implausible. Check the unit."
        )
    is_too_fast = np.isfinite(bytes_per_s) & (bytes_per_s > max_bytes_per_s)
    if is_too_fast.any():
        gigabits = bytes_per_s[is_too_fast].max() * 8e-9
        messages.append(
            f"bandwidth_bytes_per_s: {gigabits:.3g} Gb/s is implausible. Are these bits, not bytes?"
        )
    elif bytes_per_s.min() < min_bytes_per_s:
        messages.append(
            f"bandwidth_bytes_per_s: {bytes_per_s.min():.3g} bytes/s is implausible. Are "
            "these Mb/s or Gb/s?"
        )
    for message in messages:
        warn(f"links.{message}")


def _describe_pairs(names: Sequence[str], chosen: np.ndarray) -> str:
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
    """Return a file's sites, its matrix of values, and the header of the values if there is one.

    The values keep the file's unit, and are NaN for pairs that were measured in neither direction.
    With ``zero_is_missing``, sites that have only zeros are dropped with a warning, unless
    ``sites`` is given.
    """
    rows = read_rows(file, key)
    # The first row is exempt, because the header of a matrix may lack its corner cell.
    uneven_rows = [row for row in rows[1:] if len(row) != len(rows[-1])]
    if uneven_rows:
        message = (
            f"The row {uneven_rows[0]} in {file} has {len(uneven_rows[0])} cells, but the last row "
            f"has {len(rows[-1])}. Give all rows the same number of cells."
        )
        raise Conflict(key, message, str(file))
    # Try to read a matrix, unless a named column shows that the file is a list of pairs.
    entries = None if column or source or target else _matrix_entries(rows, sites)
    if entries is not None and (readings := _two_readings(rows, entries, sites)):
        warn(f"{key}: {file} has two readings. {readings}")
    header = ""
    if entries is None:
        entries, header = _pair_entries(key, rows, keywords, column, source, target)
    names = _site_names(key, file, entries, sites)
    values, is_zero = _median_matrix(key, file, entries, names, zero_is_missing)

    # These masks have one entry per site. A site is unmeasured if it has no value
    # with any other site.
    is_unmeasured = (np.isnan(values) | np.eye(len(names), dtype=bool)).all(axis=0)
    has_only_zeros = is_unmeasured & (is_zero | is_zero.T).any(axis=0)
    if sites is None and has_only_zeros.any():
        left_out = ", ".join(names[site] for site in np.flatnonzero(has_only_zeros))
        warn(f"{key}: These sites have only zeros in {file} and are left out: {left_out}.")
        kept = np.flatnonzero(~has_only_zeros)
        names = tuple(names[site] for site in kept)
        values = values[np.ix_(kept, kept)]
    return names, values, header


def _site_names(
    key: str, file: str | os.PathLike, entries: list[_Entry], sites: Sequence[str] | None
) -> tuple[str, ...]:
    """Return the requested sites, which must occur in the file, or by default all of its sites."""
    senders = [sender for sender, _, _ in entries]
    receivers = [receiver for _, receiver, _ in entries]
    in_file = in_numbered_order(list(dict.fromkeys(senders + receivers)))
    names = tuple(in_file if sites is None else sites)
    for name in names:
        if name not in in_file:
            raise InvalidInput(
                "graph.sites",
                name,
                f"the name of a site (location) that occurs in {file}",
                suggest(name, in_file),
            )
    if not 2 <= len(names) <= MOST_SITES:
        message = (
            f"{len(names)} sites were read from {file}, but a cluster needs from 2 to {MOST_SITES} "
            "sites (locations). Use another file, or select sites with graph.sites."
        )
        raise Conflict(key, message, str(file))
    return names


def _median_matrix(
    key: str,
    file: str | os.PathLike,
    entries: list[_Entry],
    names: Sequence[str],
    zero_is_missing: bool,
) -> tuple[np.ndarray, np.ndarray]:
    """Return each pair's median, or that of the opposite direction, and a mask of ignored zeros.

    Both have the shape ``(sites, sites)``, with senders as rows. Pairs without any
    measurement are NaN.
    """
    site_index = {name: k for k, name in enumerate(names)}
    samples: dict[tuple[int, int], list[float]] = {}
    is_ignored = np.zeros((len(names), len(names)), bool)
    for sender, receiver, cell in entries:
        if sender in site_index and receiver in site_index:
            value = number_in(cell)
            if value is None or value < 0 or value > 1e30:
                advice = f"Correct the value from {sender} to {receiver} in {file}."
                raise InvalidInput(
                    key, cell, "a finite number of at least 0, or an empty cell", advice
                )
            if zero_is_missing and value == 0 and sender != receiver:
                is_ignored[site_index[sender], site_index[receiver]] = True
            elif not math.isnan(value):
                samples.setdefault((site_index[sender], site_index[receiver]), []).append(value)
    if is_ignored.any():
        warn(
            f"{key}: {file} has 0 for {_describe_pairs(names, is_ignored)}, which is read "
            "as not measured."
        )
    if all(i == j for i, j in samples):
        message = (
            f"{file} has no measurement between two different sites (locations) of the cluster. "
            "Add such measurements to the file, or select other sites with graph.sites."
        )
        raise Conflict(key, message, str(file))
    values = np.full((len(names), len(names)), math.nan)
    for pair, pair_samples in samples.items():
        values[pair] = pair_samples[0] if len(pair_samples) == 1 else np.median(pair_samples)
    return np.where(np.isnan(values), values.T, values), is_ignored


def _matrix_entries(rows: list[list[str]], sites: Sequence[str] | None) -> list[_Entry] | None:
    """Read rows as a matrix with or without labels, or return None if they are not one."""
    header = rows[0]
    width = len(rows[-1])
    if _has_both_labels(rows, sites):
        return _cells(*_first_column_and_row(rows), [row[1:] for row in rows[1:]])
    if len(header) != width:
        return None
    if len(rows) == width and all(map(_is_numeric, rows)):  # No labels.
        if sites is None or len(sites) != width:
            sites = [str(index) for index in range(width)]
        return _cells(sites, sites, rows)
    if len(rows) == width + 1 and all(map(_is_numeric, rows[1:])):  # Only the columns have labels.
        is_list_of_pairs = any(header_words(cell) & SOURCE_HEADERS for cell in header)
        return None if is_list_of_pairs else _cells(header, header, rows[1:])
    if len(rows) == width - 1 and all(_is_numeric(row[1:]) for row in rows):
        # Only the rows have labels.
        names = [row[0] for row in rows]
        return _cells(names, names, [row[1:] for row in rows])
    return None


def lacks_labels(file: str | os.PathLike) -> bool:
    """Return whether a file holds a matrix that names no sites."""
    rows = read_rows(file, "links")
    is_square = len(rows) == len(rows[-1]) and all(map(_is_numeric, rows))
    return is_square and not _has_both_labels(rows, None)


def _first_column_and_row(rows: list[list[str]]) -> tuple[list[str], list[str]]:
    """Return the cells that may be labels. The corner cell is none, and may be left out."""
    return [row[0] for row in rows[1:]], rows[0][len(rows[0]) - len(rows[-1]) + 1 :]


def _may_have_numbered_labels(rows: list[list[str]]) -> bool:
    """Return whether distinct numbers of sites stand below and beside an empty corner cell."""
    row_labels, column_labels = _first_column_and_row(rows)
    has_no_corner = not rows[0][0] or len(rows[0]) < len(rows[-1])
    are_numbers = all(map(str.isdecimal, row_labels + column_labels))
    are_distinct = len(set(row_labels)) == len(row_labels) > 1
    return (
        has_no_corner
        and are_numbers
        and are_distinct
        and (set(row_labels) <= set(column_labels) or set(column_labels) <= set(row_labels))
    )


def _are_labels_certain(rows: list[list[str]], sites: Sequence[str] | None) -> bool:
    """Return whether the numbers at the edges of a matrix cannot be measurements."""
    labels, _ = _first_column_and_row(rows)
    # A matrix without labels whose corner is empty has no values on its diagonal.
    has_diagonal = any("".join(row[index : index + 1]) for index, row in enumerate(rows) if index)
    names_sites = sites is not None and set(sites) <= set(labels)
    return has_diagonal or are_worker_numbers(labels) or len(rows[0]) != len(rows) or names_sites


def _two_readings(rows: list[list[str]], entries: list[_Entry], sites: Sequence[str] | None) -> str:
    """Describe how a matrix of numbers was read, if the file could mean something else."""
    size = len({sender for sender, _, _ in entries})
    if _may_have_numbered_labels(rows) and not _are_labels_certain(rows, sites):
        role = "labels" if _has_both_labels(rows, sites) else "measurements"
        return (
            f"Its first row and column are read as {role}, which gives {size} sites. To mark them "
            "as labels, write site in the corner cell. To mark them as measurements, write 0 there."
        )
    may_be_pairs = all(
        len(row) == 3 and row[0].isdecimal() and row[1].isdecimal() and row[0] != row[1]
        for row in rows
    )
    diagonal = [number_in(cell) or 0 for sender, receiver, cell in entries if sender == receiver]
    if may_be_pairs and np.nansum(diagonal):
        return (
            f"It is read as a matrix of {size} sites, and not as a list of pairs. For such a list, "
            "add the header source,target,value. For a matrix, add the names of the sites."
        )
    return ""


def _has_both_labels(rows: list[list[str]], sites: Sequence[str] | None) -> bool:
    """Return whether the first column and the first row of a file hold the names of sites."""
    row_labels, column_labels = _first_column_and_row(rows)
    if not row_labels or len(set(row_labels)) < len(row_labels):
        return False
    if _is_numeric(rows[0]):
        # Numbers could also be measurements, which are unlikely to count up.
        counting = [[str(first + k) for k in range(len(row_labels))] for first in (0, 1)]
        counts_up = not rows[0][0] and row_labels in counting
        are_certain = _may_have_numbered_labels(rows) and _are_labels_certain(rows, sites)
        if not (counts_up or are_certain):
            return False
    # A matrix usually names the same sites on both axes, although one axis may lack some.
    if set(column_labels) <= set(row_labels) or set(row_labels) <= set(column_labels):
        return True
    # A list of pairs names sites in its second column, or has a header that names a
    # column of targets.
    has_targets = any(header_words(cell) & TARGET_HEADERS for cell in column_labels)
    has_only_names = all(number_in(name) is None for name in (*column_labels, *row_labels))
    return has_only_names and not has_targets and all(_is_numeric(row[1:]) for row in rows[1:])


def _is_numeric(cells: Sequence[str]) -> bool:
    return all(number_in(cell) is not None for cell in cells)


def _cells(
    senders: Sequence[str], receivers: Sequence[str], matrix: list[list[str]]
) -> list[_Entry] | None:
    if len(receivers) != len(matrix[0]):
        return None
    return [
        (sender, receiver, cell)
        for sender, row in zip(senders, matrix, strict=True)
        for receiver, cell in zip(receivers, row, strict=True)
    ]


def _pair_entries(
    key: str,
    rows: list[list[str]],
    keywords: set[str],
    column: str | None,
    source: str | None,
    target: str | None,
) -> tuple[list[_Entry], str]:
    """Read one measurement per row, and also return the header of the values if there is one."""
    header, *body = rows
    if (
        len(header) == len(rows[-1]) == 3
        and number_in(header[2]) is not None
        and not (column or source or target)
    ):
        return [(row[0], row[1], row[2]) for row in rows], ""
    if (
        len(header) < 3
        or not body
        or len(header) != len(body[0])
        or number_in(header[-1]) is not None
    ):
        message = (
            f"The format of the CSV file, whose first row starts with {header[:5]}, is not "
            "recognized. Give a matrix, or a header followed by one row per pair of sites with the "
            "source, the target and the value."
        )
        raise Conflict(key, message, header[:5])

    sender, receiver, value = _pair_columns(key, rows, keywords, column, source, target)
    return [(row[sender], row[receiver], row[value]) for row in body], header[value]


def _pair_columns(
    key: str,
    rows: list[list[str]],
    keywords: set[str],
    column: str | None,
    source: str | None,
    target: str | None,
) -> tuple[int, int, int]:
    """Return the columns of senders, receivers and values, guessing those that are not named."""
    header, *body = rows

    def having(words: set[str], among: Sequence[int]) -> list[int]:
        """Return the columns whose header contains one of the words."""
        return [k for k in among if header_words(header[k]) & words]

    def choose(setting: str, name: str | None, guesses: list[int]) -> int:
        """Return the column that the user named, or else the first guess."""
        if name is None:
            return guesses[0]
        return header.index(check_choice(f"{key}.{setting}", name, header))

    columns = range(len(header))
    numeric_columns = [
        k for k in columns if any(row[k] for row in body) and number_in(body[0][k]) is not None
    ]
    text_columns = [k for k in columns if k not in numeric_columns]
    site_columns = text_columns if len(text_columns) >= 2 else [0, 1]
    sender = choose("source", source, having(SOURCE_HEADERS, columns) or site_columns)
    receiver = choose("target", target, having(TARGET_HEADERS, columns) or site_columns[1:])
    value_columns = [k for k in numeric_columns if k not in (sender, receiver)]
    # Narrow the choice by each set of words that matches any header.
    for wanted in (keywords, {"avg", "average", "mean", "median", "p50"}):
        value_columns = having(wanted, value_columns) or value_columns
    if column is None and len(value_columns) != 1:
        message = (
            "It is not clear which column of the CSV file holds the measurements. Set column to "
            f"one of: {', '.join(sorted(header))}."
        )
        raise Conflict(f"{key}.column", message)
    return sender, receiver, choose("column", column, value_columns)
