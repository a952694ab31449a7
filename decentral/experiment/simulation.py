"""Simulation of an experiment in this process, recorded in a run folder: of its main method, or of all its methods."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch

from decentral.config import Experiment
from decentral.config.loading import LoadedExperiment
from decentral.config.resolved_methods import resolve_methods
from decentral.errors import ConfigError
from decentral.experiment.checkpoint.resume import ResumePoint, select_checkpoint
from decentral.experiment.comparison.compare import compare_simulated, select_simulatable
from decentral.experiment.comparison.limit import add_limit
from decentral.experiment.comparison.tuning import Progress, check_tuning
from decentral.experiment.main_method import simulate_main_method
from decentral.experiment.preparation.consensus_steps import load_consensus_steps, write_consensus_steps
from decentral.experiment.preparation.graph_baselines import choose_baselines
from decentral.experiment.preparation.prepared_run import prepare_all, prepare_main_method
from decentral.experiment.preparation.stream_plans import add_plans, keep_plan
from decentral.experiment.preparation.unused_settings import warn_unused_settings
from decentral.experiment.results.earlier_defaults import keep_comparison_defaults
from decentral.experiment.results.recorded_experiment import keep_earlier_rules
from decentral.experiment.results.run_folder import create_run_folder, lock_run_folder, open_comparison_folder
from decentral.experiment.run import check_simulatable
from decentral.experiment.tasks.precision import Precision
from decentral.runtime.events import log_consensus_step
from decentral.runtime.launch.own_device import resolve_own_device


def simulate_experiment(
    loaded: LoadedExperiment, out: Path | None, command: str, progress: Progress, origin: ResumePoint | None = None
) -> Path:
    """Simulate an experiment's own method at its first seed, and return the run folder.

    Args:
        out: run folder; None for a new one in `runs/`.
        command: command that reproduces the run, for the report.
        progress: called with each evaluation.
        origin: checkpoint to resume from; None starts from the beginning.

    Raises:
        ConfigError: bad input, found before the run.
        DivergedError: a loss is not finite; the evaluations until then are kept.
        PreemptedError: SIGTERM ended the run.
    """
    resumed_folder = origin.run_folder if origin else None
    experiment = keep_earlier_rules(loaded.experiment, resumed_folder)
    experiment = keep_plan(experiment, resumed_folder)
    with configure_torch(experiment), loaded.document.locate_errors():
        resolve_own_device(experiment.device)
        consensus_steps = load_consensus_steps(resumed_folder, log=log_consensus_step)
        experiment = add_plans(experiment, resolve_methods(experiment)[:1])
        prepared = prepare_main_method(experiment, consensus_steps)
        check_simulatable(prepared)
        if origin is not None:
            origin = select_checkpoint(origin)
        warn_unused_settings(experiment, simulated=True)
        folder = origin.run_folder if origin else create_run_folder(out, experiment.name)
        with lock_run_folder(folder):
            write_consensus_steps(consensus_steps, folder)
            simulate_main_method(prepared, folder, command, progress, origin)
    return folder


def compare_experiment(
    loaded: LoadedExperiment,
    out: Path | None,
    command: str,
    progress: Progress,
    tuning: bool = False,
    continues: bool = False,
) -> Path:
    """Simulate every method of an experiment but DDP at every seed, and return the run folder.

    Args:
        out, command, progress: see `simulate_experiment`.
        tuning: whether each method's settings are first chosen by the experiment's `tune:`.
        continues: whether to keep the runs that have finished in `out`.

    Raises:
        ConfigError: bad input, found before the first run of its seed.
    """
    experiment = keep_comparison_defaults(loaded.experiment, out if continues else None)
    warn_unused_settings(experiment, simulated=True, compared=True, tunes=tuning)
    with configure_torch(experiment), loaded.document.locate_errors():
        experiment = choose_baselines(experiment, simulated=True)
        for key in ("budget_s", "limit"):
            if getattr(experiment, key) and experiment.clock is None:
                problem = "found no `clock:`, which simulated runs need to measure time"
                raise ConfigError(f"{problem}; give one, such as `-s clock.gradient_s=0.02`", (key,))
        if tuning:
            check_tuning(experiment)  # before the run folder exists
        consensus_steps = load_consensus_steps(None, log=log_consensus_step)
        methods = select_simulatable(resolve_methods(experiment))
        prepare_all(experiment, methods, experiment.seeds[0], consensus_steps, check=check_simulatable)
        folder = open_comparison_folder(out, experiment.name, continues)
        with lock_run_folder(folder):
            write_consensus_steps(consensus_steps, folder)
            compare_simulated(experiment, folder, command, progress, tuning)
            if experiment.limit:
                add_limit(experiment, folder, progress, tuning)
    return folder


@contextmanager
def configure_torch(experiment: Experiment) -> Iterator[None]:
    """Compute with the experiment's threads and precision within the context."""
    threads = torch.get_num_threads()
    matmul_precision = torch.get_float32_matmul_precision()
    torch.set_num_threads(experiment.threads)
    Precision(experiment.precision).configure_matrix_products()
    try:
        yield
    finally:
        torch.set_num_threads(threads)
        torch.set_float32_matmul_precision(matmul_precision)
