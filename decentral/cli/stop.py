"""`decentral stop JOB`: stop a running job and keep its model."""

from contextlib import suppress
from time import sleep
from typing import Annotated

import typer

from decentral.cli.console import print_json
from decentral.cli.imports import import_without_collection
from decentral.cli.options import AsJson
from decentral.config.notices import print_stderr
from decentral.experiment.report.console import stdout

LOOK_EVERY_S = 1.0


def stop(
    job: Annotated[str, typer.Argument(metavar="JOB", help="HOST:PORT of any host of the job, or its run folder.")],
    json: AsJson = False,
) -> None:
    """Stop a fault-tolerant job (`survive`) on all its hosts, and wait until it has ended.

    A script exits its `optimizer.steps` loops, and continues to the code that saves its model. An experiment writes a
    checkpoint, as after SIGTERM. If the job was started with DECENTRAL_SECRET, set the same value.
    """
    with import_without_collection():
        from decentral.experiment.launching.status import NoJobError, read_status, request_stop

    status = request_stop(job)
    print_stderr("the job has been asked to stop, and will stop even if you interrupt this command")
    with suppress(NoJobError):
        while True:
            sleep(LOOK_EVERY_S)
            status = read_status(job)
    step = max((node["step"] for node in status["nodes"] if node["step"] is not None), default=0)
    if json:
        print_json({"last_seen_step": step})
    else:
        stdout().print(f"the job has ended; it was last seen at step {step}")
