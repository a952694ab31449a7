"""Refuses a launcher that has started more processes than meet in one job, and tells of idle hosts.

If `detection.py` does not know the launcher, or some of its variables are unset, every process runs the whole job by
itself. This file knows the variables of more launchers, and so can notice that.
"""

import os
from collections.abc import Iterator
from typing import NamedTuple

from decentral.errors import ConfigError
from decentral.runtime.launch.launchers import slurm
from decentral.runtime.launch.launchers.detection import (
    OPEN_MPI,
    OTHER_LAUNCHERS,
    PMI,
    Environment,
    LaunchedRank,
    describe_variables,
    is_pmi_of_srun,
)

REMEDY = (
    "to run one job, start the ranks with torchrun, mpirun or srun, or set RANK, WORLD_SIZE, MASTER_ADDR and "
    "MASTER_PORT for each"
)


class _CountVariables(NamedTuple):
    """Variables of a launcher that give a lower bound on the number of ranks."""

    launcher: str
    ranks: tuple[str, ...]  # variables that hold the number of a rank, counted from 0
    sizes: tuple[str, ...] = ()  # variables that hold a count of ranks


COUNT_VARIABLES = (
    _CountVariables(
        "torchrun",
        ("RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK"),
        ("WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE"),
    ),
    *(
        _CountVariables(names.launcher, (names.rank, names.local_rank), (names.size, names.local_size))
        for names in (OPEN_MPI, PMI, *OTHER_LAUNCHERS)
    ),
    _CountVariables("PALS", (), ("PALS_NRANKS",)),
    _CountVariables("PMIx", ("PMIX_RANK",)),
    _CountVariables("aprun", ("ALPS_APP_PE",)),
)
SRUN = _CountVariables("srun", ("SLURM_PROCID",), ("SLURM_STEP_NUM_TASKS",))


class _ImpliedCount(NamedTuple):
    """The least number of processes that a launcher must have started, judged by one of its variables."""

    launcher: str
    processes: int
    variable: str  # name of that variable


def check_one_job(launched: LaunchedRank | None, remedy: str = REMEDY) -> None:
    """Raise ConfigError if a launcher started more processes than meet in this job; see `describe_separate_jobs`."""
    if (problem := describe_separate_jobs(launched, remedy)) is not None:
        raise ConfigError(problem)


def describe_separate_jobs(
    launched: LaunchedRank | None, remedy: str = REMEDY, environment: Environment = os.environ
) -> str | None:
    """Describe the problem if a launcher started more processes than meet in this process's job; else return None.

    Args:
        launched: result of `detect_launcher`; None for a process that runs alone or starts its own ranks.
        remedy: the advice in the text, if `launched` is None.
    """
    detected = launched.launcher if launched else None
    # If an outer launcher started several torchrun agents, each of group size 1, they have not met each other.
    is_lone_agent = detected == "torchrun" and environment.get("GROUP_WORLD_SIZE") == "1"
    met_count = 1 if launched is None or is_lone_agent else launched.size
    # Variables that are set by hand have the same names as torchrun's.
    explained = {detected, "torchrun"} if detected == "environment variables" else {detected}
    counts = [*_list_implied_counts(environment)]
    excessive = [count for count in counts if count.launcher not in explained and count.processes > met_count]
    if not excessive:
        return None
    largest = max(excessive, key=lambda count: count.processes)
    finding = f"{largest.launcher} started several processes ({largest.variable}={environment[largest.variable]})"
    # Also the variables that are too low to show it here, since they are higher in other processes.
    launchers = {count.launcher for count in excessive}
    options = " ".join(f"-u {count.variable}" for count in counts if count.launcher in launchers)
    unset = f"for separate jobs, put `env {options}` before the command"
    if launched is None:
        return f"{finding}, and each of them would do the whole job alone; {remedy}; {unset}"
    return (
        f"{finding}, but {detected} connected only {launched.size} ranks, so the same job would run several times; "
        f"start {detected} once, or let it connect all of them; {unset}"
    )


def _list_implied_counts(environment: Environment) -> Iterator[_ImpliedCount]:
    """Yield the number of processes that each variable of a launcher implies."""
    launchers = (*COUNT_VARIABLES, SRUN) if slurm.is_step(environment) else COUNT_VARIABLES
    for variables in launchers:
        if variables.launcher == "PMI" and is_pmi_of_srun(environment):
            continue
        for name in (*variables.sizes, *variables.ranks):
            if environment.get(name, "").isdecimal():
                value = int(environment[name])
                processes = value + 1 if name in variables.ranks else value
                yield _ImpliedCount(variables.launcher, processes, name)


def describe_idle_hosts(nodes: int, environment: Environment = os.environ) -> str | None:
    """Return a warning if Slurm allocated more hosts or tasks than the ranks that start here use, else None.

    Args:
        nodes: number of ranks that this process starts.
    """
    if slurm.is_step(environment):
        return None
    hosts = _read_count("SLURM_JOB_NUM_NODES", environment)
    tasks = _read_count("SLURM_STEP_NUM_TASKS", environment)
    if hosts > 1:
        return (
            f"all {nodes} ranks start on this host, but the Slurm job has {hosts} hosts; use srun to start ranks on "
            "all of them"
        )
    if tasks > nodes:
        return f"{nodes} ranks start here, but the Slurm step has {tasks} tasks; -s nodes={tasks} uses them all"
    return None


def _read_count(name: str, environment: Environment) -> int:
    text = environment.get(name, "")
    return int(text) if text.isdecimal() else 0


def rank_variables(environment: Environment = os.environ) -> list[str]:
    """List `NAME=value` for each variable about ranks that is set, for `decentral doctor`."""
    names = {name for variables in COUNT_VARIABLES for name in (*variables.ranks, *variables.sizes)}
    assignments = {f"{name}={environment[name]}" for name in names & environment.keys()}
    return sorted(assignments.union(describe_variables(environment)))
