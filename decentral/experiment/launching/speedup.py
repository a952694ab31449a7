"""The command `decentral speedup`: compare all methods of an experiment at every seed, on real processes."""

import warnings
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path

from decentral.config import Experiment
from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import MethodNotice
from decentral.experiment.comparison.compare import compare_on_ranks
from decentral.experiment.comparison.finished_runs import RESULT_FILE
from decentral.experiment.comparison.limit import add_limit
from decentral.experiment.comparison.tuning import Progress, check_tuning
from decentral.experiment.launching import ranks
from decentral.experiment.launching.netlab import NetworkLab
from decentral.experiment.launching.simulated_seeds import simulate_after_real_runs
from decentral.experiment.prediction.comparison import REAL_FOLDER, check_predictable
from decentral.experiment.preparation.graph_baselines import choose_baselines
from decentral.experiment.preparation.unused_settings import warn_unused_settings
from decentral.experiment.report.budget_progress import show_budget_progress
from decentral.experiment.report.progress import show_activity, show_progress
from decentral.experiment.results.earlier_defaults import keep_comparison_defaults
from decentral.experiment.simulation import compare_experiment, configure_torch
from decentral.runtime.events import omit_repeats
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.world import World


def measure_speedup(
    file: Path,
    overrides: Sequence[str] = (),
    *,
    out: Path | None = None,
    tune: bool = False,
    nproc: int | None = None,
    lab: NetworkLab | None = None,
    traced_rounds: int | None = None,
    continues: bool = False,
) -> Path | None:
    """Run an experiment's method, its `compare` and its baselines: as a rank, or by starting all ranks.

    Args:
        tune: whether each method's settings are first chosen by the experiment's `tune:`.
        continues: whether to keep the runs that have finished in `out`.
        file, overrides, out, nproc, lab, traced_rounds: see `train_experiment`.

    Returns:
        The run folder in the process that reports the results; None in all others.

    Raises:
        DecentralError: bad input, or a run failed; a JobFailedError if it failed in another process.
    """
    loaded = load_experiment(file, overrides)
    with loaded.document.locate_errors(), warnings.catch_warnings():
        if detect_launcher() is None:  # the first rank repeats them
            warnings.simplefilter("ignore")
        experiment = choose_baselines(loaded.experiment, simulated=False)
    experiment = keep_comparison_defaults(experiment, out if continues else None)
    loaded = replace(loaded, experiment=experiment)
    if not ranks.is_launched_by_decentral():
        warn_unused_settings(experiment, simulated=False, compared=True, tunes=tune)
    if tune and detect_launcher() is None:  # each rank would print the error again
        with loaded.document.locate_errors():
            check_tuning(experiment)
    real = experiment
    if checks := experiment.simulates_seeds:
        with loaded.document.locate_errors():
            check_predictable(experiment, tunes=tune)
        real = experiment.model_copy(update={"seeds": experiment.seeds[: experiment.real_seeds]})
    options = ranks.trace_options(traced_rounds)
    if tune:
        options.append("--tune")
    invocation = ranks.Invocation("speedup", file, overrides, options)

    def compare(world: World, folder: Path) -> None:
        if checks:
            folder = folder / REAL_FOLDER
            folder.mkdir(exist_ok=True)
        with _show_comparison_progress(real, world, folder, tune) as progress, omit_repeats("schedule"):
            log = ranks.choose_log_callback(world)
            with _leave_notes_to_report():
                compare_on_ranks(world, real, folder, invocation.command, progress, traced_rounds, log, tune, checks)
        if checks:  # the ranks that simulate read what the first has just written
            world.job.meet("compared", call="the end of the real runs")

    folder = ranks.run_on_ranks(invocation, loaded, compare, out=out, nproc=nproc, lab=lab, continues=continues)
    with configure_torch(experiment), loaded.document.locate_errors():
        if checks:
            simulate_after_real_runs(experiment, folder or out, reports=folder is not None)
        elif experiment.limit and folder is not None:
            with show_activity("simulating ideal all-reduce"):
                add_limit(experiment, folder, lambda *_: None, tune)
    return folder


def _show_comparison_progress(
    experiment: Experiment, world: World, folder: Path, tune: bool
) -> AbstractContextManager[Progress]:
    """Show one bar for the whole comparison if its length is known, and otherwise the progress of each run."""
    if experiment.budget_s is None or tune or not world.speaks_for_job:
        return show_progress(experiment.rounds, world.speaks_for_job)
    runs = sum(method.count_seeds(experiment.seeds) for method in resolve_methods(experiment))
    stored_runs = len([*folder.glob(f"*/seed-*/{RESULT_FILE}")])  # which a resumed comparison skips
    return show_budget_progress(runs - stored_runs, experiment.budget_s)


def _leave_notes_to_report() -> AbstractContextManager[None]:
    """Print no notes on the methods within the context. There are some for each method, and the report lists them."""
    return warnings.catch_warnings(action="ignore", category=MethodNotice)


def simulate_speedup(
    file: Path, overrides: Sequence[str] = (), *, out: Path | None = None, tune: bool = False, continues: bool = False
) -> Path:
    """Do as `measure_speedup` does in the simulator, without DDP, and return the run folder."""
    loaded = load_experiment(file, overrides)
    ranks.refuse_separate_jobs(None, ranks.ONE_SIMULATOR_REMEDY)
    command = ranks.format_command("speedup", file, overrides, ["--simulated", *(["--tune"] if tune else [])])
    with show_progress(loaded.experiment.rounds) as progress, _leave_notes_to_report():
        return compare_experiment(loaded, out, command, progress, tune, continues)
