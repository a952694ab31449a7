"""The evaluations of a run on every host: any of them may be the only one that is left, and they may share no disk."""

from pathlib import Path

from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.run_folder import MetricsWriter, format_metrics
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.pooling import pool


class SharedMetricsWriter(MetricsWriter):
    """Writer of `metrics.jsonl` at every rank. The row that one of them has made is written once they `share` it."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._new = b""

    def __call__(self, row: Evaluation) -> None:
        self._new = format_metrics([row])

    def share(self, driver: RankDriver, patience_s: float) -> None:
        """Give all ranks the new row, and those that come back the earlier ones; all ranks call this together."""
        new = self._new
        self._new = b""
        # The file counts only if all ranks that knew the earlier rows are gone.
        left = b"" if self.content else self.read_file()
        histories, rows = pool(driver, [self.content, new], patience_s)
        self.write(max(histories, key=len, default=left) + b"".join(rows[:1]))
