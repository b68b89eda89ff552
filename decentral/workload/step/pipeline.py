"""Closed-form idle times of pipeline schedules, including PETRA and direct feedback alignment (DFA).

All stages are assumed to be equally fast. Times refer to one stage and may be in any unit.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from decentral.errors import check_choice, check_integer
from decentral.workload.step.checks import Numeric

__all__ = ["FeedbackTimes", "bubble_s", "dfa_times"]

SCHEDULES = ("1f1b", "gpipe", "interleaved", "zero_bubble", "dualpipe")
"""The names of the synchronous pipeline schedules. PETRA and DFA use the separate schedules "petra" and "dfa"."""


def bubble_s(
    schedule: str,
    micro_batches: Numeric,
    stages: Numeric,
    forward_s: Numeric,
    backward_s: Numeric,
    weight_s: Numeric = 0.0,
    virtual: Numeric = 1,
) -> Numeric:
    """Return the pipeline bubble, which is the idle time of one stage in one step, in seconds.

    Let p be the number of stages. For one micro-batch on one stage, let t_f be the time of the forward pass and t_b that of the
    backward pass. Let t_w be the part of t_b that computes the weight gradients. The bubble of each schedule is:

    * "gpipe" and "1f1b": (p - 1)(t_f + t_b), for any number of micro-batches.
    * "interleaved": (p - 1)(t_f + t_b) / ``virtual`` (Narayanan et al., https://arxiv.org/abs/2104.04473).
    * "zero_bubble": (p - 1)(t_f + t_b - 2 t_w). This is ZB-H1 of Qi et al. (https://arxiv.org/abs/2401.10241), which needs the
      memory of 1F1B.
    * "dualpipe": (p/2 - 1)(t_fb + t_b - 3 t_w) (DeepSeek-V3, https://arxiv.org/abs/2412.19437). An overlapped forward and
      backward pass is assumed to take t_fb = t_f + t_b.
    * "petra": 0, because the pipeline never drains.
    * "dfa" (direct feedback alignment): (p - 1) t_f, because all stages run backward at the same time once the error is known.

    The formulas of 1F1B, zero-bubble and DualPipe were checked against the table in https://github.com/deepseek-ai/DualPipe.

    Args:
        schedule: The name of the schedule.
        micro_batches: The number of micro-batches per step. The result does not depend on it, as long as it is positive.
            With 0 micro-batches, the result is 0 for every schedule except "dualpipe".
        stages: The number of stages p.
        forward_s: The time t_f of one micro-batch's forward pass on one stage.
        backward_s: The time t_b of one micro-batch's backward pass, for the gradients of both inputs and weights.
        weight_s: The part t_w of ``backward_s`` that computes the gradients of the weights.
        virtual: The number of virtual stages per device. Leave it at 1 unless the schedule is "interleaved".

    Raises:
        InvalidInput: The schedule is unknown.
    """
    check_choice("parallelism.schedule", schedule, (*SCHEDULES, "petra", "dfa"))
    delay_per_stage_s = np.asarray(forward_s + backward_s, float)
    if schedule == "petra":
        return np.zeros_like(delay_per_stage_s)
    if schedule == "dfa":
        delay_per_stage_s = np.asarray(forward_s, float)
    if schedule == "zero_bubble":
        delay_per_stage_s = np.maximum(delay_per_stage_s - 2 * weight_s, 0.0)
    elif schedule == "dualpipe":
        delay_per_stage_s = np.maximum(delay_per_stage_s + backward_s - 3 * weight_s, 0.0)
        return np.maximum(np.asarray(stages, float) / 2 - 1, 0.0) * delay_per_stage_s
    return np.where(
        np.asarray(micro_batches) > 0, (np.asarray(stages, float) - 1) / virtual * delay_per_stage_s, 0.0
    )


class FeedbackTimes(NamedTuple):
    """The duration of a training step of direct feedback alignment in a pipeline, as returned by ``dfa_times``.

    In a step, each pipeline stage runs a forward pass and an *update* for every micro-batch. An update computes the gradients of
    the stage's weights. The two attributes have the same time unit (such as seconds) as the arguments of ``dfa_times``.

    Attributes:
        makespan: The time from the first forward pass of a step to the last update of any stage.
        period: The time between the starts of two consecutive steps. It can be shorter than the makespan, because a stage starts
            the next step without waiting for the updates of the other stages.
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
    """Return the duration of a step of direct feedback alignment in a pipeline, assuming that communication takes no time.

    The pipeline has p equal stages, and a step has m micro-batches. Each stage first runs all its forward passes. The output
    error of each micro-batch is multiplied by a random matrix (projected) and sent to all stages. A stage then computes its
    weight gradients for that micro-batch, which is called an update here.

    The function returns two times. The *makespan* is the time from the first forward pass to the last update. The *period* is the
    time between the starts of two consecutive steps. Each is limited either by the total work of one stage or by the arrival of
    the projected errors, whichever takes longer.

    For example, let ``streams = 1`` and ``feedback = 0``, and let t_f and t_w be the times of a forward pass and of an update:

    * The makespan is (p - 1) t_f + m (t_f + t_w). The first term is a stage's idle time (see :func:`bubble_s`).
    * The period is m (t_f + t_w) + max(0, (p - m) t_f, (p - 1) t_f - (m - 1) t_w). No stage is idle if t_f = t_w and m >= p.

    Args:
        micro_batches: The number of micro-batches m.
        stages: The number of stages p.
        forward: The time t_f of one micro-batch's forward pass on one stage.
        update: The time t_w of one micro-batch's update on one stage.
        feedback: The time to project one error. A single projector serves all errors in order of arrival.
        streams: 1 if a stage runs one pass at a time, or 2 if it runs a forward pass and an update concurrently.

    Returns:
        The makespan and the period, in the unit of ``forward``.

    Raises:
        InvalidInput: There are no micro-batches, or fewer than two stages.
    """
    check_integer("micro_batches", micro_batches, 1)
    check_integer("stages", stages, 2)
    later_batches = micro_batches - 1
    if streams == 1:
        work_bound = micro_batches * (forward + update)
    else:
        slower_pass = max(forward, update)
        work_bound = forward + update + later_batches * slower_pass
    first_error = stages * forward + feedback
    error_bound = first_error + max(micro_batches * update, later_batches * max(forward, feedback) + update)
    return FeedbackTimes(
        makespan=max((stages - 1) * forward + work_bound, error_bound), period=max(work_bound, error_bound)
    )
