"""Lines that show the progress of something that is usually quick, such as an average over slow links."""

import logging
import os
from time import monotonic

from decentral.runtime.events import log_event

LINE_EVERY_S = 10.0


class ProgressLines:
    """Prints how much of an action is done, once that has taken some seconds, in the first rank of each host.

    Args:
        action: such as `averaging the models`.
    """

    def __init__(self, action: str) -> None:
        self._action = action
        self._began_s = self._told_s = monotonic()

    def show(self, done: float) -> None:
        """Note the share of the action that is done, from 0 to 1."""
        now_s = monotonic()
        if now_s < self._told_s + LINE_EVERY_S or not 0 < done < 1 or os.environ.get("LOCAL_RANK", "0") != "0":
            return
        self._told_s = now_s
        left_s = (now_s - self._began_s) * (1 - done) / done
        log_event(logging.INFO, "progress", f"{self._action}: {done:.0%}, about {left_s:.0f} s left", done=done)
