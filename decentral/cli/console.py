"""Terminal output: results on stdout, progress and errors on stderr."""

import json
import os
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from functools import partial
from math import inf
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Any, TextIO

from rich.console import Console

from decentral.errors import DecentralError, Notice, PreemptedError
from decentral.launch.detection import is_first_rank

if TYPE_CHECKING:
    from rich.progress import Progress

    from decentral.results.comparison import Evaluation

LINE_EVERY_S = 10.0
UNLIMITED = 10**6  # width in characters of a file or a pipe
STARTED_BY = "DECENTRAL_STARTED_BY"  # set in ranks that `decentral` itself starts, checks and reports on


class JsonOutput:
    """The stdout reserved for one JSON document; whatever else is printed, also by the user's code, goes to stderr."""

    stream: TextIO | None = None

    @classmethod
    @contextmanager
    def reserve_stdout(cls) -> Iterator[None]:
        """Redirect stdout to stderr within the context, except for `print_json`."""
        cls.stream = sys.stdout
        try:
            with redirect_stdout(sys.stderr):
                yield
        finally:
            cls.stream = None


def _result_stream() -> TextIO:
    return JsonOutput.stream or sys.stdout


def stdout() -> Console:
    """Return the console for results, which prints names as they are, and wraps lines only on a terminal."""
    plain: Any = {"highlight": False, "markup": False, "emoji": False, "force_jupyter": False}
    return Console(**plain) if sys.stdout.isatty() else Console(**plain, soft_wrap=True, width=UNLIMITED)


def print_json(document: Any) -> None:
    """Print the one JSON document of a `--json` run."""
    _result_stream().write(json.dumps(document, indent=2, allow_nan=False) + "\n")


def print_stderr(line: str) -> None:
    """Print one line on stderr."""
    sys.stderr.write(f"decentral: {line}\n")
    sys.stderr.flush()


def print_warnings() -> None:
    """Print every warning from now on as one line, and only once, even if several seeds or methods raise it."""
    printed: set[str] = set()

    def show(message: Warning | str, category: type[Warning], filename: str, lineno: int, *_: Any) -> None:
        # Python and NumPy warn so of mistakes in the user's code, such as a missing `await` or a division by 0.
        where = f"{Path(filename).name}:{lineno}: " if issubclass(category, RuntimeWarning) else ""
        line = str(message) if issubclass(category, Notice) else f"warning: {where}{message}"
        if line not in printed:
            printed.add(line)
            print_stderr(line)

    warnings.showwarning = partial(show)


def report_error(error: DecentralError) -> int:
    """Print an error, with `--json` also as a document, and return its exit code."""
    if STARTED_BY in os.environ:
        from decentral.launch.torchrun import write_error_file

        write_error_file(str(error))
    if not is_reported_elsewhere(error):
        print_stderr(str(error))
    if "--json" in sys.argv and is_first_rank() and STARTED_BY not in os.environ:
        print_json({"error": str(error), "exit_code": error.exit_code})
    return error.exit_code


def is_reported_elsewhere(error: DecentralError) -> bool:
    """Whether another process prints the error: of a preemption the launcher or node 0, else the rank that failed."""
    started = STARTED_BY in os.environ
    return started or error.echo if isinstance(error, PreemptedError) else started and error.echo


def format_evaluation(evaluation: "Evaluation") -> str:
    """Format an evaluation as one line."""
    worst = f" (worst node {min(evaluation.accuracies):.4f})" if evaluation.accuracies else ""
    scores = f"{_score(evaluation)}{worst}{_own_metric(evaluation)}"
    if sizes := [size for size in evaluation.batch_sizes or () if size is not None]:
        scores += f"  batch {min(sizes)}" + (f" to {max(sizes)}" if max(sizes) > min(sizes) else "")
    if evaluation.moved_units is not None:
        scores += f"  units moved {evaluation.moved_units:.1%}"
    if not evaluation.has_averaged_model:
        return f"round {evaluation.round}  loss {_number(evaluation.loss)}  mean {scores}  {evaluation.seconds:.1f} s"
    return (
        f"round {evaluation.round}  loss {_number(evaluation.loss)}  {scores}  "
        f"consensus distance {_number(evaluation.consensus_distance)}  {evaluation.seconds:.1f} s"
    )


def _score(evaluation: "Evaluation") -> str:
    return (
        f"accuracy {evaluation.accuracy:.4f}"
        if evaluation.accuracy is not None
        else f"test loss {_number(evaluation.test_loss)}"
    )


def _own_metric(evaluation: "Evaluation") -> str:
    """Format the score of the user's own, if there is one."""
    return "" if evaluation.node_metric is None else f"  metric {_number(evaluation.metric)}"


def _number(value: float | None) -> str:
    return "-" if value is None else f"{value:.4g}"


class RunProgress:
    """Progress of runs: bars on a terminal, otherwise lines.

    A line comes every LINE_EVERY_S seconds: the latest evaluation, or the round if there is no new one. Each run's last
    evaluation gets a line, too.

    Args:
        shows_rounds: False in a process that shows evaluations only, since another one shows the rounds.
    """

    def __init__(self, bars: "Progress | None", total: int, shows_rounds: bool = True) -> None:
        self._bars, self._total, self._shows_rounds = bars, total, shows_rounds
        self._tasks: dict[str, Any] = {}
        self._shown_s = -inf
        self._run, self._evaluation = "", ""  # run of the latest call, and its evaluation that has no line yet

    def __call__(self, name: str, at: "Evaluation | int") -> None:
        """Show an evaluation, or the number of rounds that a run has completed."""
        is_due = monotonic() - self._shown_s >= LINE_EVERY_S
        if isinstance(at, int) and not (is_due and (self._shows_rounds or self._evaluation)):
            return
        if self._bars is not None:
            self._draw(self._bars, name, at)
        else:
            if name != self._run:
                self.print_evaluation()
            self._run = name
            if not isinstance(at, int):
                self._evaluation = f"{name}: {format_evaluation(at)}"
            if not is_due:
                return
            if not self.print_evaluation():
                print_stderr(f"{name}: round {at}")
        self._shown_s = monotonic()

    def print_evaluation(self) -> bool:
        """Print the latest evaluation if it has no line yet; return whether there was one."""
        found, self._evaluation = self._evaluation, ""
        if found:
            print_stderr(found)
        return bool(found)

    def _draw(self, bars: "Progress", name: str, at: "Evaluation | int") -> None:
        if name not in self._tasks:
            self._tasks[name] = bars.add_task(name, total=self._total, state="")
        if isinstance(at, int):
            bars.update(self._tasks[name], completed=at)
        else:
            state = f"{_score(at)}{_own_metric(at)}  {at.seconds:.1f} s"
            bars.update(self._tasks[name], completed=at.round, state=state)
        bars.refresh()


@contextmanager
def show_progress(total: int, shown: bool = True) -> Iterator[RunProgress]:
    """Show the progress of runs of `total` rounds each on stderr."""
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
