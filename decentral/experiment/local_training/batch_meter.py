"""Adds the nodes' batch sizes and samples to the evaluations of a run with `adaptive_batch`."""

from collections.abc import Mapping
from math import isnan
from typing import Any

from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.scoring.evaluation import EvaluationCallback
from decentral.experiment.training.adaptive_batches import AdaptiveBatches
from decentral.experiment.training.loop import EvaluateFunction
from decentral.runtime.drivers.driver import Driver


class BatchMeter:
    """Gathers the counts before an evaluation, and adds them to its row; without adaptive batches it does nothing.

    Args:
        batches: by hosted node.
    """

    def __init__(
        self, driver: Driver, batches: Mapping[int, AdaptiveBatches | None], observe: EvaluationCallback
    ) -> None:
        self._driver = driver
        self._observe = observe
        self._batches = {node: each for node, each in batches.items() if each is not None}
        self._counts: list[list[float]] = []  # by node

    def gather_before(self, evaluate: EvaluateFunction) -> EvaluateFunction:
        """Return a function that also takes `batch_counts`: by hosted node, those of an earlier time."""

        def measure(*args: Any, batch_counts: Mapping[int, tuple[int, int]] | None = None, **kwargs: Any) -> None:
            own = batch_counts or {node: each.counts for node, each in self._batches.items()}
            self._counts = self._driver.gather({node: [*map(float, counts)] for node, counts in own.items()})
            evaluate(*args, **kwargs)

        return measure if self._batches else evaluate

    def observe(self, row: Evaluation) -> None:
        """Pass on a row with the counts."""
        if self._batches:
            row = row.model_copy(update={"batch_sizes": self._read(row, 0), "samples": self._read(row, 1)})
        self._observe(row)

    def _read(self, row: Evaluation, column: int) -> list[int | None]:
        nodes = zip(self._counts, row.bytes_sent, strict=True)
        return [None if sent is None or isnan(own[column]) else int(own[column]) for own, sent in nodes]
