"""The command `decentral join`: supervise a node that is missing in a running job of an experiment."""

import os
import socket
from collections.abc import Iterator
from contextlib import chdir, contextmanager, suppress
from functools import partial
from pathlib import Path

from decentral.config import Experiment, Transport
from decentral.config.loading import load_experiment
from decentral.errors import ConfigError
from decentral.experiment.launching.ranks import Invocation
from decentral.experiment.launching.running_job import RunningJob, parse_job_address, read_running_job
from decentral.experiment.launching.supervised_experiment import OneOfSeveral, adopt_job, explain_ended_job, receive_job
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.process_settings import use_environment
from decentral.runtime.launch.rendezvous.store_rendezvous import get_named_interface
from decentral.runtime.launch.supervision.independent_ranks import Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.newcomers import find_job
from decentral.runtime.launch.supervision.supervise import Command, Joining
from decentral.runtime.transport.secret import SECRET_VARIABLE
from decentral.runtime.transport.tcp.addresses import is_loopback


def join_job(run: str, node: int | None) -> tuple[int, Path]:
    """Run a node that is missing in a running job until the job ends; return its number and the run folder.

    Args:
        run: the job's run folder, or `HOST:PORT` of one of its hosts.
        node: the node to run; None for any missing node.

    Raises:
        ConfigError: the job is over or has another secret, or the node is not missing or cannot rejoin.
        JobFailedError: the node or the job failed.
    """
    if parse_job_address(run):
        program = _Newcomer()
        find = partial(find_job, run, get_named_interface(program.transport), program.transport.connect_timeout_s)
        program.run(joining=Joining(find, f"at {run}", node=node))
        return program.node, program.folder
    running = read_running_job(Path(run))
    folder = Path(run).resolve()
    here = running.working_folder if running.working_folder.is_dir() else Path.cwd()
    with use_environment({SECRET_VARIABLE: running.read_secret()}), chdir(here):
        experiment = load_experiment(running.file, running.overrides).experiment
        program = _Newcomer(folder, experiment)
        program.run(joining=Joining(lambda _: _find_job(running, experiment.transport, run), f"in {run}", node=node))
    return program.node, Path(run)


class _Newcomer(OneOfSeveral):
    """Runs a node that is missing in a running job, with this host's copy of the job's experiment file.

    Args:
        folder: the job's run folder on this host; None to create it at the path that the job has.
        experiment: the job's experiment; None to load the one that the job names.
    """

    advises_join = False

    def __init__(self, folder: Path | None = None, experiment: Experiment | None = None) -> None:
        self.transport = Transport()
        self._own_folder = folder
        self._loaded = experiment

    def check_job(self, job: JobStore, where: str, launched: LaunchedRank | None) -> None:
        if job.runs_script():
            raise ConfigError(
                f"the job {where} runs a script; join it with `decentral supervise --join {job.address} SCRIPT`"
            )
        running = self._running = receive_job(job, "this process")
        experiment = self._loaded or load_experiment(running.file, running.overrides).experiment
        self.take(experiment, job.ranks_per_node)
        job.use_interface(get_named_interface(self.transport))
        who = f"a process on {socket.gethostname()}, with the current version of {running.file},"
        job.check_experiment(who, self.digest, self.settings)
        super().check_job(job, where, launched)
        self.invocation = Invocation("train", running.file, running.overrides, running.options)
        self.folder = self._own_folder or running.folder

    def find_local_rank(self, job: JobStore, index: int, rank: int) -> int | None:
        if is_loopback(job.address.host) and "LOCAL_RANK" not in os.environ:
            return rank
        return index if job.ranks_per_node > 1 else None

    @contextmanager
    def open(self, job: JobStore, supervisor: Supervisor) -> Iterator[Command]:
        count = job.ranks_per_node
        self.node = supervisor.ranks[0] // count
        if self._own_folder is None:
            adopt_job(job, self._running)
        # A node of one rank may share its host with any number of ranks.
        yield self.build_own_command(supervisor, count if count > 1 else None)


def _find_job(running: RunningJob, transport: Transport, run: str) -> JobStore:
    """Connect to the described job at the first of its addresses that answers; `run` names the job in errors."""
    if is_loopback(running.host) and running.machine != socket.gethostname():
        raise ConfigError(
            f"the job in {run} accepts connections only from {running.machine}; join it on that host, or start it "
            "with transport.interface"
        )
    addresses = running.list_addresses()
    for address in addresses:
        with suppress(ConnectionError):
            job = JobStore.find(address, get_named_interface(transport), transport.connect_timeout_s)
            if job.read_description(waits=False) and receive_job(job, "this process").id == running.id:
                return job
            job.close()  # a later job has the port
    raise explain_ended_job(f"in {run}", f", or does not answer at {', '.join(map(str, addresses[:4]))}")
