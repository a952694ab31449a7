"""How much of the processor other programs use while a command runs."""

import resource
from os import sysconf
from pathlib import Path
from time import monotonic

_STAT = Path("/proc/stat")


class MachineLoad:
    """Measures the load of other programs, from the creation of this object until `count_other_cores`.

    The time of this process and of its children that have ended is not counted. So the measured command must be a child
    of this process, and must have ended before `count_other_cores` is called.
    """

    def __init__(self) -> None:
        self._began = monotonic()
        self._busy_s = _read_busy_s()
        self._own_s = _read_own_s()

    def count_other_cores(self) -> float | None:
        """Return how many cores other programs have kept busy on average; None on systems without `/proc/stat`."""
        busy_s = _read_busy_s()
        wall_s = monotonic() - self._began
        if busy_s is None or self._busy_s is None or wall_s <= 0:
            return None
        machine_s = busy_s - self._busy_s
        own_s = _read_own_s() - self._own_s
        return max(0.0, (machine_s - own_s) / wall_s)


def _read_busy_s() -> float | None:
    """Return the seconds that all cores together have computed since the start of the machine."""
    try:
        totals = _STAT.read_text().partition("\n")[0]  # the word "cpu", then clock ticks by kind
        user, nice, system, _idle, _iowait, irq, softirq, *_ = map(int, totals.split()[1:])
    except (OSError, ValueError):
        return None
    return (user + nice + system + irq + softirq) / sysconf("SC_CLK_TCK")


def _read_own_s() -> float:
    """Return the processor seconds of this process and of its children that have ended."""
    usages = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)
