"""Draws a report only if its folder has changed since the last one: figures take seconds."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from decentral import __version__
from decentral.experiment.report.joint_report import JointReport, read_joint_report
from decentral.experiment.sweep.folder import hold_lock

_DIGEST_FILE = ".report"


def update_report(folder: Path, plots: Sequence[str] = ()) -> Path:
    """Do as `write_report`, unless the comparison's report is up to date."""

    def draw() -> Path:
        from decentral.experiment.report.page import write_report  # which imports matplotlib

        return write_report(folder, plots)

    return draw_if_changed(folder, [*plots], draw)


def update_joint_report(report: JointReport, results: Sequence[str] = ()) -> Path:
    """Do as `write_joint_page`, unless the report is of a sweep and up to date."""

    def draw() -> Path:
        from decentral.experiment.report.joint_page import write_joint_page  # which imports matplotlib

        return write_joint_page(report, results)

    # The parent of the folders that a user names may hold anything, and is not searched for changes.
    return draw_if_changed(report.folder, ([*results], report.missing), draw) if report.sweep else draw()


def write_sweep_report(folder: Path, results: Sequence[str] = ()) -> tuple[JointReport, Path]:
    """Report the cells that have finished, and return the report and its page; the tasks of an array take turns."""
    with hold_lock(folder, "report", waits=True):
        report = read_joint_report([folder])
        return report, update_joint_report(report, results)


def draw_if_changed(folder: Path, arguments: object, draw: Callable[[], object]) -> Path:
    """Return a folder's page, after calling `draw` unless arguments, code and files are those of the last call."""
    page = folder / "report.html"

    def list_outputs() -> set[Path]:
        return {page, *folder.glob("report-files/*")}

    # Before the drawing, so that a run which ends meanwhile counts as a change.
    inputs = {path for path in folder.rglob("*") if not path.name.startswith(".")} - list_outputs()
    origin = _digest([*inputs, *Path(__file__).parent.iterdir()], (__version__, arguments))
    with suppress(OSError):  # there was no such call
        if (folder / _DIGEST_FILE).read_bytes() == _digest(list_outputs(), origin).encode():
            return page
    draw()
    with suppress(OSError):  # the next call then draws again
        (folder / _DIGEST_FILE).write_text(_digest(list_outputs(), origin))
    return page


def _digest(paths: Iterable[Path], more: object) -> str:
    states = []
    for path in paths:
        with suppress(FileNotFoundError):  # a run may move its files meanwhile
            if path.is_file():
                state = path.stat()
                states.append((str(path.resolve()), state.st_size, state.st_mtime_ns))
    return sha256(ascii((more, sorted(states))).encode()).hexdigest()
