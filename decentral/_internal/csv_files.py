"""The one reader of CSV files, which takes them as people and spreadsheets save them.

The first rows of a file decide its delimiter, its decimal mark and its margins. In all functions,
``key`` is the setting that names the file.
"""

from __future__ import annotations

import contextlib
import csv
import io
import itertools
import math
import os
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Literal

from decentral._internal import files
from decentral.errors import Conflict, InvalidInput

Cells = tuple[str, ...]
Row = tuple[int, Cells]
"""The line on which a row begins, counted from 1, and its cells without surrounding spaces."""
Content = Literal["samples", "measurements", "numbers"]

_DOUBTFUL_COMMENT = {"samples": r"\s*#", "measurements": r"\s*#[^\s#]", "numbers": r"(?!)"}
"""The comments that could be rows. For example, "#1,b" may name a node, but holds no numbers."""
_SAMPLED_ROWS = 200
_MISSING = frozenset(["", "-", "?", "na", "n/a", "#n/a", "nan", "null", "none"])
TOTALS = re.compile(r"((grand )?totals?|sum|mean|average)( \(.*\))?:?", re.IGNORECASE)
_SPREADSHEET_ERROR = re.compile(r"#(N/A|DIV/0!|VALUE!|REF!|NUM!|NAME\?)")
_DECIMAL_COMMA = re.compile(r"[-+]?\d+,\d+([eE][-+]?\d+)?")
_DECIMAL_POINT = re.compile(r"[-+]?\d*\.\d+([eE][-+]?\d+)?")
_GROUPING_COMMA = re.compile(r"[-+]?[1-9]\d{0,2},\d{3}")
_JOINED_NAME = re.compile(
    "(avg|mean|median|min|max|oneway)?(rtt|ping|latency|delay|bandwidth|bw|throughput|capacity)"
    "(avg|mean|median|min|max|std)?([mun]s|m?sec|[kmg]?bps)",
    re.IGNORECASE,
)
_THOUSANDS = re.compile(r"[-+]?[1-9]\d{0,2}[.,]\d{3}")


def read_rows(
    file: str | os.PathLike,
    key: str,
    *,
    is_ragged: bool = False,
    content: Content = "measurements",
    fewest_columns: int = 1,
    names_in: Collection[str] = (),
    most_lines: int | None = None,
    titles: list[str] | None = None,
) -> Iterator[Row]:
    """Yield the header, if there is one, and the other rows of a CSV file.

    Titles, comments, empty rows and empty last columns are skipped. Numbers get a decimal point.

    Args:
        file: The path of the file.
        key: The setting that names it.
        is_ragged: Whether the rows may have different numbers of cells.
        content: What the rows hold, which decides whether a line with # could be one of them.
            Samples also keep an index column, and only the memory limits their size.
        fewest_columns: The number of columns that are kept even if they are empty.
        names_in: The headers in lower case of columns in which "0,1" is a name, not a number.
        most_lines: The number of lines after which the rest of the file is ignored.
        titles: A list to which the titles and comments above the table are added.

    Raises:
        InvalidInput: The file is empty, has a row of units or of totals, or is no valid table.
    """
    with files.reading(file, key, "a CSV file") as opened:
        stream = files.BoundedText(opened, has_rows=True, is_data_set=content == "samples")
        if most_lines is None:
            text = files.decode(stream.readall())
        else:  # In UTF-16, this may cut the last character in half.
            head = b"".join(itertools.islice(io.BufferedReader(stream), most_lines))
            text = files.decode(head, "ignore")
        text = unicodedata.normalize("NFC", text)
        lines = re.split(r"\r\n?|\n", text)
    del text
    if declared := re.fullmatch(r'"?sep=(.)"?\1*', lines[0], re.IGNORECASE):  # Excel's notation.
        lines[0] = ""
    delimiter = declared[1] if declared else _delimiter(lines)
    records = _records(lines, delimiter, file, key)
    first_rows = _without_titles(list(itertools.islice(records, _SAMPLED_ROWS)))
    if not first_rows:
        advice = "The file is empty or has only comments."
        raise InvalidInput(key, str(file), "a CSV file with at least one row", advice)
    first_rows[:0] = _commented_header(lines, delimiter, first_rows[0], content, file, key)
    if titles is not None:
        titles += lines[: first_rows[0][0] - 1]
    sample = [cells for _, cells in first_rows]
    # Spreadsheets use semicolons where the comma is the decimal mark.
    has_grouping_points = delimiter == ";" and _decimal_marks(sample, _THOUSANDS) == {","}
    has_decimal_comma = delimiter == ";" or _decimal_marks(sample, _GROUPING_COMMA) == {","}
    named = {k for k, name in enumerate(sample[0]) if name.lower() in names_in}
    start = int(_has_index(sample) and content != "samples")
    width = max(_width(sample), fewest_columns)
    n_columns = min(len(sample[0]), width)
    filled = (k for k in range(len(lines), 0, -1) if lines[k - 1].strip(f"{delimiter} \t"))
    last_line = next((k for k in filled if not _is_comment(lines[k - 1])), 0)
    _reject_units(first_rows, file, key)
    for line, cells in itertools.chain(first_rows, records):
        if len(cells) > width and not any(cells[width:]):
            cells = cells[:width]
        if has_grouping_points and (
            grouped := [x for x in cells if "." in x and _THOUSANDS.fullmatch(x)]
        ):
            predicate = f"has {grouped[0]!r}, whose point may separate thousands."
            raise line_error(file, key, line, f"{predicate} Remove it, or replace it by a comma.")
        if has_decimal_comma:
            cells = tuple(x if k in named else _with_decimal_point(x) for k, x in enumerate(cells))
        if line == last_line and _are_totals(cells, lines[first_rows[0][0] : line - 1], delimiter):
            raise line_error(file, key, line, "is a row of totals. Remove it.")
        if len(cells) != n_columns and not is_ragged:
            raise uneven_row(file, key, (line, cells), (first_rows[0][0], n_columns))
        yield line, cells[start:]


def read_header(file: str | os.PathLike, key: str) -> Cells:
    """Return the first row of a table of samples, and read only the lines that decide its form."""
    _, cells = next(read_rows(file, key, content="samples", most_lines=_SAMPLED_ROWS))
    return cells


def line_error(file: str | os.PathLike, key: str, line: int, predicate: str) -> Conflict:
    """Return the error whose message continues "Line 3 of a.csv" with ``predicate``."""
    return Conflict(key, f"Line {line} of {file} {predicate}", str(file))


def uneven_row(file: str | os.PathLike, key: str, row: Row, expected: tuple[int, int]) -> Conflict:
    """Return the error for a row, given the line and the number of cells of a proper one."""
    line, cells = row
    advice = "Give all rows the same number of cells, or begin a comment with '# '."
    predicate = f"has {len(cells)} cells, but line {expected[0]} has {expected[1]}. {advice}"
    return line_error(file, key, line, predicate)


def _is_comment(line: str) -> bool:
    return line.lstrip().startswith("#") and not _SPREADSHEET_ERROR.match(line)


def _split(line: str, delimiter: str) -> Cells:
    """Split a single line, whatever its quotes."""
    if delimiter == " ":
        return tuple(line.split())
    cells = next(csv.reader([line[: csv.field_size_limit()]], delimiter=delimiter))
    return tuple(map(str.strip, cells))


def _delimiter(lines: Sequence[str]) -> str:
    """Return the mark that splits the most lines into the same number of cells."""
    filled = (line for line in lines if line.strip() and not _is_comment(line))
    sample = list(itertools.islice(filled, _SAMPLED_ROWS))

    def agreeing_lines(mark: str) -> int:
        if mark == " ":
            widths = Counter(len(line.partition("#")[0].split()) for line in sample)
        else:
            widths = Counter()
            with contextlib.suppress(csv.Error):  # With a wrong mark, a cell may grow too long.
                widths.update(map(len, csv.reader(sample, delimiter=mark)))
        return max((count for width, count in widths.items() if width > 1), default=0)

    # Below a header of one cell, a comma is the decimal mark.
    has_one_column = sample and "," not in sample[0] and len(sample) > 1
    if has_one_column and all(re.fullmatch(r"\d+(,\d+)?", line.strip()) for line in sample[1:]):
        return ";"
    best = max(";\t,", key=agreeing_lines)
    # A mark that occurs only in a title or in the name of a single column separates nothing.
    if agreeing_lines(best) > 1 or any(
        best in line.partition("#")[0] and (line is sample[-1] or not is_header(_split(line, best)))
        for line in sample
    ):
        return best
    return " " if 2 * agreeing_lines(" ") > len(sample) else ";"


def _records(
    lines: Sequence[str], delimiter: str, file: str | os.PathLike, key: str
) -> Iterator[Row]:
    """Yield the rows that have any text. A quoted cell may go on in the following lines."""
    # The strict reader finds quotes that stay open, but would also reject a space after a quote.
    padded_quote = re.compile(f'" +(?={re.escape(delimiter)}|$)')
    numbered = enumerate(lines, 1)
    for number, line in numbered:
        if _is_comment(line):
            continue
        parts: Iterable[str] = [" ".join(line.split()) if delimiter == " " else line]
        if '"' in line:
            parts = itertools.chain(parts, (f"\n{later}" for _, later in numbered))
            parts = (padded_quote.sub('"', part) for part in parts)
        try:
            cells = next(csv.reader(parts, delimiter=delimiter, skipinitialspace=True, strict=True))
        except csv.Error as error:
            predicate = f"cannot be parsed ({error}). Check the quotes in line {number}."
            raise line_error(file, key, number, predicate) from None
        cells = tuple(map(str.strip, cells))
        if any(cells):
            yield number, cells


def _n_filled(cells: Cells) -> int:
    """Return the number of cells up to the last one that is not empty."""
    return max(position for position, cell in enumerate(cells, 1) if cell)


def _without_titles(rows: list[Row]) -> list[Row]:
    """Drop the short rows of text above a table."""
    width = max((_n_filled(cells) for _, cells in rows), default=0)
    n_short = 0
    for _, cells in rows:
        if _n_filled(cells) == width or not cells[0] or number_in(cells[0]) is not None:
            break
        n_short += 1
    if not n_short:
        return rows
    if is_header(rows[n_short][1]):
        # A row that lacks only one cell may be a header, unless an empty row sets it apart.
        (line, cells), (next_line, _) = rows[n_short - 1 : n_short + 1]
        if _n_filled(cells) < max(width - 1, 2) or next_line > line + 1:
            return rows[n_short:]
    for position, ((line, cells), (next_line, following)) in enumerate(itertools.pairwise(rows)):
        # A triangular matrix with labels also begins with a single name.
        may_be_label = len(cells) == len(following) and next_line == line + 1
        may_be_label &= number_in(following[0]) is None and not is_header(following)
        if position == n_short or _n_filled(cells) > 1 or may_be_label:
            return rows[position:]
    return rows[-1:]


def _commented_header(
    lines: Sequence[str],
    delimiter: str,
    first_row: Row,
    content: Content,
    file: str | os.PathLike,
    key: str,
) -> list[Row]:
    """Return a header that begins with #, and reject comments that could be rows."""
    first_line, first_cells = first_row
    has_samples = content == "samples"
    doubtful = re.compile(_DOUBTFUL_COMMENT[content])
    comments = [(k, line) for k, line in enumerate(lines, 1) if _is_comment(line)]
    rows = [(k, _split(line, delimiter)) for k, line in comments if doubtful.match(line)]
    rows = [(line, cells) for line, cells in rows if len(cells) == len(first_cells) > 1]
    for line, cells in rows:
        if line > first_line:
            remedy = "remove it" if has_samples else "put a space after the #"
            predicate = (
                f'could be a comment or a row. For a row, write its first cell as "{cells[0]}" in '
                f"quotes. For a comment, {remedy}."
            )
            raise line_error(file, key, line, predicate)
    lacks_header = any(cell and number_in(cell) is not None for cell in first_cells)
    return [row for row in rows[-1:] if lacks_header and (has_samples or row[1][0] == "#")]


def _decimal_marks(sample: Sequence[Cells], unclear: re.Pattern[str]) -> set[str]:
    """Return the decimal marks of the numbers that are not ``unclear``."""
    cells = [cell for cells in sample for cell in cells if not unclear.fullmatch(cell)]
    patterns = {",": _DECIMAL_COMMA, ".": _DECIMAL_POINT}
    return {mark for mark, pattern in patterns.items() if any(map(pattern.fullmatch, cells))}


def _with_decimal_point(cell: str) -> str:
    return cell.replace(",", ".") if "," in cell and _DECIMAL_COMMA.fullmatch(cell) else cell


def _has_index(sample: Sequence[Cells]) -> bool:
    """Return whether the first column numbers the rows and has no name, as pandas writes it."""
    header, *body = sample
    is_unnamed = header[0] in ("", "Unnamed: 0") and is_header(header)
    return is_unnamed and bool(body) and all(cells[0].isdecimal() for cells in body)


def _width(sample: Sequence[Cells]) -> int:
    """Return the number of columns, without the empty ones that last separators add."""
    first = sample[0]
    if len(sample) > 1 and is_header(first) and is_header(sample[1][:1]):
        # The last column of a triangular matrix is empty too. Its first row has a single label, or
        # is a header without the corner cell.
        is_triangle = _n_filled(first) == 1 or first[0] == sample[1][0]
        if is_triangle:
            return max(map(len, sample))
    return max(map(_n_filled, sample))


def _reject_units(rows: Sequence[Row], file: str | os.PathLike, key: str) -> None:
    """Reject a second row of text above columns of numbers."""
    if len(rows) < 3 or not is_header(rows[0][1]) or not is_header(rows[1][1]):
        return
    line, cells = rows[1]
    below = list(itertools.zip_longest(*(row for _, row in rows[2:]), fillvalue=""))
    texts = {cell: column for cell, column in zip(cells, below, strict=False) if _is_text(cell)}
    recurs = not texts.keys().isdisjoint(itertools.chain.from_iterable(below))
    for cell, column in texts.items():
        if not recurs and not any(map(_is_text, column)) and not all(map(is_missing, column)):
            predicate = (
                f"has {cell!r} in a column of numbers. If it is a row of units, remove it, or move "
                "each unit into the name of its column."
            )
            raise line_error(file, key, line, predicate)


def _are_totals(cells: Cells, earlier_lines: Sequence[str], delimiter: str) -> bool:
    """Return whether the only text of a row is a word such as "Total", which no other row has."""
    texts = [cell for cell in cells if _is_text(cell)]
    if len(texts) != 1 or texts[0] != next(filter(None, cells)) or not TOTALS.fullmatch(texts[0]):
        return False
    similar = (line for line in earlier_lines if texts[0] in line)
    return bool(earlier_lines) and not any(texts[0] in _split(line, delimiter) for line in similar)


def _is_text(cell: str) -> bool:
    """Return whether a cell is neither missing nor begins like a number or a date."""
    return number_in(cell) is None and not cell.lstrip("+-")[:1].isdigit()


def is_header(cells: Cells) -> bool:
    """Return whether a row has names, and neither numbers nor dates."""
    filled = [cell for cell in cells if not is_missing(cell)]
    return bool(filled) and all(map(_is_text, filled))


def is_missing(cell: str) -> bool:
    """Return whether a cell is empty, or has a mark such as ``NA``."""
    return cell.lower() in _MISSING


def number_in(cell: str) -> float | None:
    """Return the number in a cell, NaN for a missing value, or None for any other text."""
    try:
        return float(cell)
    except ValueError:
        return math.nan if is_missing(cell) else None


def numbers_of(row: Row, columns: Iterable[int], file: str | os.PathLike, key: str) -> list[float]:
    """Return the finite numbers in some columns of a row. A comment may follow a number."""
    line, cells = row
    numbers = []
    for column in columns:
        number = number_in(cells[column].partition("#")[0])
        if number is None or not math.isfinite(number):
            predicate = f"has {cells[column]!r} in column {column + 1}, where a number belongs."
            raise line_error(file, key, line, predicate)
        numbers.append(number)
    return numbers


def is_csv(path: str | os.PathLike) -> bool:
    """Return whether the name of a file says that it is a CSV file."""
    return os.fspath(path).lower().endswith(".csv")


def header_words(header: str) -> set[str]:
    """Return the words of a column's header in lower case, also if it is written in camel case."""
    spaced = re.sub(r"(?<=[a-z]{2})(?=[A-Z])", " ", with_underscores(header))
    return set(re.findall(r"[^\W_]+", spaced.lower()))


def with_underscores(name: str) -> str:
    """Restore the underscores that igraph drops from a name such as ``avg_rtt_ms``."""
    match = _JOINED_NAME.fullmatch(name)
    return "_".join(filter(None, match.groups())) if match else name


def require_distinct_names(row: Row, file: str | os.PathLike, key: str) -> None:
    """Reject a header in which several columns have the same name."""
    line, header = row
    for name, count in Counter(filter(None, header)).most_common(1):
        if count > 1:
            message = f"Several columns in line {line} of {file} have the name {name!r}."
            raise Conflict(key, f"{message} Rename them.", str(file))
