"""Links carry frames between two neighbors. Each edge of the graph has its own link.

One group of all ranks would connect every pair, and one broken connection would break that whole group.

A frame is a header and a payload in one tensor of bytes (see `frames.py`). An outgoing frame comes from the node's
`FramePool`. A received frame belongs to its link, and the node gives it back by `Link.release`. The subclasses of
`Link` are in `media/`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor

from decentral.interface.peer import Payload
from decentral.runtime.transport.frames import HEADER_BYTES, Header, check_header, payload_views, write_frame
from decentral.runtime.transport.gpu.devices import allocate_frame
from decentral.runtime.transport.link_errors import ALTERED as ALTERED
from decentral.runtime.transport.link_errors import CLOSED as CLOSED
from decentral.runtime.transport.link_errors import NO_ANSWER as NO_ANSWER
from decentral.runtime.transport.link_errors import BrokenLinkError as BrokenLinkError
from decentral.runtime.transport.media.mpi_windows import Window

FOR_EVER_S = 30 * 86_400.0
"""A timeout for calls that must have one, and are to wait without end."""
Parsed = TypeVar("Parsed")

POSTED_BYTES = 1 << 25
"""Most memory for the receives that a link posts ahead, unless that would allow fewer than FEWEST_POSTED of them."""
FEWEST_POSTED = 4
LONG_FRAME_BYTES = 1 << 20
"""From this size on, a frame's bytes cost far more than a further short message that goes with it."""


def count_posted(size: int, depth: int) -> int:
    """Return how many receives of `size` bytes a link of gloo or MPI posts ahead for `depth` messages in flight.

    To post a receive is to give the library a buffer before the message comes. Further messages wait at their sender.
    """
    return min(depth, max(POSTED_BYTES // size, FEWEST_POSTED))


class WrongSizeError(BrokenLinkError):
    """The neighbor has sent more or fewer bytes than this node expected."""

    def __init__(self, found: int, due: int) -> None:
        required = f"{due} bytes" if due else "nothing"
        super().__init__(f"it sent {found} bytes; required: {required}")


Finish = Callable[[float], Tensor | None]
"""`finish(timeout_s)` waits until an exchange is complete. It returns the received frame, `(bytes,)` uint8, which the
caller gives back by `Link.release`; or None if the exchange receives nothing. It raises BrokenLinkError if the neighbor
is gone or does not answer in time."""


Wait = Callable[[float], None]
"""`wait(timeout_s)` waits until a frame is sent. It raises BrokenLinkError as `Finish` does."""


class Sending(NamedTuple):
    """What a link has sent so far."""

    nbytes: int = 0  # that have arrived
    busy_s: float = 0.0  # for which data were under way, or waited for the line


class Link(ABC):
    """Carries frames to and from one neighbor, first in, first out.

    A run uses its links in one of two ways. In either, a method raises BrokenLinkError if the neighbor is gone.

    - Exchanges, for methods with rounds. Both ends know in which exchanges the link is used, in which directions, and
      with how many bytes. Every link implements `start_exchange`, `release` and `close`.
    - Single messages, which arrive at any time, for token, asynchronous and streaming methods. A link implements
      `deepen`, `send` and `receive`; if it `needs_polling`, also `poll`, `start_send` and `is_sent`. A link without
      single messages sets `supports_messages = False`, and such methods are then refused.

    All other members have defaults that suit a new link. A timeout is `BrokenLinkError(NO_ANSWER)`. A link over a
    stream of bytes sends each frame's length with it, and raises `WrongSizeError` if that is not what was expected.
    """

    name: str
    """The transport's name in logs and error messages."""
    supports_messages: bool = True
    """Whether the link carries single messages."""
    needs_polling: bool = False
    """Whether messages must be fetched by `poll`, because no thread can sleep in `receive` until one arrives."""
    sends_any_memory: bool = False
    """Whether `send` also takes frames that do not come from the node's frame pool."""
    sends_parts: bool = False
    """Whether the link has `start_exchange_of_parts`."""

    @property
    def supports_pushes(self) -> bool:
        """Whether background threads may send and receive messages, as the effects `Push` and `Respond` require."""
        return self.supports_messages

    @property
    def background_s(self) -> float:
        """Processor time that the link's own threads have used so far, in seconds; 0 if the link cannot tell."""
        return 0.0

    def read_sending(self) -> Sending:
        """Return what the link has sent so far; zeros if it cannot tell."""
        return Sending()

    @abstractmethod
    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:
        """Begin to send a frame, to receive one, or both.

        Args:
            outgoing: `(bytes,)` uint8, from the node's frame pool; None to send nothing.
            incoming: bytes of the frame to receive, or 0 for none. Frames in both directions have the same size.
            overlapped: whether the node computes before it waits.

        Returns:
            The function that waits for this exchange. Exchanges may be waited for in any order, or never.
        """

    def start_exchange_of_parts(self, header: Header, body: Tensor, incoming: int) -> Finish:
        """Begin an exchange that is not overlapped, and send its long frame without a copy of the payload.

        Args:
            body: `(bytes,)` uint8 in CPU memory, at least LONG_FRAME_BYTES: all that follows the header in the frame.
        """
        raise NotImplementedError(f"{self.name} links send only whole frames")

    def check(self, frame: Tensor, expected: Header) -> None:
        """Compare the header of a received frame with the expected header; links on a GPU's stream do so later.

        Raises:
            FrameError: this frame, or an earlier one, is not the expected one.
        """
        check_header(frame[:HEADER_BYTES].numpy().tobytes(), expected)

    def read(self, frame: Tensor, expected: Header, like: Payload) -> Payload:
        """Check a received frame, and return its payload as views with the shapes and dtypes of `like`."""
        self.check(frame, expected)
        return payload_views(frame, like)

    def check_arrived_headers(self) -> None:  # noqa: B027  most links check each header at once
        """Check the headers that `check` has left for later, as far as they have arrived; raises as `check`."""

    def deepen(self, size: int, depth: int) -> None:
        """Let `depth` messages of at most `size` bytes travel at once, each way; both ends call this before sending.

        Raises:
            ConfigError: the link cannot take so many.
        """
        raise NotImplementedError(f"{self.name} links do not support messages")

    def send(self, frame: Tensor) -> Wait | None:
        """Begin to send a frame of the node's pool as a single message.

        Returns:
            The function that waits until the frame may be released; None if it may be released at once.
        """
        raise NotImplementedError(f"{self.name} links do not support messages")

    def send_and_wait(self, message: bytearray) -> None:
        """Send bytes as a single message, and wait until they have left. No other thread may send over this link."""
        if (wait := self.send(torch.frombuffer(message, dtype=torch.uint8))) is not None:
            wait(FOR_EVER_S)

    def receive_and_parse(self, size: int, parse: Callable[[memoryview], Parsed]) -> Parsed:
        """Return what `parse` makes of the next message's bytes, which it must not keep; see `receive`."""
        frame = self.receive(size)
        parsed = parse(frame.numpy().data)
        self.release(frame)
        return parsed

    def receive(self, size: int) -> Tensor:
        """Sleep until a message arrives, and return its frame, which may be longer than the message.

        The link's reader thread calls this. The frame is given back by `release`.

        Args:
            size: bytes of the longest message of the run.
        """
        raise NotImplementedError(f"{self.name} links do not support messages")

    def poll(self, size: int) -> Tensor | None:
        """Return a message as `receive` does, or None if none has arrived."""
        raise NotImplementedError(f"{self.name} links are not polled")

    def send_aside(self, numbers: Tensor) -> Wait:
        """Begin to send a tensor in CPU memory without a header; the neighbor calls `receive_aside` with its size.

        Such tensors arrive in the order in which they were sent, and their receives are waited for in that order. Over
        shared memory, MPI and TCP, a link that carries them carries no frames at the same time.
        """
        raise NotImplementedError(f"{self.name} links send only frames")

    def receive_aside(self, numbers: Tensor) -> Wait:
        """Begin to receive, into `numbers`, the next tensor that the neighbor sends by `send_aside`."""
        raise NotImplementedError(f"{self.name} links send only frames")

    def has_room(self) -> bool:
        """Return whether the neighbor has taken enough of the earlier frames for this node to send another."""
        return True

    def window(self, size: int) -> Window | None:  # noqa: ARG002
        """Return the MPI window for pushes of `size` bytes, or None. With a window, `send` carries no pushes."""
        return None

    def start_send(self, frame: Tensor) -> None:
        """Begin to send a message over a link that is polled; `is_sent` returns True once it is sent."""
        raise NotImplementedError(f"{self.name} links are not polled")

    def is_sent(self, frame: Tensor) -> bool:
        """Return whether the neighbor is receiving a frame of `start_send`, or has received it."""
        raise NotImplementedError(f"{self.name} links are not polled")

    @abstractmethod
    def release(self, frame: Tensor) -> None:
        """Take back a received frame, which the caller must not read any more."""

    def release_and_pause(self, frame: Tensor) -> None:
        """Take back a frame as `release` does, but post no receive ahead: the next frame waits for its exchange."""
        self.release(frame)

    @abstractmethod
    def close(self) -> None:
        """Close the connection, and drop pending transfers.

        If the medium allows it, this ends all waits on the link, at the neighbor with `BrokenLinkError(CLOSED)`.
        """


class FramePool:
    """Memory for a node's outgoing frames, from which all of its links send.

    Args:
        pinned: whether the node copies frames from a GPU, which is faster from page-locked memory.
    """

    def __init__(self, pinned: bool = False) -> None:
        self._pinned = pinned
        self._free: dict[int, list[Tensor]] = {}  # by size

    def acquire(self, size: int) -> Tensor:
        """Return a frame of `size` bytes, uint8, with any content."""
        free = self._free.get(size)
        return free.pop() if free else self._allocate(size)

    def _allocate(self, size: int) -> Tensor:
        return allocate_frame(size, self._pinned)

    def write_frame(self, frame: Tensor, header: Header, payload: Payload) -> None:
        """Write header and payload into a frame."""
        write_frame(frame, header, payload)

    def find_frame(self, x: Tensor) -> Tensor | None:  # noqa: ARG002
        """Return the frame of this pool in whose memory the vector `x` lies as the only payload; None if there is none.

        Such a vector is sent without a copy. Only the subclass for shared memory, `SharedFramePool`, finds any.
        """
        return None

    def release(self, frame: Tensor) -> None:
        """Take back a frame that the node has sent to all of its receivers."""
        self._free.setdefault(frame.numel(), []).append(frame)

    def close(self) -> None:
        """Free the memory."""
        self._free.clear()
