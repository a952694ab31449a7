"""A fixture that restores what a supervisor changes in its process."""

import logging
import signal
from collections.abc import Iterator

import pytest

CAUGHT = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1


@pytest.fixture(autouse=True)
def restore_process() -> Iterator[None]:
    """Undo what a supervisor changes in its process."""
    handlers = {number: signal.getsignal(number) for number in CAUGHT}
    yield
    logging.disable(logging.NOTSET)
    for number, handler in handlers.items():
        signal.signal(number, handler)
