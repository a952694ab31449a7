"""Log the events of a run, such as a lost neighbor, to `logging.getLogger("decentral")`.

As long as the user has set up no handler, events are printed on stderr, like all other lines of the package. Importing
this module adds no handler and sets no level.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import MappingProxyType
from typing import NamedTuple

from decentral.config.notices import print_stderr

LOGGER = logging.getLogger("decentral")

_logged_fields: dict[str, list[Mapping[str, float]]] = {}
"""By the events within `omit_repeats`, the fields that they have had so far."""


class NodeEvent(NamedTuple):
    """Something that has happened to a node, which ranks pass on to each other and log.

    Attributes:
        line: says it to the user.
        name: the attribute `event` of the log's record.
        fields: further attributes of the record.
    """

    line: str
    name: str = "membership"
    fields: Mapping[str, int] = MappingProxyType({})
    level: int = logging.WARNING

    def log(self) -> None:
        """Log the event in this process."""
        log_event(self.level, self.name, self.line, **self.fields)


def log_event(level: int, event: str, line: str, **fields: float) -> None:
    """Log a line, with the name of the event and its fields as attributes of the record.

    Example:
        >>> log_event(logging.WARNING, "long_wait", "node 2 has waited 60 s", node=2, waited_s=60.0)
    """
    if (logged := _logged_fields.get(event)) is not None:
        if fields in logged:
            return
        logged.append(fields)
    is_configured = LOGGER.hasHandlers() or LOGGER.level or logging.root.level != logging.WARNING
    if is_configured:
        LOGGER.log(level, line, extra={"event": event, **fields}, stacklevel=2)
    elif level > logging.root.manager.disable:
        # The root's level WARNING is only a default here, so INFO lines are printed too.
        print_stderr(line)


def log_consensus_step(line: str) -> None:
    """Log the line that reports the result of an automatic search for the consensus step size."""
    log_event(logging.INFO, "consensus_step", line)


def log_links(line: str) -> None:
    """Log the line that describes a node's device and its links to the neighbors."""
    log_event(logging.INFO, "linked", line)


@contextmanager
def omit_repeats(event: str) -> Iterator[None]:
    """Within the context, leave out an event if it has been logged with the same fields."""
    _logged_fields[event] = []
    try:
        yield
    finally:
        del _logged_fields[event]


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
    """Filter of `LOGGER`: pass a record on if a handler exists, and otherwise print it on stderr."""
    if LOGGER.hasHandlers():
        return True
    print_stderr(record.getMessage())
    return False


LOGGER.addFilter(_print_if_unhandled)
