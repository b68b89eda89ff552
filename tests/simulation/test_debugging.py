"""Debugging in a notebook: real values without jit, callbacks that read, record and stop,
and continued runs.
"""

import signal
import sys

import jax
import numpy as np
import pytest

import decentral
from decentral import InvalidInput, Record
from decentral.errors import Interrupted, NotHeld, StopRun
from tests.helpers import models

QUADRATIC = decentral.problem.quadratic(n=4, d=3, heterogeneity=1.0)
EXECUTORS = pytest.mark.parametrize("executor", ["batched", "sequential"])


def run(algorithm=None, stop=4.0, **options):
    options = {"record": Record(count=int(stop)), "seeds": 2} | options
    return decentral.simulate(
        QUADRATIC, "ring", algorithm or decentral.A2CiD2(), stop=stop, **options
    )


def stop_at_2_s(evaluation):
    if evaluation.record == 2:
        raise StopRun


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("base", "is_model"),
    [
        (decentral.Gossip, False),
        (decentral.Gossip, True),
        (decentral.SGD, True),
    ],
)
def test_without_jit_prints_and_breakpoints_see_only_real_values(
    base, is_model, monkeypatch, capsys
):
    @decentral.pytree
    class Watched(base):
        def update(self, state, gradient, key):
            print(jax.tree.leaves(gradient)[0].sum())
            breakpoint(gradient)
            return super().update(state, gradient, key)

    seen = []
    monkeypatch.setattr(sys, "breakpointhook", seen.append)
    problem = models.network(4) if is_model else QUADRATIC
    with jax.disable_jit():
        result = decentral.simulate(
            problem, "complete", Watched(0.01), stop=2.0, record=Record(count=1)
        )
        with pytest.raises(InvalidInput, match="disable_jit"):
            run(executor="batched")
    printed = [float(line) for line in capsys.readouterr().out.splitlines()]
    assert len(printed) == len(seen) == result.metrics["updates"][0, -1] > 0


@pytest.mark.slow
@EXECUTORS
def test_a_callback_reads_the_states_and_records_a_metric(executor):
    def spread(evaluation):
        if evaluation.record:
            evaluation.metrics["spread"] = evaluation.states.x.reshape(2, 4, 3).var(1).sum(1)

    later = []
    metrics = run(decentral.Gossip(0.1), executor=executor, callback=[spread, later.append]).metrics
    assert np.isnan(metrics["spread"][:, 0]).all()
    np.testing.assert_allclose(metrics["spread"][:, 1:], metrics["consensus_distance"][:, 1:])
    assert "spread" in later[-1].metrics
    with pytest.raises(NotHeld, match="during the callback"):
        _ = later[0].states


@pytest.mark.slow
def test_a_metric_needs_one_number_per_seed():
    with pytest.raises(InvalidInput, match="one number per seed"):
        run(callback=lambda evaluation: evaluation.metrics.update(mine=1.0))


@pytest.mark.slow
@EXECUTORS
def test_a_stopped_run_equals_a_shorter_one_and_can_be_continued(executor):
    stopped = run(executor=executor, callback=stop_at_2_s)
    assert stopped.info["stopped"]
    np.testing.assert_allclose(stopped.model(1), run(stop=2.0, executor=executor).model(1))
    continued = run(executor=executor, resume_from=stopped)
    np.testing.assert_allclose(continued.metrics["loss"], run(executor=executor).metrics["loss"])


@pytest.mark.slow
def test_a_stopped_comparison_is_saved(tmp_path):
    def record_and_stop(evaluation):
        evaluation.metrics["mine"] = evaluation.record
        if evaluation.name == "gossip":
            stop_at_2_s(evaluation)

    algorithms = [decentral.Gossip(), decentral.A2CiD2()]
    options = {"stop": 4.0, "record": Record(count=4), "seeds": 1, "callback": record_and_stop}
    decentral.compare(QUADRATIC, "ring", algorithms, out=tmp_path, **options).table()
    assert [result.metrics["mine"].max() for result in decentral.load(tmp_path)] == [2, 4]


@pytest.mark.slow
@EXECUTORS
@pytest.mark.usefixtures("_listens_to_ctrl_c")
def test_ctrl_c_keeps_the_result_so_far(executor):
    def press(evaluation):
        if evaluation.record == 2:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(Interrupted) as caught:
        run(executor=executor, callback=press)
    np.testing.assert_allclose(
        caught.value.result.model(), run(stop=2.0, executor=executor).model()
    )
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.slow
@EXECUTORS
def test_a_run_continues_with_another_learning_rate(executor):
    first = run(decentral.Gossip(0.1), stop=2.0, executor=executor)
    frozen = run(decentral.Gossip(0.0), resume_from=first, executor=executor)
    np.testing.assert_array_equal(frozen.metrics["loss"][:, :3], first.metrics["loss"])
    np.testing.assert_allclose(decentral.resume(frozen, stop=6.0).model(), first.model())


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        {"algorithm": decentral.A2CiD2()},
        {"algorithm": decentral.Gossip({"kind": "adam", "learning_rate": 0.1})},
        {"executor": "sequential"},
        {"initial": np.ones(3)},
    ],
)
def test_a_continuation_never_starts_again(change):
    first = run(decentral.Gossip(0.1), stop=2.0)
    with pytest.raises(InvalidInput, match="omit resume_from"):
        run(**{"algorithm": decentral.Gossip(0.1)} | change, resume_from=first)


@pytest.mark.slow
def test_the_trace_and_the_totals_of_a_stopped_run_end_with_its_metrics():
    result = run(decentral.DPSGD(0.01), callback=stop_at_2_s)
    assert result.trace.horizon_s == result.metrics["time_s"][0, -1] == 2.0
    assert result.trace.gradients_of_workers.sum() == result.metrics["gradients"][:, -1].sum()
    assert result.info["counts"]["mix"] == result.metrics["rounds"][:, -1].sum()
