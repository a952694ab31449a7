"""Intervals of time in which a node is slow or down, given beforehand or drawn as they are needed."""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import Literal

import numpy as np


@dataclass
class Intervals:
    """Intervals of time that do not overlap; there may be infinitely many.

    Args:
        boundaries: beginning and end of each interval in turn, in seconds, ascending; read only as far as needed.
            If the last interval has no end, it lasts for ever.
    """

    boundaries: Iterable[float]
    _known: list[float] = field(default_factory=list)  # the boundaries read so far

    def __post_init__(self) -> None:
        self._unread: Iterator[float] = iter(self.boundaries)

    @classmethod
    def draw_exponential(
        cls, from_s: float, until_s: float, every_s: float, lasting_s: float, random: np.random.Generator
    ) -> "Intervals":
        """Draw random intervals between `from_s` and `until_s`.

        Lengths and gaps are exponentially distributed, with the means `lasting_s` and `every_s`.
        """

        def draw_boundaries() -> Iterator[float]:
            at_s = from_s
            for number in count():
                is_inside = number % 2 == 1
                at_s += random.exponential(lasting_s if is_inside else every_s)
                if at_s >= until_s:
                    if is_inside:
                        yield until_s
                    return
                yield at_s

        return cls(draw_boundaries())

    def _count_boundaries(self, at_s: float) -> int:
        """Return the number of boundaries at or before `at_s`."""
        while not self._known or self._known[-1] <= at_s:
            self._known.append(next(self._unread, inf))
            if self._known[-1] == inf:
                break
        return bisect_right(self._known, at_s)

    def contains(self, at_s: float) -> bool:
        """Whether a time lies in an interval; its beginning does, and its end does not."""
        return self._count_boundaries(at_s) % 2 == 1

    def next_boundary_s(self, at_s: float) -> float:
        """Return when the next interval begins or the current one ends; infinite for never."""
        index = self._count_boundaries(at_s)
        return self._known[index] if index < len(self._known) else inf

    def next_inside_s(self, at_s: float) -> float:
        """Return the first time from `at_s` on that lies in an interval; infinite for never."""
        return at_s if self.contains(at_s) else self.next_boundary_s(at_s)


@dataclass(frozen=True)
class Slowdowns:
    """Intervals in which a node computes `slowdown` times slower; if that is infinite, it stands still."""

    intervals: Intervals
    slowdown: float


@dataclass(frozen=True)
class Outages:
    """Intervals in which a node is down, and whether it rejoins with its own model or a neighbor's."""

    intervals: Intervals
    rejoin: Literal["own", "neighbor"] = "own"


def compute_end_s(at_s: float, work_s: float, slowdowns: Sequence[Slowdowns]) -> float:
    """Return when `work_s` seconds of work that begin at `at_s` are done; infinite for never."""
    while True:
        slowdown = 1.0
        for cause in slowdowns:
            if cause.intervals.contains(at_s):
                slowdown *= cause.slowdown
        # The speed is constant until the next boundary.
        until_s = min((cause.intervals.next_boundary_s(at_s) for cause in slowdowns), default=inf)
        done_s = at_s + work_s * slowdown
        if done_s <= until_s:
            return done_s
        work_s -= (until_s - at_s) / slowdown
        at_s = until_s


def next_up_s(at_s: float, outages: Sequence[Outages]) -> float:
    """Return the first time from `at_s` on at which a node is in none of its outages; infinite for never."""
    while down := [cause.intervals for cause in outages if cause.intervals.contains(at_s)]:
        at_s = max(intervals.next_boundary_s(at_s) for intervals in down)
        if at_s == inf:
            break
    return at_s
