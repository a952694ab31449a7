"""Stands in for a rank's `Readmission`: calls reach the other process at once, and its membership decides."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from decentral.errors import ExcludedNodeError
from decentral.runtime.coordination.barrier import LOOK_S
from decentral.runtime.handover import Handover, Return
from decentral.runtime.survival.protocol.link_policy import RETRY_INTERVAL_S
from decentral.runtime.survival.protocol.notices import LinkRequest
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.runtime.transport.state_transfer import NEVER
from tests.fault_schedules.simulation.links import Link
from tests.fault_schedules.simulation.observer import Observer
from tests.fault_schedules.simulation.threads import Lock

if TYPE_CHECKING:
    from tests.fault_schedules.simulation.process import Process


@dataclass(eq=False)
class _StateRequest:
    """A call for a process's state, which it answers between two steps."""

    round: int = -1
    state: Handover | None = None
    is_open: bool = True


class Readmission:
    """Makes the new links of one process. The real class documents the public methods."""

    def __init__(self, process: "Process") -> None:
        self.membership = process.membership
        self.lock = Lock()
        self.ranks = NodeRanks()
        self._process = process
        self._network = process.network
        self._host = process.host
        self._state_requests: list[_StateRequest] = []

    def admit(self, round: int, rounds: int | None, hand_over: Callable[[], Handover]) -> list[Link]:
        membership = self.membership
        links = self._process.use_links(membership.admit(round, rounds))
        for neighbor in membership.list_neighbors_to_ask() if membership.lost else ():
            if (other := self._call(neighbor)) and (request := membership.request_link(neighbor)):
                self._ask(other, request)
        for waiting in self._state_requests:
            waiting.round = round
            waiting.state = Handover.from_bytes(hand_over().to_bytes())
        self.refuse_state_requests()
        return links

    def stop_admitting(self) -> list[Link]:
        self.refuse_state_requests()
        return self._process.use_links(self.membership.stop_admitting())

    def refuse_state_requests(self) -> None:
        """Turn away the processes that wait for this one's state."""
        while self._state_requests:
            self._state_requests.pop().is_open = False

    def _call(self, neighbor: int) -> "Process | None":
        hosts = self._network.list_reachable(self._host)
        other = next((host.process for host in hosts if host.number == neighbor), None)
        is_answered = other is not None and other.is_alive and self._network.now_s >= other.frozen_until_s
        self.membership.note_call(neighbor, is_answered)
        return other if is_answered else None

    def _ask(self, other: "Process", request: LinkRequest) -> Link | None:
        link = Link.build(self._process, other)
        took_part = not other.membership.is_evicted
        answer = other.membership.answer_request(link.other, request)
        if took_part and other.membership.is_evicted:
            self._network.tell(Observer.on_yield, other, self._process)
        if not self.membership.take_answer(link, request, answer):
            return None
        self._network.tell(Observer.on_connect, self._process, other)
        return link

    def rejoin(self, _present_state: Handover) -> Return:
        network = self._network
        membership = self.membership
        liveness = self._host.liveness
        deadline_s = network.now_s + network.transport.connect_timeout_s
        while not self._host.ending.is_training_over() and network.now_s < deadline_s:
            others = (node for node in network.graph if node != membership.node)
            if membership.guide is None and all(map(liveness.has_ended, others)):
                break
            neighbors = sorted(membership.list_ways_back(), key=lambda j: (j != membership.guide, liveness.is_dead(j)))
            for neighbor in neighbors:
                if (back := self._rejoin_through(neighbor)) is not None:
                    network.counts["returns"] += 1
                    return back
            self._process.sleep(RETRY_INTERVAL_S)
        raise ExcludedNodeError(f"node {membership.node} cannot come back")

    def _rejoin_through(self, neighbor: int) -> Return | None:
        membership = self.membership
        keeps_model = membership.keeps_model
        fetched = _StateRequest(membership.round + 1)
        if not membership.keeps_state:
            fetched = self._fetch_state(neighbor)
            if fetched.state is None:
                return None
        other = self._call(neighbor)
        link = other and self._ask(other, membership.request_return(fetched.round))
        return link and Return(link.first_round, fetched.state, keeps_model)

    def _fetch_state(self, neighbor: int) -> _StateRequest:
        request = _StateRequest()
        if (other := self._call(neighbor)) is None:
            return request
        refusal = other.membership.policy.find_refusal(self.membership.node)
        if refusal == NEVER:
            self.membership.quarantined.add(neighbor)
        if refusal is None:
            other.readmission._state_requests.append(request)
            deadline_s = self._network.now_s + self._network.transport.timeout_s
            while request.is_open and self._network.now_s < deadline_s:
                self._process.sleep(LOOK_S)
        return request

    def close(self, _deadline: float) -> None:
        if not self.membership.is_evicted and self.membership.policy.standing.is_job:
            self._host.ending.report_last_step()
