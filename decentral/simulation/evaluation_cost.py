"""A warning for a run in which evaluating the metrics would be slow and would take much longer than training."""

from __future__ import annotations

from decentral.problem.evaluation import PASSES_PER_GRADIENT
from decentral.simulation.setup import Setup

COST_RATIO = 3
"""The ratio of evaluation cost to training cost at which a warning is issued, provided that evaluation is also slow."""


def evaluation_warning(setup: Setup) -> str | None:
    """Return a warning if evaluation would take far longer than training.

    It counts samples instead of timing them, so it is the same on every machine.
    """
    problem = setup.problems[0]
    record = setup.record
    events = setup.events
    if problem.samples_per_evaluation is None or not record.evaluate:
        return None
    assert events is not None
    # If any event involves a server, its single model takes the place of the workers' models.
    has_server_model = any(
        operand.bank == "server" for op in events.ops if events.counts[op.name] for operand in op.operands
    )
    worker_models = min(record.evaluated_workers(problem), 1 if has_server_model else problem.n_workers)
    models = 1 + worker_models  # The average model is always evaluated.
    evaluated_samples = len(setup.seeds) * record.number * models * problem.samples_per_evaluation
    trained_samples = float(events.gradients_of_workers.sum()) * problem.samples_per_gradient
    # Both costs are counted in forward passes of one sample.
    if not 0 < COST_RATIO * PASSES_PER_GRADIENT * trained_samples <= evaluated_samples:
        return None
    if not problem.is_slow_to_evaluate(evaluated_samples):
        return None
    cost_ratio = evaluated_samples / (PASSES_PER_GRADIENT * trained_samples)
    return (
        f"evaluation will take about {cost_ratio:,.0f} times as long as training, because "
        f"{record.number} records evaluate {evaluated_samples:,} samples in total and the run trains on "
        f"{trained_samples:,.0f}. Use fewer records, as in Record(count=10), or give the problem a smaller "
        "eval_samples."
    )
