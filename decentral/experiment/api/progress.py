"""Progress of runs in a notebook: one line with a bar for each run."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from html import escape
from importlib import import_module
from time import monotonic
from typing import Any

from decentral.experiment.report import progress as terminal
from decentral.experiment.results.evaluation import Evaluation

REDRAWN_EVERY_S = 1.0


@contextmanager
def show_progress(total: int) -> Iterator[Callable[[str, Evaluation | int], None]]:
    """Show the progress of runs of `total` rounds: in a notebook below its cell, else on stderr."""
    if is_notebook():
        yield NotebookProgress(total)
    else:
        with terminal.show_progress(total) as progress:
            yield progress


def is_notebook() -> bool:
    """Whether this process is a notebook's kernel."""
    if sys.modules.get("IPython") is None:  # also if its import is blocked
        return False
    from IPython import get_ipython

    return hasattr(get_ipython(), "kernel")


class NotebookProgress:
    """Progress callback that shows a bar for each run of `total` rounds below a notebook's cell."""

    def __init__(self, total: int) -> None:
        self._total = total
        self._shown_s = monotonic()
        self._lines: dict[str, str] = {}  # the HTML line of each run
        self._texts: dict[str, str] = {}  # the latest evaluation of each run, as text
        self._display: Any = import_module("IPython.display")
        self._handle = self._display.display(self._display.HTML(""), display_id=True)

    def __call__(self, name: str, at: Evaluation | int) -> None:
        """Show an evaluation, or the number of rounds that a run has completed."""
        if isinstance(at, int):
            if monotonic() - self._shown_s < REDRAWN_EVERY_S:
                return
            round = at
            text = self._texts.get(name, "")
        else:
            round = at.round
            text = terminal.format_evaluation(at)
            self._texts[name] = text
        bar = f'<progress value="{round}" max="{self._total}"></progress>'
        self._lines[name] = f"{bar} {escape(name)}: {escape(text)}"
        self._handle.update(self._display.HTML("<br>".join(self._lines.values())))
        self._shown_s = monotonic()
