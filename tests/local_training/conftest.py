"""Fixtures of all tests of local training."""

import os

import pytest


@pytest.fixture(autouse=True)
def _unsynced_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep checkpoints from waiting for the disk."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
