"""The frames of a responder that a link may still read from.

Nobody waits for them. A frame's memory is taken back once the neighbor has said that it has read it: in place of a
round, a header holds the number of frames that its sender has read.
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
    is_of_pool: bool  # or else it is the payload's own memory
    wait: Wait | None  # None on a link that is polled


class SentFrames:
    """Those of one connection."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self._frames: deque[_Sent] = deque()

    def send(self, header: Header, payload: Payload) -> None:
        """Begin to send a frame. If the link is broken, its reader finds that, after the neighbor's last message."""
        link = self.connection.link
        own_frame = claim_own_frame(header, payload) if link.sends_any_memory else None
        frame = self.connection.frame_pool.acquire(header.frame_bytes) if own_frame is None else own_frame
        write_frame_directly(frame, header, payload)
        self.connection.sent_count += 1
        sent = _Sent(frame, own_frame is None, None)
        with suppress(BrokenLinkError):
            wait = link.start_send(frame) if link.needs_polling else link.send(frame)  # type: ignore[func-returns-value]
            if link.needs_polling or wait is not None:
                self._frames.append(sent._replace(wait=wait))
                return
        self._release(sent)

    def take_back(self, read_count: int, timeout_s: float = 0.0) -> bool:
        """Release the frames among the first `read_count`, or wait until they are sent; return True if none is left."""
        while len(self._frames) > max(self.connection.sent_count - read_count, 0):
            frame, _, wait = self._frames[0]
            with suppress(BrokenLinkError):
                if wait is None and not self.connection.link.is_sent(frame):
                    break
                if wait is not None and timeout_s:
                    wait(timeout_s)
            self._release(self._frames.popleft())
        return not self._frames

    def abandon(self) -> None:
        """Release all frames of a link that is lost."""
        while self._frames:
            self._release(self._frames.pop())

    def _release(self, sent: _Sent) -> None:
        if sent.is_of_pool:
            self.connection.frame_pool.release(sent.frame)
