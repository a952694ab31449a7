"""The inboxes of simulated nodes, and the check that no node writes into a payload that it has received.

A real rank may receive a payload in its sender's own memory, or in a buffer that is used again. The simulators hand out
copies, so they have to look for the mistakes that would corrupt a real run.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decentral.interface.peer import Message, Payload, Receive, Send
from decentral.runtime.transport.frames import count_frame_bytes
from decentral.runtime.transport.payload_checks import kind_of, versions


@dataclass(slots=True)
class ReceivedPayload:
    """A payload that was handed to a node for reading only.

    Attributes:
        receiver: the node that has received the payload; None if several nodes share it.
        versions: the tensors' counts of in-place writes when the payload was handed over.
    """

    receiver: int | None
    payload: Payload
    versions: tuple[int, ...]

    def check_unchanged(self) -> None:
        """Raise RuntimeError if a tensor of the payload has been written to."""
        if versions(self.payload) != self.versions:
            culprit = "a node" if self.receiver is None else f"node {self.receiver}"
            raise RuntimeError(f"{culprit} changed a payload that it had received; clone it, and change the clone")


def poison_(tensors: Iterable[Tensor]) -> None:
    """Overwrite tensors with NaN, or with 1 if they are not floating point, so that any later use shows in results."""
    for tensor in tensors:
        tensor.fill_(torch.nan if tensor.is_floating_point() else 1)


class SimulatedMessages:
    """The inboxes of all simulated nodes. A node may read a message until it takes the next one, or the round ends.

    `LockstepDriver` answers `Send` and `Receive` with this class, and the subclass `TimedMessages` adds simulated time.

    Args:
        poison: whether to overwrite a message with NaN once its node may no longer read it. Trial runs of a method use
            this to find out whether the method keeps a message without cloning it.

    Attributes:
        is_used: whether any node has sent a message. Drivers then refuse exchanges or pushes in the same run.
    """

    def __init__(self, nodes: Sequence[int], poison: bool = False) -> None:
        self._inboxes: dict[int, deque[Message]] = {node: deque() for node in nodes}
        self._last_taken: dict[int, ReceivedPayload] = {}  # by node
        self._poison = poison
        self.is_used = False

    def build_message(self, node: int, effect: Send) -> tuple[Message, int]:
        """Return a copy of the message that a node sends, and the bytes of its frame."""
        self.is_used = True
        kind = kind_of(effect.payload, effect.kinds, node)
        copy = tuple(tensor.clone() for tensor in effect.payload)
        return Message(node, kind, copy), count_frame_bytes(copy)

    def deliver(self, to: int, message: Message) -> None:
        """Put a message into the inbox of node `to`; raises RuntimeError if that node does not exist."""
        if to not in self._inboxes:
            raise RuntimeError(f"node {message.sender} sent a message to node {to}, which does not exist")
        self._inboxes[to].append(message)

    def take(self, node: int, effect: Receive) -> Message | None:
        """Remove and return the oldest message in a node's inbox; None if the inbox is empty."""
        if not self._inboxes[node]:
            return None
        self._release_last(node)
        message = self._inboxes[node].popleft()
        # The kind is an index into a list of example payloads, and the receiver's list may differ from the sender's.
        message = message._replace(kind=kind_of(message.payload, effect.kinds, message.sender))
        self._last_taken[node] = ReceivedPayload(node, message.payload, versions(message.payload))
        return message

    def end_round(self) -> None:
        """End the round, after which no node reads its last message; raises RuntimeError if a node wrote into one."""
        for node in [*self._last_taken]:
            self._release_last(node)

    def _release_last(self, node: int) -> None:
        received = self._last_taken.pop(node, None)
        if received is None:
            return
        received.check_unchanged()
        if self._poison:
            poison_(received.payload)

    def clear(self) -> None:
        """Drop all messages."""
        self._last_taken.clear()
        for inbox in self._inboxes.values():
            inbox.clear()
