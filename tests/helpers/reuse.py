"""The comparison of reused results with computed ones."""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator

import jax
import numpy as np
import pytest

import decentral
from decentral.simulation.simulation import Simulation


def assert_interchangeable(actual: decentral.Comparison, expected: decentral.Comparison) -> None:
    """Check that two comparisons have the same values, types and warnings."""
    assert actual.table() == expected.table()
    for result, other in zip(actual, expected, strict=True):
        assert list(result.metrics) == list(other.metrics)
        assert dict(result.info) == dict(other.info)
        assert (str(result.algorithm), result.protocol) == (str(other.algorithm), other.protocol)
        assert result.trace.hashes == other.trace.hashes
        (leaves, structure), (other_leaves, other_structure) = (
            jax.tree.flatten(
                (each.metrics, each.model(), each.final, each.states, each.link_load())
            )
            for each in (result, other)
        )
        assert structure == other_structure
        np.testing.assert_equal(leaves, other_leaves)


def assert_same_study(
    grown: decentral.Comparison, fresh: decentral.Comparison, tolerance=1e-7
) -> None:
    """Check that a grown study has the events, models and values of one computed at once."""
    assert sorted(grown.keys()) == sorted(fresh.keys())
    for other in fresh:
        result = grown[other.name]
        assert result.seeds == other.seeds
        assert result.metrics.keys() == other.metrics.keys()
        for key in ("trace_hash", "counts", "stop", "tuned", "hyper_parameters", "diverged_seeds"):
            assert result.info.get(key) == other.info.get(key), key
        # A continued run keeps the evaluation times of the shorter one.
        times_s = [each.metrics["time_s"][0].round(9) for each in (result, other)]
        _, own, others = np.intersect1d(*times_s, return_indices=True)
        for name, values in other.metrics.items():
            # The weighted optimum depends on the rates over the whole run that has measured it.
            shared = slice(0 if name.endswith("weighted_optimum") else None)
            np.testing.assert_allclose(
                result.metrics[name][:, [*own[shared], -1]],
                values[:, [*others[shared], -1]],
                tolerance,
                tolerance / 1e3,
                err_msg=name,
            )
        for seed in other.seeds:
            leaves = [jax.tree.leaves(each.model(seed=seed)) for each in (result, other)]
            for leaf, other_leaf in zip(*leaves, strict=True):
                np.testing.assert_allclose(leaf, other_leaf, tolerance, tolerance / 1e3)


def record_evaluations(monkeypatch) -> list[tuple[str, int, float]]:
    """Return a list that gets the method, the seed and the time of each computed evaluation."""
    computed = []

    def step(simulation, original=Simulation.step):
        index = len(simulation.recorded)
        original(simulation)
        if len(simulation.recorded) > index:
            times_s = simulation.times_s[:, index].tolist()
            pairs = zip(simulation.setup.seeds, times_s, strict=True)
            computed.extend((simulation.name, seed, time_s) for seed, time_s in pairs)

    monkeypatch.setattr(Simulation, "step", step)
    return computed


@contextlib.contextmanager
def before_file_operations(action: Callable[[], None]) -> Iterator[None]:
    """Call a function before each file is replaced, linked or deleted in a block."""
    is_acting = False

    def wrapped(original, *arguments, **keywords):
        nonlocal is_acting
        if not is_acting:
            is_acting = True
            try:
                action()
            finally:
                is_acting = False
        return original(*arguments, **keywords)

    with pytest.MonkeyPatch.context() as patch:
        for name in ("replace", "link", "unlink"):
            patch.setattr(os, name, functools.partial(wrapped, getattr(os, name)))
        yield
