"""Names a collective of the script that waits for ranks which cannot come to it. The reporter's thread notices that.

In a loop of `optimizer.steps` whose iterations differ from rank to rank, the others make the call in another iteration,
or never. A rank that has ended its loop can no longer make it, and raises an error in place of waiting for ever.

With rounds, a rank that has left out a step waits in the collective, while the others wait for it in their step.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from threading import get_ident
from time import monotonic
from typing import NamedTuple

from decentral.errors import ConfigError
from decentral.patches.collective_count import count_collectives, may_wait_for_collective, name_collective
from decentral.runtime.coordination.barrier import MOST_WATCHED
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.launch.forced_exit import end_rank
from decentral.runtime.launch.world import World

PATIENCE_S = 3.0
"""Seconds after which a collective counts as waiting."""
_ADVICE = (
    "within `optimizer.steps`, whose iterations differ by rank with this method; make the call in a callback of "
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


class SkippedStepWatch:
    """Ends this rank with an error if it waits in a collective, and a neighbor for a step that this rank has skipped.

    Neither wait can be interrupted. Create the watch in the script's thread.
    """

    def __init__(self, world: World, reporter: Reporter) -> None:
        self._world = world
        self._reporter = reporter
        self._thread = get_ident()
        self._seen: tuple[object, float] = None, 0.0  # how far the rank is, and since when
        reporter.periodic_tasks.append(self._look)

    def _look(self) -> None:
        reporter = self._reporter
        progress = reporter.read_progress()
        collectives = count_collectives()
        if progress is None or not collectives or progress.waits_since is not None:
            return
        if self._seen[0] != (collectives, progress.begun_rounds):
            self._seen = (collectives, progress.begun_rounds), monotonic()
        # The counts alone do not show a wait: gloo also counts `send` and `recv`, so they may differ for good.
        if monotonic() < self._seen[1] + PATIENCE_S or not may_wait_for_collective(self._thread):
            return
        run = str(reporter.reports.run)
        own_rounds = progress.begun_rounds[run]
        nodes = reporter.report.neighbors[:MOST_WATCHED]
        for node, report in zip(nodes, reporter.reports.read_many(nodes), strict=True):
            # That node has taken more steps and made fewer collectives, so the two make their calls in another order.
            is_waiting = report is not None and report.waited_s >= PATIENCE_S and report.collectives < collectives
            if report is not None and is_waiting and (rounds := report.begun_rounds.get(run, 0)) > own_rounds:
                self._end(node, rounds, own_rounds)

    def _end(self, other: int, rounds: int, own_rounds: int) -> None:
        error = ConfigError(
            f"node {self._reporter.node} waits in {name_collective(self._thread)} after {own_rounds} steps, and node "
            f"{other} in optimizer.step() of step {rounds}; each rank has its own gradients, so use a value that all "
            "ranks share to decide whether to skip a step, or `continue` in a loop of `optimizer.steps`"
        )
        end_rank(self._world, self._reporter.reports.run, error)
