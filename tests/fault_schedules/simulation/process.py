"""The process of a simulated rank: its threads, its report, and how it makes and loses links."""

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

from decentral.errors import ExcludedNodeError
from decentral.runtime.coordination.meeting import LOOK_S, Meeting, Members, Outcome, Place
from decentral.runtime.coordination.reports import Report, Reports
from decentral.runtime.survival.protocol.edges import Listener
from decentral.runtime.survival.protocol.link_policy import RETRY_INTERVAL_S
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import LinkRequest, Rumor
from decentral.runtime.survival.quorum import Quorum
from decentral.runtime.transport.links import CLOSED
from decentral.runtime.transport.state_transfer import NEVER
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.links import Inbox, Link
from tests.fault_schedules.simulation.observer import Observer
from tests.fault_schedules.simulation.responses import Responses

T = TypeVar("T")
Script = Generator[float | None, None, T]
"""What a thread runs. It yields the time at which it goes on, or None to wait until something arrives."""


class Comeback(NamedTuple):
    """How a process has come back; `state` is of a neighbor's `hand_over`, or None if the process keeps its own."""

    round: int
    state: Any
    keeps_model: bool


@dataclass(eq=False)
class _StateRequest:
    """A call for a process's state, which it answers between two steps."""

    round: int = -1
    state: Any = None
    is_open: bool = True


class Process(Listener):
    """A rank's membership, report and responder, which go on while its script computes or hangs.

    Attributes:
        frozen_until_s: until when the process answers neither calls nor its method's messages.
    """

    def __init__(self, host: Host) -> None:
        host.process = self
        self.host = host
        self.number = host.number
        network = self.network = host.network
        self.reports = Reports(host.store, 0, len(network.graph))
        self.report = Report(str(self.number))
        self.quorum = Quorum(host.store, network.starting)
        self.membership = Membership[Link](
            self.number, network.graph, network.transport, lambda: network.now_s, self, 1, network.bridge_weights
        )
        self.inbox = Inbox(self.is_current)
        self.responses = Responses(self)
        self.is_alive = True
        self.frozen_until_s = 0.0
        self._waiting: list[Script[None]] = []
        self._state_requests: list[_StateRequest] = []
        network.call_at(network.now_s, self._tick)
        network.call_at(network.now_s, self._send_report)

    def hand_over(self) -> Any:
        """Return a copy of what a neighbor needs to come back."""
        raise NotImplementedError

    def run(self, script: Script[None], at_s: float = 0.0) -> None:
        """Start a thread, not before `at_s`."""
        self.network.call_at(at_s, self._resume, script)

    def _resume(self, script: Script[None]) -> None:
        if not self.is_alive:
            script.close()
            return
        try:
            at_s = next(script)
        except StopIteration:
            pass
        else:
            if at_s is None:
                self._waiting.append(script)
            else:
                self.network.call_at(at_s, self._resume, script)
        self.network.tell(Observer.on_turn)

    def sleep(self, seconds: float) -> Script[None]:
        yield self.network.now_s + seconds

    def see_news(self) -> None:
        """Let the responder and the waiting threads look at what has arrived."""
        if self.is_alive:
            self.responses.read_inbox()
            while self._waiting:
                self.run(self._waiting.pop(0))

    def end(self) -> None:
        """End the process; its links close, unless its host is off."""
        self.is_alive = False
        self._refuse_state_requests()
        for link in self.membership.open_edges:
            link.close()

    def on_rumor(self, rumor: Rumor) -> None:
        self.host.liveness.record(rumor, is_certain=rumor.node == self.number and rumor.is_gone)

    def _tick(self) -> None:
        if self.is_alive:
            self.membership.tick()
            self.network.call_at(self.network.now_s + self.membership.tick_s, self._tick)

    def _send_report(self) -> None:
        if not self.is_alive:
            return
        network = self.network
        if not self.membership.is_left_out:
            cohort = self.membership.find_cohort()
            if cohort[0] == self.number:
                self.quorum.follow(cohort, network.now_s)
            policy = self.membership.policy
            policy.standing = policy.standing._replace(is_job=self.quorum.is_reached(cohort))
        self.report.number += 1
        self.reports.write(self.number, self.report)
        network.tell(Observer.on_report, self)
        network.call_at(network.now_s + network.report_s, self._send_report)

    def start(self, links: list[Link]) -> None:
        """Take part from the beginning of the job."""
        self.membership.start(links)
        self._use_links(links)

    def learn_of_others(self) -> None:
        """Read who is gone, as a process does that is started for a running job."""
        liveness = self.host.liveness
        self.membership.incarnation = liveness.read_version(self.number) | 1
        self.membership.note(Rumor(self.number, self.membership.incarnation))
        for node in self.network.graph:
            self.membership.note(Rumor(node, liveness.read_version(node)))

    def is_current(self, link: Link) -> bool:
        """Whether the process still uses what arrives over a link."""
        return self.membership.edges.get(link.neighbor) is link and link.neighbor not in self.membership.lost

    def list_links(self) -> list[Link]:
        """Return the links in use, broken or not."""
        return [*filter(self.is_current, self.membership.edges.values())]

    @property
    def is_quiet(self) -> bool:
        """Whether no message is on its way to this process or unread, and its responder will send none by itself."""
        has_messages = any(link.in_flight or link.unread for link in self.list_links() if not link.is_broken)
        return not (has_messages or self.responses.is_busy)

    def lose_broken_links(self) -> None:
        """Go on without the neighbors whose links are broken and read to their end."""
        for link in self.list_links():
            if link.is_broken and not link.unread:
                self.membership.lose(link.neighbor, CLOSED)

    def _use_links(self, links: list[Link]) -> None:
        for link in links:
            link.is_used = True
            self.network.tell(Observer.on_link_change, self)

    def admit(self, round: int, rounds: int | None) -> None:
        """Use the new links that are due, ask lost neighbors for one, and give the state to those that come back."""
        membership = self.membership
        membership.round = round
        self._use_links(membership.admit(round, rounds))
        for neighbor in membership.list_neighbors_to_ask() if membership.lost else ():
            if (other := self._call(neighbor)) and (request := membership.request_link(neighbor)):
                self._ask(other, request)
        for waiting in self._state_requests:
            waiting.round = round
            waiting.state = self.hand_over()
        self._refuse_state_requests()

    def stop_admitting(self) -> None:
        self._use_links(self.membership.stop_admitting())
        self._refuse_state_requests()

    def _refuse_state_requests(self) -> None:
        while self._state_requests:
            self._state_requests.pop().is_open = False

    def _call(self, neighbor: int) -> "Process | None":
        other = next((host.process for host in self.network.list_reachable(self.host) if host.number == neighbor), None)
        is_answered = other is not None and other.is_alive and self.network.now_s >= other.frozen_until_s
        self.membership.note_call(neighbor, is_answered)
        return other if is_answered else None

    def _ask(self, other: "Process", request: LinkRequest) -> Link | None:
        link = Link.build(self, other)
        took_part = not other.membership.is_left_out
        answer = other.membership.answer_request(link.other, request)
        if took_part and other.membership.is_left_out:
            self.network.tell(Observer.on_yield, other, self)
        if not self.membership.take_answer(link, request, answer):
            return None
        self.network.tell(Observer.on_connect, self, other)
        return link

    def come_back(self) -> Script[Comeback]:
        """Ask the neighbors in turn to take this process back.

        Raises:
            ExcludedNodeError: the run is over, or no neighbor has done so in time.
        """
        membership = self.membership
        liveness = self.host.liveness
        self.responses.stop()
        self.stop_admitting()
        membership.drop_all()
        deadline_s = self.network.now_s + self.network.transport.connect_timeout_s
        while not self.host.ending.is_training_over() and self.network.now_s < deadline_s:
            others = (node for node in self.network.graph if node != self.number)
            if membership.guide is None and all(map(liveness.has_ended, others)):
                break
            for neighbor in sorted(
                membership.list_ways_back(), key=lambda j: (j != membership.guide, liveness.is_dead(j))
            ):
                if (comeback := (yield from self._come_back_through(neighbor))) is not None:
                    self.network.counts["returns"] += 1
                    return comeback
            yield from self.sleep(RETRY_INTERVAL_S)
        raise ExcludedNodeError(f"node {self.number} cannot come back")

    def _come_back_through(self, neighbor: int) -> Script[Comeback | None]:
        membership = self.membership
        keeps_model = membership.keeps_model
        fetched = _StateRequest(membership.round + 1)
        if not membership.keeps_state:
            fetched = yield from self._fetch_state(neighbor)
            if fetched.state is None:
                return None
        other = self._call(neighbor)
        link = other and self._ask(other, membership.request_return(fetched.round))
        return link and Comeback(link.first_round, fetched.state, keeps_model)

    def _fetch_state(self, neighbor: int) -> Script[_StateRequest]:
        request = _StateRequest()
        if (other := self._call(neighbor)) is None:
            return request
        refusal = other.membership.policy.find_refusal(self.number)
        if refusal == NEVER:
            self.membership.quarantined.add(neighbor)
        if refusal is None:
            other._state_requests.append(request)
            deadline_s = self.network.now_s + self.network.transport.timeout_s
            while request.is_open and self.network.now_s < deadline_s:
                yield from self.sleep(LOOK_S)
        return request

    def meet(self, place: Place, value: Any = None) -> Script[Outcome]:
        members = Members(self.membership.list_living, self.host.liveness.is_dead)
        meeting = Meeting(self.reports, self.number, members, place, value)
        while (outcome := meeting.advance(self.network.now_s)) is None:
            self.report.waited_s = meeting.waited_s
            self.lose_broken_links()
            yield from self.sleep(LOOK_S)
        self.report.waited_s = 0.0
        return outcome

    def await_decision(self, propose: Callable[[], T]) -> Script[T]:
        """Repeat a call that makes a proposal until the arbiter has decided, for which a real store would wait."""
        while True:
            self.host.has_open_proposal = False
            result = propose()
            if not self.host.has_open_proposal:
                return result
            yield from self.sleep(LOOK_S)
