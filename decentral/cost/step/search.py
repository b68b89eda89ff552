"""The search over the valid parallel layouts of a model on a cluster, and their Pareto front."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from decentral.cost.algorithms import Strategy
from decentral.cost.estimation import NOTHING_ELSE, Conditions, Estimate, estimate
from decentral.cost.step.kernels import Constants
from decentral.cost.step.layout import Layout, legal
from decentral.cost.step.machine import Machine
from decentral.cost.step.model import CONSTANTS
from decentral.cost.workload.models import Transformer, Workload

LONG = 16384
"""The shortest sequence length, in tokens, for which the search tries context parallelism."""


class LayoutCandidate(NamedTuple):
    """A valid parallel layout that fits into memory, with its estimated performance.

    Attributes:
        layout: The split of the model and the batch over the devices.
        devices: The number of devices that it uses.
        tokens_per_s: The throughput of all devices together in tokens per second, or in samples per second if the model has no
            tokens.
        memory_bytes: The peak memory of the fullest device.
        device_s: The cost of training on one million tokens, in device-seconds (the number of devices times the duration).
        mfu: The model FLOPs utilization, as in :attr:`Estimate.mfu`.
    """

    layout: Layout
    devices: int
    tokens_per_s: float
    memory_bytes: float
    device_s: float
    mfu: float


def search(
    model: Workload,
    layout: Layout,
    cluster: Machine,
    algorithm: Strategy,
    conditions: Conditions = NOTHING_ELSE,
    *,
    devices: Sequence[int] = (),
    constants: Constants = CONSTANTS,
) -> list[LayoutCandidate]:
    """Search a grid of ways to parallelize a model, and return the valid layouts that fit into memory, fastest first.

    The search tries the given ``layout`` and all combinations of the following choices:

    * The tensor-parallel degree ``tp``, the expert-parallel degree ``ep`` and the micro-batch size are powers of two, and ``tp``
      is at most the number of devices per node.
    * The context-parallel degree ``cp`` is a power of two. It is varied only for sequences of at least 16,384 tokens.
    * The number of pipeline stages ``pp`` divides L or L + 2, where L is the number of layers. In the second case, the embedding
      and the output matrix each count as a layer.
    * The pipeline schedule is 1F1B, zero-bubble, or interleaved with 2, 4 or 8 virtual stages.
    * Sharding is off, ZeRO-1, ZeRO-2 or FSDP.
    * Activation recomputation is ``"none"``, ``"selective"`` or ``"full"``. For a model without flash attention, ``"attention"``
      takes the place of ``"selective"``.

    Args:
        model: The model that is trained. Its attributes must be scalars.
        layout: A parallel layout with the settings that stay fixed during the search, such as the global batch, the precision and
            the number of workers.
        cluster: The devices and their communication network.
        algorithm: The training algorithm, such as ``Strategy("ddp")``.
        conditions: The stragglers and failures of the run.
        devices: The numbers of devices to try. By default, only ``cluster.devices`` is tried.
        constants: The empirical constants of the performance model.
    """
    found: list[LayoutCandidate] = []
    for count in devices or (int(cluster.devices),):
        machine = replace(cluster, devices=count)
        grid = _grid(model, layout, count, int(machine.node_size))
        if not len(grid["tp"]):
            continue
        for sharding, recompute, schedule, shared in _options(model):
            tried = replace(
                layout, **grid, sharding=sharding, recompute=recompute, schedule=schedule, workers=layout.workers,
                sequence_parallel=shared, recompute_share=1.0,
            )  # fmt: skip
            if schedule != "interleaved":
                tried = replace(tried, virtual=1)
            keep = np.broadcast_to(legal(model, tried, count), grid["tp"].shape).copy()
            keep &= (np.asarray(tried.virtual) > 1) == (schedule == "interleaved")
            keep &= (np.asarray(tried.tp) > 1) == shared
            if not keep.any():
                continue
            tried = _take(tried, keep)
            result = estimate(model, tried, machine, algorithm, conditions, constants)
            found += _candidates(tried, result, count, keep.sum())
    own = np.asarray(layout.devices == cluster.devices) & legal(model, layout, cluster.devices)
    if own.ndim == 0 and own:  # A given layout with arrays is not added to the results.
        found += _candidates(
            layout,
            estimate(model, layout, cluster, algorithm, conditions, constants),
            int(cluster.devices),
            1,
        )
    return sorted(found, key=lambda one: -one.tokens_per_s)


def pareto(found: Iterable[LayoutCandidate]) -> list[LayoutCandidate]:
    """Return the parallel layouts on the Pareto front of throughput, memory and cost per token, fastest first.

    Args:
        found: The candidates, for example from :func:`search`.
    """
    ordered = sorted(found, key=lambda one: (-one.tokens_per_s, one.device_s, one.memory_bytes))
    kept: list[LayoutCandidate] = []
    for one in ordered:
        if all(one.memory_bytes < other.memory_bytes or one.device_s < other.device_s for other in kept):
            kept.append(one)
    return kept


def _options(model: Workload) -> list[tuple[str, str, str, bool]]:
    """Return the combinations of sharding, recomputation, schedule and sequence parallelism that the search tries.

    The cost model assigns no overhead to sequence parallelism, so the search enables it whenever there is tensor parallelism.
    """
    cut = isinstance(model, Transformer)
    again = ("none", "selective" if model.flash else "attention", "full") if cut else ("none", "full")
    return [
        (sharding, recompute, schedule, shared)
        for sharding in ("none", "zero_1", "zero_2", "zero_3")
        for recompute in again
        for schedule in (("1f1b", "interleaved", "zero_bubble") if cut else ("1f1b",))
        for shared in ((False, True) if cut else (False,))
    ]


def _powers(most: float) -> list[int]:
    return [2**k for k in range(int(np.log2(max(most, 1))) + 1)]


def _grid(model: Workload, layout: Layout, count: int, node_size: int) -> dict[str, np.ndarray]:
    """List the ways of dividing a model and its batch among ``count`` devices that the search for the best layout tries.

    Returns:
        A dictionary from the name of each layout setting to an array. Element i of all arrays together describes candidate i.
        The settings are the degrees of tensor, pipeline, data, context and expert parallelism, the micro-batch size and the
        number of virtual pipeline stages.
    """
    batch = int(np.max(layout.global_batch))
    rows = []
    tensor, stages, experts, contexts = [1], [1], [1], [1]
    if isinstance(model, Transformer):
        layers = int(np.max(model.layers))
        tensor = _powers(min(node_size, count))
        stages = sorted(
            {p for p in range(1, min(layers + 2, count) + 1) if layers % p == 0 or (layers + 2) % p == 0}
        )
        if np.max(model.sequence) >= LONG:
            contexts = _powers(min(count, 64))
        if model.moe is not None:
            experts = _powers(min(int(np.max(model.moe.experts)), count))
    for tp, pp, cp in itertools.product(tensor, stages, contexts):
        dp, rest = divmod(count, tp * pp * cp)
        if rest or not dp or batch % dp:
            continue
        for ep, micro in itertools.product(experts, _powers(batch // dp)):
            rows += [(tp, pp, dp, cp, ep, micro, virtual) for virtual in ((1, 2, 4, 8) if pp > 1 else (1,))]
    columns = np.array(rows, float).reshape(-1, 7).T
    return dict(zip(("tp", "pp", "dp", "cp", "ep", "micro_batch", "virtual"), columns, strict=True))


def _take(layout: Layout, keep: np.ndarray) -> Layout:
    numbers: dict[str, Any] = {
        name: np.asarray(value)[keep]
        for name, value in vars(layout).items()
        if isinstance(value, np.ndarray) and value.shape == keep.shape
    }
    return replace(layout, **numbers)


def _candidates(tried: Layout, result: Estimate, count: int, size: int) -> list[LayoutCandidate]:
    per_s, used, mfu, fits = (
        np.broadcast_to(np.asarray(value), (size,))
        for value in (result.tokens_per_s, result.memory.total_bytes, result.mfu, result.memory.fits)
    )
    found = []
    # The throughput is 0 if failures are much more frequent than checkpoints.
    for index in np.flatnonzero(fits & (per_s > 0)):
        numbers: dict[str, Any] = {
            name: int(value[index])
            for name, value in vars(tried).items()
            if isinstance(value, np.ndarray) and value.shape == (size,)
        }
        found.append(
            LayoutCandidate(
                replace(tried, **numbers),
                count,
                float(per_s[index]),
                float(used[index]),
                1e6 * count / float(per_s[index]),
                float(mfu[index]),
            )
        )
    return found
