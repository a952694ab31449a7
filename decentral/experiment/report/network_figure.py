"""Draws the graph of a comparison with the bandwidths of its edges."""

from math import ceil, inf
from typing import Any

import matplotlib
import networkx as nx
import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.lines import Line2D

from decentral.experiment.report.network_texts import format_bandwidths
from decentral.experiment.report.quantities import to_printable
from decentral.experiment.results.links import Links
from decentral.topology.drawing.figures import LAYOUT_OPTIONS, MAX_DRAWN_NODES
from decentral.topology.drawing.layout import compute_layout
from decentral.topology.drawing.picture import ACCENT, INK, RC_PARAMS, Picture
from decentral.topology.stochastic_matrices import Floats

CLASS_COLORS = ("#d6456b", "#d9730d", "#a67c00", "#2e9e5b", "#1a9ba8", "#3b82d6")
"""Of the classes of bandwidths, from the slowest to the fastest."""
_LABELED_NODES = 40


@matplotlib.rc_context(RC_PARAMS)
def draw_network(links: Links, nodes: int) -> Picture | None:
    """Draw the edges by their bandwidths, the fastest widest; return None if they are not recorded, or too many."""
    if not links.edges or nodes > MAX_DRAWN_NODES:
        return None
    graph = nx.empty_graph(nodes)
    graph.add_edges_from(edge.between for edge in links.edges)
    layout = compute_layout(graph, **LAYOUT_OPTIONS)
    classes = group_bandwidths([edge.rate_bit_s or inf for edge in links.edges])
    height = 3.5
    legend_share = (0.3 + 0.18 * ceil(len(classes) / 2)) / height
    figure = Picture(figsize=(4.7, height))
    area = (0, legend_share, 1, 1 - legend_share)
    axes = figure.add_axes(area, frameon=False, xticks=(), yticks=(), xlim=(-1.2, 1.2), ylim=(1.25, -1.15))
    scale = float(np.clip((60 / len(links.edges)) ** 0.5, 0.25, 1))
    handles = []
    for number, rates in enumerate(classes):
        share = number / (len(classes) - 1) if len(classes) > 1 else 1.0
        style: Any = {"color": CLASS_COLORS[round(share * (len(CLASS_COLORS) - 1))], "linewidth": 1.4 + 2.2 * share}
        curves = [layout.curve(*edge.between, 24) for edge in links.edges if (edge.rate_bit_s or inf) in rates]
        widths = scale * style["linewidth"]
        axes.add_collection(LineCollection(curves, colors=style["color"], linewidths=widths, zorder=2 - share))
        name = "no limit" if rates[0] == inf else format_bandwidths((rates[0], rates[-1]))
        handles.append(Line2D([], [], label=f"{name} ({len(curves):,})", **style))
    _draw_nodes(axes, layout.points, links.names or {})
    legend = figure.legend(
        handles=handles, loc="lower center", ncols=2, frameon=False, title="Bandwidth (edges)", labelcolor=INK
    )
    legend.get_title().set_color(INK)
    return figure


def group_bandwidths(rates: list[float]) -> list[list[float]]:
    """Return the distinct bandwidths in ascending classes, one for each color, split at the largest ratios."""
    distinct = sorted({*rates})
    gaps = sorted(range(1, len(distinct)), key=lambda place: distinct[place - 1] / distinct[place])
    cuts = sorted(gaps[: len(CLASS_COLORS) - 1])
    return [distinct[start:stop] for start, stop in zip([0, *cuts], [*cuts, len(distinct)], strict=True)]


def _draw_nodes(axes: Axes, points: Floats, names: dict[int, str]) -> None:
    is_labeled = len(points) <= _LABELED_NODES
    axes.scatter(points[:, 0], points[:, 1], s=170 if is_labeled else 20, c=ACCENT, zorder=3, linewidths=0)
    for node, (x, y) in enumerate(points if is_labeled else ()):
        axes.text(x, y, str(node), ha="center", va="center_baseline", size=7.5, color="white", weight="bold", zorder=4)
        if node in names:
            name = to_printable(names[node])[:24]
            axes.text(x, y + 0.08, name, ha="center", va="top", size=7, color=INK, zorder=4, parse_math=False)
