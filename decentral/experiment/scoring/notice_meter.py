"""Counts the notices of token methods apart from the bytes that carry models, in the evaluations of a run."""

from math import isnan
from typing import Any

from decentral.experiment.loops.hosted_nodes import HostedNodes
from decentral.experiment.loops.loop import EvaluateFunction
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.scoring.evaluation import EvaluationCallback
from decentral.runtime.statistics import count_notice_bytes


class NoticeMeter:
    """Gathers the bytes of all nodes' notices before an evaluation, and moves them out of its `bytes_sent`.

    Args:
        observe: receives each result.
    """

    def __init__(self, hosted: HostedNodes, observe: EvaluationCallback) -> None:
        self._hosted = hosted
        self._observe = observe
        self._bytes: list[int] = []  # by node

    def gather_before(self, evaluate: EvaluateFunction) -> EvaluateFunction:
        """Wrap `evaluate` so that it first gathers the counts, if the method passes tokens."""

        def measure(*args: Any, **kwargs: Any) -> None:
            own = {number: [float(count_notice_bytes(node) or 0)] for number, node in self._hosted.nodes.items()}
            self._bytes = [0 if isnan(count) else int(count) for (count,) in self._hosted.driver.gather(own)]
            evaluate(*args, **kwargs)

        return measure if self._hosted.algorithm.passes_tokens else evaluate

    def observe(self, row: Evaluation) -> None:
        """Pass a result on, with the notices apart if there are any."""
        if any(self._bytes):
            pairs = list(zip(row.bytes_sent, self._bytes, strict=True))
            rest = [None if sent is None else max(sent - notices, 0) for sent, notices in pairs]
            apart = [None if sent is None else notices for sent, notices in pairs]
            row = row.model_copy(update={"bytes_sent": rest, "notice_bytes": apart})
        self._observe(row)
