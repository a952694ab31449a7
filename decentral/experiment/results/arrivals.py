"""Finds when a run reached its target, which is called its arrival.

A run has two arrivals: that of the merged model, which is the one model that a user would keep, and the first
evaluation at which every node's own model meets the target. `summary.py` records both.
"""

from collections.abc import Sequence
from typing import NamedTuple

from decentral.config import Metric
from decentral.experiment.results.evaluation import Evaluation


class Arrival(NamedTuple):
    """The first evaluation that met the target, and the seconds and bytes that were spent to get there."""

    row: Evaluation
    seconds: float
    bytes_per_node: float


def find_arrivals(
    rows: Sequence[Evaluation], target: float | None, metric: Metric | None
) -> tuple[Arrival | None, Arrival | None]:
    """Return the arrival of the merged model and the arrival of every living node; None for one that never happened.

    The merged model is charged the cost of one merge, as measured at the last evaluation. A hub needs no merge. Neither
    do nodes whose own models meet the target before the merge would end: both arrivals are then the same.

    Args:
        rows: all evaluations of a run.
        target: accuracy or test loss to reach.
        metric: the user's own score; if it has a target, that replaces `target`.
    """
    nodes_row = next((row for row in rows if _meets(_list_node_scores(row, metric), row, target, metric)), None)
    every_node = None if nodes_row is None else Arrival(nodes_row, nodes_row.seconds, nodes_row.bytes_per_node)
    merged_row = next((row for row in rows if _meets([_read_score(row, metric)], row, target, metric)), None)
    if merged_row is None or not merged_row.has_averaged_model:
        return every_node, every_node
    merged = _charge_merge(merged_row, last=rows[-1])
    if every_node is not None:
        merge_takes_time = merged.seconds > merged_row.seconds
        nodes_are_sooner = merge_takes_time and every_node.seconds < merged.seconds
        if every_node.row is merged_row or nodes_are_sooner:
            return every_node, every_node
    return merged, every_node


def _charge_merge(row: Evaluation, last: Evaluation) -> Arrival:
    """Return the arrival at `row` plus the cost of one merge, unless no round has passed or `row` includes the cost."""
    cost = last.merge
    if cost is None or row.round == 0 or (cost.is_counted and row is last):
        return Arrival(row, row.seconds, row.bytes_per_node)
    return Arrival(row, row.seconds + cost.seconds, row.bytes_per_node + cost.bytes)


def add_last_merge(last: Evaluation) -> float:
    """Return the seconds of a whole run, plus those of a final merge if the nodes' models still differ."""
    models_differ = len(set(last.node_test_losses)) > 1
    if last.merge is not None and not last.merge.is_counted and models_differ:
        return last.seconds + last.merge.seconds
    return last.seconds


def find_worst(scores: Sequence[float | None], is_higher_better: bool) -> float | None:
    """Return the worst of the nodes' scores; None if any node has no score."""
    known = [score for score in scores if score is not None]
    if not known or len(known) < len(scores):
        return None
    return min(known) if is_higher_better else max(known)


def _read_score(row: Evaluation, metric: Metric | None) -> float | None:
    """Return the averaged model's score that the target refers to."""
    if metric is not None and metric.target is not None:
        return row.metric
    return row.test_loss if row.node_accuracy is None else row.accuracy


def _list_node_scores(row: Evaluation, metric: Metric | None) -> Sequence[float | None]:
    """Return the living nodes' scores that the target refers to."""
    if metric is not None and metric.target is not None:
        return row.node_metrics
    return row.node_test_losses if row.node_accuracy is None else row.accuracies


def _meets(scores: Sequence[float | None], row: Evaluation, target: float | None, metric: Metric | None) -> bool:
    """Whether all scores meet the target: an accuracy must be at least as high, a test loss at most as high."""
    is_higher_better = row.node_accuracy is not None
    if metric is not None and metric.target is not None:
        target = metric.target
        is_higher_better = metric.better == "higher"
    worst = find_worst(scores, is_higher_better)
    if target is None or worst is None:
        return False
    return worst >= target if is_higher_better else worst <= target
