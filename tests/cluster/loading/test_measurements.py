"""Tests of reading latencies and bandwidths from CSV files in common layouts."""

import warnings

import numpy as np
import pytest

from decentral import load_cluster
from decentral.cluster import read_bandwidths, read_latencies
from tests.helpers.errors import mentions, raises_invalid, warns_with

NAN = np.nan
ONE_WAY_S = [[NAN, 0.005, 0.015], [0.005, NAN, 0.01025], [0.015, 0.01025, NAN]]


@pytest.fixture
def write(tmp_path):
    def write(text):
        (tmp_path / "table.csv").write_text(text, encoding="utf-8")
        return str(tmp_path / "table.csv")

    return write


@pytest.mark.parametrize(
    ("text", "sites"),
    [
        (",10.0,30\n10.0,,20.5\n30,20.5,\n", "012"),
        ("- 10 30\n10 - 20.5\n30 20.5 -\n", "012"),
        (",a,b,c\na,,10,30\nb,10,,20.5\nc,30,20.5,\n", "abc"),
        ("from/to,c,a,b\na,30,,10\nb,20.5,,\nc,,,\n", "abc"),
        (",0,1,2\n0,,10,30\n1,10,,20.5\n2,30,20.5,\n", "012"),
        ("a,b,c\n,10,30\n10,,20.5\n30,20.5,\n", "abc"),
        ("a,,10,30\nb,10,,20.5\nc,30,20.5,\n", "abc"),
        ('src,dst,pos,rtt,pingCount\na,b,"3,4",10,5\na,c,,30,5\nb,c,,20.500,5\n', "abc"),
        ("a,b,10\na,c,30\nb,c,20.5\n", "abc"),
        ("src,dst,rtt\n0,1,10\n0,2,30\n1,2,20.5\n", "012"),
        ("\ufeffSource;Target;RTT (ms)\r\na;b;10\r\n\r\nb;c;20,5\r\nc;a;30\r\n", "abc"),
        ("# ping\nsrc\tdst\trtt\na\tb\t9\na\tb\t10\na\tb\t500\nb\tc\t20.5\nc\ta\t30\n", "abc"),
        (
            "src_region,src_tier,dst_region,dst_tier,min_rtt,avg_rtt,loss\na,x,b,x,1,10,0\n"
            "b,x,c,x,1,20.5,0\nc,x,a,x,1,30,0\n",
            "abc",
        ),
    ],
)
def test_every_layout_gives_the_same_matrix(write, text, sites):
    found = read_latencies(write(text), "ms", round_trip=True)
    assert found.sites == tuple(sites)
    np.testing.assert_allclose(found.values, ONE_WAY_S)


def test_directions_stay_apart_and_sites_can_be_selected(write):
    file = write("from,to,delay\na,b,1\nb,a,3\na,c,7\nc,b,9\n")
    np.testing.assert_allclose(
        read_latencies(file, "us", False, sites=["b", "a"]).values, [[NAN, 3e-6], [1e-6, NAN]]
    )
    with raises_invalid("graph.sites", got="d"):
        read_latencies(file, "us", False, sites=["a", "d"])


def test_missing_pairs_are_filled_with_a_warning(write):
    file = write("src,dst,value\na,b,8\nb,c,16\n")
    with warns_with(UserWarning, "a to c"):
        assert read_latencies(file, "ms", False).values[2, 0] == pytest.approx(0.024)
    with warns_with(UserWarning, "a to c"):
        assert read_bandwidths(file, "Mb/s").values[0, 2] == 1e6


@pytest.mark.parametrize(
    ("unit", "expected"), [("Mb/s", 1e6), ("Gb/s", 1e9), ("MB/s", 8e6), ("GiB/s", 2.0**33)]
)
def test_bits_and_bytes(write, unit, expected):
    assert read_bandwidths(write("a,b,8\n"), unit).values[1, 0] == expected


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("", "links.latency_s"),
        ("1,2,3,4\n5,6,7,8\n", "links.latency_s"),
        ("src,dst,rtt\na,b,1\nc,d,1\n", "links.latency_s"),
        ("src,dst,rtt\na,b,1\nb,c,-1\n", "links.latency_s"),
        ("src,dst,rtt\na,b,1\nb,c,slow\n", "links.latency_s"),
        ("src,dst,rtt\na,b,1\nb,c\n", "links.latency_s"),
        ("a,b,c,site\n0,1,2,a\n1,0,3,b\n2,3,0,c\n", "links.latency_s"),
        ("src;dst;rtt\na;b;1,5\nb;c;1.200\n", "links.latency_s"),
        ("src,dst,rtt\na,b,1 ms\nb,c,2\n", "links.latency_s"),
        ("src,dst,min,max\na,b,1,2\n", "links.latency_s.column"),
    ],
)
def test_invalid_tables(write, text, key):
    with raises_invalid(key):
        read_latencies(write(text), "ms", True)


def test_a_path_has_the_unit_of_its_key_and_self_pairs_apply_within_a_site(write):
    links = load_cluster(
        {"graph": {"sites": ["a", "b"]}, "links": {"latency_s": write("0.001,0.05\n0.05,0.001\n")}}
    ).links
    assert links.latency_s == ((0, 0.05), (0.05, 0))
    assert links.same_latency_s == 0.001


def test_wrong_units_are_reported(write):
    file = write("0,50\n50,0\n")
    assert mentions(
        load_cluster({"links": {"latency_s": file}}).warnings, "cluster.links.latency_s", 50
    )
    latency = {"file": file, "unit": "ms", "round_trip": False}
    links = {"latency_s": latency, "bandwidth_bytes_per_s": {"file": file, "unit": "GB/s"}}
    # 400 Gb/s between data centers are ordinary.
    assert not load_cluster({"links": links}).warnings
    for bandwidth in (5e13, {"file": file, "unit": "B/s"}):
        links = {"latency_s": latency, "bandwidth_bytes_per_s": bandwidth}
        assert mentions(
            load_cluster({"links": links}).warnings, "cluster.links.bandwidth_bytes_per_s"
        )
    with raises_invalid("cluster.links.latency_s.round_trip"):
        load_cluster({"links": {"latency_s": {"file": file, "unit": "ms"}}})


def test_a_header_that_contradicts_the_unit_is_rejected(write):
    with raises_invalid("links.latency_s.unit", "rtt_us", "'us'"):
        read_latencies(write("src,dst,rtt_us\na,b,300\n"), "ms", True)
    with raises_invalid("links.latency_s.round_trip", "rtt_ms"):
        read_latencies(write("src,dst,rtt_ms\na,b,30\n"), "ms", False)
    with raises_invalid("links.bandwidth_bytes_per_s.unit", "bw_Mbps", "'Mb/s'"):
        read_bandwidths(write("src,dst,bw_Mbps\na,b,300\n"), "MB/s")


@pytest.mark.parametrize(
    ("key", "header", "value"),
    [
        ("latency_s", "rtt_ms", 0.004),
        ("latency_s", "Ping (µs)", 4e-6),
        ("latency_s", "latencyMs", 0.008),
        ("latency_s", "half_rtt_ms", 0.008),
        ("latency_s", "rtt/2 (ms)", 0.008),
        ("bandwidth_bytes_per_s", "mbps", 1e6),
        ("bandwidth_bytes_per_s", "M bit/s", 1e6),
        ("bandwidth_bytes_per_s", "megabits_per_second", 1e6),
        ("bandwidth_bytes_per_s", "Rate (MB/s)", 8e6),
        ("bandwidth_bytes_per_s", "bandwidth_Gbit_s", 1e9),
        ("bandwidth_bytes_per_s", "GiB/s", 2.0**33),
        ("bandwidth_bytes_per_s", "kbytes_per_second", 8e3),
    ],
)
def test_the_header_supplies_the_unit(write, key, header, value):
    links = load_cluster({"links": {key: write(f"src,dst,{header}\na,b,8\n")}}).links
    assert getattr(links, key)[0][1] == pytest.approx(value)


def test_a_unit_that_the_header_leaves_open_is_asked_for(write):
    file = write("src,dst,rate_mb_s\na,b,8\n")
    with raises_invalid("cluster.links.bandwidth_bytes_per_s.unit", "'MB/s', 'Mb/s'"):
        load_cluster({"links": {"bandwidth_bytes_per_s": file}})
    assert read_bandwidths(file, "MB/s").values[0, 1] == 8e6
    assert read_latencies(write("rtt_ms,a,b\na,,8\nb,8,\n")).values[0, 1] == 0.004
    assert read_latencies(write("ms,a,b\na,,8\nb,8,\n"), round_trip=False).values[0, 1] == 0.008
    with raises_invalid("links.latency_s.unit"):
        read_latencies(write("region,us-east,us-west\nus-east,,8\nus-west,8,\n"), round_trip=True)


def test_no_column_of_sites_is_taken_because_it_comes_first(write):
    rows = "red,a,red,b,10\nred,a,blue,c,30\nred,b,blue,c,20.5\n"
    file = write("from_cloud,from_region,to_cloud,to_region,rtt_ms\n" + rows)
    with raises_invalid("links.latency_s.target", "to_cloud, to_region"):
        read_latencies(file)
    found = read_latencies(file, source="from_region", target="to_region")
    np.testing.assert_allclose(found.values, ONE_WAY_S)
    found = read_latencies(write("day,one,other,rtt_ms\nMo,a,b,10\nTu,a,c,30\nTu,b,c,20.5\n"))
    np.testing.assert_allclose(found.values, ONE_WAY_S)


def test_the_spellings_of_a_site_are_one_site(write):
    file = write("RTT (ms),LYON,KO\u0308LN,AA,aa\nLyon,,2,2,2\nKöln,2,,2,2\nAA,2,2,,2\naa,2,2,2,\n")
    assert read_latencies(file).sites == ("Lyon", "Köln", "AA", "aa")
    assert read_latencies(file, sites=["Ko\u0308ln", "lyon"]).values[0, 1] == 0.001


def test_an_even_number_of_measurements_has_the_mean_of_the_middle_two(write):
    file = write("src,dst,rtt_s\na,b,9\nb,a,1\na,b,2\na,b,4\na,b,1\n")
    np.testing.assert_array_equal(read_latencies(file).values, [[NAN, 1.5], [0.5, NAN]])


@pytest.mark.parametrize("rows", ["A,,120,200\nB,120,,140\nD,90,80,70", "D,90,80,70\nE,60,NA,50"])
def test_the_rows_and_columns_of_a_matrix_may_list_different_sites(tmp_path, rows):
    file = tmp_path / "rtt.csv"
    file.write_text("Source,A,B,C\n" + rows)
    with warnings.catch_warnings(record=True, action="always") as caught:
        sites, latency_s = read_latencies(file, "ms", True)
    assert mentions([str(each.message) for each in caught], "'D'", "only one axis")
    assert latency_s[sites.index("C"), sites.index("D")] == pytest.approx(0.035)


def test_a_latency_of_zero_is_missing_and_makes_no_shortcut(tmp_path):
    file = tmp_path / "rtt.csv"
    file.write_text("Source,A,B,Z\nA,0,120,0\nB,120,0,0\nZ,80,60,0")
    with pytest.warns(UserWarning, match="0 for A to Z, B to Z"):
        assert read_latencies(file, "ms", False).values[0, 2] == pytest.approx(0.08)
    file.write_text("Source,A,B,Z\nA,0,120,0\nB,120,0,0")
    with (
        pytest.warns(UserWarning, match="read as not measured"),
        pytest.warns(UserWarning, match="left out: Z"),
        pytest.warns(UserWarning, match="only one axis"),
    ):
        assert read_latencies(file, "ms", False).sites == ("A", "B")
