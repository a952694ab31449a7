"""Draws a comparison's report only if its folder has changed since the last one: figures take seconds."""

from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from decentral import __version__

_DIGEST_FILE = ".report"


def update_report(folder: Path, plots: Sequence[str] = ()) -> Path:
    """Do as `write_report`, unless the last call had the same plots and code, and no file has changed since."""
    with suppress(OSError):  # there was no such call
        if (folder / _DIGEST_FILE).read_bytes() == _digest(folder, plots):
            return folder / "report.html"
    from decentral.experiment.report.page import write_report  # which imports matplotlib

    page = write_report(folder, plots)
    with suppress(OSError):  # the next call then draws again
        (folder / _DIGEST_FILE).write_bytes(_digest(folder, plots))
    return page


def _digest(folder: Path, plots: Sequence[str]) -> bytes:
    paths = (*folder.resolve().rglob("*"), *Path(__file__).parent.iterdir())
    files = {str(path): path.stat() for path in paths if path.is_file() and path.name != _DIGEST_FILE}
    states = sorted((name, state.st_size, state.st_mtime_ns) for name, state in files.items())
    return sha256(ascii((__version__, [*plots], states)).encode()).hexdigest().encode()
