"""The record in the job's store of which ranks have finished, left or been restarted, and of the job's outcome."""

from contextlib import suppress
from socket import gethostname

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.runtime.health.announcements import name_output
from decentral.runtime.launch.launchers.torchrun import JobOutcome
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.operations import is_first_to_ask


class Roster:
    """Lets supervisors and ranks tell each other how a job ends. The methods raise StoreError if the store is gone.

    Args:
        store: the job's store.
    """

    def __init__(self, store: Store) -> None:
        self._store = PrefixStore("roster", store)

    def report_finished(self, rank: int) -> None:
        """Report that a rank has trained to the end. From then on, no lost rank is started again."""
        self._store.set(f"finished/{rank}", "1")
        self._store.set("finished", gethostname())

    def read_finished_host(self) -> str:
        """Return a host on which a rank has trained to the end; wait until there is one."""
        return str(self._store.get("finished").decode())

    def has_finished(self, rank: int | None = None) -> bool:
        """Whether `rank` has trained to the end; without `rank`, whether any rank has."""
        return bool(self._store.check(["finished" if rank is None else f"finished/{rank}"]))

    def end_job(self, outcome: JobOutcome) -> None:
        """Tell all supervisors how the job ends, unless an outcome is recorded already."""
        self._store.compare_set("outcome", "", f"{outcome.code} {outcome.reason}")

    def read_outcome(self) -> JobOutcome | None:
        """Return how the job has ended; None while it runs."""
        if not self._store.check(["outcome"]):
            return None
        code, _, reason = self._store.get("outcome").decode().partition(" ")
        return JobOutcome(int(code), reason, is_reported=False)

    def claim_report(self, code: int) -> bool:
        """Return whether this process is to print why the job ends with an exit code.

        Of the supervisors and ranks that write to one terminal or file, only the first to ask gets True.
        """
        with suppress(StoreError):
            return is_first_to_ask(self._store, f"reports/{name_output()}/{code}")
        return True  # without the store, every process prints the reason

    def report_leave(self, rank: int, reason: str) -> None:
        """Record why a rank leaves the job, such as `has a full disk`. The rank calls this before its process ends."""
        self._store.set(_name_leave_key(rank), reason)

    def read_leave_reason(self, rank: int) -> str:
        """Return the reason with which a rank's latest process has left; empty if it has given none."""
        key = _name_leave_key(rank)
        return str(self._store.get(key).decode()) if self._store.check([key]) else ""

    def report_restart(self, rank: int, *, is_running: bool) -> None:
        """Report that a rank gets a process for the running job, or that this process has ended."""
        self._store.set(f"restarted/{rank}", "1" if is_running else "")
        if is_running:
            self.report_leave(rank, "")  # the reason of an earlier process no longer holds

    def is_restarted(self, rank: int) -> bool:
        """Whether a rank has a process that was started for the running job."""
        key = f"restarted/{rank}"
        return bool(self._store.check([key]) and self._store.get(key))

    def name_saver(self, rank: int) -> None:
        """Record that `rank` is to save the model, so that the job does not succeed before that rank has finished."""
        self._store.set("saver", str(rank))

    def find_unfinished_saver(self) -> int | None:
        """Return the rank that `name_saver` has named, unless it has finished."""
        saver = int(self._store.get("saver")) if self._store.check(["saver"]) else None
        return None if saver is None or self.has_finished(saver) else saver

    def require_all_ranks(self) -> None:
        """Tell all supervisors that the job cannot go on without any one rank, as in a script without `survive`."""
        self._store.set("needs all", "1")

    def needs_all_ranks(self) -> bool:
        """Whether a rank has called `require_all_ranks`."""
        return bool(self._store.check(["needs all"]))


def _name_leave_key(rank: int) -> str:
    return f"leave reasons/{rank}"  # processes of different releases may share the store, so the key must not change
