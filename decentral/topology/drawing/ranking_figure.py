"""Figure of a ranking: the predicted rate over the learning rate, or bars for another criterion."""

from collections.abc import Sequence
from pathlib import Path

import matplotlib
import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter

from decentral.topology.analysis.ranking import Criterion, RankedTopology
from decentral.topology.drawing.picture import Picture

COLORED_CURVES = 10
"""Number of curves with a color of their own; the others are gray."""

LEARNING_RATES = np.logspace(-3, 0, 100)


@matplotlib.rc_context({"svg.hashsalt": "decentral", "font.size": 9, "text.parse_math": False})
def write_figure(entries: Sequence[RankedTopology], criterion: Criterion, title: str, path: Path) -> None:
    """Write the figure as SVG or PNG."""
    figure = Picture(figsize=(9, 5.5), layout="constrained")
    if criterion.gamma is None and criterion.link is None:
        _draw_curves(figure, entries)
    else:
        _draw_bars(figure, entries, criterion)
    figure.suptitle(title)
    figure.savefig(path, dpi=150, metadata={"Date": None} if path.suffix.lower() == ".svg" else None)


def _draw_curves(figure: Figure, entries: Sequence[RankedTopology]) -> None:
    axes = figure.subplots()
    colors = matplotlib.colormaps["tab10"]
    for index, entry in reversed(list(enumerate(entries))):
        rates = [entry.rates.rate(float(learning_rate)) for learning_rate in LEARNING_RATES]
        heights = [np.nan if rate is None else rate for rate in rates]
        named = index < COLORED_CURVES
        label = f"{index + 1}. {entry.name}" if named else None
        color, width, zorder = (colors(index), 1.8, 3) if named else ("0.8", 1.0, 1)
        axes.plot(LEARNING_RATES, heights, color=color, linewidth=width, zorder=zorder, label=label)
        if named and entry.rate is not None and entry.rate > 0:
            axes.plot(entry.learning_rate, entry.rate, "o", color=color, markersize=4, zorder=zorder)
    axes.set(xscale="log", xlabel="learning rate", ylabel="convergence rate: relative decrease of E||x||² per round")
    axes.set_ylim(0, 1.08 * max([entry.rate for entry in entries if entry.rate], default=1))
    axes.set_xlim(min(entry.learning_rate for entry in entries) / 10, 1)
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    handles, labels = axes.get_legend_handles_labels()
    others = f"gray: {len(entries) - COLORED_CURVES} more" if len(entries) > COLORED_CURVES else None
    axes.legend(handles[::-1], labels[::-1], title=others, loc="upper left", frameon=False)
    axes.spines[["top", "right"]].set_visible(False)


def _draw_bars(figure: Figure, entries: Sequence[RankedTopology], criterion: Criterion) -> None:
    figure.set_size_inches(9, max(3.0, 0.25 * len(entries) + 1.2))
    axes = figure.subplots()
    heights = [max(entry.score or 0.0, 0.0) for entry in entries]
    bars = axes.barh([entry.name for entry in entries], heights, color="#3b82d6")
    axes.bar_label(bars, [f"{height:.3g}" for height in heights], padding=3)
    axes.invert_yaxis()
    label = f"n_W at gamma {criterion.gamma:g}" if criterion.gamma is not None else "predicted -ln(1 - rate) per second"
    axes.set_xlabel(label)
    axes.margins(x=0.1)
    axes.spines[["top", "right"]].set_visible(False)
