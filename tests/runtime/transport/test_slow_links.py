"""A large transfer gets more time than `timeout_s`, in every kind of wait.

Otherwise evaluations, the host's lead over the GPU, single messages, pushes and the trees would take a slow link for a
lost neighbor. Here the slowest network carries a byte a second, so that all messages are large.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from time import monotonic, sleep
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.interface.peer import AllReduce, Collect, Exchange, Poll, Post, Push, Receive, Send
from decentral.runtime.launch.world import World
from decentral.runtime.transport import deadlines
from decentral.runtime.transport.gpu.streams import BlockingStream
from decentral.runtime.trees.lanes import ThreadLanes
from decentral.topology.trees.hops import Stage
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.drivers.rank_drivers import GRAPHS, LOSS, PATIENCE_S, advance, rank_driver
from tests.runtime.transport.messages import both_ways

TIMEOUT_S = 0.02
TRANSFER_S = 0.1
PAYLOAD = (torch.zeros(30),)


@pytest.fixture(autouse=True)
def _slow_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadlines, "SLOWEST_BYTES_PER_S", 1)


class Moment(float):
    """An event that is reached at a time of `monotonic`."""

    def query(self) -> bool:
        return monotonic() >= self


class SlowStream(BlockingStream):
    """A stream that does not block the host, and on which each transfer takes TRANSFER_S."""

    busy_until = 0.0

    def wait_for_work(self, work: Any, timeout_s: float) -> None:
        super().wait_for_work(work, PATIENCE_S)

    def record_event(self) -> Moment:
        self.busy_until = max(self.busy_until, monotonic()) + TRANSFER_S
        return Moment(self.busy_until)


def run_on_slow_stream(ask: Callable[[int], Awaitable[object]], rounds: int, *, evaluates: bool) -> None:
    def work(world: World) -> None:
        assert world.backend is not None
        stream = SlowStream()
        driver = rank_driver(replace(world, backend=world.backend._replace(stream=stream)), GRAPHS["pair"], TIMEOUT_S)

        async def step() -> Tensor:
            await ask(1 - world.rank)
            return LOSS

        for round in range(rounds):
            advance(driver, step(), round)
        if evaluates:
            driver.synchronize()
        driver.close()
        assert Moment(stream.busy_until).query()

    on_ranks(2, work, wire="colored")


def exchange(other: int) -> Exchange:
    return Exchange(both_ways(PAYLOAD, (other,)))


def test_an_evaluation_waits_for_the_transfers_on_a_stream() -> None:
    run_on_slow_stream(exchange, 1, evaluates=True)


def test_a_host_that_is_ahead_waits_for_its_stream_and_closes_after_the_last_transfer() -> None:
    run_on_slow_stream(exchange, 4, evaluates=False)


def test_sums_wait_for_their_stream() -> None:
    run_on_slow_stream(lambda _: AllReduce(PAYLOAD[0]), 2, evaluates=True)


@pytest.mark.parametrize("kind", ["message", "push"])
def test_a_node_waits_for_a_large_message(kind: str) -> None:
    def work(world: World) -> None:
        driver = rank_driver(world, GRAPHS["pair"], TIMEOUT_S)
        other = 1 - world.rank

        async def step() -> Tensor:
            sleep(TRANSFER_S * world.rank)
            if kind == "message":
                await Send(other, PAYLOAD, (PAYLOAD,))
                assert await Receive((PAYLOAD,))
            else:
                await Push({other: PAYLOAD}, PAYLOAD, step=0)
                assert await Poll(PAYLOAD, wait=True)
            return LOSS

        advance(driver, step())
        driver.close()

    on_ranks(2, work)


def test_an_exchange_gets_the_time_of_all_that_share_its_link_or_the_neighbors_uplink() -> None:
    """A leaf of a star waits for one frame, while the center also sends a further one, and to all other leaves."""
    graph = nx.star_graph(3)

    def work(world: World) -> float:
        driver = rank_driver(world, graph)
        allowed_s = []
        wait = driver.neighbors.wait

        def note_period(*arguments: Any) -> Any:
            began, deadline = arguments[-1]
            allowed_s.append(deadline - began - PATIENCE_S)
            return wait(*arguments)

        async def step() -> Tensor:
            tickets = [await Post(both_ways(PAYLOAD, tuple(graph[world.rank]))) for _ in range(2)]
            for ticket in tickets:
                await Collect(ticket)
            return LOSS

        driver.neighbors.wait = note_period
        advance(driver, step())
        driver.close()
        return allowed_s[0]

    frame_bytes = 64 + PAYLOAD[0].nbytes
    assert on_ranks(4, work) == pytest.approx(4 * [2 * 3 * frame_bytes])


def test_the_trees_wait_for_a_large_bucket() -> None:
    def work(world: World) -> list[float]:
        other = 1 - world.rank
        links = world.build_connector(epoch=0).connect([other])
        lanes = ThreadLanes(world.rank, [links.by_neighbor], lambda _: links.close(), TIMEOUT_S)
        received = torch.zeros(30)
        stage = Stage(lambda: sleep(TRANSFER_S * world.rank), [(other, torch.ones(30))], [(other, received)])
        lanes.submit(lambda run: run([stage]), received).wait()
        world.meet("end")
        lanes.close()
        return received.tolist()

    assert on_ranks(2, work) == 2 * [30 * [1.0]]
