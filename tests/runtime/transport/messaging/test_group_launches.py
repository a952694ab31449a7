"""Which transfers form a group of NCCL, for which gloo stands in."""

from dataclasses import dataclass, field, replace
from typing import Any

import networkx as nx
import torch
from torch import Tensor

from decentral.interface.peer import Exchange, ExchangeMessages
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.drivers.rank_drivers import LOSS, rank_driver
from tests.runtime.transport.messages import both_ways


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
    """Each edge had a communicator, with a spinning thread and a stream, and a node made one transfer at a time."""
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
