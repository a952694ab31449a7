"""The figure of `decentral topology walk`: how often a token visits each node, and how that approaches the target.

The target is the share of all visits that each node should get. The "limit law" is the distance to the target that
theory predicts for many visits.
"""

import io
from collections.abc import Sequence
from dataclasses import dataclass
from math import log2
from typing import Any

import matplotlib
import networkx as nx
import numpy as np
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.collections import LineCollection
from matplotlib.colors import TwoSlopeNorm
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter

from decentral.topology.drawing.layout import compute_layout
from decentral.topology.drawing.picture import Picture
from decentral.topology.walks.walk_steps import Floats, Integers

RC: Any = {"svg.fonttype": "none", "svg.hashsalt": "decentral", "font.size": 9, "text.parse_math": False}
COLORS = ("#c2410c", "#2563eb", "#6b7280", "#059669")
DRAWN_NODES = 200
DRAWN_EDGES = 1500  # a graph with more nodes or edges is drawn as a curve over its nodes instead
NUMBERED_NODES = 40
LAW_BELOW = 0.3  # largest distance for which the limit law is drawn; above it the law does not apply yet
MIN_AREA = 0.25  # smallest area of a node as a share of the largest, with room for its number
MIN_SCALE_END = 1.1  # the color scale ends at the largest ratio of visits to target, kept within these bounds
MAX_SCALE_END = 8.0


@dataclass(frozen=True, eq=False)
class WalkVisits:
    """How often one token has visited each node; `visits` has the shape `(n,)`."""

    label: str
    visits: Integers

    def ratios(self, target: Floats) -> Floats:
        """Return each node's share of the visits divided by its target share, `(n,)`."""
        return np.asarray(self.visits / self.visits.sum() / target)


@dataclass(frozen=True, eq=False)
class Curve:
    """How the visits of one kind of walk approach the target.

    Attributes:
        visits: `(C,)` numbers of visits at which the distance was measured.
        distances: `(R, C)` total variation distance to the target, for each of R tokens.
        predicted: the mean distance by the limit law at each of `visits`; None if there is no prediction.
    """

    label: str
    visits: Integers
    distances: Floats
    predicted: Sequence[float] | None


@matplotlib.rc_context(RC)
def draw_walks(
    graph: nx.Graph,
    target: Floats,
    visited: Sequence[WalkVisits],
    curves: Sequence[Curve],
    token_name: str,
    format: str,
) -> bytes:
    """Draw one panel for each of `visited` and one for the curves, and return the picture file's content.

    Args:
        graph: graph of the walks.
        target: `(n,)` target shares of the visits.
        visited: one or two tokens.
        curves: one for each walk.
        token_name: name of the shown token.
        format: svg or png.
    """
    panels = len(visited)
    drawing = Picture(figsize=(3.5 * panels + 4.4, 4.1), layout="constrained")
    axes = drawing.subplots(1, panels + 1, width_ratios=[3.5] * panels + [4.1])
    if len(graph) <= DRAWN_NODES and graph.number_of_edges() <= DRAWN_EDGES:
        _draw_graphs(drawing, axes[:panels], graph, target, visited)
    else:
        highest_ratio = max(token.ratios(target).max() for token in visited)
        for panel, token in zip(axes[:panels], visited, strict=True):
            _draw_sorted_ratios(panel, token.ratios(target), highest_ratio)
    for panel, token in zip(axes[:panels], visited, strict=True):
        panel.set_title(f"{token.label}\n{token.visits.sum():,} visits, {token_name}", fontsize=9)
    _draw_distances(axes[panels], curves)
    content = io.BytesIO()
    drawing.savefig(content, format=format, dpi=150, metadata={"Date": None} if format == "svg" else None)
    return content.getvalue()


def _draw_graphs(
    drawing: Figure, panels: Sequence[Axes], graph: nx.Graph, target: Floats, visited: Sequence[WalkVisits]
) -> None:
    """Draw the graph once for each token, with a common color scale for the ratio of visits to target."""
    ratios = [np.clip(token.ratios(target), 1 / MAX_SCALE_END, MAX_SCALE_END) for token in visited]
    deviations = [2 ** float(np.abs(np.log2(ratio)).max()) for ratio in ratios]  # as factors, up or down
    scale_end = max(MIN_SCALE_END, *deviations)
    norm = TwoSlopeNorm(0, -log2(scale_end), log2(scale_end))
    for panel, ratio, token in zip(panels, ratios, visited, strict=True):
        _draw_graph(panel, graph, token.visits / token.visits.max(), np.log2(ratio), norm)
    bar = drawing.colorbar(
        ScalarMappable(norm, "RdBu_r"), ax=list(panels), location="bottom", shrink=0.6, aspect=35, pad=0.01
    )
    bar.set_ticks([-log2(scale_end), 0, log2(scale_end)])
    bar.set_ticklabels([f"{1 / scale_end:.2g}", "1", f"{scale_end:.2g}"])
    bar.set_label("visits / target; node area shows visits")
    bar.outline.set_visible(False)


def _draw_graph(axes: Axes, graph: nx.Graph, shares: Floats, colors: Floats, norm: TwoSlopeNorm) -> None:
    """Draw a graph with node areas in proportion to `shares` (n,), the largest being 1."""
    layout = compute_layout(graph)
    lines = [layout.curve(i, j, 24) for i, j in graph.edges if i != j]
    axes.add_collection(LineCollection(lines, colors="#9ca3af", linewidths=0.6, zorder=1))
    largest = min(420.0, 9000 / len(graph))
    sizes = np.maximum(shares, MIN_AREA) * largest
    style: Any = {"cmap": "RdBu_r", "norm": norm, "edgecolors": "#374151", "linewidths": 0.6, "zorder": 2}
    axes.scatter(layout.points[:, 0], layout.points[:, 1], s=sizes, c=colors, **style)
    for node, (x, y) in enumerate(layout.points if len(graph) <= NUMBERED_NODES else []):
        dark = abs(norm(colors[node]) - 0.5) > 0.35
        axes.text(x, y, str(node), ha="center", va="center_baseline", size=6, color="white" if dark else "#111827")
        if name := graph.nodes[node].get("name"):
            axes.annotate(name[:24], (x, y), (0, -8), textcoords="offset points", ha="center", va="top", size=5)
    axes.set(xlim=(-1.15, 1.15), ylim=(1.15, -1.15), aspect="equal")
    axes.axis("off")


def _draw_sorted_ratios(axes: Axes, ratios: Floats, highest_ratio: float) -> None:
    """Draw the nodes' ratios of visits to target as a falling curve, for a graph that is too large to draw."""
    axes.plot(np.sort(ratios)[::-1], color=COLORS[0], linewidth=1.4)
    axes.axhline(1, color="#374151", linewidth=0.8, linestyle=":")
    axes.set(xlabel="nodes, most visited first", ylabel="visits / target", ylim=(0, 1.05 * highest_ratio))
    axes.spines[["top", "right"]].set_visible(False)


def _draw_distances(axes: Axes, curves: Sequence[Curve]) -> None:
    """Draw each walk's mean distance to the target, the band of 80 % of its tokens, and the limit law."""
    for curve, color in zip(curves, COLORS, strict=False):
        low, high = np.quantile(curve.distances, [0.1, 0.9], axis=0)
        axes.fill_between(curve.visits, low, high, color=color, alpha=0.15, linewidth=0)
        axes.plot(curve.visits, curve.distances.mean(axis=0), color=color, linewidth=1.6, label=curve.label)
        if curve.predicted:
            law = np.array(curve.predicted)
            close = law < LAW_BELOW
            axes.plot(curve.visits[close], law[close], color=color, linewidth=1, linestyle=":")
    axes.plot([], [], color="#374151", linewidth=1, linestyle=":", label="limit law")
    axes.set(xscale="log", yscale="log", xlabel="visits of a token", title="total variation to the target")
    axes.title.set_fontsize(9)
    plain = FuncFormatter(lambda value, _: f"{value:,.10g}")
    axes.xaxis.set_major_formatter(plain)
    axes.yaxis.set_major_formatter(plain)
    axes.yaxis.set_minor_formatter(FuncFormatter(lambda _value, _: ""))
    axes.grid(color="#9ca3af", alpha=0.3, linewidth=0.6)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="lower left")
