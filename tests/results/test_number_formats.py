"""Every column of a printed table has one number format and a readable unit."""

from __future__ import annotations

import json
import re

import pytest

from decentral.analysis import comparison_table


def printed(key: str, *values, format: str = "text") -> str:
    """Return a table with one column. A pair is a mean and its half-width."""
    cells = [
        {"mean": one[0], "half_width": one[1]} if isinstance(one, tuple) else one for one in values
    ]
    return comparison_table({f"r{k}": {key: cell} for k, cell in enumerate(cells)}, format)


@pytest.mark.parametrize(
    ("key", "values", "expected"),
    [
        (
            "bytes",
            [(23_889_300, 3_600), (2_400_000, 36_000)],
            ["sent (MB)", "23.889 ± 0.004", "2.400 ± 0.036"],
        ),
        ("bytes", [0, 480], ["sent (B)", "0", "480"]),
        (
            "bytes_to_target_minus_best",
            [(-2500, 120), None],
            ["sent until target minus best (kB)", "-2.50 ± 0.12", "-"],
        ),
        ("time_s", [0.0125, 0.05], ["simulated time (ms)", "12.50", "50.00"]),
        (
            "time_s_to_target",
            [(12.34, 1.2), "not reached"],
            ["time to target (s)", "12.3 ± 1.2", "not reached"],
        ),
        ("gradients", [(12_800, 0), (9, 0)], ["gradients", "12800", "9"]),
        (
            "loss",
            [(0.5, 0.0), (0.25, 0.012), (0.75, 1e-9)],
            ["loss", "0.50000", "0.25000 ± 0.01200", "0.75000"],
        ),
        ("loss", [(0.4207, 0.0069), (2.5, 0.31)], ["loss", "0.4207 ± 0.0069", "2.5000 ± 0.3100"]),
        (
            "loss",
            [(0.5, 0.01), (1.5e-9, 2e-10)],
            ["loss", "5.000e-01 ± 1.0e-02", "1.500e-09 ± 2.0e-10"],
        ),
        ("loss", [1234.5678, 0.0123], ["loss", "1234.5678", "0.0123"]),
        ("loss", [(4.0, 1e-16), float("nan"), float("inf")], ["loss", "4", "nan", "inf"]),
        ("loss", [(-1e-9, 0.25)], ["loss", "0.000 ± 0.250"]),
        ("my_score", [None], ["my score", "-"]),
    ],
)
def test_a_column_has_one_format_and_one_unit(key, values, expected):
    assert re.findall(r'right;[^>]*">([^<]*)<', printed(key, *values, format="html")) == expected


def test_text_prints_the_digits_that_each_interval_supports_and_aligns_them():
    values = (187.262, 1.539), (5.8032, 0), (0.4207, 0.0069), (0.0234, 0.31), "diverged"
    assert printed("loss", *values).splitlines()[2:] == [
        "r0         187.3    ± 1.5",
        "r1           5.8032",
        "r2           0.421  ± 0.007",
        "r3           0.0234 ± 0.3100",
        "r4                  diverged",
    ]
    assert " 12350 ± 40" in printed("gradients", (12_346, 43))
    assert " 1.46e-09 ± 3.0e-10" in printed("loss", (1.4567e-9, 3e-10))


def test_latex_converts_both_exponents():
    assert r"$1.500 \times 10^{-9} \pm 2.0 \times 10^{-10}$" in printed(
        "loss", (1.5e-9, 2e-10), format="latex"
    )


def test_csv_and_json_keep_keys_and_raw_values():
    value = (23_889_300.5, 3_600.25)
    assert (
        printed("bytes", value, format="csv")
        == "algorithm,bytes,bytes_half_width\nr0,23889300.5,3600.25\n"
    )
    assert json.loads(printed("bytes", value, format="json"))[0]["bytes"] == {
        "mean": value[0],
        "half_width": value[1],
    }
