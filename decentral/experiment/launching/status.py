"""Read the status of a running job, for `decentral status` and `decentral stop`.

The members of a job with `survive` answer requests at a port. Any other job writes the file of `status_file.py`.
"""

import json
from contextlib import suppress
from pathlib import Path
from time import time

from decentral.errors import ConfigError
from decentral.experiment.launching.running_job import JOB_FILE, parse_job_address, read_running_job
from decentral.experiment.launching.status_file import STATUS_FILE
from decentral.runtime.health.status import Status
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.supervision.status_service import ask_status
from decentral.runtime.transport.secret import SECRET_VARIABLE
from decentral.runtime.transport.tcp.addresses import Address

OUTDATED_S = 60.0
"""Age of the status file at which its job is considered dead."""


class NoJobError(ConfigError):
    """No job runs at an address, or in a folder."""


def read_status(job: str) -> Status:
    """Return the status of a job, given `HOST:PORT` of any member, or its run folder.

    Raises:
        NoJobError: no job runs there.
        ConfigError: `job` is neither an address nor a run folder, or the job has another secret.
    """
    folder = Path(job)
    if (status := _ask_members(job, stops=False)) is not None:
        return status
    with suppress(FileNotFoundError, NotADirectoryError):
        if time() - (folder / STATUS_FILE).stat().st_mtime < OUTDATED_S:
            published: Status = json.loads((folder / STATUS_FILE).read_bytes())
            return published
    if not (folder / "started.json").exists():
        raise ConfigError(
            f"found {job!r}; required: HOST:PORT of a member of a job, or the folder of `decentral train`"
        )
    raise NoJobError(f"no job is running in {folder}; `decentral report {folder}` shows what it has recorded")


def request_stop(job: str) -> Status:
    """Ask a job to stop, and return its status; the argument and the errors are as for `read_status`."""
    if (status := _ask_members(job, stops=True)) is not None:
        return status
    read_status(job)
    raise ConfigError(f"the job in {job} runs without transport.survive; send it SIGTERM, and it writes a checkpoint")


def _ask_members(job: str, *, stops: bool) -> Status | None:
    """Return the status that a member of a job tells; None if `job` names no job that answers at a port."""
    if address := parse_job_address(job):
        return _ask_any([address], stops)
    if not (Path(job) / JOB_FILE).exists():
        return None
    running = read_running_job(Path(job))
    with use_environment({SECRET_VARIABLE: running.read_secret()}):
        return _ask_any(running.list_addresses(), stops)


def _ask_any(addresses: list[Address], stops: bool) -> Status:
    """Return the status from the first address that answers, or raise NoJobError."""
    failures = []
    for address in addresses:
        try:
            return ask_status(address, stops=stops)
        except ConnectionError as error:
            failures.append(str(error))
    raise NoJobError(
        f"found no job at {', '.join(failures[:4])}; give the address and port of a host that runs it, with `survive` "
        "or under `decentral supervise`"
    )
