"""Surviving simulators that only tests need: of token methods, and of asynchronous runs in one segment.

Unlike in `AsynchronousSimulator`, every push is sent, however busy its link is: the only slot is the receiver's.
"""

from collections.abc import Mapping
from math import inf
from typing import Any

from torch import Tensor

from decentral.interface.peer import SENDER_DIED, Arrival, Effect, Message, Now, Poll, Push, Receive, Send
from decentral.runtime.drivers.driver import PENDING, AsynchronousRun, Simulator, Step
from decentral.runtime.simulator import SurvivingRoundSimulator
from decentral.runtime.simulator.packets import Packet
from decentral.runtime.transport.payload_checks import kind_of


class SurvivingMessageSimulator(SurvivingRoundSimulator):
    """Simulator of any method of rounds whose nodes fail, token methods included."""

    def _answer(self, node: int, effect: Effect[Any], at_s: float) -> object:
        match effect:
            case Send():
                self._send(node, {effect.to: effect.payload}, (kind_of(effect.payload, effect.kinds, node),), at_s)
                return None
            case Receive() if effect.until_s == inf:
                return self._receive(node) or (PENDING if effect.wait else None)
        return super()._answer(node, effect, at_s)

    def _receive(self, node: int) -> Message | None:
        self._notice_all(node)
        if not (inbox := self.cluster.inboxes[node]):
            return None
        if self.cluster.take(packet := inbox[0], None):
            return Message(packet.sender, packet.tag[0], packet.payload)
        return self._receive(node)

    def _notice_all(self, node: int) -> None:
        """Notice all closed links of a node, each with a message of the kind SENDER_DIED after the last one."""
        for neighbor in self.cluster.memberships[node].edges:
            if neighbor not in self.cluster.lost[node] and self.cluster.notice(node, neighbor):
                self.cluster.inboxes[node].append(Packet(neighbor, node, (SENDER_DIED,), ()))


class SurvivingAsynchronousSimulator(SurvivingMessageSimulator):
    """Simulator of an asynchronous method whose nodes fail and come back."""

    living_nodes, gather = Simulator.living_nodes, Simulator.gather  # it measures all nodes

    def read_clock(self) -> float:
        return self._queue.now_s

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        raise TypeError(f"{type(self).__name__} does not run in rounds")

    def run_asynchronous(self, run: AsynchronousRun) -> None:
        """Run until the living nodes have made their steps, and no event is left.

        Raises:
            DeadlockError: a living node can never go on.
        """
        self._run, self._serving = run, set[int]()
        try:
            for node in self.hosted_nodes:
                self._begin(node, 0.0)
            while (event := self.cluster.pop_event()) is not None:
                while event.at_s > (due_s := run.next_snapshot_s()):
                    run.snapshot_models(due_s)
                self._process(event)
            if stuck := sorted(self._steps.keys() - self._serving):
                raise self._deadlock_error(stuck)
            run.elapsed_s = self._queue.now_s
        finally:
            self.close()

    def _begin(self, node: int, at_s: float) -> None:
        self.cluster.admit(node, 0, None)
        self.cluster.repair(node, lambda _: at_s)
        for neighbor in sorted(self.lost_neighbors[node]):  # what is read after `forget` would outlast the neighbor
            self.cluster.drop_unread(node, neighbor)
        if (step := self._run.begin_step(node, at_s)) is None:
            self._serving.add(node)
            self.cluster.use_edges(self.cluster.memberships[node].stop_admitting())
            step = self._run.serve(node)
        self._start_step(node, step, at_s)

    def _end_step(self, node: int, loss: Tensor, at_s: float) -> None:
        if node in self._serving:
            return
        self._run.end_step(node, loss, at_s)
        for returned, _, _ in self.cluster.bring_back(lambda _: at_s, 0):
            self.cluster.admit(returned, 0, None)  # so that it has a neighbor to take the model of
            if (found := self._run.rejoin(returned, at_s)) is not None:
                (neighbor, *_), nbytes = found
                self.bytes_sent[neighbor] += nbytes
            self._serving.discard(returned)
            self._begin(returned, at_s)
        self._begin(node, at_s)

    def _wake(self, node: int) -> None:
        self._notice_all(node)  # also in the middle of a step, as the threads of a rank do
        super()._wake(node)

    def _answer(self, node: int, effect: Effect[Any], at_s: float) -> object:
        match effect:
            case Push():
                self._send(node, effect.to, (effect.step, effect.adds), at_s)
                return None
            case Poll():
                return PENDING if effect.wait and not self.cluster.inboxes[node] else self._poll(node, effect, at_s)
            case Now():
                return at_s
        return super()._answer(node, effect, at_s)

    def _poll(self, node: int, effect: Poll, at_s: float) -> dict[int, Arrival]:
        taken: dict[int, Arrival] = {}
        while inbox := self.cluster.inboxes[node]:
            if self.cluster.take(packet := inbox[0], effect.like) and not packet.is_death_notice:
                (step, adds), payload = packet.tag, packet.payload
                if adds and packet.sender in taken:
                    payload = tuple(a + b for a, b in zip(taken[packet.sender].payload, payload, strict=True))
                taken[packet.sender] = Arrival(payload, step, at_s)
        return dict(sorted(taken.items()))
