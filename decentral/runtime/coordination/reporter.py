"""The one thread by which a rank keeps the others informed, so that no step waits for the job's store.

It sends the rank's report about once a second, and sooner if the rank is held up while another waits in a barrier. It
also updates the count of the job's steps, follows requests to stop, and tells the user of long waits. The training
thread updates the report's fields as it steps.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from math import inf
from socket import gethostname
from threading import Event, Lock, Thread
from time import monotonic, monotonic_ns
from typing import NamedTuple

from decentral.patches.collective_count import count_collectives
from decentral.runtime.coordination import barrier as barriers
from decentral.runtime.coordination import waits
from decentral.runtime.coordination.barrier import Barrier
from decentral.runtime.coordination.job_step import JobStep
from decentral.runtime.coordination.reports import Activity, Position, Report, Reports
from decentral.runtime.coordination.waits import LongWaits
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.timed_store import SilentStoreError
from decentral.runtime.vital_threads import make_vital

REPORT_EVERY_S = 1.0
STEP_PAUSE_S = 2e-3
"""Least number of seconds between two updates of the job's step."""
TASK_PAUSE_S = 5e-3
"""The shortest pause that a task of `follow` may ask for; with more than eight nodes, longer in proportion."""
SPEED_READINGS = 10
"""The speed is measured over this many reports; only reports with a new step count."""
CLOSING_S = 2.0
"""Seconds that `close` waits for the last report, since the store's host may be gone."""
MOST_SUSPECTS = 64
"""The number of neighbors among which a rank looks for those that it waits for."""

_LIMIT_PREFIX = "limited_by_"


class Progress(NamedTuple):
    """What a user's loop adds to a rank's report; `Report` describes the first three fields."""

    position: Position
    begun_steps: int
    begun_rounds: dict[str, int]
    waits_since: float | None  # by the monotonic clock; None unless a step of some model waits for a neighbor


class _Reading(NamedTuple):
    """A node's totals at the end of a step. Two readings give its speed."""

    time_s: float  # by the monotonic clock
    steps: int  # taken by this process
    waited_s: float  # spent in communication


class Reporter:
    """Sends the report of a node periodically, from `start` until `close`.

    Args:
        announcements: decides which process of an output tells of a long wait; by default this one tells nothing.

    Attributes:
        report: the node's present state, which the training thread keeps up to date.
        periodic_tasks: functions that the reporter's thread calls before each periodic report; they may use the store.
        wants_statistics: whether the training thread should call `take_statistics`; set again for each report.
        read_progress: returns the progress of a user's loop, if there is one. It must not keep a model alive.
        is_awaited: whether some rank has waited in a barrier at the last look.
        is_latest_run: whether this reporter is to tell `decentral status` of its run.
        has_ended: whether the reporter's thread has ended, because the run is over or the store is gone.
    """

    def __init__(self, reports: Reports, node: int, announcements: Announcements | None = None) -> None:
        self.reports = reports
        self.node = node
        self.report = Report(gethostname())
        self.periodic_tasks: list[Callable[[], None]] = []
        self.wants_statistics = True
        self.read_progress: Callable[[], Progress | None] = lambda: None
        self.is_awaited = False
        self.is_latest_run = node == 0
        self.has_ended = False
        self._prompt_tasks: dict[str, Callable[[], float]] = {}
        self._long_waits = LongWaits(announcements or Announcements(reports.store, None), node)
        self._call = ""
        self._barrier: Barrier | None = None
        self._job_step: JobStep | None = None
        self._active_since_s = monotonic()
        self._latest = _Reading(monotonic(), 0, 0.0)
        self._readings = deque[_Reading](maxlen=SPEED_READINGS)
        self._sending = Lock()  # so that no report replaces a later one
        self._counting = Lock()  # held while the job's step is updated
        self._has_news = Event()
        self._is_closed = Event()
        self._thread = Thread(target=make_vital(self._run), name="decentral reporter", daemon=True)

    def start(self) -> None:
        """Start the reporter's thread, unless it has been started before."""
        if self._thread.ident is None:
            self._thread.start()

    def count_step(self, steps: int, waited_s: float) -> None:
        """Record the end of a step, with the node's totals of steps and of seconds spent in communication."""
        self.report.steps = steps
        self.report.effects = 0
        self.set_activity(Activity.TRAINING)
        self._latest = _Reading(self._active_since_s, self._latest.steps + 1, waited_s)

    def take_statistics(self, statistics: Mapping[str, int | float]) -> None:
        """Copy into the report how many steps a pass of the streams over the model takes, and what limits it.

        Args:
            statistics: the method's statistics, with the keys of `decentral.stats`.
        """
        self.wants_statistics = False
        steps = statistics.get("pass_steps")
        self.report.pass_steps = None if steps is None else round(steps, 1)
        limits = [key for key, holds in statistics.items() if key.startswith(_LIMIT_PREFIX) and holds]
        self.report.pass_limit = limits[0].removeprefix(_LIMIT_PREFIX) if limits else None

    def set_activity(self, activity: str) -> None:
        """Record what the node does from now on, as a value of `Activity`."""
        self._active_since_s = monotonic()
        self.report.activity = activity

    @contextmanager
    def during(self, activity: Activity, call: str = "") -> Iterator[None]:
        """Report an activity within a `with` block, and the previous activity afterwards.

        Args:
            call: says where the script is, for the line about a long wait, unless an outer block says that.
        """
        earlier_activity = self.report.activity
        earlier_call = self._call
        self._call = earlier_call or call
        self.set_activity(activity)
        try:
            yield
        finally:
            self._call = earlier_call
            self.set_activity(earlier_activity)

    @contextmanager
    def wait_in(self, barrier: Barrier) -> Iterator[None]:
        """Report within a `with` block that the rank waits in a barrier."""
        self._barrier = barrier
        try:
            with self.during(Activity.WAITING):
                yield
        finally:
            self._barrier = None

    def follow(self, name: str, task: Callable[[], float] | None) -> None:
        """Replace the task of this name, or remove it. A task may use the store.

        The reporter's thread calls it after `wake` and `add_job_step`, at least every `LOOK_S`, and at the latest after
        the seconds that it has returned.
        """
        if task is None:
            self._prompt_tasks.pop(name, None)
        else:
            self._prompt_tasks[name] = task
            self.wake()

    def wake(self) -> None:
        """Have the tasks of `follow` called now."""
        self._has_news.set()

    def follow_steps(self, job_step: JobStep | None) -> None:
        """Update a count of the job's steps from now on, after a last update of the previous count."""
        with self._counting:
            if self._job_step is not None:
                self._job_step.update()
            self._job_step = job_step
            if job_step is not None and self.has_ended:
                job_step.detach()
        self._has_news.set()

    def add_job_step(self) -> None:
        """Count a step of this node in the count that `follow_steps` was given, if there is one."""
        if self._job_step is not None:
            self._job_step.add_step()
            self._has_news.set()

    def send_if_awaited(self) -> None:
        """Send the report now if another rank waits for it. A step calls this before it communicates."""
        if self.is_awaited:
            self._answer_waiting_ranks()

    def _answer_waiting_ranks(self) -> None:
        self.is_awaited = self.reports.count_waiting() > 0
        if self.is_awaited:
            self.send()

    def send(self) -> None:
        """Send the report now; raises StoreError if the store is gone."""
        with self._sending:
            report = self.report
            progress = self.read_progress()
            if progress is not None:
                report.position, report.begun_steps, report.begun_rounds, _ = progress
            snapshot = replace(report, usual=report.usual.copy(), jumps=report.jumps.copy())
            snapshot.collectives = count_collectives()
            snapshot.number = monotonic_ns()
            snapshot.activity_s = round(monotonic() - self._active_since_s, 1)
            snapshot.waited_s = round(self._measure_wait_s(progress), 1)
            self.reports.write(self.node, snapshot)

    def _measure_wait_s(self, progress: Progress | None) -> float:
        """Return for how long the rank has been waiting for others; 0 if it is not."""
        since = self._active_since_s if self.report.activity == Activity.WAITING else None
        if since is None and progress is not None:
            since = progress.waits_since
        return 0.0 if since is None else monotonic() - since

    def _measure_speed(self) -> None:
        latest = self._latest
        if latest.steps and (not self._readings or self._readings[-1].steps < latest.steps):
            self._readings.append(latest)
        if len(self._readings) > 1:
            first = self._readings[0]
            seconds = latest.time_s - first.time_s
            self.report.steps_per_s = float(f"{(latest.steps - first.steps) / seconds:.3g}")
            self.report.waiting_share = round((latest.waited_s - first.waited_s) / seconds, 2)

    def _tell_long_wait(self) -> None:
        """Tell the user for whom this rank waits: the absent nodes of a barrier, or the neighbors that do not wait."""
        if (barrier := self._barrier) is not None:
            self._long_waits.tell_barrier(barrier)
        elif (waited_s := self._measure_wait_s(self.read_progress())) >= waits.NOTICE_S:
            suspects = _select_nearest(self.report.neighbors, self.node)
            reports = zip(suspects, self.reports.read_many(suspects), strict=True)
            awaited = [node for node, report in reports if report is None or self._may_hold_up(report)]
            self._long_waits.tell(self._call or "a step", awaited, waited_s, round=self.report.steps + 1)

    def _may_hold_up(self, other: Report) -> bool:
        has_passed = other.position.rounds > self.report.steps or other.activity == Activity.ENDED
        return not has_passed and other.waited_s < REPORT_EVERY_S / 2

    def _run(self) -> None:
        try:
            with suppress(StoreError):  # the store has ended with its process
                if self.is_latest_run:
                    self.reports.announce_run()
                self.send()
                self._keep_reporting()
        finally:
            with self._counting:
                self.has_ended = True
                if self._job_step is not None:
                    self._job_step.detach()

    def _keep_reporting(self) -> None:
        reported_at = monotonic()
        looked_at = reported_at
        is_closed = False
        pause_s = inf
        while not is_closed:
            if self._has_news.wait(min(barriers.LOOK_S, REPORT_EVERY_S, pause_s)):
                self._has_news.clear()
                self._update_job_step()
            is_closed = self._is_closed.is_set()
            with suppress(SilentStoreError):  # its host may answer again
                pause_s = self._run_prompt_tasks()
                if is_closed or monotonic() >= reported_at + REPORT_EVERY_S:
                    reported_at = monotonic()
                    self._report()
                elif monotonic() >= looked_at + barriers.LOOK_S:
                    looked_at = monotonic()
                    if self._measure_wait_s(self.read_progress()) > barriers.LOOK_S:
                        self._answer_waiting_ranks()

    def _run_prompt_tasks(self) -> float:
        """Call the tasks of `follow`, and return the seconds until one of them is due again."""
        pauses_s = [task() for task in self._prompt_tasks.copy().values()]
        return max(min(pauses_s, default=inf), TASK_PAUSE_S * max(self.reports.nodes / 8, 1))

    def _update_job_step(self) -> None:
        with self._counting:
            if self._job_step is not None:
                self._job_step.update()
        self._is_closed.wait(STEP_PAUSE_S)

    def _report(self) -> None:
        self._measure_speed()
        self.wants_statistics = True
        for task in [*self.periodic_tasks]:
            task()
        self.send()
        if not self._is_closed.is_set():
            self.is_awaited = self.reports.count_waiting() > 0
            self._tell_long_wait()

    def stop(self) -> None:
        """Mark the node as ended, and let the thread run the periodic tasks and send the report a last time."""
        self.set_activity(Activity.ENDED)
        self._is_closed.set()
        self._has_news.set()

    def close(self) -> None:
        """Call `stop`, and wait up to `CLOSING_S` for the last report to be sent."""
        self.stop()
        if self._thread.is_alive():
            self._thread.join(CLOSING_S)


def _select_nearest(nodes: Collection[int], node: int) -> list[int]:
    """Return up to `MOST_SUSPECTS` of some nodes, those whose numbers are nearest to `node`, in ascending order."""
    return sorted(sorted(nodes, key=lambda other: abs(other - node))[:MOST_SUSPECTS])
