"""Supervises the ranks of a user's script, for `decentral supervise`."""

import os
import shlex
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path

from decentral.config import Transport
from decentral.config.loading import validate_sections
from decentral.errors import ConfigError
from decentral.runtime.coordination.ending import Ending
from decentral.runtime.launch.launch_order import build_order_variables
from decentral.runtime.launch.launchers.detection import SUPERVISED_SCRIPT, LaunchedRank, advise_unset, detect_launcher
from decentral.runtime.launch.launchers.rank_count import check_one_job
from decentral.runtime.launch.launchers.torchrun import JobOutcome
from decentral.runtime.launch.process_settings import bind_to_parent
from decentral.runtime.launch.rendezvous.admission import SCRIPT_DIGEST
from decentral.runtime.launch.rendezvous.store_rendezvous import get_named_interface
from decentral.runtime.launch.supervision.independent_ranks import Notify, Supervisor
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.newcomers import find_job
from decentral.runtime.launch.supervision.places import read_starting
from decentral.runtime.launch.supervision.supervise import Command, Joining, Program, supervise
from decentral.runtime.transport.media.gloo import INTERFACE_VARIABLE
from decentral.runtime.transport.media.interfaces import check_interface

_LAUNCHERS = ("torchrun", "torch.distributed.run", "mpirun", "mpiexec", "srun")


def build_command(words: Sequence[str], *, is_module: bool = False) -> list[str]:
    """Return the command of a rank from a script, module or program and its arguments.

    Raises:
        ConfigError: there is no such file or program, or the program is a launcher.
    """
    name = words[0]
    if Path(name).name in _LAUNCHERS:
        raise ConfigError(
            f"found the launcher {name} as the command of one rank; put it first, as in `torchrun --nproc-per-node 4 "
            "-m decentral supervise train.py`, or omit it and use `--nproc`"
        )
    if is_module:
        return [sys.executable, "-u", "-m", *words]
    if not name.endswith(".py") and shutil.which(name):
        return [*words]
    if name.endswith(".py") and Path(name).is_file():
        return [sys.executable, "-u", *words]
    if name.endswith((".yaml", ".yml")):
        raise ConfigError(
            f"{name} is an experiment; run `decentral train {shlex.quote(name)} -s transport.survive=true`"
        )
    raise ConfigError(
        f"found no Python file or executable program {name}; give a script, `-m MODULE`, or a command after `--`"
    )


def build_transport(interface: str | None, connect_timeout_s: float) -> Transport:
    """Return the settings by which supervisors meet; the script's own are not known before it runs.

    Raises:
        ConfigError: the timeout is out of bounds.
        MissingEnvironmentError: this host has no such interface.
    """
    if interface is not None:
        check_interface(interface)
    options = {"survive": True, "interface": interface, "connect_timeout_s": connect_timeout_s}
    try:
        return validate_sections(transport=options).transport
    except ConfigError as error:
        raise ConfigError(f"`--connect-timeout`: {error}") from error


def supervise_script(
    command: Sequence[str],
    nproc: int | None,
    restarts: int,
    transport: Transport,
    notify: Notify,
    address: str | None = None,
) -> int:
    """Run a command as ranks of a job until that ends, and return the job's exit code.

    Args:
        nproc: number of ranks; by default the launcher's, with `address` those of one node, or else 1.
        restarts: how often the process of each rank is started again.
        notify: called with lines for the user. The reason of a failure is told once in each terminal or log.
        address: `HOST:PORT` of any host of a running job, to which the ranks are to be added.

    Raises:
        ConfigError: `nproc` is not the launcher's number of ranks, or the job refuses this process.
        MissingEnvironmentError: the other supervisors cannot be reached.
    """
    launched = detect_launcher()
    if address is None:
        script = _Script(command, _count_ranks(launched, nproc, notify), restarts, transport, notify, launched)
        return supervise(script, launched).code
    if launched is not None:
        raise ConfigError(
            f"found `--join` in rank {launched.rank} of {launched.launcher}, but a joining host gets its rank from the "
            f"job; start it without a launcher, or {advise_unset()}"
        )
    find = partial(find_job, address, get_named_interface(transport), transport.connect_timeout_s)
    script = _Script(command, 0, restarts, transport, notify, None)
    return supervise(script, joining=Joining(find, f"at {address}", nproc)).code


class _Script(Program):
    """A user's command, of which `size` ranks start a new job."""

    def __init__(
        self,
        command: Sequence[str],
        size: int,
        restarts: int,
        transport: Transport,
        notify: Notify,
        launched: LaunchedRank | None,
    ) -> None:
        self._command = command
        self._launched = launched
        self.transport = transport
        self.digest = SCRIPT_DIGEST
        self.identity = _compute_identity(command)
        self.starting = range(size)
        self.places = size
        self.restarts = restarts
        self.notify = notify

    def check_job(self, job: JobStore, where: str, launched: LaunchedRank | None) -> None:
        if not job.runs_script():
            raise ConfigError(
                f"the job {where} runs an experiment, not a script; join it with `decentral join {job.address}`"
            )
        if launched is not None and (starting := len(read_starting(job.store))) != launched.size:
            raise ConfigError(
                f"found rank {launched.rank} of {launched.size}, but the job {where} started with {starting} ranks; "
                f"set the same WORLD_SIZE on all hosts, or add a host with `decentral supervise --join {job.address} "
                "SCRIPT`"
            )

    def explain_over(self, where: str) -> ConfigError:
        return ConfigError(f"the job {where} is over; start a new one")

    @contextmanager
    def open(self, job: JobStore, supervisor: Supervisor) -> Iterator[Command]:
        job.open_script_store()
        supervisor.on_end = partial(_report_end, job.open_ending(), self.notify)
        local_size = len(supervisor.ranks) if self._launched is None else self._launched.local_size
        yield Command(bind_to_parent(self._command), _build_variables(local_size, self.transport))


def _compute_identity(command: Sequence[str]) -> str:
    """Return a digest of a command, and of the Python files that it names. The path of Python does not count."""
    digest = sha256()
    for word in command[command[0] == sys.executable :]:
        digest.update(os.fsencode(word) + b"\0")
        if word.endswith(".py"):
            with suppress(OSError):  # such as the name of a file that the script is to write
                lines = (line.strip() for line in Path(word).read_bytes().splitlines())
                digest.update(b"\n".join(line for line in lines if line and not line.startswith(b"#")))
    return digest.hexdigest()[:16]


def _count_ranks(launched: LaunchedRank | None, nproc: int | None, notify: Notify) -> int:
    """Return the number of ranks that start the job, and say so if the user may have meant another number."""
    if launched is not None and nproc not in (None, launched.size):
        raise ConfigError(
            f"found `--nproc {nproc}`, but {launched.launcher} started {launched.size} ranks, each with its own "
            "supervisor; omit `--nproc`"
        )
    check_one_job(launched)
    if launched is None and nproc is None:
        notify("the script runs as one rank; to start more, put `--nproc N` before its name")
    return launched.size if launched else nproc or 1


def _build_variables(local_size: int | None, transport: Transport) -> dict[str, str]:
    """Return the environment variables for all ranks of this supervisor; this host has `local_size` ranks."""
    variables = {SUPERVISED_SCRIPT: "1", **build_order_variables()}
    if local_size is not None:
        variables["LOCAL_WORLD_SIZE"] = str(local_size)
        if local_size > 1:  # as torchrun does: each rank would take all cores
            variables["OMP_NUM_THREADS"] = os.environ.get("OMP_NUM_THREADS", "1")
    if transport.interface is not None:
        variables[INTERFACE_VARIABLE] = transport.interface
    return variables


def _report_end(ending: Ending, notify: Notify, outcome: JobOutcome) -> None:
    """Say why the job has failed, unless a rank or another supervisor has."""
    cause = ending.read_cause()  # a launcher signals all supervisors once the first has ended
    code, reason = (outcome.code, outcome.reason) if cause is None else (cause.exit_code, cause.text)
    if outcome.code != 0 and code != 0 and ending.claim_report(code):
        notify(reason)
