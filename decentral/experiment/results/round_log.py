"""Binary logs of when each node began its rounds, and of what its links carried.

Ranks write them if `DECENTRAL_ROUND_LOG` is set, and `decentral chaos` reads them. Each entry is written at once, so a
log is complete up to the moment at which its node is killed.
"""

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from struct import Struct
from time import time
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    from decentral.runtime.survival.protocol.edges import LinkRecord

FOLDER_VARIABLE = "DECENTRAL_ROUND_LOG"
"""Environment variable with the folder of the logs; without it, ranks log nothing."""
_ROUND_ENTRY = Struct("<qd")
_LINK_ENTRY = Struct("<qqqqq?")
_ROUND_FIELDS = [("round", "<i8"), ("at", "<f8")]


def open_round_log(node: int) -> Callable[[int], None] | None:
    """Return a function that logs the beginning of a round; None if no log is wanted."""
    folder = os.environ.get(FOLDER_VARIABLE)
    if not folder:
        return None
    file = os.open(Path(folder) / f"node-{node}", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def log(round: int) -> None:
        os.write(file, _ROUND_ENTRY.pack(round, time()))

    return log


def log_link(record: "LinkRecord") -> None:
    """Log the record of a link, if logs are wanted."""
    if folder := os.environ.get(FOLDER_VARIABLE):
        with (Path(folder) / f"links-{record.node}").open("ab") as file:
            file.write(_LINK_ENTRY.pack(*record))


def read_link_logs(folder: Path) -> list["LinkRecord"]:
    """Return the records of the links of all nodes."""
    from decentral.runtime.survival.protocol.edges import LinkRecord

    return [
        LinkRecord(*fields) for path in folder.glob("links-*") for fields in _LINK_ENTRY.iter_unpack(path.read_bytes())
    ]


def has_begun(folder: Path, nodes: Iterable[int]) -> bool:
    """Return whether each of the given nodes has begun at least one round."""
    return all(len(read_round_log(folder, node)[0]) for node in nodes)


def read_round_log(folder: Path, node: int) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return the rounds that a node has begun, and when, in seconds since the epoch."""
    path = folder / f"node-{node}"
    content = path.read_bytes() if path.exists() else b""
    complete_bytes = len(content) - len(content) % _ROUND_ENTRY.size
    entries = np.frombuffer(content[:complete_bytes], dtype=_ROUND_FIELDS)
    return entries["round"].astype(np.int64), entries["at"].astype(np.float64)
