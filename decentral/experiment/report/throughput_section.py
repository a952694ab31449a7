"""The report's section on asynchronous runs: the nodes' throughputs, and the staleness of what they used.

A *use* is one occasion on which a node used a value from another node, and its *staleness* is that value's age.
`page.py` builds the section, and `report.html.j2` shows it under the name `pace`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from markupsafe import Markup

from decentral.experiment.report import tables
from decentral.experiment.report.figures import Series
from decentral.experiment.report.outputs import RenderedFigures
from decentral.experiment.report.quantities import format_name, format_value, in_percent, in_rate, to_printable
from decentral.experiment.report.rendering import PlannedFigure, render_figures
from decentral.experiment.report.scopes import CLOCKS
from decentral.experiment.report.throughput_figures import (
    MAX_STALENESS,
    ThroughputSeries,
    draw_staleness,
    draw_throughputs,
)
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult, SeedResult
from decentral.topology.drawing.picture import Picture
from decentral.topology.stochastic_matrices import Floats


@dataclass(frozen=True)
class ThroughputSection:
    """Figures and texts of the section; a figure is empty if there is nothing to draw.

    Attributes:
        paces: SVG of each node's steps per second, for all methods that have them, including the synchronous ones.
        staleness: SVG of the share of uses by staleness.
        counts: the unit of staleness, in words that follow "It counts"; by method if the methods differ.
        hubs: names of the methods in which only node 0, the hub, uses what others send.
        oldest: the last bin of the histograms, which also counts everything older.
    """

    paces: Markup
    staleness: Markup
    counts: str
    hubs: list[str]
    oldest: int = MAX_STALENESS


def build_throughput_section(
    comparison: Comparison, series: Sequence[Series], known: RenderedFigures | None
) -> ThroughputSection | None:
    """Build the section; return None if no method is asynchronous.

    Args:
        series: the name, color and marker of each method, in the order of `tables.sort_methods`.
        known: as in `render_figures`.
    """
    methods = tables.sort_methods(comparison)
    # `staleness_counts` holds no numbers. It is a text that names the unit, and only asynchronous methods have one.
    asynchronous = [method for method in methods if method.staleness_counts]
    if not asynchronous:
        return None
    all_series = [_build_series(method, method_series) for method, method_series in zip(methods, series, strict=True)]
    timed = [method_series for method_series in all_series if np.isfinite(method_series.throughputs).any()]
    stale = [method_series for method_series in all_series if method_series.staleness_histogram.any()]
    clock = CLOCKS[comparison.clock]

    def render(name: str, label: str, draw: Callable[[], Picture]) -> str:
        return render_figures([PlannedFigure(name, label, draw, is_large=False)], known)[0].svg

    return ThroughputSection(
        paces=Markup(
            render("paces", _describe_throughputs(timed), lambda: draw_throughputs(timed, clock)) if timed else ""
        ),
        staleness=Markup(
            render("staleness", _describe_staleness(stale), lambda: draw_staleness(stale)) if stale else ""
        ),
        counts=_describe_staleness_unit(asynchronous),
        hubs=[format_name(method.name) for method in asynchronous if method.has_hub],
    )


def _build_series(method: MethodResult, series: Series) -> ThroughputSeries:
    return ThroughputSeries(
        series.name, series.color, series.marker, _median_throughputs(method.per_seed), _sum_staleness(method.per_seed)
    )


def _median_throughputs(runs: Sequence[SeedResult]) -> Floats:
    """Return each node's steps per second, (nodes,), as the median over the seeds.

    A node gets NaN unless more than half of the seeds have a value for it. If no seed has recorded throughputs, the
    result is a single NaN.
    """
    known = [run.steps_per_second for run in runs if run.steps_per_second is not None]
    if not known:
        return np.full(1, np.nan)
    by_node = [[rate for rate in rates if rate is not None] for rates in zip(*known, strict=True)]
    return np.array([np.median(rates) if 2 * len(rates) > len(runs) else np.nan for rates in by_node])


def _sum_staleness(runs: Sequence[SeedResult]) -> Floats:
    """Sum the histograms of all nodes and seeds, (ages,)."""
    histograms = [histogram for run in runs for histogram in run.staleness or ()]
    total = np.zeros(max(map(len, histograms), default=0))
    for histogram in histograms:
        total[: len(histogram)] += histogram
    return total


def _describe_staleness_unit(methods: Sequence[MethodResult]) -> str:
    """Say what staleness counts; name the methods if they count different things."""
    names_by_unit: dict[str, list[str]] = {}
    for method in methods:
        names_by_unit.setdefault(to_printable(method.staleness_counts or ""), []).append(format_name(method.name))
    if len(names_by_unit) == 1:
        return next(iter(names_by_unit))
    return "; ".join(f"in {', '.join(names)} {text}" for text, names in names_by_unit.items())


def _describe_throughputs(series: Sequence[ThroughputSeries]) -> str:
    """Return the text for screen readers in place of the figure of throughputs."""
    rows = []
    for method in series:
        low, middle, high = np.nanquantile(method.throughputs, (0, 0.5, 1))
        slowest = f"slowest node {method.slowest_node} with {format_value(in_rate, low)}"
        rows.append(
            f"{method.name}: {slowest}, median {format_value(in_rate, middle)}, fastest {format_value(in_rate, high)}"
        )
    return f"Steps per second of each node, one row per method. {'; '.join(rows)}"


def _describe_staleness(series: Sequence[ThroughputSeries]) -> str:
    """Return the text for screen readers in place of the figure of staleness."""
    rows = []
    for method in series:
        histogram = method.staleness_histogram
        median, percentile_95 = np.searchsorted(np.cumsum(histogram), np.array([0.5, 0.95]) * histogram.sum())
        fresh_share = format_value(in_percent, float(method.staleness_shares[0]))
        ages = f"median {median}, 95% at most {percentile_95}, oldest {len(histogram) - 1}"
        rows.append(f"{method.name}: {fresh_share} with staleness 0, {ages}")
    return f"Fraction of values used, by staleness, one line per method. {'; '.join(rows)}"
