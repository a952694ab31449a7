"""The description of a running job that survives failures: where it answers, and which command it runs.

The process that begins the job writes the description to the run folder, and publishes it. The other supervisors,
`decentral join` and `decentral status` read it there. A supervisor is a process that starts and watches ranks. On a
further host, it writes a copy to that host's run folder, with its own `working_folder`, and with the address at which
it has joined the job as `host` and `port`.
"""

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
from decentral.runtime.transport.secret import SECRET_VARIABLE
from decentral.runtime.transport.tcp.addresses import Address

JOB_FILE = "job.json"
"""File in the run folder that holds the `RunningJob` while the job runs."""


class RunningJob(BaseModel):
    """Address and command of a running job. The job's secret is not included, at most the path of its file."""

    id: str  # distinguishes the job from a later job at the same port
    host: str
    port: int = Field(gt=0, lt=1 << 16)
    machine: str  # name of the first host
    working_folder: Path  # the current folder of the command, in which relative paths start
    folder: Path  # the run folder
    file: Path  # the experiment file
    overrides: list[str]  # the command's `-s` settings, each as `key=value`
    options: list[str]  # the command's further options, such as `--resume`
    secret_file: Path | None  # holds the secret that a job script has made; None for any other secret
    # Further addresses at which the job answers, each as "host port". `add_addresses` fills the list.
    stores: list[Annotated[str, Field(pattern=r"^\S+ \d{1,5}$")]] = []
    start: str = ""  # content of started.json, which identifies the run; other hosts write it to their run folders

    def write(self) -> None:
        """Write the description to `JOB_FILE` in the run folder."""
        write_json(self.folder / JOB_FILE, self.model_dump(mode="json"))

    def read_secret(self) -> str:
        """Return the secret in the environment, or else that in `secret_file`; an empty text if there is none."""
        return os.environ.get(SECRET_VARIABLE) or read_kept_secret(self.secret_file)

    def list_addresses(self) -> list[Address]:
        """Return the addresses at which the job may answer, beginning with `host` and `port`."""
        others = [Address(host, int(port)) for host, port in map(str.split, self.stores)]
        return [*dict.fromkeys([Address(self.host, self.port), *others])]


@contextmanager
def announce_job(
    job: JobStore, folder: Path, file: Path, overrides: Sequence[str], options: Sequence[str], made_secret: str | None
) -> Iterator[None]:
    """Publish a `RunningJob` and write it to the run folder; remove the file when the context ends.

    Args:
        file, overrides, options: the experiment file, the `-s` settings and the further options of the command.
        made_secret: the secret that a job script has made, to be kept in a file; None for any other secret.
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
        job.publish_description(running.model_dump_json())
        running.write()
        try:
            yield
        finally:
            (folder / JOB_FILE).unlink(missing_ok=True)


def add_addresses(folder: Path, addresses: list[Address]) -> None:
    """Add further addresses of the job to the description in a run folder, so that no single host is needed to join.

    A supervisor calls this once all ranks are linked. Nothing happens if the file cannot be read or written.
    """
    with suppress(ConfigError, OSError):
        running = read_running_job(folder)
        stores = [*dict.fromkeys([*(f"{host} {port}" for host, port in addresses), *running.stores])]
        write_json(folder / JOB_FILE, running.model_dump(mode="json") | {"stores": stores})


def advise_join(experiment: Experiment, folder: Path) -> str:
    """Return advice on how to bring back a lost node; an empty string if the method's nodes cannot rejoin."""
    return f"it can rejoin with `decentral join {shlex.quote(str(folder))}`" if can_return(experiment) else ""


def parse_job_address(job: str) -> Address | None:
    """Return the address in a command's argument `HOST:PORT`; None if the argument names a folder instead."""
    address = Address.parse(job)
    return address if address is not None and address.port and not Path(job).exists() else None


def read_running_job(folder: Path) -> RunningJob:
    """Read the description of the job in a run folder.

    Raises:
        ConfigError: the description is missing, unreadable or invalid.
    """
    try:
        return RunningJob.model_validate_json((folder / JOB_FILE).read_bytes())
    except ValidationError as error:
        raise ConfigError(f"{folder / JOB_FILE} was not written by decentral; copy the job's own file here") from error
    except (FileNotFoundError, NotADirectoryError) as error:
        if not (folder / "started.json").exists():
            raise ConfigError(
                f"{folder} is not a run folder; give the folder of a running `decentral train`"
            ) from error
        raise ConfigError(
            f"the job in {folder} has ended, or runs without transport.survive; only a running job with survive can "
            "be joined, and `decentral train --resume` resumes from a checkpoint"
        ) from error
    except OSError as error:
        raise ConfigError(f"{folder / JOB_FILE} cannot be read ({error.strerror}); join as the job's user") from error
