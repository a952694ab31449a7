"""What the driver of a real rank sees of its neighbors under `survive`. The node's `Membership` makes the decisions.

The thread that steps calls most of the methods here, and a thread named `heartbeat` calls `Membership.tick`. Every call
of the membership holds one lock, which the threads of the control links and of `Readmission` share.
"""

import json
from collections.abc import Callable, Collection, Mapping
from threading import Event, Thread
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from decentral.config import Transport
from decentral.interface.peer import Payload
from decentral.runtime.handover import Handover, Return
from decentral.runtime.survival.protocol.activity import RESPONSE_S
from decentral.runtime.survival.protocol.liveness import Recorder
from decentral.runtime.survival.protocol.rank_edge import RankEdge
from decentral.runtime.survival.protocol.readmission import Readmission
from decentral.runtime.survival.protocol.round_agreement import RoundAgreement
from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.frames import FrameError, RunInfo
from decentral.runtime.transport.links import CLOSED, FOR_EVER_S, NO_ANSWER, Finish, Link
from decentral.runtime.transport.neighbors import ExchangeId, Neighbors, Operation
from decentral.runtime.transport.payload_checks import check_values
from decentral.runtime.vital_threads import make_vital


class SurvivingNeighbors(Neighbors):
    """The neighbors of one rank in a run that survives failures. Methods without a docstring have one in `Neighbors`.

    Args:
        readmission: makes new links; it also holds the node's membership and its lock.

    Attributes:
        bridges: weights of the links around missing neighbors, by the node at the other end.
        recorder: tells the user and the job's store what the membership has decided.
        agreement: agrees with the other nodes on the round of a checkpoint.
        before_close: called while the links are still open.
    """

    def __init__(
        self,
        run: RunInfo,
        links: Links,
        transport: Transport,
        readmission: Readmission,
        recorder: Recorder,
    ) -> None:
        self._membership = readmission.membership
        self._lock = readmission.lock
        self.readmission = readmission
        super().__init__(run, links)
        self.lost = self._membership.lost  # the same set, not a copy
        self.recorder = recorder
        self.bridges = self._membership.bridges.weights
        self.agreement = RoundAgreement(run.nodes, self._membership, self._lock, transport.timeout_s)
        self._membership.on_proposal = self.agreement.receive
        self.before_close: Callable[[], None] = lambda: None
        self._max_magnitude = transport.max_magnitude
        self._is_closing = Event()
        self._heartbeat_thread = Thread(target=make_vital(self._tick), name="heartbeat", daemon=True)
        self._heartbeat_thread.start()

    @property
    def round(self) -> int:
        return self._membership.round

    @round.setter
    def round(self, round: int) -> None:
        self._membership.round = round

    @property
    def is_evicted(self) -> bool:
        return self._membership.is_evicted

    @property
    def version(self) -> int:
        """The version of the latest rumor about this node, which rises whenever it goes or rejoins."""
        return self._membership.version

    def _tick(self) -> None:
        while True:
            with self._lock:
                self._membership.tick()
            if self._is_closing.wait(self._membership.tick_s):
                return

    def set_stepping(self, is_stepping: bool) -> None:
        """Record the beginning or end of a step; only in a step can the node lag."""
        with self._lock:
            self._membership.activity.set_stepping(is_stepping)

    def lose(self, neighbor: int, reason: str, operation: Operation) -> None:
        if neighbor not in self.lost:
            edge = self._membership.edges[neighbor]
            _wait_for_notices(edge)
            if edge.has_failed:
                self.recorder.find_failure()  # waits until the cause is in the store, so that the error names it
                super().lose(neighbor, reason, operation)  # raises
            with self._lock:
                self._membership.lose(neighbor, reason)

    def announce(self, neighbor: int, link: Link, reason: str) -> None:
        edge = self._membership.edges[neighbor]
        if edge.link is link:  # otherwise the broken link has been replaced already
            _wait_for_notices(edge)
            with self._lock:
                self._membership.give_up(edge, reason)

    def refuse(self, faults: Mapping[int, str], others: int = 0) -> None:
        with self._lock:
            self._membership.refuse(faults, others)

    def give_up_others(self, nodes: Collection[int], reason: str) -> None:
        """Go on without the neighbors that are not among `nodes`."""
        with self._lock:
            for edge in self._membership.open_edges:
                if edge.neighbor not in nodes:
                    self._membership.give_up(edge, reason)

    def review_links(self, *, gives_up_stuck: bool = False) -> None:
        """Go on without the neighbors that are gone, for a method whose messages would not tell; raises as `lose`."""
        with self._lock:
            current = {self._membership.edges[node] for node in self._membership.edges.keys() - self.lost}
            edges = [] if self.is_evicted else [*current.union(self._membership.open_edges)]
        for edge in edges:
            is_stuck = gives_up_stuck and edge.heartbeat.is_stuck
            if is_stuck or not (edge.is_open and edge.is_heard) or edge.departure or edge.collective.has_ended.is_set():
                if not (is_stuck or edge.departure):
                    _wait_for_notices(edge)
                with self._lock:
                    self._membership.give_up(edge, None if edge.departure else NO_ANSWER if is_stuck else CLOSED)
                if edge in current:
                    self.lose(edge.neighbor, CLOSED, Operation("an average of gradients", monotonic()))

    def drop_all(self) -> None:
        """Close all links, whose neighbors then go on without this node."""
        with self._lock:
            self._membership.drop_all()

    def check_payload(self, payload: Payload, own: Payload) -> None:
        try:
            numbers = self.decode(payload, self.round)
        except ValueError as error:
            raise FrameError(str(error)) from error
        is_compressed = numbers is not payload
        # The node's own compressed message is no measure of size: it may be for another edge, or empty.
        reference = (torch.ones((), device="cpu"),) * len(numbers) if is_compressed else own
        check_values(numbers, reference, self._max_magnitude)

    def begin_exchange(self, exchange: ExchangeId) -> None:
        with self._lock:
            self._membership.begin_exchange(exchange)

    def wait(self, neighbor: int, finish: Finish, exchange: ExchangeId, period: tuple[float, float]) -> Tensor | None:
        began_s, deadline_s = period
        with self._lock:
            self._membership.begin_wait(neighbor, exchange, deadline_s - began_s)
        is_complete = False
        try:
            frame = finish(FOR_EVER_S)  # the membership ends a wait in vain by closing the link
            is_complete = True
        finally:
            with self._lock:
                self._membership.end_wait(is_complete)
        return frame

    def leave(self, reason: str, *, needs_state: bool = False) -> None:
        """Let the others go on without this node, unless they do already.

        Args:
            needs_state: whether the node must rejoin with a neighbor's state, even if it has already left for
                lagging, after which it would keep its own.
        """
        with self._lock:
            self._membership.leave(reason)
            if needs_state:
                self._membership.keeps_state = False

    def leave_together(self) -> bool:
        """Leave if any rank of this node is evicted, and return whether one is. All ranks of the node call this."""
        ranks = self.readmission.ranks
        membership = self._membership
        with self._lock:
            is_evicted = membership.is_evicted
            departure = membership.departure
            guide = membership.guide
        if ranks.size == 1:
            return is_evicted
        are_evicted, guides = ranks.agree("a step", is_evicted, -1 if guide is None else guide)
        if not any(are_evicted):
            return False
        departures = ranks.gather_bytes("a step", json.dumps(departure).encode())
        with self._lock:
            membership.leave_too(*json.loads(departures[are_evicted.index(True)]))
            membership.guide = None if max(guides) < 0 else int(max(guides))
        return True

    def find_component(self) -> tuple[int, ...]:
        """Return this node and the nodes that train together with it. Any thread may call this."""
        with self._lock:
            return self._membership.find_component()

    def list_living(self) -> dict[int, int]:
        """Return what `Membership.list_living` does. Any thread may call this."""
        with self._lock:
            return self._membership.list_living()

    def update_standing(self, **fields: Any) -> None:
        """Replace fields of the `Standing` of this node's part. Any thread may call this."""
        with self._lock:
            policy = self._membership.policy
            policy.standing = policy.standing._replace(**fields)

    def take_lead(self, resumed_step: int) -> None:
        """Let a node that is evicted go on with a checkpoint that is newer than the job; the others then follow."""
        self.stop_admitting()
        with self._lock:
            self._membership.drop_all()
            self._membership.take_lead(resumed_step)

    def pop_lost_neighbors(self) -> list[int]:
        """Return the neighbors lost since the last call, which the method is to forget before its next step."""
        with self._lock:
            return self._membership.pop_lost_neighbors()

    def admit(self, round: int, rounds: int | None, hand_over: Callable[[], Handover]) -> None:
        """Help neighbors to rejoin, and begin to use the new links that are due. Call this between steps.

        Args:
            round: the next round; in an asynchronous run, the number of the segment.
            rounds: number of rounds of the run; None in an asynchronous run.
            hand_over: returns the node's state; called only if a neighbor has asked for it.
        """
        self._use_links(self.readmission.admit(round, rounds, hand_over))

    def stop_admitting(self) -> None:
        """Link with no further neighbor until the next `admit`."""
        self._use_links(self.readmission.stop_admitting())

    def _use_links(self, edges: list[RankEdge]) -> None:
        for edge in edges:
            self.links[edge.neighbor] = edge.link
            self.link_groups[0].links[edge.neighbor] = edge.link

    def rejoin(self, present_state: Handover) -> Return:
        """Drop all links of a node that is evicted, and wait until a neighbor has taken it back.

        Raises:
            ExcludedNodeError: the run is over, or no neighbor takes this node back.
        """
        self.stop_admitting()
        self.drop_all()
        return self.readmission.rejoin(present_state)

    def close(self) -> None:
        self.before_close()
        self.stop_admitting()
        failure = self.recorder.find_failure()
        with self._lock:
            if failure is not None:
                for edge in self._membership.open_edges:
                    edge.send(failure)
            self._membership.drop_all()
        self._is_closing.set()
        self._heartbeat_thread.join()
        self.recorder.flush()
        self.readmission.close(monotonic() + RESPONSE_S)
        super().close()


def _wait_for_notices(edge: RankEdge) -> None:
    """Wait until the neighbor of a broken link has said why it closed it; it may have left this node out."""
    if edge.is_open:
        edge.has_ended.wait(RESPONSE_S)
