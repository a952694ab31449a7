"""Atomic and durable writes: a reader finds the old file or the new one, complete, even after a power failure."""

import os
from pathlib import Path
from socket import gethostname
from threading import get_native_id


def write_atomically(path: Path, content: bytes) -> None:
    """Write to a temporary file beside `path`, flush it to disk, and rename it; remove it if that fails."""
    temporary = path.with_name(f".{path.name}.{gethostname()}.{get_native_id()}.tmp")
    try:
        with temporary.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise


def write_durably(path: Path, content: bytes) -> None:
    """Write a file atomically, and flush its new name to disk."""
    write_atomically(path, content)
    flush_folder(path.parent)


def flush_folder(folder: Path) -> None:
    """Flush the names in a folder to disk."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
