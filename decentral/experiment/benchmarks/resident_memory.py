"""The peak of this process's resident memory, as Linux tells it."""

import gc
import re
from pathlib import Path

from decentral.errors import MissingEnvironmentError
from decentral.runtime.launch.process_settings import return_freed_memory

STATUS = Path("/proc/self/status")
RESET = Path("/proc/self/clear_refs")


def reset_peak() -> int:
    """Free what is not in use, begin a new peak, and return the resident bytes.

    Raises:
        MissingEnvironmentError: the system is not Linux.
    """
    if not RESET.exists():
        raise MissingEnvironmentError(f"this benchmark reads the peak of memory in {STATUS}, which only Linux has")
    gc.collect()
    return_freed_memory()
    RESET.write_text("5")
    return _read_bytes("VmRSS")


def read_peak_bytes() -> int:
    """Return the most resident bytes since `reset_peak`."""
    return _read_bytes("VmHWM")


def _read_bytes(key: str) -> int:
    return 1024 * int(re.findall(rf"{key}:\s*(\d+)", STATUS.read_text())[0])
