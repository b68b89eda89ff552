"""The reading of published peak memory, and the rules for what a source does not state.

A row reports memory in ``measured``, under a key such as ``peak_mem_GiB``, ``peak_mem_GB``
or ``max_allocated_mem_MiB``.

1. A figure is allocated memory if its key contains "alloc" or "active", the memory of the whole
   device if it contains "device" or "smi", and otherwise reserved memory, unless the source is
   listed in ``LOGGED``.
2. Without ZeRO-2 or FSDP, training in bf16 accumulates gradients in float32, except in NVIDIA's
   performance recipes. Training in fp16 keeps a float32 copy of the gradients with the
   optimizer state instead.
3. torchtitan compiled the layers but not the loss until spring 2025. llm-foundry fuses the loss,
   also in eager runs.
4. KempnerForge keeps parameters, Adam's moments and logits in bf16, accumulates gradients without
   synchronizing them, uses sequence parallelism, and gathers the logits
   (``kempnerforge/distributed`` and ``kempnerforge/training/grad.py``).
5. Sources that use flash attention or TPUs also use sequence parallelism, unless they
   state otherwise.
6. The recomputation of single modules counts as "selective". If a row mentions recomputation that
   it does not quantify, all layers count as recomputed. If it mentions offloading, all saved
   activations count as offloaded.

Rules 5 and 6 apply only to memory; the step time is read as in ``published.py``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from decentral.workload.models import Transformer
from decentral.workload.step.layout import Layout
from decentral.workload.step.memory import LOGIT_BYTES
from decentral.workload.step.method import OPTIMIZER_BYTES

UNITS = {"gb": 1e9, "gib": 2.0**30, "mb": 1e6, "mib": 2.0**20, "bytes": 1.0}
LOGGED = {"KempnerForge": "allocated", "BigScience": "device"}
"""The kind of memory that these sources log as "GB": ``max_memory_allocated() / 1024**3``, or
the GiB of ``nvidia-smi``.
"""
RECIPES = ("NeMo", "Megatron-Bridge", "MLPerf")
EAGER_LOSS = re.compile(r"torchtitan.*(2024|performance\.md|0\.0\.2)")


def figures(row: Mapping[str, Any]) -> dict[str, float]:
    """Return the bytes that a row reports, by kind: "allocated", "reserved" or "device"."""
    logged = next((kind for name, kind in LOGGED.items() if name in row["source"]["paper"]), None)
    found = {}
    for key, value in row["measured"].items():
        name, _, unit = key.lower().rpartition("_")
        if value is None or unit not in UNITS or not re.search("mem|alloc|reserved", name):
            continue
        patterns = {"allocated": "alloc|active", "reserved": "reserved", "device": "device|smi"}
        kind = next(
            (kind for kind, pattern in patterns.items() if re.search(pattern, name)),
            logged or "reserved",
        )
        found[kind] = float(value) * UNITS["gib" if logged and unit == "gb" else unit]
    return found


def implementation(
    row: Mapping[str, Any], model: Transformer, layout: Layout
) -> tuple[Layout, float]:
    """Return the layout with the settings that affect only memory, and the optimizer's
    bytes per parameter.
    """
    source, optimizer_bytes = str((row.get("source") or {}).get("paper")), OPTIMIZER_BYTES
    notes = str(row.get("notes"))
    stated = row.get("parallelism") or {}
    modern = model.flash or "TPU" in str(row["hardware"].get("gpu"))
    if modern and layout.tp > 1 and stated.get("sequence_parallel") is None:
        layout = replace(layout, sequence_parallel=True)
    if layout.recompute == "none" and ":" in str(stated.get("recompute")):
        layout = replace(layout, recompute="selective")
    elif stated.get("recompute") == "partial":
        layout = replace(layout, recompute_share=1.0)
    elif layout.recompute == "none" and "activation checkpointing, fraction" in notes:
        layout = replace(layout, recompute="full")
    if "activation offload" in notes:
        layout = replace(layout, offload_activations=True)
    if "fsdp" in str(stated.get("zero")):
        layout = replace(layout, sharding="zero_2" if "params kept" in stated["zero"] else "zero_3")
    group = stated.get("zero1_size")
    if isinstance(group, int) and 0 < group < layout.dp:
        layout = replace(layout, workers=layout.dp / group)
    if "KempnerForge" in source:
        return replace(layout, defer_reduction=True, logit_bytes=8, loss_parallel=False), 4
    if EAGER_LOSS.search(source):
        layout = replace(layout, logit_bytes=LOGIT_BYTES[False])
    if "llm-foundry" in source:
        layout = replace(layout, logit_bytes=LOGIT_BYTES[True])
    if layout.sharding in ("none", "zero_1") and not any(name in source for name in RECIPES):
        if str(row.get("precision")).startswith("fp16"):
            optimizer_bytes += 4
        else:
            layout = replace(layout, gradient_bytes=4)
    return layout, optimizer_bytes
