"""Reports without the work of drawing."""

import pytest

from decentral.experiment.report import page
from decentral.topology.drawing.picture import Picture


@pytest.fixture
def blank_curves(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the curves of reports blank, for tests of numbers and texts: to draw them takes a second."""
    monkeypatch.setattr(page, "draw_curves", lambda *_, **__: Picture())
