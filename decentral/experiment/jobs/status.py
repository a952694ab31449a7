"""Publish and read the status of a running job, for `decentral status` and `decentral stop`.

The members of a job with `survive` answer requests at a port. In any other job, a background thread of node 0 writes
the status to a file in the run folder.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread
from time import time

from decentral.errors import ConfigError
from decentral.experiment.jobs.running_job import JOB_FILE, parse_job_address, read_running_job
from decentral.experiment.results.run_folder import write_json
from decentral.runtime.coordination.reporter import CLOSING_S, REPORT_EVERY_S
from decentral.runtime.health.status import Status
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.supervision.status_service import ask_status
from decentral.runtime.launch.world import World
from decentral.runtime.transport.authentication import SECRET_VARIABLE
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.tcp.addresses import Address

STATUS_FILE = "status.json"
"""File in the run folder that holds the status while a job without `survive` runs."""
OUTDATED_S = 60.0
"""Age of the status file at which its job is considered dead."""


class NoJobError(ConfigError):
    """No job runs at an address, or in a folder."""


@contextmanager
def publish_status(world: World, folder: Path) -> Iterator[None]:
    """Update the status file in `folder` during the context; does nothing except on node 0 without `survive`."""
    if world.rank != 0 or world.transport.survive:
        yield
        return
    is_over = Event()

    def write() -> None:
        board = world.open_status_board()
        with suppress(StoreError):  # the store is gone, which the training itself reports
            while not is_over.wait(REPORT_EVERY_S):
                board.refresh()
                with suppress(OSError):  # a full disk may have room again later; the training reports it too
                    write_json(folder / STATUS_FILE, board.describe())

    thread = Thread(target=write, name="decentral status", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(CLOSING_S)
        (folder / STATUS_FILE).unlink(missing_ok=True)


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
    raise NoJobError(f"no job trains in {folder} now; `decentral report {folder}` shows what it has recorded")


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
