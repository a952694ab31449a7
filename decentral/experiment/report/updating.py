"""Draws only those figures of a report that the last one of the same results lacks: each takes a tenth of a second."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from pydantic import ValidationError

from decentral import __version__
from decentral.experiment.report.joint_report import JointReport, read_joint_report
from decentral.experiment.report.outputs import PAGE_FILE, PAPER_FOLDER, RECORD_FILE, Record, RenderedFigures
from decentral.experiment.sweep.folder import hold_lock


def update_report(folder: Path, plots: Sequence[str] = ()) -> Path:
    """Do as `write_report`, unless the comparison's report is up to date."""

    def draw(known: RenderedFigures) -> Path:
        from decentral.experiment.report.page import write_report  # which imports matplotlib

        return write_report(folder, plots, known)

    return draw_if_changed(folder, plots, draw)


def update_joint_report(report: JointReport, plots: Sequence[str] = ()) -> Path:
    """Do as `write_joint_page`, unless the report is of a sweep and up to date."""

    def draw(known: RenderedFigures) -> Path:
        from decentral.experiment.report.joint_page import write_joint_page  # which imports matplotlib

        return write_joint_page(report, plots, known)

    if not report.sweep:  # the parent of the folders that a user names may hold anything, and is not searched
        return draw({})
    read = report.missing, [point.comparison.model_dump_json() for point in report.points]
    return draw_if_changed(report.folder, plots, draw, read)


def write_sweep_report(folder: Path, plots: Sequence[str] = ()) -> tuple[JointReport, Path]:
    """Report the cells that have finished, and return the report and its page; the tasks of an array take turns."""
    with hold_lock(folder, "report", waits=True):
        report = read_joint_report([folder])
        return report, update_joint_report(report, plots)


def draw_if_changed(
    folder: Path, plots: Sequence[str], draw: Callable[[RenderedFigures], object], read: object = None
) -> Path:
    """Return a folder's page, after calling `draw` unless plots, code and files are those of the last call.

    Args:
        draw: gets the figures of earlier calls that still hold, and adds its own.
        read: what the caller has already read for `draw`, from files that may have changed since.
    """
    page = folder / PAGE_FILE

    def list_outputs() -> set[Path]:
        return {page, *(folder / PAPER_FOLDER).glob("*")}

    # Before the drawing, so that a run which ends meanwhile counts as a change.
    inputs = {path for path in folder.rglob("*") if not path.name.startswith(".")} - list_outputs()
    record = _read_record(folder, _digest([*inputs, *Path(__file__).parent.iterdir()], (__version__, read)))
    if record.outputs != _digest(list_outputs(), [*plots]):
        draw(record.figures)
        record.outputs = _digest(list_outputs(), [*plots])
        with suppress(OSError):  # the next call then draws again
            (folder / RECORD_FILE).write_bytes(record.model_dump_json().encode())
    return page


def _read_record(folder: Path, origin: str) -> Record:
    """Return the record of the last report if it has the same origin, and else an empty one."""
    with suppress(OSError, ValidationError):
        if (record := Record.model_validate_json((folder / RECORD_FILE).read_bytes())).origin == origin:
            return record
    return Record(origin=origin)


def _digest(paths: Iterable[Path], more: object) -> str:
    states = []
    for path in paths:
        with suppress(FileNotFoundError):  # a run may move its files meanwhile
            if path.is_file():
                state = path.stat()
                states.append((str(path.resolve()), state.st_size, state.st_mtime_ns))
    return sha256(ascii((more, sorted(states))).encode()).hexdigest()
