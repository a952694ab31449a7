"""Names a collective of the script that waits in a loop of `optimizer.steps` whose passes differ from rank to rank.

The other ranks make that call in another pass, or never. The reporter's thread notices a pass that has begun a
collective and does not end. A rank that has ended its loop can no longer make the call, so it raises an error in place
of waiting for ever.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from threading import get_ident
from time import monotonic
from typing import NamedTuple

from decentral.errors import ConfigError
from decentral.patches.collective_count import count_collectives, name_collective
from decentral.runtime.coordination.meeting import MOST_WATCHED
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event

PATIENCE_S = 3.0
"""Seconds after which a collective counts as waiting."""
_ADVICE = (
    "within `optimizer.steps`, whose passes differ from rank to rank with this method; make the call in a function of "
    "`every` or between two loops, or keep your own loop with `schedule: auto`"
)


class _Pass(NamedTuple):
    thread: int
    collectives: int  # their count at the beginning of the pass


class CollectiveWatch:
    """Watches the passes of one wrapped optimizer at this rank, and those of other ranks while this rank waits."""

    def __init__(self, driver: RankDriver) -> None:
        self._driver = driver
        self._reporter = driver.coordination.reporter
        self._pass: _Pass | None = None
        self._seen: tuple[_Pass | None, int, float] = None, 0, 0.0  # a pass and a count, and when they were first seen
        self._has_told = False
        self._is_ending = False
        self._looks = 0
        self._reporter.periodic_tasks.append(self._look)

    @contextmanager
    def watch_pass(self) -> Iterator[None]:
        """Context of a pass, which the script runs."""
        self._pass = _Pass(get_ident(), count_collectives())
        try:
            yield
        finally:
            self._pass = None

    @contextmanager
    def watch_end(self) -> Iterator[None]:
        """Context of the wait for the other ranks at the end of a loop; it raises ConfigError if one cannot come."""
        self._is_ending = True
        try:
            yield
        finally:
            self._is_ending = False

    def _look(self) -> None:
        report = self._reporter.report
        count = count_collectives()
        current = self._pass
        if current is not self._seen[0] or count != self._seen[1]:
            self._seen = current, count, monotonic()
        is_held_up = monotonic() >= self._seen[2] + PATIENCE_S
        has_begun = current is not None and count > current.collectives
        report.collective = name_collective(current.thread) if current and has_begun and is_held_up else ""
        if report.collective and not self._has_told:
            self._has_told = True
            node = self._reporter.node
            log_event(
                logging.WARNING, "own_collective", f"node {node} waits in {report.collective} {_ADVICE}", node=node
            )
        if self._is_ending and is_held_up:
            self._look_at_others(count)

    def _look_at_others(self, own_count: int) -> None:
        """Read the reports of the next few nodes, and end the wait if one waits for a collective of this rank."""
        reports = self._reporter.reports
        nodes = [
            (self._looks * MOST_WATCHED + turn) % reports.nodes for turn in range(min(MOST_WATCHED, reports.nodes))
        ]
        self._looks += 1
        for node, report in zip(nodes, reports.read_many(nodes), strict=True):
            if report is not None and report.collective and report.collectives > own_count:
                self._driver.interrupt_drain(ConfigError(f"found node {node} waiting in {report.collective} {_ADVICE}"))
