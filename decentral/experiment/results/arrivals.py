"""When a run has its target: in the merged model, which is what one would keep, and in every node's own."""

from collections.abc import Sequence
from typing import NamedTuple

from decentral.config import Metric
from decentral.experiment.results.evaluation import Evaluation


class Arrival(NamedTuple):
    """The evaluation that found the target, and the costs until then."""

    row: Evaluation
    seconds: float
    bytes_per_node: float


def find_arrivals(
    rows: Sequence[Evaluation], target: float | None, metric: Metric | None
) -> tuple[Arrival | None, Arrival | None]:
    """Return when the merged model has the target, and when every living node's own has it; None for never.

    The first is charged one merge, as the last evaluation has measured it. None is needed at a hub, and where the nodes
    have the target themselves by the time that it would end.
    """
    own = next((row for row in rows if _meets(_list_node_scores(row, metric), row, target, metric)), None)
    every_node = None if own is None else Arrival(own, own.seconds, own.bytes_per_node)
    row = next((row for row in rows if _meets([_read_score(row, metric)], row, target, metric)), None)
    if row is None or not row.has_averaged_model:
        return every_node, every_node
    merged = Arrival(row, row.seconds, row.bytes_per_node)
    cost = rows[-1].merge
    if cost is not None and row.round and not (cost.is_counted and row is rows[-1]):
        merged = Arrival(row, row.seconds + cost.seconds, row.bytes_per_node + cost.bytes)
    if every_node is not None and (every_node.row is row or every_node.seconds < merged.seconds > row.seconds):
        return every_node, every_node
    return merged, every_node


def add_last_merge(last: Evaluation) -> float:
    """Return the seconds of a run until it has one model."""
    is_needed = last.merge is not None and not last.merge.is_counted and len({*last.node_test_losses}) > 1
    return last.seconds + (last.merge.seconds if last.merge and is_needed else 0.0)


def find_worst(scores: Sequence[float | None], is_higher_better: bool) -> float | None:
    """Return the worst of the nodes' scores; None if a node has none."""
    known = [score for score in scores if score is not None]
    if not known or len(known) < len(scores):
        return None
    return min(known) if is_higher_better else max(known)


def _read_score(row: Evaluation, metric: Metric | None) -> float | None:
    if metric is not None and metric.target is not None:
        return row.metric
    return row.test_loss if row.node_accuracy is None else row.accuracy


def _list_node_scores(row: Evaluation, metric: Metric | None) -> Sequence[float | None]:
    if metric is not None and metric.target is not None:
        return row.node_metrics
    return row.node_test_losses if row.node_accuracy is None else row.accuracies


def _meets(scores: Sequence[float | None], row: Evaluation, target: float | None, metric: Metric | None) -> bool:
    """Whether all scores meet the target: an accuracy from below, a test loss from above."""
    is_higher_better = row.node_accuracy is not None
    if metric is not None and metric.target is not None:
        target = metric.target
        is_higher_better = metric.better == "higher"
    if target is None or (worst := find_worst(scores, is_higher_better)) is None:
        return False
    return worst >= target if is_higher_better else worst <= target
