"""How a node comes back to a running job, and how its neighbors take it back.

    1. It asks a neighbor for a snapshot, which that one takes between two steps; not if it keeps its own state.
    2. It links with that neighbor, which chooses a round that it has not begun, and reports to all that the node takes
       part from that round on.
    3. Between its steps, it links with each lost neighbor that lives, from a round that neither has begun.

A round has the same number at all nodes, so no two can wait for each other. Asynchronous runs have segments in place of
rounds, and a link is used from the next step on. Requests pass through the job's store; without it nodes go on, but
none can come back.
"""

from collections.abc import Callable, Collection
from contextlib import closing, suppress
from math import inf
from queue import SimpleQueue
from struct import Struct
from threading import Lock, Thread
from time import monotonic, sleep
from typing import NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError, ExcludedNodeError, LostNeighborError
from decentral.transport.frames import RunInfo
from decentral.transport.links import BrokenLinkError, Link
from decentral.transport.liveness import Incarnation, Liveness, Return
from decentral.transport.relinking import Call, Relinker, receive_bytes, send_bytes
from decentral.transport.shared_memory import SharedFramePool
from decentral.transport.store_mailbox import StoreMailbox

AHEAD = 2
"""Rounds from a node's current one to the first in which a returned neighbor takes part."""
RETRY_INTERVAL_S = 0.5
"""Seconds between two attempts to link with lost neighbors."""
_RETRY_FACTOR = 20  # of the time that a failed attempt took: a node spends at most 5 % of its time on a broken edge
_PAIR = Struct("<qq")
_NOT_NOW, _NEVER = -1, -2  # in place of a round
_FAILURES = BrokenLinkError, LostNeighborError, OSError, RuntimeError  # the other end has failed again


class NewLink(NamedTuple):
    """A link to a neighbor, the neighbor's incarnation, and the first round that uses the link."""

    link: Link
    incarnation: int
    first_round: int


class Readmission:
    """Both sides of the protocol at one node.

    Args:
        store: of this run and purpose alone.

    Attributes:
        incarnation: of this node.
        quarantined: neighbors with which it does not link again.
    """

    def __init__(
        self, run: RunInfo, neighbors: Collection[int], store: Store, liveness: Liveness, relinker: Relinker
    ) -> None:
        self._run, self._node, self._store, self._liveness, self._relinker = run, run.node, store, liveness, relinker
        self.neighbors, self.incarnation = sorted(neighbors), liveness.read(run.node).number
        self.quarantined: set[int] = set()
        self._lock = Lock()  # of the round and the new links
        self._round, self._is_open = 0, False
        self._rounds: int | None = 0
        self._new_links: dict[int, NewLink] = {}
        self._retry_at: dict[int, float] = {}
        self._snapshot_requests: SimpleQueue[SimpleQueue[tuple[int, bytes]]] = SimpleQueue()
        self._answering: list[Thread] = []
        self._mailbox = StoreMailbox("readmission", store, run.node, self._start_answer, lambda _: None)
        self._mailbox.start()

    def open(self, round: int, rounds: int | None) -> None:
        """Begin one of `rounds` rounds, or with None a step in a segment of an asynchronous run."""
        with self._lock:
            self._round, self._rounds, self._is_open = round, rounds, True

    def pause(self) -> None:
        """Turn neighbors away until the next `open`."""
        with self._lock:
            self._is_open = False
            while not self._snapshot_requests.empty():
                self._snapshot_requests.get().put((_NOT_NOW, b""))

    def take_due(self) -> dict[int, NewLink]:
        """Return the links that are used from this round on."""
        with self._lock:
            due = [neighbor for neighbor, new in self._new_links.items() if new.first_round <= self._round]
            return {neighbor: self._new_links.pop(neighbor) for neighbor in due}

    def serve_snapshots(self, take_snapshot: Callable[[], bytes]) -> None:
        """Take a snapshot if neighbors have asked for one; threads send it while the node goes on."""
        content = b""
        while not self._snapshot_requests.empty():
            content = content or take_snapshot()
            self._snapshot_requests.get().put((self._round, content))

    def _start_answer(self, text: str) -> None:
        thread = Thread(target=self._answer, args=(text,), name="readmission", daemon=True)
        thread.start()
        self._answering = [*filter(Thread.is_alive, self._answering), thread]

    def _answer(self, text: str) -> None:
        kind, neighbor, token, address = text.split()
        call = Call(int(neighbor), token, address)
        try:
            with suppress(*_FAILURES):
                self._send_snapshot(call) if kind == "snapshot" else self._accept_link(call)
        except ConfigError as error:
            self._liveness.notify(f"refused a link: {error}")

    def _find_refusal(self, neighbor: int) -> int | None:
        if neighbor in self.quarantined or neighbor not in self.neighbors:
            return _NEVER
        return None if self._is_open else _NOT_NOW

    def _send_snapshot(self, call: Call) -> None:
        with closing(SharedFramePool("decentral")) as pool, closing(self._relinker.answer(call, pool)) as link:
            request: SimpleQueue[tuple[int, bytes]] = SimpleQueue()
            with self._lock:
                refusal = self._find_refusal(call.node)
                self._snapshot_requests.put(request) if refusal is None else request.put((refusal, b""))
            round, content = request.get()
            for part in filter(None, (_PAIR.pack(round, len(content)), content)):
                send_bytes(link, part, self._run.allowed_s(len(part)))
            receive_bytes(link, 1, self._run.timeout_s)  # until the other end closes, so that nothing is cut off

    def _accept_link(self, call: Call) -> None:
        link, first_round = self._relinker.answer(call), _NOT_NOW
        try:
            incarnation, earliest = _PAIR.unpack(receive_bytes(link, _PAIR.size, self._relinker.timeout_s))
            # The lock keeps this node from reaching the round before all can know that the neighbor takes part in it.
            with self._lock:
                first_round = self._find_refusal(call.node) or self._choose_first_round(earliest)
                if first_round >= 0:
                    self._liveness.begin(call.node, Incarnation(incarnation, first_round))
                    self._keep(call.node, NewLink(link, incarnation, first_round))
                send_bytes(link, _PAIR.pack(self.incarnation, first_round), self._relinker.timeout_s)
        finally:
            if first_round < 0:
                link.close()

    def _choose_first_round(self, earliest: int) -> int:
        if self._rounds is None:
            return earliest if earliest == self._round else _NOT_NOW
        first_round = max(self._round + AHEAD, earliest)
        return first_round if first_round < self._rounds else _NOT_NOW

    def _keep(self, neighbor: int, new: NewLink) -> None:
        if neighbor in self._new_links:
            self._new_links[neighbor].link.close()
        self._new_links[neighbor] = new

    def come_back(self, own_round: int | None) -> Return:
        """Link with a first neighbor, under a new incarnation number.

        Args:
            own_round: the last one of a node that keeps its state; None to take a neighbor's.

        Raises:
            ConfigError: the neighbors have another secret.
            ExcludedNodeError: the run is over, or no neighbor takes this node back.
        """
        self._close_new_links()
        deadline = monotonic() + self._relinker.connect_timeout_s
        try:
            while (obstacle := self._find_obstacle(deadline)) is None:
                for neighbor in self.neighbors:
                    if neighbor in self.quarantined or self._liveness.is_dead(neighbor):
                        continue
                    with suppress(*_FAILURES):
                        return self._come_back_through(neighbor, own_round)
                    self._liveness.declare_dead(self._node, self.incarnation)
                sleep(RETRY_INTERVAL_S)
        except RuntimeError:
            obstacle = "the store in which nodes meet is gone"
        raise ExcludedNodeError(f"node {self._node} cannot come back: {obstacle}")

    def _find_obstacle(self, deadline: float) -> str | None:
        if self._store.check(["over"]):
            return "the run is over"
        if self.quarantined.issuperset(self.neighbors):
            return "all its neighbors have refused too many messages; see transport.max_refusals"
        if all(self._liveness.is_dead(node) for node in range(self._run.nodes)):
            return "no other node is left"
        return "no neighbor has answered within transport.connect_timeout_s" if monotonic() > deadline else None

    def _come_back_through(self, neighbor: int, own_round: int | None) -> Return:
        earliest, snapshot = self._fetch_snapshot(neighbor) if own_round is None else (own_round + 1, None)
        # Only now, when a neighbor has checked the secret: a stranger must not displace the node.
        self._liveness.declare_dead(self._node, self.incarnation)
        self.incarnation = self._liveness.draw_incarnation()
        first_round = self._request_link(neighbor, earliest)
        self._retry_at.clear()
        model = "its own model" if snapshot is None else f"the model of node {neighbor}"
        self._liveness.notify(f"node {self._node} is back, with {model}")
        return Return(first_round, snapshot)

    def repair(self, lost: Collection[int]) -> None:
        """Link with the lost neighbors that live. Of two nodes, the one that came back later asks."""
        for neighbor in sorted({*lost} - self.quarantined):
            if (began := monotonic()) < self._retry_at.get(neighbor, -inf) or neighbor in self._new_links:
                continue
            with suppress(*_FAILURES):
                theirs = self._liveness.read(neighbor).number if self.incarnation else 0
                if theirs < self.incarnation and not self._liveness.is_dead(neighbor, theirs):
                    self._request_link(neighbor, self._round)
            self._retry_at[neighbor] = began + max(RETRY_INTERVAL_S, _RETRY_FACTOR * (monotonic() - began))

    def _call(self, kind: str, neighbor: int, pool: SharedFramePool | None = None) -> Link:
        def invite(call: Call) -> None:
            self._mailbox.post(neighbor, f"{kind} {call.node} {call.token} {call.address}")

        return self._relinker.call(neighbor, invite, pool)

    def _check_accepted(self, neighbor: int, round: int) -> None:
        if round == _NEVER:
            self.quarantined.add(neighbor)
        if round < 0:
            raise BrokenLinkError("turned away")

    def _fetch_snapshot(self, neighbor: int) -> tuple[int, bytes]:
        with closing(SharedFramePool("decentral")) as pool, closing(self._call("snapshot", neighbor, pool)) as link:
            round, size = _PAIR.unpack(receive_bytes(link, _PAIR.size, self._run.timeout_s))
            self._check_accepted(neighbor, round)
            return round, receive_bytes(link, size, self._run.allowed_s(size))

    def _request_link(self, neighbor: int, earliest: int) -> int:
        link, timeout_s = self._call("link", neighbor), self._relinker.timeout_s
        try:
            send_bytes(link, _PAIR.pack(self.incarnation, earliest), timeout_s)
            new = NewLink(link, *_PAIR.unpack(receive_bytes(link, _PAIR.size, timeout_s)))
            self._check_accepted(neighbor, new.first_round)
        except BrokenLinkError:
            link.close()
            raise
        with self._lock:
            self._keep(neighbor, new)
        return new.first_round

    def _close_new_links(self) -> None:
        self.pause()
        while self._new_links:
            self._new_links.popitem()[1].link.close()

    def close(self, is_over: bool) -> None:
        """Stop answering; if the run `is_over`, nodes that try to come back give up."""
        self._close_new_links()
        if is_over:
            with suppress(RuntimeError):
                self._store.set("over", "1")
        self._mailbox.close(self._relinker.timeout_s)
        for thread in self._answering:
            thread.join(self._relinker.timeout_s)
