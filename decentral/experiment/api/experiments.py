"""`decentral.simulate`, `train` and `speedup`: the commands of the same names, as Python functions.

A simulation runs in the calling process. Real ranks are started by a child process (`processes.py`).
"""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from os import PathLike
from pathlib import Path
from typing import Any, Literal

import torch

from decentral.config.loading import LoadedExperiment
from decentral.config.notices import print_stderr, print_warnings
from decentral.errors import ConfigError
from decentral.experiment.api.processes import JobRequest, run_in_child
from decentral.experiment.api.progress import show_progress
from decentral.experiment.api.results import ComparisonResult, RunResult
from decentral.experiment.api.settings import ExperimentSource, load, write_experiment
from decentral.experiment.checkpoint.resume import ResumePoint
from decentral.experiment.checkpoint.store import METRICS_FILE
from decentral.experiment.comparison.tuning import Progress
from decentral.experiment.launching.ranks import format_command
from decentral.experiment.results.run_folder import check_begun, name_run_folder
from decentral.experiment.simulation import compare_experiment, simulate_experiment


def simulate(
    experiment: ExperimentSource,
    /,
    *,
    out: str | PathLike[str] | None = None,
    resume: str | PathLike[str] | None = None,
    **settings: Any,
) -> RunResult:
    """Simulate all nodes of an experiment in this process, as `decentral simulate` does.

    Args:
        experiment: an experiment file, or a mapping with its keys.
        out: run folder; by default a new one in `runs/`.
        resume: folder of an earlier run, which continues from its latest checkpoint.
        settings: overrides of the experiment's keys, such as `rounds=100`; see `load`.

    Raises:
        ConfigError: bad input.
        DivergedError: a loss is not finite. The evaluations up to that point are kept.

    Example:
        >>> run = decentral.simulate(experiment, rounds=20)
        >>> [evaluation.round for evaluation in run.evaluations]
        [0, 10, 20]
    """
    loaded = load(experiment, **settings)
    folder = choose_folder(loaded.experiment.name, out, resume)
    with _simulate_here("simulate", loaded, folder) as (command, progress):
        simulate_experiment(loaded, folder, command, progress, None if resume is None else ResumePoint(folder))
    return RunResult(folder)


def train(
    experiment: ExperimentSource,
    /,
    *,
    out: str | PathLike[str] | None = None,
    resume: str | PathLike[str] | None = None,
    **settings: Any,
) -> RunResult:
    """Train on real processes of this machine, one per node, as `decentral train` does.

    Args:
        experiment, out, resume, settings: see `simulate`. Define your own functions and classes in a module, not a
            notebook.

    Raises:
        DecentralError: bad input, or the run failed; the subclasses are the same as for `simulate`.

    Example:
        >>> model = decentral.train(experiment, out="run").model("average")
    """
    loaded = load(experiment, **settings)
    folder = choose_folder(loaded.experiment.name, out, resume)
    _run_on_processes("train", loaded, folder, resumes=resume is not None)
    return RunResult(folder)


def speedup(
    experiment: ExperimentSource,
    /,
    *,
    simulated: bool = False,
    tune: bool = False,
    out: str | PathLike[str] | None = None,
    resume: str | PathLike[str] | None = None,
    **settings: Any,
) -> ComparisonResult:
    """Compare an experiment's method with its `compare` methods and baselines, as `decentral speedup` does.

    Every method runs once per seed.

    Args:
        experiment, out, settings: see `simulate`.
        simulated: whether to simulate the nodes in this process. A simulation cannot run DDP or measure wall time.
        tune: whether to tune each method first, as the experiment's `tune` section specifies.
        resume: folder of an earlier comparison. Its finished runs are not repeated.

    Raises:
        DecentralError: bad input, or a process failed.

    Example:
        >>> compared = decentral.speedup(experiment, simulated=True, baselines=[{"algorithm": "allreduce"}])
        >>> len(compared.runs)
        2
    """
    loaded = load(experiment, **settings)
    folder = choose_folder(loaded.experiment.name, out, resume)
    if resume is not None:
        check_begun(folder)
    if not simulated:
        _run_on_processes("speedup", loaded, folder, tune=tune, resumes=resume is not None)
        compared = ComparisonResult(folder)
        compared.write_report()
        return compared
    options = ["--simulated", "--tune"] if tune else ["--simulated"]
    with _simulate_here("speedup", loaded, folder, *options) as (command, progress):
        compare_experiment(loaded, folder, command, progress, tune, resume is not None)
    return ComparisonResult(folder)


def choose_folder(name: str, out: str | PathLike[str] | None, resume: str | PathLike[str] | None) -> Path:
    """Return the run folder: `out`, `resume`, or a new name below `runs/`."""
    if out is not None and resume is not None:
        raise ConfigError(f"found out={str(out)!r} with resume; a run resumes in its own folder, so omit `out`")
    chosen = resume if out is None else out
    return name_run_folder(name) if chosen is None else Path(chosen)


def check_importable(loaded: LoadedExperiment, other_remedy: str) -> None:
    """Raise ConfigError for functions and classes of `__main__`, which other processes could not import."""
    if '"__main__:' in repr(loaded):
        raise ConfigError(
            "found a function or class defined in this notebook or script, which other processes cannot import; move "
            f"it to a module and import it{other_remedy}"
        )


def _run_on_processes(
    verb: Literal["train", "speedup"],
    loaded: LoadedExperiment,
    folder: Path,
    *,
    resumes: bool = False,
    tune: bool = False,
) -> None:
    """Run a job on real ranks."""
    check_importable(loaded, ", or simulate the experiment")
    with write_experiment(loaded, folder) as (file, overrides):
        run_in_child(JobRequest(verb=verb, file=file, overrides=overrides, folder=folder, resumes=resumes, tune=tune))


@contextmanager
def _simulate_here(verb: str, loaded: LoadedExperiment, folder: Path, *options: str) -> Iterator[tuple[str, Progress]]:
    """Set up a simulation in this process; yield the command that reproduces it, and its progress callback."""
    rounds = loaded.experiment.rounds
    with (
        # Models and data are built on the CPU, and `device` moves them. The context slows each call of torch.
        nullcontext() if torch.get_default_device().type == "cpu" else torch.device("cpu"),
        _print_notices(folder),
        write_experiment(loaded, folder) as (file, overrides),
        show_progress(rounds) as progress,
    ):
        yield format_command(verb, file, overrides, options), progress


@contextmanager
def _print_notices(folder: Path) -> Iterator[None]:
    """Print each warning on one line, and after an interrupt say where the evaluations so far can be found."""
    with warnings.catch_warnings():
        print_warnings()
        try:
            yield
        except KeyboardInterrupt:
            if (folder / METRICS_FILE).exists():
                print_stderr(f"interrupted; decentral.RunResult({str(folder)!r}) has the evaluations recorded so far")
            raise
