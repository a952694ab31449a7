"""Links in one communicator, over a gloo group that blocks and over streams that are late: one group for an exchange,
checks behind the host, and deadlines.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from threading import Event, Lock
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.errors import LostNeighborError, MissingEnvironmentError
from decentral.interface.peer import AllReduce, Collect, Exchange, ExchangeMessages, LossAndGradient, Post
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World
from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.frames import FrameError, Header
from decentral.runtime.transport.gpu.streams import BlockingStream, StreamEvent
from decentral.runtime.transport.links import Link
from decentral.runtime.transport.media import process_group_links
from decentral.runtime.transport.media.process_group_links import StreamGroup, close_group
from decentral.topology.topology import Topology
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.contract.stepped_rank import build_rank
from tests.runtime.drivers.rank_drivers import patient
from tests.runtime.transport.messages import both_ways

pytestmark = pytest.mark.timeout(90)

PATIENCE_S = 60.0
SHORT_S = 0.1
"""For a wait that is in vain."""
LOSS = torch.zeros(())


def gradient(at: Tensor) -> LossAndGradient:
    return LossAndGradient(at.sum(), at)


class Ripening:
    """A mark that is reached when its side says so."""

    def __init__(self, side: "LateSide") -> None:
        self._side = side

    def query(self) -> bool:
        return self._side.done


@dataclass
class LateSide(BlockingStream):
    """A side whose marks are reached only when the test lets them; it notes what happened in which order."""

    done: bool = True
    notes_of: list[str] = field(default_factory=list)

    @contextmanager
    def activate(self) -> Iterator[None]:
        self.notes_of.append("enter")
        yield
        self.notes_of.append("leave")

    def wait_for_work(self, work: Any, timeout_s: float) -> None:
        super().wait_for_work(work, PATIENCE_S)  # only marks are late

    def record_event(self) -> StreamEvent:
        self.notes_of.append("mark")
        return Ripening(self)

    def make_compute_wait(self, mark: StreamEvent) -> None:
        assert isinstance(mark, Ripening)
        self.notes_of.append("hold")


def on(world: World, **of_engine: Any) -> World:
    assert world.backend is not None
    return replace(world, backend=world.backend._replace(**of_engine))


def driver_of(world: World, graph: nx.Graph) -> RankDriver:
    return build_rank(world, Topology.static("test", graph, "metropolis"), gradient, run=1, epoch=0)


def random_graph(seed: int) -> nx.Graph:
    graph = nx.gnp_random_graph(7, 0.5, seed=seed)
    graph.add_edges_from(nx.utils.pairwise(range(7)))
    return graph


GRAPHS = {
    "ring-3": nx.cycle_graph(3),
    "ring-5": nx.cycle_graph(5),
    "ring-7": nx.cycle_graph(7),
    "complete-4": nx.complete_graph(4),
    "complete-5": nx.complete_graph(5),
    "star-6": nx.star_graph(5),
    "petersen": nx.petersen_graph(),
    **{f"random-{seed}": random_graph(seed) for seed in range(3)},
}


@pytest.mark.parametrize("graph", GRAPHS.values(), ids=GRAPHS)
@pytest.mark.long_except("complete-4")
def test_no_rank_waits_for_ever_however_its_neighbors_are_ordered(graph: nx.Graph) -> None:
    """Each exchange blocks until all its transfers are through. Neighbors are named in an order of the rank's own."""
    nodes, rounds = len(graph), 4

    def work(world: World) -> list[list[int]]:
        driver, heard = driver_of(world, graph), []
        order = random.Random(world.rank)

        async def step(round: int) -> Tensor:
            neighbors = order.sample(sorted(graph[world.rank]), len(graph[world.rank]))
            received = await Exchange(both_ways((torch.tensor([100 * round + world.rank]),), tuple(neighbors)))
            heard.append(sorted(int(payload[0]) for payload in received.values()))
            ticket = await Post(both_ways((torch.tensor([world.rank]),), tuple(reversed(neighbors))))
            heard.append(sorted(int(payload[0]) for payload in (await Collect(ticket)).values()))
            return LOSS

        for round in range(rounds):
            driver.advance({world.rank: step(round)}, round)
        driver.synchronize()
        driver.close()
        return heard

    for rank, heard in enumerate(on_ranks(nodes, work, wire="colored")):
        around = sorted(graph[rank])
        assert heard == [
            said for round in range(rounds) for said in ([100 * round + other for other in around], around)
        ]


@pytest.mark.parametrize("graph", GRAPHS.values(), ids=GRAPHS)
@pytest.mark.long_except("ring-5", "complete-4")
def test_no_rank_waits_for_ever_whatever_directions_are_used(graph: nx.Graph) -> None:
    """In each exchange some edges carry both directions, some one, and some none, as all ranks know."""
    nodes, rounds = len(graph), 6

    def arcs(round: int) -> list[tuple[int, int]]:
        chance = random.Random(round)
        return [arc for edge in sorted(graph.edges) for arc in (edge, edge[::-1]) if chance.random() < 0.5]

    def heard_by(rank: int, round: int) -> list[int]:
        return sorted(100 * round + i for i, j in arcs(round) if j == rank)

    def work(world: World) -> list[list[int]]:
        driver, heard, own = driver_of(world, graph), [], world.rank

        async def step(round: int) -> Tensor:
            to, sources = (tuple(arc[1 - end] for arc in arcs(round) if arc[end] == own) for end in (0, 1))
            messages = ExchangeMessages.broadcast((torch.tensor([100 * round + own]),), to, sources)
            received = await Exchange(messages)
            heard.append(sorted(int(payload[0]) for payload in received.values()))
            return LOSS

        for round in range(rounds):
            driver.advance({own: step(round)}, round)
        driver.synchronize()
        driver.close()
        return heard

    found = on_ranks(nodes, work, wire="colored")
    assert found == [[heard_by(rank, round) for round in range(rounds)] for rank in range(nodes)]


def test_the_computation_waits_for_a_mark_and_the_host_for_nothing() -> None:
    def work(world: World) -> list[str]:
        side = LateSide()
        driver = driver_of(on(world, stream=side), nx.path_graph(2))
        side.done = False
        side.notes_of.clear()

        async def step() -> Tensor:
            ticket = await Post(both_ways((torch.zeros(3),), (1 - world.rank,)))
            side.notes_of.append("computation")
            await Collect(ticket)
            return LOSS

        driver.advance({world.rank: step()}, 0)
        seen = list(side.notes_of)
        side.done = True
        driver.synchronize()
        driver.close()
        return seen

    filled, exchanged = ["enter", "leave"], ["enter", "leave", "mark"]
    assert on_ranks(2, work, wire="colored") == 2 * [[*filled, *exchanged, "computation", "hold"]]


def stamp(sender: int, round: int) -> Header:
    return Header(run=1, epoch=0, sender=sender, round=round, sequence=0, signature=5, payload_bytes=8)


def exchanged(wires: Links, link: Link, rank: int, claimed: int, expected: int) -> None:
    """One frame whose header claims a round, checked against another."""
    outbox = wires.groups[0].frame_pool
    frame = outbox.acquire(64 + 8)
    outbox.write_frame(frame, stamp(rank, claimed), (torch.zeros(1, dtype=torch.float64),))
    incoming = link.start_exchange(frame, frame.numel(), overlapped=True)(PATIENCE_S)
    outbox.release(frame)
    link.check(incoming, stamp(1 - rank, expected))
    link.release(incoming)


def test_a_header_is_checked_once_it_is_there_and_names_its_own_round() -> None:
    def work(world: World) -> tuple[str, bool]:
        side = LateSide()
        wires = on(world, stream=side).build_connector(epoch=0).connect([1 - world.rank])
        link = wires.by_neighbor[1 - world.rank]
        side.done = False
        exchanged(wires, link, world.rank, claimed=3, expected=4)  # nobody can know yet
        side.done = True
        with pytest.raises(FrameError) as caught:
            exchanged(wires, link, world.rank, claimed=5, expected=5)
        link.check_arrived_headers()  # the later frame was as it should be
        wires.close()
        return str(caught.value), True

    assert on_ranks(2, work, wire="colored") == 2 * [("round 3, expected 4 (in the frame of round 4)", True)]


@pytest.mark.parametrize("senders", [(0, 1), (1,)], ids=["both ways", "one way"])
def test_the_host_runs_two_rounds_ahead_and_no_further(senders: tuple[int, ...]) -> None:
    """The limit counts rounds. If it counted exchanges, the host would wait within a step that has many."""

    def work(world: World) -> None:
        side = LateSide()
        driver = driver_of(on(patient(world, SHORT_S), stream=side), nx.path_graph(2))
        other = 1 - world.rank
        to = (other,) if world.rank in senders else ()
        sources = (other,) if other in senders else ()

        async def step(exchanges: int) -> Tensor:
            for _ in range(exchanges):
                await Collect(await Post(ExchangeMessages.broadcast((torch.zeros(3),), to, sources)))
            return LOSS

        side.done = False
        for round, exchanges in enumerate((5, 5, 1)):
            driver.advance({world.rank: step(exchanges)}, round)
        with pytest.raises(LostNeighborError, match=f"waited .* for node {other} in round 0"):
            driver.advance({world.rank: step(1)}, 3)
        with pytest.raises(LostNeighborError, match=r"waited .* in round 0"):
            driver.synchronize()
        driver.close()

    on_ranks(2, work, wire="colored")


@pytest.mark.parametrize(("ask", "timeout_s"), [("exchange", SHORT_S), ("all-reduce", 0.5)])
def test_what_never_arrives_is_told_by_the_deadline_of_the_evaluation(ask: str, timeout_s: float) -> None:
    """gloo's own sum has the same timeout, and must get through."""

    def work(world: World) -> str:
        side = LateSide()
        driver = driver_of(on(patient(world, timeout_s), stream=side), nx.path_graph(2))
        side.done = False

        async def step() -> Tensor:
            await (
                Exchange(both_ways((torch.zeros(3),), (1 - world.rank,)))
                if ask == "exchange"
                else AllReduce(torch.zeros(3))
            )
            return LOSS

        driver.advance({world.rank: step()}, 0)
        with pytest.raises(LostNeighborError) as caught:
            driver.synchronize()
        driver.close()
        return str(caught.value)

    for rank, said in enumerate(on_ranks(2, work, wire="colored")):
        whom = f"node {1 - rank}" if ask == "exchange" else "all nodes"
        assert said.startswith(f"node {rank} waited ")
        assert f"s for {whom} in round 0" in said
        assert "gloo, colored)" in said


def test_a_neighbor_that_is_gone_is_named() -> None:
    closed = Event()

    def work(world: World) -> str:
        driver = driver_of(world, nx.path_graph(2))

        async def step() -> Tensor:
            await Exchange(both_ways((torch.zeros(3),), (1 - world.rank,)))
            return LOSS

        driver.advance({world.rank: step()}, 0)
        if world.rank == 1:
            driver.close()
            closed.set()
            return ""
        closed.wait(PATIENCE_S)
        with pytest.raises(LostNeighborError) as caught:
            driver.advance({0: step()}, 1)
        driver.close()
        return str(caught.value)

    said, _ = on_ranks(2, work, wire="colored")
    assert said.startswith("node 0 lost node 1 in round 1 after ")
    assert "connection closed (Post, 80 bytes, gloo, colored)" in said


def test_ranks_that_share_a_gpu_are_refused_with_both_names() -> None:
    def work(world: World) -> str:
        placed = on(world, memory_id="GPU-7" if world.rank in (1, 2) else f"GPU-{world.rank}")
        with pytest.raises(MissingEnvironmentError) as caught:
            placed.build_connector(epoch=0).connect([other for other in range(3) if other != world.rank])
        return str(caught.value)

    told = (
        "transport: nccl, but nodes 1 and 2 share the GPU GPU-7, which NCCL does not support; "
        "use auto, which links them"
    )
    assert on_ranks(3, work, wire="colored") == 3 * [f"{told} through the host"]


def test_auto_takes_nccl_between_gpus_of_their_own_and_the_host_for_a_shared_one() -> None:
    """Ranks 2 and 3 share a GPU, so ranks 0 and 1 have frames in both memories."""
    graph = nx.cycle_graph(4)

    def work(world: World) -> tuple[dict[int, str], list[float]]:
        automatic = replace(world, transport=world.transport.model_copy(update={"name": "auto"}))
        driver = driver_of(on(automatic, memory_id=f"GPU-{min(world.rank, 2)}"), graph)
        heard = []

        async def step(round: int) -> Tensor:
            received = await Exchange(
                both_ways((torch.tensor([10.0 * round + world.rank]),), tuple(sorted(graph[world.rank])))
            )
            heard.extend(payload[0].item() for payload in received.values())
            return LOSS

        for round in range(3):
            driver.advance({world.rank: step(round)}, round)
        names = {neighbor: link.name for neighbor, link in driver._exchanges.links.items()}
        driver.close()
        return names, heard

    for rank, (names, heard) in enumerate(on_ranks(4, work, wire="colored")):
        assert names == {other: "shared memory" if max(other, rank) > 1 else "gloo, colored" for other in graph[rank]}
        assert heard == [10.0 * round + other for round in range(3) for other in sorted(graph[rank])]


def test_sums_of_some_ranks_run_on_the_side_and_others_in_the_host() -> None:
    """Ranks 0 and 1 compute apart, 2 and 3 in the same place: their sum takes the host's engine."""
    lock, made = Lock(), []

    def work(world: World) -> float:
        placed = on(world, memory_id=f"GPU-{min(world.rank, 2)}")
        automatic = replace(placed, transport=placed.transport.model_copy(update={"name": "auto"}))
        driver = build_rank(automatic, None, gradient, run=1, epoch=0)
        together = (0, 1) if world.rank < 2 else (2, 3)
        means = []

        async def step() -> Tensor:
            for _ in range(2):
                means.append((await AllReduce(torch.tensor([float(world.rank)]), together)).item())
            return LOSS

        driver.advance({world.rank: step()}, 0)
        driver.synchronize()
        with lock:
            made.append((world.rank, isinstance(driver._collectives._groups[together], StreamGroup)))
        driver.close()
        assert means[0] == means[1]
        return means[0]

    assert on_ranks(4, work, wire="colored") == [0.5, 0.5, 2.5, 2.5]
    assert sorted(made) == [(0, True), (1, True), (2, False), (3, False)]


def test_a_node_without_a_gpu_is_linked_through_the_host() -> None:
    """Ranks 0 and 1 compute on GPUs of their own and rank 2 on the CPU, as on hosts that differ."""
    graph = nx.cycle_graph(3)

    def work(world: World) -> tuple[dict[int, str], float]:
        placed = replace(world, backend=None) if world.rank == 2 else on(world, memory_id=f"GPU-{world.rank}")
        automatic = replace(placed, transport=placed.transport.model_copy(update={"name": "auto"}))
        driver = driver_of(automatic, graph)
        means = []

        async def step() -> Tensor:
            await Exchange(both_ways((torch.zeros(3),), tuple(sorted(graph[world.rank]))))
            means.append((await AllReduce(torch.tensor([float(world.rank)]))).item())
            return LOSS

        driver.advance({world.rank: step()}, 0)
        driver.synchronize()
        names = {neighbor: link.name for neighbor, link in driver._exchanges.links.items()}
        driver.close()
        return names, means[0]

    found = on_ranks(3, work, wire="colored")
    assert [names for names, _ in found] == [
        {1: "gloo, colored", 2: "shared memory"},
        {0: "gloo, colored", 2: "shared memory"},
        {0: "shared memory", 1: "shared memory"},
    ]
    assert [mean for _, mean in found] == [1.0, 1.0, 1.0]


@pytest.mark.long
def test_nccl_is_refused_beside_a_node_on_the_cpu() -> None:
    def work(world: World) -> str:
        placed = replace(world, backend=None) if world.rank else on(world, memory_id="GPU-0")
        with pytest.raises((MissingEnvironmentError, LostNeighborError)) as caught:
            placed.build_connector(epoch=0).connect([1 - world.rank])
        return str(caught.value)

    told = "transport: nccl, but node 1 computes on the CPU; use auto, which links them through the host"
    assert on_ranks(2, work, timeout_s=2.0, wire="colored")[0] == told


def test_an_abort_that_never_ends_does_not_hold_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_group_links, "_CLOSING_S", 0.05)
    released = Event()
    ended: list[str] = []

    class Stuck:
        def abort(self) -> None:
            released.wait(PATIENCE_S)
            ended.append("abort")

        def shutdown(self) -> None:
            ended.append("shutdown")

    close_group(Stuck(), broken=True)
    assert ended == []
    close_group(Stuck(), broken=False)
    assert ended == ["shutdown"]
    released.set()
