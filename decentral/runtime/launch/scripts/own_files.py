"""The user's own files that an experiment uses, for jobs whose containers have only what their manifest brings."""

import ast
import io
import re
import tarfile
from base64 import b64encode
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from decentral.config import Experiment, TableFile
from decentral.config.section import OWN_CODE_PATTERN

MAX_ARCHIVE_BYTES = 90_000
"""A variable holds 128 KiB in Linux."""
_MAX_FILE_BYTES = 10 * MAX_ARCHIVE_BYTES
"""Larger files are not even tried."""


class OwnFiles(NamedTuple):
    """Own files of an experiment, by their paths relative to it.

    Args:
        archive: a compressed tar file in base64; empty without files.
        absent: files and folders that are too large for it, or elsewhere.
    """

    archive: str = ""
    absent: tuple[str, ...] = ()


def collect_own_files(experiment: Experiment) -> OwnFiles:
    """Pack the modules, graphs and data that an experiment names, with what its modules import and open."""
    folder = experiment.folder
    is_local = isinstance(experiment.data, TableFile) and experiment.data.is_local
    settings = experiment.model_dump(mode="json", exclude={"data"} if is_local else None)  # which must not travel
    found = list(dict.fromkeys(_list_files(settings, folder)))
    for path in found:  # grows meanwhile
        for source in _list_sources(folder / path):
            found += [used for used in dict.fromkeys(_list_used_files(source, folder)) if used not in found]
    carried: list[str] = []
    for path in sorted(found, key=lambda path: (not path.endswith(".py"), path)):
        if path.startswith(("/", "..")) or _measure(folder / path) > _MAX_FILE_BYTES:
            continue
        if len(_pack(folder, [*carried, path])) <= MAX_ARCHIVE_BYTES:
            carried.append(path)
    absent = tuple(path for path in found if path not in carried)
    return OwnFiles(_pack(folder, carried) if carried else "", absent)


def _list_sources(path: Path) -> list[Path]:
    """Return a module's file, or those of a package; nothing for other files."""
    if path.is_dir():
        return sorted(path.rglob("*.py")) if (path / "__init__.py").exists() else []
    return [path] if path.suffix == ".py" else []


def _measure(path: Path) -> int:
    """Return the bytes of a file, or of all files in a folder."""
    return sum(file.stat().st_size for file in ([path] if path.is_file() else path.rglob("*")) if file.is_file())


def _pack(folder: Path, paths: Iterable[str]) -> str:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=9) as archive:
        for path in paths:
            archive.add(folder / path, path, filter=_clean)
    return b64encode(buffer.getvalue()).decode()


def _clean(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out compiled modules, and what would differ from one packing to the next."""
    member.mtime = member.uid = member.gid = 0
    member.uname = member.gname = ""
    return None if "__pycache__" in member.name else member


def _list_files(value: Any, folder: Path) -> Iterator[str]:
    """Yield the files and modules that the values of a section name."""
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _list_files(item, folder)
    elif isinstance(value, str):
        is_path = ("/" in value or "." in value) and Path(value) != Path()
        if re.match(OWN_CODE_PATTERN, value):
            yield from _find_module(value.partition(":")[0], folder)
        elif is_path and (folder / value).exists():
            yield str(Path(value))


def _list_used_files(source: Path, folder: Path) -> Iterator[str]:
    """Yield the modules that a source file imports, and the files that it names."""
    for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _find_module(alias.name, folder)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield from _find_module(node.module, folder)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and len(node.value) < 256:
            yield from _list_files(node.value, folder) if "\0" not in node.value else ()


def _find_module(name: str, folder: Path) -> Iterator[str]:
    """Yield the file of a module of the user's, or the folder of its package."""
    first = name.partition(".")[0]
    for path in (f"{first}.py", first):
        if (folder / path).is_file() or (folder / path / "__init__.py").is_file():
            yield path
