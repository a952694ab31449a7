"""Keeps a copy of a run's evaluations on every host.

Hosts may share no disk, and after failures any host may be the only one that is left. `run_main_method` uses this
writer in place of `MetricsWriter` if the run spans several hosts or survives failures.
"""

import json
from pathlib import Path

from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.results.run_folder import MetricsWriter, format_metrics
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.pooling import pool


class SharedMetricsWriter(MetricsWriter):
    """Writer of `metrics.jsonl` that every rank has.

    One rank makes an evaluation and calls its writer, which holds the row back. All ranks write it in `share`.
    """

    def __init__(self, folder: Path, is_asynchronous: bool = False) -> None:
        super().__init__(folder)
        self._is_asynchronous = is_asynchronous
        self._new_row = b""

    def __call__(self, row: Evaluation) -> None:
        self._new_row = format_metrics([row])

    def share(self, driver: RankDriver, patience_s: float) -> None:
        """Pass the new row to all ranks, and write it. All ranks call this together after each evaluation.

        A rank that has rejoined the run after a failure gets the earlier rows too.

        Args:
            patience_s: seconds that other ranks may take longer than in a round to get here.
        """
        new_row = self._new_row
        self._new_row = b""
        # `pool` leaves out empty contents. The longest history that a living rank has in memory is taken. Only if no
        # rank has one, as when all have been restarted, does this rank go on from the rows in its own file.
        on_disk = b"" if self.content else self.read_file()
        histories, new_rows = pool(driver, [self.content, new_row], patience_s)
        if new_rows and not self._is_asynchronous:
            round = _read_last_round(new_rows[0])
            # A rank that has run ahead in a minority has gone back.
            histories = [rows for rows in histories if _read_last_round(rows) < round] or histories
            # Ranks beyond a partition may write to the same file, and may have recorded this round already.
            on_disk = b"".join(row for row in on_disk.splitlines(keepends=True) if _read_last_round(row) < round)
        history = max(histories, key=len, default=on_disk)
        self.write(history + (new_rows[0] if new_rows else b""))


def _read_last_round(rows: bytes) -> int:
    return int(json.loads(rows.splitlines()[-1])["round"])
