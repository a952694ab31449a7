"""Some fixed schedules of whole jobs hold, and faults that released versions had are found."""

from collections import Counter
from collections.abc import Collection
from typing import Any

import pytest

from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import LinkRequest, Standing
from decentral.runtime.survival.quorum import Quorum
from tests.fault_schedules.__main__ import check_seed, main
from tests.fault_schedules.jobs.run import run_job, run_schedule
from tests.fault_schedules.jobs.schedule import PHASES, draw_schedule

FAULTS = {"kill", "hang", "reboot", "partition", "exit", "error", *(f"in {phase}" for phase in PHASES)}


def test_fixed_schedules_hold_and_have_every_kind_of_fault() -> None:
    assert sum(map(run_schedule, range(35, 41)), Counter[str]()).keys() >= {*FAULTS, "returns"}


@pytest.mark.long
def test_more_schedules_hold() -> None:
    assert main(["200", "--seed", "30", "--method", "jobs"]) == 0


def test_a_false_rumor_of_the_majority_does_not_make_a_minority_the_job() -> None:
    assert run_schedule(2459)["partition"] == 1


def test_a_node_that_comes_back_skips_the_loops_that_a_resumed_job_skips() -> None:
    """If it started a segment in such a loop, it would stay one loop behind the others and hang at the end."""
    assert run_schedule(828)["returns"] == 1


def test_a_node_that_is_a_loop_ahead_comes_back_in_that_loop() -> None:
    """If it took the end of the others' loop for that of its own, it would finish early and leave them hanging."""
    assert run_schedule(620)["yields"] == 1


def test_no_stream_waits_for_a_node_that_hangs_before_its_first_step() -> None:
    assert run_schedule(1568)["stalls"] == 1


def test_a_majority_that_has_saved_stays_the_job_if_it_becomes_a_half() -> None:
    """One of its three nodes reboots after the save, and the two nodes outside the majority then ask first."""
    assert run_schedule(1767)["rescues"] == 0


def test_a_seed_gives_the_same_job() -> None:
    ends = []
    for _ in range(2):
        job = run_job(draw_schedule(20))
        ends.append((job.now_s, job.counts, [host.process.model.weight.tolist() for host in job.hosts.values()]))
    assert ends[0] == ends[1]


def do_nothing(*_: Any) -> None:
    return None


def count_half_as_the_job(quorum: Quorum, nodes: Collection[int], *_: Any) -> bool:
    elsewhere = [node for node in quorum.read_voters().difference(nodes) if not quorum._liveness.has_ended(node)]
    return len(nodes) >= max(len(elsewhere), 1)


def forget_the_quorum(request: LinkRequest) -> Standing:
    return Standing(request.resumed_step)


MUTATIONS = {
    "heartbeats suffice to be waited for": (Membership, "begin_wait", do_nothing, 77, "hang"),
    "the faster part keeps its step": (LinkRequest, "standing", property(forget_the_quorum), 720, "a minority's step"),
    "both halves are the job": (Quorum, "is_reached", count_half_as_the_job, 63, "both save"),
}
"""What is replaced and by what, the seed from which to search, and words of the violation."""


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS)
def test_a_defect_is_found(mutation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    *replacement, first, violation = MUTATIONS[mutation]
    with monkeypatch.context() as patch:
        patch.setattr(*replacement)
        seed = next((seed for seed in range(first, first + 600) if violation in check_seed("jobs", seed).error), None)
    assert seed is not None
    assert not check_seed("jobs", seed).error
