"""The figure of `decentral data`: which classes each node has, as bubbles if they are few and else as a heat map."""

import io
import textwrap
from math import ceil

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator

from decentral.experiment.report.quantities import to_printable
from decentral.experiment.scoring.data_distribution import DataDistribution, compute_shares
from decentral.topology.drawing.picture import ACCENT, INK, RC_PARAMS, Picture
from decentral.topology.stochastic_matrices import Floats

MAX_BUBBLE_NODES = 40  # with more nodes or more classes than these, a heat map is drawn
MAX_BUBBLE_CLASSES = 30
MERGE_SHARE = 0.8  # share of all targets that the most frequent classes must have for the others to be drawn as one
CELL = 0.24  # size of a bubble's cell in inches
TITLE_CHARACTERS = 13  # characters of the title per inch of the figure's width


@matplotlib.rc_context(RC_PARAMS)
def draw_data_distribution(distribution: DataDistribution, kind: str) -> bytes:
    """Draw each node's number of samples above, and its classes below; return the content of the picture file.

    Args:
        kind: svg or png.
    """
    counts, names = select_classes(distribution)
    width = float(np.clip(1.6 + CELL * len(distribution.nodes), 4.2, 11))
    height = float(np.clip(0.3 + CELL * len(names), 1.4, 7)) if names else 0.0
    lines = textwrap.wrap(build_title(distribution), int(TITLE_CHARACTERS * width))
    figure = Picture(figsize=(width, 1.5 + 0.18 * len(lines) + height), layout="constrained")
    if names:
        above, below = figure.subplots(2, 1, sharex=True, height_ratios=[0.8, height])
        if len(distribution.nodes) <= MAX_BUBBLE_NODES and len(names) <= MAX_BUBBLE_CLASSES:
            _draw_bubbles(below, counts)
        else:
            _draw_map(below, counts)
        _name_classes(below, names)
    else:
        above = below = figure.subplots()
    _draw_sizes(above, distribution)
    below.set_xlabel("node", color=INK)
    below.set_xticks(range(0, len(distribution.nodes), ceil(len(distribution.nodes) / 20)))
    below.set_xlim(-0.6, len(distribution.nodes) - 0.4)
    figure.suptitle("\n".join(lines), x=0.02, ha="left", fontsize=9, color=INK)
    drawing = io.BytesIO()
    figure.savefig(drawing, format=kind, dpi=160, facecolor="white", metadata={"Date": None} if kind == "svg" else {})
    return drawing.getvalue()


def build_title(distribution: DataDistribution) -> str:
    """Return the title of the figure as one line."""
    parts = [
        f"{to_printable(distribution.data)}, {distribution.partition}, "
        f"seed {distribution.seed}: {distribution.samples:,} samples"
    ]
    if distribution.label_distance is not None:
        parts.append(f"label distance {distribution.label_distance:.2f}")
    return ", ".join(parts)


def select_classes(distribution: DataDistribution) -> tuple[Floats, list[str]]:
    """Return the counts of targets to draw, `(nodes, classes)`, and the names of those classes.

    If a few of many classes have most of the targets, as with letters, the rare classes are merged into one.
    """
    names = [to_printable(name) for name in distribution.classes or ()]
    counts = np.array([node.counts or [] for node in distribution.nodes], dtype=np.float64)
    frequent = np.argsort(-counts.sum(axis=0), kind="stable")[: MAX_BUBBLE_CLASSES - 1]
    if len(names) <= MAX_BUBBLE_CLASSES or counts[:, frequent].sum() < MERGE_SHARE * counts.sum():
        return counts, names
    rare_counts = counts.sum(axis=1) - counts[:, frequent].sum(axis=1)
    ascending = frequent[::-1]  # so that the most frequent class is drawn at the top
    merged_counts = np.column_stack([rare_counts, counts[:, ascending]])
    return merged_counts, [f"{len(names) - len(frequent)} others", *(names[index] for index in ascending)]


def _draw_sizes(axes: Axes, distribution: DataDistribution) -> None:
    sizes = [node.samples for node in distribution.nodes]
    axes.bar(range(len(sizes)), sizes, width=0.72, color=ACCENT, alpha=0.85)
    axes.set_ylabel("samples", color=INK)
    axes.yaxis.set_major_locator(MaxNLocator(3, integer=True))
    _style_frame(axes)


def _draw_bubbles(axes: Axes, counts: Floats) -> None:
    node, label = np.nonzero(counts)
    sizes = counts[node, label]
    diameter = 72 * CELL * 0.92  # in points
    axes.scatter(node, label, s=diameter**2 * sizes / sizes.max(), c=ACCENT, alpha=0.85, linewidths=0)
    axes.set_ylim(-0.7, counts.shape[1] - 0.3)
    axes.grid(color=INK, alpha=0.1, linewidth=0.5)
    axes.set_axisbelow(True)
    _style_frame(axes)


def _draw_map(axes: Axes, counts: Floats) -> None:
    image = axes.imshow(
        compute_shares(counts).T, aspect="auto", origin="lower", cmap="Blues", interpolation="nearest", vmin=0
    )
    bar = axes.figure.colorbar(image, ax=axes, pad=0.02, shrink=0.9)
    bar.set_label("fraction of the node's targets", color=INK)
    bar.outline.set_visible(False)
    _style_frame(axes)


def _name_classes(axes: Axes, names: list[str]) -> None:
    axes.set_ylabel("class", color=INK)
    if len(names) <= MAX_BUBBLE_CLASSES:
        axes.set_yticks(range(len(names)), names)
    else:
        axes.yaxis.set_major_locator(MaxNLocator(8, integer=True))


def _style_frame(axes: Axes) -> None:
    for side, spine in axes.spines.items():
        spine.set(visible=side in ("left", "bottom"), color=INK, alpha=0.5)
    axes.tick_params(color=INK, labelcolor=INK, width=0.6)
