"""Draws the two figures of `throughput_section.py`: the nodes' steps per second, and the staleness of what they used.

A "use" is one occasion on which a node used a value from another node; its staleness is the value's age in steps.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import Any

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import FixedLocator, FuncFormatter, LogLocator, MaxNLocator, NullFormatter, NullLocator

from decentral.experiment.report.figures import style_axes
from decentral.experiment.report.quantities import format_tick, in_rate
from decentral.topology.drawing.picture import INK, RC_PARAMS, Picture
from decentral.topology.stochastic_matrices import Floats

MAX_STALENESS = 127  # last bin of a staleness histogram, which also counts everything older
AGES = (0, 1, 2, 5, 10, 20, 50, MAX_STALENESS)  # ticks of the staleness axis, as far as it reaches
FAR_APART = 5  # ratio of the fastest to the slowest node above which the axis is logarithmic, to show both
FEW_NODES = 32  # largest number of nodes whose dots have full size
LABEL_WIDTH = 0.35  # share of the axes' width that the label of the slowest node needs
FEW_AGES = 20  # largest staleness that is shown on a linear axis


@dataclass(frozen=True)
class ThroughputSeries:
    """Throughputs and staleness of one method's nodes, and its style in every figure."""

    name: str
    color: str
    marker: str
    throughputs: Floats  # (nodes,) steps per second of each node, the median over the seeds; NaN if there is none
    staleness_histogram: Floats  # (ages,) number of uses by staleness in steps, all nodes and seeds together

    @property
    def slowest_node(self) -> int:
        """Number of the node with the fewest steps per second."""
        return int(np.nanargmin(self.throughputs))

    @property
    def staleness_shares(self) -> Floats:
        """Shares of all uses by staleness, (ages,)."""
        return np.asarray(self.staleness_histogram / max(self.staleness_histogram.sum(), 1))


@matplotlib.rc_context(RC_PARAMS)
def draw_throughputs(series: Sequence[ThroughputSeries], clock: str) -> Picture:
    """Draw a row for each method with a dot for each node, node 0 highest, and a line at the median.

    Args:
        series: methods, each with the throughput of at least one node.
        clock: the words for the clock, such as `virtual time`.
    """
    figure = Picture(figsize=(4.7, 0.9 + 0.44 * len(series)), layout="constrained")
    throughputs = np.concatenate([method.throughputs[np.isfinite(method.throughputs)] for method in series])
    is_log = bool(throughputs.min() > 0 and throughputs.max() > FAR_APART * throughputs.min())
    axes = figure.add_subplot(xscale="log" if is_log else "linear", ylim=(len(series) - 0.45, -0.55))
    _fit_throughput_axis(axes, throughputs, is_log)
    for row, method in enumerate(series):
        _draw_nodes(axes, method, row)
    axes.set_yticks(range(len(series)), [_shorten(method.name) for method in series])
    style_axes(axes)
    axes.set_axisbelow(True)
    axes.tick_params(axis="y", length=0)
    axes.set_xlabel(f"steps per second of each node\n({clock}{', log scale' if is_log else ''})", color=INK)
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: format_tick(value, percent=False)))
    axes.xaxis.set_minor_formatter(NullFormatter())
    return figure


@matplotlib.rc_context(RC_PARAMS)
def draw_staleness(series: Sequence[ThroughputSeries]) -> Picture:
    """Draw the share of uses by staleness on a log axis, which omits zeros, with one line per method.

    Args:
        series: methods, none of whose histograms is all zeros.
    """
    legend_columns = 2 if all(len(method.name) <= 26 for method in series) else 1
    legend_rows = ceil(len(series) / legend_columns)
    figure = Picture(figsize=(4.7, 2.5 + 0.165 * legend_rows), layout="constrained")
    axes = figure.add_subplot(yscale="log")
    _fit_staleness_axes(axes, series)
    lines = []
    for method in series:
        shares = np.where(method.staleness_histogram > 0, method.staleness_shares, np.nan)
        size = 4 if len(shares) <= FEW_AGES else 2.5
        style: Any = {"color": method.color, "marker": method.marker, "markersize": size, "linewidth": 1.4}
        lines += axes.plot(np.arange(len(shares)), shares, clip_on=False, zorder=3, **style)
    style_axes(axes)
    axes.set_axisbelow(True)
    axes.set_xlabel("staleness", color=INK)
    axes.set_ylabel("fraction of values used, log scale", color=INK)
    names = [_shorten(method.name) for method in series]
    figure.legend(lines, names, loc="outside lower left", ncols=legend_columns, frameon=False, labelcolor=INK)
    return figure


def _draw_nodes(axes: Axes, series: ThroughputSeries, row: int) -> None:
    """Draw one method's row: a dot for each node, a line at the median, and a label if a node is clearly slower."""
    nodes = len(series.throughputs)
    heights = row + np.linspace(-0.3, 0.3, nodes) if nodes > 1 else np.array([row])
    size = 18.0 if nodes <= FEW_NODES else max(3.0, 18.0 * FEW_NODES / nodes)
    middle = float(np.nanmedian(series.throughputs))
    axes.plot([middle, middle], [row - 0.36, row + 0.36], color=series.color, linewidth=1.4, alpha=0.55, zorder=2)
    axes.scatter(
        series.throughputs, heights, s=size, color=series.color, alpha=0.8, linewidths=0, zorder=3, clip_on=False
    )
    if series.throughputs[series.slowest_node] < 0.8 * middle:
        _name_slowest(axes, series, float(heights[series.slowest_node]))


def _name_slowest(axes: Axes, series: ThroughputSeries, height: float) -> None:
    """Label the slowest node's dot: on its left if there is room, and otherwise on its right unless dots are many."""
    throughput = float(series.throughputs[series.slowest_node])
    position = axes.transLimits.transform(axes.transScale.transform((throughput, height)))[0]
    if position < LABEL_WIDTH and len(series.throughputs) > FEW_NODES:
        return
    offset, side = (5, "left") if position < LABEL_WIDTH else (-5, "right")
    style: Any = {"textcoords": "offset points", "ha": side, "va": "center_baseline", "color": INK, "size": 7.5}
    axes.annotate(f"node {series.slowest_node}: {in_rate(throughput)[0]}", (throughput, height), (offset, 0), **style)


def _fit_throughput_axis(axes: Axes, throughputs: Floats, is_log: bool) -> None:
    low = float(throughputs.min())
    high = float(throughputs.max())
    if is_log:
        axes.set_xlim(low / 1.3, high * 1.3)
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 500 * low else (1,)))
    else:
        axes.set_xlim(0, 1.08 * high or 1)
        axes.xaxis.set_major_locator(MaxNLocator(6, steps=[1, 2, 2.5, 5, 10]))


def _fit_staleness_axes(axes: Axes, series: Sequence[ThroughputSeries]) -> None:
    oldest = max(len(method.staleness_histogram) for method in series) - 1
    smallest_share = min(float(method.staleness_shares[method.staleness_histogram > 0].min()) for method in series)
    if oldest > FEW_AGES:
        axes.set_xscale("symlog", linthresh=2, linscale=0.7)
        axes.xaxis.set_major_locator(FixedLocator([age for age in AGES if age <= oldest]))
        axes.xaxis.set_minor_locator(NullLocator())
    else:
        axes.xaxis.set_major_locator(MaxNLocator(10, integer=True))
    axes.set_xlim(-0.02 * max(oldest, 1) if oldest <= FEW_AGES else -0.25, max(1.2, 1.04 * oldest))
    axes.set_ylim(0.7 * smallest_share, 1.2)
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if smallest_share > 0.02 else (1,)))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda age, _: f"{age:.0f}" + ("+" if age == MAX_STALENESS else "")))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda share, _: format_tick(share, percent=True)))
    axes.yaxis.set_minor_formatter(NullFormatter())


def _shorten(name: str) -> str:
    return name if len(name) < 30 else f"{name[:28]}…"
