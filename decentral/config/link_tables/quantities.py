"""Rates and latencies: their units, and the words by which the headings of a table name them."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

_WORD = re.compile(r"[^\W_]+(?:['\N{RIGHT SINGLE QUOTATION MARK}-]\w+|/(?i:s|sec|second)\b)*")  # us-east-1 is one
_PER_SECOND = "(?i:/s|/sec|/second|ps)"
_DECIMAL_PREFIXES = ("", "k|kilo", "m|mega", "g|giga", "t|tera")
_BINARY_PREFIXES = ("", "k", "m", "g", "t")
_UNCLEAR_BYTES = re.compile(rf"\b(?i:[kmgt]?)(?:B{_PER_SECOND}|(?i:bytes?{_PER_SECOND}))\b")

_ROUND_TRIP = re.compile(r"round[ _-]?trip|(?<![a-z])rtts?(?![a-z])|two[ _-]way")
_PING = re.compile(r"(?<![a-z])pings?(?![a-z])")
_ONE_WAY = re.compile(r"(?:one|1)[ _-]?way")
_HALVED = re.compile(r"\bhalf\b|\bhalved\b|/ ?2(?![\d/])|divided by (?:2|two)")


@dataclass(frozen=True)
class Quantity:
    """What a table holds.

    Args:
        units: the factor of each unit, by its pattern.
        example: a value, for errors.
        names: words by which the heading of a column names the quantity.
    """

    units: Mapping[str, float]
    example: str
    names: tuple[str, ...] = ()

    def find_factor(self, unit: str) -> float | None:
        """Return the factor of a unit; None if it is none of this quantity."""
        return next((factor for pattern, factor in self.units.items() if re.fullmatch(pattern, unit)), None)

    def find_factors(self, text: str) -> set[float]:
        """Return the factors of the units that a text names as words of their own."""
        text = re.sub(r"(?i)\b(?:from|to|and) us\b|[ _]per[ _]second", " ", text)
        factors = (self.find_factor(word) for word in _WORD.findall(text))
        return {factor for factor in factors if factor is not None}

    def has_unit_in(self, heading: str) -> bool:
        """Return whether the heading of a column has a unit; `us` or `s` alone is the name of a node."""
        return heading not in ("us", "s", "S") and bool(self.find_factors(heading))

    def has_name_in(self, heading: str) -> bool:
        """Return whether the heading of a column has one of the `names`."""
        return any(word.lower() in self.names for word in _WORD.findall(heading))


def _list_units_of_rates() -> dict[str, float]:
    """Return the factors to bits per second. MB/s is not among them, since it is written for bits and for bytes."""
    units = {}
    for power, prefix in enumerate(_DECIMAL_PREFIXES):
        units[f"(?i:{prefix})(?:(?i:bits?){_PER_SECOND}?|b{_PER_SECOND})"] = 1e3**power
    for power, prefix in enumerate(_BINARY_PREFIXES):
        # iperf prints MBytes/sec, and counts them in powers of 1024.
        units[f"(?i:{prefix}bytes/sec|{prefix}ib{_PER_SECOND})"] = 8.0 * 1024**power
    return units


RATES = Quantity(
    _list_units_of_rates(),
    "a bandwidth such as 100mbit",
    ("rate", "bitrate", "bandwidth", "bw", "throughput", "speed", "upload", "download", "up", "down"),
)
LATENCIES = Quantity(
    {
        "[u\N{MICRO SIGN}\N{GREEK SMALL LETTER MU}]s(?:ecs?)?|(?i:microseconds?)": 1e-6,
        "(?i:ms|msecs?|milliseconds?)": 1e-3,
        "(?i:s|secs?|seconds?)": 1.0,
    },
    "a time such as 10ms",
    ("latency", "delay", "rtt", "ping", "round-trip", "roundtrip", "trip", "one-way"),
)
QUANTITIES = (RATES, LATENCIES)


def is_unit(text: str) -> bool:
    """Return whether a text is the unit of a rate or of a latency, and nothing else."""
    return any(quantity.find_factor(text) for quantity in QUANTITIES) or bool(_UNCLEAR_BYTES.fullmatch(text))


def explain_bytes(text: str) -> str:
    """Return the end of an error if a text has a unit such as MB/s, and else nothing."""
    unit = _UNCLEAR_BYTES.search(re.sub(r"[\d_]", " ", text))
    return f"; {unit[0]} may mean bits or bytes: write Mbit/s for bits, or MiB/s for bytes" if unit else ""


def find_common_factor(quantity: Quantity, headings: Sequence[str]) -> float | None:
    """Return the factor of the one unit that headings name; None if they name none, or several."""
    text = " ; ".join(headings)
    # In "ms, averaged over 10 s" the second unit is that of its own number.
    factors = quantity.find_factors(re.sub(r"\b\d+ [^\W\d][\w/]*", " ", text)) or quantity.find_factors(text)
    return factors.pop() if len(factors) == 1 else None


def are_round_trips(heading: str, notes: Sequence[str]) -> bool:
    """Return whether the heading of some latencies, or else the notes around them, say that they are round trips.

    Raises:
        ValueError: the words leave it open.
    """
    for texts in ([heading], notes):
        text = " ; ".join(texts).lower()
        is_one_way = bool(_ONE_WAY.search(text))
        is_round_trip = bool(_ROUND_TRIP.search(text))
        names_ping = bool(_PING.search(text))
        if (is_one_way and not is_round_trip) or ((is_round_trip or names_ping) and _HALVED.search(text)):
            return False
        if not is_one_way and (is_round_trip or _PING.search(heading.lower()) or _PING.match(text)):
            return True
        if is_round_trip or names_ping:
            raise ValueError(
                f"found {' '.join(texts)[:60]!r}, which leaves open whether the times are round trips; write "
                "'round trip' or 'one way' in their heading, or in the first cell of a matrix"
            )
    return False
