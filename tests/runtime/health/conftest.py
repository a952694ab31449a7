"""Ranks that are threads report often, so that a jump is decided in a moment."""

import logging

import pytest

from decentral.runtime.coordination import reporter
from decentral.runtime.health import corroboration
from tests.integrations.loop.conftest import _one_thread as _one_thread
from tests.integrations.loop.conftest import _short_pauses as _short_pauses
from tests.support.event_log import EventLog


@pytest.fixture(autouse=True)
def _report_often(monkeypatch: pytest.MonkeyPatch, event_log: EventLog) -> None:
    monkeypatch.setattr(reporter, "REPORT_EVERY_S", 0.05)
    monkeypatch.setattr(corroboration, "LONG_WAIT_S", 0.5)
    logging.getLogger("decentral").setLevel(logging.INFO)
