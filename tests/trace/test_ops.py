"""Every event type (op) gives the same result in batches as in sequential execution."""

import dataclasses

import jax
import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import decentral
from decentral import A2CiD2, Gossip, Record, problem
from decentral.executor.batched.schedule import make_plan
from decentral.trace.groups import Groups
from decentral.trace.merging import merge
from decentral.trace.trace import Trace
from tests.helpers.errors import raises_invalid
from tests.helpers.random_traces import ANSWERED, GROUPS, NAMES, RING, N, matrix, traces
from tests.helpers.series import in_series

# Random traces may have overlapping exchanges. Both executors then use the weight 1, which is all
# that matters here.
pytestmark = pytest.mark.filterwarnings("ignore:These events have overlapping exchanges")
# every example compiles: shrinking one would take minutes
NO_SHRINKING = (
    Phase.explicit,
    Phase.reuse,
    Phase.generate,
)
ALGORITHM = A2CiD2(
    optimizer={"kind": "sgd", "learning_rate": 0.1, "momentum": 0.9}, eta=0.3, alpha_tilde=0.9
)


def final(trace, executor, algorithm=ALGORITHM, task=None):
    task = task or problem.quadratic(n=N, d=3, noise=0.3, seed=1)
    record = Record(events=(len(trace),), states=True, evaluate=False)
    with in_series(executor == "serial"):
        executor = "batched" if executor == "serial" else executor
        result = decentral.replay(trace, task, algorithm, record=record, executor=executor)
    return np.concatenate([np.asarray(leaf).ravel() for leaf in jax.tree.leaves(result.states[-1])])


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore:.*no worker computed a gradient")
@settings(max_examples=10, deadline=None, phases=NO_SHRINKING)
@given(st.lists(traces(), min_size=1, max_size=2, unique_by=lambda t: t.seed_runs[0].seed))
def test_waves_are_events_one_by_one(copies):
    trace = merge(copies)
    eager = final(trace, "sequential")
    for executor in ("batched", "serial"):
        np.testing.assert_allclose(final(trace, executor), eager, rtol=1e-11, atol=1e-12)
    for index, alone in enumerate(copies):
        assert trace.of_seed(index).hash == alone.hash


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore:.*no worker computed a gradient")
@settings(max_examples=8, deadline=None, phases=NO_SHRINKING)
@given(traces((*ANSWERED, "gradient", "gradient_start", "gradient_commit")))
def test_a_server_and_workers(trace):
    algorithm = decentral.AsyncLocalSGD(ALGORITHM.optimizer, buffer=2, outer_momentum=0.5)
    eager = final(trace, "sequential", algorithm)
    for executor in ("batched", "serial"):
        np.testing.assert_allclose(final(trace, executor, algorithm), eager, rtol=1e-11, atol=1e-12)


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore:.*no (worker computed a gradient|gradient of)")
@pytest.mark.parametrize("has_server", [False, True])
@settings(max_examples=4, deadline=None, phases=NO_SHRINKING)
@given(data=st.data())
def test_a_pytorch_model_with_statistics_and_dropout(has_server, data):
    nn = pytest.importorskip("torch").nn
    pytest.importorskip("torch").manual_seed(0)
    layers = nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Dropout(0.3), nn.Linear(4, 2)
    inputs = np.random.default_rng(0).normal(size=(64, 3))
    samples = inputs, (inputs[:, 0] > 0).astype(int)
    task = decentral.Problem.from_torch(nn.Sequential(*layers).double(), samples, n=N, batch_size=8)
    # The gradients must be frequent to fill a wave.
    gradients = ("gradient", "gradient_start", "gradient_commit")
    names = (*ANSWERED, *gradients) if has_server else NAMES
    trace = merge(data.draw(st.lists(traces(names, favored=gradients), min_size=2, max_size=2)))
    algorithm = decentral.AsyncLocalSGD(ALGORITHM.optimizer, buffer=2) if has_server else ALGORITHM
    expected = final(trace, "sequential", algorithm, task)
    np.testing.assert_allclose(final(trace, "batched", algorithm, task), expected, atol=1e-9)


def trace_of(*events, seed=0, groups=GROUPS):
    """Return a trace with one event per second, from tuples ``(name, *operands)``."""
    names = list(dict.fromkeys(name for name, *_ in events))
    operands = [list(rest) + [-1] * (4 - len(rest)) for _, *rest in events]
    return Trace.from_arrays(
        np.arange(1.0, len(events) + 1),
        [names.index(name) for name, *_ in events],
        operands,
        n_workers=N,
        ops=names,
        groups=groups,
        seed=seed,
    )


GOSSIP = Gossip(optimizer={"kind": "sgd", "learning_rate": 0.5})
START = np.arange(float(N))[:, None] * np.ones(2)


def state(trace, algorithm=GOSSIP, initial=START):
    task = problem.quadratic(n=N, d=2, condition_number=1.0, seed=0)  # f_i = ||x - c_i||^2 / 2
    record = Record(events=(len(trace),), states=True, evaluate=False)
    centers = np.asarray(task.shards["center"])
    result = decentral.replay(trace, task, algorithm, initial=initial, record=record)
    return np.asarray(result.states[-1].x), centers


@pytest.mark.slow
def test_a_gradient_is_of_the_point_it_was_started_at():
    """Worker 0 starts a gradient at x = 0, and an exchange with worker 3 moves it to 1.5 before
    that gradient is applied.
    """
    x, c = state(trace_of(("gradient_start", 0, 0), ("exchange", 0, 3), ("gradient_commit", 0, 0)))
    np.testing.assert_allclose(x[0], 1.5 - 0.5 * (0.0 - c[0]))


@pytest.mark.slow
def test_paired_messages_conserve_the_sum_whatever_happens_in_between():
    events = [
        ("exchange_start", 0, 3, 0, 1),
        ("exchange", 0, 1),
        ("exchange_commit", 3, 1),
        ("exchange_commit", 0, 0),
    ]
    x, _ = state(trace_of(*events))
    np.testing.assert_allclose(x.sum(0), START.sum(0))
    # Worker 0 is at 0.5 after its exchange with worker 1, and adds half of the initial difference.
    np.testing.assert_allclose(x[0], 0.5 + 1.5)


@pytest.mark.slow
def test_a_message_is_applied_to_the_current_state():
    """Worker 0 sends 0.

    On arrival, worker 3 is at 2.5 and moves to the midpoint. The sum is not conserved.
    """
    x, _ = state(trace_of(("send", 0, 0), ("exchange", 2, 3), ("receive", 3, 0)))
    np.testing.assert_allclose(x[3], 1.25)
    np.testing.assert_allclose(x[0], 0.0)


@pytest.mark.slow
def test_what_is_canceled_dropped_or_abandoned_leaves_no_mark():
    events = [
        ("exchange_start", 0, 3, 0, 1),
        ("cancel", 0, 0),
        ("cancel", 3, 1),
        ("send", 1, 2),
        ("drop", 2, 2),
        ("gradient_start", 1, 3),
        ("abandon", 1, 3),
    ]
    x, _ = state(trace_of(*events))
    np.testing.assert_array_equal(x, START)


@pytest.mark.slow
def test_a_rejoining_worker_gets_a_neighbors_state_or_its_initial_state():
    x, _ = state(trace_of(("exchange", 0, 3), ("copy", 1, 0), ("reset", 3)))
    np.testing.assert_allclose(x, np.array([1.5, 1.5, 2.0, 3.0])[:, None] * np.ones(2))


@pytest.mark.slow
def test_a_mean_and_a_mixing_matrix():
    """Gossip moves halfway to the value that it receives.

    In table 2, worker 2 has a weight as a sender but receives nothing.
    """
    x, _ = state(trace_of(("average", 0, 2)))
    np.testing.assert_allclose(x[:, 0], [0.75, 1.25, 2.0, 2.25])
    x, _ = state(trace_of(("mix", 0, 0)))
    np.testing.assert_allclose(x, (START + RING @ START) / 2)


def test_group_ops_end_sections_and_seeds_share_them():
    copies = [
        trace_of(("gradient", 0), ("mix", 0, 0), ("gradient", 1), ("mix", 0, 1), seed=s)
        for s in (0, 1)
    ]
    plan = make_plan(merge(copies), [4, 8])
    assert plan.group_event.shape == (5, 2), (
        "two sections to an evaluation and one that is left, two and none after it"
    )
    assert (plan.group_event >= 0).sum() == 4
    assert plan.n_waves == 2


def test_counts_of_gradients_and_messages():
    table = Groups.of([([-1] * 4, [0, 1, 1, 3], [0.25] * 4), matrix(RING)])
    trace = trace_of(
        ("step", 0, 0, 0), ("pull", 2, 0, 0), ("evaluate", 2, 0), ("push", 2, 0, 0), groups=table
    )
    assert trace.gradients_of_events.tolist() == [4, 0, 0, 1]
    assert trace.gradients_of_workers.tolist() == [1, 2, 1, 1]
    assert trace.messages_of_events.tolist() == [0, 1, 1, 0], (
        "what is pulled, and sent when it is computed"
    )
    trace = trace_of(("work", 1), ("step", 0, 0, 0), groups=table)
    assert trace.messages_of_events.tolist() == [0, 4], "an all-reduce among three"
    trace = trace_of(("submit", 1), ("submit", 2), ("step", 0, 0, 0), groups=table)
    assert trace.messages_of_events.tolist() == [2, 2, 0], "a server's: there and back"
    assert trace.gradients_of_events.tolist() == [0, 0, 4]
    trace = trace_of(("mix", 0, 1), ("exchange", 0, 1), groups=table)
    assert trace.messages_of_events.tolist() == [8, 2]


def test_save_and_load_keep_the_groups(tmp_path):
    trace = merge([trace_of(("mix", 0, 0), ("average", 0, 2), seed=s) for s in (0, 1)])
    trace.save(tmp_path / "trace.npz")
    again = Trace.load(tmp_path / "trace.npz")
    assert again.hash == trace.hash
    np.testing.assert_array_equal(again.groups.weight, trace.groups.weight)
    assert (
        again.of_seed(1).hash
        == trace.of_seed(1).hash
        == trace_of(("mix", 0, 0), ("average", 0, 2)).hash
    )


def test_durations_stay_with_their_events(tmp_path):
    copies = [
        dataclasses.replace(
            trace_of(("gradient", 0), ("gradient", 1), seed=s), duration_s=np.array([0.5, 0.25]) + s
        )
        for s in (0, 1)
    ]
    both = merge(copies)
    np.testing.assert_array_equal(both.duration_s, [0.5, 1.5, 0.25, 1.25])
    both.save(tmp_path / "trace.npz")
    np.testing.assert_array_equal(
        Trace.load(tmp_path / "trace.npz").of_seed(1).duration_s, [1.5, 1.25]
    )
    np.testing.assert_array_equal(copies[1].cut(1).duration_s, [1.5])
    assert both.hash == merge([dataclasses.replace(copy, duration_s=None) for copy in copies]).hash


def test_a_group_that_is_not_there_is_named():
    with raises_invalid("operands of mix", 0, 3):
        trace_of(("mix", 0, 9))
    with raises_invalid("groups.sender"):
        trace_of(("mix", 0, 0), groups=Groups.of([([0], [7], [1.0])]))
