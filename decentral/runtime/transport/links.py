"""Links carry frames between two neighbors. Each edge of the graph has its own link, so a fault affects only one edge.

A frame's memory belongs to the transport: an outgoing frame is taken from the node's frame pool, and a received one
belongs to its link until it is released.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable

from torch import Tensor

from decentral.interface.peer import Payload
from decentral.runtime.transport.frames import HEADER_BYTES, Header, check_header, payload_views, write_frame
from decentral.runtime.transport.gpu.devices import allocate_frame
from decentral.runtime.transport.gpu.transfer_watch import Transfer
from decentral.runtime.transport.media.mpi_windows import Window

NO_ANSWER = "no answer"
CLOSED = "connection closed"
FOR_EVER_S = 30 * 86_400.0
"""A timeout for calls that must have one, and are to wait without end."""


POSTED_BYTES, FEWEST_POSTED = 1 << 25, 4
"""The receives that a link posts ahead take this much memory at most, unless they would be fewer than this."""


def count_posted(size: int, depth: int) -> int:
    """Return how many receives of `size` bytes to post ahead for `depth` messages; later ones wait at their sender."""
    return min(depth, max(POSTED_BYTES // size, FEWEST_POSTED))


class BrokenLinkError(Exception):
    """A link failed; the message says how, in a few words."""


class WrongSizeError(BrokenLinkError):
    """The neighbor has sent more or fewer bytes than were due."""

    def __init__(self, found: int, due: int) -> None:
        super().__init__(f"it sent {found} bytes; required: {f'{due} bytes' if due else 'nothing'}")


Finish = Callable[[float], Tensor | None]
"""Waits up to this many seconds until an exchange is complete; returns the received frame, `(bytes,)` uint8, to be
given back by `release`, or None if none is due. Raises BrokenLinkError: the neighbor is gone, or does not answer."""


Wait = Callable[[float], None]
"""Waits up to this many seconds until a frame is sent. Raises BrokenLinkError as Finish does."""


class Link(ABC):
    """Carries frames to and from one neighbor, first in, first out.

    Both ends know, for each exchange, whether the link is used in it, and in which directions. Instead of exchanges, a
    run may send single messages, which arrive at any time: `send`, and `receive` or `poll`. All of these methods raise
    BrokenLinkError if the neighbor is gone.
    """

    name: str
    supports_messages: bool = True
    """Whether the link carries single messages."""
    needs_polling: bool = False
    """Whether messages are polled for, since no thread can sleep until one arrives."""
    sends_any_memory: bool = False
    """Whether `send` also takes frames that are not of the node's pool."""
    last_transfer: Transfer | None = None
    """That of the latest exchange, if the link performs exchanges on a stream."""

    @property
    def supports_pushes(self) -> bool:
        """Whether threads other than the node's own may send and receive messages."""
        return self.supports_messages

    @property
    def background_s(self) -> float:
        """Seconds of a processor that the link's own threads have used, as far as it can tell."""
        return 0.0

    @abstractmethod
    def start_exchange(self, outgoing: Tensor | None, incoming: int, overlapped: bool) -> Finish:
        """Begin to send a frame, to receive one, or both.

        Args:
            outgoing: `(bytes,)` uint8, from the node's frame pool; None to send nothing.
            incoming: bytes of the frame to receive, as many as of an outgoing one; 0 to receive nothing.
            overlapped: whether the node computes before it waits.

        Returns:
            The function that waits for this exchange. Exchanges may be waited for in any order, or never.
        """

    def check(self, frame: Tensor, expected: Header) -> None:
        """Compare the header of a received frame with the expected one; some links do so later.

        Raises:
            FrameError: this frame, or an earlier one, is not the expected one.
        """
        check_header(frame[:HEADER_BYTES].numpy().tobytes(), expected)

    def read(self, frame: Tensor, expected: Header, like: Payload) -> Payload:
        """Check a received frame, and return its payload as views with the shapes and dtypes of `like`."""
        self.check(frame, expected)
        return payload_views(frame, like)

    def synchronize(self, timeout_s: float) -> None:  # noqa: B027  most links leave nothing under way
        """Wait until all exchanges are complete and checked, if the link performs them in the background.

        Raises:
            BrokenLinkError: they were not, within `timeout_s` seconds.
            FrameError: a frame is not the expected one.
        """

    def deepen(self, size: int, depth: int) -> None:
        """Let `depth` messages of at most `size` bytes travel at once, each way; both ends call it before the first.

        Raises:
            ConfigError: the link cannot take so many.
        """
        raise NotImplementedError(f"{self.name} links do not support messages")

    def send(self, frame: Tensor) -> Wait | None:
        """Begin to send a message, a frame of the node's pool; return None if the frame may be released at once."""
        raise NotImplementedError(f"{self.name} links do not support messages")

    def send_and_wait(self, frame: Tensor) -> None:
        """Send a message, and return once its frame may be released; on a link that only one thread sends over."""
        if (wait := self.send(frame)) is not None:
            wait(FOR_EVER_S)

    def receive(self, size: int) -> Tensor:
        """Sleep until a message arrives, in a thread of its own; return a frame as `Finish` does, or a longer one.

        Args:
            size: bytes of the longest message of the run.
        """
        raise NotImplementedError(f"{self.name} links do not support messages")

    def poll(self, size: int) -> Tensor | None:
        """Return a message as `receive` does, or None if none has arrived."""
        raise NotImplementedError(f"{self.name} links are not polled")

    def has_room(self) -> bool:
        """Return True if the neighbor has released enough of this node's frames to be sent another."""
        return True

    def window(self, size: int) -> Window | None:  # noqa: ARG002
        """Return the window for pushes of this size, or None; with one, the link carries only the close frame."""
        return None

    def start_send(self, frame: Tensor) -> None:
        """Begin to send a message over a link that is polled; `is_sent` returns True once it is sent."""
        raise NotImplementedError(f"{self.name} links are not polled")

    def is_sent(self, frame: Tensor) -> bool:
        """Return True if the neighbor is receiving the frame, or has received it."""
        raise NotImplementedError(f"{self.name} links are not polled")

    @abstractmethod
    def release(self, frame: Tensor) -> None:
        """Take back a received frame, which must not be read any more."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection; pending transfers are dropped."""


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
        """Return the frame of this pool that has a vector as its only payload, or None."""
        return None

    def release(self, frame: Tensor) -> None:
        """Take back a frame that the node has sent to all of its receivers."""
        self._free.setdefault(frame.numel(), []).append(frame)

    def close(self) -> None:
        """Free the memory."""
        self._free.clear()
