"""`decentral sweep FILE`: compare an experiment's methods for each combination of the values of some keys."""

from pathlib import Path
from typing import Annotated

import typer

from decentral.cli.imports import import_without_collection
from decentral.cli.options import AsJson, File, Out, Overrides, Plot, Simulated, Tune, Vary, add_swept_keys
from decentral.cli.report import print_joint_report
from decentral.errors import ConfigError


def sweep(
    file: File,
    vary: Vary = None,
    set_: Overrides = None,
    simulated: Simulated = False,
    tune: Tune = False,
    cores: Annotated[
        int | None, typer.Option("--cores", min=1, metavar="N", help="Cores that the cells share; default: all.")
    ] = None,
    gpus: Annotated[
        str | None, typer.Option("--gpus", metavar="0,1,...", help="GPUs that the cells share; default: all.")
    ] = None,
    out: Out = None,
    resume: Annotated[
        Path | None, typer.Option("--resume", metavar="RUN", help="Resume in this folder, and skip finished runs.")
    ] = None,
    continue_: Annotated[
        bool, typer.Option("--continue", help="Like --resume, if --out already holds a sweep.")
    ] = False,
    cell: Annotated[
        int | None, typer.Option("--cell", min=0, metavar="I", help="Run only this cell, as a task of a job array.")
    ] = None,
    no_report: Annotated[
        bool, typer.Option("--no-report", help="Skip the report; `decentral report` writes it later.")
    ] = False,
    plot: Plot = None,
    json: AsJson = False,
) -> None:
    """Run `speedup` for each combination of the values under `sweep:` in FILE, and write one report.

    If a combination (a cell) fails, the others continue, and the command exits with the failed cell's exit code.
    """
    with import_without_collection():
        from decentral.experiment.launching.sweep import SweepRequest, run_cell, run_sweep
        from decentral.experiment.sweep.folder import SweepFolder

    if resume is not None and out is not None:
        raise ConfigError("--resume with --out; a sweep resumes in its own folder, so omit --out")
    if continue_ and out is None and resume is None:
        raise ConfigError("--continue without --out; give the folder with --out RUN")
    if cell is not None and (cores or gpus):
        raise ConfigError("--cores and --gpus are for all cells; omit them with --cell")
    if no_report and (json or plot):
        raise ConfigError("--no-report with --json or --plot, which need the report; omit one of them")
    if resume is not None:
        SweepFolder.read(resume)
    continues = continue_ or resume is not None or cell is not None
    request = SweepRequest(file, add_swept_keys(set_ or [], vary), resume or out, continues, simulated, tune)
    folder = run_sweep(request, cores, _parse_gpus(gpus)) if cell is None else run_cell(request, cell)
    if folder is None:
        return
    if not no_report and any(map(folder.is_finished, folder.plan.cells)):
        from decentral.experiment.report.updating import write_sweep_report

        print_joint_report(*write_sweep_report(folder.path, plot or ()), json)
    if cell is None:
        folder.raise_on_failure()


def _parse_gpus(text: str | None) -> list[int] | None:
    if text is None:
        return None
    numbers = [word.strip() for word in text.split(",")]
    if not all(word.isdecimal() for word in numbers):
        raise ConfigError(f"found --gpus {text!r}; required: comma-separated numbers, such as 0,1")
    return [*map(int, numbers)]
