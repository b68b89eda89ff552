"""Closed-form idle times of pipeline schedules, including PETRA and feedback alignment.

All stages are assumed to be equally fast. Times refer to one stage and may be in any unit.
"""

from __future__ import annotations

import numpy as np

from decentral._internal.units import Numeric
from decentral.errors import check_choice
from decentral.protocol.pipelines.feedback_times import FeedbackTimes, dfa_times

__all__ = ["FeedbackTimes", "bubble_s", "dfa_times"]

SCHEDULES = ("1f1b", "gpipe", "interleaved", "zero_bubble", "dualpipe")
"""The names of the synchronous pipeline schedules.

PETRA and DFA use the separate schedules "petra" and "dfa".
"""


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

    Let p be the number of stages. For one micro-batch on one stage, let t_f be the time of the
    forward pass and t_b that of the backward pass. Let t_w be the part of t_b that computes the
    weight gradients. The bubble of each schedule is:

    * "gpipe" and "1f1b": (p - 1)(t_f + t_b), for any number of micro-batches.
    * "interleaved": (p - 1)(t_f + t_b) / ``virtual`` (Narayanan et
      al., https://arxiv.org/abs/2104.04473).
    * "zero_bubble": (p - 1)(t_f + t_b - 2 t_w). This is ZB-H1 of Qi et al.
      (https://arxiv.org/abs/2401.10241), which needs the memory of 1F1B.
    * "dualpipe": (p/2 - 1)(t_fb + t_b - 3 t_w) (DeepSeek-V3, https://arxiv.org/abs/2412.19437). An
      overlapped forward and backward pass is assumed to take t_fb = t_f + t_b.
    * "petra": 0, because the pipeline never drains.
    * "dfa" (direct feedback alignment): (p - 1) t_f, because all stages run backward at the same
      time once the error is known.

    The formulas of 1F1B, zero-bubble and DualPipe were checked against the table
    in https://github.com/deepseek-ai/DualPipe.

    Args:
        schedule: The name of the schedule.
        micro_batches: The number of micro-batches per step. The result does not depend on it, as
            long as it is positive. With 0 micro-batches, the result is 0 for every schedule
            except "dualpipe".
        stages: The number of stages p.
        forward_s: The time t_f of one micro-batch's forward pass on one stage.
        backward_s: The time t_b of one micro-batch's backward pass, for the gradients of both
            inputs and weights.
        weight_s: The part t_w of ``backward_s`` that computes the gradients of the weights.
        virtual: The number of virtual stages per device. Leave it at 1 unless the schedule
            is "interleaved".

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
        np.asarray(micro_batches) > 0,
        (np.asarray(stages, float) - 1) / virtual * delay_per_stage_s,
        0.0,
    )
