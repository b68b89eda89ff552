"""The rules of a verdict: which methods it ranks, and which default settings decide it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

from decentral._internal.units import format_number
from decentral.algorithm.base import settings_of
from decentral.cost.methods import MethodPrice, on_devices, tokens_per_s
from decentral.cost.pricing import LONGEST_MIXING_STEPS
from decentral.cost.site_groups import joined
from decentral.cost.trust import tie_ratio
from decentral.protocol import Rendezvous, Rounds

LARGEST_BATCH_FACTOR = 4.0
"""The most that a method may enlarge the batch of an update and still be ranked by throughput."""
BUSY_SHARE = 0.9
"""The share of the time spent on computing for which notes suggest a period or an exchange rate."""


def batch_factor(result: MethodPrice) -> float:
    """Return the batch of a method's update, divided by that of plain all-reduce."""
    step, _ = on_devices(result)
    if step.stages > 1:  # The gradients of a pipeline are micro-batches.
        return 1.0
    assert result.update_batch is not None
    plain_batch = result.methods.cluster.job.global_batch or step.batch * result.workers
    return result.update_batch / plain_batch


def outgrows_batch(result: MethodPrice) -> bool:
    """Return whether a method's updates are too large for its throughput to rank it."""
    return round(batch_factor(result), 1) > LARGEST_BATCH_FACTOR


def leaders(rates: Mapping[str, float]) -> list[str]:
    """List the methods whose throughput is the highest, within the error of the model."""
    return [name for name, rate in rates.items() if tie_ratio() * rate >= max(rates.values())]


def faster_unless(label: str, limits: Mapping[str, float], tokens: str) -> str:
    """Say that a method is faster than its rivals, unless its tokens exceed a rival's limit."""
    rival, *others = limits
    verdict = (
        f"{label} is faster than {rival} unless it needs over {limits[rival]:.3g} times {tokens}"
    )
    further = ", ".join(f"{limits[other]:.3g} times against {other}" for other in others)
    return f"{verdict} ({further})." if others else f"{verdict}."


def deciding_defaults(
    ranked: Sequence[MethodPrice], unranked: Sequence[MethodPrice]
) -> Iterator[str]:
    """Yield a sentence if another batch or period could change the fastest methods.

    Only a batch or a period that the user has not chosen counts. The methods in ``unranked``
    are fast enough to lead, but are left out of the verdict.
    """
    job = ranked[0].methods.cluster.job
    has_default_batch = job.model is not None and not (job.batch or job.global_batch)
    periods = {result.name: _default_period(result) for result in ranked}
    rates = {result.name: tokens_per_s(result) for result in ranked}
    highest_rates = dict(rates)
    leader_waits = False
    for result in ranked:
        period = periods[result.name]
        if not (has_default_batch or period):
            continue
        waiting_s = result.step_s - _shortest_step_s(result)
        # A leader that waits for its messages would fall behind with a smaller batch or period.
        if result.name in leaders(rates):
            leader_waits |= result.step_s > tie_ratio() * (result.step_s - waiting_s)
        if period and not has_default_batch:
            # The longest period that is still ranked removes only a part of the wait.
            waiting_s *= 1 - period / LONGEST_MIXING_STEPS
        highest_rates[result.name] *= result.step_s / (result.step_s - waiting_s)
    is_settled = len(ranked) == 1 or (leaders(highest_rates) == leaders(rates) and not leader_waits)
    # With a larger batch, the links would carry more exchanges per update.
    contenders = [*unranked, *(result for result in ranked if result.name in leaders(rates))]
    batch_limits_mixing = has_default_batch and any(
        result.misses_exchanges for result in contenders
    )
    if is_settled and not batch_limits_mixing:
        return
    defaults = [f"the default batch of {_default_batch(ranked[0])}"] if has_default_batch else []
    labels_by_period: dict[int, list[str]] = {}
    for result in ranked:
        if period := periods[result.name]:
            labels_by_period.setdefault(period, []).append(result.label)
    defaults += [
        f"the default period of {period} local steps in {joined(labels)}"
        for period, labels in labels_by_period.items()
    ]
    yield (
        f"This ranking depends on {joined(defaults)}, so decentral plan, which also counts the "
        "tokens that a method needs, may name another winner."
    )


def _default_batch(result: MethodPrice) -> str:
    """Describe the default batch, which is the same for all workers even if their GPUs differ."""
    methods = result.methods
    cluster, _ = methods.placed(methods.workers)
    devices = {worker.devices for worker in cluster.hardware}
    holder, holder_devices = ("GPU", 1) if len(devices) == 1 else ("worker", math.lcm(*devices))
    step, _ = on_devices(result)
    size = methods.cluster.job.gradient_batch(holder_devices, 1) * (step.sequence or 1)
    return f"{size:,.0f} {step.unit} per {holder}"


def _default_period(result: MethodPrice) -> int | None:
    """Return a method's local steps if it has several, and the user has not chosen them."""
    methods = result.methods
    local_steps = settings_of(methods.spec.algorithms[result.name]).get("local_steps", 1)
    is_chosen = "local_steps" in methods.table_of(result.name) or any(
        getattr(result.protocol, name, None) for name in ("local_steps", "round_s")
    )
    return None if is_chosen or local_steps == 1 else local_steps


def _shortest_step_s(result: MethodPrice) -> float:
    """Return the time per step that remains if a method communicates very rarely."""
    step, _ = on_devices(result)
    if step.stages > 1:
        return result.step_s
    computing_s = _slowest_gradient_s(result) / result.useful_share
    return min(result.step_s, computing_s) - float(step.estimate.parts.get("data parallel", 0.0))


def _slowest_gradient_s(result: MethodPrice) -> float:
    environment = result.environment
    speeds = environment.cluster_or_default.speed_of(result.workers, environment.seed)
    return result.compute_s * float(speeds.mean() / speeds.min())


def busy_setting(result: MethodPrice) -> Iterator[str]:
    """Yield the period or the exchange rate with which workers would compute 90% of the time.

    There is none if the workers already do, or if they wait that long for stragglers.
    """
    protocol = result.protocol
    longest_step_s = result.compute_s / BUSY_SHARE
    goal = f"the workers would compute {BUSY_SHARE:.0%} of the time"
    waits_for_exchanges = isinstance(protocol, Rendezvous) and protocol.waits_for_exchanges
    if result.requested_exchanges and result.misses_exchanges and not waits_for_exchanges:
        rate = result.requested_exchanges * longest_step_s / result.requested_step_s
        yield (
            f"At {_rounded(rate)} exchanges per step, {goal} and make all their exchanges, but "
            "the mixing time may be longer."
        )
        return
    slowest_s = _slowest_gradient_s(result)
    if not slowest_s < longest_step_s < result.fault_free_step_s:
        return
    # The wait per step falls in proportion to the number of messages.
    factor = (result.fault_free_step_s - slowest_s) / (longest_step_s - slowest_s)
    settings = settings_of(result.methods.spec.algorithms[result.name])
    has_period = "local_steps" in settings
    if waits_for_exchanges and result.exchanges:
        # This is only a bound, because rarer exchanges also wait longer for a partner.
        rate = _rounded(result.exchanges / factor)
        yield f"The rate would have to fall below {rate} exchanges per step before {goal}."
    elif has_period and type(protocol) is Rounds and not (protocol.overlap or protocol.round_s):
        local_steps = protocol.local_steps or result.environment.requirements.local_steps
        fragments = settings.get("fragments", 1)  # Their number must divide the period.
        period = fragments * math.ceil(_two_digits(math.ceil(factor * local_steps)) / fragments)
        caveat = ""
        if period > LONGEST_MIXING_STEPS:
            caveat = f", but the verdict ranks no period above {LONGEST_MIXING_STEPS:g}"
        yield f"With a period of about {period:,} local steps, {goal}{caveat}."


def _two_digits(value: float) -> float:
    return float(f"{value:.2g}")


def _rounded(value: float) -> str:
    return format_number(_two_digits(value), "")
