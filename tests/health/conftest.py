"""Ranks that are threads report often, so that a jump is decided in a moment."""

import logging

import pytest

from decentral.runtime.health import corroboration, reporter
from tests.wrapping.conftest import _one_thread as _one_thread
from tests.wrapping.conftest import _short_pauses as _short_pauses


@pytest.fixture(autouse=True)
def _report_often(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(reporter, "REPORT_EVERY_S", 0.05)
    monkeypatch.setattr(corroboration, "LONG_WAIT_S", 0.5)
    caplog.set_level(logging.INFO, "decentral")
