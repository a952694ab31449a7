"""Pushes in virtual time: one slot at the sender's end of each link, and one at the receiver's."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from decentral.interface.peer import Arrival, Payload, Push
from decentral.runtime.drivers.simulated_messages import ReceivedPayload
from decentral.runtime.simulator.deliveries import Deliveries
from decentral.runtime.simulator.event_queue import Phase
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes
from decentral.runtime.transport.payload_checks import check_alike, versions


class PushedPayload(NamedTuple):
    """Payload under way. Its tensors are never written to: sums are new tensors."""

    payload: Payload
    nbytes: int  # of its frame
    step: int
    adds: bool

    def merge(self, earlier: "PushedPayload") -> "PushedPayload":
        """Return what a slot contains after this push, if `earlier` was in it."""
        if not self.adds:
            return self
        total = tuple(a + b for a, b in zip(earlier.payload, self.payload, strict=True))
        return self._replace(payload=total)


class SimulatedPushes:
    """Pushes of all nodes.

    Args:
        on_arrival: called with a node when a push has arrived that it can take.
    """

    def __init__(self, nodes: int, deliveries: Deliveries, on_arrival: Callable[[int], None]) -> None:
        self._time = deliveries.time
        self._queue = deliveries.queue
        self._deliveries = deliveries
        self._on_arrival = on_arrival
        self.is_used = False
        self._leaving: dict[tuple[int, int], PushedPayload] = {}  # by sender and receiver
        self._boxes: list[dict[int, tuple[PushedPayload, float]]] = [{} for _ in range(nodes)]  # by receiver and sender
        self._in_use: dict[tuple[int, int], ReceivedPayload] = {}  # by receiver and sender

    def push(self, sender: int, effect: Push, at_s: float) -> None:
        """Put payloads into the slots for some neighbors, and send those whose links are free.

        Raises:
            RuntimeError: a payload is not like what its receiver expects, or there is no such node.
        """
        self.is_used = True
        copies: dict[int, PushedPayload] = {}
        for receiver, payload in effect.to.items():
            if not 0 <= receiver < len(self._boxes):
                raise RuntimeError(f"node {sender} pushed to node {receiver}, which does not exist")
            check_alike(payload, effect.like, sender, receiver)
            # The sender may change its tensors after the push. Receivers of the same payload share one copy.
            if (pushed := copies.get(id(payload))) is None:
                copy = tuple([tensor.clone() for tensor in payload])
                nbytes = HEADER_BYTES + payload_bytes(payload)
                pushed = copies[id(payload)] = PushedPayload(copy, nbytes, effect.step, effect.adds)
            edge = sender, receiver
            if edge in self._leaving:
                self._leaving[edge] = pushed.merge(self._leaving[edge])
            elif (free_s := self._time.free_s(sender, receiver)) <= at_s:
                self._leave(edge, pushed, at_s)
            else:
                self._leaving[edge] = pushed
                self._queue.schedule(free_s, Phase.ARRIVE, sender, partial(self._leave_later, edge), cancellable=False)

    def _leave_later(self, edge: tuple[int, int], at_s: float) -> None:
        self._leave(edge, self._leaving.pop(edge), at_s)

    def _leave(self, edge: tuple[int, int], pushed: PushedPayload, at_s: float) -> None:
        self._deliveries.send(*edge, pushed.nbytes, at_s, partial(self._deliver, *edge, pushed))

    def _deliver(self, sender: int, receiver: int, pushed: PushedPayload, at_s: float) -> None:
        box = self._boxes[receiver]
        box[sender] = (pushed.merge(box[sender][0]) if sender in box else pushed), at_s
        self._on_arrival(receiver)

    def take(self, node: int) -> dict[int, Arrival]:
        """Take all pushes that have arrived at a node, by sender in ascending order.

        Raises:
            RuntimeError: the node has written to what it took before.
        """
        taken = {}
        for sender, (pushed, at_s) in sorted(self._boxes[node].items()):
            if (previous := self._in_use.get((node, sender))) is not None:
                previous.check_unchanged()
            self._in_use[node, sender] = ReceivedPayload(None, pushed.payload, versions(pushed.payload))
            taken[sender] = Arrival(pushed.payload, pushed.step, at_s)
        self._boxes[node].clear()
        return taken

    def discard_all(self) -> None:
        """Drop all pushes that are under way or have arrived."""
        self._leaving.clear()
        for box in self._boxes:
            box.clear()
