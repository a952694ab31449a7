"""Draws the speed-up against the samples in parallel, beside the ideal line and the estimate of the critical size."""

from collections.abc import Sequence
from math import ceil

import matplotlib
import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.ticker import FuncFormatter, LogLocator, NullLocator

from decentral.experiment.report.figures import COLORS, style_axes
from decentral.experiment.report.quantities import format_tick
from decentral.experiment.report.saturation import CRITICAL_EFFICIENCY, Saturation
from decentral.experiment.report.series import MARKERS
from decentral.experiment.report.swept_figures import draw_estimates
from decentral.topology.drawing.picture import INK, RC_PARAMS, Picture

SATURATION_TITLE = "Speed-up to the target against batch size and delay"
COLUMNS = 2


@matplotlib.rc_context(RC_PARAMS)
def draw_saturations(saturations: Sequence[Saturation]) -> Picture:
    """Draw a panel for each combination of the sweep's other keys."""
    columns = min(len(saturations), COLUMNS)
    rows = ceil(len(saturations) / columns)
    figure = Picture(figsize=(1.5 + 3.2 * columns, 0.8 + 2.4 * rows), layout="constrained")
    legend: dict[str, Artist] = {}
    for index, saturation in enumerate(saturations, start=1):
        axes = figure.add_subplot(rows, columns, index)
        _draw_panel(axes, saturation)
        handles, labels = axes.get_legend_handles_labels()
        legend |= dict(zip(labels, handles, strict=True))
    figure.legend(handles=legend.values(), loc="outside lower left", ncols=3, frameon=False, labelcolor=INK)
    return figure


def _draw_panel(axes: Axes, saturation: Saturation) -> None:
    sizes = sorted({size for curve in saturation.curves for size in curve.speedups})
    for curve, color, marker in zip(saturation.curves, COLORS, MARKERS, strict=False):
        speedups = {float(size): speedup for size, speedup in curve.speedups.items()}
        draw_estimates(axes, speedups, {"color": color, "marker": marker, "label": f"by {curve.cause}"})
    ends = np.array([sizes[0], sizes[-1]])
    ideal = ends / ends[0]
    axes.plot(ends, ideal, color=INK, linewidth=1, linestyle=":", label="ideal")
    axes.plot(ends, CRITICAL_EFFICIENCY * ideal, color=INK, linewidth=0.5, alpha=0.5, label="half of the ideal")
    if saturation.noise is not None:
        axes.axvline(max(saturation.noise, 1), color=INK, linewidth=1, linestyle="--", label="estimated critical size")
    axes.set(xscale="log", yscale="log")
    axes.set_xticks(sizes)
    axes.yaxis.set_major_locator(LogLocator(2))
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_major_formatter(FuncFormatter(lambda value, _: format_tick(value, percent=False)))
        axis.set_minor_locator(NullLocator())
    axes.set_title(", ".join(saturation.labels), color=INK, loc="left", fontsize="medium")
    axes.set_xlabel("samples in parallel, log scale", color=INK)
    axes.set_ylabel("speed-up, log scale", color=INK)
    style_axes(axes)
