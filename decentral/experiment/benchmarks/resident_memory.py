"""Read and reset the peak of this process's resident memory, through Linux's `/proc`."""

import gc
import re
from pathlib import Path

from decentral.errors import MissingEnvironmentError
from decentral.runtime.launch.process_settings import return_freed_memory

STATUS = Path("/proc/self/status")
RESET = Path("/proc/self/clear_refs")


def reset_peak() -> int:
    """Free unused memory, reset the peak, and return the bytes that are resident now.

    Raises:
        MissingEnvironmentError: the system is not Linux.
    """
    if not RESET.exists():
        raise MissingEnvironmentError(
            f"this benchmark reads the peak memory usage from {STATUS}, which exists only on Linux"
        )
    gc.collect()
    return_freed_memory()
    RESET.write_text("5")  # the kernel's code for resetting the peak
    return _read_bytes("VmRSS")


def read_peak_bytes() -> int:
    """Return the peak of resident memory since `reset_peak`, in bytes."""
    return _read_bytes("VmHWM")


def _read_bytes(key: str) -> int:
    return 1024 * int(re.findall(rf"{key}:\s*(\d+)", STATUS.read_text())[0])
