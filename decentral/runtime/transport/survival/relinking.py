"""New links between two running nodes: over shared memory on one host, else over gloo. One calls, the other answers.

They meet in the store of the one that is called, which is on its own host if it has a supervisor.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from socket import socket
from threading import Event
from typing import NamedTuple
from uuid import uuid4

import torch
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from decentral.runtime.transport.authentication import authenticate, read_secret
from decentral.runtime.transport.connect import Connector
from decentral.runtime.transport.links import BrokenLinkError, FramePool, Link
from decentral.runtime.transport.media import shared_memory
from decentral.runtime.transport.media.gloo import GuardedGlooLink
from decentral.runtime.transport.media.shared_memory import LocalListener, SharedFramePool, SharedLink
from decentral.runtime.transport.store.store_mailbox import StoreMailbox, post_text
from decentral.runtime.transport.store.timed_store import TimedStore
from decentral.runtime.transport.survival.courier import get_frame_pool

_ELSEWHERE, _CALLS = "-", "calls"


class Call(NamedTuple):
    """What the answering end must know: the caller, a name for the link, and the caller's listener on this host."""

    node: int
    token: str
    address: str


class Relinker:
    """Makes new links of one node; raises BrokenLinkError, OSError or RuntimeError if the other end has failed.

    Args:
        store: in which this node is called.
        find_store: returns that of a neighbor.
        frame_pools: of the kinds of links that an edge has; a call makes a link for each, or for its own.
        timeout_s: seconds in which a running node answers.
    """

    def __init__(
        self,
        connector: Connector,
        store: Store,
        find_store: Callable[[int], Store],
        frame_pools: Sequence[FramePool],
        timeout_s: float,
    ) -> None:
        self._connector, self._frame_pools, self._node = connector, frame_pools, connector.node
        self._store, self._find_store = store, find_store
        self.timeout_s, self.connect_timeout_s = timeout_s, connector.timeout_s
        domain = shared_memory.memory_domain() if isinstance(frame_pools[0], SharedFramePool) else None
        self._has_stopped = Event()
        self._domain, self._timed = domain or f"node {self._node}", self._limit_waits(store)

    def _limit_waits(self, store: Store) -> Store:
        return TimedStore(lambda: store, self.timeout_s, self.timeout_s, self._has_stopped.is_set)

    def listen(self, answer: Callable[[str, Call], object]) -> None:
        """Pass the purpose of each call, and the call, to a function that must not wait."""

        def handle(text: str) -> None:
            purpose, node, token, address = text.split()
            answer(purpose, Call(int(node), token, address))

        self._mailbox = StoreMailbox("calls", PrefixStore(_CALLS, self._store), self._node, handle, lambda _: None)
        self._mailbox.start()
        self._store.set(f"listens/{self._node}", self._domain)

    def call(self, purpose: str, neighbor: int, seems_dead: bool, frame_pool: FramePool | None = None) -> list[Link]:
        """Link with a neighbor; one that seems dead only on another host, to which the way may have been cut."""
        store, token = self._limit_waits(self._find_store(neighbor)), uuid4().hex
        domain = store.get(key).decode() if store.check([key := f"listens/{neighbor}"]) else ""
        if not domain or (domain == self._domain and seems_dead):
            raise BrokenLinkError("nobody listens")

        def invite(address: str) -> None:
            post_text(PrefixStore(_CALLS, store), self._node, neighbor, f"{purpose} {self._node} {token} {address}")

        if domain != self._domain:
            invite(_ELSEWHERE)
            return self._link(neighbor, PrefixStore(token, store), None, frame_pool)
        with closing(LocalListener()) as listener:
            invite(listener.address)
            is_over = self._has_stopped.is_set
            return self._link(neighbor, store, lambda: listener.accept(self.timeout_s, is_over)[1], frame_pool)

    def answer(self, call: Call, frame_pool: FramePool | None = None) -> list[Link]:
        """Link with a neighbor that calls; from any thread."""
        connect = None if call.address == _ELSEWHERE else lambda: LocalListener.connect(call.address, self._node)
        return self._link(call.node, PrefixStore(call.token, self._timed), connect, frame_pool)

    def _link(
        self, neighbor: int, store: Store, connect: Callable[[], socket] | None, frame_pool: FramePool | None
    ) -> list[Link]:
        links: list[Link] = []
        with ExitStack() as on_failure:
            for number, pool in enumerate([frame_pool] if frame_pool else self._frame_pools):
                if connect is None:
                    links.append(self._link_by_gloo(neighbor, PrefixStore(str(number), store)))
                else:
                    assert isinstance(pool, SharedFramePool)
                    links.append(SharedLink(connect(), pool))
                on_failure.callback(links[-1].close)
                if (secret := read_secret()) is not None:
                    authenticate(links[-1], get_frame_pool(links[-1]), secret, (self._node, neighbor), self.timeout_s)
            on_failure.pop_all()
        return links

    def _link_by_gloo(self, neighbor: int, store: Store) -> Link:
        connector = self._connector
        link = GuardedGlooLink(store, int(self._node > neighbor), connector.device, self.timeout_s, 0, connector.pinned)
        return connector.pace(link, neighbor)

    def stop_listening(self) -> None:
        """Take no further call, and wait no longer for the other end of one; that may have died since."""
        self._has_stopped.set()
        with suppress(RuntimeError):
            stop_calls(self._timed, self._node)
        self._mailbox.close(self.timeout_s)

    def close(self) -> None:
        """Free the memory of all links but the method's."""
        for frame_pool in self._frame_pools[1:]:
            frame_pool.close()


def stop_calls(store: Store, node: int) -> None:
    """Let neighbors know that a node takes no calls in its store."""
    store.set(f"listens/{node}", "")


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
