"""Figures and the report's timeline have the sizes that were asked for."""

import numpy as np
import pytest

from decentral import Trace
from decentral.plotting.canvas import canvas
from decentral.plotting.report.timeline import timeline_view


def test_each_further_panel_adds_its_size_to_a_figure():
    with (
        canvas("", rows=1, columns=1, panel=(3.0, 2.0)) as (small, _),
        canvas("", rows=3, columns=2, panel=(3.0, 2.0)) as (large, _),
    ):
        assert large.get_size_inches() - small.get_size_inches() == pytest.approx([3.0, 4.0])


def test_a_timeline_divides_its_cells_among_lanes_and_workers():
    trace = Trace.from_arrays([1.0, 2.0], [0, 1], [[2, -1], [0, 1]], n_workers=3)
    view = timeline_view(trace, cells=3000)
    assert view["bins"] == np.floor(3000 / (3 * len(view["lanes"])))
