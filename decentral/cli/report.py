"""`decentral report RUN...`: write the report of a recorded run, or one table of several comparisons."""

from pathlib import Path
from typing import Annotated

import typer

from decentral.cli.compare import report_script_comparison
from decentral.cli.console import print_json
from decentral.cli.options import AsJson
from decentral.cli.speedup import report_comparison
from decentral.experiment.report.console import print_captioned, stdout


def report(
    runs: Annotated[list[Path], typer.Argument(help="Run folder; several share one table.", metavar="RUN...")],
    json: AsJson = False,
) -> None:
    """Write RUN/report.html and print its table; several runs get one page, in the folder that contains them all."""
    if len(runs) == 1:
        from decentral.experiment.scripts.document import DOCUMENT_FILE, read_script_comparison

        if (runs[0] / DOCUMENT_FILE).exists():
            report_script_comparison(read_script_comparison(runs[0]), runs[0], json)
        else:
            report_comparison(runs[0], json)
        return
    from decentral.experiment.report.joint_table import read_joint_comparison, write_joint_report
    from decentral.experiment.report.terminal_table import build_joint_table

    joint = read_joint_comparison(runs)
    page = write_joint_report(joint)
    if json:
        print_json({"methods": joint.to_document(), "report": str(page)})
        return
    print_captioned(build_joint_table(joint))
    stdout().print(f"report: {page}", soft_wrap=True)
