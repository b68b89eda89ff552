"""Tables of outages, fault events and spot instances become the outages of workers."""

import json
import math

import pytest

from decentral.cluster import read_outages
from tests.helpers.errors import raises_invalid, warns_with

SPOT = "0,add,a\n0,add,b\n10,add,c\n20,remove,a\n30,remove,b\n40,add,d\n"


@pytest.fixture
def write(tmp_path):
    def write(text, name="outages.csv"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


def test_a_table_with_its_unit_in_the_header(write):
    file = write("reason,from_min,until_min,worker\nGPU,1,2,2\nfire,3,,0\n")
    assert read_outages(file, 3) == ((0, 180, math.inf), (2, 60, 120))
    assert read_outages(file, 3, start=1.5, end=4, time_scale=0.1) == ((0, 9, 15), (2, 0, 3))
    with warns_with(UserWarning, "faults.trace"):
        assert read_outages(file, 2) == ((0, 180, math.inf),)
    with raises_invalid("faults.trace.unit", got="h"):
        read_outages(file, 3, "h")


def test_the_outage_of_a_site_stops_all_its_workers(write):
    assert read_outages(write("Oslo,1,2\n"), 3, "s", sites=["Rome", "Oslo", "Oslo"]) == (
        (1, 1, 2),
        (2, 1, 2),
    )


def test_a_new_spot_instance_takes_the_place_that_has_been_empty_longest(write):
    file = write(SPOT)
    assert read_outages(file, 3, "s") == ((0, 20, 40), (1, 30, math.inf), (2, 0, 10))
    assert read_outages(file, 1, "s") == ((0, 20, 40),)
    with warns_with(UserWarning, 3, 6):
        assert read_outages(file, 6, "s")[:2] == ((0, 20, 40), (1, 20, 40))


def test_a_machine_is_down_while_any_of_its_faults_lasts(write):
    events = [
        ("y", 1, "start"),
        ("y", 2, "start"),
        ("y", 3, "end"),
        ("y", 4, "end"),
        ("x", 5, "start"),
        ("x", 6, "end"),
    ]
    records = [
        {"node_id": node, "event_time": time, "event_type": f"fault_{kind}"}
        for node, time, kind in events
    ]
    file, day = write(json.dumps(records), "faults.json"), 86400
    assert read_outages(file, 2, "d") == ((0, 5 * day, 6 * day), (1, day, 4 * day))
    assert len(read_outages(file, 4, "d", machines=8)) == 1  # A quarter of the machines failed.
    with warns_with(UserWarning, 2, 5):
        assert len(read_outages(file, 5, "d")) == 2


@pytest.mark.parametrize(
    "text",
    [
        "0,5,1\n",
        "0,-1,1\n",
        "0,1\n",
        "0,remove,a\n",
        "0,add,a\n1,drop,a\n",
        "0,nan,1\n",
    ],
)
def test_invalid_tables(write, text):
    with raises_invalid("faults.trace"):
        read_outages(write(text), 2, "s")


def test_the_unit_is_never_guessed(write):
    with raises_invalid("faults.trace.unit"):
        read_outages(write(SPOT), 3)
