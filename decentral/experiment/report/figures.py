"""SVG figures of a comparison: curves, and drawings of its graphs.

Every function is pure and its output deterministic. Axes and texts are drawn in `currentColor` and series in medium
tones, so that figures suit light and dark pages.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from math import ceil
from typing import Any, NamedTuple

import matplotlib
import networkx as nx
import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.collections import LineCollection
from matplotlib.lines import Line2D
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullLocator

from decentral.errors import ConfigError
from decentral.experiment.report.quantities import (
    byte_unit,
    format_tick,
    format_value,
    in_loss,
    in_percent,
    to_printable,
)
from decentral.experiment.report.scopes import AVERAGED_MODEL
from decentral.experiment.results.comparison import MetricDescription
from decentral.experiment.results.conditions import TopologySummary
from decentral.topology.drawing.picture import ACCENT, INK, RC_PARAMS, Picture, render_svg
from decentral.topology.stochastic_matrices import Floats

COLORS = ("#3b82d6", "#d9730d", "#2e9e5b", "#9b5de5", "#d6456b", "#1a9ba8", "#a67c00", "#c04fc0")
"""Colors of methods, and of the streams of a planned topology."""
DRAWN_EDGES = 3000
"""Maximum number of edges in the drawing of a graph; of more, an evenly spaced selection is drawn."""
DRAWN_NODES = 2000
"""Maximum number of nodes of a graph that is drawn at all."""


class Measurement(NamedTuple):
    """How the curves of a comparison were measured, in the words of their axes."""

    clock: str  # such as `virtual time`
    model: str  # whose test scores are shown, such as `worst node`
    metric: MetricDescription | None  # the user's own score, if there is one
    of_bytes: str = ""  # see `describe_bytes`


@dataclass(frozen=True)
class Series:
    """Evaluations of one method over its seeds, and its style in every figure and in the table."""

    name: str
    color: str
    marker: str
    dashed: bool
    values: Mapping[str, Floats]
    """An array `(seeds, evaluations)` for each quantity of `TITLES`, with NaN after the end of a run."""
    failed: tuple[bool, ...]  # for each seed, whether the run ended early
    measurement: Measurement


TITLES = {
    "round": "rounds",
    "steps": "steps of all nodes (visits)",
    "bytes_per_node": "{unit} sent per node",
    "seconds": "{clock} of training (seconds)",
    "accuracy": "test accuracy",
    "metric": "{metric}",
    "error": "test error",
    "test_loss": "test loss",
    "loss": "training loss",
    "objective": "training objective",
    "suboptimality": "suboptimality",
    "distance_to_optimum": "distance to the optimum",
    "consensus_distance": "consensus distance",
    "heterogeneity": "heterogeneity ζ²",
    "gradient_diversity": "gradient diversity",
    "hessian_trace": "sharpness",
    "consensus_sharpness": "consensus sharpness",
    "disagreement": "disagreement",
    "accuracy_range": "accuracy range over nodes",
}
"""The quantities that can be drawn, with their axis titles."""
LOG_SCALE_QUANTITIES = {
    "error",
    "test_loss",
    "loss",
    "objective",
    "suboptimality",
    "distance_to_optimum",
    "consensus_distance",
    "heterogeneity",
    "gradient_diversity",
}
_OF_AVERAGED_MODEL = {"objective", "suboptimality", "distance_to_optimum", "hessian_trace"}
PERCENT_QUANTITIES = {"accuracy", "error", "disagreement", "accuracy_range"}


def format_title(quantity: str, measurement: Measurement, unit: str = "bytes") -> str:
    """Return the title of a quantity, such as `test accuracy`, or the name of the user's own score."""
    metric = to_printable(measurement.metric.name) if measurement.metric else "metric"
    return TITLES[quantity].format(unit=unit, metric=metric, clock=measurement.clock)


def describe_model(quantity: str, measurement: Measurement) -> str:
    """Return whose model a quantity is of, such as `worst node`, or else how it was measured; may be empty."""
    if quantity in ("accuracy", "metric", "error", "test_loss"):
        return measurement.model
    if quantity in _OF_AVERAGED_MODEL:
        return AVERAGED_MODEL
    return {"loss": "last minibatches", "bytes_per_node": measurement.of_bytes}.get(quantity, "")


def check_measured(series: Sequence[Series], *quantities: str) -> None:
    """Raise ConfigError if no method has values of one of some quantities."""
    measured = list_measured(series)
    for name in quantities:
        if name not in measured:
            raise ConfigError(f"found no curve {name!r}; there are {', '.join(measured)}")


def list_measured(series: Sequence[Series]) -> list[str]:
    """Return the keys of `TITLES` of which any method has values."""
    return [key for key in TITLES if any(np.isfinite(method.values[key]).any() for method in series)]


def _is_higher_better(series: Series, y: str) -> bool:
    metric = series.measurement.metric
    return y == "accuracy" or (y == "metric" and metric is not None and metric.better == "higher")


@matplotlib.rc_context(RC_PARAMS)
def draw_curves(
    series: Sequence[Series], x: str, y: str, *, target: float | None = None, small: bool = False
) -> Picture:
    """Draw one quantity against another: for each method the median over its seeds, in a band from lowest to highest.

    Both quantities are taken at equal rounds, as long as more than half of the seeds still run; x is their median. A
    cross marks a failed run, which counts as the worst from there on. The y axis fits the runs that finished.

    Args:
        series: the methods.
        x: key of `TITLES`.
        y: key of `TITLES`; losses and distances get a log axis, which cannot show zero.
        target: height of a horizontal line.
        small: True for one of several small figures, which have a title each and share another figure's legend.
    """
    legend_columns = 2 if all(len(method.name) <= 26 for method in series) else 1
    legend_rows = ceil(len(series) / legend_columns)
    size = (2.9, 2.0) if small else (4.7, 2.8 + 0.165 * legend_rows)
    figure = Picture(figsize=size, layout="constrained")
    axes = figure.add_subplot(
        xscale="log" if _needs_log_scale(series, x) else "linear",
        yscale="log" if y in LOG_SCALE_QUANTITIES else "linear",
    )
    lines = [_draw_series(axes, method, x, y) for method in series]
    _fit_axes(axes, series, x, y, target)
    for method in series:
        _mark_failures(axes, method, x, y)
    style_axes(axes)
    if target is not None:
        _draw_target(axes, y, target)
    measurement = series[0].measurement
    _name_axis(axes.xaxis, x, measurement)
    _name_axis(axes.yaxis, y, measurement)
    names = [method.name if len(method.name) < 46 else f"{method.name[:44]}…" for method in series]
    if small:
        axes.set_ylabel("log scale" if y in LOG_SCALE_QUANTITIES else describe_model(y, measurement))
    else:
        figure.legend(lines, names, loc="outside lower left", ncols=legend_columns, frameon=False, labelcolor=INK)
    return figure


@matplotlib.rc_context(RC_PARAMS)
def topology_svg(topology: TopologySummary, *, prefix: str, label: str) -> str:
    """Draw a graph of at most `DRAWN_NODES` nodes as SVG; an edge is the wider the larger its weight is.

    Args:
        prefix: starts every id in the figure; unique in the page.
        label: text for screen readers.
    """
    figure = Picture(figsize=(2.7, 2.7))
    axes = figure.add_axes((0, 0, 1, 1), frameon=False, xticks=(), yticks=(), xlim=(-1.13, 1.13), ylim=(-1.13, 1.13))
    positions = _compute_positions(topology)
    stride = max(1, ceil(len(topology.edges) / DRAWN_EDGES))
    edges = topology.edges[::stride]
    weights = np.array([abs(weight) for _, _, weight in edges])
    line_scale = float(np.clip((60 / max(len(edges), 1)) ** 0.5, 0.2, 1))  # the more edges, the thinner
    widths = line_scale * (0.4 + 1.8 * weights / weights.max(initial=1e-12))
    colors: Any = INK
    if topology.plan is not None:  # each edge has the color of its first stream, and later streams lie below
        last_to_first = [*enumerate(topology.plan.groups)][::-1]
        first_stream = {pair: index for index, group in last_to_first for pair in combinations(sorted(group.nodes), 2)}
        edges = sorted((edge for edge in edges if edge[:2] in first_stream), key=lambda edge: -first_stream[edge[:2]])
        colors = [choose_color(first_stream[i, j]) for i, j, _ in edges]
        widths = np.full(len(edges), 1.8 * line_scale)
    segments = [positions[[i, j]] for i, j, _ in edges]
    axes.add_collection(LineCollection(segments, linewidths=widths, colors=colors, alpha=0.6 * line_scale**0.5))
    numbered = topology.nodes <= 20
    size = 150 if numbered else max(6.0, 2600 / topology.nodes)
    axes.scatter(positions[:, 0], positions[:, 1], s=size, c=ACCENT, zorder=2, linewidths=0)
    if numbered:
        for node, (x, y) in enumerate(positions):
            axes.text(x, y, str(node), ha="center", va="center_baseline", size=8, color="white", weight="bold")
    return render_svg(figure, prefix, label)


def choose_color(index: int) -> str:
    """Return the color of a plan's stream."""
    return COLORS[index % len(COLORS)]


def _draw_series(axes: Axes, series: Series, x: str, y: str) -> Line2D:
    """Draw one method's median as a line within the band of its seeds, and return the line."""
    band = _compute_band(series, x, y, x_above=0 if axes.get_xscale() == "log" else -1)
    axes.fill_between(band.x, band.low, band.high, color=series.color, alpha=0.16, linewidth=0)
    dashes = (0, (4, 1.6)) if series.dashed else "-"
    mark_every = max(1, len(band.x) // 8)
    style: Any = {"color": series.color, "marker": series.marker, "markersize": 4, "markevery": mark_every}
    return axes.plot(band.x, band.median, linewidth=1.6, linestyle=dashes, **style)[0]


def _is_drawable(values: Floats, y: str) -> npt.NDArray[np.bool_]:
    """Return which values of the quantity `y` can be drawn: the finite ones, and on a log axis only the positive."""
    shown: npt.NDArray[np.bool_] = np.isfinite(values) & ((values > 0) | (y not in LOG_SCALE_QUANTITIES))
    return shown


class _Band(NamedTuple):
    """The points of a curve: x, and the lowest, median and highest y over the seeds."""

    x: Floats
    low: Floats
    median: Floats
    high: Floats


def _compute_band(series: Series, x: str, y: str, x_above: float) -> _Band:
    """Return the points at which more than half of the seeds have a drawable y, and an x above `x_above`."""
    shown = _is_drawable(series.values[y], y) & (series.values[x] > x_above)  # (seeds, evaluations)
    reached = 2 * shown.sum(axis=0) > len(shown)
    x_values = np.where(shown, series.values[x], np.nan)[:, reached]
    y_values = np.where(shown, series.values[y], np.nan)[:, reached]
    # In the median a failed run counts as the worst; otherwise the curve would continue with the other runs alone.
    has_failed = np.isnan(series.values["round"][:, reached]) & np.array(series.failed, dtype=bool)[:, None]
    worst = -np.inf if _is_higher_better(series, y) else np.inf
    return _Band(
        x=np.nanmedian(x_values, axis=0),
        low=np.nanmin(y_values, axis=0),
        median=np.nanmedian(np.where(has_failed, worst, y_values), axis=0),
        high=np.nanmax(y_values, axis=0),
    )


def _mark_failures(axes: Axes, series: Series, x: str, y: str) -> None:
    """Draw a cross at the last point of each failed run, moved into the visible range."""
    shown = _is_drawable(series.values[y], y)
    for seed, failed in enumerate(series.failed):
        if failed and shown[seed].any():
            last = np.flatnonzero(shown[seed])[-1]
            height = np.clip(series.values[y][seed, last], *axes.get_ylim())
            axes.plot(series.values[x][seed, last], height, "x", color=series.color, ms=7, mew=2, clip_on=False)


def _needs_log_scale(series: Sequence[Series], x: str) -> bool:
    """Whether the x axis is a cost whose total differs by more than a factor of 5 between methods."""
    totals = [np.nan_to_num(method.values[x]).max(initial=0) for method in series]
    costs = [total for total in totals if total > 0]
    return x != "round" and bool(costs) and max(costs) > 5 * min(costs)


def _fit_axes(axes: Axes, series: Sequence[Series], x: str, y: str, target: float | None) -> None:
    """Set the limits of the axes to show the target and the runs that finished, or all runs if none did."""
    runs: list[tuple[Floats, bool]] = []
    for method in series:
        is_on_axis = (method.values[x] > 0) | (axes.get_xscale() != "log")
        runs += zip(np.where(is_on_axis, method.values[y], np.nan), method.failed, strict=True)
    shown = [(run[_is_drawable(run, y)], failed) for run, failed in runs if _is_drawable(run, y).any()]
    fitted = [run for run, failed in shown if not failed] or [run for run, _ in shown]
    if not fitted:
        return
    heights = np.concatenate([*fitted, [] if target is None else [target]])
    # Accuracies of the first rounds are of little interest: the axis starts a little below the final ones.
    floor = -np.inf
    if y == "accuracy":
        final_accuracies = [run[-1] for run in fitted]
        floor = min(*final_accuracies, target or 1.0) - 0.2
    scale = axes.yaxis.get_transform()
    low, high = scale.transform(np.array([max(heights.min(), floor), heights.max()]))
    margin = 0.05 * (high - low) or 0.05 * abs(high) or 0.1
    bottom, top = scale.inverted().transform(np.array([low - margin, high + margin]))
    axes.set_ylim(bottom, top)
    if axes.get_xscale() == "log":
        visible_x = [method.values[x][(method.values[y] >= bottom) & (method.values[x] > 0)] for method in series]
        axes.set_xlim(left=0.8 * min(values.min() for values in visible_x if values.size))


def style_axes(axes: Axes) -> None:
    """Give axes the frame, ticks and grid of all figures of a report."""
    for side, spine in axes.spines.items():
        spine.set(visible=side in ("left", "bottom"), color=INK, alpha=0.5)
    axes.tick_params(which="both", color=INK, labelcolor=INK, width=0.6)
    axes.grid(color=INK, alpha=0.12, linewidth=0.6)


def _draw_target(axes: Axes, y: str, target: float) -> None:
    text = f"target\n{format_value(in_percent if y == 'accuracy' else in_loss, target)}"
    coordinates: Any = {"xycoords": ("axes fraction", "data"), "textcoords": "offset points"}
    axes.axhline(target, color=INK, linewidth=1, linestyle=":", alpha=0.8)
    axes.annotate(text, (1, target), (4, 0), color=INK, va="center", **coordinates)


def _name_axis(axis: Axis, quantity: str, measurement: Measurement) -> None:
    """Give an axis the title, ticks and number format of a quantity."""
    low, high = sorted(axis.get_view_interval())
    scale, unit = byte_unit(high) if quantity == "bytes_per_node" else (1.0, "")
    title = format_title(quantity, measurement, unit)
    if axis.get_scale() == "log":
        title += ", log scale"
        if high < 4 * low:  # so short a range of a log axis may contain only one of its usual ticks
            axis.set_major_locator(MaxNLocator(4, steps=[1, 2, 2.5, 5, 10]))
        else:
            axis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 500 * low else (1,)))
    else:
        axis.set_major_locator(MaxNLocator(6, steps=[1, 2, 2.5, 5, 10], integer=quantity == "round"))
    model = describe_model(quantity, measurement)
    axis.set_label_text(f"{title}\n({model})" if model else title, color=INK)
    axis.set_minor_locator(NullLocator())
    axis.set_major_formatter(
        FuncFormatter(lambda value, _: format_tick(value / scale, percent=quantity in PERCENT_QUANTITIES))
    )


def _compute_positions(topology: TopologySummary) -> Floats:
    """Compute node positions (nodes, 2) in [-1, 1]^2; a circle if the graph has that symmetry."""
    graph = nx.Graph()
    graph.add_nodes_from(range(topology.nodes))
    graph.add_edges_from((i, j) for i, j, _ in topology.edges)
    hubs = [node for node, degree in graph.degree if degree == topology.nodes - 1 and degree > 2]
    if topology.plan is not None:  # the members of the fastest groups side by side
        layout = nx.circular_layout([*dict.fromkeys(node for group in topology.plan.groups for node in group.nodes)])
    elif all(graph.has_edge((i + 1) % topology.nodes, (j + 1) % topology.nodes) for i, j in graph.edges):
        layout = nx.circular_layout(graph)
    elif len(hubs) == 1:
        layout = {**nx.circular_layout([node for node in graph if node not in hubs]), hubs[0]: np.zeros(2)}
    elif topology.nodes <= 64 and nx.is_connected(graph):
        layout = nx.kamada_kawai_layout(graph)
    else:
        layout = nx.spring_layout(graph, seed=0, iterations=max(20, 30_000 // topology.nodes))
    positions = np.array([layout[node][::-1] for node in range(topology.nodes)], dtype=np.float64)
    positions -= (positions.max(axis=0) + positions.min(axis=0)) / 2
    return np.divide(positions, max(float(np.abs(positions).max()), 1e-9))
