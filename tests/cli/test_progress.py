"""Progress in a log: lines at a steady pace, whatever the pace of rounds, evaluations and runs."""

import pytest

from decentral.experiment.report.budget_progress import show_budget_progress
from decentral.experiment.report.progress import show_activity, show_progress
from decentral.experiment.results.comparison import Evaluation
from tests.experiment.report.sketches import Sketch


class Clock:
    """The seconds that the test says."""

    def __init__(self) -> None:
        self.now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    found = Clock()
    monkeypatch.setattr("decentral.experiment.report.progress.monotonic", found)
    monkeypatch.setattr("decentral.experiment.report.budget_progress.monotonic", found)
    return found


def evaluations(rounds: int) -> list[Evaluation]:
    """One every 10 rounds, from round 0 on."""
    return Sketch("dsgd").run(0, nodes=2, rounds=rounds, score="accuracy")


def read_lines(capsys: pytest.CaptureFixture[str]) -> list[str]:
    return [" ".join(line.split()[1:5]).rstrip(":") for line in capsys.readouterr().err.splitlines()]


def test_a_run_with_rare_evaluations_shows_its_rounds(clock: Clock, capsys: pytest.CaptureFixture[str]) -> None:
    first, last = evaluations(10)
    with show_progress(10) as progress:
        progress("a", first)
        for round in range(10):
            progress("a", round)
            clock.now_s += 4
        progress("a", last)
    assert read_lines(capsys) == ["a: round 0 loss", "a: round 3", "a: round 6", "a: round 9", "a: round 10 loss"]


def test_fast_runs_get_a_line_each(clock: Clock, capsys: pytest.CaptureFixture[str]) -> None:
    """Their last evaluation, and for the first one its beginning."""
    with show_progress(200) as progress:
        for name in "abc":
            for evaluation in evaluations(200):
                progress(name, evaluation)
                progress(name, evaluation.round)
                clock.now_s += 0.01
    expected = ["a: round 0 loss", *(f"{name}: round 200 loss" for name in "abc")]
    assert read_lines(capsys) == expected


def test_an_evaluation_waits_for_its_line(clock: Clock, capsys: pytest.CaptureFixture[str]) -> None:
    rows = evaluations(30)
    with show_progress(30) as progress:
        progress("a", rows[0])
        clock.now_s += 1
        progress("a", rows[1])
        clock.now_s += 10
        progress("a", 15)
        progress("a", 16)
        assert read_lines(capsys) == ["a: round 0 loss", "a: round 10 loss"]


def test_only_one_rank_shows_rounds(clock: Clock, capsys: pytest.CaptureFixture[str]) -> None:
    """Another one shows evaluations if the first has failed."""
    with show_progress(10, shown=False) as progress:
        progress("a", 5)
        progress("a", evaluations(10)[1])
    assert read_lines(capsys) == ["a: round 10 loss"]


def run_two_budgets(clock: Clock) -> None:
    """Report two runs of 100 s, which have a round each second and an evaluation after 50 s."""
    evaluation = evaluations(10)[1].model_copy(update={"accuracy": 0.5})
    with show_budget_progress(2, 100.0) as progress:
        for name in "ab":
            for round in range(100):
                progress(name, evaluation if round == 50 else round)
                clock.now_s += 1


def test_a_log_gets_the_bar_of_a_comparison_at_each_run_and_each_minute(
    clock: Clock, capsys: pytest.CaptureFixture[str]
) -> None:
    run_two_budgets(clock)
    assert capsys.readouterr().err.splitlines() == [
        "[--------------------]   0%  run 1 of 2: a",
        "[######--------------]  30%  run 1 of 2: a, accuracy 0.5000",
        "[##########----------]  50%  run 2 of 2: b",
        "[################----]  80%  run 2 of 2: b, accuracy 0.5000",
    ]


def test_a_terminal_has_one_bar_for_a_comparison(
    clock: Clock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    run_two_budgets(clock)
    shown = capsys.readouterr().err
    assert " 99%  run 2 of 2: b" in shown
    assert shown.count("\n") <= 1


@pytest.mark.parametrize("is_terminal", [False, True])
def test_an_activity_is_shown_and_leaves_no_line_on_a_terminal(
    is_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)
    with show_activity("simulating"):
        pass
    shown = capsys.readouterr()
    assert "simulating" in shown.err
    assert not shown.out
    erase_line = "\x1b[2K"
    assert shown.err.endswith(erase_line) == is_terminal
