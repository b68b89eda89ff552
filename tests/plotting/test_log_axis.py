"""The range of logarithmic axes."""

import numpy as np

from decentral.plotting.metrics import log_axis


def test_rounding_errors_of_exact_averages_do_not_set_the_range_of_the_consensus_axis():
    assert log_axis("consensus_distance", np.array([1e-13, 0.02, 3e-13, 0.5, 2e-13, 1.0])) == (
        True,
        0.02,
    )


def test_steadily_converging_consensus_keeps_its_range():
    assert log_axis("consensus_distance", np.logspace(0, -20, 21)) == (True, 1e-20)
