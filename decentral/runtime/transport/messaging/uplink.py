"""Measures how fast a node's line carries its messages away, from what the system counts for each link."""

from collections.abc import Callable, Iterable
from math import inf
from time import monotonic

from decentral.runtime.transport.links import Link

PERIOD_S = 1.0
"""Seconds between two readings of the links."""
_LEAST_BUSY_S = 0.5  # the system counts in steps of milliseconds


class Uplink:
    """The sending side of a node's links. Its best link counts, since the others may be slow at their far end."""

    def __init__(self, list_links: Callable[[], Iterable[Link]]) -> None:
        self._list_links = list_links
        self._read_at_s = -inf
        self._rate = inf

    def measure_rate(self) -> float:
        """Return the bytes a second that the best link has carried while it had data; infinite if unknown."""
        if monotonic() >= self._read_at_s + PERIOD_S:
            self._read_at_s = monotonic()
            readings = (link.read_sending() for link in self._list_links())
            rates = (max(sent, 1) / busy_s if busy_s > _LEAST_BUSY_S else inf for sent, busy_s in readings)
            self._rate = max(rates, default=inf)
        return self._rate
