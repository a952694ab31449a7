"""Tells a supervisor for how long one of its ranks has made no progress, from the rank's reports."""

from dataclasses import replace
from time import monotonic

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.coordination.reports import Activity, Report, Reports
from decentral.runtime.survival.protocol.liveness import read_ranks_per_node

_BUSY = Activity.TRAINING, Activity.EVALUATING


class StallWatch:
    """Follows the reports of some ranks. Call `measure_s` for each of them about once a second."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._latest: dict[int, tuple[Report, float]] = {}  # by rank, with the time at which it was first read

    def measure_s(self, rank: int) -> float:
        """Return the seconds for which a rank has been busy without a step, or has sent no report."""
        node, index = divmod(rank, read_ranks_per_node(self._store))
        reports = Reports.find_latest(self._store)
        report = None if reports is None else replace(reports, index=index).read(node)
        if report is None or report.activity == Activity.ENDED:
            return 0.0
        if rank not in self._latest or self._latest[rank][0].number != report.number:
            self._latest[rank] = report, monotonic()
        silent_s = monotonic() - self._latest[rank][1]
        return silent_s + (report.activity_s if report.activity in _BUSY else 0.0)
