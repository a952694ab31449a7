"""Error messages for invalid values in an experiment file, with the position, what was found and what is required.

Pydantic's paths include the tags of unions, and are converted to paths of the file along the tree of sections.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from annotated_types import Ge, Gt, Le, Lt, MaxLen, MinLen, MultipleOf
from pydantic import Tag, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from decentral.config import OWN_CODE, Experiment, KeyPath, NameShorthand, Section
from decentral.config.document import Document
from decentral.config.options import Registered, method_section
from decentral.config.section import DATA_FOLDER, OWN_CODE_PATTERN, PRETRAINED, TABLE_FILE, UNNAMED_TAGS, ByName
from decentral.config.values import format_value
from decentral.errors import ConfigError, suggest_name
from decentral.synonyms import OPTIMIZERS

_TYPE_NAMES = {int: "an integer", float: "a number", bool: "true or false", str: "text", Path: "a path"}


@dataclass(frozen=True, slots=True)
class Fault:
    """An error at a path of the file."""

    path: KeyPath
    message: str
    unknown_key: bool = False


def to_config_error(document: Document, faults: Iterable[Fault]) -> ConfigError:
    """Build the error for the first fault: unknown keys first, then by position in the file; the others are counted."""
    first, *more = sorted(faults, key=lambda fault: (not fault.unknown_key, document.sort_key(fault.path)))
    return document.error_at(first.path, f"{first.message} (+{len(more)} more)" if more else first.message)


def extract_faults(error: ValidationError, folder: Path = Path()) -> list[Fault]:
    """Convert pydantic's errors in an Experiment to faults; `folder` may contain the user's own modules."""
    return [*dict.fromkeys(_to_fault(details, folder) for details in error.errors(include_url=False))]


@dataclass(frozen=True, slots=True)
class _SchemaEntry:
    """The schema at a path of the tree of sections: a type, its constraints and its description."""

    annotation: Any
    constraints: tuple[Any, ...] = ()
    purpose: str = ""

    @classmethod
    def of(cls, annotation: Any, constraints: Sequence[Any] = (), purpose: str | None = None) -> "_SchemaEntry":
        if get_origin(annotation) is Annotated:
            inner, *outer = get_args(annotation)
            inner = next((method_section(mark.name) for mark in outer if isinstance(mark, Registered)), inner)
            unpacked = [part for item in outer for part in (item.metadata if isinstance(item, FieldInfo) else [item])]
            return cls.of(inner, (*unpacked, *constraints), purpose)
        alternatives = [item for item in get_args(annotation) if item is not NoneType]
        if _is_union(annotation) and len(alternatives) == 1:
            return cls.of(alternatives[0], constraints, purpose)
        return cls(annotation, tuple(constraints), " ".join((purpose or "").split()).rstrip("."))

    @property
    def members(self) -> dict[str, Any]:
        """Sections of a union, by tag; empty for other types."""
        kinds = get_args(self.annotation)
        if ByName in self.constraints:
            return {get_args(kind.model_fields["name"].annotation)[0]: kind for kind in kinds}
        tagged = {get_args(kind)[-1]: kind for kind in kinds if get_origin(kind) is Annotated}
        are_tagged = _is_union(self.annotation) and all(isinstance(tag, Tag) for tag in tagged)
        return {tag.tag: kind for tag, kind in tagged.items()} if are_tagged else {}

    @property
    def alternatives(self) -> list["_SchemaEntry"]:
        """Types of a union of plain values, such as a name or a number."""
        kinds = get_args(self.annotation) if _is_union(self.annotation) and not self.members else ()
        return [_SchemaEntry.of(kind) for kind in kinds if kind is not NoneType]

    @property
    def fields(self) -> dict[str, FieldInfo]:
        """Fields of a section; empty for other types."""
        is_section = isinstance(self.annotation, type) and issubclass(self.annotation, Section)
        return self.annotation.model_fields if is_section else {}

    def child(self, key: str | int) -> "_SchemaEntry":
        if self.members:
            return _SchemaEntry.of(self.members[str(key)])
        if self.alternatives:
            return self
        if isinstance(key, int):
            return _SchemaEntry.of(get_args(self.annotation)[0], purpose=self.purpose)
        field = self.fields[key]
        return _SchemaEntry.of(field.annotation, field.metadata, field.description)

    @property
    def choices(self) -> list[str]:
        """Allowed values or names, if they form a closed list."""
        if get_origin(self.annotation) is Literal:
            return [str(value) for value in get_args(self.annotation)]
        return [name for name in self.members if name not in UNNAMED_TAGS]

    @property
    def own_code_hint(self) -> str:
        forms = [tag for tag in (TABLE_FILE, DATA_FOLDER, PRETRAINED, OWN_CODE) if tag in self.members]
        return f", or {', '.join([*forms[:-2], ' or '.join(forms[-2:])])}" if forms else ""

    @property
    def requirement(self) -> str:
        """Description of valid values, such as `an integer, at least 1 - Number of nodes`."""
        words = ", ".join([self._type_requirement, *filter(None, map(self._describe_constraint, self.constraints))])
        if get_origin(self.annotation) is list:
            words += f", each {_SchemaEntry.of(get_args(self.annotation)[0]).requirement}"
        return f"{words} - {self.purpose}" if self.purpose else words

    @property
    def _type_requirement(self) -> str:
        if self.alternatives:
            return ", or ".join(entry.requirement for entry in self.alternatives)
        if self.choices:
            return f"one of {', '.join(self.choices)}{self.own_code_hint}" if len(self.choices) > 1 else self.choices[0]
        if self.fields:
            return (
                f"{'a name, or ' if NameShorthand in self.constraints else ''}a mapping with {', '.join(self.fields)}"
            )
        return _TYPE_NAMES.get(self.annotation, "a mapping" if get_origin(self.annotation) is dict else "a list")

    def _describe_constraint(self, constraint: Any) -> str:
        unit = " entries" if get_origin(self.annotation) is list else " characters"
        match constraint:
            case Ge(ge=limit):
                return f"at least {limit}"
            case Gt(gt=limit):
                return f"above {limit}"
            case Le(le=limit):
                return f"at most {limit}"
            case Lt(lt=limit):
                return f"below {limit}"
            case MultipleOf(multiple_of=factor):
                return f"a multiple of {factor}"
            case MinLen(min_length=1):
                return "not empty"
            case MinLen(min_length=length):
                return f"at least {length}{unit}"
            case MaxLen(max_length=length):
                return f"at most {length}{unit}"
        return ""


def _is_union(annotation: Any) -> bool:
    return get_origin(annotation) in (Union, UnionType)


def _resolve_location(location: KeyPath) -> tuple[KeyPath, _SchemaEntry]:
    """Return the path in the file and the schema at pydantic's location, which includes the tags of unions."""
    path: KeyPath = ()
    entry = _SchemaEntry.of(Experiment)
    for key in location:
        path = path if entry.members or entry.alternatives else (*path, key)
        entry = entry.child(key)
    return path, entry


def _to_fault(details: ErrorDetails, folder: Path) -> Fault:
    found = details["input"]
    if details["type"] == "extra_forbidden":
        *above, key = details["loc"]
        path, entry = _resolve_location(tuple(above))
        hint = suggest_name(str(key), entry.fields, loosely=True)
        if "epoch" in str(key).lower() and (meant := _find_key_of_epochs(str(key), entry.fields)):
            hint = f"; write `{meant}: {found} epochs`"
        return Fault((*path, key), f"unknown key{hint}", unknown_key=True)
    path, entry = _resolve_location(details["loc"])
    if isinstance(found, dict) and (fault := _find_misspelled_name(found, path)):
        return fault
    if details["type"] == "missing":
        return Fault(path, f"missing; required: {entry.requirement}")
    if details["type"] == "quantity":
        return Fault(path, f"found {format_value(found)}; required: {details['msg']}")
    if entry.members and isinstance(found, dict):
        return Fault((*path, "name"), _describe_name_problem(found, entry, folder))
    if entry.choices and isinstance(found, str):
        noun = "name" if path[-1:] == ("name",) else "value"
        return Fault(path, f"unknown {noun} {format_value(found)}{suggest_name(found, entry.choices)}")
    hint = _suggest_text(found, path, details.get("ctx", {}).get("pattern")) if isinstance(found, str) else ""
    return Fault(path, f"found {format_value(found)}{hint or f'; required: {entry.requirement}'}")


def _find_key_of_epochs(key: str, known: Collection[str]) -> str | None:
    """Return the key that takes the length which a user has given as `epochs` or `warmup_epochs`."""
    meant = "warmup" if "warm" in key.lower() else "rounds"
    return meant if meant in known else None


def _suggest_text(found: str, path: KeyPath, pattern: str | None) -> str:
    """Suggest a text that matches the pattern: own code, an optimizer by its path, or lower case; empty for none."""
    if pattern is None:
        return ""
    if pattern == OWN_CODE_PATTERN:
        own = _to_own_code(found)
        return f"; write {own}" if re.search(pattern, own) else ""
    if re.search(pattern, found.lower()):
        return f"; did you mean {found.lower()!r}?"
    hint = suggest_name(found, OPTIMIZERS) if path[-2:] == ("optimizer", "name") else ""
    return "" if hint.startswith("; known") else hint


def _to_own_code(name: str) -> str:
    """Return `models.net:Net` for `./models/net.py::Net()`."""
    module, _, function = name.removesuffix("()").replace("\\", "/").partition(":")
    return f"{module.removeprefix('./').removesuffix('.py').replace('/', '.')}:{function.removeprefix(':')}"


def _find_own_code(name: str, folder: Path) -> str | None:
    """Return `net:Net` for `net.Net`, and `net:NAME` for `net` or `net.py`, if there is such a file; else None."""
    above, _, last = name.removesuffix("()").rpartition(".")
    for own in (_to_own_code(f"{name}:NAME"), _to_own_code(f"{above}:{last}")):
        file = f"{own.partition(':')[0].replace('.', '/')}.py"
        if re.search(OWN_CODE_PATTERN, own) and any((parent / file).is_file() for parent in (folder, Path())):
            return own
    return None


def _find_misspelled_name(section: dict[str, Any], path: KeyPath) -> Fault | None:
    """Return the fault of a section with a key such as `Name` or `type` in place of `name`; None for others."""
    if "name" in section or path == ():
        return None
    for key in section:
        if (hint := suggest_name(key, ["name"], loosely=True)).endswith("?"):
            above = path[:-1] if path[-1] == "name" else path
            return Fault((*above, key), f"unknown key{hint}", unknown_key=True)
    return None


def _describe_name_problem(section: dict[str, Any], entry: _SchemaEntry, folder: Path) -> str:
    if "name" not in section:
        return f"missing; required: {entry.requirement}"
    name = section["name"]
    if not isinstance(name, str):
        return f"found {format_value(name)}; required: {entry.requirement}"
    if entry.own_code_hint and (own := _find_own_code(name, folder)):
        file = f"{own.partition(':')[0].replace('.', '/')}.py"
        return f"unknown name {format_value(name)}; to use code of {file}, write {own}"
    if {DATA_FOLDER, PRETRAINED} & {*entry.members} and (folder / name).is_dir():
        return f"unknown name {format_value(name)}; to read the folder, write ./{name}"
    hint = suggest_name(name, entry.choices)
    return f"unknown name {format_value(name)}{hint}{entry.own_code_hint if hint.startswith('; known') else ''}"
