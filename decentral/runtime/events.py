"""Events of a run, such as a lost neighbor, which go to `logging.getLogger("decentral")`.

As long as no handler would get them, they are printed on stderr, as all lines of the package are. Importing this module
adds no handler and sets no level.
"""

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager

from decentral.config.notices import print_stderr

LOGGER = logging.getLogger("decentral")

_MEMBERSHIP_EVENTS = (
    ("node_left_out", logging.WARNING, r"node (?P<node>\d+) is left out in round (?P<round>\d+)"),
    ("node_back", logging.INFO, r"node (?P<node>\d+) is back"),
    ("partition", logging.WARNING, r"the graph has fallen into (?P<parts>\d+) parts"),
    ("link_refused", logging.WARNING, r"refused a link"),
    ("spike", logging.WARNING, r"node (?P<node>\d+) has had a spike"),
    ("script_differs", logging.WARNING, r"node (?P<node>\d+) (differs|is refused)"),
    ("older_checkpoint", logging.WARNING, r"node (?P<node>\d+) has (no|a) checkpoint"),
    ("partial_average", logging.WARNING, r"the average covers (?P<covered>\d+) of (?P<nodes>\d+) nodes"),
)
"""Name, level and beginning of each line of the membership; nodes pass these lines on as text."""


def log_event(level: int, event: str, line: str, **fields: float) -> None:
    """Log a line, with the name of the event and its fields as attributes of the record.

    Example:
        >>> log_event(logging.WARNING, "long_wait", "node 2 has waited 60 s", node=2, waited_s=60.0)
    """
    if LOGGER.hasHandlers() or LOGGER.level or logging.root.level != logging.WARNING:
        LOGGER.log(level, line, extra={"event": event, **fields}, stacklevel=2)
    elif level > logging.root.manager.disable:  # also below the root's default level, which nobody has chosen
        print_stderr(line)


def log_membership(line: str) -> None:
    """Log a line about a node that fails or comes back."""
    for event, level, beginning in _MEMBERSHIP_EVENTS:
        if match := re.match(beginning, line):
            log_event(level, event, line, **{name: int(number) for name, number in match.groupdict().items()})
            return
    log_event(logging.WARNING, "membership", line)


def log_consensus_step(line: str) -> None:
    """Log the line about a consensus step that was searched for."""
    log_event(logging.INFO, "consensus_step", line)


def log_links(line: str) -> None:
    """Log the line that says what links the ranks."""
    log_event(logging.INFO, "linked", line)


@contextmanager
def disable_logging() -> Iterator[None]:
    """Silence all loggers within the context, in a process that only starts ranks and prints its own lines."""
    before = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(before)


def _print_if_unhandled(record: logging.LogRecord) -> bool:
    if LOGGER.hasHandlers():
        return True
    print_stderr(record.getMessage())
    return False


LOGGER.addFilter(_print_if_unhandled)
