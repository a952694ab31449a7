"""Find and read the files of a data set, wherever they lie in the folder that the user names.

Files are untrusted: memory is allocated for the bytes that a file has, not for those that it declares.
"""

import gzip
import zlib
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from typing import IO

from decentral.errors import ConfigError

MAX_BYTES = 4 << 30
"""Maximum size of a file once it is unpacked: all samples are held in memory."""

BLOCK_BYTES = 1 << 20
GZIP_MAGIC = b"\x1f\x8b"
_MAX_FOLDERS = 1000


def list_files(root: Path, depth: int = 3) -> list[Path]:
    """List the files in a folder and up to `depth` folders below it, those of upper folders first.

    Hidden files and folders are left out.

    Raises:
        ConfigError: the folder cannot be read.
    """
    folders, files = [(root, 0)], []
    for folder, level in folders:  # grows meanwhile
        try:
            entries = sorted(entry for entry in folder.iterdir() if not is_hidden(entry))
        except OSError as error:
            if folder != root:
                continue
            raise ConfigError(f"{root}: cannot be read ({error.strerror}); give a folder with the data set") from error
        files += [entry for entry in entries if entry.is_file()]
        if level < depth and len(folders) < _MAX_FOLDERS:
            folders += [(entry, level + 1) for entry in entries if entry.is_dir()]
    return files


def resolve_path(folder: Path, path: str | Path) -> Path:
    """Return a path that the user gave: relative to `folder`, absolute, or from the home folder with ~/."""
    return folder / (Path(path).expanduser() if str(path).startswith("~/") else path)


def is_hidden(path: Path) -> bool:
    """Return whether a file or folder was left by an operating system or a program, and not by the user."""
    return path.name.startswith((".", "__MACOSX")) or path.name.lower() in ("thumbs.db", "desktop.ini")


def read_whole(path: Path) -> bytes:
    """Read a file, and unpack it if it is a gzip file, whatever its name ends in.

    Raises:
        ConfigError: the file cannot be read, is damaged or is too large.
    """
    try:
        check_size(path, path.stat().st_size)
        with open_unpacked(path) as file:
            content = read_up_to(file, MAX_BYTES + 1) if isinstance(file, gzip.GzipFile) else file.read()
    except (OSError, EOFError, zlib.error) as error:
        raise unreadable_error(path, error) from error
    check_size(path, len(content))
    return bytes(content)


def check_size(path: Path, size_bytes: int) -> None:
    """Raise ConfigError if a file holds too much for the memory."""
    if size_bytes > MAX_BYTES:
        raise ConfigError(
            f"{path}: holds more than {MAX_BYTES >> 30} GiB; all samples are held in memory: use a subset"
        )


def open_unpacked(path: Path) -> IO[bytes]:
    """Open a file for reading, through gzip if it begins like a gzip file: browsers unpack some and keep `.gz`."""
    with path.open("rb") as file:
        is_packed = file.read(2) == GZIP_MAGIC
    return gzip.open(path) if is_packed else path.open("rb")  # type: ignore[return-value]


def read_up_to(file: IO[bytes], count: int) -> bytearray:
    """Read at most `count` bytes in blocks, so that a false `count` cannot allocate memory."""
    content = bytearray()
    while len(content) < count and (block := file.read(min(BLOCK_BYTES, count - len(content)))):
        content += block
    return content


def unreadable_error(path: Path, error: Exception) -> ConfigError:
    """Return the error for a file that cannot be read or unpacked."""
    if isinstance(error, OSError) and error.strerror:
        return ConfigError(f"{path}: cannot be read ({error.strerror})")
    reason = " ".join(str(error).split())[:120]
    return ConfigError(f"{path}: cannot be read ({reason}); it is damaged: download it again")


def digest_files(paths: Iterable[Path]) -> str:
    """Return the sha256 of a file, or of several one after the other, which identifies this version of the data."""
    digest = sha256()
    for path in paths:
        with path.open("rb") as file:
            while block := file.read(BLOCK_BYTES):
                digest.update(block)
    return f"sha256 {digest.hexdigest()}"


def describe_content(root: Path) -> str:
    """Describe what is in a folder, such as `train.csv, test.csv and 3 more`, for errors."""
    names = [f"{path.name}{'/' if path.is_dir() else ''}" for path in sorted(root.iterdir()) if not is_hidden(path)]
    more = f" and {len(names) - 5:,} more" if len(names) > 5 else ""
    return ", ".join(names[:5]) + more if names else "nothing"
