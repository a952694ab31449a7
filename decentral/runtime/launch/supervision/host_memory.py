"""What a host remembers of its job, so that one unchanged command starts, returns and resumes.

A supervisor whose job spans hosts keeps a small file in `FOLDER`: the job's name, the addresses of the other hosts, and
its own ranks. The file never holds the secret. It counts only for the same program, and is removed when the job
succeeds.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from socket import gethostname
from typing import NamedTuple

from pydantic import BaseModel, ValidationError

from decentral.runtime.atomic_write import write_durably
from decentral.runtime.transport.tcp.addresses import Address

FOLDER = Path(".decentral")
"""In the working folder."""
MOST_ADDRESSES = 32
CALLED_BACK_S = 30.0
"""Seconds for which a host that has given up its job for another one waits to be dialed by that job."""


class EarlierJob(NamedTuple):
    """A job to look for, before a new one is begun."""

    name: str
    addresses: list[Address]
    wait_s: float = 0.0  # for a member of the job to dial this host, if no address answers


class _File(BaseModel):
    program: str  # a digest of the command and the script
    host: str
    ranks: list[int]
    places: int  # the number of ranks that the job has room for
    job: str = ""  # empty once the job has failed
    addresses: list[tuple[str, int]] = []


class HostMemory:
    """Reads and writes the file of one supervisor.

    Args:
        program: a digest of what the supervisor runs.
        rank: the rank that a launcher has given to the supervisor; None if it chooses its ranks itself.
        notify: called with a line if the file cannot be read or written.

    Attributes:
        earlier: the job in which this host has last taken part, or to which it has to move.
        ranks: the ranks that this host has run in that job; empty if it remembers none.
        places: the number of ranks that that job had room for.
        has_to_move: whether the present job has yielded to `earlier`.
    """

    def __init__(self, program: str, rank: int | None, notify: Callable[[str], None]) -> None:
        self.program = program
        self._notify = notify
        self._path, self._file = self._find_file(rank)
        self.ranks = [] if self._file is None else self._file.ranks
        self.places = 0 if self._file is None else self._file.places
        self.earlier: EarlierJob | None = None
        if self._file is not None and self._file.job:
            self.earlier = EarlierJob(self._file.job, [Address(*address) for address in self._file.addresses])
        self.has_to_move = False
        self._has_warned = False

    def _find_file(self, rank: int | None) -> tuple[Path | None, _File | None]:
        """Return this supervisor's file. Hosts may share a folder, and a disk may come back under another name."""
        files = {}
        for path in sorted(FOLDER.glob(f"rank-{'*' if rank is None else rank}.json")):
            try:
                file = _File.model_validate_json(path.read_bytes())
            except (OSError, ValidationError):
                self._notify(f"warning: {path} cannot be read, so this host does not know its earlier job")
            else:
                if file.program == self.program:
                    files[path] = file
        own = [path for path, file in files.items() if file.host == gethostname() or len(files) == 1]
        return (own[0], files[own[0]]) if own else (None, None)

    def move_to(self, job: str, addresses: Sequence[Address]) -> None:
        """Note that the present job yields to another one. Any thread may call this."""
        self.earlier = EarlierJob(job, [*addresses], CALLED_BACK_S)
        self.has_to_move = True

    def remember(self, job: str, addresses: Sequence[Address], ranks: Sequence[int], places: int) -> None:
        """Write the file, unless it has this content already. The first of the `addresses` are kept."""
        file = _File(
            program=self.program,
            host=gethostname(),
            ranks=[*ranks],
            places=places,
            job=job,
            addresses=[*addresses[:MOST_ADDRESSES]],
        )
        path = FOLDER / f"rank-{ranks[0]}.json"
        if self._path not in (None, path) and self._file is not None and self._file.host == file.host:
            self.forget()
        self._path = path
        self._write(file)

    def forget_job(self) -> None:
        """Keep only the ranks, by which the script may name its checkpoints. Call this when the job has failed."""
        if self._file is not None:
            self._write(self._file.model_copy(update={"job": "", "addresses": []}))

    def forget(self) -> None:
        """Remove the file, and the folder if that is then empty."""
        if self._path is not None:
            with suppress(OSError):
                self._path.unlink(missing_ok=True)
                FOLDER.rmdir()
        self._file = None

    def _write(self, file: _File) -> None:
        if file == self._file or self._path is None:
            return
        self._file = file
        try:
            FOLDER.mkdir(exist_ok=True)
            write_durably(self._path, json.dumps(file.model_dump()).encode())
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                self._notify(
                    f"warning: cannot write {self._path.resolve()} ({error.strerror}), so after a reboot this host "
                    "needs the address of a live host"
                )
