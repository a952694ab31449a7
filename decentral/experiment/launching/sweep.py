"""The command `decentral sweep`: run all cells of a sweep on this machine, or one cell in this process.

Each cell runs as `decentral sweep ... --cell INDEX`, whether this machine's workers start it or a job array does.
"""

import json
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from decentral.config import Experiment
from decentral.config.loading import load_experiment
from decentral.config.notices import print_stderr
from decentral.config.user_code import describe_error
from decentral.errors import ConfigError, PreemptedError, explain_error
from decentral.experiment.comparison.tuning import check_tuning
from decentral.experiment.launching import ranks
from decentral.experiment.launching.speedup import measure_speedup, simulate_speedup
from decentral.experiment.preparation.privacy_leaks import refuse_earlier_runs
from decentral.experiment.preparation.sites import has_local_data
from decentral.experiment.preparation.vectorization import NODE_BY_NODE
from decentral.experiment.report.quantities import format_value, in_seconds, to_printable
from decentral.experiment.results.pooling import flatten_record
from decentral.experiment.results.run_folder import adopt_run_folder, format_start, name_run_folder
from decentral.experiment.scoring.gradient_noise import estimate_gradient_noise
from decentral.experiment.simulation import configure_torch
from decentral.experiment.sweep.cells import Cell, list_cells
from decentral.experiment.sweep.folder import CELLS_FOLDER, PlannedCell, SweepFolder, hold_lock
from decentral.experiment.sweep.parallelism import find_parallel_keys, name_curves
from decentral.experiment.sweep.stale_cells import list_cells_to_run
from decentral.experiment.sweep.unfit_methods import list_unfit_methods
from decentral.experiment.sweep.workers import Devices, Work, count_devices, run_all
from decentral.experiment.tasks.task import build_task
from decentral.runtime.launch.launchers.detection import detect_launcher

NO_ESTIMATE = "the gradient noise was not estimated"


@dataclass(frozen=True)
class SweepRequest:
    """What a user has asked for.

    Args:
        overrides: the `key=value` that were given with `-s`, and those of the swept keys.
        out: the sweep's folder; None for a new one in `runs/`.
        continues: whether `out` may hold a sweep, whose finished cells and runs are then kept.
        simulated, tune: as for `decentral speedup`.
    """

    file: Path
    overrides: Sequence[str] = ()
    out: Path | None = None
    continues: bool = False
    simulated: bool = False
    tune: bool = False

    @property
    def invocation(self) -> ranks.Invocation:
        """The command line, without the folder."""
        options = ["--simulated"] * self.simulated + ["--tune"] * self.tune
        return ranks.Invocation("sweep", self.file, self.overrides, options)

    def read_cells(self) -> list[Cell]:
        """Return the cells, and raise ConfigError for what would let all of them fail."""
        loaded = load_experiment(self.file, self.overrides)
        cells = list_cells(loaded)
        if self.tune:
            with loaded.document.locate_errors():
                check_tuning(cells[0].experiment)
        return cells

    def create_folder(self, cells: Sequence[Cell]) -> SweepFolder:
        """Create the sweep's folder, or bring its plan up to date."""
        name = cells[0].experiment.name
        invocation = self.invocation
        path = self.out or name_run_folder(name)
        if self.continues:
            refuse_earlier_runs(cells[0].experiment, path, path / CELLS_FOLDER / cells[0].name)
        return SweepFolder.create(path, name, invocation.command, cells, invocation.more, self.continues)


def run_sweep(request: SweepRequest, cores: int | None = None, gpus: Sequence[int] | None = None) -> SweepFolder:
    """Run each cell that has not finished, with a line of progress for each; a cell that fails is recorded.

    Args:
        cores: how many of this process's cores the cells share; by default all.
        gpus: numbers of the GPUs that they share; by default all.

    Raises:
        ConfigError: bad input, found before any cell has begun.
    """
    if (launched := detect_launcher()) is not None and launched.size > 1:
        raise ConfigError(
            "a launcher has started this sweep, but a sweep starts its own processes; run it directly, see "
            "`decentral launch`, or let the launcher start `decentral speedup` for each cell, with its values as -s"
        )
    cells = request.read_cells()
    devices = Devices.find(cores, gpus)
    if gpus and not any(count_devices(cell.experiment, request.simulated)[1] for cell in cells):
        raise ConfigError(f"found GPUs for device: {cells[0].experiment.device}; set device: cuda, or give no GPUs")
    if request.out is not None and request.continues and request.out.is_dir():
        with hold_lock(request.out, "sweep", waits=False):  # before the plan of a sweep that runs is replaced
            pass
    folder = request.create_folder(cells)
    planned = folder.plan.cells
    missing = [*list_cells_to_run(folder, cells, range(len(cells)))]
    command = [sys.executable, "-m", "decentral", *request.invocation.list_arguments(folder.path), "--continue"]
    works = [
        Work(
            [*command, "--cell", str(index), "--no-report"],
            folder.locate_log(planned[index]),
            *count_devices(cells[index].experiment, request.simulated),
        )
        for index in missing
    ]
    ended = len(planned) - len(missing)
    _announce(folder, works, devices, request.simulated)
    began = monotonic()
    told: set[str] = set()
    with hold_lock(folder.path, "sweep", waits=False), closing(run_all(works, devices)) as results:
        for index in missing:
            folder.forget_outcome(planned[index])
        for place, code in results:
            ended += 1
            # The cells' digests count. Here a section may equal its default, once another experiment has been loaded.
            folder = SweepFolder.read(folder.path)
            cell = folder.plan.cells[missing[place]]
            for notice in _read_notices(folder.locate_log(cell)) - told:
                print_stderr(notice)
                told.add(notice)
            elapsed = format_value(in_seconds, monotonic() - began)
            print_stderr(
                f"[{ended}/{len(planned)}, {elapsed}] {to_printable(cell.title)}: {_conclude(folder, cell, code)}"
            )
    return folder


def _announce(folder: SweepFolder, works: Sequence[Work], devices: Devices, simulated: bool) -> None:
    count = len(folder.plan.cells)
    kept = f", {count - len(works)} of them finished" if len(works) < count else ""
    gpus = f" and {len(devices.gpus)} GPUs" if devices.gpus and any(work.gpus for work in works) else ""
    cores = f"{len(devices.cores)} core{'s' * (len(devices.cores) > 1)}"
    print_stderr(f"{count} cells{kept}, on {cores}{gpus}; their output is in {folder.path / 'logs'}")
    if not simulated and (crowded := sum(work.cores > len(devices.cores) for work in works)):
        print_stderr(f"{crowded} cells have more processes than there are cores, so their times may support no verdict")


def _read_notices(log: Path) -> set[str]:
    """Return the lines of a cell's log that say why its nodes were not vectorized, or its noise not estimated."""
    text = log.read_text(errors="replace") if log.is_file() else ""
    notices = (line for line in text.splitlines() if NODE_BY_NODE in line or NO_ESTIMATE in line)
    return {line.removeprefix("decentral: ") for line in notices}


def _conclude(folder: SweepFolder, cell: PlannedCell, exit_code: int) -> str:
    """Return how a cell's process has ended, and record that if the process could not."""
    outcome = folder.read_outcome(cell)
    if outcome is not None:
        without = f", without {', '.join(each.name for each in outcome.unfit)}" if outcome.unfit else ""
        return f"finished{without}" if outcome.failure is None else f"failed: {outcome.failure}"
    ending = f"signal {-exit_code}" if exit_code < 0 else f"exit code {exit_code}"
    failure = f"its process ended with {ending}; see {folder.locate_log(cell)}"
    folder.write_outcome(cell, 128 - exit_code if exit_code < 0 else exit_code or 1, failure)
    return f"failed: {failure}"


def run_cell(request: SweepRequest, index: int) -> SweepFolder | None:
    """Run one cell unless it has finished: in this process, as a rank, or by starting its ranks here.

    Returns:
        The sweep's folder in the process that reports the results; None in all others.

    Raises:
        DecentralError: bad input, or the cell has failed, which is recorded too.
    """
    cells = request.read_cells()
    if not 0 <= index < len(cells):
        raise ConfigError(f"found --cell {index}; required: 0 to {len(cells) - 1}, the indices of the sweep's cells")
    if request.out is None:
        raise ConfigError("--cell without --out; give the folder that all cells share")
    folder = request.create_folder(cells)
    cell = folder.plan.cells[index]
    reports = ranks.reports_results(detect_launcher())
    if index not in list_cells_to_run(folder, cells, [index]):
        return folder if reports else None
    overrides = [*request.overrides, *cells[index].overrides]
    if request.simulated and cells[index].experiment.vectorize is None:
        overrides.append("vectorize=true")
    if unfit := list_unfit_methods(cells[index].experiment, simulated=request.simulated):
        overrides.append(f"skip={json.dumps([*cells[index].experiment.skip, *(each.name for each in unfit)])}")
    if folder.plan.has_earlier_defaults:  # so that the cell runs as the finished ones did
        adopt_run_folder(folder.locate_comparison(cell), format_start(has_earlier_defaults=True), resumes=True)
    compare = simulate_speedup if request.simulated else measure_speedup
    try:
        compare(request.file, overrides, out=folder.locate_comparison(cell), tune=request.tune, continues=True)
    except Exception as error:
        explained = explain_error(error)
        if reports and explained is not None and explained.exit_code != PreemptedError.exit_code:
            folder.write_outcome(cell, explained.exit_code, str(explained) or f"exit code {explained.exit_code}")
        raise
    if not reports:
        return None
    folder.write_outcome(cell, unfit=unfit)
    if request.simulated or not has_local_data(cells[index].experiment):
        folder.write_outcome(cell, unfit=unfit, noise=_find_noise(folder, cells, index))
    return folder


def _find_noise(folder: SweepFolder, cells: Sequence[Cell], index: int) -> float | None:
    """Return a cell's gradient noise if the sweep has curves, from another cell of the same curves if one has it."""
    runs = [(cell.values, flatten_record(cell.experiment.model_dump(mode="json"))) for cell in cells]
    parallel_keys = find_parallel_keys(runs)
    if not parallel_keys:
        return None
    names = [name_curves(*run, parallel_keys) for run in runs]
    for planned, name in zip(folder.plan.cells, names, strict=True):
        outcome = folder.read_outcome(planned) if name == names[index] else None
        if outcome is not None and outcome.noise is not None:
            return outcome.noise
    return _estimate_noise(cells[index].experiment)


def _estimate_noise(experiment: Experiment) -> float | None:
    """Return the gradient noise that `decentral explain --noise` gives; None if there is no estimate."""
    try:
        with configure_torch(experiment):
            return estimate_gradient_noise(build_task(experiment, experiment.seeds[0])).ratio
    except (ConfigError, RuntimeError, ValueError, MemoryError) as error:  # a model may refuse single samples
        print_stderr(f"{NO_ESTIMATE}: {describe_error(error)}")
        return None
