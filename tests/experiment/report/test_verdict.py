"""The verdict and the table compare with DDP and with the best centralized method, and claim only what seeds show."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from decentral.experiment.report.columns import select_columns
from decentral.experiment.report.console import print_captioned
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.report.tables import build_rows
from decentral.experiment.report.terminal_table import build_comparison_table
from decentral.experiment.results.comparison import COMPARISON_FILE, Comparison
from decentral.experiment.results.reading import read_comparison
from tests.experiment.report.contenders import DDP, OURS, RIVAL, SIX
from tests.experiment.report.sketches import EVERY, Sketch, list_caveats, printed, write_comparison

GOAL = r"ours reached 93.0% test accuracy in [\d.]+ s of wall time\. It"
INTERVAL = r"95% CI [\d.]+( – [\d.]+)?"


@pytest.mark.parametrize(
    ("round_s", "outcome"),
    [
        (0.04, rf"is [345]\.\d\dx as fast as the best baseline, rival \({INTERVAL}\)"),
        (0.01, rf"ties with the best baseline, rival \([01]\.\d\dx; {INTERVAL}\)"),
        (0.0025, rf"is slower than the best baseline, rival \(0\.[23]\dx; {INTERVAL}\)"),
    ],
    ids=["win", "tie", "loss"],
)
def test_the_verdict_names_both_baselines(round_s: float, outcome: str, tmp_path: Path) -> None:
    comparison = write_comparison(tmp_path, [OURS, replace(RIVAL, round_s=round_s), DDP], seeds=SIX)
    required = rf"{GOAL} is ([89]|1[012])\.\d+x as fast as DDP \({INTERVAL}\)\. It {outcome}\."
    assert re.fullmatch(required, build_verdict(comparison).answer)
    assert [column.title for column in select_columns(comparison)[-2:]] == ["Speed-up vs DDP", "Speed-up vs rival"]
    ours, *baselines = build_rows(comparison)
    assert ours.cells[-1].spread.endswith("tie") == (round_s == OURS.round_s)
    assert [row.cells[-1].spread for row in baselines if row.name == "rival"] == [""]


@pytest.mark.parametrize(
    ("baselines", "ending"),
    [
        ([DDP], r"time\. It is [\d.]+x as fast as DDP \([^()]*\)\."),
        ([DDP, replace(RIVAL, round_s=1.0)], r"time\. It is [\d.]+x as fast as the best baseline, DDP \([^()]*\)\."),
        ([replace(RIVAL, round_s=1.0)], r"as fast as rival \(.*\)\."),
        ([], r" in [\d.]+ m?s of wall time\. No baseline was run\."),
    ],
    ids=["DDP alone", "DDP is the best", "no DDP", "no baseline"],
)
def test_the_verdict_says_which_baseline_is_missing(baselines: list[Sketch], ending: str, tmp_path: Path) -> None:
    comparison = write_comparison(tmp_path, [OURS, *baselines], seeds=SIX)
    assert re.search(f"{ending}$", build_verdict(comparison).answer)
    assert ("DDP was not run." in list_caveats(comparison)) == (bool(baselines) and DDP not in baselines)
    assert sum(column.title.startswith("Speed-up") for column in select_columns(comparison)) == min(len(baselines), 1)


def test_few_seeds_show_neither_a_win_nor_a_best_value(tmp_path: Path) -> None:
    comparison = write_comparison(tmp_path, [OURS, DDP])
    assert build_verdict(comparison).sentences == [
        "No difference shown in time to 93.0% test accuracy.",
        "That needs 6 seeds of each; found 3.",
    ]
    assert not any(cell.best for row in build_rows(comparison) for cell in row.cells)


def test_verdicts_without_a_speedup(tmp_path: Path) -> None:
    assert build_verdict(write_comparison(tmp_path / "none", target=0.999)).answer.startswith("No method reached")
    worse = replace(OURS, name="worse", ceiling=0.5)
    scored = build_verdict(write_comparison(tmp_path / "open", [OURS, worse], target=None, seeds=SIX)).answer
    assert re.fullmatch(rf"Best accuracy after 300 rounds: ours \(lead 4[67]\.\d%; {INTERVAL}\)\.", scored)
    lost = build_verdict(write_comparison(tmp_path / "lost", [worse, DDP], seeds=SIX)).sentences
    assert lost == [
        "No decentralized method reached 93.0% test accuracy.",
        "worse is slower than DDP (0 of 6 seeds got there, against 6).",
    ]
    untimed = write_comparison(tmp_path / "untimed", [OURS, DDP, replace(RIVAL, rate=0.2)], clock="none", seeds=SIX)
    required = r"ours reached .* in \d+ rounds\. It ties with DDP .* It is slower than the best baseline, rival \(0\..*"
    assert re.fullmatch(required, build_verdict(untimed).answer)


def list_marks(comparison: Comparison) -> dict[str, str]:
    """Return the name of the marked method for each column that has one."""
    keys = [column.key for column in select_columns(comparison)]
    rows = build_rows(comparison)
    return {key: row.name for row in rows for key, cell in zip(keys, row.cells, strict=True) if cell.best}


def test_only_what_is_better_is_marked(tmp_path: Path) -> None:
    """A median may be the highest of its column by chance."""
    rival = replace(RIVAL, round_s=OURS.round_s, vectors=8)
    sketches = [replace(OURS, vectors=1), rival, replace(DDP, vectors=8)]
    tied = write_comparison(tmp_path / "tied", sketches, seeds=[*range(10)])
    assert list_marks(tied) == {"bytes_to_target": "ours"}
    won = list_marks(write_comparison(tmp_path / "won", [OURS, replace(rival, round_s=0.04), DDP], seeds=SIX))
    assert [won[key] for key in ("seconds_to_target", "speedup_over_ddp", "speedup_vs_best")] == ["ours"] * 3


def test_under_a_budget_lower_costs_are_not_marked(tmp_path: Path) -> None:
    """A method that fits few rounds into the budget sends few bytes, and ends early."""
    costs = {"bytes_per_node", "seconds"}
    sketches = [replace(OURS, vectors=1), replace(DDP, vectors=8)]
    comparison = write_comparison(tmp_path, sketches, seeds=[*range(12)], target=None)
    assert costs <= list_marks(comparison).keys()
    assert costs.isdisjoint(list_marks(comparison.model_copy(update={"budget_s": 3.0})))


def test_a_pipe_gets_one_table_of_80_columns(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    comparison = write_comparison(tmp_path, [*EVERY, replace(RIVAL, round_s=0.005)], seeds=SIX)
    print_captioned(build_comparison_table(comparison))
    text = capsys.readouterr().out
    assert max(map(len, text.splitlines())) <= 80
    assert (text.count("Method"), text.count("Speed-up"), text.count("dsgd on torus")) == (1, 2, 1)
    assert "The report has details and more columns." in " ".join(text.split())
    assert "more columns" not in printed(comparison, 200)


def test_a_document_of_an_earlier_release_gets_the_speedup_over_ddp(tmp_path: Path) -> None:
    comparison = write_comparison(tmp_path, [OURS, RIVAL, DDP])
    earlier = comparison.model_dump_json(exclude={"methods": {"__all__": {"over_ddp"}}})
    (tmp_path / COMPARISON_FILE).write_text(earlier)
    assert read_comparison(tmp_path / COMPARISON_FILE).methods[0].over_ddp == comparison.methods[0].over_ddp is not None
