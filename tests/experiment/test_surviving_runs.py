"""What is recorded of a run whose nodes die: figures over the living, by whichever of them is the first."""

from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from decentral.errors import LostBarrierError
from decentral.experiment.exporting.export import find_best_node
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.results.run_folder import MetricsWriter, read_metrics
from decentral.experiment.results.shared_record import SharedMetricsWriter
from decentral.experiment.run import _skip_failed_evaluations
from decentral.experiment.scoring.evaluation import Evaluator
from decentral.runtime.drivers.lockstep import LockstepDriver
from tests.experiment.results.metric_rows import row
from tests.experiment.scoring.diagnosed_runs import evaluated, prepared, scattered
from tests.support.event_log import EventLog


class Bereaved(LockstepDriver):
    """Hosts all nodes, of which one dies during the gather of so many, counted from 0; NaN stands for it from there."""

    dying, at, gathers = 0, 0, 0

    @property
    def living_nodes(self) -> tuple[int, ...]:
        return tuple(node for node in self.hosted_nodes if self.gathers <= self.at or node != self.dying)

    def gather(self, values: Mapping[int, list[float]], patience_s: float = 0.0) -> list[list[float]]:
        self.gathers += 1
        nothing = [torch.nan] * len(next(iter(values.values())))
        return [values[node] if node in self.living_nodes else nothing for node in self.hosted_nodes]

    def mean(self, vectors: Mapping[int, Tensor], weights: Mapping[int, float] | None = None) -> Tensor:
        return torch.stack([vectors[node] for node in self.living_nodes]).mean(0)


def rows_of(folder: Path, dying: int, at: int) -> tuple[list[Evaluation], Evaluation]:
    """What is observed of scattered models of which one dies, and what would be if none did."""
    ready = prepared(folder)
    objectives = {node: ready.task.build_objective(node) for node in range(4)}
    driver = Bereaved([one.gradient for one in objectives.values()])
    driver.dying, driver.at = dying, at
    seen: list[Evaluation] = []
    modules = {node: one.module for node, one in objectives.items()}
    models = scattered(ready, ready.task.initial_vector(), 0.1)
    Evaluator(ready.task, driver, modules, seen.append, ready.diagnostics, ready.topology)(0, 0.0, models, {})
    return seen, evaluated(ready, models)


def test_the_dead_have_no_entries_and_no_part_in_figures(tmp_path: Path) -> None:
    (found,), whole = rows_of(tmp_path, dying=2, at=0)
    assert found.living_nodes == [0, 1, 3]
    for of_nodes, expected in (
        (found.node_accuracy, whole.node_accuracy),
        (found.node_test_loss, whole.node_test_loss),
        (found.bytes_sent, whole.bytes_sent),
    ):
        assert of_nodes == [None if node == 2 else value for node, value in enumerate(expected or [])]
    assert found.accuracy_spread is not None
    assert found.accuracy_spread.min == min(found.accuracies) >= 0
    assert found.consensus_distance is not None
    assert found.heterogeneity is not None
    assert found.consensus_bound is None
    assert whole.consensus_bound is not None


def test_the_first_living_node_observes_and_the_next_one_again_where_that_died_of_it(tmp_path: Path) -> None:
    seen, _ = rows_of(tmp_path, dying=0, at=3)  # nodes, gradients and edges are there; the last gather tells
    assert len(seen) == 2
    assert seen[0] == seen[1]
    assert len(rows_of(tmp_path, dying=1, at=3)[0]) == 1


def test_ranks_with_one_disk_write_each_evaluation_once(tmp_path: Path) -> None:
    first, second, path = MetricsWriter(tmp_path), MetricsWriter(tmp_path), tmp_path / "metrics.jsonl"
    rows = [row(round, 0.1, [0.1, 0.2]) for round in (0, 10, 20, 30)]
    for each in rows[:2]:
        first(each)
        second(each)
    with path.open("a") as file:
        file.write('{"round": 20, "sec')  # the first has died
    assert second.read_file() == second.content
    second(rows[2])
    second(rows[3])
    assert [*map(Evaluation.model_validate_json, path.read_text().splitlines())] == second.evaluations == rows


@pytest.mark.parametrize("recorded", [(0, 10), (0, 10, 20), (0, 10, 20, 30)])
def test_a_newcomer_that_is_cut_off_records_each_round_once(tmp_path: Path, recorded: tuple[int, ...]) -> None:
    """It has no rows of its own yet, and goes on from the file that the other part of the job writes."""
    others = MetricsWriter(tmp_path)
    for round in recorded:
        others(row(round, 0.1, [0.1, 0.2]))
    newcomer = SharedMetricsWriter(tmp_path)
    own = row(20, 0.3, [0.3, 0.4])
    newcomer(own)
    newcomer.share(LockstepDriver([Mock()]), patience_s=0.0)
    assert newcomer.evaluations == [*others.evaluations[:2], own]
    assert [each.round for each in read_metrics(tmp_path / "metrics.jsonl")] == [0, 10, 20]  # either part's row


def test_the_best_node_lives() -> None:
    one = row(1, 0.5, [0.3, 0.4]).model_copy(update={"node_accuracy": [None, 0.2, 0.3]})
    assert find_best_node(one) == 2


@pytest.mark.parametrize(("node", "lines"), [(0, ["gone"] * 2), (2, [])])
def test_measurements_that_fail_are_skipped_with_one_line_each(
    node: int, lines: list[str], event_log: EventLog
) -> None:
    calls = list[int]()
    driver: Any = SimpleNamespace(hosted_nodes=(node,), living_nodes=(0, 1, 2))

    def evaluate(round: int) -> None:
        if round in (2, 3):
            raise LostBarrierError("gone")
        calls.append(round)

    measure = _skip_failed_evaluations(evaluate, driver, Mock())
    for round in range(5):
        measure(round)
    assert (calls, event_log.messages) == ([0, 1, 4], lines)
