"""Compare the number of ranks in launchers' variables with the number that meet, to detect jobs that run separately.

If `detection.py` does not know the launcher, or some variables are unset, every process runs the whole job by itself.
"""

import os
from collections.abc import Iterator
from typing import NamedTuple

from decentral.runtime.launch.launchers import slurm
from decentral.runtime.launch.launchers.detection import Environment, LaunchedRank, is_pmi_of_srun, variables

REMEDY = (
    "for one job start the ranks with torchrun, mpirun or srun, or set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT "
    "for each"
)


class _Counts(NamedTuple):
    """Variables of a launcher that give a lower bound on the number of ranks."""

    launcher: str
    ranks: tuple[str, ...]  # from 0
    sizes: tuple[str, ...] = ()


COUNTS = (
    _Counts(
        "torchrun",
        ("RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK"),
        ("WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE"),
    ),
    _Counts(
        "Open MPI",
        ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_LOCAL_RANK"),
        ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ),
    _Counts(
        "PMI",
        ("PMI_RANK", "PMI_LOCAL_RANK", "MPI_LOCALRANKID"),
        ("PMI_SIZE", "PMI_LOCAL_SIZE", "MPI_LOCALNRANKS"),
    ),
    _Counts("PMIx", ("PMIX_RANK",)),
    _Counts("PALS", ("PALS_RANKID", "PALS_LOCAL_RANKID"), ("PALS_SIZE", "PALS_NRANKS", "PALS_LOCAL_SIZE")),
    _Counts("Flux", ("FLUX_TASK_RANK", "FLUX_TASK_LOCAL_ID"), ("FLUX_JOB_SIZE",)),
    _Counts(
        "jsrun",
        ("JSM_NAMESPACE_RANK", "JSM_NAMESPACE_LOCAL_RANK"),
        ("JSM_NAMESPACE_SIZE", "JSM_NAMESPACE_LOCAL_SIZE"),
    ),
    _Counts(
        "MVAPICH2",
        ("MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_LOCAL_RANK"),
        ("MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_LOCAL_SIZE"),
    ),
    _Counts("Horovod", ("HOROVOD_RANK", "HOROVOD_LOCAL_RANK"), ("HOROVOD_SIZE", "HOROVOD_LOCAL_SIZE")),
    _Counts("aprun", ("ALPS_APP_PE",)),
)
SRUN = _Counts("srun", ("SLURM_PROCID",), ("SLURM_STEP_NUM_TASKS",))


class _Claim(NamedTuple):
    launcher: str
    processes: int
    variable: str  # that implies the number of processes


def describe_separate_jobs(
    launched: LaunchedRank | None, remedy: str = REMEDY, environment: Environment = os.environ
) -> str | None:
    """Return a warning if a launcher started more processes than meet in this process's job, else None.

    Args:
        launched: result of `detect_launcher`; None for a process that runs alone or starts its own ranks.
        remedy: advice for such a process.
    """
    known = launched.launcher if launched else None
    # If an outer launcher started several torchrun agents, each of group size 1, they have not met each other.
    alone = launched is None or (known == "torchrun" and environment.get("GROUP_WORLD_SIZE") == "1")
    met = 1 if launched is None or alone else launched.size
    own = {known, "torchrun"} if known == "environment variables" else {known}
    claims = [claim for claim in _claims(environment) if claim.launcher not in own and claim.processes > met]
    if not claims:
        return None
    most = max(claims, key=lambda claim: claim.processes)
    found = f"{most.launcher} started several processes ({most.variable}={environment[most.variable]})"
    if launched is None:
        unset = f"`unset {most.variable}` if an earlier job left it in this shell"
        return f"{found}, and each of them does the whole job alone; {remedy}; or {unset}"
    return (
        f"{found}, but {known} connected only {launched.size} ranks, so the same job runs several times; start "
        f"{known} once, or let it connect all of them"
    )


def _claims(environment: Environment) -> Iterator[_Claim]:
    """Yield the largest number of ranks that the variables of each launcher imply."""
    for counts in (*COUNTS, SRUN) if slurm.is_step(environment) else COUNTS:
        if counts.launcher == "PMI" and is_pmi_of_srun(environment):
            continue
        found = [
            _Claim(counts.launcher, int(environment[name]) + more, name)
            for names, more in ((counts.sizes, 0), (counts.ranks, 1))
            for name in names
            if environment.get(name, "").isdecimal()
        ]
        if found:
            yield max(found, key=lambda claim: claim.processes)


def describe_idle_hosts(nodes: int, environment: Environment = os.environ) -> str | None:
    """Return a warning if Slurm allocated more hosts or tasks than the ranks that start here use, else None.

    Args:
        nodes: number of ranks that this process starts.
    """
    if slurm.is_step(environment):
        return None
    hosts, tasks = (_count(name, environment) for name in ("SLURM_JOB_NUM_NODES", "SLURM_STEP_NUM_TASKS"))
    if hosts > 1:
        return f"all {nodes} ranks start on this host, and Slurm's job has {hosts} hosts; srun starts ranks on all"
    if tasks > nodes:
        return f"{nodes} ranks start here, and Slurm's step has {tasks} tasks; -s nodes={tasks} uses them all"
    return None


def _count(name: str, environment: Environment) -> int:
    text = environment.get(name, "")
    return int(text) if text.isdecimal() else 0


def rank_variables(environment: Environment = os.environ) -> list[str]:
    """List `NAME=value` for each variable about ranks that is set, for `decentral doctor`."""
    counted = {name for counts in COUNTS for name in (*counts.ranks, *counts.sizes)}
    return sorted({*variables(environment), *(f"{name}={environment[name]}" for name in counted & environment.keys())})
