"""Tells the user, once for a job, that all nodes spend much of their time waiting for messages, and what would not.

Each node measures its share of waiting over a window of whole mixing periods, and reports it. The first node reads the
reports. Only the least share counts: a slow node makes all others wait, but waits itself only for the links.
"""

import logging
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any, NamedTuple

import torch

from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.events import log_event
from decentral.runtime.transport.store.operations import is_first_to_ask

MOST_SHARE = 1 / 3
"""A job that waits for more of its time says so."""
WINDOW_S = 30.0
WINDOW_PERIODS = 5
"""A window lasts at least WINDOW_S, and has at least this many mixings."""


class WaitClock:
    """Adds up how long a node waits in its effects; `answer` is a hook of the `Node`."""

    def __init__(self) -> None:
        self.total_s = 0.0

    def answer(self, perform: Callable[[Any], object], effect: object) -> object:
        began_s = monotonic()
        answer = perform(effect)
        self.total_s += monotonic() - began_s
        return answer


class GPUWaitClock(WaitClock):
    """Adds up how long the computation's stream waits, by events that are read only once the GPU has passed them.

    The host's time would mislead. It does not wait for NCCL, and over other links it waits for the gradient too.
    """

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self._unread = deque[tuple[Any, Any]]()

    def answer(self, perform: Callable[[Any], object], effect: object) -> object:
        began = self._record_event()
        answer = perform(effect)
        self._unread.append((began, self._record_event()))
        while self._unread and self._unread[0][1].query():
            began, ended = self._unread.popleft()
            self.total_s += 1e-3 * began.elapsed_time(ended)
        return answer

    def _record_event(self) -> Any:
        event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(self._device))
        return event


class _WindowStart(NamedTuple):
    time_s: float
    steps: int
    waited_s: float


class WaitWatch:
    """Measures one node's share of waiting, and gives the advice if it is the first node.

    Args:
        list_others: returns the other nodes that train with this one.
        period: steps from one mixing to the next.
        advise: returns the setting that would not wait, for a wait of so many steps in each period.
    """

    def __init__(
        self,
        reporter: Reporter,
        list_others: Callable[[], list[int]],
        clock: WaitClock,
        period: int,
        advise: Callable[[float], str],
    ) -> None:
        self._reporter = reporter
        self._list_others = list_others
        self._clock = clock
        self._period = period
        self._advise = advise
        self._start: _WindowStart | None = None
        self._is_due = False  # whether this node has waited too long in its last window, and others are yet to be read

    def count_step(self, steps: int) -> None:
        """Note the end of a step, in the training thread. The first period, in which nodes start, does not count."""
        if steps % self._period:
            return
        now = _WindowStart(monotonic(), steps, self._clock.total_s)
        start = self._start
        if start is None or steps < start.steps:  # or an earlier state was loaded
            self._start = now
        elif now.time_s - start.time_s >= WINDOW_S and steps - start.steps >= WINDOW_PERIODS * self._period:
            share = min((now.waited_s - start.waited_s) / (now.time_s - start.time_s), 0.99)
            self._reporter.report.lasting_wait = share
            self._is_due = share > MOST_SHARE
            self._start = now

    def tell(self) -> None:
        """Give the advice if it is due, in the reporter's thread."""
        reporter = self._reporter
        others = self._list_others() if self._is_due else []
        if not others or min(others) < reporter.node:
            return
        share = 1.0
        for report in (reporter.report, *map(reporter.reports.read, others)):
            if report is None or report.lasting_wait is None:  # its first window ends a little later
                return
            share = min(share, report.lasting_wait)
        self._is_due = False
        if share > MOST_SHARE and is_first_to_ask(reporter.reports.store, "told/slow links"):
            advice = self._advise(self._period * share / (1 - share))
            line = f"every node waits for messages for at least {100 * share:.0f} % of its time; {advice}"
            log_event(logging.WARNING, "slow_links", line, share=share)
