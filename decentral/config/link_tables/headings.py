"""What the headings and titles of a table of links say: the ends of a link, its quantity, the unit, round trips.

The same words count in tables of bandwidths, in edge tables, and as the attributes of a graph's edges.
"""

import re
from collections.abc import Sequence

from decentral.config.units import LENGTHS, RATES, TIMES, Quantity

HOST_WORDS = ("host", "hostname", "node", "rank", "name", "site", "machine", "worker", "id")
SENDER_WORDS = ("from", "source", "src", "sender", "client", "origin")
RECEIVER_WORDS = ("to", "target", "destination", "dest", "dst", "receiver", "server")

_NAMES = {
    RATES: (
        "rate",
        "bitrate",
        "bandwidth",
        "bw",
        "capacity",
        "throughput",
        "speed",
        "upload",
        "download",
        "up",
        "down",
    ),
    TIMES: ("latency", "delay", "rtt", "ping", "round-trip", "roundtrip", "trip", "one-way"),
    LENGTHS: ("dist", "distance", "length"),
}
_OTHER_MEASURE = re.compile(r"jitter|loss|error|drop|dev|std|transfer|interval|duration|cost", re.IGNORECASE)
_WORD = re.compile(r"[^\W_]+(?:['\N{RIGHT SINGLE QUOTATION MARK}-]\w+|/(?i:s|sec|second)\b)*")  # us-east-1 is one
_CAMEL_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")

_ROUND_TRIP = re.compile(r"round[ _-]?trip|(?<![a-z])rtts?(?![a-z])|two[ _-]way")
_PING = re.compile(r"(?<![a-z])pings?(?![a-z])")
_ONE_WAY = re.compile(r"(?:one|1)[ _-]?way")
_HALVED = re.compile(r"\bhalf\b|\bhalved\b|/ ?2(?![\d/])|divided by (?:2|two)")


def find_roles(header: Sequence[str]) -> tuple[int, int] | None:
    """Return the columns that a header names as senders and as receivers; None unless it names both."""
    senders = []
    receivers = []
    for column, heading in enumerate(header):
        words = {word.lower() for word in _CAMEL_WORD.findall(heading)}
        if words.isdisjoint(RECEIVER_WORDS) and not words.isdisjoint(SENDER_WORDS):
            senders.append(column)
        if words.isdisjoint(SENDER_WORDS) and not words.isdisjoint(RECEIVER_WORDS):
            receivers.append(column)
    return (senders[0], receivers[0]) if senders and receivers else None


def list_units(quantity: Quantity, text: str) -> list[str]:
    """Return the units that a text names as words of their own."""
    text = re.sub(r"(?i)\b(?:from|to|and) us\b|[ _]per[ _]second", " ", text)
    return [word for word in _WORD.findall(text) if quantity.find_factor(word)]


def has_unit(quantity: Quantity, heading: str) -> bool:
    """Return whether the heading of a column has a unit; `us` or `s` alone is the name of a node."""
    return heading not in ("us", "s", "S") and bool(list_units(quantity, heading))


def has_name(quantity: Quantity, heading: str) -> bool:
    """Return whether the heading of a column has a word for a quantity, as `avg_rtt` and `linkSpeed` do."""
    words = _WORD.findall(re.sub(r"(?<=[a-z])(?=[A-Z])", " ", heading))
    return any(word.lower() in _NAMES[quantity] for word in words)


def names_quantity(quantity: Quantity, heading: str) -> bool:
    """Return whether the heading of a column has a name or a unit of a quantity."""
    return has_name(quantity, heading) or has_unit(quantity, heading)


def is_other_measure(heading: str) -> bool:
    """Return whether a heading names what is no bandwidth or latency, whatever else it says, as `jitter (ms)` does."""
    return _OTHER_MEASURE.search(heading) is not None


def find_common_unit(quantity: Quantity, headings: Sequence[str], *, after_numbers: bool = True) -> str | None:
    """Return the one unit that headings name; None if they name none, or several.

    Args:
        after_numbers: whether a unit that follows a number counts, if there is no other.
    """
    text = " ; ".join(headings)
    # In "ms, averaged over 10 s" the second unit is that of its own number.
    units = list_units(quantity, re.sub(r"\b\d+ [^\W\d][\w/]*", " ", text))
    if after_numbers and not units:
        units = list_units(quantity, text)
    return units[0] if len({*map(quantity.find_factor, units)}) == 1 else None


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
