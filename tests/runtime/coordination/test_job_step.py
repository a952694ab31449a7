"""The job's step, for a rank so far away that others step during each of its requests, and as nodes come and go."""

from collections.abc import Callable
from typing import Any

import pytest
from torch.distributed import HashStore, Store  # type: ignore[attr-defined]

from decentral.runtime.coordination.job_step import JobStep
from decentral.runtime.launch.rendezvous.stores import StoreAddress, host_store
from decentral.runtime.transport.store.signed_store import SignedStore
from decentral.runtime.transport.store.timed_store import TimedStore
from decentral.runtime.transport.tcp.addresses import LOOPBACK
from tests.support.job_secrets import SECRET

pytestmark = pytest.mark.timeout(60)

NEAR_STEPS = 100
Components = dict[int, tuple[int, ...]]


class FarClient:
    """A client of a store that calls `meanwhile` before each request, in place of a latency."""

    def __init__(self, client: Store) -> None:
        self._client = client
        self.meanwhile: Callable[[], None] = lambda: None

    def __getattr__(self, name: str) -> Any:
        self.meanwhile()
        return getattr(self._client, name)


def open_total(rank: int, store: Store, components: Components | None = None, known: int = 0) -> JobStep:
    """Return a rank's count in a job of two nodes, or of the `components`; a majority of three nodes is the job."""
    components = components or dict.fromkeys((0, 1), (0, 1))
    return JobStep(store, rank, lambda: dict.fromkeys(components[rank], 0), lambda nodes: len(nodes) > 1, known)


def report_steps(total: JobStep, steps: int) -> None:
    for _ in range(steps):
        total.add_step()
    total.update()


def test_a_far_rank_reports_while_a_near_one_keeps_stepping(monkeypatch: pytest.MonkeyPatch) -> None:
    """If all ranks added to one key by compare-and-set, the far rank would lose until the near one had finished."""
    monkeypatch.setenv("DECENTRAL_SECRET", SECRET)
    server = host_store(StoreAddress(LOOPBACK, LOOPBACK), 30)
    client: Any = FarClient(server.clone())
    stores = SignedStore(server, b"secret"), TimedStore(lambda: SignedStore(client, b"secret"), 30)
    near, far = (open_total(rank, store) for rank, store in enumerate(stores))
    steps_left = list(range(NEAR_STEPS))

    def step_near_rank() -> None:
        if steps_left:
            steps_left.pop()
            report_steps(near, 1)

    client.meanwhile = step_near_rank
    report_steps(far, 8)

    assert steps_left, "the far rank got through only after the near one's last step"
    near_steps = NEAR_STEPS - len(steps_left)
    steps_left.clear()
    near.update()
    far.update()
    assert near.steps == far.steps == (8 + near_steps) // 2


def train(totals: dict[int, JobStep], steps: dict[int, int]) -> list[int]:
    """Let some nodes take steps; return the job's step as each of them then knows it."""
    for node, count in steps.items():
        report_steps(totals[node], count)
    for node in steps:
        totals[node].update()
    return [totals[node].steps for node in steps]


def test_the_step_goes_by_the_nodes_that_train() -> None:
    store, components = HashStore(), dict.fromkeys((0, 1), (0, 1))
    totals = {node: open_total(node, store, components) for node in components}
    assert train(totals, {0: 30, 1: 10}) == [20, 20]
    components |= dict.fromkeys(range(4), (0, 1, 2, 3))
    totals |= {node: open_total(node, store, components, known=20) for node in (2, 3)}
    assert train(totals, {0: 10, 1: 10, 2: 15, 3: 5}) == [30] * 4
    components |= dict.fromkeys((0, 1), (0, 1))  # as at first
    assert train(totals, {0: 4, 1: 6}) == [35, 35]


@pytest.mark.parametrize("minority_steps", [15, 500])
def test_the_parts_of_a_partition_advance_side_by_side_and_the_job_keeps_its_step(minority_steps: int) -> None:
    store, components = HashStore(), dict.fromkeys(range(3), (0, 1, 2))
    totals = {node: open_total(node, store, components) for node in components}
    assert train(totals, dict.fromkeys(range(3), 10)) == [10] * 3
    components |= {0: (0,), 1: (1, 2), 2: (1, 2)}
    assert train(totals, {0: minority_steps, 1: 20, 2: 20}) == [10 + minority_steps, 30, 30]
    components |= dict.fromkeys(range(3), (0, 1, 2))
    assert train(totals, dict.fromkeys(range(3), 0)) == [30] * 3
    assert train(totals, dict.fromkeys(range(3), 10)) == [40] * 3
