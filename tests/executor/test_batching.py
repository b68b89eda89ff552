"""The scheduler: batches of independent events give the same result as sequential execution."""

import itertools

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.executor.batched.schedule import choose_widths, gradients_per_wave, make_plan
from decentral.trace.ops import EXCHANGE, GRADIENT, Op, Operand
from decentral.trace.slots import assign_slots
from decentral.trace.trace import Trace
from tests.helpers.errors import raises_invalid

READ = Op("read", (Operand("worker", writes=False),))
COPY = Op("copy", (Operand("worker", reads=False), Operand("worker", writes=False)))
SEND = Op("send", (Operand("worker"), Operand("message", reads=False, opens=True)))
RECEIVE = Op("receive", (Operand("worker"), Operand("message", writes=False, closes=True)))


@st.composite
def traces(draw, ops=(GRADIENT, EXCHANGE, READ, COPY)):
    n = draw(st.integers(2, 6))
    codes = draw(st.lists(st.integers(0, len(ops) - 1), max_size=60))
    pairs = list(itertools.permutations(range(n), 2))
    operands = [draw(st.sampled_from(pairs)) for _ in codes]
    gaps = draw(st.lists(st.floats(0, 2), min_size=len(codes), max_size=len(codes)))
    return Trace.from_arrays(
        np.cumsum(gaps), codes, np.array(operands).reshape(-1, 2), n_workers=n, ops=ops
    )


def check_order(trace, plan, evaluations):
    """Check that each read sees exactly the writes that precede it in the trace.

    A batch of events reads before it writes.
    """
    wave = np.empty(len(trace), int)
    for r in range(plan.n_waves):
        wave[plan.event[plan.wave_start[r] : plan.wave_start[r + 1]]] = r
    for a, b in itertools.combinations(range(len(trace)), 2):
        for (i, first), (j, second) in itertools.product(
            enumerate(trace.ops[trace.op[a]].operands), enumerate(trace.ops[trace.op[b]].operands)
        ):
            if first.bank != second.bank or plan.operands[a, i] != plan.operands[b, j]:
                continue
            if first.writes:
                assert wave[b] > wave[a], "a read or write comes after the write before it"
            elif second.writes:
                assert wave[b] >= wave[a], "a write comes not before the read before it"
    for evaluation, end in zip(evaluations, plan.segment_waves[1:-1], strict=True):
        assert (wave[:evaluation] < end).all()
        assert (wave[evaluation:] >= end).all()
    return wave


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(traces(), st.data())
def test_waves_respect_read_and_write_dependencies(trace, data):
    evaluations = sorted(data.draw(st.lists(st.integers(0, len(trace)), max_size=3)))
    widths = [data.draw(st.integers(1, 3)) for _ in trace.ops]
    plan = make_plan(trace, evaluations, widths)
    wave = check_order(trace, plan, evaluations)
    for code, width in enumerate(widths):
        mine = trace.op == code
        assert (np.bincount(wave[mine], minlength=1) <= width).all()
        places = set(zip(wave[mine], plan.column[mine], strict=True))
        assert len(places) == mine.sum(), "no two events of an op share a place"
        assert (plan.column[mine] < width).all()


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(traces(), st.data(), st.booleans())
def test_a_plan_in_phases_keeps_the_gradients_apart(trace, data, is_serial):
    evaluations = sorted(data.draw(st.lists(st.integers(0, len(trace)), max_size=3)))
    widths = [1 if is_serial and code else data.draw(st.integers(1, 3)) for code in range(4)]
    plan = make_plan(
        trace, evaluations, widths, is_serial=is_serial, problem_of_seeds=np.zeros(1, int)
    )
    wave = check_order(trace, plan, evaluations)
    of_gradients, of_others = wave[trace.op == 0], wave[trace.op != 0]
    assert not set(of_gradients) & set(of_others)
    assert not is_serial or len(set(of_others)) == len(of_others)


@pytest.mark.slow
def test_a_gradient_waits_for_others_while_any_other_event_is_ready():
    operands = [[0, -1], [1, 2], [1, -1], [2, 3], [3, -1]]
    trace = Trace.from_arrays(
        np.arange(5.0), [0, 1, 0, 1, 0], operands, n_workers=4, ops=(GRADIENT, EXCHANGE)
    )
    problems = np.zeros(1, int)
    assert gradients_per_wave(trace, np.zeros(0, int), problems, most=64) == 3
    plan = make_plan(trace, [], [3, 1], problem_of_seeds=problems)
    assert check_order(trace, plan, []).tolist() == [2, 0, 2, 1, 2]


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(traces())
def test_elapsed_time_and_counts(trace):
    plan = make_plan(trace, [len(trace)], [2] * len(trace.ops))
    written, seen = np.zeros(trace.n_workers), {}
    for event in range(len(trace)):
        op = trace.ops[trace.op[event]]
        for k, _operand in enumerate(op.operands):
            who = trace.operands[event, k]
            assert plan.elapsed[event, k] == trace.time_s[event] - written[who]
            assert plan.count[event, k] == seen.get((op.name, who), 0)
        for k, operand in enumerate(op.operands):
            who = trace.operands[event, k]
            seen[op.name, who] = seen.get((op.name, who), 0) + 1
            if operand.writes:
                written[who] = trace.time_s[event]
    np.testing.assert_array_equal(plan.last_write_s[0][: trace.n_workers], written)


def test_readers_share_a_wave_and_the_writer_after_them_joins_it():
    """Without the distinction between reads and writes, these ten events would take ten batches."""
    trace = Trace.from_arrays(
        np.arange(10.0), [0] * 9 + [1], np.zeros((10, 1), int), n_workers=2, ops=(READ, GRADIENT)
    )
    assert make_plan(trace, widths=[9, 1]).n_waves == 1


def test_slots_are_reused_like_registers():
    """A message occupies a buffer slot from send to receive, so the slots equal the peak number
    of messages in flight.
    """
    op = [0, 0, 1, 0, 1, 1]
    operands = [[0, 10], [1, 11], [1, 10], [2, 12], [0, 11], [0, 12]]
    trace = Trace.from_arrays(np.arange(6.0), op, operands, n_workers=3, ops=(SEND, RECEIVE))
    columns, slots = assign_slots(trace)
    assert slots == {"message": 2}
    assert columns[:, 1].tolist() == [0, 1, 0, 0, 1, 0]
    plan = make_plan(trace, widths=[2, 2])
    check_order(trace, plan, [])


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(st.booleans(), min_size=1, max_size=40), st.randoms(use_true_random=False))
def test_no_two_open_elements_share_a_slot(sends, random):
    op, operands, in_flight = [], [], []
    for number, send in enumerate(sends):
        if send or not in_flight:
            in_flight.append(number)
            op.append(0)
            operands.append([number % 3, number])
        else:
            op.append(1)
            operands.append([number % 3, in_flight.pop(random.randrange(len(in_flight)))])
    trace = Trace.from_arrays(
        np.arange(float(len(op))), op, operands, n_workers=3, ops=(SEND, RECEIVE)
    )
    columns, slots = assign_slots(trace)
    held, most = {}, 0
    for code, (element, slot) in zip(
        op, zip(trace.operands[:, 1], columns[:, 1], strict=True), strict=True
    ):
        if code == 0:
            assert slot not in held
            held[slot] = element
            most = max(most, len(held))
        else:
            assert held.pop(slot) == element
    assert slots["message"] == most


@pytest.mark.parametrize(
    ("op", "operands"),
    [([1], [[0, 5]]), ([0, 0], [[0, 5], [1, 5]]), ([0, 1, 1], [[0, 5], [1, 5], [1, 5]])],
)
def test_a_message_is_sent_once_and_received_once(op, operands):
    trace = Trace.from_arrays(
        np.arange(float(len(op))), op, operands, n_workers=3, ops=(SEND, RECEIVE)
    )
    with raises_invalid("message element"):
        make_plan(trace)


def test_padding_is_distinct_and_out_of_range():
    """Otherwise the promise of unique indices would be false, and XLA's behavior
    would be undefined.
    """
    trace = Trace.from_arrays([0.0, 1.0], [0, 1], [[0, -1], [1, 2]], n_workers=4)
    plan = make_plan(trace, widths=[3, 2])
    waves = plan.waves(0, plan.n_waves, 5, np.dtype(np.float32))
    every = np.concatenate(
        [
            waves["gradient"]["operands"].reshape(5, -1),
            waves["exchange"]["operands"].reshape(5, -1),
        ],
        1,
    )
    assert all(len(set(wave)) == len(wave) for wave in every)
    assert sorted(every[every < 4].tolist()) == [0, 1, 2]


def test_each_synchronous_step_is_one_wave_unless_an_evaluation_splits_it():
    workers = np.tile(np.arange(48), 20)
    trace = Trace.from_arrays(
        np.arange(960.0), [0] * 960, np.stack([workers, workers], 1), n_workers=48
    )
    assert choose_widths(trace, evaluations=[100])[0] == 48


@pytest.mark.parametrize(
    ("event_bytes", "reads_in_place", "width"),
    [(2**17, False, 16), (2**17, True, 48), (2**20, True, 2)],
)
def test_a_round_that_reads_its_data_in_place_may_exceed_the_cache(
    event_bytes, reads_in_place, width
):
    workers = np.tile(np.arange(48), 20)
    trace = Trace.from_arrays(
        np.arange(960.0), [0] * 960, np.stack([workers, workers], 1), n_workers=48
    )
    assert choose_widths(trace, event_bytes, reads_in_place=reads_in_place)[0] == width


def test_a_wave_never_has_a_single_operand():
    """XLA copies the whole state array for a scatter with a single index."""
    for n, size in [(2, 0), (4, 10**9), (64, 400_000)]:
        pairs = np.array([[k % n, (k + 1) % n] for k in range(30)])
        gradients = Trace.from_arrays(np.arange(30.0), [0] * 30, pairs, n_workers=n)
        mixed = Trace.from_arrays(np.arange(30.0), [0, 1] * 15, pairs, n_workers=n)
        for trace in (gradients, mixed):
            widths = choose_widths(trace, size)
            assert sum(w * len(op.operands) for w, op in zip(widths, trace.ops, strict=True)) >= 2
