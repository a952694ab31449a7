"""Lets the ranks of a host print an error once, if they all have the same one, such as a mistake in the experiment.

The ranks may fail before they have met. So they note what they have printed in a folder that their launcher has made
for this job on this host. Only an equal text is left out, and only after it was printed, so that no error is lost
when the launcher stops the other ranks. Under a launcher without such a folder, every rank prints its error.
"""

import fcntl
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

_PRINTED_FILE = "decentral-printed-errors"


def print_once_per_host(text: str, show: Callable[[], object]) -> None:
    """Call `show`, which prints the error `text` on stderr, unless another rank of this host has printed the same."""
    is_printed = False
    if (folder := _find_job_folder()) is not None:
        with suppress(OSError), (folder / _PRINTED_FILE).open("a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # until the file is closed, so the others cannot exit before it is shown
            digest = sha256(repr((text, _identify_log_file())).encode()).hexdigest()
            file.seek(0)
            if digest not in file.read().split():
                show()
                is_printed = True
                file.write(f"{digest}\n")
            is_printed = True
    if not is_printed:
        show()


def _find_job_folder() -> Path | None:
    """Return the folder in which torchrun or Open MPI 5 has made a folder for each rank of this host; else None."""
    if "TORCHELASTIC_RUN_ID" in os.environ:
        error_file = os.environ.get("TORCHELASTIC_ERROR_FILE")  # LOGS/attempt_0/LOCAL_RANK/error.json
        return Path(error_file).parent.parent if error_file else None
    rank_folder = Path(os.environ.get("OMPI_FILE_LOCATION", ""))  # SESSION/JOB/RANK
    return rank_folder.parent if rank_folder.name == os.environ.get("OMPI_COMM_WORLD_RANK") else None


def _identify_log_file() -> tuple[int, int] | None:
    """Return device and inode if stderr is a file: a rank with a log file of its own has its error there."""
    status = os.fstat(2)
    return (status.st_dev, status.st_ino) if stat.S_ISREG(status.st_mode) else None
