"""The range of logarithmic axes."""

import numpy as np

from decentral.plotting.metrics import log_axis, plot_metric


def test_rounding_errors_of_exact_averages_do_not_set_the_range_of_the_consensus_axis():
    assert log_axis("consensus_distance", np.array([1e-13, 0.02, 3e-13, 0.5, 2e-13, 1.0])) == (
        True,
        0.02,
    )


def test_steadily_converging_consensus_keeps_its_range():
    assert log_axis("consensus_distance", np.logspace(0, -20, 21)) == (True, 1e-20)


def test_rounding_errors_of_single_seeds_and_of_the_start_do_not_stretch_the_axis():
    values = np.ones((3, 9))
    values[:, 0] = 5e-7
    values[0, 1:5] = 1e-13, 1e-10, 1e-7, 1e-4
    curves = {"diloco": {"time_s": np.tile(np.arange(9.0), (3, 1)), "consensus_distance": values}}
    assert 0.01 < plot_metric(curves, "consensus_distance").axes[0].get_ylim()[0] < 2 / 3


def test_rounding_errors_are_recognized_although_a_decaying_step_size_closes_the_gap():
    distances = np.logspace(-2, -9, 30)
    distances[::4] = 1e-13
    assert log_axis("consensus_distance", distances)[1] == distances[-1]


def test_a_curve_skips_the_evaluations_that_follow_an_average():
    values = np.tile(np.logspace(0, -2, 6), (3, 1))
    values[:, 2] = 1e-13
    values[:, 4] = 1e-13, 1e-13, 1e-5  # One seed has already taken a step.
    curves = {"diloco": {"time_s": np.tile(np.arange(6.0), (3, 1)), "consensus_distance": values}}
    (axes,) = plot_metric(curves, "consensus_distance").axes
    assert axes.lines[0].get_xdata().tolist() == [0, 1, 3, 5]
    assert 1e-3 < axes.get_ylim()[0] < 1e-2


def test_a_short_axis_of_bytes_has_few_labels_in_one_notation():
    loss = np.array([[1.0, 0.5]])
    curves = {
        "diloco": {"bytes": np.array([[1.6e5, 2.5e5]]), "loss": loss},
        "gossip": {"bytes": np.array([[7e5, 1.5e6]]), "loss": loss},
    }
    (axes,) = plot_metric(curves, "loss", x="bytes").axes
    left, right = axes.get_xlim()
    labels = axes.get_xticklabels(which="both")
    shown = {label.get_text() for label in labels if left <= label.get_position()[0] <= right}
    assert shown - {""} == {"200k", "500k", "1M"}
