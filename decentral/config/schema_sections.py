"""Reads the sections of an experiment file, and their keys, from its JSON schema. `reference.py` lays them out."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from decentral.config.experiment import Experiment
from decentral.config.section import Section
from decentral.config.values import format_value

TITLES = {
    "OwnCode": "own code",
    "TableFile": "data: a file",
    "DataFolder": "data: a folder",
    "Pretrained": "model: pretrained",
    "PassSchedule": "algorithm.schedule: by sync interval",
    "FragmentSchedule": "algorithm.schedule: by fragments",
}
"""Headings of sections that have no fixed name."""

MEANINGS = {
    "algorithm": "Distributed training method.",
    "data": "Data set.",
    "model": "Model of every node; a list has one for each node, or for each equal group of consecutive nodes.",
    "optimizer": "Local optimizer of every node.",
    "topology": "Graph, mixing weights and graph schedule.",
    "transport": "Transport of messages between real processes.",
}
"""Meanings of the keys whose sections describe themselves."""

MAX_ALTERNATIVES = 12
BOOLEAN, REQUIRED = "boolean", "**required**"
TYPES = {"integer": "integer", "number": "number", "string": "text", "boolean": BOOLEAN, "object": "mapping"}
BOUNDS = {"exclusiveMinimum": ">", "minimum": "≥", "exclusiveMaximum": "<", "maximum": "≤"}

Schema = Mapping[str, Any]


class Key(NamedTuple):
    """A key of a section, with each field as Markdown."""

    name: str
    kind: str
    default: str
    meaning: str

    @property
    def identity(self) -> "Key":
        """What is equal in all sections that share the key; their defaults may differ."""
        return self._replace(default="")


class Sections:
    """The sections that an experiment file may have, by their headings.

    Args:
        elsewhere: links to the sections that other pages describe, by their headings.
        page: what precedes the anchor in a link to any other section; empty on the page that has them.
    """

    def __init__(self, elsewhere: Mapping[str, str] | None = None, page: str = "") -> None:
        _complete_classes(Section)  # older versions of pydantic need it before they write a default
        self._schema = Experiment.model_json_schema()
        self._definitions = self._schema["$defs"]
        self._elsewhere = elsewhere or {}
        self._page = page
        self._places: dict[str, tuple[str, str]] = {}  # top-level key and heading, by name of the definition
        self.top_keys: list[str] = [*self._schema["properties"]]
        for key, part in self._schema["properties"].items():
            self._find_sections(key, part)
        self._by_title = {title: self._definitions[name] for name, (_, title) in self._places.items()}
        assert len(self._by_title) == len(self._places), "two sections have the same heading"

    def list_titles(self, top_key: str) -> list[str]:
        """Return the headings of the sections under a top-level key, without those that stand elsewhere."""
        return [title for key, title in self._places.values() if key == top_key and title not in self._elsewhere]

    def describe(self, title: str) -> str:
        """Return the description of a section."""
        return _join_lines(self._by_title[title])

    def _find_sections(self, top_key: str, schema: Schema, key: str = "") -> None:
        """Record the sections that a key's schema refers to, directly or through another section."""
        names = [name for name in dict.fromkeys(_find_references(schema)) if name not in self._places]
        for name in names:
            title = f"{top_key}.{key}" if key else top_key
            if constant := self._constant(name):
                title = f"{key or top_key}: {constant}"
            self._places[name] = top_key, TITLES.get(name, title)
        for name in names:  # afterwards, or a method that another one wraps would be named after that key
            for part_key, part in self._definitions[name].get("properties", {}).items():
                self._find_sections(top_key, part, part_key)

    def _constant(self, name: str) -> str | None:
        found: str | None = self._definitions[name].get("properties", {}).get("name", {}).get("const")
        return found

    def list_keys(self, title: str | None = None) -> list[Key]:
        """Return the keys of a section; by default those of the top level."""
        section = self._schema if title is None else self._by_title[title]
        keys = []
        for key, part in _own_properties(section).items():
            is_required = key in section.get("required", ())
            default = REQUIRED if is_required else self._format_default(part.get("default"))
            allows_null = {"type": "null"} in part.get("anyOf", ()) and (is_required or part.get("default") is not None)
            kind = self._describe_type(part) + (" or `null`" if allows_null else "")
            keys.append(Key(f"`{key}`", kind, default, _join_lines(part) or MEANINGS.get(key, "")))
        return keys

    def link(self, title: str) -> str:
        """Return the target of a link to a section."""
        return self._elsewhere.get(title, f"{self._page}#{_anchor(title)}")

    def _format_default(self, value: Any) -> str:
        if isinstance(value, list) and value and all(isinstance(one, dict) for one in value):
            return ", ".join(f"`{one['algorithm']['name']}`" for one in value)
        if not isinstance(value, dict):
            return "" if value is None else f"`{_format_inline(value)}`"
        if not (name := value.get("name")):
            return ""
        section = next((each for each in self._definitions if self._constant(each) == name), None)
        known = self._definitions[section]["properties"] if section else {}
        options = {key: one for key, one in value.items() if key in known and one != known[key].get("default", name)}
        options.pop("name", None)
        inline = ", ".join(f"{key}: {_format_inline(one)}" for key, one in options.items())
        return f"`{{name: {name}, {inline}}}`" if inline else f"`{name}`"

    def _describe_type(self, schema: Schema) -> str:
        if "$ref" in schema:
            name = schema["$ref"].rpartition("/")[2]
            title = self._places[name][1]
            return f"[{self._constant(name) or title}]({self.link(title)})"
        if options := [one for one in schema.get("anyOf") or schema.get("oneOf") or () if one != {"type": "null"}]:
            if len(options) > MAX_ALTERNATIVES:
                _, first = self._places[next(_find_references(options))]
                if (kind := first.partition(":")[0]) in self._elsewhere:
                    return f"a [method]({self._elsewhere[kind]})"
                return f"one of the [{kind} sections]({self.link(first)})"
            *others, last = dict.fromkeys(map(self._describe_type, options))
            is_repeated = len(others) > 1 and last == f"list of {_join_alternatives(others)}"
            return _join_alternatives([*others, "a list of these" if is_repeated else last])
        if "enum" in schema or "const" in schema:
            return ", ".join(f"`{one}`" for one in schema.get("enum", [schema.get("const")]))
        if schema.get("type") == "array":
            item = self._describe_type(schema.get("items", {}))
            return "nested list" if item.endswith("a list of these") else f"list of {item}"
        return f"{TYPES.get(schema.get('type', ''), 'any value')} {_format_bounds(schema)}".strip()


def _join_alternatives(kinds: Sequence[str]) -> str:
    return " or ".join(filter(None, [", ".join(kinds[:-1]), kinds[-1]]))


def _format_bounds(schema: Schema) -> str:
    """Return the bounds of a number, such as `> 0`, `in (0, 1]`, or `1..64` for an integer."""
    bounds = [(sign, schema[key]) for key, sign in BOUNDS.items() if key in schema]
    if len(bounds) != 2:
        return ", ".join(f"{sign} {_format_number(value)}" for sign, value in bounds)
    (above, low), (below, high) = bounds
    if schema["type"] == "integer":
        return f"{_format_number(low + (above == '>'))}..{_format_number(high - (below == '<'))}"
    return f"in {'(' if above == '>' else '['}{low:g}, {high:g}{')' if below == '<' else ']'}"


def _format_inline(value: Any) -> str:
    """Format a value as in a YAML mapping on one line."""
    return value if isinstance(value, str) else format_value(value)


def _find_references(schema: Any) -> Iterator[str]:
    if isinstance(schema, dict):
        if "$ref" in schema:
            yield schema["$ref"].rpartition("/")[2]
        schema = [part for key, part in schema.items() if key not in ("default", "discriminator")]
    if isinstance(schema, list):
        for part in schema:
            yield from _find_references(part)


def _anchor(heading: str) -> str:
    """Return the anchor of a heading: lower case, without punctuation, with dashes for spaces."""
    return "".join(c for c in heading.lower() if c.isalnum() or c in " -_").replace(" ", "-")


def _own_properties(section: Schema) -> dict[str, Schema]:
    return {key: part for key, part in section.get("properties", {}).items() if "const" not in part}


def _format_number(value: float) -> str:
    return f"{int(value):,}" if value % 1 == 0 else f"{value:g}"


def _join_lines(schema: Schema) -> str:
    return " ".join(schema.get("description", "").split())


def _complete_classes(section: type[Section]) -> None:
    """Build the serializers of all sections."""
    section.model_rebuild(force=True)
    for derived in section.__subclasses__():
        _complete_classes(derived)
