"""`decentral join RUN`: rejoin a running job as a failed or vacant node."""

from typing import Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson
from decentral.experiment.report.console import stdout


def join(
    run: Annotated[
        str,
        typer.Argument(
            metavar="RUN", help="Run folder of a job with `transport.survive`, or HOST:PORT of one of its hosts."
        ),
    ],
    node: Annotated[
        int | None, typer.Option("--node", metavar="N", help="Node to start; default: a missing one.")
    ] = None,
    json: AsJson = False,
) -> None:
    """Join a running job as a failed or vacant node, and train until the job ends.

    The node starts from a neighbor's model.
    """
    from decentral.experiment.launching.newcomer import join_job

    joined, folder = join_job(run, node)
    if json:
        print_json({"node": joined, "run": str(folder)})
    else:
        stdout().print(f"node {joined} has trained to the end; recorded in {folder}")
