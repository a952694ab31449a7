"""The job's count of steps in a signed store, for a rank so far away that others step during each of its requests."""

from collections.abc import Callable
from typing import Any

import pytest
from torch.distributed import HashStore, Store  # type: ignore[attr-defined]

from decentral.config import Transport
from decentral.runtime.launch.rendezvous.stores import LOOPBACK, StoreAddress, host_store
from decentral.runtime.launch.world import World
from decentral.runtime.step_total import StepTotal
from decentral.runtime.transport.store.signed_store import SignedStore
from decentral.runtime.transport.store.timed_store import CopiedStore, TimedStore

pytestmark = pytest.mark.timeout(60)
NEAR, VACANT, FAR = range(3)
NEAR_STEPS = 100
WRAPPERS: dict[str, Callable[[Store], Store]] = {
    "plain job": lambda store: TimedStore(lambda: store, 30),
    "survive": lambda store: CopiedStore(lambda: store, 30, HashStore()),
}


class FarClient:
    """A client of a store that calls `meanwhile` before each request, in place of a latency."""

    def __init__(self, client: Store) -> None:
        self._client = client
        self.meanwhile: Callable[[], None] = lambda: None

    def __getattr__(self, name: str) -> Any:
        self.meanwhile()
        return getattr(self._client, name)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setenv("DECENTRAL_SECRET", "secret")
    return host_store(StoreAddress(LOOPBACK, LOOPBACK), 30)


def sign(client: Any) -> SignedStore:
    return SignedStore(client, b"secret")


def open_total(rank: int, store: Store) -> StepTotal:
    """Return a rank's count without its thread, so that the test decides when it is updated."""
    world = World(rank, 3, store, None, Transport(survive=True, vacant=(VACANT,)))
    total = StepTotal(world, 0, "loop", nodes=2)
    total.close(30)
    return total


def report_steps(total: StepTotal, steps: int) -> None:
    for _ in range(steps):
        total.add_step()
    total.update()


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_far_rank_reports_while_a_near_one_keeps_stepping(server: Any, wrapper: str) -> None:
    """All ranks added to one signed key, by compare-and-set. The far rank lost until the near one had finished."""
    client = FarClient(server.clone())
    near = open_total(NEAR, sign(server))
    far = open_total(FAR, WRAPPERS[wrapper](sign(client)))
    steps_left = list(range(NEAR_STEPS))

    def step_near_rank() -> None:
        if steps_left:
            steps_left.pop()
            report_steps(near, 1)

    client.meanwhile = step_near_rank
    report_steps(far, 7)
    assert steps_left, "the far rank got through only after the near one's last step"
    near_steps = NEAR_STEPS - len(steps_left)
    assert 7 < far.total <= 7 + near_steps
    steps_left.clear()
    near.update()
    far.update()
    assert near.total == far.total == 7 + near_steps


def test_the_steps_of_a_rank_still_count_when_it_is_started_again(server: Any) -> None:
    report_steps(open_total(FAR, sign(server)), 5)
    returned = open_total(FAR, sign(server))
    report_steps(returned, 2)
    assert returned.total == open_total(NEAR, sign(server)).total == 7
