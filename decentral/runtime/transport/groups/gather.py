"""The effect `Gather` in a real rank: every node gets the payloads of all nodes, each in a frame with a header."""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from torch import Tensor

from decentral.errors import LostNeighborError
from decentral.interface.peer import Payload
from decentral.runtime.transport.frames import (
    HEADER_BYTES,
    FrameError,
    Header,
    RunInfo,
    check_header,
    payload_views,
    signature,
    write_frame,
)
from decentral.runtime.transport.gpu.devices import allocate_frame
from decentral.runtime.transport.gpu.pinned_memory import PinnedMemory
from decentral.runtime.transport.gpu.streams import CommStream
from decentral.runtime.transport.gpu.transfer_watch import Transfer
from decentral.runtime.transport.media.process_group_links import StreamFramePool

AllGatherFrames = Callable[[Tensor, Tensor], None]
"""Called with this rank's frame `(bytes,)` and memory `(ranks, bytes)`, which it fills with the frames of all ranks."""


class _UncheckedHeaders(NamedTuple):
    """The headers of one gather on a stream, on their way to CPU memory."""

    copy: Transfer
    headers: Tensor  # (nodes, HEADER_BYTES)
    expected: Header


class Gathers:
    """Performs the gathers of one node, checks their headers, and reuses their memory from round to round."""

    def __init__(self, run: RunInfo) -> None:
        self._node = run.node
        self._nodes = run.nodes
        self._run = run
        self._round = 0
        self._sequence = 0  # gathers begun in this round
        self._memory: dict[int, Tensor] = {}  # by gather of a round, (1 + nodes, bytes): the own frame, then all
        self._unchecked: deque[_UncheckedHeaders] = deque()

    def begin_round(self, round: int) -> None:
        """Number the gathers of a round from 0, and reuse the memory of the last round's."""
        self._round = round
        self._sequence = 0

    def perform(self, payload: Payload, all_gather: AllGatherFrames, stream: CommStream | None) -> dict[int, Payload]:
        """Return all nodes' payloads, by node; they are valid until the next round begins.

        Args:
            stream: on which `all_gather` runs; None if it needs CPU memory. On a stream, headers are checked later.

        Raises:
            LostNeighborError: a node sent another message than the expected one.
        """
        header = Header.of(self._run, self._round, self._sequence, signature(payload), payload)
        frames = self._get_frames(header.frame_bytes, payload, stream)
        self._sequence += 1
        write = write_frame if stream is None else StreamFramePool(stream).write_frame
        write(frames[0], header, payload)
        all_gather(frames[0], frames[1:])
        if stream is None:
            self._check(frames[1:], header)
        else:
            self._fetch_headers(frames[1:], header, stream)
        return {
            node: PinnedMemory.move_to_devices(payload_views(frame, payload), payload)
            for node, frame in enumerate(frames[1:])
        }

    def _get_frames(self, size: int, payload: Payload, stream: CommStream | None) -> Tensor:
        frames = self._memory.get(self._sequence)
        if frames is None or frames.shape[1] != size:
            total = (1 + self._nodes) * size
            is_on_gpu = any(tensor.is_cuda for tensor in payload)
            memory = allocate_frame(total, pinned=is_on_gpu) if stream is None else stream.allocate(total)
            frames = memory.view(-1, size)
            self._memory[self._sequence] = frames
        return frames

    def _fetch_headers(self, frames: Tensor, expected: Header, stream: CommStream) -> None:
        """Begin to copy the frames' headers to the host, and check those that have arrived."""
        headers = stream.allocate_host(self._nodes * HEADER_BYTES).view(self._nodes, HEADER_BYTES)
        with stream.activate():
            headers.copy_(frames[:, :HEADER_BYTES], non_blocking=True)
        copy = Transfer(stream.record_event())
        stream.make_compute_wait(copy.done)  # since the compute stream may give the frames' memory to other tensors
        self._unchecked.append(_UncheckedHeaders(copy, headers, expected))
        self.check_headers(0.0)

    def check_headers(self, timeout_s: float) -> None:
        """Check the headers of earlier gathers, waiting at most `timeout_s` seconds for each copy to the host.

        Raises:
            LostNeighborError: a node sent another message than the expected one.
        """
        while self._unchecked and self._unchecked[0].copy.wait(timeout_s):
            _, headers, expected = self._unchecked.popleft()
            self._check(headers, expected)

    def _check(self, frames: Tensor, expected: Header) -> None:
        for node, frame in enumerate(frames):
            try:
                check_header(frame[:HEADER_BYTES].numpy().tobytes(), expected._replace(sender=node))
            except FrameError as error:
                raise LostNeighborError(
                    f"node {self._node} rejected a message from node {node} in round {expected.round}: {error} "
                    "(Gather); start every node with the same experiment"
                ) from error
