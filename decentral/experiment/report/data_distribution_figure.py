"""The figure of each node's classes: bubbles for few nodes and classes, a heat map of shares for many."""

import io
import textwrap

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from decentral.experiment.report.quantities import to_printable
from decentral.experiment.scoring.data_distribution import DataDistribution, compute_shares
from decentral.topology.drawing.picture import ACCENT, INK, RC_PARAMS
from decentral.topology.stochastic_matrices import Floats

BUBBLES = (40, 30)  # largest numbers of nodes and of classes that are drawn as bubbles
MERGE_SHARE = 0.8  # share of all targets that the most frequent classes must have for the others to be drawn as one
CELL = 0.24  # size of a bubble's cell in inches
TITLE_CHARACTERS = 13  # characters of the title per inch of the figure's width


@matplotlib.rc_context(RC_PARAMS)
def draw_data_distribution(distribution: DataDistribution, kind: str) -> bytes:
    """Draw the samples of each node above and their classes below, and return the picture file's content.

    Args:
        kind: svg or png.
    """
    counts, names = select_classes(distribution)
    width = float(np.clip(1.6 + CELL * len(distribution.nodes), 4.2, 11))
    height = float(np.clip(0.3 + CELL * len(names), 1.4, 7)) if names else 0.0
    lines = textwrap.wrap(build_title(distribution), int(TITLE_CHARACTERS * width))
    figure = Figure(figsize=(width, 1.5 + 0.18 * len(lines) + height), layout="constrained")
    if names:
        above, below = figure.subplots(2, 1, sharex=True, height_ratios=[0.8, height])
        draw = _draw_bubbles if len(distribution.nodes) <= BUBBLES[0] and len(names) <= BUBBLES[1] else _draw_map
        draw(below, counts)
        _name_classes(below, names)
    else:
        above = below = figure.subplots()
    _draw_sizes(above, distribution)
    below.set_xlabel("node", color=INK)
    below.set_xticks(range(0, len(distribution.nodes), -(-len(distribution.nodes) // 20)))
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
    """Return the targets by node and class, `(nodes, drawn)`, and the classes' names.

    If a few of many classes have most targets, as with letters, the others are merged into one.
    """
    names = [to_printable(name) for name in distribution.classes or ()]
    counts = np.array([node.counts or [] for node in distribution.nodes], dtype=np.float64)
    first = np.argsort(-counts.sum(axis=0), kind="stable")[: BUBBLES[1] - 1]
    if len(names) <= BUBBLES[1] or counts[:, first].sum() < MERGE_SHARE * counts.sum():
        return counts, names
    rest = counts.sum(axis=1) - counts[:, first].sum(axis=1)
    ordered = np.column_stack([rest, counts[:, first[::-1]]])
    return ordered, [f"{len(names) - len(first)} others", *(names[index] for index in first[::-1])]


def _draw_sizes(axes: Axes, distribution: DataDistribution) -> None:
    sizes = [node.samples for node in distribution.nodes]
    axes.bar(range(len(sizes)), sizes, width=0.72, color=ACCENT, alpha=0.85)
    axes.set_ylabel("samples", color=INK)
    axes.yaxis.set_major_locator(MaxNLocator(3, integer=True))
    _plain(axes)


def _draw_bubbles(axes: Axes, counts: Floats) -> None:
    node, label = np.nonzero(counts)
    sizes = counts[node, label]
    diameter = 72 * CELL * 0.92  # in points
    axes.scatter(node, label, s=diameter**2 * sizes / sizes.max(), c=ACCENT, alpha=0.85, linewidths=0)
    axes.set_ylim(-0.7, counts.shape[1] - 0.3)
    axes.grid(color=INK, alpha=0.1, linewidth=0.5)
    axes.set_axisbelow(True)
    _plain(axes)


def _draw_map(axes: Axes, counts: Floats) -> None:
    image = axes.imshow(
        compute_shares(counts).T, aspect="auto", origin="lower", cmap="Blues", interpolation="nearest", vmin=0
    )
    bar = axes.figure.colorbar(image, ax=axes, pad=0.02, shrink=0.9)
    bar.set_label("share of the node's targets", color=INK)
    bar.outline.set_visible(False)
    _plain(axes)


def _name_classes(axes: Axes, names: list[str]) -> None:
    axes.set_ylabel("class", color=INK)
    if len(names) <= BUBBLES[1]:
        axes.set_yticks(range(len(names)), names)
    else:
        axes.yaxis.set_major_locator(MaxNLocator(8, integer=True))


def _plain(axes: Axes) -> None:
    for side, spine in axes.spines.items():
        spine.set(visible=side in ("left", "bottom"), color=INK, alpha=0.5)
    axes.tick_params(color=INK, labelcolor=INK, width=0.6)
