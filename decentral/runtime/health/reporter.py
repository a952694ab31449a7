"""Writes one rank's report to the job's store about once a second, in a thread, so that no step waits for it.

The training thread updates the report's fields as it steps. The reporter's thread adds the node's speed.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from socket import gethostname
from threading import Event, Lock, Thread
from time import monotonic, monotonic_ns
from typing import NamedTuple

from decentral.runtime.health.reports import Activity, Report, Reports
from decentral.runtime.transport.store.errors import StoreError

REPORT_EVERY_S = 1.0
SPEED_READINGS = 10
"""The speed is measured over this many reports; only reports with a new step count."""
CLOSING_S = 2.0
"""Seconds that `close` waits for the last report, since the store's host may be gone."""
_LIMIT_PREFIX = "limited_by_"


class _Reading(NamedTuple):
    """A node's totals at the end of a step. Two readings give its speed."""

    time_s: float  # by the monotonic clock
    steps: int  # taken by this process
    waited_s: float  # spent in communication


class Reporter:
    """Sends the report of a node periodically, from `start` until `close`.

    Attributes:
        report: the node's present state, which the training thread keeps up to date.
        periodic_tasks: functions that the reporter's thread calls before each periodic report; they may use the store.
        wants_statistics: whether the training thread should call `take_statistics`; set again for each report.
    """

    def __init__(self, reports: Reports, node: int) -> None:
        self.reports = reports
        self.node = node
        self.report = Report(gethostname())
        self.periodic_tasks: list[Callable[[], None]] = []
        self.wants_statistics = True
        self._active_since_s = monotonic()
        self._latest = _Reading(monotonic(), 0, 0.0)
        self._readings = deque[_Reading](maxlen=SPEED_READINGS)
        self._sending = Lock()  # so that no report replaces a later one
        self._is_closed = Event()
        self._thread = Thread(target=self._run, name="decentral reporter", daemon=True)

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
    def during(self, activity: Activity) -> Iterator[None]:
        """Report an activity within a `with` block, and the previous activity afterwards."""
        before = self.report.activity
        self.set_activity(activity)
        try:
            yield
        finally:
            self.set_activity(before)

    def send(self) -> None:
        """Send the report now; raises StoreError if the store is gone."""
        with self._sending:
            snapshot = replace(self.report, usual=self.report.usual.copy(), jumps=self.report.jumps.copy())
            snapshot.number = monotonic_ns()
            snapshot.activity_s = round(monotonic() - self._active_since_s, 1)
            self.reports.write(self.node, snapshot)

    def _measure_speed(self) -> None:
        latest = self._latest
        if latest.steps and (not self._readings or self._readings[-1].steps < latest.steps):
            self._readings.append(latest)
        if len(self._readings) > 1:
            first = self._readings[0]
            seconds = latest.time_s - first.time_s
            self.report.steps_per_s = float(f"{(latest.steps - first.steps) / seconds:.3g}")
            self.report.waiting_share = round((latest.waited_s - first.waited_s) / seconds, 2)

    def _run(self) -> None:
        with suppress(StoreError):  # the store has ended with its process
            if self.node == 0:
                self.reports.announce_run()
            self.send()
            is_closed = False
            while not is_closed:
                is_closed = self._is_closed.wait(REPORT_EVERY_S)
                self._measure_speed()
                self.wants_statistics = True
                for task in [*self.periodic_tasks]:
                    task()
                self.send()

    def stop(self) -> None:
        """Mark the node as ended, and let the thread run the periodic tasks and send the report a last time."""
        self.set_activity(Activity.ENDED)
        self._is_closed.set()

    def close(self) -> None:
        """Call `stop`, and wait up to `CLOSING_S` for the last report to be sent."""
        self.stop()
        if self._thread.is_alive():
            self._thread.join(CLOSING_S)
