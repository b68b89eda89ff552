"""Figures of the load on each link and NIC of a run.

A *panel* shows one quantity, with a value per link and per node. ``places`` holds the (x, y) position of each node.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from decentral.analysis.link_load import MOST_LINKS, MOST_NODES, LinkLoad
from decentral.plotting.style import STYLE
from decentral.plotting.topology import MOST_NAMES, layout

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.cm import ScalarMappable
    from matplotlib.ticker import Formatter

    from decentral.plotting.figure import ShownFigure

_MATRIX_CELLS = 200
_GRAY = "#c4c8cc"


def node_names(load: LinkLoad, workers: Sequence[str]) -> list[str]:
    """Return the names of the workers, followed by those of any servers."""
    servers = len(load.nic_utilization) - len(workers)
    return [*workers, *(f"region {server}" if server else "server" for server in range(servers))]


class _Panel(NamedTuple):
    """A quantity with one value per link and one per node, and its color scale."""

    title: str
    link_values: np.ndarray
    node_values: np.ndarray
    colors: ScalarMappable
    formatter: Formatter


def link_load_figure(load: LinkLoad, workers: Sequence[str]) -> ShownFigure:
    """Draw the traffic and the utilization of the links as a graph, or as a matrix if that is too large.

    ``load`` must have at least one link, and ``workers`` holds the workers' names.
    """
    import matplotlib
    from matplotlib.ticker import NullFormatter

    from decentral.plotting.figure import ShownFigure

    names = node_names(load, workers)
    panels = _panels(load)
    places = _node_places(load, len(workers))
    with matplotlib.rc_context(STYLE):
        figure = ShownFigure(figsize=(5.4 * len(panels), 4.4), layout="constrained")
        row = figure.subplots(1, len(panels), squeeze=False)[0]
        for axes, panel in zip(row, panels, strict=True):
            if places is None:
                _draw_matrix(axes, load, panel, len(workers))
            else:
                _draw_graph(axes, load, panel, places, names, len(workers))
            axes.set_title(panel.title, loc="center")
            colorbar = figure.colorbar(panel.colors, ax=axes, format=panel.formatter, shrink=0.85)
            colorbar.ax.yaxis.set_minor_formatter(NullFormatter())
    return figure


def _panels(load: LinkLoad) -> list[_Panel]:
    """Return the panel of the traffic, and that of the utilization if any capacity is finite."""
    from matplotlib.cm import ScalarMappable
    from matplotlib.colors import LogNorm, Normalize
    from matplotlib.ticker import EngFormatter, PercentFormatter

    rates = load.bytes_per_s
    highest = rates.max() or 1.0
    lowest_positive = rates[rates > 0].min(initial=highest)
    # The color scale is logarithmic if the rates span more than two decades.
    norm = LogNorm(lowest_positive, highest) if highest > 100 * lowest_positive else Normalize(0, highest)
    no_node_values = np.full(len(load.nic_utilization), np.nan)
    traffic = _Panel(
        "Traffic per link", rates, no_node_values, ScalarMappable(norm, "viridis"), EngFormatter("B/s")
    )
    if not np.isfinite(np.append(load.utilization, load.nic_utilization)).any():
        return [traffic]
    colors = ScalarMappable(Normalize(0, 1), "plasma")
    title = "Utilization of links and NICs"
    return [traffic, _Panel(title, load.utilization, load.nic_utilization, colors, PercentFormatter(1))]


def _node_places(load: LinkLoad, n_workers: int) -> np.ndarray | None:
    """Return the position of each node, or None if the graph is too large to draw."""
    import networkx as nx

    n_nodes = len(load.nic_utilization)
    if n_nodes > MOST_NODES or len(load.source) > MOST_LINKS:
        return None
    graph = nx.empty_graph(n_nodes)
    graph.add_edges_from(zip(load.source.tolist(), load.target.tolist(), strict=True))
    if n_nodes == n_workers + 1:  # A single server is at the center.
        places = nx.circular_layout(nx.empty_graph(n_workers)) | {n_workers: np.zeros(2)}
    elif nx.is_connected(graph):
        places = layout(graph, n_nodes)
    else:
        places = nx.circular_layout(graph)
    return np.array([places[node] for node in graph])


def _draw_graph(
    axes: Axes, load: LinkLoad, panel: _Panel, places: np.ndarray, names: Sequence[str], n_workers: int
) -> None:
    """Draw each link as the half of an edge that touches its sender. Unused links are dotted."""
    from matplotlib.collections import LineCollection

    sender_positions = places[load.source]
    is_used = load.bytes_per_s > 0
    midpoints = (sender_positions + places[load.target]) / 2
    half_edges = np.stack([sender_positions, midpoints], axis=1)  # The shape is (links, 2 ends, 2).
    line_width = float(np.clip(28 / math.sqrt(len(half_edges)), 1.0, 4.5))
    axes.add_collection(
        LineCollection(list(half_edges[~is_used]), colors=_GRAY, linewidths=1.0, linestyles="dotted")
    )
    # The busiest links are drawn on top. Links and nodes whose value is NaN are gray.
    busiest_last = np.argsort(np.nan_to_num(panel.link_values[is_used]), kind="stable")
    drawing_order = np.flatnonzero(is_used)[busiest_last]
    colormap = panel.colors.get_cmap().with_extremes(bad=_GRAY)
    axes.add_collection(
        LineCollection(
            list(half_edges[drawing_order]),
            array=panel.link_values[drawing_order],
            cmap=colormap,
            norm=panel.colors.norm,
            linewidths=line_width,
        )
    )
    # Workers are circles, which shrink as their number grows, and servers are squares.
    worker_area = float(np.clip(2400 / len(names), 20, 130))
    for nodes, marker, area in ((slice(n_workers), "o", worker_area), (slice(n_workers, None), "s", 160.0)):
        face_colors = colormap(panel.colors.norm(np.ma.masked_invalid(panel.node_values[nodes])))
        axes.scatter(
            *places[nodes].T,
            s=area,
            marker=marker,
            facecolors=face_colors,
            edgecolors="#444444",
            linewidths=0.6,
            zorder=3,
        )
    # If there are many workers, only the servers get a label.
    first_named = 0 if n_workers <= MOST_NAMES else n_workers
    for node in range(first_named, len(names)):
        axes.annotate(
            names[node],
            places[node],
            (0, -9),
            textcoords="offset points",
            ha="center",
            va="top",
            fontsize=7,
            zorder=5,
            parse_math=False,
            bbox={"facecolor": "white", "edgecolor": "none", "alpha": 0.8, "pad": 0.6},
        )
    axes.set_aspect("equal", adjustable="datalim")
    axes.margins(0.08)
    axes.set_axis_off()


def _draw_matrix(axes: Axes, load: LinkLoad, panel: _Panel, n_workers: int) -> None:
    """Draw a heat map with senders as rows, receivers as columns and NICs on the diagonal."""
    nodes = np.arange(len(panel.node_values))
    # A server would be a line of one pixel, so the matrix is coarser if there is one.
    most_cells = _MATRIX_CELLS if len(nodes) == n_workers else _MATRIX_CELLS // 5
    # Consecutive workers share a row and a column. Each server has its own, after those of the workers.
    workers_per_cell = math.ceil(n_workers / most_cells)
    first_server_cell = math.ceil(n_workers / workers_per_cell)
    cell_of_node = np.where(
        nodes < n_workers, nodes // workers_per_cell, nodes - n_workers + first_server_cell
    )
    n_cells = cell_of_node[-1] + 1
    image = np.full((n_cells, n_cells), np.nan)
    is_used = load.bytes_per_s > 0
    link_cells = (cell_of_node[load.source[is_used]], cell_of_node[load.target[is_used]])
    # Each cell takes the maximum of its values. Cells without one stay NaN, and are left blank.
    np.fmax.at(image, link_cells, panel.link_values[is_used])
    np.fmax.at(image, (cell_of_node, cell_of_node), panel.node_values)
    axis_end = len(image) * workers_per_cell - 0.5  # The axes count workers, not cells.
    axes.imshow(
        panel.colors.to_rgba(np.ma.masked_invalid(image)),
        interpolation="nearest",
        extent=(-0.5, axis_end, axis_end, -0.5),
    )
    label = "receiver"
    if workers_per_cell > 1:
        label += f"\n(each cell shows the busiest link between blocks of {workers_per_cell} workers)"
    if len(nodes) > n_workers:
        label += "\n(servers come last)"
    if np.isfinite(panel.node_values).any():
        label += "\n(NICs are on the diagonal)"
    axes.set_xlabel(label)
    axes.set_ylabel("sender")
    axes.grid(visible=False)
