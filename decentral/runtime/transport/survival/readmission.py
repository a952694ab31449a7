"""How a rank that comes back, or has lost a neighbor, gets new links; its `Membership` decides on each of them.

Both ends work in threads of their own. A node that does not keep its state first asks a neighbor for a snapshot, which
that one takes between two steps.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from queue import SimpleQueue
from struct import Struct
from threading import Lock, Thread
from time import monotonic, sleep

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError, ExcludedNodeError, LostNeighborError
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.links import BrokenLinkError, FramePool, Link
from decentral.runtime.transport.media.shared_memory import SharedFramePool
from decentral.runtime.transport.survival.control_links import RankEdge
from decentral.runtime.transport.survival.courier import Receive
from decentral.runtime.transport.survival.liveness import Liveness, Return
from decentral.runtime.transport.survival.membership import RETRY_INTERVAL_S, Membership
from decentral.runtime.transport.survival.notices import NEVER, NOT_NOW, LinkAnswer, LinkRequest, Notice
from decentral.runtime.transport.survival.relinking import Call, Relinker, receive_bytes, send_bytes

_PAIR, _REQUEST, _ANSWER = Struct("<qq"), Struct("<qq?"), Struct("<qqq")
_FAILURES = BrokenLinkError, LostNeighborError, OSError, RuntimeError  # the other end has failed again


class Readmission:
    """Both sides of the protocol at one rank.

    Args:
        lock: of all calls of the membership.
        store: of the job.
        receive_collective: takes the messages of collectives.
        notify: called with lines for the user.
    """

    def __init__(
        self,
        run: RunInfo,
        membership: Membership[RankEdge],
        lock: Lock,
        store: Store,
        relinker: Relinker,
        receive_collective: Receive,
        notify: Callable[[str], None],
    ) -> None:
        self.membership, self.lock = membership, lock
        self._run, self._node, self._store, self._relinker = run, run.node, store, relinker
        self._liveness, self._receive_collective, self._notify = Liveness(store), receive_collective, notify
        self._asking = Lock()  # keeps the node from beginning a round that it has offered for a link
        self._snapshot_requests: list[SimpleQueue[tuple[int, bytes]]] = []
        self._edges: list[RankEdge] = []  # whose threads may run
        self._threads: list[Thread] = []
        self._repairing: dict[int, Thread] = {}  # by neighbor, since a silent one takes long
        for edge in membership.open_edges:
            self._start(edge)
        relinker.listen(partial(self._start_thread, self._answer))

    def _start(self, edge: RankEdge) -> None:
        edge.start(self._receive, self._receive_collective)
        with self.lock:
            older = [old for old in self._edges if old.neighbor == edge.neighbor and not old.is_open]
            self._edges = [old for old in self._edges if old not in older] + [edge]
        for old in older:  # a host that has lost power never ends them
            old.abort()

    def _receive(self, edge: RankEdge, notice: Notice | None) -> None:
        with self.lock:
            self.membership.receive(edge, notice)

    def _start_thread(self, work: Callable[..., None], *arguments: object) -> Thread:
        thread = Thread(target=work, args=arguments, name="readmission", daemon=True)
        thread.start()
        with self.lock:
            self._threads = [*filter(Thread.is_alive, self._threads), thread]
        return thread

    def admit(self, round: int, rounds: int | None, take_snapshot: Callable[[], bytes]) -> list[RankEdge]:
        """Call `Membership.admit`, and take a snapshot if neighbors ask; threads send it, and call lost neighbors."""
        with self._asking, self.lock:
            edges = self.membership.admit(round, rounds)
            missing = self.membership.list_neighbors_to_ask() if self.membership.lost else []
        for neighbor in missing:
            if neighbor not in self._repairing or not self._repairing[neighbor].is_alive():
                self._repairing[neighbor] = self._start_thread(self._repair, neighbor)
        self._serve_snapshots(round, take_snapshot)
        return edges

    def stop_admitting(self) -> list[RankEdge]:
        """Call `Membership.stop_admitting`, and turn away those that ask for a snapshot."""
        with self._asking, self.lock:
            edges = self.membership.stop_admitting()
        self._serve_snapshots(NOT_NOW, bytes)
        return edges

    def _serve_snapshots(self, round: int, take_snapshot: Callable[[], bytes]) -> None:
        content = b""
        while self._snapshot_requests:
            content = content or take_snapshot()
            self._snapshot_requests.pop().put((round, content))

    def _answer(self, purpose: str, call: Call) -> None:
        try:
            with suppress(*_FAILURES):
                self._send_snapshot(call) if purpose == "snapshot" else self._accept_link(call)
        except ConfigError as error:
            self._notify(f"refused a link: {error}")

    def _send_snapshot(self, call: Call) -> None:
        with closing(SharedFramePool("decentral")) as pool, closing(self._relinker.answer(call, pool)[0]) as link:
            request: SimpleQueue[tuple[int, bytes]] = SimpleQueue()
            with self.lock:
                refusal = self.membership.find_refusal(call.node)
                self._snapshot_requests.append(request) if refusal is None else request.put((refusal, b""))
            round, content = request.get()
            for part in filter(None, (_PAIR.pack(round, len(content)), content)):
                send_bytes(link, part, self._run.allowed_s(len(part)))
            receive_bytes(link, 1, self._run.timeout_s)  # until the other end closes, so that nothing is cut off

    def _accept_link(self, call: Call) -> None:
        edge, timeout_s = RankEdge(call.node, *self._relinker.answer(call)), self._relinker.timeout_s
        first_round = NOT_NOW
        try:
            request = LinkRequest(*_REQUEST.unpack(receive_bytes(edge.control.link, _REQUEST.size, timeout_s)))
            with self.lock:
                answer = self.membership.answer_request(edge, request)
            first_round = answer.first_round
            send_bytes(edge.control.link, _ANSWER.pack(*answer), timeout_s)
        finally:
            self._start(edge) if first_round >= 0 else edge.abort()

    def come_back(self) -> Return:
        """Link with a first neighbor, as a new incarnation.

        Raises:
            ConfigError: the neighbors have another secret.
            ExcludedNodeError: the run is over, or no neighbor takes this node back.
        """
        deadline = monotonic() + self._relinker.connect_timeout_s
        membership, is_dead = self.membership, self._liveness.is_dead
        while (obstacle := self._find_obstacle(deadline)) is None:
            with self.lock:
                ways = membership.list_ways_back()
            for neighbor in sorted(ways, key=lambda j: (j != membership.guide, is_dead(j))):
                with suppress(*_FAILURES):
                    return self._come_back_through(neighbor)
            sleep(RETRY_INTERVAL_S)
        raise ExcludedNodeError(f"node {self._node} cannot come back: {obstacle}")

    def _find_obstacle(self, deadline: float) -> str | None:
        if self._store.check(["over"]):
            return "the run is over"
        if self.membership.quarantined.issuperset(self.membership.neighbors):
            return "all its neighbors have refused too many messages; see transport.max_refusals"
        if self.membership.guide is None and all(map(self._liveness.is_dead, range(self._run.nodes))):
            return "no other node is left"
        return "no neighbor has answered within transport.connect_timeout_s" if monotonic() > deadline else None

    def _come_back_through(self, neighbor: int) -> Return:
        keeps_state, keeps_model = self.membership.keeps_state, self.membership.guide is not None
        earliest, snapshot = (self.membership.round + 1, None) if keeps_state else self._fetch_snapshot(neighbor)
        first_round = self._request_link(neighbor, lambda _: self.membership.request_return(earliest))
        model = "its own model" if keeps_state or keeps_model else f"the model of node {neighbor}"
        self._notify(f"node {self._node} is back, with {model}")
        return Return(first_round, snapshot, keeps_model)

    def _repair(self, neighbor: int) -> None:
        with suppress(*_FAILURES):
            if not self.membership.is_left_out:
                self._request_link(neighbor, self.membership.request_link)

    def _call(self, purpose: str, neighbor: int, pool: FramePool | None = None) -> list[Link]:
        links: list[Link] = []
        try:
            links = self._relinker.call(purpose, neighbor, self._liveness.is_dead(neighbor), pool)
        finally:
            with self.lock:
                self.membership.note_call(neighbor, is_answered=bool(links))
        return links

    def _fetch_snapshot(self, neighbor: int) -> tuple[int, bytes]:
        with closing(SharedFramePool("decentral")) as pool, closing(self._call("snapshot", neighbor, pool)[0]) as link:
            round, size = _PAIR.unpack(receive_bytes(link, _PAIR.size, self._run.timeout_s))
            if round == NEVER:
                self.membership.quarantined.add(neighbor)
            if round < 0:
                raise BrokenLinkError("turned away")
            return round, receive_bytes(link, size, self._run.allowed_s(size))

    def _request_link(self, neighbor: int, build_request: Callable[[int], LinkRequest | None]) -> int:
        edge, timeout_s, answer = RankEdge(neighbor, *self._call("link", neighbor)), self._relinker.timeout_s, None
        with self._asking:
            with self.lock:
                request = build_request(neighbor)
            with suppress(BrokenLinkError):
                if request is not None:
                    send_bytes(edge.control.link, _REQUEST.pack(*request), timeout_s)
                    answer = LinkAnswer(*_ANSWER.unpack(receive_bytes(edge.control.link, _ANSWER.size, timeout_s)))
            with self.lock:
                is_linked = request is not None and self.membership.take_answer(edge, request, answer)
        if not is_linked:
            edge.abort()
            raise BrokenLinkError("turned away")
        self._start(edge)
        return edge.first_round

    def close(self, deadline: float) -> None:
        """Stop answering, and let neighbors read the last notices until a time of `monotonic`."""
        for edge in self._edges:
            edge.has_ended.wait(max(deadline - monotonic(), 0.0))
            edge.abort()
        if not self.membership.is_left_out:  # so that nodes that try to come back give up
            with suppress(RuntimeError):
                self._store.set("over", "1")
        self._relinker.stop_listening()
        deadline = monotonic() + 2 * self._relinker.timeout_s
        for thread in self._threads:
            thread.join(max(deadline - monotonic(), 0.0))
        self._relinker.close()
