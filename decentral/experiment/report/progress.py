"""Progress of runs on stderr: bars on a terminal, lines in a log."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any

from rich.console import Console

from decentral.config.notices import print_stderr

if TYPE_CHECKING:
    from rich.progress import Progress

    from decentral.experiment.results.evaluation import Evaluation

LINE_EVERY_S = 10.0


def format_evaluation(evaluation: "Evaluation") -> str:
    """Format an evaluation as one line."""
    worst = f" (worst node {min(evaluation.accuracies):.4f})" if evaluation.accuracies else ""
    scores = f"{format_score(evaluation)}{worst}{_format_metric(evaluation)}"
    if sizes := [size for size in evaluation.batch_sizes or () if size is not None]:
        scores += f"  batch {min(sizes)}" + (f" to {max(sizes)}" if max(sizes) > min(sizes) else "")
    if evaluation.moved_units is not None:
        scores += f"  units moved {evaluation.moved_units:.1%}"
    if evaluation.has_averaged_model:
        scores += f"  consensus distance {_format_number(evaluation.consensus_distance)}"
    else:
        scores = f"mean {scores}"
    return f"round {evaluation.round}  loss {_format_number(evaluation.loss)}  {scores}  {evaluation.seconds:.1f} s"


def format_score(evaluation: "Evaluation") -> str:
    if evaluation.accuracy is None:
        return f"test loss {_format_number(evaluation.test_loss)}"
    return f"accuracy {evaluation.accuracy:.4f}"


def _format_metric(evaluation: "Evaluation") -> str:
    """Format the user's own score, unless there is none or `format_score` already shows the same number."""
    is_loss = evaluation.metric == evaluation.test_loss  # a metric that equals the test loss is shown by that name
    if evaluation.node_metric is None or (is_loss and evaluation.accuracy is None):
        return ""
    return f"  {'test loss' if is_loss else 'metric'} {_format_number(evaluation.metric)}"


def _format_number(value: float | None) -> str:
    return "-" if value is None else f"{value:.4g}"


class RunProgress:
    """Progress callback for runs: it draws bars on a terminal, and otherwise prints lines.

    A run calls it before each round and with each evaluation; it has no timer. A call prints a line if `LINE_EVERY_S`
    seconds have passed, with the latest evaluation, or with the round if there is no new evaluation. Earlier
    evaluations get no line, but the last one of each run always does. Bars are redrawn at each evaluation, and for a
    round only after the same interval.

    Args:
        bars: the bars to draw; None to print lines.
        total: number of rounds of each run.
        shows_rounds: False in a process that shows evaluations only, because another process shows the rounds.
    """

    def __init__(self, bars: "Progress | None", total: int, shows_rounds: bool = True) -> None:
        self._bars = bars
        self._total = total
        self._shows_rounds = shows_rounds
        self._tasks: dict[str, Any] = {}
        self._shown_s = -inf  # the time of `monotonic` at which the last interval began
        self._run = ""  # name of the run of the latest call
        self._pending_line = ""  # the line of that run's latest evaluation, until it is printed

    def __call__(self, name: str, at: "Evaluation | int") -> None:
        """Show an evaluation, or the number of rounds that a run has completed."""
        is_due = monotonic() - self._shown_s >= LINE_EVERY_S
        if isinstance(at, int) and not (is_due and (self._shows_rounds or self._pending_line)):
            return
        if self._bars is not None:
            self._draw(self._bars, name, at)
        else:
            if name != self._run:
                self.print_evaluation()
            self._run = name
            if not isinstance(at, int):
                self._pending_line = f"{name}: {format_evaluation(at)}"
            if not is_due:
                return
            if not self.print_evaluation():
                print_stderr(f"{name}: round {at}")
        self._shown_s = monotonic()

    def print_evaluation(self) -> bool:
        """Print the latest evaluation if it has no line yet; return whether there was one."""
        line = self._pending_line
        self._pending_line = ""
        if line:
            print_stderr(line)
        return bool(line)

    def _draw(self, bars: "Progress", name: str, at: "Evaluation | int") -> None:
        if name not in self._tasks:
            self._tasks[name] = bars.add_task(name, total=self._total, state="")
        if isinstance(at, int):
            bars.update(self._tasks[name], completed=at)
        else:
            state = f"{format_score(at)}{_format_metric(at)}  {at.seconds:.1f} s"
            bars.update(self._tasks[name], completed=at.round, state=state)
        bars.refresh()


@contextmanager
def show_progress(total: int, shown: bool = True) -> Iterator[RunProgress]:
    """Yield a callback that shows the progress of runs on stderr.

    Args:
        total: number of rounds of each run.
        shown: False to print evaluations only, with neither rounds nor bars.
    """
    if not shown or not sys.stderr.isatty():
        progress = RunProgress(None, total, shows_rounds=shown)
        try:
            yield progress
        finally:
            progress.print_evaluation()
        return
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(bar_width=12),
        MofNCompleteColumn(),
        TextColumn("{task.fields[state]}"),
    )
    # Redrawn between rounds only: a redrawing thread would take time from the training that is being measured.
    with Progress(*columns, console=Console(stderr=True), auto_refresh=False) as bars:
        yield RunProgress(bars, total)


@contextmanager
def show_activity(text: str) -> Iterator[None]:
    """Say on stderr what the process is doing: on a terminal beside a spinner until it is done, and else in a line."""
    if sys.stderr.isatty():
        with Console(stderr=True).status(text):
            yield
    else:
        print_stderr(text)
        yield
