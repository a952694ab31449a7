"""The fixture `event_log`, which has what decentral logs during a test. Without it, events are printed, as for a user.

pytest's plugin for logging is off: it would add handlers to dozens of torch's loggers, six times for each test.
"""

import logging
from collections.abc import Iterator

import pytest

from decentral.runtime.events import LOGGER


class EventLog(logging.Handler):
    """A handler that keeps all records."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)

    @property
    def messages(self) -> list[str]:
        return [record.getMessage() for record in self.records]

    @property
    def text(self) -> str:
        return "\n".join(self.messages)


@pytest.fixture
def event_log() -> Iterator[EventLog]:
    """Keep warnings and errors. A test may lower the logger's level, which is reset afterwards."""
    log = EventLog()
    LOGGER.addHandler(log)
    yield log
    LOGGER.removeHandler(log)
    LOGGER.setLevel(logging.NOTSET)


def pytest_configure() -> None:
    LOGGER.propagate = False  # a package that some test imports may give the root logger a handler
