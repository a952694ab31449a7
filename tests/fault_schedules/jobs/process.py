"""The process of a simulated rank: its threads besides the script, and how it makes and loses links."""

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

import torch

from decentral.interface.effects import SENDER_DIED, Message
from decentral.interface.peer import Peer
from decentral.runtime.coordination.meeting import LOOK_S, Meeting, Members, Outcome, Place
from decentral.runtime.coordination.quorum import Quorum
from decentral.runtime.coordination.reporter import REPORT_EVERY_S
from decentral.runtime.coordination.reports import Report, Reports
from decentral.runtime.transport.links import CLOSED
from decentral.runtime.transport.survival.edges import Listener
from decentral.runtime.transport.survival.link_policy import RETRY_INTERVAL_S
from decentral.runtime.transport.survival.membership import Membership
from decentral.runtime.transport.survival.notices import LinkRequest, Rumor
from tests.fault_schedules.jobs.hosts import Host
from tests.fault_schedules.jobs.links import Link
from tests.fault_schedules.jobs.schedule import CONNECT_S
from tests.fault_schedules.kernel import Node

if TYPE_CHECKING:
    from tests.fault_schedules.jobs.run import Job

T = TypeVar("T")
Script = Generator[float | None, None, T]
"""Yields the seconds for which it is busy, or None to wait for a message and at most `LOOK_S`."""
SIZE = 4


class CannotReturnError(Exception):
    """Ends a rank that is left out, as exit code 4 does."""


@dataclass
class State:
    """Where a node's training is. `origin` is the step of the checkpoint from which its model descends."""

    loop: int
    step: int
    origin: int


class Process(Listener):
    """A rank's membership and its report, which go on while its script computes or hangs.

    Attributes:
        companions: the nodes that the latest average covers; empty if this node has missed it.
        streamer: the node of the streams; None in rounds.
        is_in_loop: whether the script is in a loop of steps, between which it gives its state to others.
        has_just_returned: whether the node has come back, and has not stepped since.
    """

    def __init__(self, network: "Job", host: Host, state: State) -> None:
        self.network, self.host, self.node, self.state = network, host, host.number, state
        schedule = self.schedule = network.schedule
        self.reports = Reports(host.store, 0, len(schedule.graph))
        self.report = Report(str(self.node))
        self.quorum = Quorum(host.store, network.starting)
        self.membership = Membership[Link](self.node, network.directed, schedule.transport, lambda: network.now_s, self)
        self.is_alive = True
        self.is_waiting = self.is_in_loop = self.has_just_returned = False
        self.companions: tuple[int, ...] = ()
        self.streamer: Node | None = None
        self.wake: Callable[[], None] = lambda: None
        self.start_streams()
        network.call_at(network.now_s, self._tick)
        network.call_at(network.now_s, self._send_report)

    def on_rumor(self, rumor: Rumor) -> None:
        self.host.liveness.record(rumor, is_certain=rumor.node == self.node and rumor.is_gone)

    def _tick(self) -> None:
        if self.is_alive:
            self.membership.tick()
            self.network.call_at(self.network.now_s + self.membership.tick_s, self._tick)

    def _send_report(self) -> None:
        if not self.is_alive:
            return
        if not self.membership.is_left_out:
            cohort, policy = self.membership.find_cohort(), self.membership.policy
            if cohort[0] == self.node:
                self.quorum.follow(cohort, self.network.now_s)
            policy.standing = policy.standing._replace(is_job=self.quorum.is_reached(cohort))
        self.report.number += 1
        self.report.steps = self.state.step
        self.reports.write(self.node, self.report)
        self.network.watch_part(self)
        self.network.call_at(self.network.now_s + REPORT_EVERY_S, self._send_report)

    def end(self) -> None:
        """End the process; its links close, unless its host is off."""
        self.is_alive = False
        if self.streamer is not None:
            self.streamer.is_dead = True
        for link in self.membership.open_edges:
            link.close()

    def start_streams(self) -> None:
        """Give the streams a new state, with the node's model and without any neighbor."""
        if (mixer := self.network.mixer) is not None:
            x = torch.zeros(SIZE, dtype=torch.float64) if self.streamer is None else self.streamer.x
            if self.streamer is not None:
                self.streamer.is_dead = True
            lost = set(self.membership.neighbors)
            peer = Peer(self.node, len(self.schedule.graph), None, round=self.state.step, survives=True, lost=lost)  # type: ignore[arg-type]
            self.streamer = Node(self.node, x, peer, mixer.init(x, peer), lost)

    def see_link(self, link: Link) -> None:
        """Pass on to the streams what has arrived over a link, and wake the script."""
        if not (self.is_alive and link.is_used):
            return
        if (streamer := self.streamer) is not None:
            streamer.inbox += link.unread
            link.unread.clear()
            if link.is_broken and streamer.responder is None:
                streamer.lost.add(link.neighbor)
            elif link.is_broken:
                streamer.inbox.append((Message(link.neighbor, SENDER_DIED, ()), None))
            self.network.read_inbox(streamer)
        self.wake()

    def use_links(self, links: list[Link]) -> None:
        for link in links:
            link.is_used = True
            if self.streamer is not None:
                self.streamer.lost.discard(link.neighbor)
            self.see_link(link)

    def list_links(self) -> list[Link]:
        """Return the links that the node uses, after losing those that are broken and read to their end."""
        membership = self.membership
        for link in [*membership.edges.values()]:
            if link.is_broken and not link.unread:
                membership.lose(link.neighbor, CLOSED)
        return [link for link in membership.edges.values() if link.neighbor not in membership.lost]

    def admit(self, round: int, rounds: int | None) -> None:
        """Use the new links that are due, and ask lost neighbors for one."""
        self.membership.round = round
        self.list_links()
        self.use_links(self.membership.admit(round, rounds))
        for neighbor in self.membership.list_neighbors_to_ask():
            if (other := self._call(neighbor)) and (request := self.membership.request_link(neighbor)):
                self._ask(other, request)

    def _call(self, neighbor: int) -> "Process | None":
        hosts = [host for host in self.network.list_reachable(self.host) if host.number == neighbor]
        other = hosts[0].rank if hosts and hosts[0].rank is not None and hosts[0].rank.is_alive else None
        self.membership.note_call(neighbor, other is not None)
        return other

    def _ask(self, other: "Process", request: LinkRequest) -> Link | None:
        link = Link.build(self, other)
        took_part = not other.membership.is_left_out
        answer = other.membership.answer_request(link.other, request)
        if took_part and other.membership.is_left_out:
            self.network.see_yield(other, self)
        return link if self.membership.take_answer(link, request, answer) else None

    def come_back(self) -> Script[None]:
        """Ask the neighbors in turn to take this node back, and take the state of the one that does."""
        membership, liveness = self.membership, self.host.liveness
        membership.drop_all()
        deadline_s = self.network.now_s + CONNECT_S
        while not self.host.ending.is_training_over() and self.network.now_s < deadline_s:
            others = (node for node in self.schedule.graph if node != self.node)
            if membership.guide is None and all(map(liveness.has_ended, others)):
                break
            for neighbor in sorted(membership.list_ways_back(), key=lambda node: node != membership.guide):
                other = self._call(neighbor)
                if other is None or not other.is_in_loop or other.membership.policy.find_refusal(self.node):
                    continue
                if link := self._ask(other, membership.request_return(other.membership.round)):
                    self._take_state(other.state, link.first_round)
                    return
            yield RETRY_INTERVAL_S
        raise CannotReturnError

    def _take_state(self, state: State, first_round: int) -> None:
        self.network.counts["returns"] += 1
        is_ahead = state.loop < self.state.loop
        self.state = State(state.loop, state.step if self.schedule.streams else first_round, state.origin)
        self.has_just_returned = True
        self.companions = ()
        self.start_streams()
        if is_ahead:  # a script cannot go back to an earlier loop
            self.membership.leave("its script is ahead")
            raise CannotReturnError

    def meet(self, place: Place, value: Any = None) -> Script[Outcome]:
        members = Members(self.membership.list_living, self.host.liveness.is_dead)
        meeting = Meeting(self.reports, self.node, members, place, value)
        while (outcome := meeting.advance(self.network.now_s)) is None:
            self.report.waited_s = meeting.waited_s
            self.list_links()
            yield LOOK_S
        self.report.waited_s = 0.0
        return outcome

    def await_decision(self, propose: Callable[[], T]) -> Script[T]:
        """Repeat a call that makes a proposal until the arbiter has decided, for which a real store would wait."""
        while True:
            self.host.has_open_proposal = False
            result = propose()
            if not self.host.has_open_proposal:
                return result
            yield LOOK_S
