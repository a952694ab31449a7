"""Drawings of a topology as matplotlib figures: its graph or its mixing matrix, with a frame for each turn.

In the graph, a line's width is its weight, and an arrow marks a direction whose reverse has another weight; the nodes'
own weights are not drawn. In the matrix, row i holds the weights that node i applies to what it receives.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import ceil
from typing import Any

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.collections import EllipseCollection, LineCollection, PolyCollection
from matplotlib.colors import ListedColormap, Normalize
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from decentral.topology.drawing.layout import Layout, compute_layout, measure_spacing
from decentral.topology.drawing.picture import ACCENT, INK, RC_PARAMS, Picture
from decentral.topology.mixing import MixingMatrix
from decentral.topology.stochastic_matrices import Floats
from decentral.topology.topology import Topology

MAX_DRAWN_NODES = 150
MAX_DRAWN_EDGES = 2500
"""Above these limits a drawn graph is unreadable, and the matrix is drawn."""

MAX_FRAMES = 8
"""Largest number of turns that are drawn."""

FAINT_DEGREE = 3
"""Largest number of links per node at which a turn also shows the links that it does not use, faintly."""

LAYOUT_OPTIONS: Any = {"apart": 0.012, "clear": 0.01, "sparse_degree": 7.0}
"""Layout options for pixels, which are finer than the dots of a terminal."""

MAX_CELLS = 400
"""Largest number of rows of a drawn matrix; in larger matrices several share a cell, which shows the largest weight."""

NUMBERED_CELLS = 8
"""Largest number of nodes for which the entries of the matrix are written out."""

MARGIN = 1.18
"""Half the side of a graph's frame, in which the nodes lie between -1 and 1."""

_COLORS = ListedColormap(matplotlib.colormaps["YlGnBu"](np.linspace(0.2, 1, 256)), "weights").with_extremes(bad="white")
_NAME_BOX = {"facecolor": "white", "alpha": 0.8, "linewidth": 0, "pad": 1}
_NAME_STYLE: Any = {"ha": "center", "va": "top", "color": INK, "bbox": _NAME_BOX}


@dataclass(frozen=True)
class FrameGrid:
    """Arrangement of a figure's frames."""

    frame_size: float  # side of a frame, in inches
    columns: int  # largest number of frames in a row
    has_titles: bool = True  # whether to write a heading and the frames' turns


def is_drawable(topology: Topology) -> bool:
    """Return whether the graph itself can be drawn."""
    return topology.nodes <= MAX_DRAWN_NODES and len(topology.edges) <= MAX_DRAWN_EDGES


@matplotlib.rc_context(RC_PARAMS)
def draw_topology(
    topology: Topology, matrix: bool = False, frames: int = MAX_FRAMES, grid: FrameGrid | None = None
) -> Picture:
    """Draw the graph of a topology, or its mixing matrix if `matrix` is set or the graph is too large.

    Args:
        frames: largest number of turns, from the first on.
        grid: arrangement of the frames; by default it suits their number.
    """
    turns = range(min(topology.schedule.period or frames, frames))
    matrices = [topology.schedule.matrix(turn) for turn in turns]
    as_matrix = matrix or not is_drawable(topology)
    grid = grid or FrameGrid(5.0 if len(turns) == 1 else 2.9, 4)
    figure, frame_axes = _create_frames(len(turns), grid, bar=as_matrix)
    if grid.has_titles:
        _write_heading(figure, topology, len(turns), as_matrix and not matrix)
        for turn, axes in zip(turns, frame_axes, strict=True):
            if len(turns) > 1:
                axes.set_title(f"turn {turn}", color=INK, size=9, pad=4)
    if as_matrix:
        _draw_matrices(figure, frame_axes, matrices, grid)
    else:
        _draw_graphs(frame_axes, topology, matrices, grid)
    return figure


def describe_topology(topology: Topology) -> str:
    """Describe the size and the turns of a topology in words."""
    size = f"{topology.nodes:,} nodes, {len(topology.edges):,} edges"
    period = topology.schedule.period
    if period == 1:
        return size
    return f"{size}, " + ("resampled in every turn" if period is None else f"{period} turns, repeated")


def _create_frames(count: int, grid: FrameGrid, bar: bool) -> tuple[Picture, list[Axes]]:
    """Create a figure with square frames, and with room for text and a color bar."""
    columns = min(count, grid.columns)
    rows = ceil(count / columns)
    top = 0.62 if grid.has_titles else 0.3 if bar else 0.0
    caption = 0.28 if grid.has_titles and count > 1 else 0.0
    ticks = 0.66 if bar else 0.0
    cell_width, cell_height = grid.frame_size + ticks, grid.frame_size + caption + ticks
    width, height = columns * cell_width + (0.85 if bar else 0.0), top + rows * cell_height
    figure, found = Picture(figsize=(width, height)), []
    for number in range(count):
        row, column = divmod(number, columns)
        left, bottom = column * cell_width + ticks, height - top - row * cell_height - caption - grid.frame_size
        rectangle = (left / width, bottom / height, grid.frame_size / width, grid.frame_size / height)
        found.append(figure.add_axes(rectangle, frameon=bar))
    return figure, found


def _write_heading(figure: Figure, topology: Topology, turns: int, too_large: bool) -> None:
    width, height = figure.get_size_inches()
    name = topology.name if len(topology.name) < 40 else f"...{topology.name[-37:]}"
    parts = [describe_topology(topology)]
    if topology.schedule.period is None or turns < topology.schedule.period:
        parts.append(f"the first {turns} are shown")
    if too_large:
        parts.append("the mixing matrix, since the graph is too large to draw")
    style: Any = {"color": INK, "va": "top", "ha": "left"}
    figure.text(0.16 / width, 1 - 0.12 / height, name, size=12, weight="bold", **style)
    figure.text(0.16 / width, 1 - 0.36 / height, "; ".join(parts), size=8.5, **style)


def _draw_graphs(frames: Sequence[Axes], topology: Topology, matrices: Sequence[MixingMatrix], grid: FrameGrid) -> None:
    layout = compute_layout(topology.graph, **LAYOUT_OPTIONS)
    arcs = [_arcs(matrix) for matrix in matrices]
    heaviest = max((float(weights.max(initial=0)) for _, weights in arcs), default=0.0) or 1.0
    most = max(len(pairs) for pairs, _ in arcs)
    scale = (grid.frame_size / 5) ** 0.5 * float(np.clip((40 / max(most, 1)) ** 0.55, 0.12, 1))
    radius = _radius(layout.points)
    for axes, (pairs, weights) in zip(frames, arcs, strict=True):
        axes.set(xlim=(-MARGIN, MARGIN), ylim=(MARGIN, -MARGIN), xticks=(), yticks=())
        widths = (0.5 + 4.5 * weights / heaviest) * scale
        if len(matrices) > 1 and len(topology.edges) <= FAINT_DEGREE * topology.nodes:
            others = [_curve(layout, i, j) for i, j in topology.edges]
            axes.add_collection(LineCollection(others, linewidths=0.6, colors=INK, alpha=0.16))
        _draw_arcs(axes, layout, pairs, widths, radius)
        _draw_nodes(axes, layout.points, radius, grid.frame_size, topology.graph.nodes(data="name"))


def _arcs(matrix: MixingMatrix) -> tuple[list[tuple[int, int, bool]], Floats]:
    """Return (sender, receiver, whether one-way) and the weight of each arc; equal weights both ways give one arc."""
    W = matrix.sparse.tocoo()
    weights = {(int(j), int(i)): float(w) for i, j, w in zip(W.row, W.col, W.data, strict=True) if i != j}
    kept = {pair: w for pair, w in weights.items() if pair[0] < pair[1] or weights.get(pair[::-1]) != w}
    arcs = [(i, j, weights.get((j, i)) != w) for (i, j), w in kept.items()]
    return arcs, np.array(list(kept.values()))


def _radius(points: Floats) -> float:
    """Return the radius of the nodes, at which no two of them touch."""
    if len(points) == 1:
        return 0.12
    nearest = measure_spacing(points)
    return float(np.clip(min(0.34 * np.median(nearest), max(0.6 * nearest.min(), 0.052)), 0.026, 0.115))


def _draw_arcs(axes: Axes, layout: Layout, arcs: list[tuple[int, int, bool]], widths: Floats, radius: float) -> None:
    both = {(i, j) for i, j, _ in arcs} & {(j, i) for i, j, _ in arcs}
    curves = [_curve(layout, i, j, radius if (i, j) in both else 0.0) for i, j, _ in arcs]
    alpha = float(np.clip((60 / max(len(arcs), 1)) ** 0.4, 0.25, 0.75))
    axes.add_collection(LineCollection(curves, linewidths=widths, colors=INK, alpha=alpha, capstyle="butt"))
    directed = zip(curves, widths.tolist(), (one_way for _, _, one_way in arcs), strict=True)
    heads = [_arrow_head(curve, radius, 0.035 + 0.012 * width) for curve, width, one_way in directed if one_way]
    axes.add_collection(PolyCollection(heads, facecolors=INK, linewidths=0, zorder=1.5))


def _curve(layout: Layout, i: int, j: int, by: float = 0.0) -> Floats:
    """Return the points of an edge, bent to its right, so that its two directions stay apart."""
    straight = not by and (min(i, j), max(i, j)) not in layout.bends
    curve = layout.curve(i, j, 2 if straight else 25)
    along = curve[-1] - curve[0]
    across = np.array([-along[1], along[0]]) / max(float(np.linalg.norm(along)), 1e-12)
    t = np.linspace(0, 1, len(curve))[:, None]
    return np.asarray(curve + 4 * t * (1 - t) * 0.6 * by * across)


def _arrow_head(curve: Floats, radius: float, size: float) -> Floats:
    """Return an arrowhead, `(3, 2)`, that touches the node at the end of the curve."""
    away = np.linalg.norm(curve - curve[-1], axis=1)
    tip_at = int(np.argmax(away <= radius))
    along = curve[tip_at] - curve[max(tip_at - 3, 0)]
    along = along / max(float(np.linalg.norm(along)), 1e-12)
    tip = curve[-1] - radius * along
    across = np.array([-along[1], along[0]])
    return np.array([tip, tip - size * along + size / 2 * across, tip - size * along - size / 2 * across])


def _draw_nodes(
    axes: Axes, points: Floats, radius: float, side: float, names: Iterable[tuple[int, str | None]]
) -> None:
    places: Any = {"units": "xy", "offsets": points, "transOffset": axes.transData}
    discs = EllipseCollection([2 * radius], [2 * radius], [0], facecolors=ACCENT, linewidths=0, zorder=2, **places)
    axes.add_collection(discs)
    digits = len(str(len(points) - 1))
    size = 2 * radius * side * 72 / (2 * MARGIN) * (0.58 if digits == 1 else 0.46 if digits == 2 else 0.36)
    if size >= 4:
        for node, (x, y) in enumerate(points):
            axes.text(x, y, str(node), ha="center", va="center_baseline", size=size, color="white", weight="bold")
        for node, name in names:
            if name is not None:
                x, y = points[node]
                axes.text(x, y + 1.2 * radius, name[:24], size=max(6, 0.6 * size), **_NAME_STYLE)


def _draw_matrices(figure: Figure, frames: Sequence[Axes], matrices: Sequence[MixingMatrix], grid: FrameGrid) -> None:
    images = [_to_image(matrix) for matrix in matrices]
    norm = Normalize(0, max(float(np.nanmax(image, initial=0)) for image in images) or 1.0)
    for axes, image, matrix in zip(frames, images, matrices, strict=True):
        _draw_matrix(axes, image, matrix.n, norm)
    for axes in frames[:: grid.columns]:
        axes.set_ylabel("receiving node", color=INK)
    for axes in frames[-min(grid.columns, len(frames)) :]:
        axes.set_xlabel("sending node", color=INK)
    at = frames[min(grid.columns, len(frames)) - 1].get_position()
    width = float(figure.get_size_inches()[0])
    bar = figure.colorbar(
        ScalarMappable(norm, _COLORS), cax=figure.add_axes((at.x1 + 0.16 / width, at.y0, 0.14 / width, at.height))
    )
    bar.outline.set_visible(False)
    bar.ax.tick_params(color=INK, labelcolor=INK, width=0.6)
    bar.ax.set_title("weight", color=INK, size=8.5, loc="left")


def _draw_matrix(axes: Axes, image: Floats, nodes: int, norm: Normalize) -> None:
    limits = (-0.5, nodes - 0.5, nodes - 0.5, -0.5)
    axes.imshow(image, cmap=_COLORS, norm=norm, extent=limits, interpolation="nearest")
    axes.tick_params(color=INK, labelcolor=INK, width=0.6)
    for spine in axes.spines.values():
        spine.set(color=INK, linewidth=0.6)
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_locator(MaxNLocator(8, integer=True, steps=[1, 2, 5, 10]))
    if nodes <= NUMBERED_CELLS:
        for (i, j), weight in np.ndenumerate(image):
            if np.isfinite(weight):
                ink = "white" if norm(weight) > 0.55 else "black"
                axes.text(j, i, f"{weight:.2g}".lstrip("0") or "0", ha="center", va="center", size=8, color=ink)


def _to_image(matrix: MixingMatrix) -> Floats:
    """Return W with NaN in place of 0; in a large matrix, a cell holds the largest of several entries."""
    block = ceil(matrix.n / MAX_CELLS)
    side = ceil(matrix.n / block)
    W = matrix.sparse.tocoo()
    image = np.full((side, side), -1.0)
    np.maximum.at(image, (W.row // block, W.col // block), W.data)
    image[image <= 0] = np.nan
    return image
