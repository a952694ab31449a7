"""The values that options of optimizers may have."""

from collections.abc import Callable, Mapping
from math import inf
from numbers import Integral
from typing import Any, NamedTuple


class Range(NamedTuple):
    """The valid values of an option: in words, and as a test."""

    required: str
    contains: Callable[[Any], bool]


NOT_NEGATIVE = Range("a number of at least 0", lambda value: 0 <= value < inf)
POSITIVE = Range("a number above 0", lambda value: 0 < value < inf)
FRACTION = Range("a number from 0 to 1", lambda value: 0 <= value <= 1)
DECAY = Range("a number of at least 0 and below 1", lambda value: 0 <= value < 1)
BETAS = Range("two numbers of at least 0 and below 1", lambda pair: len(pair) == 2 and all(map(DECAY.contains, pair)))
COUNT = Range("an integer of at least 0", lambda value: isinstance(value, Integral) and int(value) >= 0)
PERIOD = Range("an integer of at least 1", lambda value: COUNT.contains(value) and value >= 1)


def allow(*choices: str) -> Range:
    """Return the range of some words."""
    return Range(f"one of {', '.join(choices)}", lambda value: value in choices)


class OptionError(ValueError):
    """An option of an optimizer has a value that it cannot work with."""


def check_options(options: Mapping[str, Any], /, **ranges: Range) -> None:
    """Raise OptionError if one of the named options is outside of its range."""
    for name, valid in ranges.items():
        try:
            is_valid = valid.contains(options[name])
        except TypeError:
            is_valid = False
        if not is_valid:
            raise OptionError(f"found {name}={options[name]!r}; required: {valid.required}")
