"""Finds the value of `decentral compare --pattern` in what one rank prints.

A launcher mixes the output of all ranks, so only a rank itself knows which lines are its own.
"""

import re
import sys
from collections.abc import Callable
from typing import TextIO

from decentral.patches.stream_writes import observe_writes

_LINE_END = re.compile(r"[\r\n]")


def find_value(pattern: re.Pattern[str], line: str) -> float | None:
    """Return the number that the pattern's group finds in a line, if there is one."""
    if (match := pattern.search(line)) is None:
        return None
    try:
        return float(match[1].rstrip("."))
    except (AttributeError, ValueError):
        return None


def watch_output(pattern: re.Pattern[str], on_value: Callable[[float], None]) -> None:
    """Call `on_value` for each value that this process writes to `sys.stdout` or `sys.stderr` from now on."""
    # The original streams, to which a script's replacements pass their text on.
    for stream in (sys.__stdout__, sys.__stderr__):
        if stream is not None:
            watch_stream(stream, pattern, on_value)


def watch_stream(stream: TextIO, pattern: re.Pattern[str], on_value: Callable[[float], None]) -> None:
    """Call `on_value` for each line with a value that is written to a stream."""
    unfinished = ""  # the text after the last end of a line

    def search(text: str) -> None:
        nonlocal unfinished
        *lines, unfinished = _LINE_END.split(unfinished + text)
        for line in lines:
            if (value := find_value(pattern, line)) is not None:
                on_value(value)

    observe_writes(stream, search)
