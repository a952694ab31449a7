"""The one rule for waiting: whom a barrier waits for, and what ends the wait. Times are given, not measured."""

from dataclasses import dataclass, field
from typing import Any

import pytest
from torch.distributed import HashStore

from decentral.runtime.coordination.barrier import LOOK_S, Absence, Barrier, Members, Outcome, Place
from decentral.runtime.coordination.reports import Position, Report, Reports

PATIENCE_S = 5.0
PLACE = Place("here", "a call", PATIENCE_S, position=Position(loops=1), steps=10)


@dataclass
class Job:
    reports: Reports = field(default_factory=lambda: Reports(HashStore(), 0, 3))
    living: dict[int, int] = field(default_factory=lambda: dict.fromkeys(range(3), 0))
    now_s: float = 0.0

    def come(self, node: int, place: Place = PLACE) -> Barrier:
        barrier = Barrier(self.reports, node, Members(lambda: self.living), place, f"of {node}")
        barrier.advance(self.now_s)
        return barrier

    def wait(self, barrier: Barrier, seconds: float) -> Outcome | None:
        for _ in range(round(seconds / LOOK_S)):
            self.now_s += LOOK_S
            if (outcome := barrier.advance(self.now_s)) is not None:
                return outcome
        return None


def test_all_learn_all_values() -> None:
    job = Job()
    barriers = [job.come(node) for node in range(3)]
    assert [barrier.advance(0.0) for barrier in barriers] == [Outcome({0: "of 0", 1: "of 1", 2: "of 2"})] * 3


def test_a_rank_that_makes_progress_is_waited_for_and_a_silent_one_is_not() -> None:
    job = Job()
    first, second = job.come(0), job.come(1)
    for steps in range(8):
        job.reports.write(2, Report("host", number=steps, steps=steps, begun_steps=steps))
        assert job.wait(first, PATIENCE_S - 1) is None
    assert first.awaited == [2]
    outcome = job.wait(first, 2)
    assert outcome == Outcome({0: "of 0", 1: "of 1"}, Absence.SILENT, 2)
    assert second.advance(job.now_s) == job.come(2).advance(job.now_s) == outcome


@pytest.mark.parametrize(
    ("fields", "absence"),
    [
        ({"has_finished": True}, Absence.ENDED),
        ({"position": Position(loops=2)}, Absence.PAST),
        ({"begun_steps": 11}, Absence.PAST),
    ],
)
def test_a_rank_that_cannot_come_is_not_waited_for(fields: dict[str, Any], absence: Absence) -> None:
    job = Job()
    job.come(1)
    job.reports.write(2, Report("host", **fields))
    assert job.wait(job.come(0), 1) == Outcome({0: "of 0", 1: "of 1"}, absence, 2)


def test_the_barrier_goes_on_without_a_lost_rank_and_its_earlier_stay_does_not_count() -> None:
    job = Job()
    job.come(2)
    first = job.come(0)
    job.living[2] = 2  # it has died, and is back
    job.come(1)
    assert job.wait(job.come(0), 1) is None
    del job.living[2]
    assert job.wait(first, 1) == Outcome({0: "of 0", 1: "of 1"})
    assert job.come(2).advance(job.now_s) == Outcome({2: "of 2"}, Absence.LOST, 2)


def test_a_rank_that_has_stood_still_itself_blames_nobody() -> None:
    job = Job()
    barrier = job.come(0)
    assert barrier.advance(100 * PATIENCE_S) is None


def test_a_rank_that_comes_to_a_repeated_place_again_does_not_get_the_earlier_outcome() -> None:
    job = Job()
    place = Place("save", "a save", PATIENCE_S, is_repeated=True)
    first = [job.come(node, place) for node in range(3)]
    assert all(barrier.advance(job.now_s) == Outcome({0: "of 0", 1: "of 1", 2: "of 2"}) for barrier in first)
    assert job.wait(job.come(0, place), PATIENCE_S + 1) == Outcome({0: "of 0"}, Absence.SILENT, 1)


@pytest.mark.parametrize("report", [Report("host", collectives=4), Report("host", waited_s=2.0)])
def test_a_rank_that_waits_in_a_collective_or_elsewhere_is_past(report: Report) -> None:
    job = Job()
    barrier = job.come(0, Place("save", "a save", PATIENCE_S, collectives=3, waiting_s=2.0))
    job.reports.write(1, Report("host", collectives=3, waited_s=1.0))
    assert job.wait(barrier, 1) is None
    job.reports.write(1, report)
    assert job.wait(barrier, 1) == Outcome({0: "of 0"}, Absence.PAST, 1)
