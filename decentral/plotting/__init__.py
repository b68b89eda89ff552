"""Figures of metrics, traces, topologies and costs."""

from typing import TYPE_CHECKING

from decentral.plotting.coordinate_check import plot_coordinate_check
from decentral.plotting.cost import breakdown_figure
from decentral.plotting.metrics import plot_metric
from decentral.plotting.names import proper_name
from decentral.plotting.style import STYLE, colors, paper_style, save_figure, styles
from decentral.plotting.topology import topology_figure

if TYPE_CHECKING:
    from decentral.plotting.gantt import gantt_figure

__all__ = [
    "STYLE",
    "breakdown_figure",
    "colors",
    "gantt_figure",
    "paper_style",
    "plot_coordinate_check",
    "plot_metric",
    "proper_name",
    "save_figure",
    "styles",
    "topology_figure",
]


def __getattr__(name: str):
    if name == "gantt_figure":  # Importing the code that reads events takes a second.
        from decentral.plotting.gantt import gantt_figure

        return gantt_figure
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
