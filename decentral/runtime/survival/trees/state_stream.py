"""The stream between a node that rejoins and its neighbor. A state travels without the tensors that are there."""

import json
from collections.abc import Mapping
from contextlib import suppress
from threading import Event, Thread
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.common_buffers import compute_checksum
from decentral.runtime.handover import Handover
from decentral.runtime.transport.link_errors import BrokenLinkError
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream

_ALIVE_EVERY_S = 0.5
_MOST_BYTES = 1 << 40
_PIECE_BYTES = 1 << 24


class StateStream:
    """Sends empty messages too, so that the stream's short timeout ends only a wait for a node that stands still.

    The methods raise BrokenLinkError if the other end has failed.
    """

    def __init__(self, stream: EncryptedStream) -> None:
        self._stream = stream
        self._is_closed = Event()
        Thread(target=self._show_life, name="state transfer", daemon=True).start()

    def _show_life(self) -> None:
        with suppress(BrokenLinkError):
            while not self._is_closed.wait(_ALIVE_EVERY_S):
                self._stream.send(b"")

    def send_bytes(self, content: bytes) -> None:
        """Send a message that is not empty."""
        self._stream.send(content)

    def receive_bytes(self) -> bytes:
        while not (content := self._stream.receive(_MOST_BYTES)):
            pass
        return bytes(content)

    def send(self, value: object) -> None:
        """Send a value that is fit for JSON."""
        self.send_bytes(json.dumps(value).encode())

    def receive(self) -> Any:
        return json.loads(self.receive_bytes())

    def send_state(self, state: Handover) -> None:
        """Send a state to `receive_state`."""
        self.send([state.document, {name: _describe(tensor) for name, tensor in state.tensors.items()}])
        for name in self.receive():
            for piece in to_bytes(state.tensors[name]).split(_PIECE_BYTES):  # type: ignore[no-untyped-call]
                self._stream.send(piece.numpy().data)

    def receive_state(self, own: Mapping[str, Tensor]) -> tuple[Handover, int]:
        """Return the other node's state, which shares the equal ones of this node's tensors, and the bytes received."""
        at_hand = {name: _describe(tensor) for name, tensor in own.items()}
        document, described = self.receive()
        missing = [name for name, description in described.items() if at_hand.get(name) != description]
        self.send(missing)
        tensors = {name: own[name] for name in described if name not in missing}
        for name in missing:
            dtype, shape, _ = described[name]
            tensors[name] = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
            rest = to_bytes(tensors[name]).numpy().data
            while len(rest):
                rest = rest[self._stream.receive_into(rest) :]
        return Handover(document, tensors), sum(tensors[name].nbytes for name in missing)

    def close(self) -> None:
        self._is_closed.set()
        self._stream.close()


def _describe(tensor: Tensor) -> list[Any]:
    return [str(tensor.dtype).removeprefix("torch."), [*tensor.shape], compute_checksum(tensor)]
