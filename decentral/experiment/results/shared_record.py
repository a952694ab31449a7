"""Keeps a copy of a run's evaluations on every host.

Hosts may share no disk, and after failures any host may be the only one that is left.
"""

from pathlib import Path

from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.run_folder import MetricsWriter, format_metrics
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.pooling import pool


class SharedMetricsWriter(MetricsWriter):
    """Writer of `metrics.jsonl` that every rank has.

    One rank makes an evaluation and calls its writer, which holds the row back. All ranks write it in `share`.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._new_row = b""

    def __call__(self, row: Evaluation) -> None:
        self._new_row = format_metrics([row])

    def share(self, driver: RankDriver, patience_s: float) -> None:
        """Give all ranks the new row, and give returning ranks the earlier rows too. All ranks call this together.

        Args:
            patience_s: seconds that other ranks may take longer than in a round to get here.
        """
        new_row = self._new_row
        self._new_row = b""
        # The file counts only if all ranks that knew the earlier rows are gone.
        on_disk = b"" if self.content else self.read_file()
        histories, new_rows = pool(driver, [self.content, new_row], patience_s)
        history = max(histories, key=len, default=on_disk)
        self.write(history + (new_rows[0] if new_rows else b""))
