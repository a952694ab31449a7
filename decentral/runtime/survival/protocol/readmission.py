"""The protocol by which a rank gets new links when it rejoins or has lost a neighbor. Its `Membership` decides.

A node that rejoins does so in the thread that steps (`rejoin`). Unless it keeps its state, it first fetches that
of its neighbors (`state_transfer.py`). The ranks of a node make each attempt together, through the same neighbor and
for the same round. Threads named `readmission` answer calls, and call lost neighbors while the node trains.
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
from decentral.runtime.coordination.ending import Ending
from decentral.runtime.events import NodeEvent
from decentral.runtime.handover import Handover, Return
from decentral.runtime.survival.protocol.link_policy import RETRY_INTERVAL_S
from decentral.runtime.survival.protocol.liveness import Liveness
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import LinkAnswer, LinkRequest, Notice, describe_return
from decentral.runtime.survival.protocol.rank_edge import RankEdge
from decentral.runtime.survival.protocol.relinking import Caller, Relinker, receive_bytes, send_bytes
from decentral.runtime.transport.control_links import Receive
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.state_transfer import (
    MOST_HELPERS,
    NEVER,
    NOT_NOW,
    Copy,
    StateFetch,
    TurnedAwayError,
    serve_state,
)
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.store.timed_store import resolve_future
from decentral.runtime.transport.tcp.encrypted_stream import RECORD_BYTES, EncryptedStream

NOTICE_S = 60.0
"""Seconds of failed attempts to rejoin after which the user is told; the job may have ended meanwhile."""
_REQUEST = Struct("<qq?q?")  # a LinkRequest
_ANSWER = Struct("<qqqq")  # a LinkAnswer
_RETURN = "its return to the job"  # the `place` of all collectives of the node's ranks here
FAILURES = BrokenLinkError, LostNeighborError, OSError, StoreError  # an attempt fails, and a later one may not


class Readmission:
    """One rank's part in the protocol, both as the node that asks and as the node that answers.

    Args:
        lock: held during every call of the membership.
        receive_collective: handles the messages of each edge's link for collectives.
        store: the job's store.
        ending: tells whether the job still trains.
        notify: called with lines for the user.
        ranks: the ranks of this node.
    """

    def __init__(
        self,
        run: RunInfo,
        membership: Membership[RankEdge],
        lock: Lock,
        receive_collective: Receive,
        store: Store,
        ending: Ending,
        relinker: Relinker,
        notify: Callable[[NodeEvent], None],
        ranks: NodeRanks,
    ) -> None:
        self.membership = membership
        self.lock = lock
        self.ranks = ranks
        self._extra_rounds = 0  # added to the round that the node's ranks ask for, so that all are granted the same
        self.run = run
        self._node = run.node
        self._ending = ending
        self._relinker = relinker
        self._liveness = Liveness(store)
        self._receive_collective = receive_collective
        self._notify = notify
        self._asking = Lock()  # keeps the node from beginning a round that it has offered for a link
        self._copy_requests: list[tuple[Copy[Any], Future[Any]]] = []  # that wait for the end of a step
        self._serving: set[EncryptedStream] = set()  # streams over which neighbors fetch this node's state
        self._edges: list[RankEdge] = []  # whose threads may run
        self._threads: list[Thread] = []
        self._repairing: dict[int, Thread] = {}  # one for each neighbor, since calling a silent one takes long
        for edge in membership.open_edges:
            self._start_edge(edge)
        relinker.listen(partial(self._start_thread, self._answer))

    def _start_edge(self, edge: RankEdge) -> None:
        """Start the threads of an edge, and end those of closed edges to the same neighbor."""
        edge.start(self._receive, self._receive_collective)
        with self.lock:
            older = [old for old in self._edges if old.neighbor == edge.neighbor and not old.is_open]
            self._edges = [old for old in self._edges if old not in older] + [edge]
        for old in older:  # a neighbor whose host has lost power never closes them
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
        """Call `Membership.admit`, start calls to lost neighbors, and copy the state that neighbors ask for."""
        with self._asking, self.lock:
            edges = self.membership.admit(round, rounds)
        self.call_missing()
        handover = hand_over() if self._copy_requests else None
        while handover is not None and self._copy_requests:
            copy, outcome = self._copy_requests.pop()
            resolve_future(outcome, partial(copy, round, handover))
        return edges

    def call_missing(self) -> None:
        """Start the calls to lost neighbors that are due."""
        with self.lock:
            missing = self.membership.list_neighbors_to_ask() if self.membership.lost else []
        for neighbor in missing:
            if neighbor not in self._repairing or not self._repairing[neighbor].is_alive():
                self._repairing[neighbor] = self._start_thread(self._repair, neighbor)

    def stop_admitting(self) -> list[RankEdge]:
        """Call `Membership.stop_admitting`, and turn away the neighbors that wait for the node's state."""
        with self._asking, self.lock:
            edges = self.membership.stop_admitting()
        while self._copy_requests:
            _, outcome = self._copy_requests.pop()
            outcome.set_exception(TurnedAwayError(NOT_NOW))
        return edges

    def _answer(self, caller: Caller) -> None:
        """Answer a call, in a thread of its own."""
        try:
            with suppress(*FAILURES):
                if caller.wants_state:
                    self._serve_state(caller)
                else:
                    self._accept_link(caller)
        except ConfigError as error:
            self._notify(NodeEvent(f"rejected a link: {error}", "link_refused"))

    def _serve_state(self, caller: Caller) -> None:
        def request_copy(copy: Copy[Any]) -> Future[Any]:
            outcome: Future[Any] = Future()
            with self.lock:
                if (refusal := self.membership.policy.find_refusal(caller.node)) is None:
                    self._copy_requests.append((copy, outcome))
                else:
                    outcome.set_exception(TurnedAwayError(refusal))
            return outcome

        with closing(EncryptedStream(caller.ends[0], self.run.allowed_s(RECORD_BYTES))) as stream:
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
            content = receive_bytes(edge.control.link, _REQUEST.size, timeout_s)
            request = LinkRequest(*_REQUEST.unpack(content))
            with self.lock:
                answer = self.membership.answer_request(edge, request)
            first_round = answer.first_round
            send_bytes(edge.control.link, _ANSWER.pack(*answer), timeout_s)
        finally:
            if first_round >= 0:  # the membership has the edge, even if the answer could not be sent
                self._start_edge(edge)
            else:
                edge.abort()

    def rejoin(self, present_state: Handover) -> Return:
        """Try the neighbors in turn until one of them links with this node, which then is a new incarnation.

        Args:
            present_state: the node's state. Its constant tensors are fetched only if the neighbors' differ.

        Raises:
            ExcludedNodeError: the run is over, or no neighbor takes this node back.
        """
        began = monotonic()
        self._extra_rounds = 0
        fetch = StateFetch(self._node, present_state, self._call_for_state, self._notify)
        has_told = False
        while True:
            since_s = max(began, fetch.progressed_at)
            timeout_s = self._relinker.connect_timeout_s
            if not has_told and monotonic() > since_s + NOTICE_S:
                has_told = True
                line = (
                    f"node {self._node} finds no neighbor through which to rejoin, and keeps trying for {timeout_s:g} s"
                )
                self._notify(NodeEvent(line))
            obstacle = self._find_obstacle(since_s + timeout_s)
            if not self.ranks.any(_RETURN, obstacle is None):
                raise ExcludedNodeError(f"node {self._node} cannot rejoin: {obstacle}")
            candidates = json.dumps(self._list_candidates()).encode()
            neighbors, sources = json.loads(self.ranks.broadcast_bytes(_RETURN, candidates))  # the first rank's
            for neighbor in neighbors:
                helpers = [source for source in sources if source != neighbor][:MOST_HELPERS]
                with suppress(*FAILURES):
                    return self._rejoin_through(neighbor, fetch, helpers)
            sleep(RETRY_INTERVAL_S)

    def _list_candidates(self) -> tuple[list[int], list[int]]:
        """Return the nodes to ask for a link, the best first, and the nodes that may send pieces of the state."""
        membership = self.membership
        is_dead = self._liveness.is_dead
        with self.lock:
            neighbors = membership.list_ways_back()
        # With a guide, the other neighbors are in the part of the graph that is behind.
        sources = [neighbor for neighbor in neighbors if not is_dead(neighbor) and membership.guide is None]
        return sorted(neighbors, key=lambda neighbor: (neighbor != membership.guide, is_dead(neighbor))), sources

    def _find_obstacle(self, deadline: float) -> str | None:
        """Return why the node cannot rejoin any more; None if it should go on trying."""
        if self._ending.is_training_over():
            return "the run is over"
        if self.membership.quarantined.issuperset(self.membership.neighbors):
            return "all its neighbors have rejected too many messages; see transport.max_refusals"
        others = (node for node in range(self.run.nodes) if node != self._node)
        if self.membership.guide is None and all(map(self._liveness.has_ended, others)):
            return "no other node is left"
        return "no neighbor has answered within transport.connect_timeout_s" if monotonic() > deadline else None

    def _rejoin_through(self, neighbor: int, fetch: StateFetch, helpers: list[int]) -> Return:
        """Make one attempt to rejoin; raises one of `FAILURES` at all ranks of the node if it fails."""
        keeps_state = not self.ranks.any(_RETURN, not self.membership.keeps_state)
        keeps_model = self.ranks.any(_RETURN, self.membership.keeps_model)
        earliest = self.membership.round + 1
        snapshot = None
        if not keeps_state:
            earliest, snapshot = self._fetch_state(neighbor, fetch, helpers)
            if self.ranks.size > 1:  # the head again, which has aged while the slowest rank got its pieces
                earliest, snapshot = self._fetch_state(neighbor, fetch, helpers)
        first_round = self._link_all_ranks(neighbor, int(self.ranks.max(_RETURN, earliest)))
        model = "its own model" if keeps_state or keeps_model else f"the model of {fetch.name_sources(neighbor)}"
        self._notify(describe_return(self._node, model))
        return Return(first_round, snapshot, keeps_model)

    def _fetch_state(self, neighbor: int, fetch: StateFetch, helpers: list[int]) -> tuple[int, Handover]:
        with self.ranks.fail_together(_RETURN, *FAILURES):
            try:
                return fetch.run(neighbor, helpers)
            except TurnedAwayError as error:
                if error.refusal == NEVER:
                    self.membership.quarantined.add(neighbor)
                raise

    def _link_all_ranks(self, neighbor: int, earliest: int) -> int:
        """Link each rank of this node with its counterpart in a neighbor, and return the first round of the links.

        Raises:
            BrokenLinkError: not all ranks were granted the same round. Those that were granted one have left again.
        """
        earliest += self._extra_rounds
        first_round = NOT_NOW
        with suppress(*FAILURES):
            first_round = self._request_link(neighbor, lambda _: self.membership.request_return(earliest))
        (first_rounds,) = self.ranks.agree(_RETURN, first_round)
        if min(first_rounds) == max(first_rounds) >= 0:
            return first_round
        if min(first_rounds) >= 0:  # the neighbor has gone on between the ranks' requests
            self._extra_rounds = 2 * (self._extra_rounds + int(max(first_rounds)) - earliest)
        if first_round >= 0:
            with self.lock:
                self.membership.leave("its ranks could not rejoin at the same time")
                self.membership.drop_all()
        raise BrokenLinkError("turned away")

    def _repair(self, neighbor: int) -> None:
        """Try once to link with a lost neighbor or the end of a bridge, in a thread of its own."""
        with suppress(*FAILURES):
            if not self.membership.is_evicted:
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

    def _call_for_state(self, neighbor: int) -> EncryptedStream:
        with self._note_call(neighbor):
            return self._relinker.call_for_state(neighbor, self._liveness.is_dead(neighbor))

    def _request_link(self, neighbor: int, build_request: Callable[[int], LinkRequest | None]) -> int:
        """Call a neighbor, ask it for a link, and return the link's first round; raises one of `FAILURES`."""
        with self._note_call(neighbor):
            links = self._relinker.call_for_links(neighbor, self._liveness.is_dead(neighbor))
            edge = RankEdge(neighbor, *links)
        timeout_s = self._relinker.timeout_s
        answer = None
        with self._asking:
            with self.lock:
                request = build_request(neighbor)
            if request is not None:
                with suppress(BrokenLinkError):  # `answer` stays None
                    send_bytes(edge.control.link, _REQUEST.pack(*request), timeout_s)
                    content = receive_bytes(edge.control.link, _ANSWER.size, timeout_s)
                    answer = LinkAnswer(*_ANSWER.unpack(content))
            with self.lock:
                is_linked = request is not None and self.membership.take_answer(edge, request, answer)
        if not is_linked:
            edge.abort()
            raise BrokenLinkError("turned away")
        self._start_edge(edge)
        return edge.first_round

    def close(self, deadline: float) -> None:
        """Stop answering calls. Neighbors may read the last notices until `deadline`, a time of `monotonic`."""
        for edge in self._edges:
            edge.has_ended.wait(max(deadline - monotonic(), 0.0))
            edge.abort()
        if not self.membership.is_evicted and self.membership.policy.standing.is_job:
            with suppress(StoreError):  # the store may have ended already
                self._ending.report_last_step()
        self._relinker.stop_listening()
        for stream in self._serving.copy():
            stream.close()
        deadline = monotonic() + 2 * self._relinker.timeout_s
        for thread in self._threads:
            thread.join(max(deadline - monotonic(), 0.0))
        self._relinker.close()
