"""Atomic and durable writes: a reader finds the old file or the new one, complete, even after a power failure."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from socket import gethostname
from threading import get_native_id


@contextmanager
def name_in_errors(path: Path) -> Iterator[None]:
    """Make an OSError of the context name `path`. Errors of `write`, such as that of a full disk, name no file."""
    try:
        yield
    except OSError as error:
        if error.errno is not None and (error.filename is None or str(error.filename) == str(_name_temporary(path))):
            error.filename = str(path)
        raise


def _name_temporary(path: Path) -> Path:
    return path.with_name(f".{path.name}.{gethostname()}.{get_native_id()}.tmp")


@contextmanager
def replace_atomically(path: Path) -> Iterator[Path]:
    """Yield a temporary path beside `path` for the caller to write, and rename that file to `path` afterwards.

    After an OSError the temporary file is removed, and `path` stays as it was.
    """
    temporary = _name_temporary(path)
    try:
        with name_in_errors(path):
            yield temporary
            temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise


def write_atomically(path: Path, content: bytes) -> None:
    """Write `content` to a temporary file, flush it to disk, and rename it to `path`."""
    with replace_atomically(path) as temporary, temporary.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def append_line(path: Path, line: str) -> None:
    """Add a line to a text file, and flush it to disk."""
    with name_in_errors(path), path.open("a", encoding="utf-8") as file:
        file.write(line + "\n")
        file.flush()
        os.fsync(file.fileno())


def write_durably(path: Path, content: bytes) -> None:
    """Write a file atomically, and flush its new name to disk."""
    write_atomically(path, content)
    flush_folder(path.parent)


def flush_folder(folder: Path) -> None:
    """Flush a folder's entries to disk, so that a new or renamed file in it survives a power failure."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
