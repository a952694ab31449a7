"""A node's line: its own connection to the network, whose rate all of its links share. Emulation uses it too."""

from bisect import bisect_left
from dataclasses import dataclass, field
from math import inf

_KEPT_INTERVALS = 1024


@dataclass
class SimulatedLine:
    """One direction of a node's line, with the intervals of time in which it is busy.

    Messages are entered ahead of their time and in any order, so a later one fills the gaps between earlier ones.

    Attributes:
        bytes_s: the line's rate, in bytes per second.
        busy: beginning and end of the most recent intervals, ascending.
    """

    bytes_s: float
    busy: list[tuple[float, float]] = field(default_factory=list)

    def carry(self, nbytes: float, at_s: float) -> float:
        """Reserve free time for a message from `at_s` on, and return when its last byte has passed."""
        if self.bytes_s == inf or at_s == inf:
            return at_s
        first = bisect_left(self.busy, at_s, key=lambda interval: interval[1])
        last = first
        from_s = at_s
        until_s = at_s + nbytes / self.bytes_s
        # Each busy interval that the message runs into delays it, and is merged with the message's own interval.
        while last < len(self.busy) and self.busy[last][0] < until_s:
            begin_s, end_s = self.busy[last]
            from_s = min(from_s, begin_s)
            until_s = until_s + end_s - max(begin_s, at_s)
            last += 1
        self.busy[first:last] = [(from_s, until_s)]
        del self.busy[:-_KEPT_INTERVALS]
        return until_s
