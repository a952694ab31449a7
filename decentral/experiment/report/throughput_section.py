"""The report's section on asynchronous runs: the nodes' throughputs, and the staleness of what they used."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from markupsafe import Markup

from decentral.experiment.report import tables
from decentral.experiment.report.figures import Series
from decentral.experiment.report.quantities import format_name, format_value, in_percent, in_rate, to_printable
from decentral.experiment.report.throughput_figures import (
    MAX_STALENESS,
    ThroughputSeries,
    staleness_svg,
    throughputs_svg,
)
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.method_result import MethodResult, SeedResult
from decentral.topology.stochastic_matrices import Floats


@dataclass(frozen=True)
class ThroughputSection:
    """Figures and texts of the section; a figure is empty if there is nothing to draw."""

    paces: Markup
    staleness: Markup
    counts: str  # what staleness counts, by method if methods differ
    hubs: list[str]  # methods in which only node 0, the hub, uses what others send
    oldest: int = MAX_STALENESS


def build_throughput_section(comparison: Comparison, series: Sequence[Series]) -> ThroughputSection | None:
    """Build the section; return None if no method is asynchronous.

    Args:
        series: one per method, in the table's order.
    """
    methods = tables.sort_methods(comparison)
    asynchronous = [method for method in methods if method.staleness_counts]
    if not asynchronous:
        return None
    every = [_build_series(method, one) for method, one in zip(methods, series, strict=True)]
    timed = [one for one in every if np.isfinite(one.throughputs).any()]
    stale = [one for one in every if one.staleness_histogram.any()]
    return ThroughputSection(
        paces=Markup(throughputs_svg(timed, prefix="paces", label=_throughputs_label(timed)) if timed else ""),
        staleness=Markup(staleness_svg(stale, prefix="staleness", label=_staleness_label(stale)) if stale else ""),
        counts=_counts(asynchronous),
        hubs=[format_name(method.name) for method in asynchronous if _is_hub_method(method)],
    )


def _build_series(method: MethodResult, series: Series) -> ThroughputSeries:
    return ThroughputSeries(
        series.name, series.color, series.marker, _median_throughputs(method.per_seed), _sum_staleness(method.per_seed)
    )


def _median_throughputs(runs: Sequence[SeedResult]) -> Floats:
    """Return the median over the seeds, (nodes,); NaN for nodes without a value in half of the seeds or more."""
    known = [run.steps_per_second for run in runs if run.steps_per_second is not None]
    if not known:
        return np.full(1, np.nan)
    by_node = [[rate for rate in rates if rate is not None] for rates in zip(*known, strict=True)]
    return np.array([np.median(rates) if 2 * len(rates) > len(runs) else np.nan for rates in by_node])


def _sum_staleness(runs: Sequence[SeedResult]) -> Floats:
    """Sum the histograms of all nodes and seeds, (ages,)."""
    histograms = [histogram for run in runs for histogram in run.staleness or ()]
    total = np.zeros(max(map(len, histograms), default=0))
    for each in histograms:
        total[: len(each)] += each
    return total


def _is_hub_method(method: MethodResult) -> bool:
    found = [run.staleness for run in method.per_seed if run.staleness is not None]
    return any(nodes[0] for nodes in found) and not any(others for nodes in found for others in nodes[1:])


def _counts(methods: Sequence[MethodResult]) -> str:
    users: dict[str, list[str]] = {}
    for method in methods:
        users.setdefault(to_printable(method.staleness_counts or ""), []).append(format_name(method.name))
    if len(users) == 1:
        return next(iter(users))
    return "; ".join(f"in {', '.join(names)} {text}" for text, names in users.items())


def _throughputs_label(series: Sequence[ThroughputSeries]) -> str:
    rows = []
    for one in series:
        low, middle, high = np.nanquantile(one.throughputs, (0, 0.5, 1))
        slowest = f"slowest node {one.slowest_node} with {format_value(in_rate, low)}"
        rows.append(
            f"{one.name}: {slowest}, median {format_value(in_rate, middle)}, fastest {format_value(in_rate, high)}"
        )
    return f"Steps per second of each node, one row per method. {'; '.join(rows)}"


def _staleness_label(series: Sequence[ThroughputSeries]) -> str:
    rows = []
    for one in series:
        middle, most = np.searchsorted(
            np.cumsum(one.staleness_histogram), np.array([0.5, 0.95]) * one.staleness_histogram.sum()
        )
        aged = f"median {middle}, 95% at most {most}, oldest {len(one.staleness_histogram) - 1}"
        rows.append(f"{one.name}: {format_value(in_percent, float(one.staleness_shares[0]))} of staleness 0, {aged}")
    return f"Share of uses by staleness, one line per method. {'; '.join(rows)}"
