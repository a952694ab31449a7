"""An experiment file as plain dicts, lists and scalars, with each key's position or the `-s` option that set it."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from os import PathLike, fspath
from pathlib import Path
from typing import Any

from decentral.config import KeyPath
from decentral.config.networks import expand_network
from decentral.config.refusals import RefusedMethodsError
from decentral.config.text_encoding import NoTextError, read_text
from decentral.config.values import MAX_DEPTH, Position, RefusedError, format_value, one_line
from decentral.errors import ConfigError

_FORM = "required: -s key=value, such as -s optimizer.lr=0.05 or -s compare.0.topology.name=ring"


def format_key_path(path: KeyPath) -> str:
    """Format a path of keys on one line, such as `compare.0.topology`."""
    return ".".join(one_line(str(key)) for key in path)


@dataclass(frozen=True, slots=True)
class Document:
    """A mapping read from a file, with the positions of its keys.

    Attributes:
        source: the file, as the user named it; empty for a mapping that was not read from a file.
        tree: dicts with string keys, lists and scalars.
        positions: line and column, from 1, of each mapping key and list entry; `()` is the whole file.
        overrides: the option `-s key=value` by the path that it set.
        flag: the flag of such an option in error messages.
    """

    source: str
    tree: dict[str, Any]
    positions: Mapping[KeyPath, Position]
    overrides: Mapping[KeyPath, str] = field(default_factory=dict)
    flag: str = "-s "

    @classmethod
    def read(cls, path: str | PathLike[str]) -> "Document":
        """Read a document from a YAML file.

        Raises:
            ConfigError: no such file, or its content is not one mapping in the strict subset of YAML.
        """
        from decentral.config.strict_yaml import decode_text, parse_yaml

        source = one_line(fspath(path), 4096)
        if not os.path.exists(path):  # Path's method raises an error if a name is too long
            raise ConfigError(f"{source}: no such file{_describe_folder(Path(path))}")
        try:
            tree, positions = parse_yaml(decode_text(_read_bytes(Path(path))))
            if not isinstance(tree, dict):
                found = "the file is empty" if tree is None else f"found {format_value(tree)}"
                problem = f"{found}; required: a mapping of keys to values, such as 'nodes: 8'"
                raise RefusedError(problem, positions.get((), (1, 1)))
        except RefusedError as error:
            line, column = error.position
            raise ConfigError(f"{source}:{line}:{column}: {error}") from error
        return cls(source, tree, positions)

    def override(self, assignment: str) -> "Document":
        """Return a new document with one key set. Shorthands expand: `topology.weights=uniform` keeps `topology: ring`.

        Args:
            assignment: a dotted path, in which a number is an entry of a list from 0; `=`; a YAML value on one line.

        Raises:
            ConfigError: another form, a key or an entry that cannot be set, or a value that is not YAML.
        """
        from decentral.config.strict_yaml import parse_yaml

        option = f"{self.flag}{one_line(assignment.strip())}"
        key, equals, text = assignment.partition("=")
        keys = [part.strip() for part in key.split(".")]
        try:
            _check_form(keys, equals)
            value, _ = parse_yaml(text)
            path, tree = _set_value(self.tree, keys, value)
        except RefusedError as error:
            raise ConfigError(f"{option}: {error}") from error
        positions = {at: position for at, position in self.positions.items() if at[: len(path)] != path}
        overridden = {at: earlier for at, earlier in self.overrides.items() if at[: len(path)] != path}
        return replace(self, tree=tree, positions=positions, overrides={**overridden, path: option})

    def locate(self, path: KeyPath) -> str:
        """Return the position of `path` or its longest known prefix: `ring.yaml:4:3`, or the `-s` option."""
        prefix = self._longest_known_prefix(path)
        if prefix in self.overrides:
            return self.overrides[prefix]
        if not self.source:
            return ""
        line, column = self.positions[prefix]
        return f"{self.source}:{line}:{column}"

    def sort_key(self, path: KeyPath) -> Position:
        """Return a key that sorts paths by position: those set by `-s` first, then by line and column."""
        prefix = self._longest_known_prefix(path)
        return (0, list(self.overrides).index(prefix)) if prefix in self.overrides else self.positions[prefix]

    def _longest_known_prefix(self, path: KeyPath) -> KeyPath:
        prefixes = (path[:length] for length in range(len(path), -1, -1))
        return next(prefix for prefix in prefixes if prefix in self.overrides or prefix in self.positions)

    def error_at(self, path: KeyPath, message: str) -> ConfigError:
        """Build the error `ring.yaml:4:3: topology.degre: message`."""
        return ConfigError(": ".join(part for part in (self.locate(path), format_key_path(path), message) if part))

    @contextmanager
    def locate_errors(self) -> Iterator[None]:
        """Add the position to ConfigErrors from the block that have a path of keys.

        Raises:
            ConfigError: the block's, on one line with the position and the dotted path in front.
        """
        try:
            yield
        except RefusedMethodsError as error:
            raise error.locate(self.error_at) from error
        except ConfigError as error:
            if error.at is None:
                raise
            raise self.error_at(error.at, str(error)) from error


def describe_guessed_text(path: Path) -> str | None:
    """Describe a text in an experiment file that depends on a guess of the file's encoding; None if there is none."""
    try:
        if not read_text(_read_bytes(path), errors="replace").is_guess:
            return None
        guessed = next((text for text in _list_texts(Document.read(path).tree) if not text.isascii()), None)
    except (RefusedError, ConfigError, NoTextError):  # which loading the file reports
        return None
    return (
        None if guessed is None else f"{path} is not in UTF-8, so {format_value(guessed)} is a guess; save it as UTF-8"
    )


def _list_texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for item in [*value, *value.values()] if isinstance(value, dict) else value:
            yield from _list_texts(item)


def _describe_folder(path: Path) -> str:
    """Describe where a missing file was searched for, and name a similar one there."""
    folder = path.parent.resolve()
    if not os.path.isdir(folder):
        return f"; there is no folder {one_line(str(folder), 4096)}"
    others = {file.stem: file.name for file in folder.iterdir() if file.suffix in (".yaml", ".yml", ".json")}
    close = get_close_matches(path.stem, others, n=1, cutoff=0.7)
    hint = f"did you mean {others[close[0]]!r}?" if close else "required: the path of an experiment file"
    return f" in {one_line(str(folder), 4096)}; {hint}"


def _read_bytes(path: Path) -> bytes:
    from decentral.config.strict_yaml import MAX_BYTES

    try:
        with path.open("rb") as file:
            return file.read(MAX_BYTES + 1)
    except IsADirectoryError as error:
        raise RefusedError("a directory; required: the path of an experiment file") from error
    except OSError as error:
        raise RefusedError(f"cannot be read: {error.strerror}") from error


def _check_form(keys: list[str], equals: str) -> None:
    if not equals:
        raise RefusedError(f"no '='; {_FORM}")
    if not all(keys):
        raise RefusedError(f"an empty key; {_FORM}")
    if len(keys) > MAX_DEPTH:
        raise RefusedError(f"{len(keys)} keys deep; at most {MAX_DEPTH}")


def _set_value(node: Any, keys: list[str], value: Any, path: KeyPath = ()) -> tuple[KeyPath, Any]:
    """Set `value` at `keys` in a copy of `node`; return its path, which starts with `path`, and the copy."""
    if not keys:
        return path, value
    key, *below = keys
    if isinstance(node, list):
        index = _parse_index(node, key, path)
        at, child = _set_value(node[index], below, value, (*path, index))
        return at, [*node[:index], child, *node[index + 1 :]]
    mapping = _expand_shorthand(node, key, path)
    at, child = _set_value(mapping.get(key), below, value, (*path, key))
    return at, {**mapping, key: child}


def _parse_index(entries: list[Any], key: str, path: KeyPath) -> int:
    if key in map(str, range(len(entries))):
        return int(key)
    found = f"{format_key_path(path)} is a list of {len(entries)}, counted from 0, and has no entry {key!r}"
    raise RefusedError(f"{found}; {_FORM}")


def _expand_shorthand(node: Any, key: str, path: KeyPath) -> dict[str, Any]:
    if isinstance(node, dict):
        return node
    if isinstance(node, str) and path in (("clock",), ("transport", "emulate")):
        return dict(expand_network(node))
    if isinstance(node, str | None) and not key.isdecimal():
        return {} if node is None else {"name": node}
    found = "not set" if node is None else format_value(node)
    raise RefusedError(f"{format_key_path(path)} is {found}, and has no {key!r}; {_FORM}")
