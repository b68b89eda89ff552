"""The rules that a valid parallel layout satisfies, and warnings about settings without effect.

A ``Rule`` is an error message and the condition that must hold to avoid it. ``dp``, ``tp``, ``pp``,
``cp`` and ``ep`` are the degrees of data, tensor, pipeline, context and expert parallelism. ``etp``
is the tensor parallelism within an expert, and ``virtual`` the number of interleaved pipeline
stages per device.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from decentral._internal.units import Numeric
from decentral.workload.models import Transformer, Workload
from decentral.workload.step.layout import (
    CUDA_GRAPHS,
    DISPATCHERS,
    PRECISIONS,
    RECOMPUTES,
    SHARDINGS,
    Layout,
)
from decentral.workload.step.pipeline import SCHEDULES

BATCH = {"global_batch", "dp", "micro_batch", "workers"}
"""The settings that determine the number of micro-batches and of replicas per worker."""


def _divides(divisor: Numeric, number: Numeric) -> Numeric:
    return np.mod(np.asarray(number, float), np.asarray(divisor, float)) == 0


class Rule(NamedTuple):
    """An error message, and whether the layout avoids it.

    For many layouts, ``holds`` is an array.
    """

    message: str
    holds: Numeric


def rules(model: Workload | None, layout: Layout, devices: Numeric = None) -> Iterator[Rule]:
    """Check a layout. If ``model`` or ``devices`` is None, the rules about it are skipped."""
    count_rules = _count_rules(layout)
    yield from count_rules.values()
    share = np.asarray(layout.recompute_share, float)
    yield Rule(
        f"parallelism.recompute_share: got {_shown(share)}; allowed: a number from 0 to 1",
        (share >= 0) & (share <= 1),
    )
    invalid = {name for name, rule in count_rules.items() if not np.all(rule.holds)}
    if invalid:
        # Rules that involve an invalid count would only repeat its error.
        yield from _unaffected_rules(model, layout, devices, invalid)
        return
    yield from _degree_rules(layout, devices)
    if isinstance(model, Transformer):
        yield from _transformer_rules(model, layout)
        yield from _expert_rules(model, layout)
    elif model is not None:
        yield from _other_model_rules(model, layout)


def _count_rules(layout: Layout) -> dict[str, Rule]:
    """Check that the counts of a layout are positive integers, by field name."""
    names = ("tp", "pp", "dp", "cp", "ep", "etp", "global_batch", "micro_batch", "virtual")
    count_rules = {
        name: _count_rule(f"parallelism.{name}", getattr(layout, name)) for name in names
    }
    if layout.workers is not None:
        count_rules["workers"] = _count_rule("algorithm.workers", layout.workers)
    return count_rules


def _count_rule(key: str, value: Numeric) -> Rule:
    value = np.asarray(value, float)
    is_count = np.isfinite(value) & (value >= 1) & (value <= 1e9) & (np.mod(value, 1) == 0)
    return Rule(f"{key}: got {_shown(value)}; allowed: an integer from 1 to 10^9", is_count)


def _unaffected_rules(
    model: Workload | None, layout: Layout, devices: Numeric, invalid: set[str]
) -> list[Rule]:
    """Check the rules whose messages mention none of the ``invalid`` settings."""
    words = list(invalid)
    if invalid & BATCH:
        words.append("micro-batches")
    mention = re.compile(r"\b(" + "|".join(words) + r")\b")
    repaired = replace(layout, **dict.fromkeys(invalid, 1))
    return [rule for rule in rules(model, repaired, devices) if not mention.search(rule.message)]


def _degree_rules(layout: Layout, devices: Numeric) -> Iterator[Rule]:
    """Check that the degrees of parallelism suit the devices, the batch and the schedule."""
    if devices is not None:
        degrees = " x ".join(
            f"{name} {_shown(getattr(layout, name))}" for name in ("tp", "pp", "cp", "dp")
        )
        yield Rule(
            f"parallelism: {degrees} = {_shown(layout.devices)} devices, but the layout must "
            f"use {_shown(devices)}",
            layout.devices == devices,
        )
    pass_batch = np.asarray(layout.dp, float) * layout.micro_batch
    yield Rule(
        f"parallelism: global_batch {_shown(layout.global_batch)} must be a multiple of "
        f"dp x micro_batch = {_shown(pass_batch)}",
        _divides(pass_batch, layout.global_batch),
    )
    yield Rule(
        f"algorithm.workers: the number of workers, {_shown(layout.n_workers)}, must divide dp "
        f"= {_shown(layout.dp)}",
        _divides(layout.n_workers, layout.dp),
    )
    yield Rule(
        'parallelism.virtual: virtual stages need schedule = "interleaved" and pp above 1',
        (np.asarray(layout.virtual) == 1)
        | ((layout.schedule == "interleaved") & (np.asarray(layout.pp) > 1)),
    )
    yield Rule(
        "parallelism: an interleaved schedule needs the number of micro-batches "
        f"({_shown(layout.micro_batches)}) to be a multiple of pp = {_shown(layout.pp)}",
        (np.asarray(layout.virtual) == 1) | _divides(layout.pp, layout.micro_batches),
    )
    yield Rule(
        f"parallelism: the schedule {layout.schedule} needs an even number of stages, but pp "
        f"is {_shown(layout.pp)}",
        (layout.schedule != "dualpipe") | _divides(2, layout.pp),
    )
    yield Rule(
        "parallelism.sequence_parallel needs tp above 1",
        (not layout.sequence_parallel) | (np.asarray(layout.tp) > 1),
    )


def _other_model_rules(model: Workload, layout: Layout) -> Iterator[Rule]:
    parts = max(1, len(model.layers))  # type: ignore[arg-type]
    yield Rule(
        f"parallelism: pp {_shown(layout.pp)} must not exceed the {parts} known parts of the model",
        np.asarray(layout.pp) <= parts,
    )
    is_data_parallel = np.asarray(layout.tp) * layout.cp * layout.ep * layout.virtual == 1
    yield Rule(
        "parallelism: tp, cp, ep and virtual must be 1, because the model is not a "
        "transformer. Use dp instead",
        is_data_parallel,
    )
    yield Rule(
        f"parallelism.recompute: {layout.recompute!r} is supported only for transformers. Use "
        "'none' or 'full'",
        layout.recompute not in ("attention", "selective"),
    )
    yield Rule(
        f"parallelism.precision: {layout.precision!r} is supported only for transformers. "
        "Use 16 or 32 bits",
        layout.payload_bytes is None,
    )


def _transformer_rules(model: Transformer, layout: Layout) -> Iterator[Rule]:
    """Check that a transformer's dimensions are consistent and can be split evenly."""
    layers = np.asarray(model.layers, float)
    pp = np.asarray(layout.pp, float)
    cp = np.asarray(layout.cp, float)
    sequence_shards = cp * (layout.tp if layout.sequence_parallel else 1)
    chunks = pp * layout.virtual
    yield Rule(
        f"parallelism: pp {_shown(pp)} must not exceed the {_shown(layers)} layers plus the "
        "embedding and the output",
        pp <= layers + 2,
    )
    yield Rule(
        f"parallelism: with virtual stages, pp x virtual = {_shown(chunks)} must divide the "
        f"{_shown(layers)} layers, or that number plus 2 if the embedding and the output count "
        "as one layer each",
        (np.asarray(layout.virtual) == 1) | _divides(chunks, layers) | _divides(chunks, layers + 2),
    )
    yield Rule(
        f"parallelism: tp {_shown(layout.tp)} must divide the {_shown(model.heads)} heads",
        _divides(layout.tp, model.heads),
    )
    yield Rule(
        f"parallelism: tp {_shown(layout.tp)} must divide the {_shown(model.kv)} key-value "
        "heads (model.kv_heads)",
        _divides(layout.tp, model.kv)
        | (np.asarray(model.kv) == model.heads),  # Otherwise the rule above reports it.
    )
    yield Rule(
        f"parallelism: cp {_shown(cp)} splits a causal sequence into 2 x cp equal chunks to "
        f"balance the load, which must divide the sequence of {_shown(model.sequence)}",
        (not model.causal)
        | (cp == 1)
        | _divides(2 * cp, model.sequence)
        | ~_divides(sequence_shards, model.sequence),  # A rule below reports this case.
    )
    yield Rule(
        f"parallelism: tp {_shown(layout.tp)} must divide ffn {_shown(model.ffn)}",
        _divides(layout.tp, model.ffn),
    )
    yield Rule(
        f"parallelism: cp (x tp, with sequence parallelism) = {_shown(sequence_shards)} must "
        f"divide the sequence of {_shown(model.sequence)}",
        _divides(sequence_shards, model.sequence),
    )
    yield Rule(
        f"model: kv_heads {_shown(model.kv)} must divide the {_shown(model.heads)} heads",
        _divides(model.kv, model.heads),
    )
    if model.learned_positions and model.positions is not None:
        yield Rule(
            f"model.sequence: {_shown(model.sequence)} exceeds the {_shown(model.positions)} "
            "learned positions (model.positions)",
            np.asarray(model.sequence) <= model.positions,
        )
    if model.head_dim is None and model.latent is None:
        yield Rule(
            f"model: heads {_shown(model.heads)} must divide hidden {_shown(model.hidden)}",
            _divides(model.heads, model.hidden),
        )


def _expert_rules(model: Transformer, layout: Layout) -> Iterator[Rule]:
    """Check the split of a mixture of experts, or that a dense model does not set one."""
    moe = model.moe
    if moe is None:
        for name in ("ep", "etp", "dispatcher", "exchange_overlap"):
            yield Rule(
                f"parallelism.{name}: this setting applies only to a mixture of experts, but the "
                "model is dense. Remove it",
                np.asarray(getattr(layout, name)) == getattr(Layout, name),
            )
        return
    layers = np.asarray(model.layers, float)
    stage_devices = layout.replicas * layout.cp * layout.tp
    expert_devices = np.asarray(layout.ep, float) * layout.etp
    yield Rule(
        f"parallelism: ep {_shown(layout.ep)} must divide the {_shown(moe.experts)} experts",
        _divides(layout.ep, moe.experts),
    )
    yield Rule(
        f"parallelism: etp {_shown(layout.etp)} must divide model.moe.ffn {_shown(moe.ffn)}",
        _divides(layout.etp, moe.ffn),
    )
    yield Rule(
        f"parallelism: tp {_shown(layout.tp)} must divide "
        f"model.moe.shared_ffn {_shown(moe.shared_ffn)}",
        _divides(layout.tp, moe.shared_ffn),
    )
    yield Rule(
        f"parallelism: ep x etp = {_shown(expert_devices)} must divide the {_shown(stage_devices)} "
        "devices in one pipeline stage of a worker, which is tp x cp x dp / algorithm.workers. "
        "Without sharding, each replica is a worker by default",
        _divides(expert_devices, stage_devices),
    )
    yield Rule(
        f"model.moe: top_k {_shown(moe.top_k)} must not exceed the {_shown(moe.experts)} experts",
        np.asarray(moe.top_k) <= np.asarray(moe.experts),
    )
    yield Rule(
        f"model.moe: dense_layers {_shown(moe.dense_layers)} must not exceed the "
        f"{_shown(layers)} layers",
        np.asarray(moe.dense_layers) <= layers,
    )


def legal(model: Workload, layout: Layout, devices: Numeric) -> Numeric:
    """Return whether a layout, or each of an array of layouts, satisfies all rules."""
    holds = [np.asarray(holds) for _, holds in rules(model, layout, devices)]
    return np.logical_and.reduce(np.broadcast_arrays(*holds))


def problems(model: Workload | None, layout: Layout, devices: Numeric = None) -> list[str]:
    """Return one error message per unknown option value and per violated rule."""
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
    return wrong + [
        message for message, holds in rules(model, layout, devices) if not np.all(holds)
    ]


def ineffective_settings(model: Workload, layout: Layout) -> list[str]:
    """Return a warning for each setting that differs from its default but has no effect."""
    no_tp = np.all(np.asarray(layout.tp) == 1)
    no_pp = np.all(np.asarray(layout.pp) == 1)
    no_ep = np.all(np.asarray(layout.ep) * layout.etp == 1)
    flash = isinstance(model, Transformer) and model.flash
    unused = {
        "recompute": (
            layout.recompute == "attention" and flash,
            'flash attention stores no scores; "selective" and "full" save memory',
        ),
        "recompute_share": (
            layout.recompute in ("none", "attention"),
            f'recompute is "{layout.recompute}"',
        ),
        "async_tensor": (no_tp, "tp is 1"),
        "loss_parallel": (no_tp, "tp is 1"),
        "schedule": (
            no_pp or (layout.schedule == "interleaved" and np.all(np.asarray(layout.virtual) == 1)),
            "pp is 1" if no_pp else "virtual is 1",
        ),
        "sharding": (np.all(layout.replicas * layout.cp == 1), "a worker has only one replica"),
        "defer_reduction": (
            layout.sharding in ("none", "zero_1") or np.all(layout.micro_batches == 1),
            "no sharded gradients are accumulated",
        ),
        "dispatcher": (no_ep, "ep is 1"),
        "exchange_overlap": (no_ep, "ep is 1"),
    }
    for name in ("fused", "cuda_graph", "logit_bytes", "offload_activations"):
        unused[name] = (not isinstance(model, Transformer), "the model is not a transformer")
    return [
        f"parallelism.{name} has no effect, because {reason}."
        for name, (holds, reason) in unused.items()
        if holds and np.any(getattr(layout, name) != getattr(Layout, name))
    ]


def _shown(value: Numeric) -> str:
    value = np.asarray(value, float)
    if value.ndim == 0:
        return f"{value.item():g}"
    return "/".join(f"{number:g}" for number in sorted(set(value.ravel().tolist()))[:4])
