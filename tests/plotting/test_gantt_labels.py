"""The traffic panel of a Gantt figure stays legible as the number of links grows."""

import numpy as np
import pytest

from decentral import Trace
from decentral.plotting import gantt_figure


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edges", "rotation_deg", "font_size_pt"), [(4, 0, 9), (5, 90, 9), (7, 90, 9), (8, 90, 7)]
)
def test_the_labels_of_many_links_are_vertical_and_then_smaller(edges, rotation_deg, font_size_pt):
    pairs = [[worker, worker + 1] for worker in range(edges)]
    trace = Trace.from_arrays(np.arange(1.0, edges + 1), [1] * edges, pairs, n_workers=edges + 1)
    labels = gantt_figure(trace).axes[-1].get_xticklabels()
    assert len(labels) == 2 * edges
    assert {(label.get_rotation(), label.get_fontsize()) for label in labels} == {
        (rotation_deg, font_size_pt)
    }
