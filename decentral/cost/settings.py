"""The keys of a spec with which ``decentral cost`` repeats a row that a plan has chosen."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

import numpy as np

from decentral.algorithm.base import settings_of
from decentral.cost.methods import MethodPrice, Methods, step_of
from decentral.cost.tokens import LOSSES
from decentral.protocol.defaults import changed_settings

_DEGREES = ("dp", "tp", "pp", "cp", "ep", "virtual")


def settings_of_row(row: MethodPrice, given: Methods) -> dict[str, Any]:
    """Return the sites, workers, batch, layout and method's settings of a row, by dotted key.

    They apply on top of the ``given`` spec and cluster.
    """
    methods, step = row.methods, step_of(row)
    settings: dict[str, Any] = {}
    if methods.group is not None:
        part = methods.group.as_table(given.whole)
        settings |= {f"use.{key}": value for key, value in part.items()}
    elif given.regroups_nodes:
        if methods.cluster.devices != given.cluster.devices:
            settings["use.nodes"] = methods.cluster.total_devices // given.cluster.node_size
        settings["use.workers"] = row.workers
    job = given.cluster.job
    if job.batch:  # Only a balanced row can have another one.
        settings["cluster.batch"] = round(step.batch)
    elif job.model is not None:
        settings["cluster.global_batch"] = step.global_batch
    settings |= {f"cluster.parallelism.{key}": value for key, value in _shared_layout(row).items()}
    own: dict[str, Any] = {}
    if given.table_of(row.name)["kind"] in LOSSES:  # A plan has its own default for these.
        own["local_steps"] = settings_of(given.spec.algorithms[row.name])["local_steps"]
    if step.stages > 1:
        own["accumulate"] = round(row.gradients_per_update * step.stages)
    if methods.balancing:
        own |= {f"protocol.{key}": value for key, value in changed_settings(row.protocol).items()}
    return settings | {f"algorithm.{row.name}.{key}": value for key, value in own.items()}


def as_overrides(settings: dict[str, Any]) -> list[str]:
    """Return the arguments of ``--set`` for some settings."""
    as_toml = partial(json.dumps, ensure_ascii=False, separators=(",", ":"))
    return [
        f"{key}={value if isinstance(value, str) else as_toml(value)}"
        for key, value in settings.items()
    ]


def _shared_layout(row: MethodPrice) -> dict[str, Any]:
    """Return the fields of the layout that all workers share. The others are searched again."""
    step = step_of(row)
    layouts = [estimate.layout for estimate in step.estimates]
    shared = {}
    for key in (*_DEGREES, "micro_batch", "sharding", "recompute"):
        values = {np.asarray(getattr(layout, key)).item() for layout in layouts}
        if len(values) == 1:
            (value,) = values
            shared[key] = value if isinstance(value, str) else int(value)
    if not np.allclose([layout.global_batch for layout in layouts], step.counts * step.batch):
        shared.pop("dp", None)  # Stating it would forbid the padding of the batch.
    # The degrees multiply to the devices, and sharding = "none" would also forbid that of the
    # optimizer across workers.
    return {
        key: value
        for key, value in shared.items()
        if value != "none" and (value != 1 or key == "micro_batch")
    }
