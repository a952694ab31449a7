"""Writes the page of a `JointReport`, and its files for a paper."""

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from decentral.experiment.report.figures import TITLES, check_measured
from decentral.experiment.report.grids import build_grids
from decentral.experiment.report.joint_report import JointReport
from decentral.experiment.report.joint_table import build_captions
from decentral.experiment.report.outputs import RenderedFigures
from decentral.experiment.report.page import list_plotted_curves, plan_curves, write_page
from decentral.experiment.report.paper_files import write_paper_files
from decentral.experiment.report.quantities import to_printable
from decentral.experiment.report.rendering import PlannedFigure, render_figures
from decentral.experiment.report.saturation import build_saturation_grids
from decentral.experiment.report.saturation_figure import SATURATION_TITLE, draw_saturations
from decentral.experiment.report.series import read_series
from decentral.experiment.report.swept_figures import MOST_PANELS, choose_panels, draw_panel


def write_joint_page(report: JointReport, plots: Sequence[str], known: RenderedFigures | None = None) -> Path:
    """Write `report.html` and the folder `report-files`, and return the page's path.

    Args:
        plots: further results to draw against each key, or curves to draw for each point.
        known: as in `render_figures`.

    Raises:
        ConfigError: there is no such result, or a file cannot be written.
    """
    table = report.table
    saturations = report.saturations
    results = {column.key for column in table.columns}
    curves = [name for name in dict.fromkeys(plots) if name in TITLES and name not in results]
    panels, left_out = choose_panels(table, [name for name in plots if name not in curves])
    planned = []
    if saturations:
        planned.append(
            PlannedFigure("saturation", SATURATION_TITLE, partial(draw_saturations, saturations[:MOST_PANELS]))
        )
    if curves:
        planned += _plan_curves_of_points(report, curves)
        left_out += sum(len(list_plotted_curves(point.comparison, curves)) for point in report.points[MOST_PANELS:])
    planned += [
        PlannedFigure(f"{number:02d}-{panel.y.key}", panel.format_title(table), partial(draw_panel, table, panel))
        for number, panel in enumerate(panels, start=1)
    ]
    figures = render_figures(planned, known)
    grids = [*build_saturation_grids(saturations), *build_grids(table)]
    write_paper_files(report.folder, table, grids, figures)
    return write_page(
        report.folder,
        "joint.html.j2",
        report=report,
        joint=report.joint,
        rows=[] if report.sweep else report.joint.build_rows(),
        captions=build_captions(report.joint),
        figures=figures,
        left_out=left_out + len(saturations[MOST_PANELS:]),
        grids=grids,
        verdicts=report.describe_points(),
    )


def _plan_curves_of_points(report: JointReport, curves: Sequence[str]) -> Iterator[PlannedFigure]:
    for number, point in enumerate(report.points[:MOST_PANELS], start=1):
        series = read_series(report.folder, point.comparison)
        check_measured(series, *curves)
        for x, y in list_plotted_curves(point.comparison, curves):
            figure = plan_curves(point.comparison, series, x, y)
            yield figure._replace(name=f"{figure.name}-{number}", title=to_printable(f"{figure.title} ({point.title})"))
