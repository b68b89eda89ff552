"""Pipelines in closed form: schedules with a flush, and PETRA, which has none.

Times are those of one stage, in any unit; all stages are equal.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from decentral.errors import check_choice, check_integer

__all__ = ["FeedbackTimes", "bubble_s", "dfa_times"]

SCHEDULES = ("1f1b", "gpipe", "interleaved", "zero_bubble", "dualpipe")
"""Of synchronous pipelines; PETRA and DFA have their own, "petra" and "dfa"."""


def bubble_s(
    schedule: str,
    micro_batches: Any,
    stages: Any,
    forward_s: Any,
    backward_s: Any,
    weight_s: Any = 0.0,
    virtual: Any = 1,
) -> Any:
    """Seconds in which a stage of a pipeline has nothing to do, in one step.

    Args:
        schedule: "gpipe" or "1f1b": (p - 1)(t_f + t_b), whatever ``micro_batches`` is; "interleaved": that divided by the
            ``virtual`` stages of a device (Narayanan et al., arXiv 2104.04473); "zero_bubble": (p - 1)(t_f + t_b - 2 t_w),
            ZB-H1 of Qi et al. (arXiv 2401.10241, recalled), at the memory of 1F1B; "dualpipe": (p/2 - 1)(t_fb + t_b - 3 t_w),
            with t_fb = t_f + t_b for a pass each way at once (DeepSeek-V3, arXiv 2412.19437, recalled); "petra": none;
            "dfa": (p - 1) t_f, stages go backward at once when the error is there.
        micro_batches: m; where it is 0 nothing is idle.
        stages: p.
        forward_s: of one micro-batch on one stage.
        backward_s: the same, gradients of inputs and of parameters.
        weight_s: the latter's part of ``backward_s``.
        virtual: stages of one device.

    Raises:
        InvalidInput: another schedule.
    """
    check_choice("parallelism.schedule", schedule, (*SCHEDULES, "petra", "dfa"))
    each = np.asarray(forward_s + backward_s, float)
    if schedule == "petra":
        return np.zeros_like(each)
    if schedule == "dfa":
        each = np.asarray(forward_s, float)
    if schedule == "zero_bubble":
        each = np.maximum(each - 2 * weight_s, 0.0)
    elif schedule == "dualpipe":
        each = np.maximum(each + backward_s - 3 * weight_s, 0.0)
        return np.maximum(np.asarray(stages, float) / 2 - 1, 0.0) * each
    return np.where(np.asarray(micro_batches) > 0, (np.asarray(stages, float) - 1) / virtual * each, 0.0)


class FeedbackTimes(NamedTuple):
    """Times of direct feedback alignment in a pipeline, in the unit of its passes.

    Attributes:
        makespan: from the first forward pass of a step to the last update of any stage.
        period: between the beginnings of two steps, each with its own parameters. A stage that is done with its updates goes on
            with the next step, for it needs nothing from the others but their activations.
    """

    makespan: float
    period: float


def dfa_times(
    micro_batches: int,
    stages: int,
    forward: float = 1.0,
    update: float = 1.0,
    feedback: float = 0.0,
    streams: int = 1,
) -> FeedbackTimes:
    """A step of m micro-batches in p equal stages: forward first, then updates as errors come; messages take no time.

    With one stream (a stage does one pass at a time) and no ``feedback`` the makespan is (p - 1) t_f + m (t_f + t_w), i.e.
    that of m batches and :func:`bubble_s`; the period is m (t_f + t_w) + max(0, (p - m) t_f, (p - 1) t_f - (m - 1) t_w): with
    equal passes and m >= p steps have no bubble. All from the same two bounds: a stage's own passes, and errors that
    leave the last stage, and the unit, one after the other (derived).

    Args:
        micro_batches: m.
        stages: p.
        forward: t_f, of a micro-batch at one stage.
        update: t_w, gradients of parameters alone.
        feedback: what one unit that projects all errors takes for each; first come first served.
        streams: 2: a stage goes forward and updates at the same time.

    Raises:
        InvalidInput: fewer than one micro-batch or two stages.
    """
    check_integer("micro_batches", micro_batches, 1)
    check_integer("stages", stages, 2)
    more = micro_batches - 1
    own = (
        micro_batches * (forward + update) if streams == 1 else forward + update + more * max(forward, update)
    )
    errors = stages * forward + feedback
    errors += max(micro_batches * update, more * max(forward, feedback) + update)
    return FeedbackTimes(max((stages - 1) * forward + own, errors), max(own, errors))
