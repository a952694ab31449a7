"""The command `decentral speedup`: compare all methods of an experiment at every seed, on real processes."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from decentral.config.loading import load_experiment
from decentral.config.resolved_methods import resolve_methods
from decentral.experiment.comparison.compare import compare_on_ranks
from decentral.experiment.comparison.limit import LIMIT_NAME, add_limit
from decentral.experiment.comparison.tuning import check_tuning
from decentral.experiment.jobs import ranks
from decentral.experiment.jobs.netlab import NetworkLab
from decentral.experiment.report.progress import show_activity, show_progress
from decentral.experiment.setup.graph_baselines import choose_baselines
from decentral.experiment.setup.unused_settings import warn_unused_settings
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
    with loaded.document.locate_errors():
        experiment = choose_baselines(loaded.experiment, simulated=False)
    loaded = replace(loaded, experiment=experiment)
    if not ranks.is_launched_by_decentral():
        warn_unused_settings(experiment, simulated=False, compared=True, tunes=tune)
    if tune and detect_launcher() is None:  # each rank would print the error again
        with loaded.document.locate_errors():
            check_tuning(experiment)
    options = ranks.trace_options(traced_rounds)
    if tune:
        options.append("--tune")
    invocation = ranks.Invocation("speedup", file, overrides, options)

    def compare(world: World, folder: Path) -> None:
        all_runs = sum(method.count_seeds(experiment.seeds) for method in resolve_methods(experiment))
        runs = all_runs if experiment.budget_s and not tune else 0
        with show_progress(experiment.rounds, world.speaks_for_job, runs) as progress, omit_repeats("schedule"):
            log = ranks.choose_log_callback(world)
            compare_on_ranks(world, experiment, folder, invocation.command, progress, traced_rounds, log, tune)

    folder = ranks.run_on_ranks(invocation, loaded, compare, out=out, nproc=nproc, lab=lab, continues=continues)
    if folder is not None and experiment.limit:
        with show_activity(f"simulating {LIMIT_NAME}"), configure_torch(experiment), loaded.document.locate_errors():
            add_limit(experiment, folder, lambda *_: None, tune)
    return folder


def simulate_speedup(
    file: Path, overrides: Sequence[str] = (), *, out: Path | None = None, tune: bool = False, continues: bool = False
) -> Path:
    """Do as `measure_speedup` does in the simulator, without DDP, and return the run folder."""
    loaded = load_experiment(file, overrides)
    ranks.warn_of_separate(None, ranks.ONE_SIMULATOR_REMEDY)
    command = ranks.format_command("speedup", file, overrides, ["--simulated", *(["--tune"] if tune else [])])
    with show_progress(loaded.experiment.rounds) as progress:
        return compare_experiment(loaded, out, command, progress, tune, continues)
