"""`decentral report RUN...`: write the report of a recorded run, of a sweep, or of several comparisons."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentral.cli.compare import report_script_comparison
from decentral.cli.console import print_json
from decentral.cli.imports import import_without_collection
from decentral.cli.options import AsJson, Plot
from decentral.cli.speedup import report_comparison
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_captioned, print_lines, stdout

if TYPE_CHECKING:
    from decentral.experiment.report.joint_report import JointReport


def report(
    runs: Annotated[list[Path], typer.Argument(help="One or more run folders.", metavar="RUN...")],
    json: AsJson = False,
    plot: Plot = None,
) -> None:
    """Write RUN/report.html and print its table. Several runs get one report, in their common parent folder.

    Runs that differ only in their seeds are pooled. `report-files/` gets the tables as CSV and LaTeX, and plots as PDF.
    """
    with import_without_collection():  # the figures too: the process ends with them, and to collect them takes a fifth
        _report(runs, json, plot or ())


def _report(runs: Sequence[Path], json: bool, plots: Sequence[str]) -> None:
    from decentral.experiment.report.joint_report import is_sweep, read_joint_report
    from decentral.experiment.report.joint_table import read_joint_comparison
    from decentral.experiment.report.updating import update_joint_report
    from decentral.experiment.script_comparison.document import DOCUMENT_FILE, read_script_comparison

    if len(runs) > 1 or is_sweep(runs[0]):
        joint = read_joint_report(runs)
        by_folder = {} if joint.sweep else {"methods": read_joint_comparison(runs).to_document()}
        print_joint_report(joint, update_joint_report(joint, plots), json, **by_folder)
    elif not (runs[0] / DOCUMENT_FILE).exists():
        report_comparison(runs[0], json, plots)
    elif plots:
        raise ConfigError(f"found --plot for {runs[0]}, which compares a script and has no curves; omit it")
    else:
        report_script_comparison(read_script_comparison(runs[0]), runs[0], json)


def print_joint_report(joint: "JointReport", page: Path, json: bool, **more: Any) -> None:
    """Print the main tables of a report of many comparisons, or its document with the further keys `more`."""
    from decentral.experiment.report.terminal_table import build_joint_tables

    if json:
        results = {"rows": joint.table.to_records(), "missing": dict(joint.missing), "networks": joint.list_networks()}
        if joint.saturations:
            results["saturation"] = [saturation.to_document() for saturation in joint.saturations]
        print_json(more | results | joint.verdict.to_document() | {"report": str(page)})
        return
    for line in joint.describe_networks():
        stdout().print(line)
    for table in build_joint_tables(joint):
        print_captioned(table)
        stdout().print()
    print_lines(joint.verdict.format_lines())
    stdout().print(f"report: {page}", soft_wrap=True)
