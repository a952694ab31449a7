"""A parser of a strict subset of YAML, which returns plain dicts, lists and scalars with their positions.

Scalars follow YAML 1.2: `no` and `12:30` are text, `1e-3` is a number. Tabs may separate, but not indent. Refused:
anchors and aliases, tags, duplicate keys, keys that are not text, several documents, and text beyond the MAX_ limits.
"""

import re
from collections.abc import Callable
from typing import Any

import yaml

from decentral.config import KeyPath
from decentral.config.text_encoding import SPACES, NoTextError, decode, remove_invisible
from decentral.config.values import MAX_DEPTH, Position, RefusedError, Unquoted, format_value, one_line

MAX_BYTES = 1_000_000
MAX_VALUES = 20_000
_MAX_DIGITS = 400
_TAB = "found an indentation with a tab; use spaces"
_FORBIDDEN_CHARACTERS = re.compile("[\0\ud800-\udfff]")
_CONSTANTS = {"null": None, "~": None, "": None, "true": True, "false": False}


def decode_text(data: bytes) -> str:
    """Decode a file's text; bytes that have no meaning become U+FFFD, which only comments may contain.

    Raises:
        RefusedError: more than 1 MB, or no text.
    """
    if len(data) > MAX_BYTES:
        raise RefusedError(f"the file has more than {MAX_BYTES:,} bytes; required: an experiment file, not data")
    try:
        return decode(data, errors="replace")
    except NoTextError as error:
        raise RefusedError(f"the file {error}; save it as UTF-8") from error


def parse_yaml(text: str) -> tuple[Any, dict[KeyPath, Position]]:
    """Return the data, None for empty text, and the positions of the root, of mapping keys and of list entries.

    Raises:
        RefusedError: text outside the subset.
    """
    text = remove_invisible(text)
    try:
        root = _Loader(text).compose_root()
    except yaml.reader.ReaderError as error:
        problem = f"character #x{error.character:04x} is not allowed in YAML; remove it"
        raise RefusedError(problem, _position_after(text[: error.position])) from error
    except yaml.MarkedYAMLError as error:
        parts = (error.context, error.problem)
        problem, mark = ", ".join(part for part in parts if part), error.problem_mark
        if mark is not None and "{node}" in text[max(mark.index - 6, 0) : mark.index + 6]:
            problem = "found {node} in a path without quotes; write it as in {name: 'site-{node}.csv'}"
        raise RefusedError(problem, _to_position(mark)) from error
    positions: dict[KeyPath, Position] = {}
    if root is None:
        return None, positions
    positions[()] = _to_position(root.start_mark)
    return _build_value(root, (), positions), positions


def _to_position(mark: yaml.Mark | None) -> Position:
    return (mark.line + 1, mark.column + 1) if mark else (1, 1)


def _position_after(before: str) -> Position:
    return before.count("\n") + 1, len(before) - before.rfind("\n")


_PLAIN = SPACES | {ord("−"): "-"}
_TYPOGRAPHIC_QUOTES = re.compile("[“”„‟](.*)[“”]|[‘’‚‛](.*)[‘’]|«(.*)»")
_SEPARATING_TABS = re.compile(r"(?m)^[ \t]+(?=[#\r\n\0])|(?<=[^ \t\r\n])[ \t]+")
"""White space that indents nothing: in lines without content, and after the first word of a line."""


class _Loader(yaml.SafeLoader):
    """Loader of YAML 1.2 scalars that refuses anchors, tags and deep nesting.

    PyYAML refuses all tabs outside of quotes, and takes non-breaking spaces for letters. So it scans a copy of the text
    in which tabs that only separate, and other spaces, are plain spaces; and the text itself where characters count: in
    quotes and in block scalars.
    """

    yaml_implicit_resolvers = {}  # noqa: RUF012  declared so by PyYAML
    _depth = 0
    _value_count = 0

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._text: str = self.buffer
        self.buffer = _SEPARATING_TABS.sub(lambda found: " " * len(found[0]), self._text.translate(_PLAIN))

    def scan_to_next_token(self) -> None:
        super().scan_to_next_token()
        while self.peek() == "\t":
            if not self.flow_level:
                raise RefusedError(_TAB, _to_position(self.get_mark()))
            self.forward()
            super().scan_to_next_token()

    def scan_flow_scalar(self, style: str) -> Any:
        return self._scan_original(super().scan_flow_scalar, style)

    def scan_block_scalar(self, style: str) -> Any:
        return self._scan_original(super().scan_block_scalar, style)

    def _scan_original(self, scan: Callable[[str], Any], style: str) -> Any:
        copy, self.buffer = self.buffer, self._text
        try:
            return scan(style)
        finally:
            self.buffer = copy

    def compose_root(self) -> yaml.Node | None:
        try:
            return self.get_single_node()
        except (ValueError, OverflowError) as error:  # PyYAML's chr() of an escape, int() of a %YAML version
            problem = "found a number out of range in an escape or directive"
            raise RefusedError(problem, _to_position(self.get_mark())) from error

    def compose_node(self, parent: yaml.Node | None, index: int) -> yaml.Node | None:
        event = self.peek_event()  # type: ignore[no-untyped-call]
        problem = self._find_problem(event)
        if problem:
            raise RefusedError(problem, _to_position(event.start_mark))
        self._value_count += 1
        self._depth += 1
        node = super().compose_node(parent, index)
        self._depth -= 1
        return node

    def _find_problem(self, event: Any) -> str | None:
        if isinstance(event, yaml.AliasEvent):
            return f"alias *{one_line(str(event.anchor))} is not allowed; write the value out"
        if event.anchor is not None:
            return f"anchor &{one_line(event.anchor)} is not allowed; write the value out where it is used"
        if event.tag is not None:
            tag = event.tag.replace("tag:yaml.org,2002:", "!!")
            return f"tag {one_line(tag)} is not allowed; write plain values"
        if isinstance(event, yaml.CollectionStartEvent):
            if not event.flow_style and self._follows_tab(event.start_mark):
                return _TAB
            if self._depth == MAX_DEPTH:
                return f"nested deeper than {MAX_DEPTH} levels; an experiment needs fewer"
        if self._value_count == MAX_VALUES:
            return f"more than {MAX_VALUES:,} keys and values; an experiment needs fewer"
        return None

    def _follows_tab(self, mark: Any) -> bool:
        """Return whether a tab precedes a block on its first line, as in `-<tab>lr: 1`; further lines must align."""
        return "\t" in self._text[mark.index - mark.column : mark.index]


for _tag, _pattern, _first in (
    ("constant", r"null|Null|NULL|~|true|True|TRUE|false|False|FALSE|", ["n", "N", "~", "t", "T", "f", "F", ""]),
    ("int", r"[-+]?[0-9]+", [*"-+0123456789"]),
    ("float", r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?", [*"-+.0123456789"]),
    ("float", r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)", [*"-+."]),
):
    _Loader.add_implicit_resolver(_tag, re.compile(rf"(?:{_pattern})\Z"), _first)


def _build_value(node: yaml.Node, path: KeyPath, positions: dict[KeyPath, Position]) -> Any:
    if isinstance(node, yaml.MappingNode):
        return _build_mapping(node, path, positions)
    if not isinstance(node, yaml.SequenceNode):
        return _build_scalar(node)
    values = []
    for index, item in enumerate(node.value):
        positions[*path, index] = _to_position(item.start_mark)
        values.append(_build_value(item, (*path, index), positions))
    return values


def _build_mapping(node: yaml.MappingNode, path: KeyPath, positions: dict[KeyPath, Position]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for key_node, value_node in node.value:
        key, position = _build_value(key_node, path, {}), _to_position(key_node.start_mark)
        if not isinstance(key, str):
            raise RefusedError(f"found the key {format_value(key)}; keys must be text", position)
        key = str(key)  # not Unquoted
        if key in values:
            first = positions[*path, key][0]
            raise RefusedError(f"duplicate key {format_value(key)}, first on line {first}; keep one of them", position)
        positions[*path, key] = position
        values[key] = _build_value(value_node, (*path, key), positions)
    return values


def _build_scalar(node: yaml.Node) -> str | int | float | bool | None:
    text: str = node.value
    if node.tag == "constant":
        return _CONSTANTS[text.lower()]
    if node.tag == "float":
        return float(text.lower().replace(".inf", "inf").replace(".nan", "nan"))
    if node.tag == "int":
        return _parse_integer(text, _to_position(node.start_mark))
    if "\ufffd" in text:
        problem = f"found {format_value(text)}, with characters that are lost; save the file as UTF-8"
        raise RefusedError(problem, _to_position(node.start_mark))
    unusable = _FORBIDDEN_CHARACTERS.search(text)
    if unusable:
        problem = f"found text with the character #x{ord(unusable[0]):04x}; required: text without it"
        raise RefusedError(problem, _to_position(node.start_mark))
    is_quoted = isinstance(node, yaml.ScalarNode) and node.style is not None
    if not is_quoted and (found := _TYPOGRAPHIC_QUOTES.fullmatch(text)):  # as word processors write them
        return next(part for part in found.groups() if part is not None)
    return text if is_quoted else Unquoted.mark(text)


def _parse_integer(text: str, position: Position) -> int:
    digits = text.lstrip("+-")
    if len(digits) > 1 and digits.startswith("0"):
        without = one_line(text.replace(digits, digits.lstrip("0") or "0"))
        raise RefusedError(f"found {one_line(text)}; drop the leading zero ({without}), or quote it", position)
    if len(digits) > _MAX_DIGITS:
        raise RefusedError(f"found an integer of {len(digits)} digits; at most {_MAX_DIGITS} are read", position)
    return int(text)
