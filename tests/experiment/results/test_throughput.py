"""How fast each node got on, by hand and from runs on a virtual clock."""

import json
from pathlib import Path
from typing import Any

import pytest

from decentral.config.loading import load_experiment
from decentral.experiment.comparison.compare import compare_simulated
from decentral.experiment.results.comparison import (
    COMPARISON_FILE,
    AsynchronousProgress,
    Comparison,
    Evaluation,
    SeedResult,
    ThroughputSpread,
)
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.results.summary import summarize_run
from decentral.experiment.results.throughput import compute_throughputs, has_unequal_speeds, summarize_throughput
from tests.algorithms.contract.small_experiments import DIGITS, prepared
from tests.experiment.results.metric_rows import row

CLOCK: dict[str, Any] = {"gradient_s": [0.5, 0.125, 0.125, 0.125], "latency_s": 0.01}
SWIFT: dict[str, Any] = {
    "algorithm": "swift",
    "clock": CLOCK,
    "compare": [{"algorithm": "dsgd"}],
    "baselines": [],
    "diagnostics": [],
}
TIMED: dict[str, Any] = {"duration_s": 2.0, "evaluate_every_s": 1.0, "rounds": 4, "evaluate_every": 2}
COUNTED: dict[str, Any] = {"rounds": 4, "evaluate_every": 2}


def free(steps: list[int], seconds: list[float] | None) -> Evaluation:
    went = AsynchronousProgress(steps=steps, staleness=[[3, 1], []], seconds=seconds)
    return row(20, 0.9, [0.9, 0.9]).model_copy(update={"free_run": went})


def paced(steps_per_second: list[float | None] | None, staleness: list[list[int]] | None = None) -> SeedResult:
    found = {"steps_per_second": steps_per_second, "staleness": staleness}
    return summarize_run(0, ".", [], None, None).model_copy(update=found)


def compared(folder: Path, *changes: dict[str, Any]) -> Comparison:
    prepared(folder, DIGITS, SWIFT, *changes)
    experiment = load_experiment(folder / "experiment.yaml").experiment
    return compare_simulated(experiment, folder / "run", "a command", lambda *_: None)


def test_in_rounds_all_nodes_are_as_fast_as_the_slowest_and_the_dead_have_no_pace() -> None:
    last = row(20, 0.9, [0.9, 0.9])  # 2 s
    assert compute_throughputs(last, None) == [10.0, 10.0]
    assert compute_throughputs(last, 2) == [10.0, 10.0]
    assert compute_throughputs(last, 100) == [500.0, 500.0], "the model walks: 50 visits a round for each of two nodes"
    assert compute_throughputs(last.model_copy(update={"bytes_sent": [7, None]}), 2) == [10.0, None]
    assert compute_throughputs(row(0, 0.1, [0.1, 0.1]), 2) is None


def test_in_a_free_run_each_node_has_its_own_steps_and_seconds() -> None:
    assert compute_throughputs(free([30, 3], [2.0, 3.0]), 2) == [15.0, 1.0]
    assert compute_throughputs(free([30, 3], None), 2) == [15.0, 1.5], (
        "older records have the slowest node's seconds alone"
    )


def test_three_nodes_stand_for_all_each_the_median_over_the_seeds() -> None:
    runs = [paced([5.0, None, 1.0, 6.0]), paced([7.0, 2.0, 8.0]), paced(None), paced([9.0])]
    assert summarize_throughput(runs) == ThroughputSpread(slowest=2.0, median=7.0, fastest=8.0)
    assert summarize_throughput([paced(None), paced([None])]) is None


def test_a_run_that_failed_has_neither_pace_nor_staleness() -> None:
    found = summarize_run(0, ".", [free([30, 3], [2.0, 3.0])], None, None)
    assert (found.steps_per_second, found.staleness) == ([15.0, 1.0], [[3, 1], []])
    failed = summarize_run(0, ".", [free([30, 3], [2.0, 3.0])], None, "diverged")
    assert (failed.steps_per_second, failed.staleness) == (None, None)


@pytest.mark.parametrize("ends", [TIMED, COUNTED])
def test_one_slow_node_slows_rounds_alone_whether_a_run_ends_by_time_or_by_steps(
    ends: dict[str, Any], tmp_path: Path
) -> None:
    found = compared(tmp_path, ends)
    swift, dsgd = found.methods
    assert found.unequal
    assert (swift.staleness_counts, dsgd.staleness_counts) == ("a node's own steps since it arrived", None)
    assert swift.per_seed[0].steps_per_second == pytest.approx([2.0, 8.0, 8.0, 8.0], rel=1e-3)
    assert dsgd.per_seed[0].steps_per_second == pytest.approx([2.0] * 4, rel=0.05)
    last = json.loads((tmp_path / "run/00-swift-ring/seed-0/metrics.jsonl").read_text().splitlines()[-1])["free_run"]
    assert swift.per_seed[0].staleness == last["staleness"]
    assert [sum(counts) > 0 for counts in last["staleness"]] == [True] * 4
    assert dsgd.per_seed[0].staleness is None


def test_without_a_clock_there_is_no_pace(tmp_path: Path) -> None:
    (dsgd,) = compared(tmp_path, {"algorithm": "dsgd", "compare": [], "clock": None, "rounds": 2}).methods
    assert dsgd.pace is None
    assert dsgd.per_seed[0].steps_per_second is None


def test_older_documents_are_read(tmp_path: Path) -> None:
    compared(tmp_path, COUNTED)
    path = tmp_path / "run" / COMPARISON_FILE
    document = json.loads(path.read_text())
    for method in document["methods"]:
        for part, keys in (
            (method, ["pace", "staleness_counts"]),
            (method["per_seed"][0], ["steps_per_second", "staleness"]),
        ):
            for key in keys:
                del part[key]
    del document["unequal"]
    path.write_text(json.dumps(document))
    found = read_comparison(path)
    assert not found.unequal
    assert [method.steps_per_second for method in found.methods] == [None, None]


UNEQUAL: dict[str, tuple[bool, dict[str, Any]]] = {
    "alike": (False, {"clock": {"gradient_s": [0.1] * 4}}),
    "random alike": (False, {"clock": {"varies": "exponential"}}),
    "times": (True, {"clock": CLOCK}),
    "the clock's straggler": (True, {"clock": {"stragglers": [{"node": 1, "slowdown": 2}]}}),
    "a straggler": (True, {"stragglers": [{"node": 1, "slowdown": 2}]}),
    "a crash": (True, {"clock": {"crashes": [{"node": 1, "from_s": 1, "until_s": 2}]}}),
    "batches": (True, {"batch_size": [8, 8, 8, 16]}),
    "equal batches": (False, {"batch_size": [8] * 4}),
}


@pytest.mark.parametrize("case", UNEQUAL)
def test_what_makes_nodes_unequal(case: str, tmp_path: Path) -> None:
    unequal, changes = UNEQUAL[case]
    prepared(tmp_path, DIGITS, {"algorithm": "dsgd"}, {"clock": None}, changes)
    experiment = load_experiment(tmp_path / "experiment.yaml").experiment
    assert has_unequal_speeds(experiment, "virtual") is unequal
    if "clock" in changes:
        assert not has_unequal_speeds(experiment, "wall"), "processes have no virtual time"
