"""The construction, validation, hashing and storage of traces."""

import numpy as np
import pytest

from decentral.trace.merging import merge
from decentral.trace.ops import OPS
from decentral.trace.trace import SeedRun, Trace
from tests.helpers.errors import raises_invalid


@pytest.fixture
def trace():
    return Trace.from_arrays(
        [0.1, 0.5, 0.5, 0.9],
        [0, 1, 0, 1],
        [[2, -1], [0, 1], [1, -1], [1, 2]],
        n_workers=3,
        horizon_s=1.0,
        seed=4,
    )


def test_times_are_kept_untouched():
    times = np.cumsum(np.random.default_rng(0).exponential(size=100)) / 3
    np.testing.assert_array_equal(
        Trace.from_arrays(times, [0] * 100, [[0]] * 100, n_workers=2).time_s, times
    )


def test_op_names_and_codes_are_equivalent(trace):
    named = Trace.from_arrays(
        trace.time_s,
        ["gradient", "exchange", "gradient", "exchange"],
        trace.operands,
        n_workers=3,
        horizon_s=1.0,
    )
    assert named.hash == trace.hash
    assert trace.counts == {"gradient": 2, "exchange": 2}
    assert trace.realized_rates() == {
        "gradient": pytest.approx(2 / 3),
        "exchange": pytest.approx(4 / 3),
        "message": pytest.approx(4 / 3),
    }


@pytest.mark.parametrize(
    ("ops", "operands"),
    [
        (["send", "receive"], [[0, 0, -1, -1], [1, 0, -1, -1]]),
        (
            ["exchange_start", "exchange_commit", "exchange_commit"],
            [[0, 1, 0, 1], [0, 0, -1, -1], [1, 1, -1, -1]],
        ),
    ],
)
def test_a_completed_round_includes_the_arrival_of_its_messages(ops, operands):
    gradient = [0, -1, -1, -1]
    trace = Trace.from_arrays(
        np.arange(len(ops) + 2.0),
        ["gradient", *ops, "gradient"],
        [gradient, *operands, gradient],
        ops=[OPS[name] for name in dict.fromkeys(["gradient", *ops])],
        n_workers=2,
    )
    _, first_round = trace.up_to(1, completes_round=True)
    assert len(first_round) == len(trace) - 1


def test_saved_and_loaded(trace, tmp_path):
    trace.save(tmp_path / "trace.npz")
    again = Trace.load(tmp_path / "trace.npz")
    assert again.hash == trace.hash
    assert (again.ops, again.seed_runs, again.horizon_s) == (
        trace.ops,
        trace.seed_runs,
        trace.horizon_s,
    )
    with np.load(tmp_path / "trace.npz", allow_pickle=False) as file:
        assert set(file.files) == {"time_s", "op", "operands", "header"}


def test_any_change_changes_the_hash(trace):
    hashes = {trace.hash}
    for times, op, operands, n, horizon_s in [
        ([0.1, 0.5, 0.5, 0.91], trace.op, trace.operands, 3, 1.0),
        (trace.time_s, [0, 1, 0, 0], trace.operands, 3, 1.0),
        (trace.time_s, trace.op, [[2, -1], [0, 1], [0, -1], [1, 2]], 3, 1.0),
        (trace.time_s, trace.op, trace.operands, 4, 1.0),
        (trace.time_s, trace.op, trace.operands, 3, 2.0),
    ]:
        hashes.add(Trace.from_arrays(times, op, operands, n_workers=n, horizon_s=horizon_s).hash)
    assert len(hashes) == 6


def test_a_seed_is_found_again_as_it_went_in(trace):
    other = Trace.from_arrays(
        [0.2, 0.5], [1, 0], [[2, 0], [0, -1]], n_workers=3, horizon_s=1.0, seed=9
    )
    both = merge([trace, other])
    assert both.seed_runs == (SeedRun(4, 1.0), SeedRun(9, 1.0))
    assert both.total_workers == 6
    assert (np.diff(both.time_s) >= 0).all()
    for index, original in enumerate((trace, other)):
        assert both.of_seed(index).hash == original.hash
        np.testing.assert_array_equal(both.of_seed(index).operands, original.operands)


def test_damaged_files_are_named(trace, tmp_path):
    path = tmp_path / "trace.npz"
    with raises_invalid("trace file", "trace.npz"):
        Trace.load(path)
    trace.save(path)
    content = path.read_bytes()
    flipped = bytearray(content)
    flipped[content.index(trace.time_s.tobytes()) + 5] ^= 1
    for damaged in (content[: len(content) // 2], b"", b"not a zip", bytes(flipped)):
        path.write_bytes(damaged)
        with raises_invalid("trace file", "BadZipFile"):
            Trace.load(path)


@pytest.mark.parametrize(
    ("changes", "rejected"),
    [
        ({"n_workers": 0}, raises_invalid("n_workers", got=0)),
        ({"op": [0, 7]}, raises_invalid("op", 7, 1)),
        ({"op": ["gradient", "exchagne"]}, raises_invalid("op", "'exchange'", got="exchagne")),
        ({"ops": ("gradient", "exchnge")}, raises_invalid("ops", "'exchange'")),
        ({"operands": [[0, -1], [1, 5]]}, raises_invalid("operands of exchange", 5, 1, 0, 2)),
        ({"operands": [[0, -1], [1, -1]]}, raises_invalid("operands of exchange", "-1", 1)),
        ({"operands": [[0, -1], [1, 1]]}, raises_invalid("operands of exchange", 1)),
        ({"operands": [[0], [1]]}, raises_invalid("operands", 2, "'exchange'")),
        ({"time_s": [0.3, 0.2]}, raises_invalid("time_s", "0.2", 1, "0.3")),
        ({"time_s": [0.3, float("nan")]}, raises_invalid("time_s", 1, "nan")),
        ({"time_s": [-1.0, 0.2]}, raises_invalid("time_s", "-1.0", 0)),
        ({"time_s": [0.3]}, raises_invalid("columns", 1, 2)),
        ({"horizon_s": 0.1}, raises_invalid("horizon_s", got=0.1)),
    ],
)
def test_impossible_traces_are_rejected(changes, rejected):
    columns = {
        "time_s": [0.1, 0.2],
        "op": [0, 1],
        "operands": [[0, -1], [1, 2]],
        "n_workers": 3,
    } | changes
    with rejected:
        Trace.from_arrays(**columns)
