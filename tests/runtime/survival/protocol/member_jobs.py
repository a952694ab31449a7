"""Jobs of members in threads, which die or fall silent."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from threading import Barrier
from time import sleep
from typing import Any

import networkx as nx
import pytest
import torch

from decentral.interface.peer import Collect, ExchangeMessages, Post
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.handover import Handover
from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.edges import LinkRecord
from tests.algorithms.contract.ranks import on_ranks
from tests.runtime.drivers.rank_drivers import rank_driver

every_wire = pytest.mark.parametrize("wire", ["shared-memory", "tcp"])

FOR_EVER, PATIENCE_S = 10**9, 20.0


def hand_over(x: torch.Tensor) -> Handover:
    return Handover({}, {"state.x": x})


@dataclass
class Job:
    """Nodes that average a number, until some rounds after `finish`; they meet every ten rounds, as evaluations do."""

    graph: nx.Graph
    wire: str
    settings: dict[str, Any] = field(default_factory=dict)
    lines: list[str] = field(default_factory=list)
    records: list[LinkRecord] = field(default_factory=list)
    drivers: dict[int, RankDriver] = field(default_factory=dict)
    rounds: dict[int, int] = field(default_factory=dict)
    last_round: int = FOR_EVER
    further_barriers: int = 2  # once all are back

    def link(self, world: World) -> RankDriver:
        transport = world.transport.model_copy(update=self.settings)
        world = replace(world, notify=lambda event: self.lines.append(event.line), transport=transport)
        driver = self.drivers[world.rank] = rank_driver(world, self.graph)
        assert driver.membership is not None
        driver.membership.recorder.log_link = self.records.append
        return driver

    def run(self, work: Callable[[World], Any]) -> list[Any]:
        return on_ranks(len(self.graph), work, wire=self.wire, survive=True)

    def count(self, text: str) -> int:
        return sum(text in line for line in self.lines)

    def finish_if_whole(self, returns: int) -> None:
        is_whole = not any(driver.lost_neighbors[node] for node, driver in self.drivers.items())
        if self.last_round == FOR_EVER and self.count("rejoined") == returns and is_whole:
            self.last_round = (max(self.rounds.values()) // 10 + self.further_barriers) * 10

    def average(self, driver: RankDriver, returns: int, during: Callable[[int, str], None] = lambda *_: None) -> float:
        (node,), round = driver.hosted_nodes, 0
        x = torch.tensor([float(node**2)], dtype=torch.float64)
        while round < self.last_round:
            if (back := driver.rejoin(round, self.last_round, lambda: hand_over(x))) is not None:
                round = back.round
                x.fill_(x.item() if back.snapshot is None else back.snapshot.tensors["state.x"].item())
                continue
            self.rounds[node] = round
            driver.begin_round(round)
            during(round, "before it sends")
            others = tuple({*self.graph[node]} - {*driver.lost_neighbors[node]})
            ticket: Any = driver.answer(Post(ExchangeMessages.broadcast((x,), others, others)))
            during(round, "after it has sent")
            received: Any = driver.answer(Collect(ticket))
            x.add_(0.01 * sum(payload[0] - x for payload in received.values()))
            driver.end_round()
            round += 1
            if round % 10 == 0 and not driver.is_evicted:
                driver.gather({node: [0.0]})
            if node == 0:
                self.finish_if_whole(returns)
        assert driver.living_nodes == (*self.graph,)
        driver.close()
        return x.item()

    def wait_for_others(self, round: int) -> None:
        while max(self.rounds.values()) < round + 15:
            sleep(0.01)


class KilledError(Exception):
    """Ends a node as a signal ends a process."""


def fall_silent(driver: RankDriver) -> None:
    """End as a killed process does: the kernel closes its connections."""
    assert driver.membership is not None
    driver.membership._membership.is_evicted = True  # so that it reports nothing
    driver.membership.close()


def end(driver: RankDriver, together: Barrier) -> None:
    together.wait(PATIENCE_S)
    driver._failed = True  # it waits for nobody
    driver.close()
