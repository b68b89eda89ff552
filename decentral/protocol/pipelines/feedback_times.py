"""The duration of a step of direct feedback alignment in a pipeline, in closed form."""

from __future__ import annotations

from typing import NamedTuple

from decentral.errors import check_integer


class FeedbackTimes(NamedTuple):
    """The duration of a step of direct feedback alignment in a pipeline, from ``dfa_times``.

    In a step, each pipeline stage runs a forward pass and an *update* for every micro-batch. An
    update computes the gradients of the stage's weights. The two attributes have the same time unit
    (such as seconds) as the arguments of ``dfa_times``.

    Attributes:
        makespan: The time from the first forward pass of a step to the last update of any stage.
        period: The time between the starts of two consecutive steps. It can be shorter than the
            makespan, because a stage starts the next step without waiting for the updates of
            the other stages.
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
    """Return the duration of a step of feedback alignment in a pipeline with instant links.

    The pipeline has p equal stages, and a step has m micro-batches. Each stage first runs all its
    forward passes. The output error of each micro-batch is multiplied by a random matrix
    (projected) and sent to all stages. A stage then computes its weight gradients for that
    micro-batch, which is called an update here.

    The function returns two times. The *makespan* is the time from the first forward pass to the
    last update. The *period* is the time between the starts of two consecutive steps. Each is
    limited either by the total work of one stage or by the arrival of the projected errors,
    whichever takes longer.

    For example, let ``streams = 1`` and ``feedback = 0``, and let t_f and t_w be the times of a
    forward pass and of an update:

    * The makespan is (p - 1) t_f + m (t_f + t_w). The first term is a stage's idle time.
    * The period is m (t_f + t_w) + max(0, (p - m) t_f, (p - 1) t_f - (m - 1) t_w). No stage is idle
      if t_f = t_w and m >= p.

    Args:
        micro_batches: The number of micro-batches m.
        stages: The number of stages p.
        forward: The time t_f of one micro-batch's forward pass on one stage.
        update: The time t_w of one micro-batch's update on one stage.
        feedback: The time to project one error. A single projector serves all errors in
            order of arrival.
        streams: 1 if a stage runs one pass at a time, or 2 if it runs a forward pass and an
            update concurrently.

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
    error_bound = first_error + max(
        micro_batches * update, later_batches * max(forward, feedback) + update
    )
    return FeedbackTimes(
        makespan=max((stages - 1) * forward + work_bound, error_bound),
        period=max(work_bound, error_bound),
    )
