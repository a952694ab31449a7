"""Messages of simulated nodes, from their arrival until they are read."""

from collections import deque
from collections.abc import Sequence

import torch

from decentral.interface.peer import Message, Payload, Receive, Send
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes
from decentral.runtime.transport.payload_checks import kind_of, versions


def changed_payload_error(node: int | None) -> RuntimeError:
    """Return the error for a node that wrote into a received payload; None if it may be any of several nodes."""
    who = "a node" if node is None else f"node {node}"
    return RuntimeError(f"{who} changed a payload that it had received; clone it, and change the clone")


class SimulatedMessages:
    """All messages of a simulation.

    Args:
        poison: overwrite a message with NaN once its node may no longer read it.
    """

    def __init__(self, nodes: Sequence[int], poison: bool = False) -> None:
        self._boxes: dict[int, deque[Message]] = {node: deque() for node in nodes}
        self._open: dict[int, tuple[Payload, tuple[int, ...]]] = {}  # by node, the last message and its versions
        self._poison = poison
        self.is_used = False

    def build_message(self, node: int, effect: Send) -> tuple[Message, int]:
        """Return a copy of the message that a node sends, and the bytes of its frame."""
        self.is_used = True
        kind = kind_of(effect.payload, effect.kinds, node)
        copy = tuple(tensor.clone() for tensor in effect.payload)
        return Message(node, kind, copy), HEADER_BYTES + payload_bytes(copy)

    def deliver(self, to: int, message: Message) -> None:
        """Deliver a message; raises RuntimeError if the receiver does not exist."""
        if to not in self._boxes:
            raise RuntimeError(f"node {message.sender} sent a message to node {to}, which does not exist")
        self._boxes[to].append(message)

    def take(self, node: int, effect: Receive) -> Message | None:
        """Return a node's next message, or None if none has arrived; the previous one must not be read any more."""
        if not self._boxes[node]:
            return None
        self._close(node)
        message = self._boxes[node].popleft()
        message = message._replace(kind=kind_of(message.payload, effect.kinds, message.sender))
        self._open[node] = message.payload, versions(message.payload)
        return message

    def end_round(self) -> None:
        """End the round, after which no node reads its messages; raises RuntimeError if a node wrote into one."""
        for node in [*self._open]:
            self._close(node)

    def _close(self, node: int) -> None:
        payload, before = self._open.pop(node, ((), ()))
        if versions(payload) != before:
            raise changed_payload_error(node)
        for tensor in payload if self._poison else ():
            tensor.fill_(torch.nan if tensor.is_floating_point() else 1)

    def clear(self) -> None:
        """Drop all messages."""
        self._open.clear()
        for box in self._boxes.values():
            box.clear()
