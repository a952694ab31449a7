"""Which part of a divided job is the job."""

from torch.distributed import HashStore

from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.survival.protocol.notices import Rumor
from decentral.runtime.survival.quorum import SETTLED_S, Quorum


def test_most_of_those_that_may_train_are_the_job() -> None:
    voting, liveness = Quorum(store := HashStore(), range(5)), Liveness(store)
    assert [voting.is_reached(range(count)) for count in range(4)] == [False, False, False, True]
    liveness.record(Rumor(4, 1))
    assert not voting.is_reached([0, 1])  # node 4 may only be out of reach
    liveness.declare_dead(4)
    assert voting.is_reached([0, 1])
    liveness.record(Rumor(4, 2))
    assert not voting.is_reached([0, 1])


def test_of_two_halves_that_are_out_of_reach_only_one_is_the_job() -> None:
    voting = Quorum(store := HashStore(), range(3))
    Liveness(store).declare_dead(0)
    assert [voting.is_reached([node]) for node in (1, 2)] == [True, False]


def test_a_job_can_lose_its_hosts_one_by_one_but_a_minority_never_becomes_the_job() -> None:
    minority, majority = (Quorum(HashStore(), range(5)) for _ in range(2))
    for now_s in (0.0, SETTLED_S / 2, SETTLED_S + 1):
        assert not majority.is_reached([3, 4])
        minority.follow((0, 1), now_s)
        majority.follow((2, 3, 4), now_s)
    assert not minority.is_reached([0, 1])
    assert majority.is_reached([3, 4])
    assert majority.list_missing([3, 4]) == [0, 1, 2]


def test_each_absent_node_has_its_own_minute() -> None:
    voting = Quorum(HashStore(), range(5))
    voting.follow((1, 2, 3, 4), 0.0)
    voting.follow((2, 3, 4), SETTLED_S - 1)
    voting.follow((2, 3, 4), SETTLED_S + 1)
    assert voting.read_voters() == {1, 2, 3, 4}


def test_a_replacement_takes_the_vote_of_an_absent_node() -> None:
    voting = Quorum(HashStore(), [0, 1])
    for now_s, component in enumerate([(1,), (1, 2), (2,), (2, 3), (3,), (3, 4)]):
        Liveness(voting._store).record(Rumor(min(component) - 1, 1))
        voting.follow(component, now_s)
        assert voting.is_reached(component)
    assert voting.read_voters() == {3, 4}


def test_newcomers_vote() -> None:
    voting = Quorum(HashStore(), [0])
    voting.follow((0, 5, 6), 0.0)
    assert not voting.is_reached([0])
    assert voting.is_reached([5, 6])


def test_nodes_that_are_back_too_late_for_any_step_outvote_nobody() -> None:
    """Otherwise nobody would save the model if most nodes came back after the last step."""
    voting, liveness = Quorum(store := HashStore(), range(3)), Liveness(store)
    for node in (1, 2):
        liveness.declare_dead(node)
        liveness.record(Rumor(node, 2))
    assert voting.is_reached([0], component=range(3))
    assert not voting.is_reached([0], component=[0])  # out of reach, they may have stepped
    for node in (1, 2):
        voting.report_step(node, 2)
    assert not voting.is_reached([0], component=range(3))


def test_no_other_part_is_the_job_once_one_has_finished() -> None:
    voting = Quorum(store := HashStore(), [0, 1])
    for node in (0, 1):
        Liveness(store).record(Rumor(node, 1))  # each has lost the other
    assert [voting.is_reached([node]) for node in (0, 1)] == [True, True]
    voting.report_finished([1])
    assert [voting.is_reached([node]) for node in (0, 1)] == [False, True]
