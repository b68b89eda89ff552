"""Stored specs get the defaults that they began with, wherever they have the setting."""

import math
from pathlib import Path

import pytest

from decentral._internal.config.overrides import changed, read_tables
from decentral.storage import formats, old_defaults

COSINE = {"kind": "sgd", "schedule": {"kind": "cosine", "steps": 8}}
UNIT = "algorithm.fedavg.optimizer.schedule.unit"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "spec",
    [
        {"cluster": "mine.toml"},
        {"cluster": {"file": "mine.toml"}},
        {"cluster": {"file": "child.toml"}},
        {"topology": {"kind": "network", "name": "mine.toml"}},
    ],
    ids=str,
)
@pytest.mark.parametrize(
    ("text", "half"),
    [
        ("links.tcp_streams = 4", {"links": {"tcp_window_bytes": math.inf}}),
        ("links.jitter_sigma = 0.5", {"links": {"jitter": "none"}}),
        ("links.latency_sigma = 0.5", {"links": {"latency_s": 0.0}}),
        ("faults.down_s = 2.0", {"faults": {"crash_every_s": math.inf}}),
        ("slow_factor = 4.0", {"slow_workers": 0}),
        ("links = { jitter_sigma = 0.5, jitter = 'lognormal' }", {}),
    ],
)
def test_a_cluster_file_gets_the_neutral_half_of_a_setting(spec, text, half):
    Path("mine.toml").write_text(text)
    Path("child.toml").write_text('file = "mine.toml"')
    cluster = formats.current_spec(spec, 0).get("cluster", {})
    added = {} if isinstance(cluster, str) else cluster
    assert {key: value for key, value in added.items() if key != "file"} == half
    assert formats.current_spec(spec, len(formats.CHANGES)) == spec


@pytest.mark.parametrize(
    ("algorithm", "points", "in_source", "in_points"),
    [
        ({"kind": "fedavg", "optimizer": COSINE}, [{"algorithm.clients": 2}] * 2, True, [[], []]),
        (
            {"kind": "fedavg", "optimizer": COSINE},
            [{"algorithm.clients": 2}, {}],
            False,
            [[UNIT], []],
        ),
        (
            {"kind": "gossip"},
            [{"algorithm": [{"kind": "fedavg", "clients": 2, "optimizer": COSINE}]}],
            False,
            [[UNIT]],
        ),
        (
            {"kind": "gpipe"},
            [{"algorithm.kind": "petra"}, {"algorithm.kind": "gpipe"}],
            False,
            [["algorithm.petra.protocol.streams"], []],
        ),
    ],
)
def test_each_run_of_a_sweep_gets_the_defaults_that_it_needs(
    algorithm, points, in_source, in_points
):
    source = read_tables({"algorithm": [algorithm]})
    call = formats.with_old_defaults({"source": source, "runs": [{"set": x} for x in points]}, 0)
    assert (call["source"] != source) == in_source
    for point, run, keys in zip(points, call["runs"], in_points, strict=True):
        assert list(run["set"].keys() - point.keys()) == keys
        assert changed(call["source"], run["set"]) == formats.current_spec(
            changed(source, point), 0
        )


@pytest.mark.parametrize(
    ("settings", "spec", "named"),
    [
        ({"algorithm": "PETRA", "protocol": "Pipeline"}, {}, "protocol.streams was 2"),
        ({"algorithm.schedule_of_clients": 2}, {}, "schedule.unit was 'updates'"),
        ({}, {"cluster": {"links": {"jitter_sigma": 0.5}}}, "cluster.links.jitter was 'none'"),
    ],
)
def test_a_changed_default_is_named_with_its_old_value(settings, spec, named):
    (reason,) = formats.defaults_since(0, settings, spec)
    assert named in reason
    assert not formats.defaults_since(len(formats.CHANGES), settings, spec)
    assert not formats.defaults_since(0, {}, {"algorithm": [{"kind": "petra"}]})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(("first", "expected"), [("id", True), ("größe", False)])
def test_only_the_head_of_a_table_is_read_for_its_row_numbers(encoding, first, expected):
    text = f"My table\r\n{first};y\r\n" + "1;2,5\r\n" * 5000
    # Reading the end would fail.
    Path("table.csv").write_bytes(text.encode(encoding) + b"\xff\xdc\xff")
    assert old_defaults.may_number_rows({"kind": "csv", "path": "table.csv"}) == expected
