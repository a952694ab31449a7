"""Logs of each node's rounds and links: small files, which are whole up to the moment at which the node is killed."""

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from struct import Struct
from time import time

import numpy as np
from numpy.typing import NDArray

from decentral.runtime.transport.survival.edges import LinkRecord

FOLDER_VARIABLE = "DECENTRAL_ROUND_LOG"
"""Folder in which ranks log their rounds; they do not if it is not set."""
_ENTRY = Struct("<qd")
_LINK = Struct("<qqqqq?")
_FIELDS = [("round", "<i8"), ("at", "<f8")]


def open_round_log(node: int) -> Callable[[int], None] | None:
    """Return a function that logs the beginning of a round; None if no log is wanted."""
    folder = os.environ.get(FOLDER_VARIABLE)
    if not folder:
        return None
    file = os.open(Path(folder) / f"node-{node}", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def log(round: int) -> None:
        os.write(file, _ENTRY.pack(round, time()))

    return log


def log_link(record: LinkRecord) -> None:
    """Log the record of a link, if logs are wanted."""
    if folder := os.environ.get(FOLDER_VARIABLE):
        with (Path(folder) / f"links-{record.node}").open("ab") as file:
            file.write(_LINK.pack(*record))


def read_link_logs(folder: Path) -> list[LinkRecord]:
    """Return the records of the links of all nodes."""
    return [LinkRecord(*fields) for path in folder.glob("links-*") for fields in _LINK.iter_unpack(path.read_bytes())]


def has_begun(folder: Path, nodes: Iterable[int]) -> bool:
    """Return whether all of some nodes have begun a round."""
    return all(len(read_round_log(folder, node)[0]) for node in nodes)


def read_round_log(folder: Path, node: int) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """Return the rounds that a node has begun, and when, in seconds since the epoch."""
    path = folder / f"node-{node}"
    content = path.read_bytes() if path.exists() else b""
    entries = np.frombuffer(content[: len(content) // _ENTRY.size * _ENTRY.size], dtype=_FIELDS)
    return entries["round"].astype(np.int64), entries["at"].astype(np.float64)
