"""Lines that the user of each host is to read once, whichever of the job's processes knows of them."""

import json
import os
from collections.abc import Callable
from secrets import token_hex
from socket import gethostname

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.store.operations import is_first_to_ask

_POSTS = "announcements"


def name_output() -> str:
    """Return a name that is the same in all processes whose lines end up in one terminal or file."""
    if "OMPI_COMM_WORLD_RANK" in os.environ or "PMI_RANK" in os.environ:  # the launcher joins the outputs
        return "mpirun"
    if "SLURM_STEP_ID" in os.environ:
        return f"srun {os.environ.get('SLURM_JOB_ID')} {os.environ['SLURM_STEP_ID']}"
    try:
        file = os.fstat(2)
    except OSError:
        return gethostname()
    return f"{gethostname()} {file.st_dev} {file.st_ino}"


class Announcements:
    """One process's part. Each line has a key; the methods raise RuntimeError if the store is gone.

    Args:
        store: which all ranks of the job share.
        notify: prints a line; None in a rank that leaves that to the first one of its node.
    """

    def __init__(self, store: Store, notify: Callable[[str], None] | None) -> None:
        self._store = store
        self._notify = notify
        self._read_keys: set[str] = set()

    def claim(self, key: str) -> bool:
        """Return whether this process is to print a line, since no other one with the same output has."""
        return self._notify is not None and is_first_to_ask(self._store, f"told/{name_output()}/{key}")

    def tell(self, key: str, line: str) -> None:
        """Print a line on this host, unless it is there already."""
        if self._notify is not None and self.claim(key):
            self._notify(line)

    def post(self, key: str, line: str) -> None:
        """Have all hosts print a line at their next `tell_news`."""
        self._store.append(_POSTS, json.dumps([key, line]) + "\n")  # type: ignore[attr-defined]

    def post_event(self, line: str) -> None:
        """Have all hosts print a line, even if they have printed the same before."""
        self.post(token_hex(8), line)

    def tell_news(self) -> None:
        """Print the lines that were posted since the last call."""
        for key, line in self.pop_news().items():
            self.tell(key, line)

    def pop_news(self) -> dict[str, str]:
        """Return the lines by key that this process has not read yet."""
        posts = self._store.get(_POSTS).splitlines() if self._store.check([_POSTS]) else []
        news = {key: line for key, line in map(json.loads, posts) if key not in self._read_keys}
        self._read_keys.update(news)
        return news
