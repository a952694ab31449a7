"""Divides the microbatches of a step among the members of a view. All of them compute the same shares."""

from collections.abc import Mapping, Sequence
from heapq import heapify, heapreplace
from time import monotonic

ALIKE = 1.25
"""A node that takes at most this many times as long as the fastest counts as equally fast, so noise moves no work."""
_KEPT = 0.7  # the weight of earlier steps in a node's pace
_IDLE_GAIN = 0.9  # by which the time of a node without work shrinks in each step, until it is tried again


def divide(count: int, claims: Mapping[int, Sequence[int]], seconds: Mapping[int, float]) -> dict[int, list[int]]:
    """Return the numbers below `count` that each member computes, so that the last of them is done soonest.

    Args:
        claims: by member, the numbers that it has begun. They come first.
        seconds: that each member takes for a microbatch; empty if that is not known.
    """
    fastest_s = min(seconds.values(), default=0.0)
    costs = dict.fromkeys(claims, 1.0)
    if fastest_s > 0:
        costs |= {node: own_s / fastest_s for node, own_s in seconds.items() if own_s > ALIKE * fastest_s}
    shares = {node: [*numbers] for node, numbers in claims.items()}
    taken = {number for numbers in claims.values() for number in numbers}
    ends = [((len(numbers) + 1) * costs[node], node) for node, numbers in shares.items()]
    heapify(ends)
    for number in range(count):
        if number not in taken:
            node = ends[0][1]
            shares[node].append(number)
            heapreplace(ends, ((len(shares[node]) + 1) * costs[node], node))
    return shares


class Pace:
    """Measures the seconds that this node takes for a microbatch."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._began_s: float | None = None
        self._spent_s: list[float] = []  # on the microbatches of this pass

    def begin(self) -> None:
        """Note that a microbatch begins."""
        self._began_s = monotonic()

    def end(self) -> None:
        """Note that the microbatch under way is computed, if there is one."""
        if self._began_s is not None:
            self._spent_s.append(monotonic() - self._began_s)
            self._began_s = None

    def pop_seconds(self) -> float:
        """Return the pace, with the microbatches since the last call; 0 before the first."""
        self.end()
        if self._spent_s:
            mean_s = sum(self._spent_s) / len(self._spent_s)
            self._seconds = _KEPT * self._seconds + (1 - _KEPT) * mean_s if self._seconds else mean_s
        else:
            self._seconds *= _IDLE_GAIN
        self._spent_s = []
        return self._seconds
