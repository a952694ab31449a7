"""The published tables are those of the kept cells, and those are of the shipped files as they are."""

import shutil
from pathlib import Path

import pytest
import yaml

from launch.benchmarks.situations import cells, runs
from launch.benchmarks.situations.__main__ import check
from launch.benchmarks.situations.cells import ROOT, SITUATIONS, find_missing, keep, load_situation, read_cells, select
from launch.benchmarks.situations.table import build_table

needs_fashion_mnist = pytest.mark.skipif(
    not Path("/usr/share/datasets/fashion-mnist").exists(), reason="needs dataset-fashion-mnist"
)


def test_the_page_has_the_table_of_the_kept_cells() -> None:
    assert "\n".join(build_table(read_cells())) in (ROOT / "docs" / "results" / "situations.md").read_text()


def test_no_cell_is_missing() -> None:
    missing = {name: find_missing(name, read_cells()) for name in SITUATIONS}
    assert not any(missing.values()), "run python -m launch.benchmarks.situations"


@pytest.mark.parametrize(
    ("old", "new", "missing"),
    [
        ("# Two sites", "# Other words", []),
        ("name: fedbuff, every: 24", "name: fedbuff, every: 25", ["FedBuff"]),
        ("batch_size: 16", "batch_size: 8", [*select(read_cells(), "two_sites")]),
    ],
)
def test_a_change_of_a_file_outdates_the_cells_that_it_concerns(
    old: str, new: str, missing: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = (cells.SITUATION_FILES / "situation_two_sites.yaml").read_text()
    assert old in text
    changed = yaml.safe_load(text.replace(old, new))
    (tmp_path / "situation_two_sites.yaml").write_text(yaml.safe_dump(changed))
    monkeypatch.setattr(cells, "SITUATION_FILES", tmp_path)
    assert sorted(find_missing("two_sites", read_cells())) == sorted(missing)


@pytest.mark.long
@pytest.mark.processes
@needs_fashion_mnist
def test_the_check_finds_a_cell_that_the_code_does_not_give() -> None:
    cell = select(read_cells(), "two_sites")["DDP"]
    assert check([cell, cell | {"loss": [loss / 2 for loss in cell["loss"]]}], 1) == 1


@pytest.mark.long
@needs_fashion_mnist
def test_a_cell_that_is_measured_again_keeps_its_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before = read_cells()
    cell = select(before, "cloud_regions")["DDP"]
    experiment = load_situation("cloud_regions")
    assert cell["settings"]["lr"] != experiment.optimizer.lr
    shorter = experiment.model_copy(update={"budget_s": 0.5, "seeds": [1]})
    monkeypatch.setattr(runs, "load_situation", lambda _: shorter)
    monkeypatch.setattr(cells, "RESULTS", Path(shutil.copy(cells.RESULTS, tmp_path)))

    keep("cloud_regions", runs.compare_again("cloud_regions", [cell], tmp_path))

    (changed,) = (other for other in read_cells() if other not in before)
    loss = runs.repeat(cell)[-1].test_loss
    assert changed["loss"] == pytest.approx([loss], abs=1e-4)
    assert 0 < changed["efficiency"][0] < 0.5
    assert changed | {"loss": cell["loss"], "efficiency": cell["efficiency"]} == cell
