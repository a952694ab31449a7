"""Read the variables that Slurm's srun sets for a task, for `detection.py`.

A step is one call of srun within a job, and a task is one of its processes. The variables are described at
https://slurm.schedmd.com/srun.html, under "Output environment variables".
"""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from decentral.errors import MissingEnvironmentError

VARIABLES = (
    "SLURM_JOB_ID",
    "SLURM_STEP_ID",
    "SLURM_PROCID",
    "SLURM_NTASKS",
    "SLURM_STEP_NUM_TASKS",
    "SLURM_LOCALID",
    "SLURM_NODEID",
    "SLURM_NTASKS_PER_NODE",
    "SLURM_STEP_TASKS_PER_NODE",
    "SLURM_TASKS_PER_NODE",
    "SLURM_STEP_NODELIST",
    "SLURM_JOB_NODELIST",
    "SLURM_NODELIST",
    "SLURM_PTY_PORT",
    "SLURM_TASK_PID",
)
"""The variables that `decentral doctor` shows, if they are set."""
FIRST_SPECIAL_STEP = 0xFFFFFFF0
"""From this id on, a step is a batch script, an interactive step or an external one, none of which has ranks."""
FIRST_PORT = 20_000
PORT_COUNT = 10_000
"""`port` chooses among so many ports from `FIRST_PORT` on, all below Linux's range for outgoing connections."""
MAX_HOSTS = 1_000_000


def is_step(environment: Mapping[str, str]) -> bool:
    """Return whether srun started this process as a task of a step; false for commands in a shell of `srun --pty`."""
    step = environment.get("SLURM_STEP_ID", "")
    return step.isdecimal() and int(step) < FIRST_SPECIAL_STEP and not _is_interactive(environment)


def _is_interactive(environment: Mapping[str, str]) -> bool:
    """Return whether this process was started from the shell of `srun --pty bash`.

    SLURM_PTY_PORT is not enough, since every step that is started in such a shell inherits it. But only the task of
    `--pty` itself has a terminal, and only an interactive shell gives each command its own process group. So the
    answer is yes if the task, SLURM_TASK_PID, has a terminal and is in another process group than this process.
    """
    task = environment.get("SLURM_TASK_PID", "")
    if "SLURM_PTY_PORT" not in environment or not task.isdecimal():
        return False
    try:
        status = Path(f"/proc/{task}/stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return False
    fields = status.rpartition(")")[2].split()  # those after the program's name; see `man proc_pid_stat`
    process_group = int(fields[2])
    terminal = int(fields[4])
    return terminal != 0 and process_group != os.getpgrp()


def choose_size_variable(environment: Mapping[str, str]) -> str:
    """Return the name of the variable with the number of tasks; SLURM_NTASKS may be that of the whole job."""
    return "SLURM_STEP_NUM_TASKS" if "SLURM_STEP_NUM_TASKS" in environment else "SLURM_NTASKS"


def read_hosts(environment: Mapping[str, str]) -> list[str]:
    """Return the hosts of this step in Slurm's order, or those of the job if the step's are not set."""
    for name in ("SLURM_STEP_NODELIST", "SLURM_JOB_NODELIST", "SLURM_NODELIST"):
        if text := environment.get(name):
            return expand_hosts(text)
    return []


def port(environment: Mapping[str, str]) -> int:
    """Derive the port at which the tasks of a step meet if MASTER_PORT is not set.

    It lies from 20000 to 29999, and differs for nearby jobs and steps. Nothing checks here that it is free.
    """
    job = environment.get("SLURM_JOB_ID", "0")
    step = environment["SLURM_STEP_ID"]
    if not job.isdecimal():
        raise MissingEnvironmentError(f"SLURM_JOB_ID={job!r} must be an integer")
    return FIRST_PORT + (int(job) + 997 * int(step)) % PORT_COUNT


def read_local_size(environment: Mapping[str, str], host_names: Sequence[str]) -> int | None:
    """Return the number of tasks on this host; None if it is unknown.

    It is read from Slurm's list for all hosts, such as `2(x3),1`, or else it is the number that the job requested.
    """
    node = environment.get("SLURM_NODEID", "0" if len(host_names) == 1 else "")
    for name in ("SLURM_STEP_TASKS_PER_NODE", "SLURM_TASKS_PER_NODE"):
        counts = expand_counts(environment.get(name, ""))
        if node.isdecimal() and int(node) < len(counts):
            return counts[int(node)]
    requested = environment.get("SLURM_NTASKS_PER_NODE", "")
    return int(requested) if requested.isdecimal() else None


def expand_counts(text: str) -> list[int]:
    """Expand `2(x3),1` to [2, 2, 2, 1]; return [] for other formats."""
    counts: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"(\d+)(?:\(x(\d+)\))?", part)
        if match is None:
            return []
        repeats = int(match[2] or 1)
        if len(counts) + repeats > MAX_HOSTS:
            return []
        counts += [int(match[1])] * repeats
    return counts


def expand_hosts(text: str) -> list[str]:
    """Expand `gpu[01-03,07],login` to gpu01, gpu02, gpu03, gpu07, login.

    Raises:
        MissingEnvironmentError: a bracket is not closed, a range is invalid, or there are more than MAX_HOSTS hosts.
    """
    names: list[str] = []
    # Split at the commas outside brackets. A stray bracket becomes an item of its own, which is then refused.
    for part in re.findall(r"(?:[^,\[\]]|\[[^\[\]]*\])+|[\[\]]", text):
        for name in _expand_item(part, text):
            names.append(name)
            if len(names) > MAX_HOSTS:
                raise MissingEnvironmentError(f"more than {MAX_HOSTS} hosts in Slurm's node list {text[:80]!r}")
    return names


def _expand_item(part: str, text: str) -> Iterator[str]:
    """Yield every host of one item, such as the four of `r[1-2]n[1-2]`. `text` is the whole list, for errors."""
    head, opened, rest = part.partition("[")
    if not opened:
        if not head or "]" in head:
            raise _unreadable_error(text)
        yield head
        return
    inside, closed, tail = rest.partition("]")
    if not closed:
        raise _unreadable_error(text)
    for number in _expand_ranges(inside, text):
        name = f"{head}{number}{tail}"
        if "[" in tail:
            yield from _expand_item(name, text)
        else:
            yield name


def _expand_ranges(inside: str, text: str) -> Iterator[str]:
    """Expand `01-03,07` to 01, 02, 03, 07, with the width of the first number of each range."""
    for item in inside.split(","):
        first, dash, last = item.partition("-")
        if not first.isdecimal() or (dash and not last.isdecimal()):
            raise _unreadable_error(text)
        numbers = range(int(first), int(last or first) + 1)
        if not 0 < len(numbers) <= MAX_HOSTS:
            raise _unreadable_error(text)
        yield from (f"{number:0{len(first)}d}" for number in numbers)


def _unreadable_error(text: str) -> MissingEnvironmentError:
    return MissingEnvironmentError(
        f"Slurm's node list {text[:80]!r} cannot be read; required: names such as gpu[01-03,07],login"
    )
