"""One progress bar on stderr for a whole comparison, in which every run has the same time budget."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import TYPE_CHECKING

from rich.console import Console
from rich.live import Live
from rich.text import Text

from decentral.experiment.report.progress import format_score

if TYPE_CHECKING:
    from decentral.experiment.results.evaluation import Evaluation

BAR_WIDTH = 20
REDRAW_EVERY_S = 0.5
LOG_EVERY_S = 60.0


class BudgetProgress:
    """Progress callback that shows how much of a comparison is done, and which run is in progress.

    A run calls it before each round and with each evaluation. It has no thread, which would take time from the
    training that is being measured. A terminal's bar is redrawn in place. A log gets the bar as a line at the start of
    each run, and then once a minute.

    Args:
        runs: expected number of runs; it grows if more are started.
        budget_s: training time of each run.
        live: the terminal's line; None to print lines.
    """

    def __init__(self, runs: int, budget_s: float, live: Live | None) -> None:
        self._runs = runs
        self._budget_s = budget_s
        self._live = live
        self._names: list[str] = []
        self._started_s = 0.0
        self._shown_s = 0.0
        self._score = ""

    def __call__(self, name: str, at: "Evaluation | int") -> None:
        """Show the progress if a run has started, or if the bar is due."""
        now_s = monotonic()
        is_new = name not in self._names
        if is_new:
            self._names.append(name)
            self._runs = max(self._runs, len(self._names))
            self._started_s = now_s
            self._score = ""
        if not isinstance(at, int) and at.round:
            self._score = f", {format_score(at)}"
        if is_new or now_s - self._shown_s >= (REDRAW_EVERY_S if self._live else LOG_EVERY_S):
            self._shown_s = now_s
            finished = len(self._names) - 1 + min((now_s - self._started_s) / self._budget_s, 1.0)
            self._show(finished / self._runs, f"run {len(self._names)} of {self._runs}: {name}{self._score}")

    def _show(self, fraction: float, text: str) -> None:
        line = f"[{'#' * round(fraction * BAR_WIDTH):-<{BAR_WIDTH}}] {fraction:4.0%}  {text}"
        if self._live:
            self._live.update(Text(line, no_wrap=True, overflow="ellipsis"), refresh=True)
        else:
            sys.stderr.write(f"{line}\n")
            sys.stderr.flush()


@contextmanager
def show_budget_progress(runs: int, budget_s: float) -> Iterator[BudgetProgress]:
    """Yield a callback that shows one bar for `runs` runs of `budget_s` each; a terminal's bar is erased at the end."""
    if not sys.stderr.isatty():
        yield BudgetProgress(runs, budget_s, None)
        return
    with Live(console=Console(stderr=True), auto_refresh=False, transient=True) as live:
        yield BudgetProgress(runs, budget_s, live)
