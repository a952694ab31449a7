"""From evaluations to compared numbers, by hand."""

import pytest

from decentral.config import Metric
from decentral.experiment.results.comparison import SeedResult
from decentral.experiment.results.speedups import add_speedups
from decentral.experiment.results.summary import _spread, summarize_run
from tests.experiment.results.metric_rows import row

ROWS = [row(0, 0.1, [0.1, 0.1]), row(10, 0.96, [0.97, 0.9]), row(20, 0.97, [0.97, 0.95]), row(30, 0.9, [0.9, 0.8])]


def result(seconds: float | None, seed: int = 0) -> SeedResult:
    return summarize_run(seed, ".", [], None, None).model_copy(update={"seconds_to_target": seconds})


def test_the_target_is_met_when_every_node_meets_it() -> None:
    """A model that no node holds, the average, may be there much sooner: at round 10 here."""
    found = summarize_run(0, ".", ROWS, 0.95, None)
    assert (found.rounds_to_target, found.seconds_to_target, found.bytes_to_target) == (20, 2.0, 4000)
    assert (found.final_accuracy, found.worst_node_accuracy, found.bytes_per_node) == (0.9, 0.8, 6000)


def test_a_test_loss_is_met_from_above() -> None:
    rows = [line.model_copy(update={"accuracy": None, "node_accuracy": None}) for line in ROWS]
    assert summarize_run(0, ".", rows, 2.0, None).rounds_to_target == 0
    assert summarize_run(0, ".", rows, 1.5, None).rounds_to_target is None


def test_the_dead_have_no_part_in_what_is_reached() -> None:
    dead = {"node_test_loss": [1.0, None], "bytes_sent": [700, None]}
    last = ROWS[1].model_copy(update={"node_accuracy": [0.97, None], **dead})
    found = summarize_run(0, ".", [ROWS[0], last], 0.95, None)
    assert (found.rounds_to_target, found.worst_node_accuracy, found.bytes_per_node) == (10, 0.97, 700)
    lost = last.model_copy(update={"accuracy": None, "node_accuracy": None})
    assert summarize_run(0, ".", [lost], 1.5, None).rounds_to_target == 10


@pytest.mark.parametrize(
    ("better", "target", "round", "worst"), [("higher", 4, 20, 2), ("lower", 4, 20, 5), ("lower", 3, None, 5)]
)
def test_a_target_may_be_one_of_the_users_own_score(better: str, target: float, round: int | None, worst: int) -> None:
    scores = [[1, 9], [3, 6], [4, 4], [5, 2]]
    rows = [line.model_copy(update={"node_metric": own}) for line, own in zip(ROWS, scores, strict=True)]
    metric = Metric.model_validate({"name": "own:f", "better": better, "target": target})
    found = summarize_run(0, ".", rows, None, None, metric=metric)
    assert (found.rounds_to_target, found.worst_node_metric) == (round, worst)


def test_a_node_without_a_score_is_the_worst() -> None:
    """A metric may refuse what a diverged node predicts."""
    last = ROWS[0].model_copy(update={"metric": 0.9, "node_metric": [None, 0.9]})
    found = summarize_run(0, ".", [last], None, None, metric=Metric(name="own:f", target=0.5))
    assert (found.rounds_to_target, found.worst_node_metric) == (None, None)


def test_no_target_and_a_failed_run_reach_nothing() -> None:
    assert summarize_run(0, ".", ROWS, None, None).rounds_to_target is None
    failed = summarize_run(0, ".", ROWS, 0.95, "diverged")
    assert (failed.rounds_to_target, failed.final_accuracy, failed.seconds) == (None, None, None)


def test_a_speedup_is_over_the_fastest_baseline_of_the_same_seed() -> None:
    runs = [result(2.0, 0), result(4.0, 1), result(None, 2), result(1.0, 3)]
    baseline = [result(6.0, 0), result(5.0, 0), result(2.0, 1), result(3.0, 2), result(None, 3)]
    found = [run.speedup_vs_allreduce for run in add_speedups(runs, baseline, [])]
    assert found == [2.5, 0.5, None, None]
    assert all(run.speedup_vs_ddp is None for run in add_speedups(runs, baseline, []))


@pytest.mark.parametrize(
    ("name", "values", "expected"),
    [
        ("seconds_to_target", [3.0, None, 1.0], (1.0, 3.0, None)),
        ("seconds_to_target", [None, None, 1.0], (1.0, None, None)),
        ("final_accuracy", [0.5, None, 0.9], (None, 0.5, 0.9)),
        ("seconds_to_target", [1.0, 2.0], (1.0, 1.5, 2.0)),
        ("speedup_vs_ddp", [3.0, None, 1.0], (None, 1.0, 3.0)),
        ("speedup_vs_ddp", [None, None], (None, None, None)),
    ],
)
def test_who_did_not_get_there_counts_as_the_worst(
    name: str, values: list[float | None], expected: tuple[float | None, ...]
) -> None:
    assert tuple(_spread(values, name).model_dump().values()) == expected
