"""A long average says how far it is."""

import pytest
import torch

from decentral.interface.peer import Block
from decentral.runtime import pieces
from decentral.runtime.averaged_model import average_vectors
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.health import progress_lines
from decentral.runtime.merge import merge_models
from tests.runtime.health.logged_lines import list_lines
from tests.support.event_log import EventLog


def test_only_a_long_average_shows_progress(monkeypatch: pytest.MonkeyPatch, event_log: EventLog) -> None:
    monkeypatch.setattr(pieces, "LARGE_BYTES", 0)
    monkeypatch.setattr(pieces, "PIECE_BYTES", 1 << 10)
    driver, vectors = LockstepDriver([None, None]), dict(enumerate(torch.rand(2, 1024)))  # type: ignore[list-item]
    average_vectors(driver, vectors)
    assert list_lines(event_log, "progress") == []
    monkeypatch.setattr(progress_lines, "LINE_EVERY_S", 0)
    average_vectors(driver, vectors)
    assert [line.split(",")[0] for line in list_lines(event_log, "progress")] == [
        f"averaging the models: {done}%" for done in (25, 50, 75)
    ]
    event_log.records.clear()
    monkeypatch.setattr(pieces, "PIECE_BYTES", 1 << 8)
    merge_models(driver, vectors, None, [Block(str(start), (256,), start) for start in range(0, 1024, 256)])
    assert list_lines(event_log, "progress")
