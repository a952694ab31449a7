"""Adds each node's batch size and number of samples drawn to the evaluations of a run with `adaptive_batch`."""

from collections.abc import Mapping
from math import isnan
from typing import Any

from decentral.experiment.loops.loop import EvaluateFunction
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.scoring.evaluation import EvaluationCallback
from decentral.experiment.tasks.adaptive_batches import AdaptiveBatches
from decentral.runtime.drivers.driver import Driver


class BatchMeter:
    """Gathers all nodes' `AdaptiveBatches.counts` before an evaluation, and adds them to the evaluation's result.

    Without adaptive batches, evaluations pass through unchanged.

    Args:
        batches: by hosted node, its adaptive batches, or None if its batch size is fixed.
        observe: receives each result, with the counts added.
    """

    def __init__(
        self, driver: Driver, batches: Mapping[int, AdaptiveBatches | None], observe: EvaluationCallback
    ) -> None:
        self._driver = driver
        self._observe = observe
        self._batches = {node: adaptive for node, adaptive in batches.items() if adaptive is not None}
        self._counts: list[list[float]] = []  # by node: [batch size, samples drawn]

    def gather_before(self, evaluate: EvaluateFunction) -> EvaluateFunction:
        """Wrap `evaluate` so that it first gathers the counts of all nodes.

        The wrapper takes one more keyword, `batch_counts`: the hosted nodes' counts to use in place of the current
        counts. Asynchronous runs pass it, since they evaluate snapshots from an earlier time.
        """

        def measure(*args: Any, batch_counts: Mapping[int, tuple[int, int]] | None = None, **kwargs: Any) -> None:
            hosted = batch_counts or {node: batches.counts for node, batches in self._batches.items()}
            self._counts = self._driver.gather({node: [*map(float, counts)] for node, counts in hosted.items()})
            evaluate(*args, **kwargs)

        return measure if self._batches else evaluate

    def observe(self, row: Evaluation) -> None:
        """Add the gathered counts to an evaluation's result, and pass the result on."""
        if self._batches:
            row = row.model_copy(update={"batch_sizes": self._read(row, 0), "samples": self._read(row, 1)})
        self._observe(row)

    def _read(self, row: Evaluation, column: int) -> list[int | None]:
        """Return one of the two counts for each node; None for nodes that the evaluation has not measured."""
        nodes = zip(self._counts, row.bytes_sent, strict=True)
        return [None if sent is None or isnan(counts[column]) else int(counts[column]) for counts, sent in nodes]
