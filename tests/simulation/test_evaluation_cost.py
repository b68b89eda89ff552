"""The warning about a run whose evaluation would take far longer than its training."""

import numpy as np
import pytest

import decentral
from decentral import Record, RunWarning, StopAtGradients
from decentral.simulation.api import prepare
from decentral.topology import named


def prepared(gradients=100, record=None, **options):
    """Set up a run with 1,000 validation batches, without executing it.

    Warnings are errors in tests.
    """
    x = np.ones((2000, 1), np.float32)
    problem = decentral.Problem.from_loss(
        lambda params, state, batch, key: ((batch @ params).mean(), state),
        np.ones(1, np.float32),
        x,
        n=2,
        batch_size=2,
        eval_batch_size=2,
        validation=x,
        **options,
    )
    algorithm = decentral.SGD({"kind": "sgd", "learning_rate": 0.1})
    arguments = problem, named("complete", n=2), algorithm, decentral.AllReduce()
    return prepare(
        *arguments, stop=StopAtGradients(gradients), record=record, executor="sequential"
    )


@pytest.mark.slow
def test_default_records_of_a_large_validation_set_are_reported_before_the_run():
    # The last of 101 evaluations of 2,000 samples also covers the workers' one model.
    with pytest.warns(RunWarning, match="204,000") as caught:
        run = prepared()
    assert run.setup.event_warnings == (str(caught[0].message),)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"record": Record(count=10)},
        {"record": Record(evaluate=False)},
        {"eval_samples": 100},
        {"gradients": 12_000},
    ],
)
def test_short_or_proportionate_evaluation_is_not_reported(options):
    assert prepared(**options).setup.warnings == ()
