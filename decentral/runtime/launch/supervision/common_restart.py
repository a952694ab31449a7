"""Starts all ranks of a script without `survive` again, on every host, when one of them is killed.

The other ranks then fail too, and any supervisor may hear of that first. So each ends the attempt as usual, and asks
only then whether a rank was killed.
"""

from collections.abc import Collection

from decentral.runtime.coordination.ending import Ending
from decentral.runtime.coordination.waits import poll
from decentral.runtime.launch.supervision.job_store import JobStore
from decentral.runtime.launch.supervision.places import read_starting

NEWS_S = 1.0
"""Seconds in which the death of a rank on another host is known, once a rank here has failed by it."""


class CommonRestart:
    """One supervisor's part. All of them call `meet` once any has called `request`."""

    def __init__(self, job: JobStore, ending: Ending) -> None:
        self._job = job
        self._ending = ending
        self.attempt = ending.read_attempt()

    @property
    def is_possible(self) -> bool:
        """Whether the job is such a script, and no rank has finished. A bare DDP script publishes no rules."""
        ending = self._ending
        survives = ending.has_rules() and ending.read_rules().survives
        is_ending = ending.read_finished_host() or ending.is_stop_requested()
        return self._job.has_script_store and not (survives or is_ending)

    def _name_key(self, name: object) -> str:
        return f"restart/{self.attempt}/{name}"

    def request(self) -> None:
        """Ask all supervisors to start their ranks again."""
        self._job.store.set(self._name_key("wanted"), "1")

    def is_requested(self, own_ranks: Collection[int]) -> bool:
        """Return whether a supervisor has called `request`, or is about to."""
        store = self._job.store
        is_alone = len(own_ranks) == len(read_starting(store))
        return poll(lambda: store.check([self._name_key("wanted")]), 0.0 if is_alone else NEWS_S)

    def meet(self, own_ranks: Collection[int]) -> bool:
        """Begin the next attempt, once this supervisor's ranks have ended; return False if another does not come."""
        job = self._job
        job.renew_script_store()
        for rank in own_ranks:
            job.store.set(self._name_key(rank), "1")
        keys = [*map(self._name_key, read_starting(job.store))]
        if not poll(lambda: job.store.check(keys), job.timeout_s):
            return False
        self.attempt += 1
        self._ending.begin_attempt(self.attempt)
        return True
