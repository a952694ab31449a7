"""Whoever is killed, frozen or cut off when, the nodes that go on have applied each microbatch once, and alike."""

import pytest

from tests.runtime.survival.trees.view_job import check_schedule

EXITS_OF_A_LATER_VIEW = [3532, 3854]
"""Seeds in which nodes confirm a pass without another and then end, which must not give that one the quorum."""


@pytest.mark.parametrize(
    "seeds", [range(100), *(pytest.param(range(k, 10_000, 10), marks=pytest.mark.long) for k in range(10))]
)
def test_fault_schedules(seeds: range) -> None:
    jobs = [*map(check_schedule, [*seeds, *EXITS_OF_A_LATER_VIEW])]
    assert all(sum(getattr(job, name) for job in jobs) for name in ("rolled", "undone", "returned"))
    assert sum(not job.living for job in jobs) <= len(jobs) / 100  # the last node with the job's state was killed
