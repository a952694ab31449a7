"""One report of many comparisons: pooled seeds, scaling, and the files for a paper."""

import csv
import html
import shutil
import subprocess
import warnings
from pathlib import Path
from typing import Any

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.experiment.report import joint_page
from decentral.experiment.report.latex import escape
from decentral.experiment.report.swept_figures import choose_panels
from tests.cli.conftest import Command
from tests.experiment.report.sketches import Checker
from tests.experiment.sweep.base_file import BASE

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
LABEL = r'=1+1 & 5% _a^b \input{x} $\y$ <i> "q" -- [z] α é'
FREE = {"gradient_s": 1, "batch_size": 12, "latency_s": 0, "rate_bit_s": None}
COMPARISON = BASE | {"clock": FREE, "baselines": [{"algorithm": "allreduce", "label": LABEL}]}
COMPARISON |= {"target": 0.2, "evaluate_every": 2, "optimizer": {"lr": 1.0}}


def compare(folder: Path, **settings: Any) -> Path:
    with warnings.catch_warnings(action="ignore"):
        return decentral.speedup(COMPARISON | settings, simulated=True, out=folder).folder


@pytest.fixture(scope="module")
def scaling(tmp_path_factory: pytest.TempPathFactory) -> decentral.SweepResult:
    """Strong scaling over a free network, whose folders are given in no order."""
    root = tmp_path_factory.mktemp("scaling")
    result = decentral.SweepResult(*(compare(root / f"n{n}", nodes=n, batch_size=12 // n) for n in (4, 1)))
    result.write_report(["bytes_to_target"])
    return result


def test_pooled_seeds_give_the_table_of_one_comparison_of_all(tmp_path: Path) -> None:
    parts = [compare(tmp_path / str(seeds[0]), seeds=seeds, limit=True) for seeds in ([3, 4, 5], [0, 1, 2])]
    pooled = decentral.SweepResult(*parts).to_pandas().set_index("method")
    whole = decentral.ComparisonResult(compare(tmp_path / "whole", seeds=[*range(6)], limit=True)).to_pandas()
    assert [*pooled["seeds"]] == [6, 6, 6]
    shared = [key for key in whole if key in pooled]
    assert {"final_accuracy_min", "speedup_vs_best_low", "efficiency_high"} <= {*shared}
    assert whole.loc["dsgd ring", shared].notna().all()
    assert [*pooled.loc["dsgd", shared]] == [*whole.loc["dsgd ring", shared]]


def test_runs_of_one_seed_are_not_pooled(tmp_path: Path) -> None:
    table = decentral.SweepResult(compare(tmp_path / "a"), compare(tmp_path / "b")).to_pandas()
    assert [*table["run"]] == ["a", "a", "b", "b"]


def test_a_free_network_scales_on_the_ideal_line(scaling: decentral.SweepResult) -> None:
    table = scaling.to_pandas()
    assert [*table["nodes"]] == [1, 1, 4, 4]
    assert [*table["throughput"]] == pytest.approx([12, 12, 48, 48])
    assert [*table["scaling_of_throughput"]] == pytest.approx([1, 1, 4, 4])
    assert table["scaling_to_target"][3] == table["seconds_to_target"][1] / table["seconds_to_target"][3]
    lines = scaling.plot("scaling_of_throughput", "nodes").axes[0].lines
    assert [line.get_xydata().round(6).tolist() for line in lines] == [[[1, 1], [4, 4]]] * 3
    page = (scaling.folder / "report.html").read_text()
    Checker(page)
    for text in ("Strong scaling: speed-up to the target", "Bytes to target against nodes", LABEL):
        assert text in html.unescape(page)


@pytest.mark.parametrize(("count", "text"), [(1, "1 more plot is omitted"), (2, "2 more plots are omitted")])
def test_omitted_plots_are_counted(
    scaling: decentral.SweepResult, count: int, text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joint_page, "choose_panels", lambda table, _: (choose_panels(table)[0][:1], count))
    copies = [shutil.copytree(scaling.folder / name, tmp_path / name) for name in ("n1", "n4")]
    assert text in decentral.SweepResult(*copies).write_report().read_text()


@pytest.mark.parametrize(
    ("y", "x", "line"), [("speed", "nodes", "no result 'speed'"), ("throughput", "lr", "no swept")]
)
def test_what_was_not_measured_cannot_be_drawn(scaling: decentral.SweepResult, y: str, x: str, line: str) -> None:
    with pytest.raises(ConfigError, match=line):
        scaling.plot(y, x)


def test_labels_stay_text_and_fonts_are_embedded(scaling: decentral.SweepResult) -> None:
    files = scaling.folder / "report-files"
    with (files / "results.csv").open(newline="", encoding="utf-8") as file:
        assert [row["method"] for row in csv.DictReader(file)] == ["dsgd", f"'{LABEL}"] * 2
    assert escape(LABEL) in (files / "table-final_accuracy.tex").read_text()
    assert escape(r"5% a_b \x") == r"5\% a\_b \textbackslash{}x"
    figures = [path.read_bytes() for path in files.glob("*.pdf")]
    assert figures
    assert all(b"/FontFile2" in figure and b"/Type3" not in figure for figure in figures)


@pytest.mark.long
@pytest.mark.skipif(not (shutil.which("pdflatex") and shutil.which("pdftotext")), reason="needs pdflatex and pdftotext")
def test_the_latex_compiles_and_prints_a_label_as_it_is(scaling: decentral.SweepResult) -> None:
    files = scaling.folder / "report-files"
    done = subprocess.run(["pdflatex", "-halt-on-error", "report.tex"], cwd=files, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout.decode(errors="replace")[-2000:]
    text = subprocess.run(
        ["pdftotext", "report.pdf", "-"], cwd=files, capture_output=True, text=True, check=True
    ).stdout
    (files / "report.pdf").unlink()
    assert r'\input{x} $\y$ <i> "q" -- [z] α' in text


def test_a_graph_is_drawn_as_pdf(decentral: Command, tmp_path: Path) -> None:
    assert decentral("topology", "show", "ring", "--nodes", "4", "-o", "ring.pdf").code == 0
    assert b"/FontFile2" in (tmp_path / "ring.pdf").read_bytes()
