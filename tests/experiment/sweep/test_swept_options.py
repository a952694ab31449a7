"""A method has one row in a sweep of its options, and the sweep a short verdict."""

import csv
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import decentral as api
from decentral.experiment.report import joint_page, page
from decentral.experiment.report.grids import build_grids
from decentral.experiment.report.joint_report import JointReport, read_joint_report
from decentral.experiment.results.reading import read_evaluations
from decentral.experiment.sweep.cells import list_cells
from decentral.experiment.sweep.folder import SweepFolder
from decentral.topology.drawing.picture import Picture
from tests.cli.conftest import Command
from tests.experiment.report.sketches import repeat_seeds
from tests.experiment.report.verdicts import LONG, assert_fits
from tests.experiment.sweep.base_file import BASE

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
DELAYED = {"name": "delayed-dsgd", "delay": 0}
TOP_K = {"name": "choco", "consensus_step": 0.5, "compression": {"name": "top-k", "fraction": 0.5}}


def run_sweep(path: Path, **settings: Any) -> Path:
    """Leave the folder of a finished sweep, whose cells run in this process."""
    cells = list_cells(api.load(BASE | {"baselines": []} | settings))
    folder = SweepFolder.create(path, "swept", "decentral sweep", cells, None, continues=False)
    for cell, planned in zip(cells, folder.plan.cells, strict=True):
        given = cell.experiment.model_dump(mode="json", exclude_unset=True)
        api.speedup(given, simulated=True, out=folder.locate_comparison(planned))
        folder.write_outcome(planned)
    return path


def read_with_six_seeds(*folders: Path) -> JointReport:
    report = read_joint_report(folders)
    return replace(report, points=[replace(each, comparison=repeat_seeds(each.comparison)) for each in report.points])


def test_a_swept_option_gives_one_row_everywhere(decentral: Command, tmp_path: Path) -> None:
    """The label has the option's value, so rows by label would make each cell another method."""
    folder = run_sweep(tmp_path / "run", algorithm=DELAYED, sweep={"algorithm.delay": [0, 2]})
    table, *_, verdict = decentral("report", "run").out.split("\n\n")
    assert [row.split()[0] for row in table.splitlines()[2:]] == ["delayed-dsgd"]
    assert "\N{EN DASH}" not in table
    assert verdict.startswith("No difference shown in the 2 comparisons.\nThat needs 6 seeds of each; found 1.")
    files = folder / "report-files"
    with (files / "results.csv").open() as file:
        assert [row["method"] for row in csv.DictReader(file)] == ["delayed-dsgd"] * 2
    assert (files / "table-final_accuracy.tex").read_text().count("delayed-dsgd") == 1
    assert "final accuracy" in (page := (folder / "report.html").read_text())
    assert "(averaged model)</text>" in page


@pytest.mark.parametrize(
    ("settings", "names"),
    [
        ({"algorithm": TOP_K, "sweep": {"algorithm.compression.fraction": [0.1, 0.5]}}, ["choco top-k"] * 2),
        (
            {"algorithm": DELAYED, "compare": [{"algorithm": DELAYED}], "sweep": {"algorithm.delay": [0, 2]}},
            ["delayed-dsgd", "delayed-dsgd delay=0"] * 2,
        ),
        (
            {"compare": [{"algorithm": "dsgd"}], "algorithm": {"name": "dsgd"}, "sweep": {"algorithm.every": [1, 2]}},
            ["dsgd ring", "dsgd ring 2"] * 2,
        ),
        ({"sweep": {"algorithm": ["dsgd", "qg-dsgdm"]}}, ["dsgd", "qg-dsgdm"]),
    ],
    ids=["nested", "beside a fixed one", "beside the default", "other methods"],
)
def test_each_method_keeps_its_own_row(settings: Any, names: list[str], tmp_path: Path) -> None:
    rows = read_joint_report([run_sweep(tmp_path / "run", **settings)]).table.rows
    assert [row.method.replace(" ring", "") for row in rows] == [name.replace(" ring", "") for name in names]


def test_the_verdict_of_a_sweep_takes_four_lines(tmp_path: Path) -> None:
    settings = {"label": f"a {LONG}", "baselines": [{"algorithm": "allreduce", "label": f"b {LONG}"}]}
    settings |= {"clock": {"gradient_s": 1}, "target": 0.2, "evaluate_every": 2, "optimizer": {"lr": 1.0}}
    swept = {"clock.latency_s": [0.001, 1.0], "partition": [{"name": "dirichlet", "alpha": 100.0}]}
    report = read_with_six_seeds(run_sweep(tmp_path / "run", **settings, sweep=swept))
    speedups = [row.estimates["speedup_vs_best"].median for row in report.table.rows if not row.baseline]
    first, second, *_ = report.verdict.sentences
    assert first.startswith(
        f"a {LONG} at latency_s=1.0 is {max(speedups):.2f}x as fast as the best baseline there (95%"
    )
    assert second == "Decentralized methods win 1 of 2 comparisons, and baselines 0."
    assert assert_fits(report.verdict)[-1] == "Nothing was tuned here."


TIMED = {"clock": {"gradient_s": 1}, "target": 0.12, "evaluate_every": 1, "optimizer": {"lr": 1.0}}
TIMED |= {"baselines": [{"algorithm": "allreduce"}]}


def test_a_single_node_is_left_out_of_the_verdict_on_speedups(tmp_path: Path) -> None:
    """Its cell has no communication, so its 1.00x would be the highest speed-up."""
    slow_links = {"clock": {"gradient_s": 1, "latency_s": 1}}
    report = read_with_six_seeds(run_sweep(tmp_path / "run", **TIMED | slow_links, sweep={"nodes": [1, 3]}))
    assert report.verdict.sentences[0].startswith("dsgd at nodes=3 is ")
    assert " of 1 comparison" in report.verdict.sentences[1]
    assert [line.partition(": ")[0] for line in report.describe_networks()][:2] == ["nodes=1", "nodes=3"]


def test_a_report_of_two_networks_says_which_run_had_which(tmp_path: Path) -> None:
    settings = BASE | TIMED | {"nodes": 4, "topology": {"name": "edges", "edges": [[0, 1], [1, 2], [2, 3]]}}
    on_graph = {"clock": {"gradient_s": 1, "network": "graph"}, "limit": True, "budget_s": 4}
    api.speedup(settings, simulated=True, out=tmp_path / "a")
    api.speedup(settings | on_graph, simulated=True, out=tmp_path / "b")
    report = read_with_six_seeds(tmp_path / "a", tmp_path / "b")
    lines = report.describe_networks()
    assert [line[:3] for line in lines] == ["a: ", "b: ", "a: ", "b: "]
    assert re.search(r"only the 3 edges of graph \w{4},", lines[1])
    assert "All methods ran on the edges of graph " in lines[3]
    grid = build_grids(report.table)[0]
    assert grid.title.endswith("by clock.network; limit and budget_s differ too")
    assert grid.titles == ["all-pairs", "graph"]
    verdict = " ".join(assert_fits(report.verdict))
    assert re.search(r"edges in a and dsgd .* in b tie in time", verdict)
    assert "ideal all-reduce" not in verdict
    assert "…" not in verdict


def test_each_point_has_curves_over_the_seeds_of_its_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = []
    monkeypatch.setattr(joint_page, "choose_panels", lambda *_: ([], 0))
    monkeypatch.setattr(page, "draw_curves", lambda series, *_, **__: drawn.append(series[0].values) or Picture())
    folder = run_sweep(tmp_path / "run", sweep={"batch_size": [4, 8], "seed": [0, 1]})
    text = joint_page.write_joint_page(read_joint_report([folder]), ["test_loss"]).read_text()
    assert "against rounds (batch_size=8)" in text
    assert (folder / "report-files" / "figure-test_loss-round-2.pdf").exists()
    recorded = [read_evaluations(path)[-1].test_loss for path in folder.glob("cells/*/*/seed-*/metrics.jsonl")]
    assert len({*recorded}) == 4
    assert {loss for values in drawn for loss in values["test_loss"][:, -1]} == {*recorded}
    drawn.clear()
    joint_page.write_joint_page(read_joint_report([*folder.glob("cells/*/")]), ["test_loss"])
    assert {loss for values in drawn for loss in values["test_loss"][:, -1]} == {*recorded}
