"""The search for the fastest parallel layout of one worker that fits into memory.

``dp``, ``tp``, ``pp``, ``cp`` and ``ep`` are the degrees of data, tensor, pipeline, context and
expert parallelism. ``virtual`` is the number of interleaved pipeline stages per device. A *grid* is
a layout whose numeric fields are arrays, with one element per candidate. ``fixed`` holds the fields
that the user has set, which are not searched.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from decentral._internal import ties
from decentral._internal.integers import divisors
from decentral._internal.units import format_number
from decentral.errors import Conflict, InvalidInputs
from decentral.workload.models import Transformer, Workload
from decentral.workload.step.estimate import Estimate, estimate, estimate_with_memory
from decentral.workload.step.layout import Layout
from decentral.workload.step.layout_rules import legal, problems
from decentral.workload.step.machine import Machine
from decentral.workload.step.memory import memory
from decentral.workload.step.method import BACKPROPAGATION, MethodCosts

LONG = 16384
"""The shortest sequence length, in tokens, for which the search tries context parallelism."""
_DEGREES = ("tp", "pp", "cp", "ep", "virtual", "dp", "micro_batch", "global_batch")
_PART_NAMES = {"optimizer": "optimizer's state", "algorithm": "algorithm's state"}


class TooLarge(Conflict):
    """The error for a model that does not fit into the memory of one worker."""


class _Scored(NamedTuple):
    """A grid with the time or the memory of each of its layouts."""

    layouts: Layout
    scores: np.ndarray


def search(
    model: Workload,
    machine: Machine,
    batch: int,
    method: MethodCosts = BACKPROPAGATION,
    fixed: Mapping[str, Any] | None = None,
    *,
    pads: bool = False,
) -> Estimate:
    """Return the estimate of the fastest layout of one worker that fits into memory.

    The search tries all combinations of the following:

    * Tensor parallelism within a node and expert parallelism in powers of two, and context
      parallelism for sequences of at least 16,384 tokens.
    * Every micro-batch size that divides the batch of a replica.
    * Pipelines with equal or unequal stages, under the 1F1B, interleaved and zero-bubble schedules.
    * ZeRO-1, ZeRO-2 and FSDP. No sharding is never cheaper than ZeRO-1.
    * No, selective and full recomputation of activations.
    * Offloading of state that the method rarely uses.

    The time of a layout includes the part of ``method.all_reduce`` that it cannot hide.

    The search keeps 10% of the memory free for the error of the estimate, unless no layout allows
    that. If no layout fits, but the smallest exceeds the memory by less than the error of its
    estimate, that one is returned.

    Args:
        model: The model that is trained. Its attributes must be scalars.
        machine: The worker's devices.
        batch: The sequences or samples in one gradient.
        method: The training method, whose state counts toward the memory.
        fixed: The values of those fields of :class:`Layout` that are not searched.
        pads: Whether replicas may get unequal parts of the batch. The layout's ``global_batch`` is
            then rounded up, because the fullest replica sets the pace.

    Raises:
        TooLarge: No layout fits into memory.
        InvalidInputs: No layout is valid with this batch and these fixed values.
    """
    fixed = fixed or {}
    # The fastest layout within 90% of the memory wins, or else the fastest within all of it. The
    # smallest layout is the fallback.
    safe: list[_Scored] = []
    marginal: list[_Scored] = []
    smallest: list[_Scored] = []
    grid = _valid_grid(model, machine, batch, fixed, pads)
    best_s = np.inf
    least_s = {}
    for variants in _candidates(model, machine, grid, method, fixed):
        lower_bounds_s = np.zeros(())
        for layouts in variants:
            variant = layouts.schedule, layouts.recompute, layouts.offload_state
            lower_bounds_s = np.maximum(lower_bounds_s, least_s.get((layouts.sharding, variant), 0))
            may_win = lower_bounds_s < best_s
            if not may_win.any():
                break
            used = memory(model, layouts, machine, method)
            smallest.append(_Scored(layouts, used.total_bytes))
            if not (may_win & (used.surely_fits if safe else used.fits)).any():
                continue
            estimates = estimate_with_memory(model, layouts, machine, method, used)
            total_s = estimates.step_s + estimates.waiting_s
            # The remaining variants recompute at least as much, and so cannot compute faster.
            lower_bounds_s = total_s - estimates.parts.get("offloading", 0.0)
            if layouts.sharding == "zero_1":
                # ZeRO-2 is never faster than ZeRO-1, and FSDP can only hide more communication.
                least_s["zero_2", variant] = lower_bounds_s
                least_s["zero_3", variant] = estimates.step_s - sum(
                    estimates.parts.get(name, 0)
                    for name in ("data parallel", "sends", "offloading")
                )
            if used.surely_fits.any():
                safe.append(_Scored(layouts, np.where(used.surely_fits, total_s, np.inf)))
                best_s = min(best_s, safe[-1].scores.min())
            else:
                marginal.append(_Scored(layouts, np.where(used.fits, total_s, np.inf)))
    winner = ties.smallest(safe or marginal or smallest, key=lambda scored: scored.scores.min())
    layout = _take(winner.layouts, ties.argmin(winner.scores))
    if layout.dp * layout.cp == 1 and getattr(model, "moe", None) is None:
        # No two devices have the same parameters, so there is nothing to shard.
        layout = replace(layout, sharding="none")
    best = estimate(model, replace(_simplified(layout), **fixed), machine, method)
    if best.memory.too_large:
        raise _too_large(best, batch)
    return best


def _too_large(smallest: Estimate, batch: int) -> TooLarge:
    """Return the error that names the largest part of the memory, and the remedies."""
    machine = smallest.machine
    used = smallest.memory
    largest = ties.largest(used.parts, key=lambda part: float(used.parts[part]))
    remedy = "a pipeline such as gpipe"
    if smallest.method.stashed_batches:
        remedy = "more stages"
        if batch > machine.devices:
            remedy += " or a larger algorithm.accumulate"
    advice = f"Give each worker more devices, or use {remedy}."
    if largest == "logits":
        advice = "If the loss is computed in chunks, set cluster.parallelism.logit_bytes = 0."
    elif largest == "activations":
        advice = (
            "Allow a smaller micro-batch or more recomputation in cluster.parallelism, or shorten "
            f"the sequence. {advice}"
        )
    return TooLarge(
        "cluster.model",
        f"A model of {format_number(float(smallest.model.parameters))} parameters with a batch of "
        f"{batch} does not fit into the memory of a worker with {machine.devices} x "
        f"{machine.device.name}. The smallest layout needs {used.total_bytes / 1e9:.0f} of "
        f"{used.available_bytes / 1e9:.0f} GB, and its largest part is "
        f"{used.parts[largest] / 1e9:.0f} GB for the {_PART_NAMES.get(largest, largest)}. {advice}",
    )


def _valid_grid(
    model: Workload, machine: Machine, batch: int, fixed: Mapping[str, Any], pads: bool
) -> Layout:
    """Return the valid combinations of degrees as arrays, or say why there are none."""
    base = Layout(workers=1, global_batch=batch, **{"schedule": "interleaved", **fixed})
    grid = replace(base, **_grid(model, machine, batch, fixed, pads))
    grid = _take(grid, legal(model, grid, machine.devices))
    if grid.dp.size:
        example = _take(grid, 0)  # Only the options, which all layouts share, can still be wrong.
    else:
        # Report the errors of the simplest layout that has the fixed values.
        replicas = max(machine.devices // max(base.devices, 1), 1)
        grid = example = replace(base, dp=fixed.get("dp", replicas))
    errors = problems(model, example, machine.devices)
    if errors:
        messages = [f"cluster.{error.replace('global_batch', 'batch')}" for error in errors]
        raise InvalidInputs("cluster", messages)
    return grid


def _candidates(
    model: Workload, machine: Machine, grid: Layout, method: MethodCosts, fixed: Mapping[str, Any]
) -> Iterator[list[Layout]]:
    """Yield the grids of each schedule and sharding, from the least recomputation to the most."""
    recomputes = ["none", "full"]
    if isinstance(model, Transformer):
        recomputes.insert(1, "selective" if model.flash else "attention")
        # Sequence parallelism costs nothing, and changes nothing without tensor parallelism.
        splits_sequence_evenly = bool(np.all(model.sequence % (grid.tp * grid.cp) == 0))
        grid = replace(
            grid, sequence_parallel=fixed.get("sequence_parallel", splits_sequence_evenly)
        )
    # Pipelines without interleaving are also tried with the zero-bubble schedule.
    grids = [grid]
    is_plain_pipeline = (grid.pp > 1) & (grid.virtual == 1)
    if "schedule" not in fixed and is_plain_pipeline.any():
        grids.append(replace(_take(grid, is_plain_pipeline), schedule="zero_bubble"))
    shardings = ["zero_1", "zero_2", "zero_3"] if machine.devices > 1 else ["none"]
    offloads = [False, True] if method.state_uses < 1 else [False]
    for layouts, sharding in itertools.product(grids, _choices(fixed, "sharding", shardings)):
        yield [
            replace(layouts, sharding=sharding, recompute=recompute, offload_state=offload_state)
            for recompute in _choices(fixed, "recompute", recomputes)
            for offload_state in _choices(fixed, "offload_state", offloads)
        ]


def _grid(
    model: Workload, machine: Machine, batch: int, fixed: Mapping[str, Any], pads: bool
) -> dict[str, np.ndarray]:
    """Return each numeric field of a layout as an array over all ways to use the devices."""
    candidate_degrees: dict[str, list[int]] = {
        name: [1] for name in ("tp", "pp", "cp", "ep", "virtual")
    }
    if isinstance(model, Transformer):
        layers = int(model.layers)
        candidate_degrees["tp"] = _powers_of_two(machine.node_size)
        # The embedding and the output may count as two more layers.
        candidate_degrees["pp"] = [pp for pp in range(1, layers + 3) if machine.devices % pp == 0]
        # Context parallelism is tried only for long sequences.
        candidate_degrees["cp"] = _powers_of_two(64 if model.sequence >= LONG else 1)
        candidate_degrees["ep"] = _powers_of_two(float(model.moe.experts) if model.moe else 1)
        candidate_degrees["virtual"] = _powers_of_two(8)
    choices = [_choices(fixed, name, values) for name, values in candidate_degrees.items()]
    combinations = []
    for tp, pp, cp, ep, virtual in itertools.product(*choices):
        dp = fixed.get("dp", machine.devices // max(tp * pp * cp, 1))
        if dp * tp * pp * cp == machine.devices and (pads or batch % dp == 0):
            of_replica = math.ceil(batch / dp)
            sizes = _choices(fixed, "micro_batch", divisors(of_replica))
            combinations += [(tp, pp, cp, ep, virtual, dp, size, dp * of_replica) for size in sizes]
    columns = np.array(combinations, float).reshape(-1, len(_DEGREES)).T
    return dict(zip(_DEGREES, columns, strict=True))


def _choices(fixed: Mapping[str, Any], name: str, values: list) -> list:
    return [fixed[name]] if name in fixed else values


def _powers_of_two(most: float) -> list[int]:
    return [2**exponent for exponent in range(int(most).bit_length())]


def _take(layouts: Layout, index: int | np.ndarray) -> Layout:
    return replace(layouts, **{name: getattr(layouts, name)[index] for name in _DEGREES})


def _simplified(layout: Layout) -> Layout:
    """Return a single layout with integer degrees and without ineffective options."""
    degrees: dict[str, Any] = {name: int(getattr(layout, name)) for name in _DEGREES}
    return replace(
        layout,
        **degrees,
        sequence_parallel=layout.sequence_parallel and degrees["tp"] > 1,
        schedule="1f1b"
        if layout.schedule == "interleaved" and layout.virtual == 1
        else layout.schedule,
    )
