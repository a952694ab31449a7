"""Detect the launcher of this process from environment variables: its rank, the number of ranks, and where they meet.

Variables of several launchers may be set: torchrun and mpirun inside sbatch keep Slurm's. The innermost launcher
counts, in this order: torchrun, Open MPI, PMI (Hydra, so MPICH and Intel MPI), the variables RANK, WORLD_SIZE,
MASTER_ADDR and MASTER_PORT set by hand, Slurm's srun. If its variables lack the local rank, that is taken from any
other launcher which gives this process the same rank.
"""

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from decentral.errors import MissingEnvironmentError
from decentral.runtime.launch.launchers import slurm
from decentral.runtime.transport.tcp.addresses import Address, is_loopback

Environment = Mapping[str, str]
RETURNS = "DECENTRAL_RETURNS"
"""Variable that is set in a rank that was started again. Such a rank does not repeat the notices of the first start."""
STARTED_BY = "DECENTRAL_STARTED_BY"
"""Variable with the id of the parent process, in ranks that decentral itself starts, checks and reports on."""
SUPERVISED_SCRIPT = "DECENTRAL_SUPERVISED_SCRIPT"
"""Variable that is set in the ranks of `decentral supervise`."""
SOCKET_VARIABLE = "DECENTRAL_SUPERVISOR"
"""Environment variable that gives a supervisor's ranks the path of the socket."""
SUPERVISED_ALONE = "DECENTRAL_SUPERVISED_ALONE"
"""Variable that is set in a rank with a supervisor to itself. If that supervisor dies, only this node is lost."""


@dataclass(frozen=True)
class LaunchedRank:
    """This process's rank and job, as the launcher's variables give them."""

    launcher: str  # the launcher's name, as messages give it
    rank: int  # of this process, from 0
    size: int  # number of ranks
    master: str | None  # host where the ranks meet; None if the launcher sets none, so that MPI has to provide it
    one_machine: bool  # whether all ranks are known to be on one host
    port: int | None = None  # on `master`
    local_rank: int | None = None  # among the ranks of this host, from 0; None if no variable gives it
    local_size: int | None = None  # number of ranks on this host; None if unknown
    mpi: bool = False  # whether MPI_Init gives this process the same rank, if mpi4py uses the launcher's MPI

    def infer_local_rank(self) -> int | None:
        """Return the local rank, also where no variable gives it but it follows from the others; None if unknown."""
        if self.local_rank is not None:
            return self.local_rank
        if 1 in (self.size, self.local_size):
            return 0
        # A supervisor sets torchrun's variables, with a loopback address on every host.
        return self.rank if self.one_machine and self.launcher != TORCHRUN.launcher else None

    @property
    def rendezvous_url(self) -> str:
        """URL for torch's rendezvous, `tcp://host:port`.

        Raises:
            MissingEnvironmentError: the launcher sets no host.
        """
        if self.master is None or self.port is None:
            raise MissingEnvironmentError(
                f"{self.launcher} sets no rendezvous address; set MASTER_ADDR and MASTER_PORT on every rank (mpirun -x "
                "MASTER_ADDR=FIRST_HOST -x MASTER_PORT=29500 ...)"
            )
        return f"tcp://{Address(self.master.strip('[]'), self.port)}"


class _Names(NamedTuple):
    """Names of the variables in which a launcher stores rank and size; empty for a variable that it lacks."""

    launcher: str
    rank: str
    size: str
    local_rank: str
    local_size: str
    mpi: bool = False  # whether the launcher belongs to an MPI

    @property
    def variables(self) -> tuple[str, ...]:
        """The names of all four variables."""
        return self.rank, self.size, self.local_rank, self.local_size


TORCHRUN = _Names("torchrun", "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
BY_HAND = TORCHRUN._replace(launcher="environment variables")
OPEN_MPI = _Names(
    "Open MPI",
    "OMPI_COMM_WORLD_RANK",
    "OMPI_COMM_WORLD_SIZE",
    "OMPI_COMM_WORLD_LOCAL_RANK",
    "OMPI_COMM_WORLD_LOCAL_SIZE",
    mpi=True,
)
PMI = _Names("PMI", "PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS", mpi=True)
OTHER_LAUNCHERS = (
    PMI._replace(local_rank="PMI_LOCAL_RANK", local_size="PMI_LOCAL_SIZE"),  # Cray's
    _Names("PALS", "PALS_RANKID", "PALS_SIZE", "PALS_LOCAL_RANKID", "PALS_LOCAL_SIZE"),
    _Names("Flux", "FLUX_TASK_RANK", "FLUX_JOB_SIZE", "FLUX_TASK_LOCAL_ID", ""),
    _Names("jsrun", "JSM_NAMESPACE_RANK", "JSM_NAMESPACE_SIZE", "JSM_NAMESPACE_LOCAL_RANK", "JSM_NAMESPACE_LOCAL_SIZE"),
    _Names(
        "MVAPICH2",
        "MV2_COMM_WORLD_RANK",
        "MV2_COMM_WORLD_SIZE",
        "MV2_COMM_WORLD_LOCAL_RANK",
        "MV2_COMM_WORLD_LOCAL_SIZE",
    ),
    _Names("Horovod", "HOROVOD_RANK", "HOROVOD_SIZE", "HOROVOD_LOCAL_RANK", "HOROVOD_LOCAL_SIZE"),
)
"""Launchers that tell the local rank of a process whose rank comes from PMI, or is set by hand."""
ADDRESS = ("MASTER_ADDR", "MASTER_PORT")
DECISIVE_VARIABLES = (
    "TORCHELASTIC_RUN_ID",
    TORCHRUN.rank,
    TORCHRUN.size,
    OPEN_MPI.rank,
    OPEN_MPI.size,
    PMI.rank,
    PMI.size,
    "SLURM_STEP_ID",
)
"""If none of these variables is set, `detect_launcher` finds no launcher."""


def count_restarts() -> int:
    """Return how often torchrun has started the ranks again, by its option `--max-restarts`."""
    return int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))


def detect_launcher(environment: Environment = os.environ) -> LaunchedRank | None:
    """Return this process's rank by its innermost launcher; None if it was not started as one of several ranks.

    The shell of a batch job, an interactive shell and a step of one task have Slurm's variables but are not ranks.

    Raises:
        MissingEnvironmentError: a launcher's variables are incomplete or invalid.
    """
    names = _find_innermost_launcher(environment)
    if names is not None:
        return _read_variables(names, environment)
    if slurm.is_step(environment):
        return _read_srun(environment)
    if "RANK" in environment or "WORLD_SIZE" in environment:
        return _read_variables(BY_HAND, environment)
    return None


def is_first_rank(environment: Environment = os.environ) -> bool:
    """Return whether this process is rank 0 or no rank at all. With invalid variables, RANK alone decides."""
    try:
        launched = detect_launcher(environment)
    except MissingEnvironmentError:
        return environment.get("RANK", "0") == "0"
    return launched is None or launched.rank == 0


def is_rank(environment: Environment = os.environ) -> bool:
    """Return whether a launcher has started this process as one of several ranks."""
    try:
        return detect_launcher(environment) is not None
    except MissingEnvironmentError:
        return False


def _find_innermost_launcher(environment: Environment) -> _Names | None:
    """Return the variable names of the innermost launcher; None if there is none, or if it is Slurm's srun."""
    if "TORCHELASTIC_RUN_ID" in environment:
        return TORCHRUN
    if OPEN_MPI.rank in environment or OPEN_MPI.size in environment:
        return OPEN_MPI
    if (PMI.rank in environment or PMI.size in environment) and not is_pmi_of_srun(environment):
        return PMI
    return BY_HAND if all(name in environment for name in (BY_HAND.rank, BY_HAND.size, *ADDRESS)) else None


def is_pmi_of_srun(environment: Environment) -> bool:
    """Return whether PMI's variables were set by srun, as with `srun --mpi=pmi2`, and not by an MPI launcher.

    srun then counts as the launcher, since its own variables also name the hosts.
    """
    return (
        "SLURM_STEP_ID" in environment
        and PMI.local_size not in environment  # Hydra sets it; its ranks inherit Slurm's variables from their proxy
        and environment.get(PMI.rank) == environment.get("SLURM_PROCID")
        and environment.get(PMI.size) == environment.get(slurm.choose_size_variable(environment))
    )


def _read_variables(names: _Names, environment: Environment) -> LaunchedRank:
    required = [names.rank, names.size]
    if not names.mpi:  # MPI can broadcast the address
        required += ADDRESS
    _require_variables(required, environment, names.launcher)
    rank, size = _read_rank_and_size(names.rank, names.size, environment)
    master, port = _read_master(names, environment)
    local_rank = _read_integer(names.local_rank, environment)
    local_size = _read_integer(names.local_size, environment)
    if local_rank is None:
        local_rank, other_local_size = _read_other_launchers(rank, size, environment)
        local_size = local_size or other_local_size
    return LaunchedRank(
        names.launcher,
        rank,
        size,
        master,
        one_machine=local_size == size or (master is not None and is_loopback(master)),
        port=port,
        local_rank=local_rank,
        local_size=local_size,
        mpi=names.mpi,
    )


def _read_other_launchers(rank: int, size: int, environment: Environment) -> tuple[int | None, int | None]:
    """Return local rank and local size by the first launcher that gives this process no other rank or size.

    A launcher with other numbers has not started this process, but its parent, such as one task for each host.
    """

    def agrees(rank_name: str, size_name: str) -> bool:
        return environment.get(rank_name, str(rank)) == str(rank) and environment.get(size_name, str(size)) == str(size)

    for names in (*OTHER_LAUNCHERS, BY_HAND):
        if names.local_rank in environment and agrees(names.rank, names.size):
            return _read_integer(names.local_rank, environment), _read_integer(names.local_size, environment)
    if slurm.is_step(environment) and agrees("SLURM_PROCID", slurm.choose_size_variable(environment)):
        local_size = slurm.read_local_size(environment, slurm.read_hosts(environment))
        return _read_integer("SLURM_LOCALID", environment), local_size
    return None, None


def _require_variables(required: list[str], environment: Environment, launcher: str) -> None:
    missing = [name for name in required if name not in environment]
    if missing:
        present = [name for name in required if name in environment] or [f"the variables of {launcher}"]
        remedy = f"start all nodes with torchrun, mpirun or srun, or {advise_unset(environment)}"
        raise MissingEnvironmentError(f"{', '.join(present)} set but not {', '.join(missing)}; {remedy}")


def advise_unset(environment: Environment = os.environ) -> str:
    """Return the advice to unset a launcher's variables, in case an earlier job has left them in the shell."""
    present = [name for name in DECISIVE_VARIABLES if name in environment]
    them = "it" if len(present) == 1 else "them"
    return f"`unset {' '.join(present)}` if an earlier job left {them} in this shell"


def _read_rank_and_size(rank_name: str, size_name: str, environment: Environment) -> tuple[int, int]:
    try:
        rank, size = int(environment[rank_name]), int(environment[size_name])
    except ValueError as error:
        raise MissingEnvironmentError(f"{rank_name} and {size_name} must be integers: {error}") from error
    if not 0 <= rank < size:
        raise MissingEnvironmentError(f"{rank_name}={rank} must be at least 0 and less than {size_name}={size}")
    return rank, size


def _read_integer(name: str, environment: Environment) -> int | None:
    try:
        return int(environment[name]) if name in environment else None
    except ValueError as error:
        raise MissingEnvironmentError(f"{name}={environment[name]!r} must be an integer") from error


def _read_master(names: _Names, environment: Environment) -> tuple[str | None, int | None]:
    """Read host and port where the ranks meet. Under MPI both may be missing, but not only one of them."""
    if not any(name in environment for name in ADDRESS):
        return None, None
    _require_variables(list(ADDRESS), environment, names.launcher)
    if not environment["MASTER_ADDR"]:
        raise MissingEnvironmentError("MASTER_ADDR is empty; it must be the host of rank 0")
    return environment["MASTER_ADDR"], _parse_port(environment["MASTER_PORT"])


def _parse_port(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and 0 < int(text) < 1 << 16):
        raise MissingEnvironmentError(f"MASTER_PORT={text!r} is not a port; it must be an integer from 1 to 65535")
    return int(text)


def _read_srun(environment: Environment) -> LaunchedRank | None:
    """Read this process's rank from srun's variables; None for a step of a single task."""
    size_name = slurm.choose_size_variable(environment)
    _require_variables(["SLURM_PROCID", size_name], environment, "srun")
    rank, size = _read_rank_and_size("SLURM_PROCID", size_name, environment)
    if size == 1:
        return None
    hosts = slurm.read_hosts(environment)
    master = environment.get("MASTER_ADDR") or next(iter(hosts), None)
    if master is None:
        raise MissingEnvironmentError("srun set no SLURM_STEP_NODELIST and MASTER_ADDR is not set; set MASTER_ADDR")
    port = environment.get("MASTER_PORT")
    return LaunchedRank(
        "srun",
        rank,
        size,
        master,
        one_machine=len(hosts) == 1 or is_loopback(master),
        port=slurm.port(environment) if port is None else _parse_port(port),
        local_rank=_read_integer("SLURM_LOCALID" if "SLURM_LOCALID" in environment else "LOCAL_RANK", environment),
        local_size=slurm.read_local_size(environment, hosts),
        mpi="PMI_RANK" in environment or "PMIX_RANK" in environment,
    )


def describe_variables(environment: Environment = os.environ) -> Iterator[str]:
    """Yield `NAME=value` for each variable of a known launcher that is set, for `decentral doctor`."""
    names = {*TORCHRUN.variables, *OPEN_MPI.variables, *PMI.variables, *ADDRESS, *slurm.VARIABLES}
    for name in sorted(names & environment.keys()):
        yield f"{name}={environment[name]}"
