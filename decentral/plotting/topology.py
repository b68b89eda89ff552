"""Drawings of topologies, with workers as points, edges as lines, and optical processing units as squares."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from decentral.errors import Conflict, InvalidInput
from decentral.plotting.style import STYLE

if TYPE_CHECKING:
    import networkx as nx
    from matplotlib.axes import Axes

    from decentral.cluster import OpticalUnitNode
    from decentral.plotting.figure import ShownFigure
    from decentral.topology import Topology

MOST_WORKERS = 400
"""The maximum number of workers that are drawn. A larger graph is illegible, and its layout takes a minute to compute."""
MOST_NAMES = 40
"""The maximum number of workers whose names are drawn. More names would overlap."""
_WORKER = "#3f90da"
_EDGE = "#94a4a2"
_UNIT = "#e76300"


def topology_figure(
    topologies: Topology | Mapping[str, Topology],
    *,
    columns: int = 4,
    optical_units: Sequence[OpticalUnitNode] = (),
) -> ShownFigure:
    """Draw a communication graph, or several side by side.

    The Kamada-Kawai layout places workers close together if few hops separate them. If the workers form a cycle in the order of
    their indices, they are placed on a circle instead. Edges with higher exchange rates are thicker, and those with rate 0 are
    omitted.

    Args:
        topologies: A topology, or a mapping from panel titles to topologies.
        columns: The maximum number of panels in a row.
        optical_units: A cluster's optical processing units, which are drawn as squares.

    Returns:
        A matplotlib figure that is not registered with pyplot. :func:`~decentral.plotting.save_figure` writes it to a file.

    Raises:
        InvalidInput: There is no topology, or one has more than 400 workers.
    """
    import matplotlib

    from decentral.plotting.figure import ShownFigure

    by_title = topologies if isinstance(topologies, Mapping) else {topologies.name: topologies}
    if not by_title:
        raise InvalidInput("topologies", dict(by_title), "at least one topology")
    for title, topology in by_title.items():
        if topology.n > MOST_WORKERS:
            message = (
                f"This topology has {topology.n} workers, but at most {MOST_WORKERS} can be drawn. Use its summary() method to "
                "inspect it instead."
            )
            raise Conflict(title, message, topology.n)
    columns = min(columns, len(by_title))
    rows = math.ceil(len(by_title) / columns)
    with matplotlib.rc_context(STYLE):
        panel_size_in = 2.9 if len(by_title) > 1 else 4.2
        figure = ShownFigure(
            figsize=(panel_size_in * columns, (panel_size_in + 0.35) * rows), layout="constrained"
        )
        panels = figure.subplots(rows, columns, squeeze=False).ravel()
        for axes in panels:
            axes.set_axis_off()
        for axes, (title, topology) in zip(panels, by_title.items(), strict=False):
            _draw(axes, topology, optical_units)
            axes.set_title(title, loc="center")
    return figure


def _draw(axes: Axes, topology: Topology, optical_units: Sequence[OpticalUnitNode]) -> None:
    """Draw one graph, with dotted lines from each optical unit to the workers that it serves."""
    import networkx as nx

    # With the labels removed, workers are integer nodes, whereas optical units are named by strings.
    # Only the edges between workers have an exchange rate, which sets their line width.
    graph = dataclasses.replace(topology, labels=()).to_networkx()
    graph.add_edges_from((unit.name, worker) for unit in optical_units for worker in unit.serves)
    unused_edges = [(i, j) for i, j, rate in graph.edges(data="rate") if rate == 0]
    graph.remove_edges_from(unused_edges)
    positions = layout(graph, topology.n)
    units = [node for node in graph if not isinstance(node, int)]
    rates = {(i, j): rate for i, j, rate in graph.edges(data="rate") if rate is not None}
    optical_links = [edge for edge in graph.edges if edge not in rates]
    # Markers and lines shrink as the graph grows.
    node_size = float(np.clip(2200 / topology.n, 14, 110))
    base_width = float(np.clip(8 / math.sqrt(max(len(rates), 1)), 0.3, 1.3))
    highest_rate = max(rates.values(), default=1.0)
    draw_options = {"pos": positions, "ax": axes, "node_size": node_size}
    nx.draw_networkx_edges(
        graph,
        edgelist=list(rates),
        edge_color=_EDGE,
        **draw_options,
        width=[max(0.2, 1.5 * rate / highest_rate) * base_width for rate in rates.values()],
    )
    nx.draw_networkx_edges(
        graph, edgelist=optical_links, edge_color=_UNIT, style="dotted", width=0.8, **draw_options
    )
    worker_positions = np.array([positions[node] for node in range(topology.n)])
    axes.scatter(
        *worker_positions.T, s=node_size, color=_WORKER, edgecolors="white", linewidths=0.6, zorder=3
    )
    if len(topology.labels) <= MOST_NAMES:
        for label, position in zip(topology.labels, worker_positions, strict=False):
            axes.annotate(
                str(label),
                position,
                (0, -4 - math.sqrt(node_size) / 2),
                textcoords="offset points",
                ha="center",
                va="top",
                fontsize=7,
                zorder=5,
                parse_math=False,
            )
    if units:
        unit_positions = np.array([positions[node] for node in units])
        axes.scatter(
            *unit_positions.T, s=1.6 * node_size, marker="s", color=_UNIT, edgecolors="white", zorder=4
        )
    axes.set_aspect("equal", adjustable="datalim")
    axes.margins(0.12)


def layout(graph: nx.Graph, n: int) -> dict:
    """Return a deterministic position for each node, on a circle if the ``n`` workers form a cycle."""
    import networkx as nx

    plain = nx.Graph()  # Edge attributes are dropped, so that rates are not taken for lengths.
    plain.add_nodes_from(graph)
    plain.add_edges_from(graph.edges)
    on_circle = len(plain) == n > 2 and all(plain.has_edge(node, (node + 1) % n) for node in range(n))
    return nx.circular_layout(plain) if on_circle else nx.kamada_kawai_layout(plain)
