"""The report of a comparison: one self-contained HTML file, built from its run folder."""

from functools import cache
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np
from jinja2 import Environment, StrictUndefined, Template
from markupsafe import Markup

from decentral.errors import ConfigError
from decentral.experiment.report import tables
from decentral.experiment.report.figures import (
    DRAWN_EDGES,
    DRAWN_NODES,
    TITLES,
    Series,
    choose_color,
    draw_curves,
    format_title,
    topology_svg,
)
from decentral.experiment.report.headline import build_headline, describe_target
from decentral.experiment.report.prediction_table import build_prediction_table
from decentral.experiment.report.quantities import format_name, format_value, in_seconds, to_printable
from decentral.experiment.report.series import read_series, shows_worst_node
from decentral.experiment.report.site_table import build_site_table
from decentral.experiment.report.throughput_section import build_throughput_section
from decentral.experiment.report.tuning_table import build_tuning_table, describe_tuning
from decentral.experiment.report.walk_gain import compute_repulsions
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.speedups import read_time
from decentral.runtime.atomic_write import write_atomically
from decentral.topology.auto.plan import LISTED_GROUPS
from decentral.topology.drawing.picture import render_svg

BETWEEN = (
    "heterogeneity",
    "gradient_diversity",
    "disagreement",
    "accuracy_range",
    "hessian_trace",
    "consensus_sharpness",
)


def write_report(folder: Path) -> Path:
    """Write `report.html` atomically into a comparison's folder, and return its path.

    Args:
        folder: contains the `Comparison`, and for each run a folder with `metrics.jsonl`.

    Raises:
        ConfigError: a file is missing, cut short or of another kind, or the page cannot be written.
    """
    comparison = read_comparison(folder / COMPARISON_FILE)
    series = read_series(folder, comparison)
    of_methods = series[: len(comparison.methods)]  # without the limit
    return write_page(
        folder,
        "report.html.j2",
        comparison=comparison,
        summary=build_headline(comparison),
        failed=[failed for one in series for failed in one.failed],
        columns=tables.select_columns(comparison),
        rows=list(zip(tables.build_rows(comparison), series, strict=True)),
        caption=tables.build_full_caption(comparison),
        sites=build_site_table(comparison),
        prediction=build_prediction_table(comparison),
        tuning=build_tuning_table(comparison),
        tuning_lines=describe_tuning(comparison),
        curves=[] if comparison.script else _curves(comparison, series),
        strips=_strips(comparison) if comparison.script else [],
        between=_between(of_methods),
        pace=build_throughput_section(comparison, of_methods),
        repulsions=compute_repulsions(comparison, series),
        graphs=_graphs(comparison),
        target=describe_target(comparison),
        judged=tables.describe_judged_model(comparison),
        shows_worst=shows_worst_node(comparison),
        link=None if comparison.network is None else tables.describe_network(comparison.network),
    )


def write_page(folder: Path, template: str, **values: Any) -> Path:
    """Render a template of this package with its style sheet, write it atomically as `report.html`; return its path.

    Raises:
        ConfigError: the page cannot be written.
    """
    path = folder / "report.html"
    page = _compile_template(template).render(**values)
    try:
        write_atomically(path, page.encode())
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written ({error.strerror}); make room or give it permission") from error
    return path


@cache
def _compile_template(template: str) -> Template:
    """Compile a template of this package, which has the style sheet as `style`."""
    environment = Environment(autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)
    environment.filters["printable"] = to_printable
    source, style = (
        resources.files("decentral.experiment.report").joinpath(name).read_text(encoding="utf-8")
        for name in (template, "report.css")
    )
    return environment.from_string(source, globals={"style": Markup(style)})


def _curves(comparison: Comparison, series: list[Series]) -> list[dict[str, str]]:
    score = comparison.score
    metric = comparison.metric
    pairs = [("round", score), ("bytes_per_node", score), ("seconds", score), ("round", "consensus_distance")]
    if comparison.budget_s is not None:
        pairs.insert(0, pairs.pop(2))
    if len({method.steps_per_round for method in comparison.methods if method.steps_per_round}) > 1:
        # Rounds of different methods have different numbers of steps: compare by steps, and by errors on a log axis.
        pairs += [("steps", "error"), ("bytes_per_node", "error")] if score == "accuracy" else [("steps", score)]
    if metric is not None:
        pairs.append(
            ("round", ("accuracy" if comparison.has_accuracy else "test_loss") if score == "metric" else "metric")
        )
    found = []
    for x, y in pairs:
        if x == "seconds" and comparison.clock == "none":
            continue
        if y == "consensus_distance" and not any(method.has_averaged_model for method in comparison.methods):
            continue
        name = format_title(y, metric)
        title = f"{name if y == 'metric' else name.capitalize()} against {format_title(x)}"
        label = f"{title}; one line per method: {', '.join(one.name for one in series)}"
        target = comparison.target if y == score else None
        drawing = render_svg(draw_curves(series, x, y, target=target), f"{y}-{x}", label)
        found.append({"title": title, "svg": Markup(drawing)})
    return found


def _strips(comparison: Comparison) -> list[dict[str, Any]]:
    """Return for each variant of a script the place of each run on an axis from 0 to 100, with its label."""
    times = {
        method.name: [seconds for run in method.per_seed if (seconds := read_time(run))]
        for method in tables.sort_methods(comparison)
    }
    most = max((seconds for own in times.values() for seconds in own), default=0.0)
    return [
        {"name": name, "dots": [(100 * seconds / most, format_value(in_seconds, seconds)) for seconds in own]}
        for name, own in times.items()
        if own
    ]


def _between(series: list[Series]) -> list[dict[str, str]]:
    """Draw the recorded differences between nodes as small figures, which share the curves' legend."""
    found = []
    for key in BETWEEN:
        # Omit a quantity that is zero in every run, as with all-reduce alone.
        if any((np.nan_to_num(one.values[key]) > 0).any() for one in series):
            label = f"{TITLES[key].capitalize()} against rounds; one line per method, with the colors of the table"
            drawing = render_svg(draw_curves(series, "round", key, small=True), f"{key}-rounds", label)
            found.append({"title": TITLES[key].capitalize(), "svg": Markup(drawing)})
    return found


def _graphs(comparison: Comparison) -> list[dict[str, Any]]:
    found = []
    for position, (name, graph) in enumerate(comparison.topologies.items()):
        label = f"Graph {to_printable(name)}: {graph.nodes} nodes, {len(graph.edges)} edges"
        drawable = graph.nodes <= DRAWN_NODES
        drawing = topology_svg(graph, prefix=f"graph-{position}", label=label) if drawable else ""
        users = [format_name(m.name) for m in comparison.methods if m.topology == name]
        thinned = drawable and len(graph.edges) > DRAWN_EDGES
        heading, *lines = graph.plan.describe() if graph.plan else [""]
        is_listed = graph.plan is not None and len(graph.plan.groups) <= LISTED_GROUPS
        streams = [(choose_color(index) if is_listed else "", line) for index, line in enumerate(lines)]
        texts = {"name": to_printable(name), "users": users, "plan": to_printable(heading), "streams": streams}
        found.append({"of": graph, "svg": Markup(drawing), "thinned": thinned, **texts})
    return found
