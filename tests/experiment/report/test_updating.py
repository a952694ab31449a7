"""A report is drawn only when it is out of date."""

from pathlib import Path

import pytest
from matplotlib.lines import Line2D

from decentral.experiment.report import page
from decentral.experiment.report.updating import draw_if_changed, update_report
from decentral.topology.drawing.picture import Picture
from tests.experiment.report.sketches import ALLREDUCE, write_comparison


def test_a_report_is_drawn_again_only_after_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = []

    def draw(folder: Path, plots: list[str], _: object) -> Path:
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

    def draw(_: object) -> None:
        (tmp_path / "report.html").write_text(results.read_text())
        results.write_text("both seeds")

    assert [draw_if_changed(tmp_path, (), draw).read_text() for _ in range(2)] == ["one seed", "both seeds"]


def test_results_that_were_read_before_their_files_changed_do_not_count_as_up_to_date(tmp_path: Path) -> None:
    def report(read: str) -> str:
        return draw_if_changed(tmp_path, (), lambda _: (tmp_path / "report.html").write_text(read), read).read_text()

    assert [report("one seed"), report("both seeds")] == ["one seed", "both seeds"]


def test_a_further_plot_draws_only_its_figures_and_gives_the_files_of_a_new_report(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    drawn = []

    def draw(_: object, x: str, y: str, **__: object) -> Picture:
        drawn.append((x, y))
        picture = Picture()
        picture.add_artist(Line2D([0, 1], [0, 1 / len(x + y)]))
        return picture

    def read_files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (tmp_path / "report.html", *tmp_path.glob("report-files/*"))}

    monkeypatch.setattr(page, "draw_curves", draw)
    write_comparison(tmp_path, [ALLREDUCE], rounds=20, seeds=[0])
    update_report(tmp_path)
    drawn.clear()
    update_report(tmp_path, ["loss"])
    assert drawn == [("seconds", "loss"), ("bytes_per_node", "loss")]
    updated = read_files()
    page.write_report(tmp_path, ["loss"])
    assert read_files() == updated
