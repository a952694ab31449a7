"""The living ranks together, ranks as threads: one dies at each moment of an operation, and all others agree."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from threading import Barrier, Event
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.distributed import HashStore, PrefixStore

from decentral.runtime.transport import fault_tolerant_group
from decentral.runtime.transport.fault_tolerant_group import ExcludedRankError, FaultTolerantGroup, LostStoreError
from decentral.runtime.transport.gloo import create_gloo_device, create_gloo_group
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.liveness import Incarnation, Liveness

pytestmark = pytest.mark.timeout(60)

PATIENCE_S = 10.0
SIZE, MORTAL = 4, 1


class DiedError(BaseException):
    """Ends a thread as a signal ends a process."""


@dataclass
class Rank:
    """One rank: its engine, and what ends it."""

    everyone: FaultTolerantGroup

    def die(self) -> None:
        self.everyone._group = None  # the kernel closes a dead process's connections
        self.everyone._liveness.declare_dead(MORTAL)  # as its neighbors do
        raise DiedError


def ranks(failed: Callable[[], bool] = lambda: False) -> list[Rank]:
    store, device = HashStore(), create_gloo_device(None, one_machine=True)

    def rank(number: int) -> Rank:
        def make(name: str, members: tuple[int, ...], patience_s: float) -> Any:
            group = PrefixStore(f"group/{name}", store)
            return create_gloo_group(group, members.index(number), len(members), device, patience_s)

        everyone = FaultTolerantGroup(number, SIZE, store, Liveness(store), make, failed)
        return Rank(everyone)

    return [rank(number) for number in range(SIZE)]


def at_once(all_ranks: list[Rank], work: Callable[[int, FaultTolerantGroup], Any]) -> list[Any]:
    """What each rank's work came to; None for one that died."""

    def living(number: int) -> Any:
        try:
            return work(number, all_ranks[number].everyone)
        except DiedError:
            return None
        except ExcludedRankError:  # it has died in the thread that makes its group
            assert number == MORTAL
            return None

    with ThreadPoolExecutor(SIZE) as pool:
        return list(pool.map(living, range(SIZE)))


def total(everyone: FaultTolerantGroup, own: float) -> tuple[float, tuple[int, ...]]:
    x = torch.full((3,), own)
    everyone.all_reduce(x, PATIENCE_S)
    assert x.unique().numel() == 1
    return float(x[0]), everyone.members


def test_without_a_death_it_is_one_group_of_all() -> None:
    made: list[str] = []

    def work(number: int, everyone: FaultTolerantGroup) -> Any:
        make = everyone._make
        everyone._make = lambda name, *of: made.append(name) or make(name, *of)  # type: ignore[func-returns-value]
        rows = everyone.all_gather(torch.tensor([float(number), 7.0]), PATIENCE_S)
        x = torch.full((2,), float(number))
        everyone.broadcast(x, PATIENCE_S)
        found = rows.tolist(), x.tolist(), total(everyone, 2.0**number)
        everyone.leave()
        everyone.close()
        return found

    rows = [[float(number), 7.0] for number in range(SIZE)]
    assert at_once(ranks(), work) == [(rows, [0.0, 0.0], (15.0, (0, 1, 2, 3)))] * SIZE
    assert made == ["-1/1/0"] * SIZE


@pytest.mark.parametrize("moment", ["before", "announced", "making", "performing", "performed", "having said so"])
def test_a_death_at_any_moment_is_the_same_to_all_others(moment: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fault_tolerant_group, "GROUP_S", 0.5)
    all_ranks = ranks()
    mortal = all_ranks[MORTAL]
    say, make = mortal.everyone._publish, mortal.everyone._make

    def last_words(key: str, value: str) -> None:
        if moment == "before" or (moment == "performed" and "done" in key):
            mortal.die()
        say(key, value)
        if moment == "announced" or (moment == "having said so" and "done" in key):
            mortal.die()

    class Unfinished:
        def __init__(self, group: Any) -> None:
            self._group = group

        def allreduce(self, *_: Any) -> None:
            self._group = None
            mortal.die()

    def made(*of: Any) -> Any:
        if moment == "making":
            mortal.die()
        group = make(*of)
        return Unfinished(group) if moment == "performing" else group

    mortal.everyone._publish, mortal.everyone._make = last_words, made  # type: ignore[method-assign]

    def work(number: int, everyone: FaultTolerantGroup) -> Any:
        return total(everyone, 2.0**number), total(everyone, 10.0), everyone.all_gather(Tensor([number]), PATIENCE_S)

    found = [one for one in at_once(all_ranks, work) if one is not None]
    assert len(found) == SIZE - 1
    first, second, rows = found[0]
    assert first in ((13.0, (0, 2, 3)), (15.0, (0, 1, 2, 3)))
    assert (moment == "before") <= (first[0] == 13.0)
    assert second == (30.0, (0, 2, 3))
    assert rows.flatten().isnan().tolist() == [False, True, False, False]
    assert rows.flatten()[[0, 2, 3]].tolist() == [0.0, 2.0, 3.0]
    assert [one[:2] for one in found] == [found[0][:2]] * (SIZE - 1)


def test_nobody_waits_for_a_group_whose_member_has_died() -> None:
    all_ranks, over = ranks(), Event()

    def work(number: int, everyone: FaultTolerantGroup) -> Any:
        make = everyone._make

        def hang_if_whole(name: str, members: tuple[int, ...], patience_s: float) -> Any:
            if number == MORTAL:
                all_ranks[MORTAL].die()
            return over.wait() if MORTAL in members else make(name, members, patience_s)

        everyone._make = hang_if_whole
        return total(everyone, 1.0)

    try:
        assert at_once(all_ranks, work)[0] == (3.0, (0, 2, 3))
    finally:
        over.set()


def test_what_failed_for_one_is_repeated_by_all() -> None:
    made: dict[int, list[str]] = {}

    class Failing:
        def __init__(self, group: Any) -> None:
            self._group = group

        def allreduce(self, *of: Any) -> None:
            self._group.allreduce(*of).wait()
            raise RuntimeError("Connection closed by peer")

    def work(number: int, everyone: FaultTolerantGroup) -> Any:
        make = everyone._make

        def noted(name: str, *of: Any) -> Any:
            made.setdefault(number, []).append(name)
            return Failing(make(name, *of)) if (number, name) == (MORTAL, "-1/1/0") else make(name, *of)

        everyone._make = noted
        return [total(everyone, 2.0**number) for _ in range(2)]

    assert at_once(ranks(), work) == [[(15.0, (0, 1, 2, 3))] * 2] * SIZE
    assert made == {number: ["-1/1/0", "-1/1/1"] for number in range(SIZE)}


def test_who_lives_and_was_taken_for_dead_ends() -> None:
    all_ranks = ranks()
    all_ranks[0].everyone._liveness.declare_dead(MORTAL)

    def work(number: int, everyone: FaultTolerantGroup) -> Any:
        if number == MORTAL:
            others.wait(PATIENCE_S)
            with pytest.raises(BrokenLinkError, match="the others took this node for dead"):
                total(everyone, 1.0)
            return None
        found = total(everyone, 1.0)
        others.set()
        return found

    others = Event()
    assert at_once(all_ranks, work) == [(3.0, (0, 2, 3)), None, (3.0, (0, 2, 3)), (3.0, (0, 2, 3))]


def test_who_comes_back_takes_part_from_its_first_round_on() -> None:
    all_ranks, back = ranks(), Barrier(SIZE)
    all_ranks[0].everyone._liveness.declare_dead(MORTAL)
    liveness = Liveness(all_ranks[MORTAL].everyone._store)

    def work(number: int, everyone: FaultTolerantGroup) -> Any:
        found = []
        if number != MORTAL:
            found.append(total(everyone, 1.0))
        back.wait(PATIENCE_S)
        if number == MORTAL:
            liveness.begin(MORTAL, Incarnation(1, 7))
        back.wait(PATIENCE_S)
        for round in (6, 7):
            everyone.begin_round(round)
            if number != MORTAL or round == 7:
                found.append(total(everyone, 1.0))
        return found

    left, all_of_them = (3.0, (0, 2, 3)), (4.0, (0, 1, 2, 3))
    for number, found in enumerate(at_once(all_ranks, work)):
        assert found == ([all_of_them] if number == MORTAL else [left, left, all_of_them])


def test_a_fault_that_ends_the_run_ends_the_wait() -> None:
    fault = Event()

    def work(number: int, everyone: FaultTolerantGroup) -> Any:
        if number == MORTAL:
            fault.set()
            return
        with pytest.raises(BrokenLinkError, match="another node failed"):
            total(everyone, 1.0)

    at_once(ranks(fault.is_set), work)


def test_a_silent_rank_that_nobody_knows_to_be_dead_is_named() -> None:
    def work(number: int, everyone: FaultTolerantGroup) -> Any:
        if number != MORTAL:
            with pytest.raises(BrokenLinkError, match="no answer of node 1, which is not known to have failed"):
                everyone.all_reduce(torch.ones(1), 0.3)

    at_once(ranks(), work)


def test_a_lost_store_is_told_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    (first, *_) = ranks()

    def gone(*_: Any) -> None:
        raise RuntimeError("Broken pipe")

    monkeypatch.setattr(first.everyone, "_store", type("Gone", (), {"set": gone}))
    with pytest.raises(LostStoreError, match="connection closed"):
        first.everyone.all_reduce(torch.ones(1), PATIENCE_S)
