"""Pushes in virtual time, for the asynchronous simulator.

A push is not queued. Each direction of a link has one slot at the sender, for a push that waits until the link is free,
and one at the receiver, for a push that has not been polled. A newer push replaces or adds to a slot's content.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from decentral.interface.peer import Arrival, Payload, Push
from decentral.runtime.drivers.simulated_messages import ReceivedPayload
from decentral.runtime.simulator.deliveries import Deliveries
from decentral.runtime.simulator.event_queue import Phase
from decentral.runtime.transport.frames import count_frame_bytes
from decentral.runtime.transport.payload_checks import check_alike, versions


class PushedPayload(NamedTuple):
    """The payload of a push that is under way. Its tensors are never written to: sums are new tensors."""

    payload: Payload
    nbytes: int  # of its frame
    step: int  # of the sender
    adds: bool  # whether it is added to an earlier push in a slot, instead of replacing that push

    def merge(self, earlier: "PushedPayload") -> "PushedPayload":
        """Return what a slot contains after this push, if `earlier` was in it."""
        if not self.adds:
            return self
        total = tuple(a + b for a, b in zip(earlier.payload, self.payload, strict=True))
        return self._replace(payload=total)


class SimulatedPushes:
    """The slots of all links, and the pushes between them.

    Args:
        on_arrival: called with a node when a push has arrived that it can take.

    Attributes:
        is_used: whether any node has pushed.
    """

    def __init__(self, nodes: int, deliveries: Deliveries, on_arrival: Callable[[int], None]) -> None:
        self._time = deliveries.time
        self._queue = deliveries.queue
        self._deliveries = deliveries
        self._on_arrival = on_arrival
        self.is_used = False
        self._waiting_for_link: dict[tuple[int, int], PushedPayload] = {}  # by sender and receiver
        # By receiver and sender: the push that has not been polled, and when it arrived.
        self._inboxes: list[dict[int, tuple[PushedPayload, float]]] = [{} for _ in range(nodes)]
        self._last_taken: dict[tuple[int, int], ReceivedPayload] = {}  # by receiver and sender

    def push(self, sender: int, effect: Push, at_s: float) -> None:
        """Put payloads into the slots for some neighbors, and send those whose links are free.

        Raises:
            RuntimeError: a payload is not like what its receiver expects, or there is no such node.
        """
        self.is_used = True
        copies: dict[int, PushedPayload] = {}
        for receiver, payload in effect.to.items():
            if not 0 <= receiver < len(self._inboxes):
                raise RuntimeError(f"node {sender} pushed to node {receiver}, which does not exist")
            check_alike(payload, effect.like, sender, receiver)
            # The sender may change its tensors after the push. Receivers of the same payload share one copy.
            pushed = copies.get(id(payload))
            if pushed is None:
                copy = tuple([tensor.clone() for tensor in payload])
                nbytes = count_frame_bytes(payload)
                pushed = PushedPayload(copy, nbytes, effect.step, effect.adds)
                copies[id(payload)] = pushed
            edge = sender, receiver
            if edge in self._waiting_for_link:
                self._waiting_for_link[edge] = pushed.merge(self._waiting_for_link[edge])
            elif (free_s := self._time.free_s(sender, receiver)) <= at_s:
                self._send(edge, pushed, at_s)
            else:
                self._waiting_for_link[edge] = pushed
                self._queue.schedule(free_s, Phase.ARRIVE, sender, partial(self._send_waiting, edge), cancellable=False)

    def _send_waiting(self, edge: tuple[int, int], at_s: float) -> None:
        self._send(edge, self._waiting_for_link.pop(edge), at_s)

    def _send(self, edge: tuple[int, int], pushed: PushedPayload, at_s: float) -> None:
        self._deliveries.send(*edge, pushed.nbytes, at_s, partial(self._deliver, *edge, pushed))

    def _deliver(self, sender: int, receiver: int, pushed: PushedPayload, at_s: float) -> None:
        inbox = self._inboxes[receiver]
        if sender in inbox:
            earlier, _ = inbox[sender]
            pushed = pushed.merge(earlier)
        inbox[sender] = pushed, at_s
        self._on_arrival(receiver)

    def take(self, node: int) -> dict[int, Arrival]:
        """Take all pushes that have arrived at a node, by sender in ascending order.

        Raises:
            RuntimeError: the node has written to what it took before.
        """
        taken = {}
        for sender, (pushed, at_s) in sorted(self._inboxes[node].items()):
            if (previous := self._last_taken.get((node, sender))) is not None:
                previous.check_unchanged()
            self._last_taken[node, sender] = ReceivedPayload(None, pushed.payload, versions(pushed.payload))
            taken[sender] = Arrival(pushed.payload, pushed.step, at_s)
        self._inboxes[node].clear()
        return taken

    def discard_all(self) -> None:
        """Empty the slots at both ends of all links."""
        self._waiting_for_link.clear()
        for inbox in self._inboxes:
            inbox.clear()
