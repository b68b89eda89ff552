"""The rules that a valid parallel layout satisfies, and warnings about settings without effect."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import numpy as np

from decentral.cost.step.layout import CUDA_GRAPHS, DISPATCHERS, PRECISIONS, RECOMPUTES, SHARDINGS, Layout
from decentral.cost.step.pipeline import SCHEDULES
from decentral.cost.workload.models import Transformer, Workload

BATCH = {"global_batch", "dp", "micro_batch", "workers"}
"""The settings that determine the number of micro-batches and of replicas per worker."""


def _divides(divisor: Any, number: Any) -> Any:
    return np.mod(np.asarray(number, float), np.asarray(divisor, float)) == 0


def rules(model: Workload | None, layout: Layout, devices: Any = None) -> list[tuple[str, Any]]:
    """Check a parallel layout against each validity rule, and return one pair ``(error message, rule holds)`` per rule.

    If the layout's settings are arrays that describe many layouts, the second element of a pair is a Boolean array.

    Args:
        model: The workload, or None to skip the rules that depend on it.
        layout: The layout to check.
        devices: The number of devices of the cluster, or None to skip that check.
    """
    lay = layout
    found: list[tuple[str, Any]] = []
    names = ["tp", "pp", "dp", "cp", "ep", "etp", "global_batch", "micro_batch", "virtual"]
    named = [(f"parallelism.{name}", getattr(lay, name)) for name in names]
    named += [("algorithm.workers", lay.workers)] if lay.workers is not None else []
    for name, value in named:
        found.append((f"{name}: got {_shown(value)}; allowed: an integer from 1 to 10^9", _is_count(value)))
    share = np.asarray(lay.recompute_share, float)
    found.append(
        (
            f"parallelism.recompute_share: got {_shown(share)}; allowed: a number from 0 to 1",
            (share >= 0) & (share <= 1),
        )
    )
    bad = {
        name.partition(".")[2]
        for (name, _), (_, holds) in zip(named, found, strict=False)
        if not np.all(holds)
    }
    if bad:  # The rules that do not mention an invalid setting are still checked.
        options = [*bad, "micro-batches"] if bad & BATCH else [*bad]
        spoiled = re.compile(r"\b(" + "|".join(options) + r")\b")
        sound = rules(model, replace(lay, **dict.fromkeys(bad, 1)), devices)
        return [one for one in found if not np.all(one[1])] + [
            one for one in sound if not spoiled.search(one[0])
        ]
    degrees = f"tp {_shown(lay.tp)} x pp {_shown(lay.pp)} x cp {_shown(lay.cp)} x dp {_shown(lay.dp)}"
    each = np.asarray(lay.dp, float) * lay.micro_batch
    if devices is not None:
        message = f"parallelism: {degrees} = {_shown(lay.devices)} devices, but the layout must use {_shown(devices)}"
        found.append((message, lay.devices == devices))
    found += [
        (
            f"parallelism: global_batch {_shown(lay.global_batch)} must be a multiple of dp x micro_batch = {_shown(each)}",
            _divides(each, lay.global_batch),
        ),
        (
            f"algorithm.workers: the number of workers, {_shown(lay.n_workers)}, must divide dp = {_shown(lay.dp)}",
            _divides(lay.n_workers, lay.dp),
        ),
        (
            'parallelism.virtual: virtual stages need schedule = "interleaved" and pp above 1',
            (np.asarray(lay.virtual) == 1) | ((lay.schedule == "interleaved") & (np.asarray(lay.pp) > 1)),
        ),
        (
            f"parallelism: an interleaved schedule needs the number of micro-batches ({_shown(lay.micro_batches)}) to be a "
            f"multiple of pp = {_shown(lay.pp)}",
            (np.asarray(lay.virtual) == 1) | _divides(lay.pp, lay.micro_batches),
        ),
        (
            f"parallelism: the schedule {lay.schedule} needs an even number of stages, but pp is {_shown(lay.pp)}",
            (lay.schedule != "dualpipe") | _divides(2, lay.pp),
        ),
        (
            "parallelism.sequence_parallel needs tp above 1",
            (not lay.sequence_parallel) | (np.asarray(lay.tp) > 1),
        ),
    ]
    if model is None:
        return found
    if not isinstance(model, Transformer):
        alone = np.asarray(lay.tp) * lay.pp * lay.cp * lay.ep == 1
        return [
            *found,
            (
                "parallelism: tp, pp, cp and ep must be 1, because the model is not a transformer. Use dp instead",
                alone,
            ),
            (
                f"parallelism.recompute: {lay.recompute!r} is supported only for transformers. Use 'none' or 'full'",
                lay.recompute not in ("attention", "selective"),
            ),
            (
                f"parallelism.precision: {lay.precision!r} is supported only for transformers. Use 'bf16' or 'fp16'",
                lay.payload_bytes is None,
            ),
        ]
    return found + _transformer_rules(model, lay)


def _transformer_rules(model: Transformer, lay: Layout) -> list[tuple[str, Any]]:
    layers, pp = np.asarray(model.layers, float), np.asarray(lay.pp, float)
    cp = np.asarray(lay.cp, float)
    shared = cp * (lay.tp if lay.sequence_parallel else 1)
    found: list[tuple[str, Any]] = [
        (
            f"parallelism: pp x virtual = {_shown(pp * lay.virtual)} must divide the {_shown(layers)} layers, or that "
            "number plus 2 if the embedding and the output count as one layer each",
            _divides(pp * lay.virtual, layers) | _divides(pp * lay.virtual, layers + 2),
        ),
        (
            f"parallelism: tp {_shown(lay.tp)} must divide the {_shown(model.heads)} heads",
            _divides(lay.tp, model.heads),
        ),
        (
            f"parallelism: tp {_shown(lay.tp)} must divide the {_shown(model.kv)} key-value heads (model.kv_heads)",
            _divides(lay.tp, model.kv)
            | (np.asarray(model.kv) == model.heads),  # Otherwise the rule above reports it.
        ),
        (
            f"parallelism: cp {_shown(cp)} splits a causal sequence into 2 x cp equal chunks to balance the load, which "
            f"must divide the sequence of {_shown(model.sequence)}",
            (not model.causal)
            | (cp == 1)
            | _divides(2 * cp, model.sequence)
            | ~_divides(shared, model.sequence),
        ),
        (
            f"parallelism: tp {_shown(lay.tp)} must divide ffn {_shown(model.ffn)}",
            _divides(lay.tp, model.ffn),
        ),
        (
            f"parallelism: cp (x tp, with sequence parallelism) = {_shown(shared)} must divide the sequence of "
            f"{_shown(model.sequence)}",
            _divides(shared, model.sequence),
        ),
        (
            f"model: kv_heads {_shown(model.kv)} must divide the {_shown(model.heads)} heads",
            _divides(model.kv, model.heads),
        ),
    ]
    if model.learned_positions and model.positions is not None:
        found.append(
            (
                f"model.sequence: {_shown(model.sequence)} exceeds the {_shown(model.positions)} learned positions "
                "(model.positions)",
                np.asarray(model.sequence) <= model.positions,
            )
        )
    if model.head_dim is None and model.latent is None:
        found.append(
            (
                f"model: heads {_shown(model.heads)} must divide hidden {_shown(model.hidden)}",
                _divides(model.heads, model.hidden),
            )
        )
    moe = model.moe
    if moe is None:
        plain = Layout()
        return found + [
            (
                f"parallelism.{name}: this setting applies only to a mixture of experts, but the model is dense. Remove it",
                np.asarray(getattr(lay, name)) == getattr(plain, name),
            )
            for name in ("ep", "etp", "dispatcher", "exchange_overlap")
        ]
    group = lay.replicas * lay.cp * lay.tp
    among = np.asarray(lay.ep, float) * lay.etp
    return [
        *found,
        (
            f"parallelism: ep {_shown(lay.ep)} must divide the {_shown(moe.experts)} experts",
            _divides(lay.ep, moe.experts),
        ),
        (
            f"parallelism: etp {_shown(lay.etp)} must divide model.moe.ffn {_shown(moe.ffn)}",
            _divides(lay.etp, moe.ffn),
        ),
        (
            f"parallelism: tp {_shown(lay.tp)} must divide model.moe.shared_ffn {_shown(moe.shared_ffn)}",
            _divides(lay.tp, moe.shared_ffn),
        ),
        (
            f"parallelism: ep x etp = {_shown(among)} must divide the {_shown(group)} devices in one pipeline stage of a "
            "worker, which is tp x cp x dp / algorithm.workers. Without sharding, each replica is a worker by default",
            _divides(among, group),
        ),
        (
            f"model.moe: top_k {_shown(moe.top_k)} must not exceed the {_shown(moe.experts)} experts",
            np.asarray(moe.top_k) <= np.asarray(moe.experts),
        ),
        (
            f"model.moe: dense_layers {_shown(moe.dense_layers)} must not exceed the {_shown(layers)} layers",
            np.asarray(moe.dense_layers) <= layers,
        ),
    ]


def legal(model: Workload, layout: Layout, devices: Any) -> Any:
    """Return whether a parallel layout satisfies all validity rules.

    If the layout's settings are arrays that describe many layouts, the result is a Boolean array.
    """
    holds = [np.asarray(holds) for _, holds in rules(model, layout, devices)]
    return np.logical_and.reduce(np.broadcast_arrays(*holds))


def problems(model: Workload | None, layout: Layout, devices: Any = None) -> list[str]:
    """Validate a parallel layout, and return a list of error messages: one per violated rule or unknown option value."""
    options = (
        ("schedule", layout.schedule, SCHEDULES),
        ("sharding", layout.sharding, SHARDINGS),
        ("recompute", layout.recompute, RECOMPUTES),
        ("precision", layout.precision, PRECISIONS),
        ("dispatcher", layout.dispatcher, DISPATCHERS),
        ("cuda_graph", layout.cuda_graph, CUDA_GRAPHS),
    )
    wrong = [
        f"parallelism.{name}: got {value!r}; allowed: {', '.join(allowed)}"
        for name, value, allowed in options
        if value not in allowed
    ]
    return wrong + [message for message, holds in rules(model, layout, devices) if not np.all(holds)]


def ineffective_settings(model: Workload, layout: Layout) -> list[str]:
    """Return a warning for each setting of a parallel layout that was changed from its default but has no effect."""
    tp, pp = np.all(np.asarray(layout.tp) == 1), np.all(np.asarray(layout.pp) == 1)
    transformer, flash = isinstance(model, Transformer), isinstance(model, Transformer) and model.flash
    unused = {
        "recompute": (
            layout.recompute == "attention" and flash,
            'flash attention stores no scores; "selective" and "full" save memory',
        ),
        "recompute_share": (layout.recompute in ("none", "attention"), f'recompute is "{layout.recompute}"'),
        "async_tensor": (tp, "tp is 1"),
        "loss_parallel": (tp, "tp is 1"),
        "schedule": (
            pp or (layout.schedule == "interleaved" and np.all(np.asarray(layout.virtual) == 1)),
            "pp is 1" if pp else "virtual is 1",
        ),
        "sharding": (np.all(layout.replicas * layout.cp == 1), "a worker has only one replica"),
        "defer_reduction": (
            layout.sharding in ("none", "zero_1") or np.all(layout.micro_batches == 1),
            "no sharded gradients are accumulated",
        ),
        **dict.fromkeys(
            ("dispatcher", "exchange_overlap"), (np.all(np.asarray(layout.ep) * layout.etp == 1), "ep is 1")
        ),
        **dict.fromkeys(
            ("fused", "cuda_graph", "logit_bytes", "offload_activations"),
            (not transformer, "the model is not a transformer"),
        ),
    }
    return [
        f"parallelism.{name} has no effect, because {reason}."
        for name, (holds, reason) in unused.items()
        if holds and np.any(getattr(layout, name) != getattr(Layout, name))
    ]


def _is_count(value: Any) -> Any:
    value = np.asarray(value, float)
    return np.isfinite(value) & (value >= 1) & (value <= 1e9) & (np.mod(value, 1) == 0)


def _shown(value: Any) -> str:
    value = np.asarray(value, float)
    return f"{value.item():g}" if value.ndim == 0 else "/".join(f"{one:g}" for one in np.unique(value)[:4])
