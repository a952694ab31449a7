"""The prepared gossip step of a small vector, beside neighbors that exchange in the general way; ranks are threads."""

from threading import Event

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.interface.peer import Mix, Peer
from decentral.runtime.launch.world import World
from decentral.topology.topology import Topology
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.drivers.rank_drivers import LOSS, PATIENCE_S, advance, lost, rank_driver

PAIR = Topology.static("pair", nx.path_graph(2), "metropolis")


async def mix(x: Tensor, node: int) -> Tensor:
    await Mix(x, PAIR.row(node))
    return LOSS


def test_both_ways_give_the_same_bits_and_count_the_same_bytes() -> None:
    starts = torch.randn(2, 2, 33, generator=torch.Generator().manual_seed(0))

    async def step(vectors: list[Tensor], peer: Peer, is_prepared: bool) -> Tensor:
        for x in vectors:
            await peer.mix_(x) if is_prepared else x.copy_(await peer.mix(x))
            x.mul_(1 + peer.node)
        return LOSS

    def run(prepared_nodes: set[int]) -> list[tuple[list[list[float]], int]]:
        def work(world: World) -> tuple[list[list[float]], int]:
            node, driver = world.rank, rank_driver(world, nx.path_graph(2))
            vectors, peer = [start.clone() for start in starts[node]], Peer(node, 2, lambda _: PAIR.row(node))
            for round in range(4):
                advance(driver, step(vectors, peer, node in prepared_nodes), round)
            driver.close()
            return [x.tolist() for x in vectors], driver.bytes_sent[node]

        return on_ranks(2, work, wire="shared-memory")

    assert run(set()) == run({0}) == run({0, 1})


@pytest.mark.parametrize(
    ("fault", "line"),
    [
        ("size", "node 0 rejected a message from node 1 in round 0: it sent 104 bytes; required: 96 bytes"),
        ("round", "node 0 rejected a message from node 1 in round 0: round 1, expected 0"),
        ("silence", "s for node 1 in round 0 (Mix, 96 bytes, shared memory)"),
        ("end", "connection closed (Mix, 96 bytes, shared memory)"),
    ],
)
def test_a_fault_of_the_neighbor_is_named(fault: str, line: str) -> None:
    is_told = Event()

    def work(world: World) -> str:
        node, is_impatient = world.rank, fault == "silence" and world.rank == 0
        driver = rank_driver(world, nx.path_graph(2), timeout_s=0.1 if is_impatient else PATIENCE_S)
        x, said = torch.ones(8 + 2 * node * (fault == "size")), ""
        if node == 0 or fault in ("size", "round"):
            said = lost(lambda: advance(driver, mix(x, node), node * (fault == "round")))
        if node == 0:
            is_told.set()
        elif fault != "end":
            is_told.wait(PATIENCE_S)
        driver.close(graceful=False)
        return said

    assert line in on_ranks(2, work, wire="shared-memory")[0]
