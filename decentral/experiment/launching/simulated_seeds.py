"""Simulates all seeds of an experiment with `real_seeds`, once its real runs have ended.

The ranks that decentral has started already hold the modules and the data, so as many of them as there are cores
divide the methods among themselves. The process that reports then finds their results, and runs whatever is left.
"""

import warnings
from contextlib import nullcontext
from pathlib import Path

from decentral.config import Experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.comparison.limit import add_limit, simulate_limits
from decentral.experiment.launching.ranks import is_launched_by_decentral
from decentral.experiment.prediction.comparison import REAL_FOLDER, simulate_all_seeds
from decentral.experiment.report.progress import show_activity
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.reading import read_comparison
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.process_settings import count_cores

MOST_SHARED_PARAMETERS = 10**7
"""Of all nodes together. Each simulation holds all nodes, so a larger one runs alone."""


def simulate_after_real_runs(experiment: Experiment, folder: Path | None, *, reports: bool) -> None:
    """Do this process's part of the simulation; every process of the job calls this.

    Args:
        folder: the run folder; None in a rank of another launcher that does not know it.
        reports: whether this process reports the results.
    """
    if folder is None:
        return
    seeds = len(experiment.seeds)
    with warnings.catch_warnings(action="ignore"):  # the real runs gave the same warnings
        if reports:
            with show_activity(f"comparing the methods at {seeds} seeds"):
                simulate_all_seeds(experiment, folder, _ignore)
                if experiment.limit:
                    add_limit(experiment, folder, _ignore)
        elif share := _find_share(experiment, folder):
            with show_activity(f"simulating {seeds} seeds") if share.start == 0 else nullcontext():
                compared = simulate_all_seeds(experiment, folder, _ignore, share)
                if experiment.limit:
                    turn = (share.start - len(resolve_methods(experiment))) % share.step  # the dealing continues
                    simulate_limits(experiment, compared, folder, _ignore, share=slice(turn, None, share.step))


def _find_share(experiment: Experiment, folder: Path) -> slice | None:
    """Return the methods that this rank simulates, if any. Only a launch by decentral waits for them to end."""
    if not is_launched_by_decentral() or (this := detect_launcher()) is None:
        return None
    measured = read_comparison(folder / REAL_FOLDER / COMPARISON_FILE)
    if measured.nodes * measured.parameters > MOST_SHARED_PARAMETERS:
        return None
    count = min(count_cores() // experiment.threads, this.size, len(measured.methods))
    return slice(this.rank, None, count) if this.rank < count else None


def _ignore(*_: object) -> None:
    """Show no progress."""
