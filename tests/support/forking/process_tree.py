"""Parents and children of processes as they would be without the fork server: a proxy stands for its forked process."""

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.forking.site.sitecustomize import PROXY_NAME


def find_process(pid: int) -> int:
    """Return the process that runs the program: the forked one if this is a proxy, otherwise the same."""
    with suppress(OSError):
        name = Path(f"/proc/{pid}/comm").read_text()
        if name.startswith(PROXY_NAME):
            return int(name.removeprefix(PROXY_NAME))
    return pid


def find_parent(pid: int) -> int:
    """Return the process that has started this one."""
    others = (int(name) for name in os.listdir("/proc") if name.isdigit() and int(name) != pid)
    started = next((other for other in others if find_process(other) == pid), pid)
    return int(_read_status(started)[1])


def list_children(parent: int) -> list[int]:
    """Return the processes that the main thread of a process has started."""
    parent = find_process(parent)
    return [find_process(int(pid)) for pid in Path(f"/proc/{parent}/task/{parent}/children").read_text().split()]


def list_alive(pids: Sequence[int]) -> list[int]:
    """Return those of the processes that still run."""
    alive = []
    for pid in pids:
        with suppress(OSError):
            if _read_status(pid)[0] != "Z":
                alive.append(pid)
    return alive


def wait_until_gone(pids: Sequence[int], timeout_s: float = 60) -> None:
    deadline = time.monotonic() + timeout_s
    while alive := list_alive(pids):
        assert time.monotonic() < deadline, f"processes {alive} still run"
        time.sleep(0.05)


def _read_status(pid: int) -> list[str]:
    """Return the fields after the name in /proc/PID/stat: the state, the parent, and more."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
