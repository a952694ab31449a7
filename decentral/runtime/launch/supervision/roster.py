"""What the supervisors of one job know of each other: which of them runs which rank, and whether the job is over.

A supervisor holds a rank by a key of the store, whose value it changes all the time. If the value stands still, that
supervisor is gone, and another one may take the rank. Each change is a compare-and-set, so only one can.
"""

from collections.abc import Collection
from socket import gethostname
from time import monotonic, sleep
from uuid import uuid4

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.runtime.launch.launchers.torchrun import JobOutcome

RENEW_EVERY_S = 0.25
SILENT_S = 5.0
"""Seconds without a renewal after which a supervisor counts as gone."""
_FREE = "free"


class Roster:
    """One supervisor's view of all. Its methods raise RuntimeError if the store is gone.

    Args:
        store: of the job.
    """

    def __init__(self, store: Store) -> None:
        self._store = PrefixStore("roster", store)
        self._own: dict[int, str] = {}  # by rank, the value that this supervisor wrote last
        self._seen: dict[int, tuple[str, float]] = {}  # by rank, its value and since when

    def claim(self, ranks: Collection[int]) -> int | None:
        """Take one of some ranks that no living supervisor holds, and return it; None if there is none."""
        doubtful = {rank: self._read(rank) for rank in ranks}
        deadline = monotonic() + SILENT_S
        while doubtful:
            for rank, value in doubtful.items():
                if (value == _FREE or monotonic() > deadline) and self._replace(rank, value):
                    return rank
            sleep(RENEW_EVERY_S / 5)
            now = {rank: self._read(rank) for rank in doubtful}
            doubtful = {rank: value for rank, value in now.items() if value in (doubtful[rank], _FREE)}
        return None

    def renew(self) -> list[int]:
        """Show that this supervisor lives; return those of its ranks that another one has taken meanwhile."""
        return [rank for rank in [*self._own] if not self._replace(rank, self._own.pop(rank))]

    def release(self, rank: int) -> None:
        """Leave a rank to whoever claims it."""
        if rank in self._own:
            self._store.compare_set(str(rank), self._own.pop(rank), _FREE)

    def list_held(self, size: int) -> list[int]:
        """Return the ranks that a supervisor holds which has not been seen to be silent."""
        for rank in range(size):
            if (value := self._read(rank)) != self._seen.get(rank, ("", 0))[0]:
                self._seen[rank] = value, monotonic()
        since = monotonic() - SILENT_S
        return [rank for rank, (value, at) in self._seen.items() if value != _FREE and at > since]

    def report_finished(self, rank: int) -> None:
        """Report that a rank has trained to the end, so that no other can come back."""
        self._store.set(f"finished/{rank}", "1")
        self._store.set("finished", gethostname())

    def read_finished_host(self) -> str:
        """Return a host on which a rank has trained to the end, once one has."""
        return str(self._store.get("finished").decode())

    def has_finished(self, rank: int | None = None) -> bool:
        """Whether a rank has trained to the end; any by default."""
        return bool(self._store.check(["finished" if rank is None else f"finished/{rank}"]))

    def end_job(self, outcome: JobOutcome) -> None:
        """Tell all supervisors how the job ends, unless another one was first."""
        self._store.compare_set("outcome", "", f"{outcome.code} {outcome.reason}")

    def read_outcome(self) -> JobOutcome | None:
        """Return how the job has ended; None while it runs."""
        if not self._store.check(["outcome"]):
            return None
        code, _, reason = self._store.get("outcome").decode().partition(" ")
        return JobOutcome(int(code), reason, is_reported=False)

    def claim_report(self, code: int) -> bool:
        """Return True to the first supervisor or rank that wants to tell the user why the job ends with a code."""
        return bool(self._store.add(f"reports/{code}", 1) == 1)

    def require_all_ranks(self) -> None:
        """Tell all supervisors that the ranks do not go on without one of them."""
        self._store.set("needs all", "1")

    def needs_all_ranks(self) -> bool:
        """Whether a rank has called `require_all_ranks`."""
        return bool(self._store.check(["needs all"]))

    def _read(self, rank: int) -> str:
        return str(self._store.compare_set(str(rank), "", _FREE).decode())

    def _replace(self, rank: int, value: str) -> bool:
        own = uuid4().hex
        if is_held := self._store.compare_set(str(rank), value, own).decode() == own:
            self._own[rank] = own
        return bool(is_held)
