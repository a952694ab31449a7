"""The manual's page of all keys: `python -m decentral.config.reference > docs/reference/experiment-file.md`."""

from collections.abc import Iterator, Mapping
from typing import Any

from decentral.config.experiment import Experiment
from decentral.config.section import Section
from decentral.config.strict_yaml import format_value

INTRODUCTION = """\
# The experiment file

All keys of an experiment file, with their types, defaults and meaning. This page is generated from the program's own
options (`python -m decentral.config.reference`).

```yaml
# ring.yaml
nodes: 4
rounds: 100
data: digits
model: {name: mlp, hidden: [64]}
algorithm: dsgd
topology: ring
```

- A section that only has a `name` can be written as that name: `topology: ring` is `topology: {name: ring}`.
- `-s key=value` overrides one key on the command line: `-s optimizer.lr=0.05`, `-s partition=iid`.
- Unknown keys are errors. The format is YAML 1.2: `no` is text, and `1e-3` a number. Anchors and tags are refused.
  Tabs may separate, but not indent. The file is read as UTF-8 or UTF-16, and with a notice in Windows' code page.
- Relative paths start in the folder of the file; graph files are also found in the current folder.
"""

TITLES = {
    "OwnCode": "own code",
    "TableFile": "data: a file",
    "DataFolder": "data: a folder",
    "Pretrained": "model: a pretrained one",
}
"""Headings of sections that have no fixed name."""

MEANINGS = {
    "algorithm": "Method by which the nodes learn together.",
    "data": "Data set.",
    "model": "Model of every node; a list has one for each node, or for each equal group of consecutive nodes.",
    "optimizer": "Local optimizer of every node.",
    "topology": "Graph, mixing weights and schedule.",
    "transport": "Transport of messages between real processes.",
}
"""Meanings of the keys whose sections describe themselves."""

MAX_ALTERNATIVES = 12
TYPES = {"integer": "integer", "number": "number", "string": "text", "boolean": "`true`, `false`", "object": "mapping"}
BOUNDS = {"exclusiveMinimum": ">", "minimum": "≥", "exclusiveMaximum": "<", "maximum": "≤"}

Schema = Mapping[str, Any]


def build_reference() -> str:
    """Return the page as Markdown."""
    _complete_classes(Section)  # older versions of pydantic need it before they write a default
    schema = Experiment.model_json_schema()
    page = _Page(schema["$defs"])
    for key, part in schema["properties"].items():
        page.find_sections(key, part)
    lines = [INTRODUCTION, "## Top-level keys", "", *page.build_table(schema)]
    for key in schema["properties"]:
        titles = {name: title for name, (top_key, title) in page.sections.items() if top_key == key}
        if titles and key not in titles.values():
            lines += ["", f"## {key}"]
        for name, title in titles.items():
            section = schema["$defs"][name]
            lines += ["", f"{'##' if title == key else '###'} {title}", "", _join_lines(section)]
            lines += ["", *page.build_table(section)] if _own_properties(section) else []
    return "\n".join(lines) + "\n"


class _Page:
    """The sections that an experiment file may have, with their places on the page."""

    def __init__(self, definitions: Schema) -> None:
        self._definitions = definitions
        self.sections: dict[str, tuple[str, str]] = {}  # top-level key and heading, by name of the definition

    def find_sections(self, top_key: str, schema: Schema, key: str = "") -> None:
        """Record the sections that a key's schema refers to, directly or through another section."""
        names = [name for name in dict.fromkeys(_find_references(schema)) if name not in self.sections]
        for name in names:
            title = f"{top_key}.{key}" if key else top_key
            if constant := self._constant(name):
                title = f"{key or top_key}: {constant}"
            self.sections[name] = top_key, TITLES.get(name, title)
        for name in names:  # afterwards, or a method that another one wraps would be named after that key
            for part_key, part in self._definitions[name].get("properties", {}).items():
                self.find_sections(top_key, part, part_key)

    def _constant(self, name: str) -> str | None:
        found: str | None = self._definitions[name].get("properties", {}).get("name", {}).get("const")
        return found

    def build_table(self, section: Schema) -> list[str]:
        """Return the rows of a section's keys."""
        rows = ["| key | type | default | meaning |", "|---|---|---|---|"]
        for key, part in _own_properties(section).items():
            is_required = key in section.get("required", ())
            default = "**required**" if is_required else self._format_default(part.get("default"))
            allows_null = {"type": "null"} in part.get("anyOf", ()) and (is_required or part.get("default") is not None)
            kind = self._describe_type(part) + (" or `null`" if allows_null else "")
            cells = (f"`{key}`", kind, default, _join_lines(part) or MEANINGS.get(key, ""))
            rows.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
        return rows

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
            title = self.sections[name][1]
            return f"[{self._constant(name) or title}](#{_anchor(title)})"
        if options := [one for one in schema.get("anyOf") or schema.get("oneOf") or () if one != {"type": "null"}]:
            if len(options) > MAX_ALTERNATIVES:
                group = self.sections[next(_find_references(options))]
                return f"one of the sections from [{group[1]}](#{_anchor(group[1])}) on"
            return " or ".join(dict.fromkeys(map(self._describe_type, options)))
        if "enum" in schema or "const" in schema:
            return ", ".join(f"`{one}`" for one in schema.get("enum", [schema.get("const")]))
        if schema.get("type") == "array":
            return f"list of {self._describe_type(schema.get('items', {}))}"
        bounds = [f"{sign} {_format_number(schema[key])}" for key, sign in BOUNDS.items() if key in schema]
        return f"{TYPES.get(schema.get('type', ''), 'any value')} {', '.join(bounds)}".strip()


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


if __name__ == "__main__":
    print(build_reference(), end="")  # noqa: T201
