"""Event-by-event replays of recorded runs of the authors' own code."""

import jax
import numpy as np
import pytest

from decentral import Trace
from tests.helpers import recorded
from tests.helpers.cases import mostly_slow
from tests.helpers.paths import recorded_runs_dir

QUICK_RUNS = ("acid_cycle16_sde", "dadao_linear_complete10")


def pytest_generate_tests(metafunc):
    if "name" in metafunc.fixturenames:
        folder = recorded_runs_dir(metafunc.config.getoption("--recorded-dir"))
        metafunc.parametrize("name", mostly_slow(sorted(recorded.load(folder)), fast=QUICK_RUNS))


def test_recorded_states_and_metrics_are_reached(name, recorded_dir):
    run = recorded.load(recorded_dir)[name]
    data = recorded.arrays(recorded_dir, name)
    result, references = recorded.replay(run, data)
    assert_states_match(run, result, references)
    if run["algo"] in ("MSDA", "Continuized"):
        assert_dual_distances_match(run, data, result, references)
    else:
        assert_metrics_match(run, result, references)


def assert_states_match(run, result, references):
    for events, state in zip(references, result.states, strict=True):
        for field, reference in references[events].items():
            if run["algo"] == "async baseline" and field == "x_tilde":
                continue
            worst = np.abs(getattr(state, field) - reference).max()
            assert worst <= 1e-10 * max(1.0, np.abs(reference).max()), (
                f"{field} after {events} events"
            )


def assert_metrics_match(run, result, references):
    """The authors compute the distance and the consensus from the states as they are stored."""
    points = {point["k"]: point for point in run["trajectory"]}
    for column, events in enumerate(references):
        point = points.get(events, {})
        for key, metric in (
            ("dist2", "distance_to_optimum_stored"),
            ("consensus", "consensus_distance_stored"),
        ):
            if key in point:
                # This is the square of a distance that is accurate to 1e-13.
                np.testing.assert_allclose(
                    result.metrics[metric][0, column],
                    point[key],
                    rtol=1e-8,
                    atol=1e-25 + 2e-13 * point[key] ** 0.5,
                )


def assert_dual_distances_match(run, data, result, references):
    """For their metrics, the authors recompute the dual gradient, at x for MSDA and at z
    for Continuized.
    """
    field = "x" if run["algo"] == "MSDA" else "z"
    problem = recorded.problem_of(run, data)
    primal = jax.vmap(problem.dual_gradient)
    points = {point["k"]: point for point in run["trajectory"]}
    compared = 0
    for rounds, state in zip(references, result.states, strict=True):
        if rounds in points:
            away = np.asarray(primal(getattr(state, field), problem.shards)) - problem.optimum
            np.testing.assert_allclose(
                (away**2).sum(1).mean(), points[rounds]["dist2"], rtol=1e-8, atol=1e-20
            )
            compared += 1
    assert compared


def test_the_official_event_stream_from_its_seed(recorded_dir):
    """The events of ``dadao_official_e2e_cycle10`` follow from its seed by the procedure of
    the authors' code.
    """
    name = "dadao_official_e2e_cycle10"
    if name not in recorded.load(recorded_dir):
        pytest.skip(f"{name} is not in {recorded_dir}")
    run, data = recorded.load(recorded_dir)[name], recorded.arrays(recorded_dir, name)
    time_s, op, operands = official_events(run)
    np.testing.assert_array_equal(op, data["kind"])
    np.testing.assert_array_equal(operands, data["ab"])
    # The authors sum the waiting times in another order.
    np.testing.assert_allclose(time_s, data["t"], rtol=1e-13)
    assert Trace.from_arrays(time_s, op, operands, n_workers=run["n"]).counts == {
        "gradient": run["n_grad"],
        "exchange": run["n_com"],
    }


def official_events(run):
    """Draw waiting times of each process from ``RandomState(seed)`` until t_max, and merge them
    until one list is exhausted.
    """
    random = np.random.RandomState(run["seed"])

    def ticks(rate):
        times, now = [], 0.0
        while now <= run["T"]:
            now += -np.log(1 - random.rand()) / rate
            times.append(now)
        return times

    gradients, exchanges = ticks(run["lamb_grad"]), ticks(run["lamb_mix"])
    edges = run["graphs"][0]
    time_s, op = [], []
    a = b = 0
    while a < len(gradients) and b < len(exchanges):
        if gradients[a] <= exchanges[b]:
            time_s.append(gradients[a])
            op.append(0)
            a += 1
        else:
            time_s.append(exchanges[b])
            op.append(1)
            b += 1
    operands = [
        [random.randint(0, run["n"]), -1] if code == 0 else edges[random.randint(0, len(edges))]
        for code in op
    ]
    return np.array(time_s), np.array(op), np.array(operands)
