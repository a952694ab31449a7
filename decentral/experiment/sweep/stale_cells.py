"""Finds the finished cells of a sweep whose data or code has changed since, so that `--resume` runs them again."""

import warnings
from collections.abc import Iterable, Iterator, Sequence

from decentral.config import Experiment
from decentral.errors import ConfigError
from decentral.experiment.comparison.fingerprints import fingerprint_code, fingerprint_data
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.inputs import DATA, Inputs, has_user_changes
from decentral.experiment.results.reading import read_comparison
from decentral.experiment.sweep.cells import Cell
from decentral.experiment.sweep.folder import SweepFolder
from decentral.experiment.tasks.task import build_task


def list_cells_to_run(folder: SweepFolder, cells: Sequence[Cell], indices: Iterable[int]) -> Iterator[int]:
    """Yield those of some cells that have not finished, or are not known to have the present data and code.

    Cells of releases that recorded no fingerprints are kept.
    """
    checksums: dict[str, str] = {}  # most cells share their data, which is loaded once
    for index in indices:
        planned = folder.plan.cells[index]
        try:
            if folder.is_finished(planned):
                recorded = read_comparison(folder.locate_comparison(planned) / COMPARISON_FILE).inputs
                if recorded is None or not _has_changed(recorded, cells[index].experiment, checksums):
                    continue
        except ConfigError:  # as for data that only the ranks can read; the cell then checks each of its runs
            pass
        yield index


def _has_changed(recorded: Inputs, experiment: Experiment, checksums: dict[str, str]) -> bool:
    names = [name for name in recorded if name.startswith(DATA)]
    if names and not any(name in checksums for name in names):
        with warnings.catch_warnings(action="ignore"):  # the cell gave the same warnings
            checksums |= fingerprint_data(experiment, build_task(experiment, experiment.seeds[-1]))
    return has_user_changes(recorded, fingerprint_code(experiment, recorded) | checksums)
