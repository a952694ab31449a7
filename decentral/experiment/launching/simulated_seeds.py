"""Simulates all seeds of an experiment with `real_seeds`, once its real runs have ended.

The ranks that decentral has started already hold the modules and the data, so as many of them as there are cores
divide the seeds among themselves. The process that reports then finds their results, and runs whatever is left.
"""

import warnings
from contextlib import nullcontext
from pathlib import Path

from decentral.config import Experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.comparison.limit import add_limit, simulate_limits
from decentral.experiment.launching.ranks import is_launched_by_decentral
from decentral.experiment.prediction.comparison import REAL_FOLDER, simulate_all_seeds, simulate_measured
from decentral.experiment.report.progress import show_activity
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.reading import read_comparison
from decentral.runtime.launch.launchers.detection import LaunchedRank, detect_launcher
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
    with warnings.catch_warnings(action="ignore"):  # the real runs gave the same warnings
        if reports:
            with show_activity(f"comparing the methods at {len(experiment.seeds)} seeds"):
                simulate_all_seeds(experiment, folder, _ignore)
                if experiment.limit:
                    add_limit(experiment, folder, _ignore)
        elif is_launched_by_decentral() and (this := detect_launcher()):  # only then does the reporter wait for it
            _simulate_share(experiment, folder, this)


def _simulate_share(experiment: Experiment, folder: Path, this: LaunchedRank) -> None:
    """Deal the seeds to the first ranks, and simulate this rank's."""
    measured = read_comparison(folder / REAL_FOLDER / COMPARISON_FILE)
    seed_counts = [method.count_seeds(experiment.seeds) for method in resolve_methods(experiment)]
    count = min(count_cores() // experiment.threads, this.size, *seed_counts)
    if this.rank >= count or measured.nodes * measured.parameters > MOST_SHARED_PARAMETERS:
        return
    with show_activity(f"simulating {len(experiment.seeds)} seeds") if this.rank == 0 else nullcontext():
        share = slice(this.rank, None, count)
        compared = simulate_measured(experiment, measured, folder, measured.command, _ignore, share)
        if experiment.limit:
            simulate_limits(experiment, compared, folder, _ignore, share=share)


def _ignore(*_: object) -> None:
    """Show no progress."""
