"""New links between two running nodes: over shared memory on one host, else over gloo. One calls, the other answers."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from socket import socket
from typing import NamedTuple
from uuid import uuid4

import torch
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.runtime.transport import shared_memory
from decentral.runtime.transport.authentication import authenticate, read_secret
from decentral.runtime.transport.connect import Connector
from decentral.runtime.transport.gloo import GuardedGlooLink
from decentral.runtime.transport.links import FramePool, Link
from decentral.runtime.transport.shared_memory import LocalListener, SharedFramePool, SharedLink

_ELSEWHERE = "-"


class Call(NamedTuple):
    """What the answering end must know: the caller, a name for the link, and the caller's listener on this host."""

    node: int
    token: str
    address: str


class Relinker:
    """Makes new links of one node; raises BrokenLinkError, OSError or RuntimeError if the other end has failed.

    Args:
        store: the connector's, with a deadline.
        frame_pools: of the node's links and of its control links; a call makes a link for each, or for its own.
        timeout_s: seconds in which a running node answers.
    """

    def __init__(self, connector: Connector, store: Store, frame_pools: Sequence[FramePool], timeout_s: float) -> None:
        self._connector, self._frame_pools, self._node, self._store = connector, frame_pools, connector.node, store
        self.timeout_s, self.connect_timeout_s = timeout_s, connector.timeout_s
        domain = shared_memory.memory_domain() if isinstance(frame_pools[0], SharedFramePool) else None
        self._domain = domain or f"node {self._node}"
        self._store.set(f"domain/{self._node}", self._domain)

    def call(self, neighbor: int, invite: Callable[[Call], None], frame_pool: FramePool | None = None) -> list[Link]:
        """Link with a neighbor, to which `invite` passes the call."""
        token = uuid4().hex
        if self._store.get(f"domain/{neighbor}").decode() != self._domain:
            invite(Call(self._node, token, _ELSEWHERE))
            return self._link(neighbor, token, None, frame_pool)
        with closing(LocalListener()) as listener:
            invite(Call(self._node, token, listener.address))
            return self._link(neighbor, token, lambda: listener.accept(self.timeout_s)[1], frame_pool)

    def answer(self, call: Call, frame_pool: FramePool | None = None) -> list[Link]:
        """Link with a neighbor that calls; from any thread."""
        connect = None if call.address == _ELSEWHERE else lambda: LocalListener.connect(call.address, self._node)
        return self._link(call.node, call.token, connect, frame_pool)

    def _link(
        self, neighbor: int, token: str, connect: Callable[[], socket] | None, frame_pool: FramePool | None
    ) -> list[Link]:
        links: list[Link] = []
        with ExitStack() as on_failure:
            for number, pool in enumerate([frame_pool] if frame_pool else self._frame_pools):
                if connect is None:
                    links.append(self._link_by_gloo(neighbor, f"{token}/{number}"))
                else:
                    assert isinstance(pool, SharedFramePool)
                    links.append(SharedLink(connect(), pool))
                on_failure.callback(links[-1].close)
                if (secret := read_secret()) is not None:
                    authenticate(links[-1], get_frame_pool(links[-1]), secret, (self._node, neighbor), self.timeout_s)
            on_failure.pop_all()
        return links

    def _link_by_gloo(self, neighbor: int, name: str) -> Link:
        # A client of its own, since a wait in the store blocks all users of the same one.
        edge, connector = PrefixStore(name, self._store.clone()), self._connector  # type: ignore[attr-defined]
        return GuardedGlooLink(edge, int(self._node > neighbor), connector.device, self.timeout_s, 0, connector.pinned)

    def close(self) -> None:
        """Free the memory of the control links."""
        self._frame_pools[1].close()


def send_bytes(link: Link, content: bytes, timeout_s: float) -> None:
    """Send bytes over a link whose other end calls `receive_bytes`."""
    frame_pool = get_frame_pool(link)
    frame = frame_pool.acquire(len(content))
    try:
        link.start_exchange(frame.copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8)), 0, False)(timeout_s)
    finally:
        frame_pool.release(frame)


def receive_bytes(link: Link, size: int, timeout_s: float) -> bytes:
    """Receive what the other end of a link passes to `send_bytes`."""
    frame = link.start_exchange(None, size, False)(timeout_s)
    assert frame is not None
    content = frame.numpy().tobytes()
    link.release(frame)
    return content


def get_frame_pool(link: Link) -> FramePool:
    """Return memory from which any thread can send over a link."""
    return link.frame_pool if isinstance(link, SharedLink) else FramePool()
