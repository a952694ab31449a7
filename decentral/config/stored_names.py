"""Finds the classes and functions of this package that stored data names, after they were moved or renamed.

Settings name them as `module:name` or `module.Name`, and checkpoints name the classes of a method's state. A move needs
no entry here, since the definition is searched by its name. The search reads source files and imports nothing: opening
a stored file must not cause an import.
"""

import re
from functools import cache
from pathlib import Path
from typing import Any

RENAMED = {
    "CompressedFedAvgState": "FedAvgState",
    "decentral.algorithms.custody:Custody": "BackupRecords",
    "decentral.algorithms.custody:Kept": "TokenBackup",
    "decentral.algorithms.public_flow:PublicFlow": "PublicLaplacian",
    "decentral.algorithms.token_round:Crowd": "TokenPopulation",
    "decentral.training.albums:Kept": "ModelSnapshot",
    "decentral.training.cuts:Course": "NodeProgress",
    "decentral.transport.clock.course:LinkCourse": "SimulatedLinkState",
    "decentral.transport.clock.course:NodeCourse": "SimulatedNodeState",
}
"""Today's names by stored ones. Checkpoints after release 0.1 store no module, so a new entry has none either."""

_ROOT = Path(__file__).parents[2]
_PATH = re.compile(r"(decentral(?:\.\w+)*)([.:])(\w+)")
_DEFINITION = re.compile(r"^(?:class|def) (\w+)", re.MULTILINE)


def rename(module: str, name: str) -> str:
    """Return today's name of what was stored under a module of this package and a name."""
    return RENAMED.get(f"{module}:{name}") or RENAMED.get(name, name)


def migrate_settings(stored: Any) -> Any:
    """Return stored settings, or a part of them, with today's path in place of each one that no longer exists."""
    if isinstance(stored, dict):
        return {key: migrate_settings(value) for key, value in stored.items()}
    if isinstance(stored, list):
        return [migrate_settings(value) for value in stored]
    match = _PATH.fullmatch(stored) if isinstance(stored, str) else None
    if match is None or _is_exported(match[1], match[3]):
        return stored
    return locate(stored)


def locate(path: str) -> str:
    """Return a path of this package with the module that defines its name today; any other text as it is."""
    match = _PATH.fullmatch(path)
    if match is None:
        return path
    module, separator, stored_name = match.groups()
    name = rename(module, stored_name)
    modules = _list_definitions().get(name)
    if modules is None:
        return path
    parts = module.split(".")

    def rate_likeness(candidate: str) -> tuple[bool, int]:
        return candidate.endswith(f".{parts[-1]}"), len({*candidate.split(".")} & {*parts})

    return f"{max(modules, key=rate_likeness)}{separator}{name}"


def _is_exported(package: str, name: str) -> bool:
    """Whether a package offers a name of one of its modules, as `decentral.optim` does `Muon`."""
    file = _ROOT.joinpath(*package.split("."), "__init__.py")
    return file.is_file() and re.search(rf"\b{name}\b", file.read_text(encoding="utf-8")) is not None


@cache
def _list_definitions() -> dict[str, list[str]]:
    """Return the modules that define a class or a function, by its name."""
    modules: dict[str, list[str]] = {}
    for file in sorted((_ROOT / "decentral").rglob("*.py")):
        module = ".".join(file.relative_to(_ROOT).with_suffix("").parts).removesuffix(".__init__")
        for name in _DEFINITION.findall(file.read_text(encoding="utf-8")):
            modules.setdefault(name, []).append(module)
    return modules
