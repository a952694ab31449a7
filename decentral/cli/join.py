"""`decentral join RUN`: bring a failed node back to a running job, or fill a vacant one."""

from typing import Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson
from decentral.experiment.report.console import stdout


def join(
    run: Annotated[
        str,
        typer.Argument(metavar="RUN", help="Run folder of a job with `transport.survive`, or HOST:PORT of a member."),
    ],
    node: Annotated[
        int | None, typer.Option("--node", metavar="N", help="The node; by default one that is missing.")
    ] = None,
    json: AsJson = False,
) -> None:
    """Bring a failed node back to a running job, or fill a vacant one, and train until the job ends.

    The node takes the model of a neighbor.
    """
    from decentral.experiment.jobs.newcomer import join_job

    joined, folder = join_job(run, node)
    if json:
        print_json({"node": joined, "run": str(folder)})
    else:
        stdout().print(f"node {joined} has trained to the end; recorded in {folder}")
