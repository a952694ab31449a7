"""What the supervisors of one job tell each other of its end."""

from socket import gethostname

from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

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
        """Return True to the first supervisor or rank that wants to tell the user why the job ends with a code."""
        return is_first_to_ask(self._store, f"reports/{code}")

    def require_all_ranks(self) -> None:
        """Tell all supervisors that the ranks do not go on without one of them."""
        self._store.set("needs all", "1")

    def needs_all_ranks(self) -> bool:
        """Whether a rank has called `require_all_ranks`."""
        return bool(self._store.check(["needs all"]))
