"""How a rank that comes back, or has lost a neighbor, gets new links; its `Membership` decides on each of them.

Both ends work in threads of their own. A node that does not keep its state first gets that of its neighbors, by
`state_transfer.py`. The ranks of a node make each attempt together, through the same neighbor and for the same round.
"""

import json
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from functools import partial
from struct import Struct
from threading import Lock, Thread
from time import monotonic, sleep
from typing import Any

from torch.distributed import Store  # type: ignore[attr-defined]

from decentral.errors import ConfigError, ExcludedNodeError, LostNeighborError
from decentral.runtime.handover import Handover
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.store.timed_store import resolve_future
from decentral.runtime.transport.survival.control_links import RankEdge
from decentral.runtime.transport.survival.courier import Receive
from decentral.runtime.transport.survival.liveness import Liveness, Return
from decentral.runtime.transport.survival.membership import RETRY_INTERVAL_S, Membership
from decentral.runtime.transport.survival.notices import NEVER, NOT_NOW, LinkAnswer, LinkRequest, Notice
from decentral.runtime.transport.survival.relinking import Caller, Relinker, receive_bytes, send_bytes
from decentral.runtime.transport.survival.state_transfer import Copy, StateFetch, TurnedAwayError, serve_state
from decentral.runtime.transport.tcp.sealed_stream import SealedStream

MOST_HELPERS = 3
"""Further neighbors from which a node gets pieces of its state."""
NOTICE_S = 60.0
"""Seconds of attempts after which a line says so; the job may have ended meanwhile."""
_REQUEST = Struct("<qq?")
_ANSWER = Struct("<qqq")
_RETURN = "its return to the job"
_FAILURES = BrokenLinkError, LostNeighborError, OSError, RuntimeError  # the other end has failed again


class Readmission:
    """Both sides of the protocol at one rank.

    Args:
        lock: of all calls of the membership.
        store: of the job.
        receive_collective: takes the messages of collectives.
        notify: called with lines for the user.
        ranks: of this node.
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
        ranks: NodeRanks,
    ) -> None:
        self.membership = membership
        self.lock = lock
        self.ranks = ranks
        self._lead = 0  # rounds by which the ranks of this node ask for a later one, so that all get the same
        self._run = run
        self._node = run.node
        self._store = store
        self._relinker = relinker
        self._liveness = Liveness(store)
        self._receive_collective = receive_collective
        self._notify = notify
        self._asking = Lock()  # keeps the node from beginning a round that it has offered for a link
        self._copy_requests: list[tuple[Copy[Any], Future[Any]]] = []  # that wait for the end of a step
        self._serving: set[SealedStream] = set()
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

    def admit(self, round: int, rounds: int | None, hand_over: Callable[[], Handover]) -> list[RankEdge]:
        """Call `Membership.admit`, and copy what neighbors ask for; threads send it, and call lost neighbors."""
        with self._asking, self.lock:
            edges = self.membership.admit(round, rounds)
            missing = self.membership.list_neighbors_to_ask() if self.membership.lost else []
        for neighbor in missing:
            if neighbor not in self._repairing or not self._repairing[neighbor].is_alive():
                self._repairing[neighbor] = self._start_thread(self._repair, neighbor)
        handover = hand_over() if self._copy_requests else None
        while handover is not None and self._copy_requests:
            copy, outcome = self._copy_requests.pop()
            resolve_future(outcome, partial(copy, round, handover))
        return edges

    def stop_admitting(self) -> list[RankEdge]:
        """Call `Membership.stop_admitting`, and turn away those that ask for the node's state."""
        with self._asking, self.lock:
            edges = self.membership.stop_admitting()
        while self._copy_requests:
            self._copy_requests.pop()[1].set_exception(TurnedAwayError(NOT_NOW))
        return edges

    def _answer(self, caller: Caller) -> None:
        try:
            with suppress(*_FAILURES):
                self._serve_state(caller) if caller.wants_state else self._accept_link(caller)
        except ConfigError as error:
            self._notify(f"refused a link: {error}")

    def _serve_state(self, caller: Caller) -> None:
        def request_copy(copy: Copy[Any]) -> Future[Any]:
            outcome: Future[Any] = Future()
            with self.lock:
                if (refusal := self.membership.find_refusal(caller.node)) is None:
                    self._copy_requests.append((copy, outcome))
                else:
                    outcome.set_exception(TurnedAwayError(refusal))
            return outcome

        with closing(SealedStream(caller.ends[0], self._run.timeout_s)) as stream:
            self._serving.add(stream)
            try:
                serve_state(stream, request_copy)
            finally:
                self._serving.discard(stream)

    def _accept_link(self, caller: Caller) -> None:
        edge = RankEdge(caller.node, *self._relinker.answer(caller))
        timeout_s = self._relinker.timeout_s
        first_round = NOT_NOW
        try:
            request = LinkRequest(*_REQUEST.unpack(receive_bytes(edge.control.link, _REQUEST.size, timeout_s)))
            with self.lock:
                answer = self.membership.answer_request(edge, request)
            first_round = answer.first_round
            send_bytes(edge.control.link, _ANSWER.pack(*answer), timeout_s)
        finally:
            self._start(edge) if first_round >= 0 else edge.abort()

    def come_back(self, own: Handover) -> Return:
        """Link with a first neighbor, as a new incarnation.

        Args:
            own: the node's present state, of which it need not get again what is constant and the same.

        Raises:
            ExcludedNodeError: the run is over, or no neighbor takes this node back.
        """
        began = monotonic()
        self._lead = 0
        fetch = StateFetch(self._node, own, self._call_for_state, self._notify)
        has_told = False
        while True:
            since_s = max(began, fetch.progressed_at)
            timeout_s = self._relinker.connect_timeout_s
            if not has_told and monotonic() > since_s + NOTICE_S:
                has_told = True
                self._notify(f"node {self._node} finds no neighbor to come back to, and tries for {timeout_s:g} s")
            obstacle = self._find_obstacle(since_s + timeout_s)
            if not self.ranks.any(_RETURN, obstacle is None):
                raise ExcludedNodeError(f"node {self._node} cannot come back: {obstacle}")
            ways, living = json.loads(self.ranks.broadcast_bytes(_RETURN, json.dumps(self._list_ways()).encode()))
            for neighbor in ways:
                with suppress(*_FAILURES):
                    return self._come_back_through(neighbor, fetch, [j for j in living if j != neighbor][:MOST_HELPERS])
            sleep(RETRY_INTERVAL_S)

    def _list_ways(self) -> tuple[list[int], list[int]]:
        """Return the neighbors to ask for a link, the best first, and those that may send pieces of the state."""
        membership = self.membership
        is_dead = self._liveness.is_dead
        with self.lock:
            ways = membership.list_ways_back()
        living = [neighbor for neighbor in ways if not is_dead(neighbor) and membership.guide is None]
        return sorted(ways, key=lambda j: (j != membership.guide, is_dead(j))), living

    def _find_obstacle(self, deadline: float) -> str | None:
        if self._store.check(["over"]):
            return "the run is over"
        if self.membership.quarantined.issuperset(self.membership.neighbors):
            return "all its neighbors have refused too many messages; see transport.max_refusals"
        if self.membership.guide is None and all(map(self._liveness.is_dead, range(self._run.nodes))):
            return "no other node is left"
        return "no neighbor has answered within transport.connect_timeout_s" if monotonic() > deadline else None

    def _come_back_through(self, neighbor: int, fetch: StateFetch, helpers: list[int]) -> Return:
        keeps_state = not self.ranks.any(_RETURN, not self.membership.keeps_state)
        keeps_model = self.ranks.any(_RETURN, self.membership.guide is not None)
        earliest = self.membership.round + 1
        snapshot = None
        if not keeps_state:
            earliest, snapshot = self._fetch_state(neighbor, fetch, helpers)
            if self.ranks.size > 1:  # again what is small, which has aged while the slowest rank got its pieces
                earliest, snapshot = self._fetch_state(neighbor, fetch, helpers)
        first_round = self._link_all_ranks(neighbor, int(self.ranks.max(_RETURN, earliest)))
        model = "its own model" if keeps_state or keeps_model else f"the model of {fetch.name_sources(neighbor)}"
        self._notify(f"node {self._node} is back, with {model}")
        return Return(first_round, snapshot, keeps_model)

    def _fetch_state(self, neighbor: int, fetch: StateFetch, helpers: list[int]) -> tuple[int, Handover]:
        with self.ranks.fail_together(_RETURN, *_FAILURES):
            try:
                return fetch.run(neighbor, helpers)
            except TurnedAwayError as error:
                if error.refusal == NEVER:
                    self.membership.quarantined.add(neighbor)
                raise

    def _link_all_ranks(self, neighbor: int, earliest: int) -> int:
        """Return the first round of the node's new links; leave again unless each of its ranks has one for that."""
        earliest += self._lead
        first_round = NOT_NOW
        with suppress(*_FAILURES):
            first_round = self._request_link(neighbor, lambda _: self.membership.request_return(earliest))
        (first_rounds,) = self.ranks.agree(_RETURN, first_round)
        if min(first_rounds) == max(first_rounds) >= 0:
            return first_round
        if min(first_rounds) >= 0:  # the neighbor has gone on between the ranks' requests
            self._lead = 2 * (self._lead + int(max(first_rounds)) - earliest)
        if first_round >= 0:
            with self.lock:
                self.membership.leave("its ranks could not come back at the same time")
                self.membership.drop_all()
        raise BrokenLinkError("turned away")

    def _repair(self, neighbor: int) -> None:
        with suppress(*_FAILURES):
            if not self.membership.is_left_out:
                self._request_link(neighbor, self.membership.request_link)

    @contextmanager
    def _note_call(self, neighbor: int) -> Iterator[None]:
        """Tell the membership whether the call within the context has reached a neighbor."""
        is_answered = False
        try:
            yield
            is_answered = True
        finally:
            with self.lock:
                self.membership.note_call(neighbor, is_answered)

    def _call_for_state(self, neighbor: int) -> SealedStream:
        with self._note_call(neighbor):
            return self._relinker.call_for_state(neighbor, self._liveness.is_dead(neighbor))

    def _request_link(self, neighbor: int, build_request: Callable[[int], LinkRequest | None]) -> int:
        with self._note_call(neighbor):
            edge = RankEdge(neighbor, *self._relinker.call_for_links(neighbor, self._liveness.is_dead(neighbor)))
        timeout_s = self._relinker.timeout_s
        answer = None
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
        for stream in self._serving.copy():
            stream.close()
        deadline = monotonic() + 2 * self._relinker.timeout_s
        for thread in self._threads:
            thread.join(max(deadline - monotonic(), 0.0))
        self._relinker.close()
