"""The target of `decentral compare --until`: a value of a quantity that the script reports or prints."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from math import isnan

from decentral.config.directions import find_direction
from decentral.config.values import one_line
from decentral.errors import ConfigError
from decentral.integrations.loop.measurement.printed_values import find_value

_FORM = re.compile(r"\s*([\w./ -]+?)\s*(<=|>=|[=<>≤≥])\s*(\S+)\s*")


@dataclass(frozen=True)
class Target:
    """The value that a run must reach, at every rank that reports the quantity.

    Args:
        name: name of the quantity, as in `decentral.log_metrics(accuracy=...)`.
        is_least: whether `value` is a lower bound, so that higher is better.
        pattern: finds the quantity in the script's output, for a script that does not report it.
    """

    name: str
    value: float
    is_least: bool
    pattern: re.Pattern[str] | None = None

    @classmethod
    def parse(cls, text: str, pattern: str | None = None) -> "Target":
        """Parse `accuracy=0.9`, `accuracy>=0.9` or `loss<=0.3`.

        `=` is for the few names whose direction is known, such as accuracy and loss.

        Raises:
            ConfigError: the text has another form or no direction, or the pattern is not a regular expression with one
                group.
        """
        match = _FORM.fullmatch(text)
        try:
            value = float(match[3]) if match else None
        except ValueError:
            value = None
        if match is None or value is None:
            raise ConfigError(
                f"--until {one_line(text)}: required: a name and a number, such as accuracy=0.9 or 'loss<=0.3'"
            )
        name = match[1]
        relation = match[2]
        if relation == "=" and find_direction(name) is None:
            raise ConfigError(
                f"--until {one_line(text)}: found no direction for {name}; write '{name}>={match[3]}' if higher is "
                f"better, or '{name}<={match[3]}' if lower is"
            )
        is_least = find_direction(name) == "higher" if relation == "=" else relation in (">", ">=", "≥")
        return cls(name, value, is_least, None if pattern is None else _compile(pattern))

    def is_met(self, value: float) -> bool:
        """Return whether a value reaches the target; NaN does not."""
        return value >= self.value if self.is_least else value <= self.value

    def choose_worst(self, values: Iterable[float]) -> float:
        """Return the worst of some values; NaN is worse than any number."""
        return max(values, key=lambda value: (isnan(value), -value if self.is_least else value))

    def search(self, line: str) -> float | None:
        """Return the value that the pattern finds in a line of the script's output; None if it finds none."""
        return None if self.pattern is None else find_value(self.pattern, line)

    def __str__(self) -> str:
        return f"{self.name} {'≥' if self.is_least else '≤'} {self.value:g}"


def _compile(pattern: str) -> re.Pattern[str]:
    try:
        compiled = re.compile(pattern)
    except re.error as error:
        raise ConfigError(f"--pattern {one_line(pattern)}: not a regular expression: {error}") from error
    if compiled.groups != 1:
        raise ConfigError(
            f"--pattern {one_line(pattern)}: found {compiled.groups} groups; required: one, around the number, as in "
            "'acc: ([0-9.]+)'"
        )
    return compiled
