"""The values of settings, and their form in error messages. Settings from Python need these, but no parser."""

from collections.abc import Iterator, Mapping
from typing import Any

Position = tuple[int, int]
"""Line and column, both from 1."""

MAX_DEPTH = 20
_YAML_1_1_CONSTANTS = {"yes": True, "on": True, "y": True, "no": False, "off": False, "n": False, "none": None}


class RefusedError(Exception):
    """Text outside the subset of YAML that `strict_yaml` reads.

    Args:
        problem: what was found, and what is required instead; put on one line.
        position: line and column.
    """

    def __init__(self, problem: str, position: Position = (1, 1)) -> None:
        super().__init__(" ".join(problem.split()))
        self.position = position


class Unquoted(str):
    """Unquoted text that YAML 1.1 or Python reads as a constant or a number, such as `no`, `None` or `1_000`."""

    @classmethod
    def mark(cls, text: str) -> str:
        """Return the text, as Unquoted if it has another meaning."""
        try:
            cls(text).meaning  # noqa: B018
        except ValueError:
            return text
        return cls(text)

    @property
    def meaning(self) -> bool | int | float | None:
        """The constant or number, for code that knows the required type."""
        if self.lower() in _YAML_1_1_CONSTANTS:
            return _YAML_1_1_CONSTANTS[self.lower()]
        try:
            return int(self, 0)
        except ValueError:
            return float(self)

    @property
    def spelling(self) -> str:
        """The constant or number as YAML 1.2 writes it."""
        meaning = self.meaning
        if isinstance(meaning, float):
            return str(meaning).replace("inf", ".inf").replace("nan", ".nan")
        return format_value(meaning)


def one_line(text: str, limit: int = 60) -> str:
    """Escape line breaks and control characters, and cut the text to `limit` characters."""
    plain = text if text.isprintable() else repr(text)[1:-1]
    return plain if len(plain) <= limit else f"{plain[: limit - 3]}..."


def format_value(value: object) -> str:
    """Format a value on one line, with text in quotes and constants as in YAML."""
    if value is None or isinstance(value, bool):
        return "null" if value is None else str(value).lower()
    return one_line(repr(value))


def flatten_settings(section: Mapping[str, Any]) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield each value of nested mappings with the keys that lead to it. An empty mapping within counts as a value."""
    for key, value in section.items():
        if isinstance(value, Mapping) and value:
            yield from (((key, *keys), inner) for keys, inner in flatten_settings(value))
        else:
            yield (key,), value
