"""Edges that are cut at both ends in the middle of a round and heal later, and nodes that skip rounds meanwhile."""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from decentral.interface.peer import Collect, Exchange, Mix, Peer
from decentral.runtime.drivers.driver import FinishedStep, Step, advance_step
from decentral.topology.topology import Topology
from tests.algorithms.contract.mortal_nodes import MortalNodes


class Outage(NamedTuple):
    """An edge is down from an exchange of the round `start` on, and used again in the round `end`."""

    node: int
    neighbor: int
    start: int
    exchange: int
    end: int


@dataclass(frozen=True)
class Outages:
    """Edges that are down, and by node the rounds in which it makes no step."""

    edges: Sequence[Outage] = ()
    skipped: Mapping[int, range] = field(default_factory=dict)

    @classmethod
    def draw(cls, topology: Topology, seed: int, rounds: range) -> "Outages":
        """One node skips up to four rounds, and its edges come back one by one; another loses one edge for a while."""
        random = np.random.default_rng([seed, 1])
        node, other = random.permutation(topology.nodes)[:2].tolist()
        start, cut = random.integers(rounds.start, rounds.stop - 7, size=2).tolist()
        back, exchange = start + int(random.integers(2, 6)), int(random.random() < 0.3)
        edges = [Outage(node, j, start, exchange, back + int(random.integers(3))) for j in topology.neighbors(node)]
        single = Outage(other, topology.neighbors(other)[0], cut, exchange, cut + int(random.integers(1, 7)))
        return cls([*edges, single], {node: range(start + 1, back)})

    def begin_round(self, driver: MortalNodes, round: int) -> None:
        """Tell the driver which edges have healed, and which are down."""
        for i, j, _, _, end in self.edges:
            if round == end and not {i, j} & driver.dead_nodes:
                driver.cut(i, j)  # even after half a round, both ends forget
                driver.link(i, [j])
        for i, j, start, _, end in self.edges:
            if start < round < end:
                driver.cut(i, j)

    async def disturb(self, step: Step, peer: Peer) -> Tensor:
        """Run a step whose exchanges lack the neighbors that are cut in this round."""
        due = [edge for edge in self.edges if edge.start == peer.round and peer.node in edge[:2]]
        if not due:
            return await step
        lost, exchanges = peer.lost, 0
        cut: set[int] = set()
        answer: Any = None
        with closing(step):
            while not isinstance(effect := advance_step(step, answer), FinishedStep):
                peer.lost = lost
                if isinstance(effect, Exchange | Collect | Mix):
                    cut = {j for edge in due if edge.exchange <= exchanges for j in edge[:2]} - {peer.node}
                    exchanges += 1
                answer = await (Mix(effect.x, effect.row.without(cut)) if isinstance(effect, Mix) else effect)
                if isinstance(effect, Exchange | Collect):
                    answer = {j: payload for j, payload in answer.items() if j not in cut}
                peer.lost = {*lost, *cut}
        peer.lost = lost
        return effect.loss
