"""Makes new links between two running nodes, for `Readmission`: over shared memory on one host, otherwise over TCP.

One node calls the other's port, whose address it finds in the job's store, and the other node answers.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from socket import socket
from threading import Event
from typing import NamedTuple

import torch
from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.runtime.transport.connect import Connector
from decentral.runtime.transport.links import BrokenLinkError, FramePool, Link
from decentral.runtime.transport.media import shared_memory
from decentral.runtime.transport.media.shared_memory import LocalListener, SharedFramePool, SharedLink
from decentral.runtime.transport.media.tcp import TcpLink
from decentral.runtime.transport.tcp.calls import NOBODY_LISTENS, Call, Contact
from decentral.runtime.transport.tcp.encrypted_stream import EncryptedStream, StreamEnd

_ARE_BULK = True, False, True  # whether a link carries much data: the method's, that of notices, that of collectives
_CONTROL = 1  # the index of the link for notices
_READY = b"!"


class Caller(NamedTuple):
    """A call of another node that has arrived, and what it asks for."""

    node: int
    wants_state: bool  # False if it wants links
    local_address: str  # of its listener, if the links are to be over shared memory; otherwise empty
    ends: list[StreamEnd]  # of the encrypted streams that came with the call


class Relinker:
    """Makes the new links of one node. Methods raise BrokenLinkError, OSError or RuntimeError if the other end fails.

    Args:
        store: the job's store, in which nodes say how to call them.
        frame_pools: one for each of the three links of a `RankEdge`.
        timeout_s: seconds in which a running node answers.
    """

    def __init__(self, connector: Connector, store: Store, frame_pools: Sequence[FramePool], timeout_s: float) -> None:
        assert connector.port is not None
        self._connector = connector
        self._port = connector.port
        self._node = connector.node
        self._store = store
        self._frame_pools = frame_pools
        self.timeout_s = timeout_s
        self.connect_timeout_s = connector.timeout_s
        domain = shared_memory.memory_domain() if isinstance(frame_pools[0], SharedFramePool) else None
        self._domain = domain or f"node-{self._node}"  # nodes of the same domain can share memory
        self._has_stopped = Event()

    def listen(self, answer: Callable[[Caller], object]) -> None:
        """Begin to take calls, and publish how to make them. `answer` gets each call, and must not wait."""

        def take_call(call: Call) -> None:
            node, wants_state, local_address = call.words
            answer(Caller(node, wants_state, local_address, call.ends))

        self._line = self._port.listen(take_call)
        self._store.set(f"listens/{self._node}", f"{self._domain} {self._line.contact.to_text()}")

    def _look_up(self, neighbor: int, seems_dead: bool) -> tuple[Contact, bool]:
        """Return a neighbor's contact, and whether it shares memory with this node.

        A neighbor that seems dead is called only if it is on another host, where it may live behind a broken network.
        """
        key = f"listens/{neighbor}"
        if not self._store.check([key]):
            raise BrokenLinkError(NOBODY_LISTENS)
        domain, _, contact = self._store.get(key).decode().partition(" ")
        shares_memory = domain == self._domain
        if shares_memory and seems_dead:
            raise BrokenLinkError(NOBODY_LISTENS)
        return Contact.from_text(contact), shares_memory

    def call_for_state(self, neighbor: int, seems_dead: bool) -> EncryptedStream:
        """Return a stream over which a neighbor serves its state."""
        contact, _ = self._look_up(neighbor, seems_dead)
        (end,) = self._port.call(contact, [self._node, True, ""], [True])
        return EncryptedStream(end, 2 * self.timeout_s)

    def call_for_links(self, neighbor: int, seems_dead: bool) -> list[Link]:
        """Return the links of a new edge, once the neighbor's process has taken them."""
        contact, shares_memory = self._look_up(neighbor, seems_dead)
        if shares_memory:
            with closing(LocalListener()) as listener:
                self._port.call(contact, [self._node, False, listener.address], [])
                return self._build_shared_links(lambda: listener.accept(self.timeout_s, self._has_stopped.is_set)[1])
        links = self._build_tcp_links(neighbor, self._port.call(contact, [self._node, False, ""], _ARE_BULK))
        # A supervisor takes calls even for a frozen rank, so only a byte from the rank itself shows that it runs.
        with _close_on_failure(links):
            receive_bytes(links[_CONTROL], len(_READY), self.timeout_s)
        return links

    def answer(self, caller: Caller) -> list[Link]:
        """Return the links of a new edge to a neighbor that calls. Any thread may call this."""
        if caller.local_address:
            return self._build_shared_links(lambda: LocalListener.connect(caller.local_address, self._node))
        links = self._build_tcp_links(caller.node, caller.ends)
        with _close_on_failure(links):
            send_bytes(links[_CONTROL], _READY, self.timeout_s)
        return links

    def _build_tcp_links(self, neighbor: int, ends: list[StreamEnd]) -> list[Link]:
        return [self._connector.pace(TcpLink(end, self._connector.pinned), neighbor) for end in ends]

    def _build_shared_links(self, connect: Callable[[], socket]) -> list[Link]:
        """Return links over shared memory. Their connections prove the listener's secret, sent in the call."""
        links: list[Link] = []
        with _close_on_failure(links):
            for frame_pool in self._frame_pools:
                assert isinstance(frame_pool, SharedFramePool)
                links.append(SharedLink(connect(), frame_pool))
        return links

    def stop_listening(self) -> None:
        """Take no further call, and stop waiting for called nodes to connect, since they may have died."""
        self._has_stopped.set()
        self._line.close()

    def close(self) -> None:
        """Free the memory of all links but the method's."""
        for frame_pool in self._frame_pools[1:]:
            frame_pool.close()


@contextmanager
def _close_on_failure(links: list[Link]) -> Iterator[None]:
    try:
        yield
    except BaseException:
        for link in links:
            link.close()
        raise


def send_bytes(link: Link, content: bytes, timeout_s: float) -> None:
    """Send bytes over a link whose other end calls `receive_bytes`."""
    frame_pool = link.frame_pool if isinstance(link, SharedLink) else FramePool()
    frame = frame_pool.acquire(len(content))
    try:
        frame.copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8))
        finish = link.start_exchange(frame, 0, False)
        finish(timeout_s)
    finally:
        frame_pool.release(frame)


def receive_bytes(link: Link, size: int, timeout_s: float) -> bytes:
    """Receive what the other end of a link passes to `send_bytes`."""
    finish = link.start_exchange(None, size, False)
    frame = finish(timeout_s)
    assert frame is not None
    content = frame.numpy().tobytes()
    link.release(frame)
    return content
