"""A report is drawn only when it is out of date."""

from pathlib import Path

import pytest

from decentral.experiment.report import page
from decentral.experiment.report.updating import draw_if_changed, update_report


def test_a_report_is_drawn_again_only_after_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = []

    def draw(folder: Path, plots: list[str]) -> Path:
        drawn.append(plots)
        (folder / "report.html").write_text("page")
        return folder / "report.html"

    monkeypatch.setattr(page, "write_report", draw)
    (tmp_path / "run").mkdir()
    changes = [lambda: (tmp_path / "run" / "metrics.jsonl").write_text("{}"), (tmp_path / "report.html").unlink]
    for count, change in enumerate(changes, start=1):
        change()
        assert update_report(tmp_path) == update_report(tmp_path) == tmp_path / "report.html"
        assert len(drawn) == count
    update_report(tmp_path, ["loss"])
    assert drawn[2:] == [["loss"]]


def test_a_run_that_ends_during_the_drawing_is_in_the_next_report(tmp_path: Path) -> None:
    results = tmp_path / "comparison.json"
    results.write_text("one seed")

    def draw() -> None:
        (tmp_path / "report.html").write_text(results.read_text())
        results.write_text("both seeds")

    assert [draw_if_changed(tmp_path, (), draw).read_text() for _ in range(2)] == ["one seed", "both seeds"]
