"""The rank driver over real gloo links, ranks as threads: what arrives, and how each fault is told."""

import re
from collections.abc import Mapping
from dataclasses import replace
from threading import Event
from time import monotonic, sleep
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.interface.peer import AllReduce, Collect, Exchange, Mix, Payload, Post
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.messaging.small_vectors import SMALL_BYTES
from decentral.runtime.transport.neighbors import Neighbors
from decentral.topology.topology import Topology
from tests.algorithms.contract.ranks import WIRES, on_ranks
from tests.algorithms.contract.stepped_rank import SteppedRank, build_rank
from tests.runtime.drivers.rank_drivers import GRAPHS, LOSS, PATIENCE_S, advance, gradient, lost, patient, rank_driver
from tests.runtime.transport.messages import both_ways

pytestmark = pytest.mark.timeout(90)


def exchange(driver: Driver, payload: Payload, neighbors: tuple[int, ...], round: int = 0) -> dict[int, Payload]:
    """One round of one exchange; what was received."""
    received: dict[int, Payload] = {}

    async def step() -> Tensor:
        answer = await Exchange(both_ways(payload, neighbors))
        received.update({sender: tuple(tensor.clone() for tensor in got) for sender, got in answer.items()})
        return LOSS

    advance(driver, step(), round)
    return received


async def conversation(node: int, nodes: int, neighbors: tuple[int, ...], heard: list[object]) -> Tensor:
    """Exchanges of odd sizes and mixed dtypes, posts collected out of order, and an all-reduce."""

    def note(received: Mapping[int, Payload]) -> None:
        heard.append({sender: [tensor.tolist() for tensor in payload] for sender, payload in received.items()})

    own = torch.Generator().manual_seed(node)
    note(
        await Exchange(both_ways((torch.rand(7, generator=own), torch.full((3,), node, dtype=torch.uint8)), neighbors))
    )
    first, second, third = [await Post(both_ways((torch.rand(5, generator=own),), neighbors)) for _ in range(3)]
    note(await Collect(second))
    heard.append((await AllReduce(torch.rand(3, generator=own, dtype=torch.float64))).tolist())
    note(await Collect(third))
    note(await Collect(first))
    note(await Exchange(both_ways((torch.empty(0), torch.tensor(node)), neighbors)))
    return torch.tensor(float(node))


@pytest.mark.parametrize("graph", GRAPHS.values(), ids=GRAPHS.keys())
@pytest.mark.long_except("pair", "star")
def test_ranks_hear_what_the_oracle_hears_bit_for_bit(graph: nx.Graph) -> None:
    """Several posts may be under way on one link, and collected in any order.

    A driver that always waited for the link's oldest transfer would read a frame that has not arrived.
    """
    nodes, rounds = len(graph), 3

    def neighbors(node: int) -> tuple[int, ...]:
        return tuple(sorted(graph[node]))

    expected: list[list[object]] = [[] for _ in range(nodes)]
    oracle = LockstepDriver([gradient] * nodes)
    for round in range(rounds):
        oracle.advance({i: conversation(i, nodes, neighbors(i), expected[i]) for i in range(nodes)}, round)

    def work(world: World) -> tuple[list[object], int]:
        driver, heard = rank_driver(world, graph), []
        for round in range(rounds):
            loss = advance(driver, conversation(world.rank, nodes, neighbors(world.rank), heard), round)
            assert loss.item() == world.rank
        driver.close()
        return heard, driver.bytes_sent[world.rank]

    found = on_ranks(nodes, work)
    if nodes == 2:  # gloo sums in an order of its own where there are more
        assert [heard for heard, _ in found] == expected
    for (heard, sent), wanted, node in zip(found, expected, range(nodes), strict=True):
        assert [said for said in heard if isinstance(said, dict)] == [said for said in wanted if isinstance(said, dict)]
        assert sent == oracle.bytes_sent[node]
        for mean, exact in zip(heard, wanted, strict=True):
            if isinstance(exact, list):
                assert mean == pytest.approx(exact, rel=1e-12)


def test_a_ticket_may_be_collected_in_a_later_round() -> None:
    def work(world: World) -> list[float]:
        driver, heard = rank_driver(world, GRAPHS["pair"]), []
        tickets: list[Any] = []

        async def step(round: int) -> Tensor:
            tickets.append(await Post(both_ways((torch.tensor([10.0 * round + world.rank]),), (1 - world.rank,))))
            if round:
                heard.append((await Collect(tickets[round - 1]))[1 - world.rank][0].item())
            return LOSS

        for round in range(4):
            advance(driver, step(round), round)
        driver.gather({world.rank: [0.0]})  # the last post is never collected: nobody may close before all have posted
        driver.close()
        return heard

    assert on_ranks(2, work) == [[1.0, 11.0, 21.0], [0.0, 10.0, 20.0]]


def test_a_neighbor_that_closes_its_link_is_named_without_waiting_for_the_timeout() -> None:
    ready = Event()

    def work(world: World) -> tuple[str, float]:
        driver = rank_driver(world, GRAPHS["pair"])
        exchange(driver, (torch.zeros(300_000),), (1 - world.rank,), round=4)
        if world.rank == 1:
            driver.close()
            ready.set()
            return "", 0.0
        ready.wait(PATIENCE_S)
        began = monotonic()
        said = lost(lambda: exchange(driver, (torch.zeros(300_000),), (1,), round=5))
        return said, monotonic() - began

    (said, waited_s), _ = on_ranks(2, work)
    where, _, rest = said.partition(" after ")
    assert where == "node 0 lost node 1 in round 5"
    assert rest.endswith("1.2 MB, gloo)")
    assert "connection closed (" in rest
    assert waited_s < PATIENCE_S / 2


@pytest.mark.long
def test_a_silent_neighbor_is_waited_for_once_and_costs_its_own_link_only() -> None:
    """A timeout in gloo closes every connection of its process group, the healthy ones too: hence one group per edge.
    And what the lost round left under way on the healthy link must not be taken for the next round's message.
    """
    silent, payload = Event(), (torch.ones(300_000),)

    def work(world: World) -> list[str]:
        driver = rank_driver(world, GRAPHS["star"], timeout_s=1.0 if world.rank == 0 else PATIENCE_S)
        if world.rank in (1, 3):  # one of the silent is before the healthy node 2 in the order of nodes, one after
            silent.wait(PATIENCE_S)
            return []
        if world.rank == 2:
            for round in (3, 4, 5):
                assert exchange(driver, payload, (0,), round)[0][0].sum() == 300_000
            return []
        try:
            said = [lost(lambda: exchange(driver, payload, (1, 2), round=3))]
            assert exchange(driver, payload, (2,), round=4).keys() == {2}
            said.append(lost(lambda: exchange(driver, payload, (2, 3), round=5)))
        finally:
            silent.set()
        return said

    said = on_ranks(4, work, timeout_s=PATIENCE_S)[0]
    assert [re.sub(r"waited [\d.]+ s", "waited", line) for line in said] == [
        f"node 0 waited for node {j} in round {k} (Exchange, 1.2 MB, gloo)" for j, k in ((1, 3), (3, 5))
    ]


@pytest.mark.skipif(torch.__version__.startswith("2.8."), reason="gloo of torch 2.8 has only the timeout of a group")
def test_an_all_reduce_that_one_node_leaves_out_ends_within_the_timeout() -> None:
    """Closing the driver must be quick too.

    gloo's operation runs on until the group's own timeout, which is the one to connect, and a group waits for its
    operations when it is destroyed.
    """
    done = Event()

    def work(world: World) -> str:
        driver = rank_driver(world, GRAPHS["path"], timeout_s=1.0)
        driver.gather({world.rank: [0.0]})

        async def step() -> Tensor:
            return await AllReduce(torch.zeros(5))

        if world.rank == 3:
            done.wait(PATIENCE_S)
            return ""
        try:
            said = lost(lambda: advance(driver, step(), round=2))
            began = monotonic()
            driver.close()
            assert monotonic() - began < PATIENCE_S / 2
        finally:
            if world.rank == 0:
                done.set()
        return said

    said = on_ranks(4, work)[0]
    assert said.startswith("node 0 waited ")
    assert "for all nodes in round 2" in said
    assert said.endswith("(AllReduce, 20 bytes, gloo)")


@pytest.mark.parametrize("wire", WIRES)
@pytest.mark.long_except("gloo")
def test_a_group_is_made_once_and_its_loss_names_its_nodes(wire: str) -> None:
    done = Event()

    def work(world: World) -> tuple[list[float], str]:
        driver = rank_driver(world, GRAPHS["path"])
        together = (0, 1) if world.rank < 2 else (2, 3)
        means: list[float] = []

        async def step() -> Tensor:
            for among in (together, together, None):
                means.append((await AllReduce(torch.tensor([float(world.rank)]), among)).item())
            return LOSS

        advance(driver, step())
        made = len(driver._collectives._groups)
        assert made == 2, "of two, and of all"

        async def alone() -> Tensor:
            return await AllReduce(torch.zeros(5), together)

        said = ""
        if world.rank == 0:
            driver._collectives._run = replace(driver._collectives._run, timeout_s=0.1)
            try:
                said = lost(lambda: advance(driver, alone(), round=2))
            finally:
                done.set()
        else:
            done.wait(PATIENCE_S)
        driver.close()
        return means, said

    found = on_ranks(4, work, wire=wire)
    assert [means for means, _ in found] == [2 * [0.5] + [1.5]] * 2 + [2 * [2.5] + [1.5]] * 2
    assert "for nodes 0, 1 in round 2" in found[0][1]


STAMPED = {
    "run": ({"run": 8}, "run 8, expected 7"),
    "epoch": ({"epoch": 3}, "epoch 3, expected 2"),
    "round": ({"round": 6}, "round 6, expected 5"),
    "signature": ({"payload": (torch.zeros(1, dtype=torch.float64),)}, "signature "),
}


@pytest.mark.parametrize(("difference", "named"), STAMPED.values(), ids=STAMPED.keys())
def test_a_frame_of_the_right_length_and_the_wrong_stamp_is_refused(difference: dict[str, Any], named: str) -> None:
    """gloo delivers any bytes that fit: a rank left over from another run would feed its model into this one."""

    def work(world: World) -> str:
        settings: dict[str, Any] = {"run": 7, "epoch": 2, "round": 5, "payload": (torch.zeros(2),)}
        if world.rank == 1:
            settings |= difference
        other, round, payload = 1 - world.rank, settings.pop("round"), settings.pop("payload")
        wires = world.build_connector(epoch=0).connect([other])
        run = RunInfo(settings["run"], settings["epoch"], world.rank, 2, PATIENCE_S)
        driver = SteppedRank(RankDriver(Neighbors(run, wires), world.prepare_groups(0).build_world_group()), gradient)
        return lost(lambda: exchange(driver, payload, (other,), round))

    said = on_ranks(2, work)[0]
    assert said.startswith(f"node 0 rejected a message from node 1 in round 5: {named}")
    assert said.endswith("; start every node with the same experiment")


def test_an_exchange_of_another_place_in_the_round_is_refused() -> None:
    def work(world: World) -> str:
        driver = rank_driver(world, GRAPHS["pair"])

        async def step() -> Tensor:
            if world.rank == 1:
                await Exchange(both_ways((LOSS,), ()))
            await Exchange(both_ways((LOSS,), (1 - world.rank,)))
            return LOSS

        return lost(lambda: advance(driver, step()))

    assert "sequence 1, expected 0" in on_ranks(2, work)[0]


def test_means_and_gathered_numbers_are_the_same_everywhere() -> None:
    def work(world: World) -> tuple[list[float], list[list[float]]]:
        driver = rank_driver(world, GRAPHS["ring"])
        rank = float(world.rank)
        mean = driver.mean({world.rank: torch.tensor([rank, -rank])})
        return mean.tolist(), driver.gather({world.rank: [rank, 2 * rank]})

    found = on_ranks(4, work)
    assert found == [([1.5, -1.5], [[0.0, 0.0], [1.0, 2.0], [2.0, 4.0], [3.0, 6.0]])] * 4


@pytest.mark.parametrize("size", [301, SMALL_BYTES // 4 + 1])
@pytest.mark.parametrize("wire", ["gloo", "shared-memory"])
@pytest.mark.long_except("gloo-131073", "shared-memory-301", "shared-memory-131073")
def test_a_mixed_vector_stays_the_same_tensor_and_moves_where_neighbors_read_it(wire: str, size: int) -> None:
    """Over shared memory a large x is sent from where it lies, so its sum must go elsewhere: a neighbor may still be
    reading. Each rank dawdles in its own rounds, and the sums are those of the lockstep driver to the bit.
    """
    rounds, topology = 9, Topology.static("ring", nx.cycle_graph(4), "metropolis")
    starts = torch.randn(4, size, generator=torch.Generator().manual_seed(1))

    async def step(x: Tensor, node: int) -> Tensor:
        await Mix(x, topology.row(node))
        x.mul_(1.01)
        return LOSS

    def work(world: World) -> tuple[Tensor, int]:
        wired = build_rank(patient(world, PATIENCE_S), topology, gradient, run=1, epoch=0)
        x, addresses = starts[world.rank].clone(), set()
        for round in range(rounds):
            if round % 4 == world.rank:
                sleep(0.01)
            advance(wired, step(x, world.rank), round)
            addresses.add(x.data_ptr())
        wired.close()
        return x, len(addresses)

    lockstep, expected = LockstepDriver([gradient] * 4), [start.clone() for start in starts]
    for round in range(rounds):
        lockstep.advance({node: step(expected[node], node) for node in range(4)}, round)
    for node, (x, addresses) in enumerate(on_ranks(4, work, wire=wire)):
        assert torch.equal(x, expected[node])
        assert (addresses > 1) == (wire == "shared-memory" and x.nbytes > SMALL_BYTES)
        assert addresses <= 4
