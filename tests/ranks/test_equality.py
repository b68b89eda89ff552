"""Runs on real processes give the results of one process, on every rank."""

import importlib.util

import numpy as np
import pytest

from tests.helpers.rank_cases import CASES
from tests.helpers.ranks import run_ranks

pytestmark = pytest.mark.slow

PYTORCH_CASES = [name for name in CASES if name.startswith("pytorch")]
BASIC_CASES = [
    "edge_clocks",
    "rendezvous",
    "mailbox",
    "mixing",
    "diloco",
    "overlapped",
    "server",
    "two_workers",
]
OTHER_CASES = [name for name in CASES if name not in BASIC_CASES + PYTORCH_CASES]
NEEDS_PYTORCH = pytest.mark.skipif(
    importlib.util.find_spec("torch") is None, reason="It needs torch."
)


@pytest.mark.sample("basic")
@pytest.mark.parametrize(
    ("n_ranks", "names"),
    [
        pytest.param(3, BASIC_CASES, id="basic"),
        pytest.param(3, OTHER_CASES, id="other"),
        pytest.param(2, PYTORCH_CASES, id="pytorch", marks=NEEDS_PYTORCH),
    ],
)
def test_ranks_equal_one_process(n_ranks, names, tmp_path):
    for count in (1, n_ranks):
        run_ranks(count, ["-m", "tests.helpers.rank_cases", tmp_path, *names])

    def load(name, rank, count):
        with np.load(tmp_path / f"{name}_{rank}_of_{count}.npz") as arrays:
            return dict(arrays)

    for name in names:
        expected = load(name, 0, 1)
        model = [values for key, values in expected.items() if key.startswith("['model']")]
        assert np.isfinite(np.concatenate(model, axis=None)).all(), name
        tolerance = 1e-9 if CASES[name].has_collectives else 0.0
        first = load(name, 0, n_ranks)
        assert first.keys() == expected.keys()
        for key, values in expected.items():
            np.testing.assert_allclose(
                first[key], values, tolerance, tolerance, err_msg=f"{name}: {key}"
            )
        for rank in range(1, n_ranks):
            np.testing.assert_equal(load(name, rank, n_ranks), first, err_msg=name)
