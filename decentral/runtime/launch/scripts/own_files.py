"""Find and pack the user's own files that an experiment uses: modules, graphs and data.

`decentral launch` puts the archive into the manifest of a job whose containers cannot see the user's folder.
"""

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
"""Largest size of the archive. It travels in an environment variable, which holds at most 128 KiB in Linux."""
_MAX_FILE_BYTES = 10 * MAX_ARCHIVE_BYTES
"""Files and folders above this size are left out without a test of whether they fit once compressed."""


class OwnFiles(NamedTuple):
    """The user's files that an experiment needs. All paths are relative to the experiment's folder.

    Attributes:
        archive: a compressed tar file in base64; empty without files.
        absent: files and folders that are left out, because they are too large or outside the experiment's folder.
    """

    archive: str = ""
    absent: tuple[str, ...] = ()


def collect_own_files(experiment: Experiment) -> OwnFiles:
    """Pack the modules, graphs and data that an experiment names, and the modules and files that its modules name.

    No module is run. Its source is searched for absolute imports and for string literals that are existing paths, so a
    path that it computes is missed, and is not listed in `absent` either. Files are added as long as they fit.
    """
    folder = experiment.folder
    is_local = isinstance(experiment.data, TableFile) and experiment.data.is_local
    excluded = {"data"} if is_local else None  # a node's local data must not leave its host
    settings = experiment.model_dump(mode="json", exclude=excluded)
    needed = list(dict.fromkeys(_list_files(settings, folder)))
    for path in needed:  # the list grows in this loop, so that imports are followed to any depth
        for source in _list_sources(folder / path):
            needed += [used for used in dict.fromkeys(_list_used_files(source, folder)) if used not in needed]
    packed: list[str] = []
    for path in sorted(needed, key=lambda path: (not path.endswith(".py"), path)):  # modules first
        if path.startswith(("/", "..")) or _count_bytes(folder / path) > _MAX_FILE_BYTES:
            continue
        if len(_pack(folder, [*packed, path])) <= MAX_ARCHIVE_BYTES:
            packed.append(path)
    absent = tuple(path for path in needed if path not in packed)
    return OwnFiles(_pack(folder, packed) if packed else "", absent)


def _list_sources(path: Path) -> list[Path]:
    """Return a module's file, or those of a package; nothing for other files."""
    if path.is_dir():
        return sorted(path.rglob("*.py")) if (path / "__init__.py").exists() else []
    return [path] if path.suffix == ".py" else []


def _count_bytes(path: Path) -> int:
    """Return the bytes of a file, or of all files in a folder."""
    files = [path] if path.is_file() else path.rglob("*")
    return sum(file.stat().st_size for file in files if file.is_file())


def _pack(folder: Path, paths: Iterable[str]) -> str:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=9) as archive:
        for path in paths:
            archive.add(folder / path, path, filter=_normalize_member)
    return b64encode(buffer.getvalue()).decode()


def _normalize_member(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out compiled modules, and what would differ from one packing to the next."""
    member.mtime = member.uid = member.gid = 0
    member.uname = member.gname = ""
    return None if "__pycache__" in member.name else member


def _list_files(value: Any, folder: Path) -> Iterator[str]:
    """Yield the user's files and modules that a value names. Dictionaries and lists are searched recursively.

    A string of the form `module:name` names a module. Any other string names a file or a folder if it contains a slash
    or a dot, and exists as a path from `folder`.
    """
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
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            may_be_path = len(node.value) < 256 and "\0" not in node.value
            if may_be_path:
                yield from _list_files(node.value, folder)


def _find_module(name: str, folder: Path) -> Iterator[str]:
    """Yield the file of a module of the user's, or the folder of its package."""
    top_level = name.partition(".")[0]
    for path in (f"{top_level}.py", top_level):
        if (folder / path).is_file() or (folder / path / "__init__.py").is_file():
            yield path
