"""Each kind of CSV table gives the result of the clean file, however it was saved."""

import csv
import io
import random
import unicodedata

import numpy as np
import pytest

import decentral
from decentral.cluster import RecordedTimes, read_latencies, read_outages
from decentral.trace.import_trace import import_trace
from tests.helpers.errors import raises_invalid

SITES = ["Köln", "São Paulo", "Lyon"]


def samples(path):
    problem = decentral.problem.csv(1, path=path)
    return [np.asarray(part).tolist() for part in problem.shards["samples"].values()]


def latencies(path):
    sites, values = read_latencies(path, "ms", True)
    return sites, np.nan_to_num(values).tolist()


def edges(path):
    links = decentral.load_cluster(path).links
    return links.sites, links.lines, links.line_latency_s


def mixing(path):
    return decentral.topology.Schedule.load(path).rounds[0].toarray().tolist()


def outages(path):
    return read_outages(path, 3, "s", sites=SITES)


PAIRS = [[SITES[0], SITES[1], 10.5], [SITES[0], SITES[2], 30], [SITES[1], SITES[2], 20.25]]
TRIANGLE = [[SITES[0], "", "", ""], [SITES[1], 10.5, "", ""], [SITES[2], 30, 20.25, ""]]
TABLES = {
    "samples": (
        samples,
        ["mass (kg; dry)", "soil", "label"],
        [[k / 4 if k % 6 else "", ("clay, wet", "sand")[k % 2], SITES[k % 3]] for k in range(12)],
    ),
    "pairs": (latencies, ["src", "dst", "rtt_ms"], PAIRS),
    "pairs without a header": (latencies, None, PAIRS),
    "matrix": (latencies, ["", *SITES], TRIANGLE),
    "matrix without labels": (latencies, None, [["", 10.5, 30], [10.5, "", 2], [30, 2, ""]]),
    "edges": (edges, ["source", "target", "latency_ms"], PAIRS),
    "outages": (outages, ["site", "from", "until"], [[SITES[0], 1.5, 2], [SITES[1], 3, ""]]),
    "times": (lambda path: RecordedTimes(path).log.tolist(), ["w0", "w1"], [[0.25, 1], [2, 0.5]]),
    "one column": (lambda path: RecordedTimes(path).log.tolist(), ["time_s"], [[0.25], [1], [1.5]]),
    "events": (
        lambda path: import_trace(path).hash,
        ["time_s", "op", "worker", "peer"],
        [[0.5, "gradient", 0, ""], [1.25, "exchange", 0, 1], [2, "gradient", 1, ""]],
    ),
    "mixing": (mixing, None, [[0.75, 0.25], [0.25, 0.75]]),
}


def write(path, rows, delimiter=",", quoting=csv.QUOTE_MINIMAL):
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter, quoting=quoting, lineterminator="\n").writerows(rows)
    path.write_text(text.getvalue(), "utf-8")
    return str(path)


def write_in_a_random_form(path, header, body, rng):
    def sometimes():
        return rng.random() < 0.3

    delimiter = rng.choice(",;\t")
    mark = rng.choice(".,")
    body = [[str(x).replace(".", mark) if isinstance(x, float) else x for x in row] for row in body]
    if header and header[0] and sometimes():  # The index of pandas.
        header, body = ["", *header], [[k, *row] for k, row in enumerate(body)]
    rows = [header, *body] if header else body
    if sometimes():
        rows = [[*row, ""] for row in rows]
    width = len(rows[0])
    if sometimes():
        rows.insert(rng.randrange(1, len(rows) + 1), [""] * rng.choice([0, width]))
    if len(body[0]) > 1 and sometimes():
        title = ["Measured in March, twice; final", *[""] * rng.choice([0, width - 1])]
        rows = [title, [""] * width, *rows]
    write(path, rows, delimiter, csv.QUOTE_ALL if sometimes() else csv.QUOTE_MINIMAL)
    text = path.read_text("utf-8")
    if sometimes():
        text = "# A comment\n" + text
    if sometimes():
        text = f"sep={delimiter}\n{text}"
    if sometimes():
        text = unicodedata.normalize("NFD", text).rstrip("\n")
    encoding = rng.choice(["utf-8", "utf-8-sig", "utf-16"])
    path.write_text(text, encoding, newline=rng.choice(["\n", "\r\n", "\r"]))
    return text


@pytest.mark.parametrize("kind", TABLES)
def test_every_ordinary_form_gives_the_result_of_the_clean_file(kind, tmp_path):
    read, header, body = TABLES[kind]
    expected = read(write(tmp_path / "clean.csv", [header, *body] if header else body))
    rng = random.Random(0)
    for _ in range(100):
        text = write_in_a_random_form(tmp_path / "saved.CSV", header, body, rng)
        try:
            assert read(str(tmp_path / "saved.CSV")) == expected, text
        except decentral.InvalidInput as error:
            pytest.fail(f"{error}\n{text}")


@pytest.mark.parametrize("kind", [kind for kind, (_, header, _) in TABLES.items() if header])
def test_a_row_of_units_or_totals_is_named(kind, tmp_path):
    read, header, body = TABLES[kind]
    is_numeric = [any(isinstance(x, float) for x in column) for column in zip(*body, strict=True)]
    units = ["(unit)" if is_number else "" for is_number in is_numeric]
    with pytest.raises(decentral.InvalidInput, match=r"Line 3 .* row of units"):
        read(write(tmp_path / "units.csv", [[], header, units, *body]))
    totals = ["Total", *(9.5 if is_number else "" for is_number in is_numeric[1:])]
    with pytest.raises(decentral.InvalidInput, match=rf"Line {len(body) + 2} .* row of totals"):
        read(write(tmp_path / "totals.csv", [header, *body, totals, [], ["# end"]]))


def counted(row, count=12):
    return "".join(row.format(k + 1) + "\n" for k in range(count))


@pytest.mark.parametrize(
    ("text", "first_row"),
    [
        ("step,time_s\n" + counted("{},0.1", 2), [0.1]),
        ("epoch,step,loss,time_ms\n" + counted("1,{}00,2.5,100"), [0.1]),
        ("Schritt,w0,w1\n" + counted("{},0.1,0.2"), [0.1, 0.2]),
        (counted("{},0.1"), [0.1]),
        (counted("{},0.1", 3), [1, 0.1]),
        (",0,1\n0,0.1,0.2\n1,0.1,0.2\n", [0.1, 0.2]),
        ("0,1\n0.1,0.2\n", [0.1, 0.2]),
        ("0.1  # warm\n0.2  # ok\n", [0.1]),
        ("0.1,0.2\n#0.5,0.6\n", [0.1, 0.2]),
        ("w0_us,w1_us\n100,200\n", [1e-4, 2e-4]),
        ("t,a\n" + counted("{}0,0.1"), [0.1]),
        ("timestamp_ms,step_time,samples_per_s,tokens/s\n9,0.1,320,640\n", [0.1]),
        ("step,w0_ms,w1 (us),loss\n0,100,100,2.5\n", [0.1, 1e-4]),
    ],
)
def test_only_the_times_of_a_log_belong_to_workers(text, first_row, tmp_path):
    (tmp_path / "log.csv").write_text(text)
    assert RecordedTimes(str(tmp_path / "log.csv")).log[0].tolist() == pytest.approx(first_row)


@pytest.mark.parametrize(
    ("text", "phrase"),
    [
        ("w0,w1\n0.1,0.2\n0.1\n", "Line 3"),
        ("w0,w1\n#DIV/0!,0.2\n0.1,0.2\n", "where a number belongs"),
        ("w0,w1\n0.1,0.2\n0.1,\n", "Line 3"),
        ("step,rank,time_s\n1,0,0.1\n1,1,0.1\n2,,0.1\n", "Line 4"),
    ],
)
def test_a_faulty_log_of_times_is_rejected(text, phrase, tmp_path):
    (tmp_path / "log.csv").write_text(text)
    with raises_invalid("cluster.compute.path", phrase):
        RecordedTimes(str(tmp_path / "log.csv"))


def test_an_event_log_may_have_other_units(tmp_path):
    rows = [["#", "time_ms", "op", "worker", "duration_us"], [1, 1500, "gradient", 0, 250000]]
    trace = import_trace(write(tmp_path / "log.csv", [*rows, [2, 2000, "gradient", 0, ""]]))
    assert trace.time_s.tolist() == [0.25, 0.75]


def test_the_labels_of_a_mixing_matrix_name_its_nodes(tmp_path):
    rows = [["", "b", "c", "a"], ["a", 0.5, 0, 0.5], ["b", 0, 0.5, 0.5], ["c", 0.5, 0.5, 0]]
    path = write(tmp_path / "mixing.csv", rows)
    assert decentral.topology.Schedule.load(path).labels == ("a", "b", "c")
    assert mixing(path) == [[0.5, 0.5, 0], [0.5, 0, 0.5], [0, 0.5, 0.5]]


@pytest.mark.parametrize(
    "dates",
    [
        ("2026-03-12T23:00:00", "2026-03-12 23:15", "2026-03-13"),
        ("2026-03-12T23:00:00Z", "2026-03-13T00:15:00+01:00", "2026-03-13 00:00:00 UTC"),
        ("12.03.2026 23:00", "12.03.2026 23:15:00", "13.03.2026"),
        ("3/12/26 11:00 PM", "3/12/26 11:15 PM", "3/13/26 12:00 AM"),
    ],
)
def test_outages_count_from_their_earliest_date(dates, tmp_path):
    header = ["node_type", "node_id", "start_time", "time_to_repair_h", "end_time"]
    rows = [["gpu", 1, dates[2], "", ""], ["gpu", 0, dates[0], 0.25, dates[1]]]
    path = write(tmp_path / "outages.csv", [header, *rows])
    assert read_outages(path, 2) == ((0, 0, 900), (1, 3600, np.inf))
    assert read_outages(path, 2, "min", start=10, end=30) == ((0, 0, 300),)


@pytest.mark.parametrize(
    ("begin", "end", "phrase"),
    [
        ("01/03/2026 10:00", "02/03/2026 10:00", "'01/03/2026 10:00', whose day and month"),
        ("2026-03-01T10:00Z", "2026-03-01T11:00", "time zone"),
        ("2026-03-01T10:00", "900", "all dates"),
        ("24-03-01 10:00", "24-03-02 11:00", "day and year"),
        ("26/03/01 23:50", "26/03/02 00:10", "day and year"),
        ("13.03.26 23:50", "14.03.26 00:10", "day and year"),
    ],
)
def test_unclear_dates_are_rejected(begin, end, phrase, tmp_path):
    with raises_invalid("faults.trace", phrase, 2):
        read_outages(write(tmp_path / "a.csv", [["node", "start", "end"], [0, begin, end]]), 1)


def test_a_node_s_name_is_no_decimal_number(tmp_path):
    path = write(tmp_path / "grid.csv", [["source", "target", "latency_s"], ["0,0", "0,1", "0,5"]])
    sites, _, latency_s = edges(path)
    assert (sites, latency_s) == (("0,0", "0,1"), (0.5, 0.5))
