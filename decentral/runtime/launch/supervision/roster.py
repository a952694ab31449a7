"""What the supervisors of one job tell each other of its end."""

from contextlib import suppress
from socket import gethostname

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.runtime.health.announcements import name_output
from decentral.runtime.launch.launchers.torchrun import JobOutcome
from decentral.runtime.transport.store.operations import is_first_to_ask


class Roster:
    """Which ranks have finished, and how the job ends. Its methods raise RuntimeError if the store is gone.

    Args:
        store: of the job.
    """

    def __init__(self, store: Store) -> None:
        self._store = PrefixStore("roster", store)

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
        """Return True to a host's first supervisor or rank that wants to tell why the job ends with a code."""
        with suppress(RuntimeError):
            return is_first_to_ask(self._store, f"reports/{name_output()}/{code}")
        return True  # without the store, each does

    def report_leave(self, rank: int, reason: str) -> None:
        """Say why the job goes on without a rank's process, which is about to end, as `has a full disk`."""
        self._store.set(f"excuses/{rank}", reason)

    def read_leave_reason(self, rank: int) -> str:
        """Return what `report_leave` has said of a rank's latest process; empty if nothing."""
        return str(self._store.get(key).decode()) if self._store.check([key := f"excuses/{rank}"]) else ""

    def report_restart(self, rank: int, *, is_running: bool) -> None:
        """Report that a rank gets a process for the running job, or that this process has ended."""
        self._store.set(f"restarted/{rank}", "1" * is_running)
        if is_running:
            self.report_leave(rank, "")

    def is_restarted(self, rank: int) -> bool:
        """Whether a rank has a process that was started for the running job."""
        return bool(self._store.check([key := f"restarted/{rank}"]) and self._store.get(key))

    def name_saver(self, rank: int) -> None:
        """Report that the other ranks end, and leave it to this one to save the model."""
        self._store.set("saver", str(rank))

    def find_unfinished_saver(self) -> int | None:
        """Return the rank that `name_saver` has named, unless it has finished."""
        saver = int(self._store.get("saver")) if self._store.check(["saver"]) else None
        return None if saver is None or self.has_finished(saver) else saver

    def require_all_ranks(self) -> None:
        """Tell all supervisors that the ranks do not go on without one of them."""
        self._store.set("needs all", "1")

    def needs_all_ranks(self) -> bool:
        """Whether a rank has called `require_all_ranks`."""
        return bool(self._store.check(["needs all"]))
