"""A barrier: ranks come to the same call, each with a value, and all learn the same outcome.

There is one rule for waiting. The others wait for a rank as long as it may still come, which it does not if it

    is lost      the job goes on without it, and so does the barrier
    has ended    its report says so
    is past      its report shows it beyond the call
    is silent    its report has shown no progress for the patience of the place

The last three end the barrier as incomplete. The first rank that knows the outcome proposes it, and the store decides.
Ranks that come within `LOOK_S` of each other read no report at all.
"""

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from math import inf
from typing import Any, NamedTuple

from decentral.runtime.coordination.reports import Activity, Position, Report, Reports
from decentral.runtime.transport.store.operations import is_replicated, propose, read_values

LOOK_S = 0.25
"""Seconds between two readings of the absent ranks' reports."""
SPARE_STEPS = 3
"""Steps that a node of an asynchronous method may take until it comes to a call at which the others wait."""
MOST_WATCHED = 16
"""The number of absent ranks whose reports a rank reads at a time."""

_NODES_PER_KEY = 32  # writers of one key get in each other's way in a signed store
_LONGEST_GAP_S = 1.0  # a longer time between two calls of `advance` means that this process stood still


class Absence(StrEnum):
    """Why a rank does not come to a barrier."""

    LOST = "lost"
    ENDED = "ended"
    PAST = "past"
    SILENT = "silent"


@dataclass(frozen=True)
class Place:
    """A call at which ranks meet.

    Attributes:
        name: the same at all ranks, and different for each place of a run.
        call: words for the user, such as `decentral.evaluate_averaged`.
        patience_s: how long a rank without progress is waited for.
        position: a rank at a later position is past this place; None if positions do not tell.
        steps: a rank that has begun more steps is past this place; None if steps do not tell.
        may_step_on: whether a rank at a later position may yet come, as long as no other rank holds it up.
        spare_steps: steps that a rank may take during the barrier before it counts as past by `steps`.
        is_repeated: whether ranks meet here any number of times. A rank then joins the first barrier that is open.
        needs_all: whether a lost rank makes the barrier incomplete.
        collectives: a rank whose script has begun more collectives is past this place.
        waiting_s: a rank that has waited elsewhere for so long is past this place.
    """

    name: str
    call: str
    patience_s: float
    position: Position | None = None
    steps: int | None = None
    may_step_on: bool = False
    spare_steps: int = 0
    is_repeated: bool = False
    needs_all: bool = False
    collectives: float = inf
    waiting_s: float = inf


class Members(NamedTuple):
    """The nodes that are expected at a barrier.

    Attributes:
        list_living: returns the incarnation of each node that takes part now.
        is_dead: whether the job's store knows a node to be gone.
        silence_s: seconds without any report after which a node is lost.
        is_job: whether the part with these nodes is the job, if the job is divided.
    """

    list_living: Callable[[], Mapping[int, int]]
    is_dead: Callable[[int], bool] = lambda _: False
    silence_s: float = inf
    is_job: Callable[[Collection[int]], bool] = lambda _: True


class Outcome(NamedTuple):
    """The values of the nodes that have come to a barrier, and the node that has made it incomplete, if any."""

    values: dict[int, Any]
    absence: Absence | None = None
    absent: int = -1

    @property
    def is_complete(self) -> bool:
        """Whether all nodes have come that take part in the job."""
        return self.absence is None


@dataclass
class _Watch:
    """What a rank has seen of an absent one. Times are seconds since the barrier began."""

    report: Report | None
    first_steps: int | None
    heard_s: float
    progressed_s: float

    def update(self, report: Report | None, now_s: float) -> None:
        if report is None:
            return
        if self.report is None or report.number != self.report.number:
            self.heard_s = now_s
        if self.report is not None and report.progress != self.report.progress:
            self.progressed_s = now_s
        if self.first_steps is None:
            self.first_steps = report.begun_steps
        self.report = report


class Barrier:
    """One rank's part in a barrier. Call `advance` until it returns the outcome; it raises StoreError, and never waits.

    Args:
        reports: those of the ranks that meet. The barrier's keys lie beside them.
        value: what this rank tells the others, fit for JSON.
        number: for a repeated place, a number below which all barriers are known to be over.

    Attributes:
        values: by node, the values of those that have come so far.
        awaited: the nodes that may still come.
        waited_s: seconds since this rank came.
    """

    def __init__(
        self, reports: Reports, node: int, members: Members, place: Place, value: Any = None, number: int = 0
    ) -> None:
        self._reports = reports
        self._store = reports.store
        self.node = node
        self._members = members
        self._value = value
        self.place = place
        self.number = number
        self.waited_s = 0.0
        self._advanced_at_s: float | None = None
        self._open()

    def _open(self) -> None:
        self._incarnation: int | None = None  # with which this rank has come; None before it has
        self._watches: dict[int, _Watch] = {}
        self._lost: set[int] = set()
        self._looked_s = self.waited_s
        self.values: dict[int, Any] = {}
        self.awaited: list[int] = []

    def _name_key(self, name: object) -> str:
        return self._reports.name_key(f"barriers/{self.place.name}/{self.number}/{name}")

    def list_absent_reports(self) -> list[Report]:
        """Return the latest reports that this rank has read of the awaited nodes."""
        watches = (self._watches.get(node) for node in self.awaited[:MOST_WATCHED])
        return [watch.report for watch in watches if watch is not None and watch.report is not None]

    def arrive(self, incarnation: int = 0) -> None:
        """Tell the others that this rank has come. `advance` does that too."""
        self._incarnation = incarnation
        line = json.dumps([self.node, incarnation, self._value]) + "\n"
        self._store.append(self._name_key(self.node // _NODES_PER_KEY), line)  # type: ignore[attr-defined]

    def advance(self, now_s: float, *, looks: bool = False) -> Outcome | None:
        """Do what is due at the time `now_s`; return the outcome, or None while it is open.

        Args:
            looks: whether to read the absent nodes' reports now, even if `LOOK_S` has not passed.
        """
        if self._advanced_at_s is not None:
            self.waited_s += min(now_s - self._advanced_at_s, _LONGEST_GAP_S)
        self._advanced_at_s = now_s
        living = self._members.list_living()
        if self.node not in living:
            return Outcome({self.node: self._value}, Absence.LOST, self.node)
        while (outcome := self.read_outcome() or self._try_to_close(living, looks)) is not None:
            is_earlier = self.place.is_repeated and self._incarnation is None  # its values are from another visit
            if self.node in outcome.values and not is_earlier:
                return outcome
            if not self.place.is_repeated:
                return outcome if outcome.absence else outcome._replace(absence=Absence.LOST, absent=self.node)
            self.number += 1
            self._open()
        return None

    def read_outcome(self) -> Outcome | None:
        """Return the outcome if it is decided, without coming to the barrier."""
        (text,) = read_values(self._store, [self._name_key("outcome")])
        return _parse_outcome(text)

    def _try_to_close(self, living: Mapping[int, int], looks: bool) -> Outcome | None:
        """Come to the barrier, and propose its outcome if that is known; return the outcome if it is decided."""
        is_new = self._incarnation != living[self.node]  # the arrival of an earlier incarnation does not count
        if is_new:
            self.arrive(living[self.node])
        looks = looks or self.waited_s >= self._looked_s + LOOK_S
        # In torch's store the last rank to come sees all others. A replica may not have them yet.
        if not (is_new or looks or is_replicated(self._store)):
            return None
        if looks:  # before the arrivals: a rank that is seen beyond this place may have passed through it
            self._watch_absent()
        self._read_arrivals(living)
        outcome = self._judge(living, looks)
        if outcome is None:
            return None
        text = json.dumps([[*outcome.values.items()], outcome.absence, outcome.absent])
        return _parse_outcome(propose(self._store, self._name_key("outcome"), text))

    def _watch_absent(self) -> None:
        self._looked_s = self.waited_s
        nodes = self.awaited[:MOST_WATCHED]
        for node, report in zip(nodes, self._reports.read_many(nodes), strict=True):
            watch = self._watches.setdefault(node, _Watch(None, None, self.waited_s, self.waited_s))
            watch.update(report, self.waited_s)
            if self._members.is_dead(node) or self.waited_s - watch.heard_s >= self._members.silence_s:
                self._lost.add(node)

    def _read_arrivals(self, living: Mapping[int, int]) -> None:
        unknown = sorted({node // _NODES_PER_KEY for node in living if node not in self.values})
        for lines in read_values(self._store, [*map(self._name_key, unknown)]):
            for node, incarnation, value in map(json.loads, (lines or "").splitlines()):
                if living.get(node) == incarnation:
                    self.values[node] = value
        self.awaited = [node for node in living if node not in self.values and node not in self._lost]

    def _judge(self, living: Mapping[int, int], has_looked: bool) -> Outcome | None:
        """Return the outcome if no further node is to be waited for."""
        values = {node: self.values[node] for node in sorted(living) if node in self.values}
        for node in self.awaited[:MOST_WATCHED] if has_looked else ():
            if node in self._watches and (absence := self._find_absence(self._watches[node])):
                return Outcome(values, absence, node)
        if self.place.needs_all:
            lost = (node for node in range(self._reports.nodes) if living.get(node, 1) > 0 or node in self._lost)
            if (node := next(lost, -1)) >= 0:
                return Outcome(values, Absence.LOST, node)
        return None if self.awaited else Outcome(values)

    def _find_absence(self, watch: _Watch) -> Absence | None:
        report = watch.report
        place = self.place
        if report is not None:
            if report.has_finished or report.activity == Activity.ENDED:
                return Absence.ENDED
            is_further = place.position is not None and report.position > place.position
            if is_further and (report.waited_s > 0 or not place.may_step_on):
                return Absence.PAST
            has_stepped_on = report.begun_steps - (watch.first_steps or 0) >= place.spare_steps
            if place.steps is not None and report.begun_steps > place.steps and has_stepped_on:
                return Absence.PAST
            if report.collectives > place.collectives or report.waited_s >= place.waiting_s:
                return Absence.PAST
        return Absence.SILENT if self.waited_s - watch.progressed_s >= place.patience_s else None


def _parse_outcome(text: str | None) -> Outcome | None:
    if not text:
        return None
    values, absence, absent = json.loads(text)
    return Outcome(dict(values), absence and Absence(absence), absent)
