"""The validation of the simulator against published measurements of communication
between workers.
"""

import json
import math

import between_workers
import pytest
import validate_cost
from between_workers import fit_wide_area, measured_rows, read_row
from published import measurements

from decentral.cost import trust

pytestmark = pytest.mark.slow
ROWS = {row["id"]: row for row in (*measurements(), *measured_rows())}


@pytest.fixture(scope="module")
def found():
    regimes = ("decentralized", "decentralized-gossip", "tcp", "wan-all-reduce", "pipeline")
    return validate_cost.cases(row for row in ROWS.values() if row["regime"] in regimes)[0]


def changed(name, **tables):
    return ROWS[name] | {table: ROWS[name][table] | values for table, values in tables.items()}


def predicted(row):
    (case,) = read_row(row)
    return case.predict()


@pytest.mark.sample(
    "low communication-28-0.015",
    "gossip-17-0.27",
    "data parallel over TCP-12-0.17",
    "slow pipelines-13-0.12",
)
@pytest.mark.parametrize(
    ("regime", "rows", "documented"),
    [
        ("low communication", 28, 0.015),
        ("gossip", 17, 0.27),
        ("data parallel over TCP", 12, 0.17),
        ("wide area", 72, 0.21),
        ("slow pipelines", 13, 0.12),
    ],
)
def test_errors_of_left_out_sources_are_as_documented_and_stored(found, regime, rows, documented):
    scores = validate_cost.leave_one_out(found, regime)
    assert sum(len(score.errors) for score in scores) == rows
    assert validate_cost.mean_over_sources(scores) <= documented
    for score in scores:
        assert trust.known_errors()[regime][score.source] == pytest.approx(score.errors, abs=2e-3)


def test_neither_unverified_rows_nor_the_left_out_source_affect_the_fit(monkeypatch):
    expected = fit_wide_area("Skyplane")
    wrong = [
        changed("tcp-skyplane-aws-225-500ms", measured={"Gbps": 0.1}),
        changed("tcp-erben-GC_US-GC_EU-1", measured={"Gbps": 0.01}) | {"verified": False},
    ]
    monkeypatch.setattr(between_workers, "measured_rows", lambda: (*measured_rows(), *wrong))
    assert fit_wide_area.__wrapped__("Skyplane") == expected
    assert fit_wide_area.__wrapped__() != pytest.approx(expected, rel=0.01)


def test_a_row_of_another_source_is_in_its_steady_state():
    row = changed(
        "dilocomeas-diloco-h128-1g", source={"paper": "another"}, batch={"local_steps_H": 500}
    )
    compute_s, all_reduce_s = 500 * 25.49e-3, 1.5 * 4 * row["model"]["params"] / (0.94 * 1.25e8)
    assert predicted(row) == pytest.approx(compute_s / (compute_s + all_reduce_s), rel=0.005)


def test_sgp_waits_for_its_message():
    hours = [
        predicted(changed("sgp-imagenet-32n-10gbe", hardware={"inter_Gbps_per_node": rate}))
        for rate in (10, 20)
    ]
    iterations, wire_s = 90 * 1_281_167 / 8192, 4 * 25.6e6 / (0.94 * 1.25e9)
    assert (hours[0] - hours[1]) * 3600 / iterations == pytest.approx(wire_s / 2, rel=0.01)


def test_hivemind_sends_two_shares_of_the_model_through_the_tcp_window():
    near, far = (
        predicted(changed("hivemind-CV-C-4", hardware={"largest_rtt_ms": ms})) for ms in (100, 300)
    )
    assert far - near == pytest.approx(
        2 * 2 * 198e6 / 4 * 0.2 / fit_wide_area().cloud_window_bytes, rel=0.03
    )


def test_a_ring_between_sites_is_limited_by_its_window():
    seconds = predicted(changed("pccl-europe-Gloo", hardware={"largest_rtt_ms": 15}))
    assert seconds == pytest.approx(
        2 * 5 / 6 * 2**30 * 0.015 / fit_wide_area().cloud_window_bytes, rel=0.02
    )


def test_a_file_of_other_rows_may_mix_both_formats(tmp_path):
    rows = [
        changed("wang25-A100-Decent_AER-n32", hardware={"gpu": "A40", "inter_Gbps_per_node": 25}),
        changed("wang25-A100-SGP_Exp-n16", hardware={"gpu": "T4", "gpus_per_node": 8}),
        *(ROWS[name] for name in ("tcp-erben-GC-AWS-1", "hivemind-CV-B-4", "ftdiloco-50m-h1")),
    ]
    (tmp_path / "rows.json").write_text(json.dumps({"rows": rows}))
    report = validate_cost.write(tmp_path, tmp_path / "rows.json")
    for row in rows:
        (case,) = read_row(row)
        assert f"| {row['id']} | {case.published:.4f} | {case.predict():.4f} |" in report


@pytest.mark.parametrize(
    "name",
    [
        "wang25-A100-AllReduce-n8",
        "dilocomeas-diloco-h8-1g",
        "hivemind-CV-B-4",
        "ftdiloco-50m-h1",
        "tcp-erben-GC-AWS-1",
    ],
)
def test_incomplete_rows_are_reported_instead_of_guessed(name):
    assert math.isfinite(predicted(ROWS[name]))
    for table in ("measured", "network" if name.startswith("tcp") else "hardware"):
        assert isinstance(read_row(ROWS[name] | {table: None}), str)
