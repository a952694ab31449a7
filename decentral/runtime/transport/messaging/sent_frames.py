"""Keeps the frames that a responder has sent, for as long as a link may still read from them.

`Responses` must not wait for a send. So a frame is released only once the neighbor has confirmed that it has read the
frame: in place of a round, each header holds the number of frames that its sender has read.
"""

from collections import deque
from contextlib import suppress
from typing import NamedTuple

from torch import Tensor

from decentral.interface.effects import Payload
from decentral.runtime.transport.frames import Header, claim_own_frame, write_frame_directly
from decentral.runtime.transport.links import BrokenLinkError, Wait
from decentral.runtime.transport.messaging.channel import Connection


class _Sent(NamedTuple):
    frame: Tensor
    is_of_pool: bool  # whether the frame goes back to the pool; otherwise it is the payload's own memory
    wait: Wait | None  # None on a link that is polled


class SentFrames:
    """The unconfirmed frames of one connection, oldest first."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._frames: deque[_Sent] = deque()

    @property
    def is_empty(self) -> bool:
        """Whether all frames are released."""
        return not self._frames

    def send(self, header: Header, payload: Payload) -> None:
        """Begin to send a frame. A broken link is no error here: its reader reports it, after the last message."""
        link = self.connection.link
        own_frame = claim_own_frame(header, payload) if link.sends_any_memory else None
        frame = self.connection.frame_pool.acquire(header.frame_bytes) if own_frame is None else own_frame
        write_frame_directly(frame, header, payload)
        self.connection.sent_count += 1
        is_of_pool = own_frame is None
        with suppress(BrokenLinkError):
            if link.needs_polling:
                link.start_send(frame)
                self._frames.append(_Sent(frame, is_of_pool, None))
                return
            if (wait := link.send(frame)) is not None:
                self._frames.append(_Sent(frame, is_of_pool, wait))
                return
        self._release(_Sent(frame, is_of_pool, None))

    def release_read(self, read_count: int, timeout_s: float = 0.0) -> None:
        """Release the first `read_count` frames that were ever sent, as far as they are still kept.

        On a polled link, this stops at a frame that is not sent yet.

        Args:
            timeout_s: seconds to wait until each frame is sent; for closing, when no confirmation will come.
        """
        unread_count = max(self.connection.sent_count - read_count, 0)
        while len(self._frames) > unread_count:
            oldest = self._frames[0]
            with suppress(BrokenLinkError):
                if oldest.wait is None and not self.connection.link.is_sent(oldest.frame):
                    break
                if oldest.wait is not None and timeout_s:
                    oldest.wait(timeout_s)
            self._release(self._frames.popleft())

    def abandon(self) -> None:
        """Release all frames of a link that is lost."""
        while self._frames:
            self._release(self._frames.pop())

    def _release(self, sent: _Sent) -> None:
        if sent.is_of_pool:
            self.connection.frame_pool.release(sent.frame)
