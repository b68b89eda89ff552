"""The device catalog: its units, the lookup by name, and the provenance tags."""

import pytest

from decentral.cluster import DEVICES, HARDWARE, device
from decentral.cluster.devices import REPORTED_MIB
from tests.helpers.errors import raises_invalid


def test_units_are_flops_bytes_and_seconds():
    h100 = device("H100-SXM5-80GB")
    assert h100.peak_flops("bf16") == 989.5e12
    assert h100.memory_bytes == 80e9
    assert h100.memory_bytes_per_s == 3.35e12
    assert h100.scaleup_bytes_per_s == h100.peer_bytes_per_s == 450e9, (
        "NVLink 4: 900 GB/s both ways"
    )
    assert h100.power_w == 700
    assert device("TPU v5p").scaleup_bytes_per_s == 6 * 90e9, (
        "a torus: two links on each of three axes"
    )
    assert device("TPU v3").scaleup_bytes_per_s is None


def test_peaks_double_when_the_format_halves():
    """Vendor tables, dense: tf32, bf16, fp8 in ratios 1 : 2 : 4 on Ampere, Hopper and Blackwell."""
    for name in ("H100-SXM5-80GB", "H200-SXM", "B200-SXM"):
        peaks = DEVICES[name].peaks
        assert peaks["bf16"] / peaks["tf32"] == pytest.approx(2, rel=0.01)
        assert peaks["fp8"] / peaks["bf16"] == pytest.approx(2, rel=0.01)


@pytest.mark.parametrize("name", ["a100-sxm4-80gb", "A100-SXM4-80", "A100-SXM4-80GB"])
def test_names_in_any_case_and_unique_prefixes(name):
    assert device(name) is DEVICES["A100-SXM4-80GB"]


def test_a_whole_name_wins_over_a_prefix_of_another():
    assert device("tpu v4").name == "TPU v4"
    assert device("T4").name == "T4"


@pytest.mark.parametrize(
    ("name", "rejected"),
    [
        ("A100", raises_invalid("device.name", "SXM4", "PCIe", got="A100")),
        ("H200-SMX", raises_invalid("device.name", "'H200-SXM'", got="H200-SMX")),
        ("", raises_invalid("device.name", got="")),
    ],
)
def test_unknown_and_ambiguous_names_are_rejected(name, rejected):
    with rejected:
        device(name)


@pytest.mark.parametrize(
    ("name", "dtype", "rejected"),
    [
        ("V100", "bf16", raises_invalid("device.dtype", "fp16", "fp32", got="bf16")),
        ("H100-96GB", "bf16", raises_invalid("device.dtype", "H100-96GB-HBM2e-500W", got="bf16")),
    ],
)
def test_a_peak_that_is_not_known_is_rejected(name, dtype, rejected):
    with rejected:
        device(name).peak_flops(dtype)


def test_every_value_has_a_source_and_a_tag():
    assert {known.tag for known in DEVICES.values()} == {"read", "partly read", "not checked"}
    for known in DEVICES.values():
        assert known.sources
        assert known.memory_bytes > 0
        assert known.memory_bytes_per_s > 0
        assert all(peak > 1e12 for peak in known.peaks.values())
        assert all(hasattr(known, field) or field in known.peaks for field in known.unchecked)
    b300 = device("B300")
    assert b300.tag == "partly read"
    assert {"memory_bytes", "fp8"} <= set(b300.unchecked)
    assert device("A100-SXM4-80GB").tag == "read"
    assert "source" in HARDWARE["clusters"][0]
    assert "TFLOP/s dense" in HARDWARE["units"]


def test_measurements_agree_with_the_data_sheet():
    """An entry that was copied from another device must not keep that device's measurements."""
    for name, known in DEVICES.items():
        for dtype in known.ceilings.keys() & known.peaks.keys():
            assert known.ceilings[dtype] <= known.peaks[dtype], name
        if name in REPORTED_MIB:
            assert REPORTED_MIB[name] * 2**20 == pytest.approx(known.memory_bytes, rel=0.1), name


@pytest.mark.parametrize("name", sorted({"H20", "L40", "L4", "A4", "MI250"} - DEVICES.keys()))
def test_a_name_does_not_select_another_product_that_starts_with_it(name):
    with raises_invalid("device.name", "a known device"):
        device(name)
