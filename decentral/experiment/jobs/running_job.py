"""What a job that survives failures leaves in its run folder while it runs, for `decentral join`."""

import os
import shlex
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated
from uuid import uuid4

from pydantic import BaseModel, Field, ValidationError

from decentral.config import Experiment
from decentral.errors import ConfigError
from decentral.experiment.results.run_folder import read_start, write_json
from decentral.runtime.launch.rendezvous.job_secret import keep_secret, read_kept_secret
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.planning.method_loading import can_return
from decentral.runtime.transport.authentication import SECRET_VARIABLE
from decentral.runtime.transport.tcp.addresses import Address

JOB_FILE = "job.json"
JOB_KEY = "running job"
"""Of the same in the job's store."""


class RunningJob(BaseModel):
    """Address and command of a job. It holds no secret."""

    id: str  # tells it from a later job at the same port
    host: str
    port: int = Field(gt=0, lt=1 << 16)
    machine: str  # name of the first host
    working_folder: Path
    folder: Path
    file: Path
    overrides: list[str]
    options: list[str]
    secret_file: Path | None
    stores: list[Annotated[str, Field(pattern=r"^\S+ \d{1,5}$")]] = []  # hosts and ports of all nodes, as far as known
    start: str = ""  # the run's started.json

    def write(self) -> None:
        """Write this to the run folder."""
        write_json(self.folder / JOB_FILE, self.model_dump(mode="json"))

    def read_secret(self) -> str:
        """Return the secret for this job: the user's, or else the one that the job has made and kept in a file."""
        return os.environ.get(SECRET_VARIABLE) or read_kept_secret(self.secret_file)

    def list_addresses(self) -> list[Address]:
        """Return those at which the job may answer."""
        others = [Address(host, int(port)) for host, port in map(str.split, self.stores)]
        return [*dict.fromkeys([Address(self.host, self.port), *others])]


@contextmanager
def announce_job(
    job: JobStore, folder: Path, file: Path, overrides: Sequence[str], options: Sequence[str], made_secret: str | None
) -> Iterator[None]:
    """Describe a job in its run folder and its store within the context.

    Args:
        made_secret: the job's secret, if the user does not know it.
    """
    with keep_secret(made_secret) as secret_file:
        running = RunningJob(
            id=uuid4().hex,
            host=job.address.host,
            port=job.address.port,
            machine=socket.gethostname(),
            working_folder=Path.cwd(),
            folder=folder,
            file=file,
            overrides=[*overrides],
            options=[*options],
            secret_file=secret_file,
            start=read_start(folder),
        )
        job.store.set(JOB_KEY, running.model_dump_json())
        running.write()
        try:
            yield
        finally:
            (folder / JOB_FILE).unlink(missing_ok=True)


def add_addresses(folder: Path, addresses: list[Address]) -> None:
    """Add the addresses of members to the description in a run folder, so that no single host is needed to join."""
    with suppress(ConfigError, OSError):
        running = read_running_job(folder)
        stores = [*dict.fromkeys([*(f"{host} {port}" for host, port in addresses), *running.stores])]
        write_json(folder / JOB_FILE, running.model_dump(mode="json") | {"stores": stores})


def advise_join(experiment: Experiment, folder: Path) -> str:
    """Return how to bring back a lost node; an empty text if the method does not allow that."""
    return f"`decentral join {shlex.quote(str(folder))}` brings it back" if can_return(experiment) else ""


def parse_job_address(job: str) -> Address | None:
    """Return the address in a command's argument `HOST:PORT`; None if the argument names a folder instead."""
    address = Address.parse(job)
    return address if address is not None and address.port and not Path(job).exists() else None


def read_running_job(folder: Path) -> RunningJob:
    """Read the description of the job in a run folder.

    Raises:
        ConfigError: there is none.
    """
    try:
        return RunningJob.model_validate_json((folder / JOB_FILE).read_bytes())
    except ValidationError as error:
        raise ConfigError(f"{folder / JOB_FILE} was not written by this program; copy that of the job") from error
    except (FileNotFoundError, NotADirectoryError) as error:
        if not (folder / "started.json").exists():
            raise ConfigError(f"{folder} is not a run folder; give that of a running `decentral train`") from error
        raise ConfigError(
            f"the job in {folder} is over, or runs without transport.survive; only a running job with survive can be "
            "joined, and `decentral train --resume` goes on from a checkpoint"
        ) from error
    except OSError as error:
        raise ConfigError(f"{folder / JOB_FILE} cannot be read ({error.strerror}); join as the job's user") from error
