"""The page and the table of a comparison, on synthetic runs that look like real ones."""

import re
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import networkx as nx
import pytest

from decentral.errors import ConfigError
from decentral.experiment.report.columns import select_columns, sort_by_importance
from decentral.experiment.report.figures import topology_svg
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.report.page import plan_main_curves, write_report
from decentral.experiment.report.quantities import format_value, in_bytes, in_seconds
from decentral.experiment.report.series import read_series
from decentral.experiment.report.tables import build_explanations, build_plain_rows, build_rows
from decentral.experiment.report.terminal_table import build_comparison_table
from decentral.experiment.results.comparison import (
    COMPARISON_FILE,
    AsynchronousProgress,
)
from decentral.experiment.results.reading import read_comparison, read_evaluations
from tests.experiment.report.sketches import (
    ALLREDUCE,
    DDP,
    EVERY,
    GOSSIP,
    GRAPHS,
    HOSTILE,
    Sketch,
    checked,
    of,
    printed,
    write_comparison,
)

DEAD = Sketch("too fast", topology="ring", fails_at={0: 40, 1: 30, 2: 50})


CASES: dict[str, dict[str, Any]] = {
    "usual": {},
    "one seed": {"seeds": [0]},
    "no target": {"target": None},
    "out of reach": {"target": 0.999},
    "no clock": {"clock": "none"},
    "no baseline": {"sketches": GOSSIP},
    "a method failed": {"sketches": [DEAD, *EVERY]},
    "all failed": {"sketches": [DEAD]},
    "regression": {"score": "test_loss", "target": 0.3},
    "hostile": {"sketches": [Sketch(HOSTILE, topology="ring"), DDP], "topologies": {HOSTILE: GRAPHS["ring"]}},
    "one node": {"nodes": 1, "topologies": {"ring": of(nx.empty_graph(1))}},
}


@pytest.mark.parametrize("case", [case for case in CASES if case != "no baseline"])  # whose curves are the usual ones
@pytest.mark.long_except("a method failed")
def test_page_and_terminal_say_every_number(case: str, tmp_path: Path) -> None:
    check_page_and_terminal(case, tmp_path)


@pytest.mark.parametrize("case", ["no baseline", "regression"])
@pytest.mark.usefixtures("blank_curves")
def test_tables_of_other_kinds_say_every_number(case: str, tmp_path: Path) -> None:
    check_page_and_terminal(case, tmp_path)


def check_page_and_terminal(case: str, tmp_path: Path) -> None:
    comparison = write_comparison(tmp_path, **CASES[case])
    page = checked(tmp_path, comparison)
    assert not list(tmp_path.glob(".report*"))
    assert "etwork lab" not in page
    assert 'id="between"' not in page  # for want of what is measured between nodes
    assert len(build_plain_rows(comparison)) == len(comparison.methods)
    columns = sort_by_importance(select_columns(comparison))
    for width, shown in ((80, columns[:3]), (240, columns)):
        lines = printed(comparison, width).splitlines()
        assert max(map(len, lines)) <= width
        words = {word for line in lines for word in line.split()}
        assert all(cell.text.split()[0] in words for row in build_rows(comparison, shown) for cell in row.cells)


@pytest.mark.usefixtures("blank_curves")
def test_the_network_lab_stands_above_the_numbers_that_it_made(tmp_path: Path) -> None:
    link = {"hosts": 16, "rate_bit_s": 1e8, "latency_s": 0.01, "jitter_s": None, "loss": 0.001}
    comparison = write_comparison(tmp_path / "lab", [ALLREDUCE], network=link, topologies={})
    told = "16 hosts, 100 Mbit/s each way, 10 ms one way, 0.1% of packets lost"
    assert f"<dt>Network lab</dt><dd>{told}</dd>" in checked(tmp_path / "lab", comparison)
    assert build_comparison_table(comparison).heading == f"network lab: {told}"


def test_what_was_measured_between_nodes_is_drawn_and_nothing_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentral.experiment.report.page.plan_main_curves", lambda *_: [])
    comparison = write_comparison(tmp_path, [GOSSIP[0], ALLREDUCE], rounds=30, topologies={"ring": GRAPHS["ring"]})
    for metrics in tmp_path.glob("*/metrics.jsonl"):
        further = {"heterogeneity": 0.5, "disagreement": 0.1}
        lines = [row.model_copy(update=further).model_dump_json() for row in read_evaluations(metrics)]
        metrics.write_text("\n".join(lines) + "\n")
    page = checked(tmp_path, comparison)
    section = page[page.index('id="between"') : page.index('id="graphs"')]
    assert re.findall(r"<h3>(.*?)</h3>", section) == ["Heterogeneity ζ²", "Disagreement"]
    assert section.count("<svg") == 2


@pytest.mark.parametrize(
    ("target", "factor", "first"),
    [(0.93, 2, "accuracy-seconds"), (None, 2, "metric-seconds"), (None, 1, "test_loss-seconds")],
)
@pytest.mark.usefixtures("blank_curves")
def test_the_first_figure_has_the_score_of_the_verdict(
    target: float | None, factor: int, first: str, tmp_path: Path
) -> None:
    comparison = write_comparison(
        tmp_path, [ALLREDUCE], rounds=20, target=target, metric={"name": "own", "better": "lower"}
    )
    for metrics in tmp_path.glob("*/metrics.jsonl"):
        rows = [
            row.model_copy(update={"metric": factor * row.test_loss, "node_metrics": row.node_test_losses})
            for row in read_evaluations(metrics)
        ]
        metrics.write_text("".join(row.model_dump_json() + "\n" for row in rows))
    names = [figure.name for figure in plan_main_curves(comparison, read_series(tmp_path, comparison))]
    assert names[0] == first
    assert {name.partition("-")[0] for name in names} >= {"accuracy", "test_loss", "loss"}


def test_a_page_is_the_same_each_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decentral.experiment.report.page._choose_curves", lambda *_: [("round", "accuracy")])
    write_comparison(tmp_path, [ALLREDUCE], rounds=20, topologies={})
    page = write_report(tmp_path).read_text(encoding="utf-8")
    assert "<svg" in page
    assert write_report(tmp_path).read_text(encoding="utf-8") == page


def test_the_seeds_of_free_runs_are_drawn_together_though_their_mean_steps_differ(tmp_path: Path) -> None:
    """Aligned by these, each evaluation would stand alone, and one seed of three is too few to draw a curve."""
    write_comparison(tmp_path, [GOSSIP[0]])
    for seed, metrics in enumerate(sorted(tmp_path.glob("*/metrics.jsonl"))):
        went = AsynchronousProgress(steps=[1] * 16, staleness=[[]] * 16)
        rows = [
            row.model_copy(update={"round": row.round + seed, "free_run": went}) for row in read_evaluations(metrics)
        ]
        metrics.write_text("".join(row.model_dump_json() + "\n" for row in rows))
    (drawn,) = read_series(tmp_path, read_comparison(tmp_path / COMPARISON_FILE))
    assert drawn.values["round"].shape == (3, 31)
    assert drawn.values["round"][:, 1].tolist() == [10, 11, 12]


def test_users_strings_stay_text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decentral.experiment.report.page._plan_differences", lambda _: [])  # they have no legend
    comparison = write_comparison(tmp_path, **CASES["hostile"])
    page = checked(tmp_path, comparison)
    assert "<script" not in page
    assert "\x1b" not in page + printed(comparison, 120)
    assert page.count("&lt;script&gt;alert(1)&lt;/script&gt; $\\frac") >= 4 + 2  # each legend, the table, the heading


@pytest.mark.long
@pytest.mark.usefixtures("blank_curves")
def test_failures_and_what_was_not_reached_are_said(tmp_path: Path) -> None:
    comparison = write_comparison(tmp_path, [DEAD, Sketch("half", topology="ring", fails_at={1: 100}), *EVERY])
    page, text = checked(tmp_path, comparison), printed(comparison, 240)
    for words in ("3 of 3 seeds diverged", "1 of 3 seeds diverged", "diverged in round 40", "not reached"):
        assert words in page
        assert words in text


def test_methods_stand_in_the_order_in_which_they_reached_the_target(tmp_path: Path) -> None:
    sketches = [Sketch("never", topology="ring", ceiling=0.5), Sketch("less", topology="ring", ceiling=0.4)]
    sketches += [Sketch("late", topology="ring", rate=0.02), Sketch("dear", topology="ring", rate=0.1, round_s=1.0)]
    sketches += [Sketch("allreduce", "allreduce"), Sketch("ddp", "ddp", rate=0.05)]
    timed = write_comparison(tmp_path, sketches)
    assert [row.name for row in build_rows(timed)] == ["late", "dear", "never", "less", "ddp", "allreduce"]
    untimed = timed.model_copy(update={"clock": "none"})
    assert [row.name for row in build_rows(untimed)] == ["dear", "late", "never", "less", "ddp", "allreduce"]


@pytest.mark.usefixtures("blank_curves")
def test_torn_last_line_is_tolerated_and_nothing_else(tmp_path: Path) -> None:
    write_comparison(tmp_path, [ALLREDUCE], topologies={})
    metrics = tmp_path / "0-seed0" / "metrics.jsonl"
    whole = metrics.read_bytes()
    metrics.write_bytes(whole[:-20])
    assert len(read_evaluations(metrics)) == len(whole.splitlines()) - 1
    write_report(tmp_path)
    for spoiled in (b"", b"{}\n", whole[:-20] + b"\n", b"\xff\n", b'{"round": "x"}'):
        metrics.write_bytes(spoiled)
        with pytest.raises(ConfigError, match=r"0-seed0/metrics\.jsonl.*expected the output of `speedup`"):
            write_report(tmp_path)
    metrics.unlink()
    with pytest.raises(ConfigError, match=r"0-seed0/metrics\.jsonl: cannot be read \(No such file"):
        write_report(tmp_path)


@pytest.mark.parametrize("content", [b"", b"[]", b'{"experiment": 3}', b"\xff"])
def test_foreign_documents_are_named(content: bytes, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=rf"{COMPARISON_FILE}: cannot be read"):
        write_report(tmp_path)
    (tmp_path / COMPARISON_FILE).write_bytes(content)
    with pytest.raises(ConfigError, match=rf"{COMPARISON_FILE}: .*; expected"):
        write_report(tmp_path)


def test_runs_outside_the_folder_are_refused(tmp_path: Path) -> None:
    text = write_comparison(tmp_path).model_dump_json().replace('"0-seed0"', '"../elsewhere"')
    (tmp_path / COMPARISON_FILE).write_text(text)
    with pytest.raises(ConfigError, match=r"'\.\./elsewhere' is outside the comparison's folder"):
        write_report(tmp_path)


@pytest.mark.parametrize("graph", [nx.star_graph(9), nx.complete_graph(90), nx.hypercube_graph(4), nx.path_graph(70)])
@pytest.mark.long_except(every=4)
def test_graphs_are_drawn_the_same_every_time(graph: nx.Graph) -> None:
    drawing = topology_svg(of(graph), prefix="a", label="b")
    assert drawing == topology_svg(of(graph), prefix="a", label="b")
    assert all(element.get("id", "a-").startswith("a-") for element in ElementTree.fromstring(drawing).iter())


def test_units() -> None:
    assert [format_value(in_bytes, count) for count in (999, 999_999, 1.25e9)] == ["999 B", "1.0 MB", "1.2 GB"]
    assert [format_value(in_seconds, time) for time in (0.0123, 9.996, 4321.0)] == ["12.3 ms", "10.0 s", "4,321 s"]


@pytest.mark.long
def test_a_seed_that_never_gets_there_is_the_worst_of_its_method(tmp_path: Path) -> None:
    """If the two seeds that fail were left out, the third one's speed-up would make the method the best of all."""
    mostly = Sketch("mostly fails", topology="ring", rate=0.1, round_s=0.001, fails_at={0: 100, 1: 100})
    comparison = write_comparison(tmp_path, [mostly, *EVERY])
    method = next(each for each in comparison.methods if each.name == "mostly fails")
    assert (method.speedup_vs_ddp, method.spread["speedup_vs_ddp"].min) == (None, None)
    assert method.spread["speedup_vs_ddp"].max == method.per_seed[2].speedup_vs_ddp > 10
    row = next(each for each in build_rows(comparison) if each.name == "mostly fails")
    assert [cell.text for cell in row.cells[-2:]] == ["not reached by 2 of 3 seeds"] * 2
    assert [cell.spread.lstrip("0123456789.,") for cell in row.cells[-2:]] == [" ms", ""]
    assert not any(cell.best for cell in row.cells)
    assert row.name != build_rows(comparison)[0].name
    assert "not reached by 2 of 3 seeds" in checked(tmp_path, comparison)
    assert "mostly fails" not in build_verdict(comparison).answer


def test_older_documents_are_read_with_every_seed_counted(tmp_path: Path) -> None:
    mostly = Sketch("mostly fails", topology="ring", rate=0.1, fails_at={0: 100, 1: 100})
    found = write_comparison(tmp_path, [mostly, *EVERY])
    older = found.methods[0].model_copy(update={"speedup_vs_ddp": 16.0, "speedup": None})
    (tmp_path / COMPARISON_FILE).write_text(
        found.model_copy(update={"methods": [older, *found.methods[1:]]}).model_dump_json()
    )
    assert read_comparison(tmp_path / COMPARISON_FILE) == found


def test_a_baseline_that_never_gets_there_is_named(tmp_path: Path) -> None:
    sure = Sketch("sure", topology="ring", distance=0)
    comparison = write_comparison(tmp_path, [sure, Sketch("ddp", "ddp", fails_at={0: 40, 1: 40})])
    assert comparison.methods[0].speedup_vs_ddp is None
    assert build_rows(comparison)[0].cells[-1].text == "ddp not reached"
    assert "beats" not in build_verdict(comparison).answer
    never = Sketch("ddp", "ddp", fails_at=dict.fromkeys(range(6), 40))
    verdict = build_verdict(write_comparison(tmp_path / "six", [sure, never], seeds=[*range(6)]))
    assert verdict.sentences[-1] == "It beats ddp (6 of 6 seeds got there, against 0)."


def test_a_target_of_zero_is_a_target(tmp_path: Path) -> None:
    changes = {"target": 0.0, "target_model": "merged", "clock": "wall"}
    notes = build_explanations(write_comparison(tmp_path).model_copy(update=changes))
    assert any(note.startswith("Times include the final average") for note in notes)


@pytest.mark.long
@pytest.mark.usefixtures("blank_curves")
def test_the_caption_says_how_exactly_a_target_s_round_is_known(tmp_path: Path) -> None:
    comparison = write_comparison(tmp_path, evaluate_every=10)
    note = "Models are evaluated every 10 rounds, so a target may have been reached up to 9 rounds earlier."
    assert note in checked(tmp_path, comparison)
    assert "every 300 rounds" in build_explanations(comparison.model_copy(update={"evaluate_every": 1000}))[-1]
    methods = [method.model_copy(update={"speedup": None}) for method in comparison.methods]
    assert build_explanations(comparison.model_copy(update={"target": None, "methods": methods})) == []


def test_the_page_begins_with_pictures_and_any_curve_is_plotted_as_pdf_too(tmp_path: Path) -> None:
    write_comparison(tmp_path, sketches=[GOSSIP[0], ALLREDUCE], seeds=[0])
    with pytest.raises(ConfigError, match=r"found no curve 'los'; there are .*, loss"):
        write_report(tmp_path, ["los"])
    header = write_report(tmp_path, ["loss"]).read_text().partition("</header>")[0]
    assert [label.split()[:2] for label in re.findall('aria-label="(.*?)"', header)] == [
        ["Test", "accuracy"],
        ["Graph", f"{GOSSIP[0].topology}:"],
    ]
    assert "of training (seconds)" in header
    written = {file.stem for file in (tmp_path / "report-files").glob("*.pdf")}
    assert written > {f"figure-{y}-{x}" for y in ("loss", "test_loss") for x in ("seconds", "bytes_per_node")}
