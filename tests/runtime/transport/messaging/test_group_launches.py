"""Which transfers form a group of NCCL, for which gloo stands in."""

from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import permutations
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Exchange, ExchangeMessages
from decentral.runtime.launch.world import World
from decentral.topology.topology import Topology
from tests.algorithms.contract.cases import common_start
from tests.algorithms.contract.fixed_schedules import LAYOUT, SCHEDULES, build_method, pace
from tests.algorithms.contract.problems import Quadratics
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.contract.runs import play
from tests.algorithms.contract.stepped_rank import build_rank
from tests.runtime.drivers.rank_drivers import LOSS, rank_driver
from tests.runtime.transport.messages import both_ways
from tests.topology.topologies import named


@dataclass
class Grouping:
    """A gloo group that, as NCCL's, begins nothing before its operations are ended together."""

    group: Any
    calls: list[str]
    supports_coalescing: bool = True
    _begun: list[Any] = field(default_factory=list)

    def _start_coalescing(self) -> None:
        self.calls.append("start")

    def recv(self, *of: Any) -> None:
        self.calls.append(f"recv {of[1]}")
        self._begun.append((self.group.recv, of))

    def send(self, *of: Any) -> None:
        self.calls.append(f"send {of[1]}")
        self._begun.append((self.group.send, of))

    def _end_coalescing(self) -> "Grouping":
        self.calls.append("end")
        self.works = [begin(*of) for begin, of in self._begun]
        self._begun.clear()
        return self

    def wait(self, timeout: Any) -> None:
        for work in self.works:
            work.wait(timeout)


def record_calls(world: World) -> tuple[World, list[str]]:
    """Return a world whose process groups note their creation and their calls in the list."""
    assert world.backend is not None
    make = world.backend.make_group
    calls: list[str] = []

    def make_group(*arguments: Any) -> Grouping:
        calls.append("make")
        return Grouping(make(*arguments), calls)

    return replace(world, backend=world.backend._replace(make_group=make_group)), calls


def test_links_share_one_communicator_in_which_an_exchange_is_one_group() -> None:
    """A communicator for each edge would cost a spinning thread and a stream each."""
    graph = nx.cycle_graph(4)

    def work(world: World) -> list[str]:
        placed, calls = record_calls(world)
        driver = rank_driver(placed, graph)

        async def step() -> Tensor:
            await Exchange(both_ways((torch.zeros(3),), tuple(graph[world.rank])))
            await Exchange(
                ExchangeMessages.broadcast((torch.zeros(3),), ((world.rank + 1) % 4,), ((world.rank - 1) % 4,))
            )
            return LOSS

        driver.advance({world.rank: step()}, 0)
        driver.close()
        return calls

    for rank, calls in enumerate(on_ranks(4, work, wire="colored")):
        with_both = ["start", *(f"{call} {other}" for other in sorted(graph[rank]) for call in ("recv", "send")), "end"]
        assert calls[:13] == ["make", *with_both, *with_both], "the handshake, and the first exchange"
        assert sorted(calls[13:]) == ["end", f"recv {(rank - 1) % 4}", f"send {(rank + 1) % 4}", "start"]


def list_groups(algorithm: Algorithm, topology: Topology, rounds: int) -> list[list[str]]:
    """Run a method, and return each node's groups after the handshake, each as the text of its calls."""
    problem = Quadratics.draw(topology.nodes, noisy_rounds=rounds)
    starts = torch.from_numpy(common_start(problem)).float()

    def work(world: World) -> list[str]:
        placed, calls = record_calls(world)
        driver = build_rank(placed, topology, problem.gradient(world.rank, torch.float32), run=7, epoch=1)
        play(algorithm, driver, topology, starts, rounds, LAYOUT)
        driver.close()
        return "".join(f"{call}," for call in calls).split("start,")[2:]

    return on_ranks(topology.nodes, work, wire="colored")


def test_the_fragments_of_a_step_travel_at_once() -> None:
    """If each fragment were launched alone, only one owner's uplink would be busy at a time."""
    topology = named("complete", 4)
    algorithm = build_method(topology, groups=[{"nodes": [0, 1, 2, 3], "bits": 16}], **pace(1, 4, 2))
    for node, groups in enumerate(list_groups(algorithm, topology, rounds=3)):
        offers = Counter({f"{call} {other}": 1 for call in ("recv", "send") for other in {0, 1, 2, 3} - {node}})
        found = [Counter(group.split(",")[:-2]) for group in groups]
        assert found == [offers, offers + offers, offers + offers], "from the second step on, with the means"


@pytest.mark.long_except("overlapping")
@pytest.mark.parametrize("case", SCHEDULES)
def test_both_ends_of_a_link_divide_its_transfers_into_the_same_groups(case: str) -> None:
    groups = list_groups(*SCHEDULES[case].build(), rounds=6)

    def count(node: int, call: str) -> list[int]:
        return [group.count(call) for group in groups[node] if call in group]

    for sender, receiver in permutations(range(4), 2):
        assert count(sender, f"send {receiver},") == count(receiver, f"recv {sender},")
