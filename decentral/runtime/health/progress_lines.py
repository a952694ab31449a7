"""Lines that show the progress of something that is usually quick, such as an average over slow links."""

import logging
import os
from time import monotonic

from decentral.runtime.events import log_event

LINE_EVERY_S = 10.0


class ProgressLines:
    """Logs how much of an action is done, at most every `LINE_EVERY_S` seconds, in the first rank of each host.

    An action that takes less time than that logs nothing.

    Args:
        action: the words that begin each line, such as `averaging the models`.
    """

    def __init__(self, action: str) -> None:
        self._action = action
        self._began_s = self._told_s = monotonic()

    def show(self, done: float) -> None:
        """Log a line if one is due; `done` is the finished fraction of the action, from 0 to 1."""
        now_s = monotonic()
        is_too_soon = now_s < self._told_s + LINE_EVERY_S
        if is_too_soon or not 0 < done < 1 or os.environ.get("LOCAL_RANK", "0") != "0":
            return
        self._told_s = now_s
        left_s = (now_s - self._began_s) * (1 - done) / done
        log_event(logging.INFO, "progress", f"{self._action}: {done:.0%}, about {left_s:.0f} s left", done=done)
