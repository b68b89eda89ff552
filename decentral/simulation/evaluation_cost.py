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
    has_one_model = any(
        operand.bank == "server" for op in events.ops if events.counts[op.name] for operand in op.operands
    )
    worker_models = min(record.evaluated_workers(problem), 1 if has_one_model else problem.n_workers)
    models = 1 + worker_models  # The average model is always evaluated.
    samples = len(setup.seeds) * record.number * models * problem.samples_per_evaluation
    trained_samples = float(events.gradients_of_workers.sum()) * problem.samples_per_gradient
    if not 0 < COST_RATIO * PASSES_PER_GRADIENT * trained_samples <= samples:
        return None
    if not problem.is_slow_to_evaluate(samples):
        return None
    return (
        f"evaluation will take about {samples / (PASSES_PER_GRADIENT * trained_samples):,.0f} times as long as training, because "
        f"{record.number} records evaluate {samples:,} samples in total and the run trains on {trained_samples:,.0f}. Use fewer "
        "records, as in Record(count=10), or give the problem a smaller eval_samples."
    )
