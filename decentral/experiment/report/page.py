"""Writes the report of a comparison: one self-contained HTML file and the files for a paper, from its run folder.

`write_report` collects the tables, figures and sentences that the template `report.html.j2` lays out.
"""

from collections.abc import Sequence
from functools import cache, partial
from importlib import resources
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from jinja2 import Environment, StrictUndefined, Template
from markupsafe import Markup

from decentral.config.output_files import refuse_existing
from decentral.errors import ConfigError
from decentral.experiment.report import tables
from decentral.experiment.report.columns import OPTIMIZATION_COLUMNS, select_columns, select_scores
from decentral.experiment.report.estimates import build_estimates
from decentral.experiment.report.figures import (
    DRAWN_EDGES,
    DRAWN_NODES,
    TITLES,
    Series,
    check_measured,
    choose_color,
    describe_model,
    draw_curves,
    format_title,
    list_measured,
    topology_svg,
)
from decentral.experiment.report.grids import build_grids
from decentral.experiment.report.headline import build_verdict, describe_target
from decentral.experiment.report.network_figure import draw_network
from decentral.experiment.report.network_texts import describe_links, describe_pairs, describe_sides
from decentral.experiment.report.outputs import PAGE_FILE, RenderedFigures
from decentral.experiment.report.paper_files import write_paper_files
from decentral.experiment.report.prediction_table import build_prediction_table
from decentral.experiment.report.quantities import format_name, format_value, in_seconds, to_printable
from decentral.experiment.report.rendering import PlannedFigure, render_figures
from decentral.experiment.report.scopes import shows_worst_node
from decentral.experiment.report.series import read_series
from decentral.experiment.report.site_table import build_site_table
from decentral.experiment.report.throughput_section import build_throughput_section
from decentral.experiment.report.tuning_table import build_tuning_table, describe_tuning
from decentral.experiment.report.walk_gain import compute_repulsions
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.pooling import Point, read_settings
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.speedups import read_time
from decentral.runtime.atomic_write import write_atomically
from decentral.topology.auto.plan import LISTED_GROUPS
from decentral.topology.drawing.picture import render_svg

NODE_DIFFERENCES = (
    "heterogeneity",
    "gradient_diversity",
    "disagreement",
    "accuracy_range",
    "hessian_trace",
    "consensus_sharpness",
)
"""Quantities of the section "Between nodes", which show how the nodes' data and models differ."""

_MARK = b'<p class="kind">decentral speed-up report</p>'
"""What the pages of all releases have, and a user's own page lacks."""


def write_report(folder: Path, plots: Sequence[str] = (), known: RenderedFigures | None = None) -> Path:
    """Write `report.html` atomically into a comparison's folder, and `report-files`; return the page's path.

    Args:
        folder: contains the `Comparison`, and for each run a folder with `metrics.jsonl`.
        plots: further quantities to draw against rounds, bytes and time.
        known: as in `render_figures`.

    Raises:
        ConfigError: a file is missing, cut short or of another kind, there is no such quantity, or a file cannot be
            written.
    """
    comparison = read_comparison(folder / COMPARISON_FILE)
    series = read_series(folder, comparison)
    method_series = series[: len(comparison.methods)]  # without the limit
    check_measured(series, *plots)
    figures = [] if comparison.script else render_figures(plan_main_curves(comparison, series, plots), known)
    page = write_page(
        folder,
        "report.html.j2",
        comparison=comparison,
        verdict=build_verdict(comparison),
        failed=[failed for method in series for failed in method.failed],
        columns=select_columns(comparison),
        rows=list(zip(tables.build_rows(comparison), series, strict=True)),
        caption=tables.build_full_caption(comparison),
        notes=[(format_name(method.name), note) for method in tables.sort_methods(comparison) for note in method.notes],
        sites=build_site_table(comparison),
        prediction=build_prediction_table(comparison),
        tuning=build_tuning_table(comparison),
        tuning_lines=describe_tuning(comparison),
        curves=figures,
        strips=_place_repetitions(comparison) if comparison.script else [],
        between=render_figures(_plan_differences(method_series), known),
        pace=build_throughput_section(comparison, method_series, known),
        repulsions=compute_repulsions(comparison, series),
        graphs=_graphs(comparison),
        target=describe_target(comparison),
        judged=tables.describe_judged_model(comparison),
        shows_worst=shows_worst_node(comparison),
        links=describe_links(comparison),
        sides=describe_sides(comparison),
        pairs={
            format_name(method.name): describe_pairs(method.pairs, comparison.links) for method in comparison.methods
        },
        network=_draw_network(comparison),
    )
    table = build_estimates([Point("", {}, comparison, read_settings(folder, comparison))], [{}])
    write_paper_files(folder, table, build_grids(table), figures)
    return page


def write_page(folder: Path, template: str, **values: Any) -> Path:
    """Render a template of this package with `values`, write it as the folder's `report.html`, and return that path.

    Raises:
        ConfigError: the page cannot be written, or another program's page has its name.
    """
    path = folder / PAGE_FILE
    refuse_existing(
        path, path.is_file() and _MARK in path.read_bytes(), "it is no report of decentral, so move it away"
    )
    page = _compile_template(template).render(**values)
    try:
        write_atomically(path, page.encode())
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be written ({error.strerror}); free disk space or check the permissions"
        ) from error
    return path


@cache
def _compile_template(template: str) -> Template:
    """Compile a template of this package, which has the style sheet as `style`."""
    environment = Environment(autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)
    environment.filters["printable"] = to_printable
    package = resources.files("decentral.experiment.report")
    source = package.joinpath(template).read_text(encoding="utf-8")
    style = package.joinpath("report.css").read_text(encoding="utf-8")
    return environment.from_string(source, globals={"style": Markup(style)})


def _list_costs(comparison: Comparison) -> list[str]:
    """Return the quantities against which progress is drawn, the most telling first."""
    return ["round", "bytes_per_node"] if comparison.clock == "none" else ["seconds", "round", "bytes_per_node"]


def _choose_score(comparison: Comparison, series: Sequence[Series]) -> str:
    """Return the quantity of the first figures: that of the target, or else the experiment's `metric`."""
    if comparison.target is not None or comparison.metric is None:
        return comparison.score
    is_loss = all(np.array_equal(each.values["metric"], each.values["test_loss"], equal_nan=True) for each in series)
    return "test_loss" if is_loss else "metric"


def _choose_curves(comparison: Comparison, series: Sequence[Series]) -> list[tuple[str, str]]:
    """Return the quantities (x, y) of each large figure, in the order of the page."""
    score = _choose_score(comparison, series)
    costs = _list_costs(comparison)
    if len(series) == 1:  # the curve of a single method has the same shape against each cost
        del costs[1:]
    pairs = [(cost, score) for cost in costs]
    pairs += [(cost, "test_loss") for cost in costs if cost in (costs[0], "bytes_per_node")]
    pairs.append(("round", "loss"))
    if any(method.has_averaged_model for method in comparison.methods):
        pairs.append(("round", "consensus_distance"))
    if len({method.steps_per_round for method in comparison.methods if method.steps_per_round}) > 1:
        # Rounds of different methods have different numbers of steps: compare by steps, and by errors on a log axis.
        pairs += [("steps", "error"), ("bytes_per_node", "error")] if score == "accuracy" else [("steps", score)]
    if comparison.metric is not None:  # of the user's score and the built-in one, add that which is not the main score
        built_in = "accuracy" if comparison.has_accuracy else "test_loss"
        pairs.append(("round", "metric" if score == built_in and comparison.target is not None else built_in))
    return pairs


def _choose_objective_curves(measured: Sequence[str]) -> list[tuple[str, str]]:
    """Return the quantities (x, y) of the figures of the training objective, as far as it was measured."""
    objective = "suboptimality" if "suboptimality" in measured else "objective"
    pairs = [("round", "distance_to_optimum"), ("round", objective), ("bytes_per_node", objective)]
    return [(x, y) for x, y in pairs if y in measured]


def plan_main_curves(comparison: Comparison, series: list[Series], plots: Sequence[str] = ()) -> list[PlannedFigure]:
    """Return the large figures of the page, with those of the quantities `plots`."""
    measured = list_measured(series)
    groups = [_choose_curves(comparison, series), _choose_objective_curves(measured)]
    if select_scores(comparison)[0] in OPTIMIZATION_COLUMNS:
        groups.reverse()
    groups.append(list_plotted_curves(comparison, plots))
    pairs = dict.fromkeys(chain(*groups))
    return [plan_curves(comparison, series, x, y) for x, y in pairs if y != "loss" or y in measured]


def list_plotted_curves(comparison: Comparison, plots: Sequence[str]) -> list[tuple[str, str]]:
    """Return the quantities (x, y) of the figures that `--plot` asks for."""
    return [(x, y) for y in plots for x in _list_costs(comparison)]


def plan_curves(comparison: Comparison, series: list[Series], x: str, y: str) -> PlannedFigure:
    """Return a large figure of one quantity against another."""
    measurement = series[0].measurement
    name = format_title(y, measurement)
    model = describe_model(y, measurement)
    subject = (name if y == "metric" else name.capitalize()) + (f" ({model})" if model else "")
    return PlannedFigure(
        f"{y}-{x}",
        f"{subject} against {format_title(x, measurement)}",
        partial(draw_curves, series, x, y, target=comparison.target if y == comparison.score else None),
        f"; one line per method: {', '.join(method.name for method in series)}",
    )


def _place_repetitions(comparison: Comparison) -> list[dict[str, Any]]:
    """Return a strip of dots for each variant of a script; a dot is a run's position from 0 to 100, and its label."""
    times = {
        method.name: [seconds for seconds in map(read_time, method.per_seed) if seconds]
        for method in tables.sort_methods(comparison)
    }
    longest = max((seconds for run_times in times.values() for seconds in run_times), default=0.0)
    return [
        {"name": name, "dots": [(100 * seconds / longest, format_value(in_seconds, seconds)) for seconds in run_times]}
        for name, run_times in times.items()
        if run_times
    ]


def _plan_differences(series: list[Series]) -> list[PlannedFigure]:
    """Return a small figure of each difference between nodes, unless it is zero in every run, as with all-reduce."""
    details = " against rounds; one line per method, with the colors of the table"
    draw = partial(draw_curves, series, "round", small=True)
    return [
        PlannedFigure(f"{key}-rounds", TITLES[key].capitalize(), partial(draw, key), details, is_large=False)
        for key in NODE_DIFFERENCES
        if any((np.nan_to_num(method.values[key]) > 0).any() for method in series)
    ]


def _draw_network(comparison: Comparison) -> str:
    """Return the SVG of the graph with its edges' bandwidths; empty if there is none to draw."""
    picture = None if comparison.links is None else draw_network(comparison.links, comparison.nodes)
    return "" if picture is None else Markup(render_svg(picture, "network", "The graph, with its edges' bandwidths"))


def _graphs(comparison: Comparison) -> list[dict[str, Any]]:
    """Draw each topology of the comparison, and return it with the texts of its card on the page."""
    cards = []
    for position, (name, graph) in enumerate(comparison.topologies.items()):
        label = f"Graph {to_printable(name)}: {graph.nodes} nodes, {len(graph.edges)} edges"
        drawable = graph.nodes <= DRAWN_NODES
        drawing = topology_svg(graph, prefix=f"graph-{position}", label=label) if drawable else ""
        users = [format_name(method.name) for method in comparison.methods if method.topology == name]
        thinned = drawable and len(graph.edges) > DRAWN_EDGES
        heading, *lines = graph.plan.describe() if graph.plan else [""]
        is_listed = graph.plan is not None and len(graph.plan.groups) <= LISTED_GROUPS
        streams = [(choose_color(index) if is_listed else "", line) for index, line in enumerate(lines)]
        cards.append(
            {
                "of": graph,
                "name": to_printable(name),
                "svg": Markup(drawing),
                "thinned": thinned,
                "users": users,
                "plan": to_printable(heading),
                "streams": streams,
            }
        )
    return cards
