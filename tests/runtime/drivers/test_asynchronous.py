"""Free runs over real links, ranks as threads: nobody waits for the slow one, and all that was sent has arrived."""

from functools import partial
from threading import Event
from time import sleep

import pytest
from torch import Tensor

from decentral.errors import LostNeighborError
from decentral.interface.peer import Poll, Push, Send
from decentral.runtime.drivers.rank import RankDriver
from tests.runtime.drivers.rank_drivers import LOSS, PATIENCE_S
from tests.runtime.drivers.scripted_steps import KINDS, LIKE, REQUEST, Steps, answered, summed
from tests.runtime.transport.messaging.push_drivers import on_drivers

pytestmark = [pytest.mark.timeout(60), pytest.mark.parametrize("wire", ["gloo", "shared-memory"])]


async def nothing() -> Tensor:
    return LOSS


@pytest.mark.long_except("gloo")
def test_sums_have_all_arrived_when_a_run_ends_whoever_is_slow(wire: str) -> None:
    """What each node keeps and what it has got come to what all began with: nothing is under way any more."""
    found = on_drivers(3, partial(summed, nodes=3), wire)
    assert sum(mass for mass, _ in found) == pytest.approx(3, abs=1e-12)
    fast, other, slow = (made for _, made in found)
    assert min(fast, other) > slow > 0


@pytest.mark.long_except("shared-memory")
def test_every_letter_is_answered_before_a_run_ends(wire: str) -> None:
    """Requests that are sent in the last step are read by who serves, and their replies by who asked."""
    assert on_drivers(3, partial(answered, nodes=3), wire) == [(10, 30, 10), (20, 10, 20), (30, 20, 30)]


def test_who_serves_nobody_does_not_hold_up_the_end_with_letters_that_it_does_not_read(wire: str) -> None:
    def work(driver: RankDriver, rank: int) -> int:
        async def step(_number: int) -> Tensor:
            await Send(1 - rank, REQUEST, KINDS)
            return LOSS

        run = Steps(step, nothing, count=5)
        driver.run_asynchronous(run)
        return run.made

    assert on_drivers(2, work, wire, timeout_s=10) == [5, 5]


@pytest.mark.long_except("gloo")
def test_models_are_looked_at_between_steps_as_often_by_all_and_waits_end_with_the_time(wire: str) -> None:
    """Node 0 waits for something that nobody pushes, and still ends in time, with as many looks as the others."""

    def work(driver: RankDriver, rank: int) -> Steps:
        async def step(_number: int) -> Tensor:
            sleep(0.01)
            await Poll(LIKE, wait=rank == 0)
            return LOSS

        run = Steps(step, nothing, over_s=0.5, every_s=0.1)
        driver.run_asynchronous(run)
        return run

    waiting, going = on_drivers(2, work, wire)
    assert waiting.made == 0
    assert going.made > 3
    assert len(waiting.looks) == len(going.looks) == 4
    assert all(at_s >= (number + 1) * 0.1 for number, at_s in enumerate(going.looks))


def test_a_node_that_fails_ends_the_run_of_who_has_made_its_steps(wire: str) -> None:
    done = Event()

    def work(driver: RankDriver, rank: int) -> str:
        async def step(_number: int) -> Tensor:
            await Push({1 - rank: LIKE}, LIKE, 0)
            if rank:
                assert done.wait(PATIENCE_S)
                raise ValueError("here")
            return LOSS

        async def serve() -> Tensor:
            done.set()
            return LOSS

        with pytest.raises(ValueError if rank else LostNeighborError) as caught:
            driver.run_asynchronous(Steps(step, serve, count=1))
        return str(caught.value)

    assert on_drivers(2, work, wire)[0].startswith(
        "node 0 lost node 1 in round 0 after 0.0 s: connection closed (Poll, "
    )
