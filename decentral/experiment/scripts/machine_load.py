"""How much of the processor other programs use while a command runs."""

import resource
from os import sysconf
from pathlib import Path
from time import monotonic

_STAT = Path("/proc/stat")


class MachineLoad:
    """Measures from its making on; the command must be a child of this process, and have ended.

    On systems without `/proc/stat`, it finds nothing.
    """

    def __init__(self) -> None:
        self._began = monotonic()
        self._busy_s = _read_busy_s()
        self._own_s = _read_own_s()

    def count_other_cores(self) -> float | None:
        """Return how many cores other programs have kept busy on average."""
        busy_s = _read_busy_s()
        wall_s = monotonic() - self._began
        if busy_s is None or self._busy_s is None or wall_s <= 0:
            return None
        return max(0.0, (busy_s - self._busy_s - (_read_own_s() - self._own_s)) / wall_s)


def _read_busy_s() -> float | None:
    """Return the seconds that all cores together have computed since the start of the machine."""
    try:
        user, nice, system, _, _, irq, softirq, *_ = map(int, _STAT.read_text().split("\n", 1)[0].split()[1:])
    except (OSError, ValueError):
        return None
    return (user + nice + system + irq + softirq) / sysconf("SC_CLK_TCK")


def _read_own_s() -> float:
    usages = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)
