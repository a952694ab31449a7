"""Replicas that write without asking, and pass their entries on in any order of meetings, end with the same values."""

from random import Random

import pytest

from decentral.runtime.transport.store.replica import Merge, Replica


def pass_on(sender: Replica, receiver: Replica, random: Random | None = None) -> None:
    """Give a replica what it lacks; with `random`, only a first part, as over a session that breaks."""
    news = sender.list_news(receiver.versions)
    for entry in news[: random.randint(0, len(news))] if random else news:
        receiver.add(entry)


@pytest.mark.parametrize("seed", range(5))
def test_all_end_with_the_sum_the_largest_number_every_text_and_one_decision(seed: int) -> None:
    random = Random(seed)
    replicas = [Replica(f"writer {number}") for number in range(5)]
    numbers: list[int] = []
    for step in range(300):
        replica, other = random.sample(replicas, 2)
        numbers.append(number := random.randint(-5, 1000))
        replica.write("sum", Merge.SUM, str(number))
        replica.write("largest", Merge.LARGEST, str(number))
        replica.write("texts", Merge.APPENDED, f"{step} ")
        replica.write("latest", Merge.LATEST, str(step))
        replica.write(f"once/{step // 10}", Merge.PROPOSED, str(step))
        pass_on(replica, other, random)
        if random.random() < 0.2:  # any may take itself for the leader, as in a partition
            other.decide_all()
    for _ in range(2):
        for replica in replicas[1:]:
            pass_on(replica, replicas[0])
        replicas[0].decide_all()
        for replica in replicas[1:]:
            pass_on(replicas[0], replica)
    for replica in replicas:
        assert (replica.read("sum"), replica.read("largest")) == (str(sum(numbers)), str(max(numbers)))
        assert sorted(map(int, str(replica.read("texts")).split())) == [*range(300)]
        assert [int(replica.read(f"once/{ten}") or -1) // 10 for ten in range(30)] == [*range(30)]
    keys = ["latest", "texts", *(f"once/{ten}" for ten in range(30))]
    assert len({tuple(map(replica.read, keys)) for replica in replicas}) == 1


def test_a_value_that_is_set_after_another_was_seen_prevails_and_a_decision_stays() -> None:
    busy, quiet = Replica("z"), Replica("a")
    for number in range(10):
        busy.write("key", Merge.LATEST, str(number))
    busy.write("once", Merge.PROPOSED, "first")
    assert busy.read("once") is None
    busy.decide_all()
    pass_on(busy, quiet)
    quiet.write("key", Merge.LATEST, "later")
    quiet.write("once", Merge.PROPOSED, "second")
    pass_on(quiet, busy)
    assert (busy.read("key"), busy.read("once"), busy.undecided) == ("later", "first", set())
    assert len(busy.list_news({})) == 3  # one entry for each key and writer, however often it was written
