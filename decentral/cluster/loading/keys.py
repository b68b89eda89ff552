"""The keys of a cluster file and their types."""

from __future__ import annotations

from functools import cache
from typing import Annotated, Any

from pydantic import Field

from decentral._internal import lazy_names
from decentral._internal.config import schema
from decentral._internal.config.schema import (
    AtLeastOne,
    Count,
    Int32,
    MaybeInfinite,
    NotNegative,
    Positive,
)
from decentral.cluster.limits import MOST_WORKERS

Workers = Annotated[int, Field(ge=1, le=MOST_WORKERS)]
Table = dict[str, Any]

KEYS: dict[str, Any] = {
    **dict.fromkeys(("name", "description"), str),
    "file": Any,
    **dict.fromkeys(
        ("graph", "hardware", "sites", "prices", "sources", "parallelism", "failures"), Table
    ),
    **dict.fromkeys(("compute", "links", "faults", "model"), Any),
    "calibration": Table,
    "optical_units": Table | list[Table],
    **dict.fromkeys(
        ("flops_per_gradient", "latency_factor", "bandwidth_factor", "tokens"), Positive
    ),
    **dict.fromkeys(("slow_factor", "speed_sigma", "optimizer_bytes"), NotNegative),
    "slow_workers": Int32,
    "server_site": Any,
    **dict.fromkeys(("batch", "global_batch"), Count),
    **dict.fromkeys(("devices", "workers"), Workers),
    "message_bits": Annotated[int, Field(ge=1, le=64)],
    "speeds": tuple[float, ...],
    "server_nic_bytes_per_s": MaybeInfinite | str,
}
"""The keys of a cluster file, which are also those of ``[cluster]`` in a spec."""
DEVICE_KEYS: dict[str, Any] = {
    "device": str,
    **dict.fromkeys(("devices_per_worker", "node_size"), Workers),
    "compute_units": Count,
    **dict.fromkeys(
        ("peak_flops_per_s", "memory_bytes", "memory_bytes_per_s", "power_w"), Positive
    ),
    **dict.fromkeys(("scaleup_bytes_per_s", "node_bytes_per_s"), Positive),
    "latency_s": NotNegative,
    **dict.fromkeys(("peaks", "ceilings"), dict[str, Positive]),
    "efficiency": Annotated[float, Field(gt=0, le=1)],
}
SITE_KEYS: dict[str, Any] = DEVICE_KEYS | {
    **dict.fromkeys(("workers", "optical_units"), Annotated[int, Field(ge=0, le=MOST_WORKERS)]),
    **dict.fromkeys(("speed", "nic_bytes_per_s"), Positive),
    "prices": Table,
}
"""The keys of ``[sites.NAME]``, which are also the attributes of a graph's nodes."""
PRICE_KEYS: dict[str, Any] = dict.fromkeys(("device_hour", "traffic_gb"), NotNegative)
_CSV_KEYS: Table = dict.fromkeys(("file", "unit", "column", "source", "target"), str)
_TABLES: dict[str, dict[str, Any]] = {
    "cluster": KEYS,
    "hardware": DEVICE_KEYS,
    "site prices": PRICE_KEYS,
    "prices": PRICE_KEYS
    | {
        "opu_hour": NotNegative,
        "kg_co2_per_kwh": NotNegative,
        "pue": AtLeastOne,
        "load_power_w": Positive,
    },
    "failures": {"restart_s": NotNegative}
    | dict.fromkeys(("device_mtbf_s", "storage_bytes_per_s", "node_write_bytes_per_s"), Positive),
    "site": SITE_KEYS,
    "graph": {
        "n": Workers,
        "sites": Annotated[list[str], Field(min_length=1, max_length=MOST_WORKERS)],
        "workers": Workers,
        "directed": bool,
        "coordinates": list[tuple[float, float] | tuple[()]],
        "edges": list[tuple[str, str]],
    },
    "latency_s": _CSV_KEYS | {"round_trip": bool},
    "bandwidth_bytes_per_s": _CSV_KEYS,
    "trace": {"file": str, "unit": str, "machines": Count, "start": NotNegative}
    | {"columns": dict[str, str]}
    | dict.fromkeys(("end", "time_scale"), Positive),
}


@cache
def _table_type(name: str) -> type:
    if name == "parallelism":
        return schema.table_type(
            name,
            lazy_names.Layout,
            types={"sent_gradient_bits": None, "workers": None, "global_batch": None},
            number=NotNegative,
        )
    if name == "calibration":
        return schema.table_type(
            name,
            lazy_names.Layout,
            types={"sent_gradient_bits": None, "workers": None},
            more={"step_s": Positive, "cluster": str | Table},
            number=NotNegative,
        )
    return schema.table_type(name, more=_TABLES[name])


def valid_entries(key: str, table: Any, name: str, problems: list[str]) -> Table:
    """Return the valid entries of a table, and append its errors to ``problems``."""
    valid: Table = {}
    schema.read(
        key, table, _table_type(name), lambda read: valid.update(schema.arguments(read)), problems
    )
    return valid
