"""The surviving simulator with faults at chosen effects and rounds, not at times."""

from collections.abc import Generator, Mapping, Sequence
from contextlib import closing
from functools import partial
from math import inf
from typing import Any, cast

from torch import Tensor

from decentral.interface.peer import SENDER_DIED, Effect, Message, Receive, Send
from decentral.runtime.drivers.driver import PENDING, FinishedStep, GradientFunction, Step, advance_step
from decentral.runtime.simulator import SimulatedLink, VirtualTime
from decentral.runtime.simulator.cluster import Scenario
from decentral.runtime.simulator.event_queue import Phase
from decentral.runtime.simulator.packets import Packet
from decentral.runtime.simulator.surviving_rounds import SurvivingRoundSimulator
from decentral.runtime.transport.payload_checks import kind_of
from decentral.topology.topology import Topology


class Death(Effect[None]):
    """Awaited in place of the effect at which a node fails."""


class MortalNodes(SurvivingRoundSimulator):
    """Nodes of which some fail, also of token methods; nothing takes time, and only `link` makes new links.

    Args:
        deaths: by node, the number of the effect, counted from 0 over all rounds, that is not performed any more.
    """

    def __init__(self, gradients: Sequence[GradientFunction], topology: Topology, deaths: Mapping[int, int]) -> None:
        time = VirtualTime([0.0] * topology.nodes, lambda *_: SimulatedLink(0.0))
        super().__init__(gradients, time, Scenario([topology.neighbors(node) for node in range(topology.nodes)]))
        self._effects_left = dict(deaths)

    @property
    def dead_nodes(self) -> set[int]:
        return {*self.cluster.down}

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        """Run the steps; a living node without one skips the round."""
        for node in self.dead_nodes & steps.keys():
            steps[node].close()
        losses = super().advance({i: cast(Step, self._watch(i, steps.get(i))) for i in self.living_nodes}, round)
        while (event := self.cluster.pop_event()) is not None:
            event.action(event.at_s)
        return losses

    def _watch(self, node: int, step: Step | None) -> Generator[Effect[Any], Any, Tensor]:
        if step is None:
            return Tensor()
        answer: object = None
        with closing(step):
            while not isinstance(effect := advance_step(step, answer), FinishedStep):
                left = self._effects_left[node] = self._effects_left.get(node, -1) - 1
                answer = yield Death() if left == -1 else effect
        return effect.loss

    def _answer(self, node: int, effect: Effect[Any], at_s: float) -> object:
        match effect:
            case Death():
                self._queue.schedule(at_s, Phase.RESUME, node, partial(self.cluster.crash, node))
                return PENDING
            case Send():
                self._send(node, {effect.to: effect.payload}, (kind_of(effect.payload, effect.kinds, node),), at_s)
                return None
            case Receive():
                return self._receive(node) or (PENDING if effect.wait else None)
        return super()._answer(node, effect, at_s)

    def _receive(self, node: int) -> Message | None:
        """Return the oldest message; that of the kind SENDER_DIED follows the last one of each closed link."""
        inbox = self.cluster.inboxes[node]
        for neighbor in self.cluster.memberships[node].edges:
            if neighbor not in self.cluster.lost[node] and self.cluster.notice(node, neighbor):
                inbox.append(Packet(neighbor, node, (SENDER_DIED,), ()))
        if not inbox:
            return None
        packet = inbox.pop(0)
        return Message(packet.sender, packet.tag[0], packet.payload)

    def cut(self, node: int, neighbor: int) -> None:
        """Break a link at both ends at once, between two rounds."""
        memberships = self.cluster.memberships
        for i, j in ((node, neighbor), (neighbor, node)):
            if j not in memberships[i].lost:
                memberships[i].give_up(memberships[i].edges[j], None)
                memberships[i].lose(j, "cut")
                self.cluster.drop_unread(i, j)

    def link(self, node: int, neighbors: Sequence[int]) -> None:
        """Let a node, dead or not, ask its living neighbors among these for links, from the next round on."""
        cluster = self.cluster
        for neighbor in {*neighbors} - self.dead_nodes:
            for end in {node, neighbor} - self.dead_nodes:
                cluster.admit(end, self._round, inf)
            assert cluster.ask(node, neighbor, 0.0, self._round + 1 if node in cluster.down else None)
            cluster.down.pop(node, None)
            for end in (node, neighbor):
                cluster.admit(end, self._round + 1, inf)
