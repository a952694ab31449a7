"""Writes the page of a `JointReport`, and its files for a paper."""

from collections.abc import Sequence
from pathlib import Path

from markupsafe import Markup

from decentral.experiment.report.grids import build_grids
from decentral.experiment.report.joint_report import JointReport
from decentral.experiment.report.joint_table import build_captions
from decentral.experiment.report.page import write_page
from decentral.experiment.report.paper_files import write_paper_files
from decentral.experiment.report.saturation import build_saturation_grids
from decentral.experiment.report.saturation_figure import SATURATION_TITLE, draw_saturations
from decentral.experiment.report.swept_figures import MOST_PANELS, choose_panels, draw_panel
from decentral.topology.drawing.picture import render_svg


def write_joint_page(report: JointReport, results: Sequence[str]) -> Path:
    """Write `report.html` and the folder `report-files`, and return the page's path.

    Args:
        results: further results to draw against each key.

    Raises:
        ConfigError: there is no such result, or a file cannot be written.
    """
    table = report.table
    saturations = report.saturations
    panels, left_out = choose_panels(table, results)
    figures = [
        (f"figure-{number:02d}-{panel.y.key}", panel.format_title(table), draw_panel(table, panel))
        for number, panel in enumerate(panels, start=1)
    ]
    if saturations:
        figures.insert(0, ("figure-saturation", SATURATION_TITLE, draw_saturations(saturations[:MOST_PANELS])))
    drawings = [(title, Markup(render_svg(picture, name, title))) for name, title, picture in figures]
    grids = [*build_saturation_grids(saturations), *build_grids(table)]
    write_paper_files(report.folder, table, grids, figures)
    return write_page(
        report.folder,
        "joint.html.j2",
        report=report,
        joint=report.joint,
        rows=[] if report.sweep else report.joint.build_rows(),
        captions=build_captions(report.joint),
        figures=drawings,
        left_out=left_out + len(saturations[MOST_PANELS:]),
        grids=grids,
        verdicts=report.describe_points(),
    )
