"""Prints a line once in each terminal or log file, however many of the job's processes want to print it.

The processes agree through the job's store. A process can also post a line there, for all hosts to print.
"""

import json
import os
from collections.abc import Callable
from secrets import token_hex
from socket import gethostname

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.events import NodeEvent
from decentral.runtime.transport.store.operations import is_first_to_ask

_POSTS = "announcements"


def name_output() -> str:
    """Return a name that is the same in all processes whose lines end up in one terminal or file."""
    if "OMPI_COMM_WORLD_RANK" in os.environ or "PMI_RANK" in os.environ:  # the launcher joins the outputs
        return "mpirun"
    if "SLURM_STEP_ID" in os.environ:
        return f"srun {os.environ.get('SLURM_JOB_ID')} {os.environ['SLURM_STEP_ID']}"
    try:
        stderr = os.fstat(2)
    except OSError:
        return gethostname()
    return f"{gethostname()} {stderr.st_dev} {stderr.st_ino}"


class Announcements:
    """Prints and posts lines for one process. The methods raise StoreError if the store is gone.

    Each line is that of an `NodeEvent`, and has a key. Lines with the same key count as the same line.

    Args:
        store: the store that all ranks of the job share.
        notify: logs an event; None in a process that prints nothing, such as a rank that is not its node's first.
    """

    def __init__(self, store: Store, notify: Callable[[NodeEvent], None] | None) -> None:
        self._store = store
        self._notify = notify
        self._read_keys: set[str] = set()

    def claim(self, key: str) -> bool:
        """Return whether this process is to print a line: it is the first with its output to ask for the key."""
        return self._notify is not None and is_first_to_ask(self._store, f"told/{name_output()}/{key}")

    def tell(self, key: str, event: NodeEvent) -> None:
        """Print a line, unless a process with the same output has printed a line with this key."""
        if self._notify is not None and self.claim(key):
            self._notify(event)

    def post(self, key: str, event: NodeEvent) -> None:
        """Have all hosts print a line at their next `tell_news`."""
        post = [key, event.line, event.name, dict(event.fields), event.level]
        self._store.append(_POSTS, json.dumps(post) + "\n")  # type: ignore[attr-defined]

    def post_event(self, event: NodeEvent) -> None:
        """Post a line under a new key, so that all hosts print it even if they have printed the same text before."""
        self.post(token_hex(8), event)

    def tell_news(self) -> None:
        """Print the lines that were posted since the last call."""
        for key, event in self.pop_news().items():
            self.tell(key, event)

    def pop_news(self) -> dict[str, NodeEvent]:
        """Return the posted lines that this process has not read yet, by key, and mark them as read."""
        posts = self._store.get(_POSTS).splitlines() if self._store.check([_POSTS]) else []
        news = {key: NodeEvent(*values) for key, *values in map(json.loads, posts) if key not in self._read_keys}
        self._read_keys.update(news)
        return news
