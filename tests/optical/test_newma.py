"""Tests of change detection: agreement with the authors' code, counting of alarms, feature maps,
and invalid input.
"""

import json
import math

import jax.numpy as jnp
import numpy as np
import pytest

from decentral.optical.newma import Factors, Newma, newma_parameters
from paper_figures.optical._change_detection import detection, matched, mixture_stream
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import DATA

REFERENCE = json.loads((DATA / "optical" / "newma.json").read_text())
STREAM = np.array(REFERENCE["stream"])
AUTHORS = np.array(REFERENCE["statistic_threshold_flag"])
FEATURES = {20: 21, 50: 130, 80: 339, 100: 534, 150: 1220, 250: 3457}


class Recorded(Newma):
    """NEWMA with the forgetting factors of the authors' recording, in which the moments use the
    factor of the slow mean.
    """

    factors = Factors(REFERENCE["params"]["Lambda"], REFERENCE["params"]["lam"], 1)


@pytest.mark.slow
def test_factors_and_number_of_features_match_the_authors_code():
    """In addition, the two factors give the same weight to a sample that is one window old, for
    short and long windows.
    """
    for window, features in FEATURES.items():
        found = newma_parameters(window)
        assert found[:2] == pytest.approx(REFERENCE["factors"][str(window)], abs=1e-6)
        assert found.features == features
    for window in (2, 17, 20_000):
        fast, slow, _ = newma_parameters(window)
        assert slow < 1 / (window + 1) < fast
        weights = [math.log(factor) + window * math.log1p(-factor) for factor in (fast, slow)]
        assert weights[0] == pytest.approx(weights[1], abs=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "tolerance"), [("float64", 1e-9), ("float32", 1e-4)])
def test_statistic_threshold_and_flag_are_the_authors(dtype, tolerance):
    found = Recorded(quantile=REFERENCE["params"]["quantile"]).run(STREAM.astype(dtype))
    np.testing.assert_allclose(found.statistic, AUTHORS[:, 0], atol=tolerance)
    np.testing.assert_allclose(found.threshold, AUTHORS[:, 1], atol=tolerance)
    # The first statistic is 0 up to rounding (2e-16 in the authors' code), so their first
    # flag is meaningless.
    np.testing.assert_array_equal(found.flag[1:], AUTHORS[1:, 2].astype(bool))
    assert not found.flag[0]


@pytest.mark.slow
def test_step_by_step_and_many_streams_are_what_one_run_is():
    detector = Newma(20)
    streams = np.random.default_rng(0).standard_normal((3, 50, 4))
    together = detector.run(streams)
    for k, stream in enumerate(streams):
        state = detector.init(4, jnp.float64)
        readings = []
        for sample in stream:
            state, reading = detector.step(state, jnp.asarray(sample))
            readings.append([float(value) for value in reading])
        np.testing.assert_allclose(
            np.transpose(readings), [column[k] for column in together], atol=1e-14
        )


@pytest.mark.slow
def test_an_adaptive_threshold_is_exceeded_at_the_rate_of_its_quantile():
    # The stream has no change. S^2 is neither normal nor independent over time, so the nominal 5 %
    # holds only roughly (2 to 9 %).
    flags = Newma(100).run(np.random.default_rng(2).standard_normal((4, 20_000, 50))).flag[:, 2000:]
    assert 0.02 < flags.mean() < 0.09


@pytest.mark.slow
def test_a_lower_quantile_never_raises_fewer_flags():
    features = np.random.default_rng(2).standard_normal((2000, 3))
    low, high = (Newma(20, quantile).run(features) for quantile in (0.01, 0.6))
    assert np.isfinite(low.threshold).all()
    assert (low.flag >= high.flag).all()


@pytest.mark.slow
def test_a_jump_of_the_mean_is_found_within_a_window():
    """A warm-up suppresses flags and has no other effect."""
    stream = 0.1 * np.random.default_rng(3).standard_normal((800, 10))
    stream[600:] += 1.0
    plain, warm = Newma(50).run(stream), Newma(50, warmup=300).run(stream)
    assert detection(warm.flag, [600]).delay < 50
    np.testing.assert_array_equal(plain.statistic, warm.statistic)
    assert plain.flag[:300].any()
    assert not warm.flag[:300].any()
    np.testing.assert_array_equal(plain.flag[300:], warm.flag[300:])


def test_alarms_are_rising_edges_early_ones_detections_late_ones_false():
    flags = np.zeros(60, bool)
    flags[[5, 23, 24, 36, 38, 39]] = (
        True  # 5 is before change 1, 23 detects it, 36 and 38 are false. Change 2 is missed.
    )
    flags[55] = True  # This is a false alarm.
    assert detection(flags, [20, 40]) == (3.0, 0.5, 1.5)
    standing = np.ones(60, bool)
    standing[0] = False
    # a flag that never falls raises no alarm
    assert detection(standing, [20, 40])[1:] == (1.0, 0.0)
    both = detection(np.stack([flags, np.zeros(60, bool)]), [20, 40])
    assert both == (3.0, 0.75, 0.75)


@pytest.mark.slow
def test_the_matched_threshold_is_the_lowest_within_the_false_alarm_limit():
    samples, changes = mixture_stream(8, 200, inputs=20, seed=1)
    statistic = Newma(50).run(samples).statistic
    threshold, found = matched(statistic, changes, 0.5)
    assert found.false_alarms <= 0.5
    assert found == detection(statistic > threshold, changes)
    higher = np.median(statistic) * np.arange(1.0, 3.0, 0.005)
    assert all(
        detection(statistic > level, changes).false_alarms <= 0.5
        for level in higher[higher >= threshold]
    )


def test_the_stream_of_mixtures_changes_its_variances_more_than_its_means():
    samples, changes = mixture_stream(6, 4000, inputs=30, seed=2)
    assert samples.shape == (24_000, 30)
    assert changes.tolist() == [4000, 8000, 12_000, 16_000, 20_000]
    parts = samples.reshape(6, 4000, 30)
    means, variances = parts.mean(1), parts.var(1)
    assert means.std(0).mean() < 0.15
    assert variances.std(0).mean() > 0.2
    assert variances.mean() == pytest.approx(1.0, rel=0.15)  # (c - 2)/chi^2_c has mean 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "rejected"),
    [
        (lambda: newma_parameters(1), raises_invalid("window", 2)),
        (lambda: Newma(window=1), raises_invalid("detector.window", 2)),
        (lambda: Newma(20, quantile=1.0), raises_invalid("detector.quantile", 0, 1)),
        (lambda: Newma(20, warmup=-1), raises_invalid("detector.warmup")),
        (
            lambda: Newma(20).run(np.array([[1.0], [math.nan]])),
            raises_invalid("features", "NaN", 1),
        ),
        (lambda: Newma(20).run(np.full((2, 3, 1), np.inf)), raises_invalid("features", 0)),
        (lambda: Newma(20).run(np.zeros(5)), raises_invalid("features", "(5,)")),
        (
            lambda: Newma(20).step(Newma(20).init(3), jnp.zeros(4)),
            raises_invalid("features", "(3,)", got=(4,)),
        ),
        (lambda: detection(np.zeros(10, bool), []), raises_invalid("changes", got=[])),
        (lambda: detection(np.zeros(10, bool), [5, 4]), raises_invalid("changes", got=[5, 4])),
        (lambda: detection(np.zeros(10, bool), [2.5]), raises_invalid("changes", got=[2.5])),
        (lambda: matched(np.zeros(50), [10], 1.0), raises_invalid("statistic", 0)),
        (lambda: matched(np.full(50, math.nan), [10], 1.0), raises_invalid("statistic")),
        (lambda: matched(np.ones(50), [10], -1.0), raises_invalid("false_alarms", got=-1.0)),
    ],
)
def test_invalid_input_is_rejected(build, rejected):
    with rejected:
        build()
