"""The devices of one worker."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from decentral.cluster.devices import CHANGED, Device, device
from decentral.cluster.quantities import convert_fields
from decentral.errors import Conflict, InvalidInput, check_choice

SCALEUP_FRACTION = 0.79
"""The share of the specified rate that a ring all-reduce reaches in a node, unless measured.

It is about the mean of 0.783 on A100, 0.812 on H200 and 0.758 on B200 (measured
in stas00/ml-engineering).
"""
FLOPS_PER_MEMORY_BYTE = 160.0
"""The assumed ratio of peak FLOP/s to memory bandwidth for a device that is not in the catalog.

An A100 80GB has 153 and an RTX 4090 has 164.
"""
PCIE_BYTES_PER_S = 31e9
"""The assumed one-way bandwidth between unlisted devices of a node, that of PCIe 4.0 x16."""
DEFAULT_EFFICIENCY = 0.4
"""The default fraction of its peak FLOP/s that a device achieves.

It is used to convert ``flops_per_gradient`` to a compute time.
"""
_DTYPES = ("fp64", "fp32", "tf32", "bf16", "fp16", "fp8", "mxfp8", "fp6", "fp4", "nvfp4", "int8")
_UNIT_EXAMPLES = {
    "peak_flops_per_s": "25.5 TFLOP/s is 25.5e12",
    "memory_bytes": "12 GB is 12e9",
    "memory_bytes_per_s": "360 GB/s is 360e9",
    "scaleup_bytes_per_s": "31 GB/s is 31e9",
}


@dataclasses.dataclass(frozen=True)
class Hardware:
    """The devices of one worker, and the network between them.

    Attributes:
        device: The specifications of one device. Its memory is NaN if it is not known.
        devices: The number of devices.
        node_size: The devices per node.
        node_bytes_per_s: The achieved one-way rate of a node's NICs together. The default
            is 8 x 400 Gb/s.
        latency_s: The latency between two nodes.
        bus_bytes_per_s: The measured bus bandwidth of an all-reduce between nodes, which
            limits collectives.
        efficiency: The fraction of the peak FLOP/s that computation reaches, or None to predict it.
        is_at_one_site: Whether the nodes belong to one site, so that the traffic between them has
            no price. In a cluster of identical nodes, each node is a site.
    """

    device: Device = dataclasses.field(hash=False)
    devices: int = 1
    node_size: int = 8
    node_bytes_per_s: float = 400e9
    latency_s: float = 0.0
    bus_bytes_per_s: float = math.inf
    efficiency: float | None = None
    is_at_one_site: bool = True

    def __post_init__(self) -> None:
        convert_fields("cluster.hardware", self)

    @property
    def precision(self) -> str:
        """The device's 16-bit format, which is "bf16" if supported and "fp16" otherwise."""
        return "bf16" if "bf16" in self.device.peaks else "fp16"

    @property
    def flops_per_s(self) -> float:
        """The peak FLOP/s of all devices times ``efficiency``, which is 0.4 by default."""
        return (
            self.devices
            * self.device.peak_flops(self.precision)
            * (self.efficiency or DEFAULT_EFFICIENCY)
        )

    @property
    def port_bytes_per_s(self) -> float:
        """The achieved bandwidth from one device to the rest of its node, or infinity."""
        specified_bytes_per_s = self.device.scaleup_bytes_per_s or math.inf
        return self.device.ring_bytes_per_s or SCALEUP_FRACTION * specified_bytes_per_s

    @property
    def local_bytes_per_s(self) -> float:
        """The bandwidth to another worker of the same site, as ports and NICs limit it."""
        nodes = max(self.devices / self.node_size, 1)
        return min(self.devices * self.port_bytes_per_s, nodes * self.node_bytes_per_s)


def hardware_from(key: str, table: Mapping[str, Any]) -> Hardware | None:
    """Convert a validated hardware table, or return None if it names no device."""
    if not table.keys() & {"device", "peak_flops_per_s", "peaks"}:
        return None
    settings = {
        name: table[name]
        for name in ("node_size", "node_bytes_per_s", "latency_s", "efficiency")
        if name in table
    }
    return Hardware(_device(key, table), **settings)


def _device(key: str, table: Mapping[str, Any]) -> Device:
    """Return the accelerator of a hardware table, whose values override those of the catalog."""
    _check_units_and_dtypes(key, table)
    peaks = _stated_peaks(key, table)
    base = _base_device(key, table.get("device", ""), _peak_16_bit(peaks))
    return _with_overrides(key, base, table, peaks)


def _peak_16_bit(peaks: Mapping[str, float]) -> float | None:
    return peaks.get("bf16", peaks.get("fp16"))


def _check_units_and_dtypes(key: str, table: Mapping[str, Any]) -> None:
    for number, example in _UNIT_EXAMPLES.items():
        if table.get(number, math.inf) < 1e6:
            raise InvalidInput(
                f"{key}.{number}",
                table[number],
                "at least 1e6",
                "Give the value in base units (bytes, bytes/s or FLOP/s), without a unit prefix. "
                f"For example, {example}.",
            )
    for part in ("peaks", "ceilings"):
        for dtype in table.get(part, ()):
            check_choice(f"{key}.{part}", dtype, _DTYPES)


def _stated_peaks(key: str, table: Mapping[str, Any]) -> dict[str, float]:
    """Return the peak FLOP/s that a hardware table states, by dtype."""
    peaks = dict(table.get("peaks", {}))
    if "peak_flops_per_s" in table:
        if peaks.keys() & {"bf16", "fp16"}:
            message = (
                f"Both peaks = {peaks} and peak_flops_per_s set the 16-bit peak. Remove one "
                "of the two values."
            )
            raise Conflict(f"{key}.peaks", message, got=peaks)
        peaks |= dict.fromkeys(("bf16", "fp16"), table["peak_flops_per_s"])
    return peaks


def _base_device(key: str, name: str, peak: float | None) -> Device:
    """Return the catalog's device of this name, or else a generic one for the 16-bit ``peak``.

    ``peak`` is the FLOP/s that the user stated, if any. ``key`` names the hardware table in errors.
    """
    try:
        base = device(name)
    except InvalidInput as error:
        if peak is None:
            advice = (
                "For a device that is not in the catalog, give peak_flops_per_s and "
                f"memory_bytes. {error.advice}"
            )
            if not name:
                raise Conflict(
                    f"{key}.device",
                    "No device is given. Set this key to the name of a device in the hardware "
                    f"catalog. {advice}",
                ) from None
            raise InvalidInput(f"{key}.device", name, error.allowed, advice) from None
        return _generic_device(name, peak)
    # The catalog also matches prefixes, so "A100-SXM4-8" finds the "A100-SXM4-80GB". If the match
    # ends within a word and the user stated a peak, the name is taken to mean another device.
    next_character = base.name[len(name) : len(name) + 1]
    if peak is not None and next_character.isalnum():
        return _generic_device(name, peak)
    return base


def _generic_device(name: str, peak: float) -> Device:
    return Device(
        name=name or "device",
        vendor="",
        peaks={},
        memory_bytes=math.nan,
        memory_bytes_per_s=peak / FLOPS_PER_MEMORY_BYTE,
        scaleup_bytes_per_s=PCIE_BYTES_PER_S,
        peer_bytes_per_s=None,
        power_w=None,
        sources=(),
        tag="",
        unchecked=("memory_bytes_per_s", "scaleup_bytes_per_s"),
    )


def _with_overrides(
    key: str, base: Device, table: Mapping[str, Any], peaks: dict[str, float]
) -> Device:
    """Replace the specifications of a device by those of a hardware table.

    ``peaks`` holds the table's theoretical FLOP/s by dtype. ``key`` names the table in errors.
    """
    scalar_keys = (
        "memory_bytes",
        "memory_bytes_per_s",
        "scaleup_bytes_per_s",
        "power_w",
        "compute_units",
    )
    changes = {name: table[name] for name in scalar_keys if name in table}
    if not (changes or peaks or "ceilings" in table):
        return base
    base_peak = _peak_16_bit(base.peaks)
    if "peak_flops_per_s" in table and base_peak:
        # A new 16-bit peak scales the peaks of the other dtypes in proportion.
        scaled = {
            dtype: rate * table["peak_flops_per_s"] / base_peak
            for dtype, rate in base.peaks.items()
        }
        peaks = scaled | peaks
    peaks = base.peaks | peaks
    # The largest matrix product reaches the same share of a changed peak.
    ceilings = {
        dtype: rate * peaks[dtype] / base.peaks[dtype] for dtype, rate in base.ceilings.items()
    }
    for dtype, rate in table.get("ceilings", {}).items():
        if rate > peaks.get(dtype, math.inf):
            raise InvalidInput(
                f"{key}.ceilings.{dtype}",
                rate,
                f"a rate of at most the device's peak, which is {peaks[dtype]:.4g} FLOP/s",
            )
    if "scaleup_bytes_per_s" in changes:
        # The catalog's measured rate holds only for its own interconnect.
        changes["ring_bytes_per_s"] = None
    # The name marks a catalog device (one with a vendor) as changed. The memory model looks up the
    # capacity that nvidia-smi reports by name, and the longer suffix makes it use the
    # user's value instead.
    suffix = CHANGED
    if "memory_bytes" in changes:
        suffix += " memory"
    return dataclasses.replace(
        base,
        **changes,
        name=base.name + suffix if base.vendor else base.name,
        peaks=peaks,
        ceilings=ceilings | table.get("ceilings", {}),
        unchecked=tuple(name for name in base.unchecked if name not in changes),
        sources=("the user's",),
        tag="assumed",
    )
