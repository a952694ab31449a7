"""Figures of results against a swept key, and of scaling against the ideal line."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from math import ceil
from typing import Any

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.ticker import FuncFormatter, LogLocator, NullLocator

from decentral.errors import ConfigError
from decentral.experiment.report.columns import Column
from decentral.experiment.report.estimates import SCALING_COLUMNS, Estimate, EstimateRow, EstimateTable
from decentral.experiment.report.figures import COLORS, style_axes
from decentral.experiment.report.grids import describe_tied_keys, format_values
from decentral.experiment.report.quantities import format_name, format_tick, in_bytes, in_percent, to_printable
from decentral.experiment.report.series import BASELINE_COLORS, MARKERS
from decentral.experiment.sweep.swept_values import SCALING
from decentral.topology.drawing.picture import INK, RC_PARAMS, Picture

MOST_PANELS = 8
"""Of the figures of one result against one key, a report has no more than the first so many."""


@dataclass(frozen=True)
class Panel:
    """A result `y` against the key `x`, at the values `where` of the other keys."""

    y: Column
    x: str
    where: Mapping[str, Any]

    @property
    def is_scaling(self) -> bool:
        """Whether the panel has an ideal line."""
        return self.y in SCALING_COLUMNS and self.x == "nodes"

    def format_title(self, table: EstimateTable) -> str:
        """Return the title, such as `Strong scaling: speed-up to the target (topology = ring)`."""
        keys = [key for key in self.where if not (self.is_scaling and key == SCALING)]
        settings = ", ".join(map(" = ".join, zip(keys, format_values(self.where, keys), strict=True)))
        title = f"{self.y.title} against {self.x}{describe_tied_keys(table, self.x)}"
        if self.is_scaling:
            values = _select_rows(table, self.where)[0].values
            kind = values.get(SCALING, "" if "batch_size" in values else "weak")
            title = f"{kind} scaling: {self.y.title.lower()}".strip().capitalize()
        return to_printable(f"{title} ({settings})" if settings else title)


def list_panels(table: EstimateTable, y: str, x: str) -> list[Panel]:
    """Return a panel of a result against a key for each combination of the other keys.

    Raises:
        ConfigError: the table has no such result or key.
    """
    columns = {column.key: column for column in table.columns}
    if y not in columns:
        raise ConfigError(
            f"found no result {y!r}; there are {', '.join(columns)}; `--plot` also takes curves, such as loss"
        )
    if x not in table.keys:
        raise ConfigError(
            f"found no swept key {x!r}; there {'are' if table.keys else 'is none'} {', '.join(table.keys)}"
        )
    others = table.list_other_keys(x)
    rows = [row for row in table.rows if row.estimates.get(y, Estimate()).median is not None]
    combinations = [{key: row.values[key] for key in others} for row in rows]
    return [Panel(columns[y], x, where) for where in {json.dumps(each): each for each in combinations}.values()]


def choose_panels(table: EstimateTable, results: Sequence[str] = ()) -> tuple[list[Panel], int]:
    """Return the panels of a report, and how many it leaves out.

    Args:
        results: what is drawn against each key, besides scaling, the main score and the time to the target.
    """
    known = [column.key for column in table.columns]
    wanted = [(column.key, "nodes") for column in SCALING_COLUMNS if column.key in known]
    usual = [*known[:1], *(key for key in ("final_objective", "seconds_to_target", "efficiency") if key in known)]
    if results and not table.keys:
        raise ConfigError(f"found {results[0]} to plot, but no key against which; give a sweep or several comparisons")
    wanted += [(y, x) for x in table.keys if x != SCALING for y in dict.fromkeys([*usual, *results])]
    lists = [list_panels(table, y, x) for y, x in dict.fromkeys(wanted)]
    return [panel for panels in lists for panel in panels[:MOST_PANELS]], sum(len(each[MOST_PANELS:]) for each in lists)


def _select_rows(table: EstimateTable, where: Mapping[str, Any]) -> list[EstimateRow]:
    return [row for row in table.rows if all(row.values[key] == value for key, value in where.items())]


@matplotlib.rc_context(RC_PARAMS)
def draw_panel(table: EstimateTable, panel: Panel) -> Picture:
    """Draw each method's medians with their ranges or intervals: as a line over numbers, and as dots over names."""
    rows = _select_rows(table, panel.where)
    labels = {format_values(row.values, [panel.x])[0]: row.values[panel.x] for row in rows}
    is_numeric = all(type(value) in (int, float) for value in labels.values())
    places = {label: value if is_numeric else index for index, (label, value) in enumerate(labels.items())}
    methods = {row.method: row.baseline for row in table.rows}
    names = [format_name(name) if len(name) < 46 else f"{format_name(name)[:44]}…" for name in methods]
    legend_columns = 2 if all(len(name) <= 26 for name in names) else 1
    figure = Picture(figsize=(4.7, 2.9 + 0.165 * ceil((len(names) + 1) / legend_columns)), layout="constrained")
    axes = figure.add_subplot()
    palettes = {False: cycle(COLORS), True: cycle(BASELINE_COLORS)}
    legend: list[tuple[Line2D, str]] = []
    for index, ((method, baseline), name, marker) in enumerate(zip(methods.items(), names, cycle(MARKERS))):
        shift = 0.0 if is_numeric else 0.6 * ((index + 0.5) / len(methods) - 0.5)
        own = [row for row in rows if row.method == method]
        estimates = {
            places[format_values(row.values, [panel.x])[0]] + shift: row.estimates.get(panel.y.key) for row in own
        }
        dashes = (0, (4, 1.6)) if baseline else "-"
        style = {"color": next(palettes[baseline]), "marker": marker, "linestyle": dashes if is_numeric else ""}
        if any(estimate and estimate.median is not None for estimate in estimates.values()):
            legend.append((draw_estimates(axes, estimates, style), name))
    if panel.is_scaling:
        ends = np.array([min(places.values()), max(places.values())])
        legend.append((axes.plot(ends, ends / ends[0], color=INK, linewidth=1, linestyle=":")[0], "ideal"))
    _set_x_axis(axes, panel.x, places, is_numeric)
    _set_y_axis(axes, panel)
    style_axes(axes)
    figure.legend(
        *zip(*legend, strict=True), loc="outside lower left", ncols=legend_columns, frameon=False, labelcolor=INK
    )
    return figure


def draw_estimates(axes: Axes, estimates: Mapping[float, Estimate | None], style: dict[str, Any]) -> Line2D:
    """Draw medians as a line, with a bar for each range or interval; a missing median leaves a gap."""
    x = sorted(estimates)
    middle, low, high = np.array([estimates[place] or Estimate() for place in x], dtype=float).T
    axes.vlines(x, np.fmin(low, middle), np.fmax(high, middle), color=style["color"], linewidth=1, alpha=0.6)
    return axes.plot(x, middle, linewidth=1.5, markersize=4, **style)[0]


def _set_x_axis(axes: Axes, key: str, places: Mapping[str, float], is_numeric: bool) -> None:
    low, high = min(places.values()), max(places.values())
    is_log = is_numeric and low > 0 and (high >= 8 * low or key == "nodes")
    if is_log:
        axes.set_xscale("log")
    if not is_numeric:
        axes.set_xlim(low - 0.5, high + 0.5)
    if not is_numeric or len(places) <= 10:
        texts = [label if len(label) < 26 else f"{label[:24]}…" for label in places]
        slant: Any = {"rotation": 25, "ha": "right", "rotation_mode": "anchor"} if sum(map(len, texts)) > 50 else {}
        axes.set_xticks([*places.values()], texts, **slant)
    else:
        axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: format_tick(value, percent=False)))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.set_xlabel(to_printable(key) + ", log scale" * is_log, color=INK)


def _set_y_axis(axes: Axes, panel: Panel) -> None:
    low, high = map(float, axes.dataLim.intervaly)
    is_log = low > 0 and (high > 20 * low or (panel.is_scaling and high >= 2 * low))
    if is_log:
        axes.set_yscale("log")
        multiples = (1, 3) if high < 1e4 * low else (1,)  # over many decades, matplotlib would draw none of both
        axes.yaxis.set_major_locator(LogLocator(2) if panel.is_scaling else LogLocator(subs=multiples))
        axes.yaxis.set_minor_locator(NullLocator())
    quantity = panel.y.quantity

    def format_number(value: float, _: object) -> str:
        if panel.is_scaling and is_log and value < 1:
            return f"1/{1 / value:.0f}"
        return "".join(quantity(value)) if quantity is in_bytes else format_tick(value, percent=quantity is in_percent)

    axes.yaxis.set_major_formatter(FuncFormatter(format_number))
    title = panel.y.title
    scale = "" if not is_log else ", log scale" if len(title) < 24 else "\nlog scale"
    scope = f"\n({panel.y.scope})" if panel.y.scope else ""
    axes.set_ylabel(title[0].lower() + title[1:] + scale + scope, color=INK)
