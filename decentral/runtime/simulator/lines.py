"""One direction of a node's own line in virtual time, which a message occupies only for as long as its bytes need."""

from bisect import bisect_left
from dataclasses import dataclass, field
from math import inf

_KEPT_INTERVALS = 1024


@dataclass
class SimulatedLine:
    """The times in which a line is taken. Messages are booked ahead, so a later one fills the gaps between them."""

    bytes_s: float
    busy: list[tuple[float, float]] = field(default_factory=list)  # from and until, ascending

    def carry(self, nbytes: int, at_s: float) -> float:
        """Book the first free time from `at_s` on, and return when the last byte has passed."""
        if self.bytes_s == inf or at_s == inf:
            return at_s
        first = last = bisect_left(self.busy, at_s, key=lambda interval: interval[1])
        from_s = at_s
        until_s = at_s + nbytes / self.bytes_s
        while last < len(self.busy) and self.busy[last][0] < until_s:
            begin_s, end_s = self.busy[last]
            from_s = min(from_s, begin_s)
            until_s = until_s + end_s - max(begin_s, at_s)
            last += 1
        self.busy[first:last] = [(from_s, until_s)]
        del self.busy[:-_KEPT_INTERVALS]
        return until_s
