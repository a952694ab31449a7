"""Analyses of drawn schedules without the work of drawing hundreds of turns."""

import pytest

from decentral.topology.analysis import contraction

FEW_TURNS = 16


@pytest.fixture
def few_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sample few turns of a drawn schedule, for tests to which the error of the estimate does not matter."""
    monkeypatch.setattr(contraction, "SAMPLED_TURNS", FEW_TURNS)
