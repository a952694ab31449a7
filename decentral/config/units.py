"""The one parser of quantities, for flags, keys and files: `100mbit`, `1.5 Gbit/s`, `10 MB/s`, `25ms`, `40MB`, `10M`.

No library of units reads the spellings of `tc` and iperf: to Pint and QuantiPhy, `100mbit` is a tenth of a bit, and to
Pint `Gb/s` is gilberts per second.
"""

import re
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from typing import NamedTuple

from decentral.config.text_encoding import SPACES
from decentral.config.text_spellings import AMBIGUOUS, is_number, parse_number
from decentral.errors import ConfigError

FIBER_KM_PER_S = 200_000.0
UNLIMITED = ("inf", "infinity", "unlimited", "\N{INFINITY}")

_AMOUNT = re.compile(r"([-+\N{MINUS SIGN}]?[.,]?\d[\d.,'’ ]*?(?:[eE][-+]?\d+)?) *(%?|[^\W\d][/a-zA-Z]*)")
_PER_SECOND = "(?i:/s|/sec|/second|ps)"
_PREFIXES = ("", "k|kilo", "m|mega", "g|giga", "t|tera")
_UNCLEAR_BYTES = re.compile(r"\b(?i:[kmgt]?)B(?:(?i:ps)|/S(?i:ec|econd)?)\b")


class MissingUnitError(ValueError):
    """A number has no unit, and nothing else names one."""


@dataclass(frozen=True, eq=False)
class Quantity:
    """A kind of value.

    Args:
        units: the factor of each unit, by its pattern. The first pattern that matches counts.
        example: what errors require.
        may_be_zero: whether zero is a value.
    """

    units: dict[str, float]
    example: str
    may_be_zero: bool = False

    def find_factor(self, unit: str) -> float | None:
        """Return the factor of a unit; None if it is none of this quantity."""
        return _find_factor(self, unit)


@lru_cache(maxsize=1 << 12)  # a table repeats its unit in each cell
def _find_factor(quantity: Quantity, unit: str) -> float | None:
    return next((factor for pattern, factor in quantity.units.items() if re.fullmatch(pattern, unit)), None)


def _list_units_of_rates() -> dict[str, float]:
    units = {}
    for power, prefix in enumerate(_PREFIXES):
        letter = prefix[:1]
        units[f"(?i:{prefix})(?:(?i:bits?){_PER_SECOND}?|b{_PER_SECOND})"] = 1e3**power
        # iperf prints MBytes/sec, and counts them in powers of 1024.
        units[f"(?i:{letter}bytes/sec|{letter}ib{_PER_SECOND})"] = 8.0 * 1024**power
        units[f"(?i:{prefix})(?:(?i:bytes?){_PER_SECOND}|B/s(?:ec|econd)?)"] = 8.0 * 1e3**power
    return units


def _list_units_of_sizes() -> dict[str, float]:
    units = {"": 1.0}
    for power, prefix in enumerate(_PREFIXES):
        units[f"(?i:(?:{prefix})(?:b|bytes?))"] = 1e3**power
        units[f"(?i:{prefix[:1]}ib)"] = 1024.0**power
    return units


RATES = Quantity(_list_units_of_rates(), "a bandwidth such as 100mbit")
"""In bits per second."""
TIMES = Quantity(
    {
        "[u\N{MICRO SIGN}\N{GREEK SMALL LETTER MU}]s(?:ecs?)?|(?i:microseconds?)": 1e-6,
        "(?i:ms|msecs?|milliseconds?)": 1e-3,
        "(?i:s|secs?|seconds?)": 1.0,
    },
    "a time such as 10ms",
    may_be_zero=True,
)
"""In seconds."""
LENGTHS = Quantity({"(?i:km)": 1 / FIBER_KM_PER_S, "m": 1e-3 / FIBER_KM_PER_S}, "a length such as 50km", True)
"""Lengths of fiber, as the seconds that light takes."""
SIZES = Quantity(_list_units_of_sizes(), "a size such as 40MB")
"""In bytes."""
COUNTS = Quantity({"": 1.0, "[kK]": 1e3, "[mM]": 1e6, "[bB]": 1e9}, "a number of parameters such as 4810, 10M or 1.5B")
SHARES = Quantity({"%": 0.01}, "a percentage such as 0.1%", may_be_zero=True)


class Amount(NamedTuple):
    """A number and its unit, as they are written."""

    number: str
    unit: str


@lru_cache(maxsize=1 << 16)  # each cell of a table is looked at several times
def split_amount(text: str) -> Amount | None:
    """Return the number of a text and the letters after it; None for any other text."""
    match = _AMOUNT.fullmatch(text.translate(SPACES).strip())
    if match is None or not is_number(match[1]):
        return None
    return Amount(match[1].replace("\N{MINUS SIGN}", "-").removeprefix("+"), match[2])


def parse_quantity(text: str, quantity: Quantity, factor: float | None = None, decimal: str | None = None) -> float:
    """Return the value of a number with its unit. A bandwidth may be `unlimited`, which is infinite.

    Args:
        factor: that of a number without a unit; None if it needs one.
        decimal: the decimal sign of a number such as 1,250; None to refuse that number.

    Raises:
        ValueError: the text is no such value. The message is what would be required, such as `a time such as 10ms`.
        MissingUnitError: only its unit is missing.
    """
    if quantity is RATES and text.strip().lower() in UNLIMITED:
        return inf
    amount = split_amount(text)
    if amount is None or (amount.unit and quantity.find_factor(amount.unit) is None):
        raise ValueError(quantity.example + (explain_bytes(text) if quantity is RATES else ""))
    if decimal is None and "," in amount.number and re.match(AMBIGUOUS, amount.number):
        raise ValueError(f"{quantity.example}, without a comma that may separate thousands")
    number = parse_number(amount.number, decimal or ".")
    if not 0 <= number < inf or (number == 0 and not quantity.may_be_zero):
        raise ValueError(f"{quantity.example}, {'0 or more' if quantity.may_be_zero else 'above zero'}")
    factor = quantity.find_factor(amount.unit) or factor
    if factor is None and number:
        raise MissingUnitError(quantity.example)
    return number * (factor or 1.0)


def parse_option(option: str, text: str, quantity: Quantity, least: float = 0.0, most: float = 1e300) -> float:
    """Return the value of a command's option, which must be finite.

    Raises:
        ConfigError: the text is no such value, or the value is not from `least` to `most`.
    """
    try:
        value = parse_quantity(text, quantity)
    except ValueError as error:
        raise ConfigError(f"{option} {text}: must be {error}") from error
    if not least <= value <= most:
        bound = f"at least {least:g}" if value < least else f"at most {most:g}"
        raise ConfigError(f"{option} {text}: must be {quantity.example}, {'and finite' if value == inf else bound}")
    return value


def is_unit(text: str) -> bool:
    """Return whether a text is the unit of a bandwidth or of a time, and nothing else."""
    if not text[:1].isalpha():
        return False
    return bool(RATES.find_factor(text) or TIMES.find_factor(text) or _UNCLEAR_BYTES.fullmatch(text))


def explain_bytes(text: str) -> str:
    """Return the end of an error if a text has a unit such as MBps, and else nothing."""
    unit = _UNCLEAR_BYTES.search(re.sub(r"[\d_]", " ", text))
    return f"; {unit[0]} may mean bits or bytes: write Mbit/s for bits, or MB/s for bytes" if unit else ""
