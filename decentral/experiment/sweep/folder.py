"""The folder of a sweep: `sweep.json` lists its cells, `cells/` has their comparisons, and `logs/` their outcomes.

The tasks of a job array share this folder and begin at any time, so each writes only the files of its own cell, and the
same `sweep.json` as the others.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from decentral.errors import ConfigError, build_error
from decentral.experiment.results.document import Document
from decentral.experiment.results.run_folder import EXPERIMENT_FILE, try_lock, write_json

if TYPE_CHECKING:  # a report reads this folder, and need not wait for torch
    from decentral.experiment.sweep.cells import Cell

SWEEP_FILE = "sweep.json"
CELLS_FOLDER = "cells"


class PlannedCell(Document):
    """A cell in `sweep.json`."""

    name: str
    """Name of its folder in `cells/`, and of its files in `logs/`."""
    title: str
    values: dict[str, Any]
    digest: str
    """Hash of its settings; an outcome counts only while this stays the same."""


class SweepPlan(Document):
    """The document `sweep.json`."""

    experiment: str
    command: str
    """Command that reproduces the sweep."""
    cells: list[PlannedCell]
    has_earlier_defaults: bool = True
    """Whether release 0.5 or an earlier one has begun the sweep; see `config/earlier_defaults.py`."""


class UnfitMethod(Document):
    """A method that does not run on a cell's graph."""

    name: str
    algorithm: str
    baseline: bool
    place: int
    """Index among all methods of the cell."""
    reason: str


class Outcome(Document):
    """How a cell has ended."""

    digest: str
    exit_code: int = 0
    failure: str | None = None
    noise: float | None = None
    """Gradient noise M at the initial model, in a sweep of batch sizes or delays; null without an estimate."""
    unfit: tuple[UnfitMethod, ...] = ()
    """The methods that the cell has left out."""


@dataclass(frozen=True)
class SweepFolder:
    """A sweep's folder and its plan."""

    path: Path
    plan: SweepPlan

    @classmethod
    def create(
        cls, path: Path, name: str, command: str, cells: "Sequence[Cell]", options: object, continues: bool
    ) -> "SweepFolder":
        """Write the plan of a sweep into a folder, which with `continues` may hold an earlier sweep.

        Args:
            options: how the cells run; those that have run in another way count as missing.

        Raises:
            ConfigError: the folder has other content, or cannot be created.
        """
        planned = [
            PlannedCell(name=cell.name, title=cell.title, values=dict(cell.values), digest=cell.compute_digest(options))
            for cell in cells
        ]
        is_earlier = False
        with suppress(ConfigError):  # a new sweep has no plan yet
            is_earlier = cls.read(path).plan.has_earlier_defaults
        folder = cls(path, SweepPlan(experiment=name, command=command, cells=planned, has_earlier_defaults=is_earlier))
        try:
            path.mkdir(parents=True, exist_ok=True)
            names = {file.name for file in path.iterdir() if not file.name.startswith(".")} - {EXPERIMENT_FILE}
            if names and not (path / SWEEP_FILE).exists():
                raise ConfigError(f"{path} is not empty, and has no sweep; give another folder with --out")
            if names and not continues:
                raise ConfigError(
                    f"{path} already has a sweep; continue it with --resume {path}, or give another folder with --out"
                )
            write_json(path / SWEEP_FILE, folder.plan.model_dump(mode="json"))
            (path / "logs").mkdir(exist_ok=True)
        except OSError as error:
            raise ConfigError(f"{path}: cannot be created ({error.strerror}); give another with --out") from error
        return folder

    @classmethod
    def read(cls, path: Path) -> "SweepFolder":
        """Read the folder of an earlier sweep.

        Raises:
            ConfigError: the folder has no readable plan.
        """
        try:
            plan = SweepPlan.model_validate_json((path / SWEEP_FILE).read_bytes())
        except (OSError, ValidationError) as error:
            raise ConfigError(f"{path} has no readable {SWEEP_FILE}; give the folder of an earlier sweep") from error
        return cls(path, plan)

    def locate_comparison(self, cell: PlannedCell) -> Path:
        """Return the run folder of a cell."""
        return self.path / CELLS_FOLDER / cell.name

    def locate_log(self, cell: PlannedCell) -> Path:
        """Return the file of a cell's output."""
        return self.path / "logs" / f"{cell.name}.log"

    def _locate_outcome(self, cell: PlannedCell) -> Path:
        return self.path / "logs" / f"{cell.name}.json"

    def read_outcome(self, cell: PlannedCell) -> Outcome | None:
        """Return how a cell has ended with its present settings; None if it has not."""
        with suppress(OSError, ValidationError):
            outcome = Outcome.model_validate_json(self._locate_outcome(cell).read_bytes())
            return outcome if outcome.digest == cell.digest else None
        return None

    def write_outcome(self, cell: PlannedCell, exit_code: int = 0, failure: str | None = None, **more: Any) -> None:
        """Record that a cell has finished or failed; `more` has further fields of its `Outcome`."""
        outcome = Outcome(digest=cell.digest, exit_code=exit_code, failure=failure, **more)
        write_json(self._locate_outcome(cell), outcome.model_dump(mode="json"))

    def forget_outcome(self, cell: PlannedCell) -> None:
        """Let a cell count as not run."""
        self._locate_outcome(cell).unlink(missing_ok=True)

    def is_finished(self, cell: PlannedCell) -> bool:
        """Whether a cell's comparison is complete."""
        outcome = self.read_outcome(cell)
        return outcome is not None and outcome.failure is None and self.locate_comparison(cell).exists()

    def list_missing(self) -> dict[str, str]:
        """Return why each cell that has not finished has no result, by the cell's title."""
        outcomes = {cell.title: self.read_outcome(cell) for cell in self.plan.cells if not self.is_finished(cell)}
        return {title: (outcome and outcome.failure) or "not finished" for title, outcome in outcomes.items()}

    def raise_on_failure(self) -> None:
        """Raise an error with the exit code of the first cell that has failed, if any has."""
        outcomes = {cell.title: self.read_outcome(cell) for cell in self.plan.cells}
        failed = {title: outcome for title, outcome in outcomes.items() if outcome and outcome.failure}
        for title, outcome in failed.items():
            count = f"{len(failed)} of {len(outcomes)} cells failed, and --resume {self.path} retries them"
            raise build_error(f"{count}; the first is {title}: {outcome.failure}", outcome.exit_code)


@contextmanager
def hold_lock(folder: Path, name: str, *, waits: bool) -> Iterator[None]:
    """Hold one of a folder's locks, if its file system has any; the lock ends with the process.

    Raises:
        ConfigError: another process holds the lock, and this one is not to wait.
    """
    with (folder / f".{name}.lock").open("w") as file:
        try:
            try_lock(file.fileno(), waits=waits)
        except BlockingIOError as error:
            raise ConfigError(f"another command is running in {folder}; wait for it to finish, or stop it") from error
        yield
