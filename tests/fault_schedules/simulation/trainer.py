"""A simulated process that steps a real `Node`. Its collectives are imitated: they look at the other processes."""

from collections.abc import Callable, Hashable
from contextlib import closing
from types import MappingProxyType
from typing import Any

from torch import Tensor

from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Computation, Gradient, LossAndGradient, Peer
from decentral.runtime.coordination.meeting import LOOK_S
from decentral.runtime.drivers.driver import FinishedStep, Step, advance_step
from decentral.runtime.handover import Handover, Return
from decentral.runtime.node_building import build_node
from decentral.runtime.survival.protocol.notices import EVERY_EXCHANGE
from tests.fault_schedules.simulation.effects import Effects
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.links import Link
from tests.fault_schedules.simulation.observer import Observer
from tests.fault_schedules.simulation.process import Comeback, Process, Script


class _Driver:
    """What a `Node` asks of its driver between two steps. No call waits, so a return is prepared beforehand."""

    processors = MappingProxyType({})

    def __init__(self, process: Process) -> None:
        self._process = process
        self.lost_neighbors = {process.number: process.membership.lost}
        self.bridges = {process.number: process.membership.bridges.weights}
        self.prepared_return: Return | None = None

    def rejoin(self, round: int, rounds: int | None, hand_over: object) -> Return | None:
        back, self.prepared_return = self.prepared_return, None
        if back is None:
            self._process.admit(round, rounds)
        return back

    def pop_lost_neighbors(self, node: int) -> list[int]:
        return self._process.membership.pop_lost_neighbors()

    def find_cohort(self, node: int) -> tuple[int, ...]:
        return self._process.membership.find_cohort()

    def finish_exchanges(self) -> None:
        """Do nothing, since only a node without an exchange under way starts anew."""


class Trainer(Process):
    """A process with a node. A subclass has its script, and says what a gradient is and how long it takes.

    Attributes:
        takes_part: whether the node has a model that counts: it is neither dead nor on its way back.
    """

    def __init__(self, host: Host, algorithm: Algorithm, x: Tensor, peer: Peer) -> None:
        super().__init__(host)
        self._driver = _Driver(self)
        self.node = build_node(algorithm, x, peer, self._driver)
        self._effects = Effects(self, lambda payload: algorithm.decode_payload(payload, x, peer))
        self.takes_part = False
        self._collective: Hashable | None = None  # in which the process waits
        self._members: tuple[int, ...] | None = ()  # of its last collective

    def spend_gradient_time(self) -> Script[None]:
        raise NotImplementedError

    def compute_gradient(self, x: Tensor) -> Tensor:
        raise NotImplementedError

    def is_further(self, other: Any) -> bool:
        """Whether this process has gone on in its script without the collective in which another one waits."""
        return False

    def hand_over(self) -> Any:
        return self.node.hand_over().to_bytes()

    def take_over(self, comeback: Comeback) -> None:
        """Let the node go on from a return, at its next `prepare`."""
        snapshot = comeback.state and Handover.from_bytes(comeback.state)
        self._driver.prepared_return = Return(comeback.round, snapshot, comeback.keeps_model)

    def end(self) -> None:
        self._set_part(takes_part=False)
        super().end()

    def _set_part(self, *, takes_part: bool) -> None:
        if takes_part != self.takes_part:
            self.takes_part = takes_part
            self.network.tell(Observer.on_up if takes_part else Observer.on_down, self)

    def prepare(self) -> Script[bool]:
        """Get ready for a step, and come back if the node is left out; return whether it has come back."""
        if self.membership.is_left_out:
            self._set_part(takes_part=False)
            self.take_over((yield from self.come_back()))
        has_returned = self.node.prepare()
        self._set_part(takes_part=True)
        return has_returned

    def step(self) -> Script[None]:
        node = self.node
        self.network.tell(Observer.on_begin, self)
        self.report.begun_steps += 1
        if self.membership.version:
            self.quorum.report_step(self.number, self.membership.version)
        self.membership.activity.set_stepping(True)
        self._effects.begin_round(0 if node.algorithm.is_asynchronous else node.round)
        node.end_step((yield from self._perform(node.next_step())))
        self.membership.activity.set_stepping(False)
        self.report.steps = node.round
        self.network.tell(Observer.on_step, self)

    def _perform(self, step: Step) -> Script[Tensor]:
        answer: object = None
        with closing(step):
            while not isinstance(effect := advance_step(step, answer), FinishedStep):
                answer = (
                    yield from self._compute(effect)
                    if isinstance(effect, Computation)
                    else self._effects.answer(effect)
                )
        return effect.loss

    def _compute(self, effect: Computation[Any]) -> Script[object]:
        yield from self.spend_gradient_time()
        gradient = self.compute_gradient(effect.at)
        if isinstance(effect, Gradient):
            self.network.tell(Observer.on_gradient, self, gradient)
        return effect.imitate(LossAndGradient(effect.at @ effect.at, gradient))

    def drain(self) -> Script[None]:
        """End a segment: serve the neighbors until all have stopped, and no message is in flight."""
        self.stop_admitting()
        serving = self._serve()
        next(serving)
        self._waiting.append(serving)
        yield from self.join_collective(("end", self.node.segment), lambda rank: rank.is_quiet)
        serving.close()
        self.responses.stop()
        self.lose_broken_links()
        if not self.membership.is_left_out:
            self.node.segment += 1
            self.node.resume()

    def _serve(self) -> Script[None]:
        yield from self._perform(self.node.serve())
        while True:  # messages are discarded, unless a responder takes them
            while self.responses.responder is None and self.inbox.pop() is not None:
                pass
            self.lose_broken_links()
            yield None

    def join_collective(
        self, name: Hashable, is_ready: Callable[[Any], bool] = lambda _: True
    ) -> Script[tuple[int, ...] | None]:
        """Wait until all nodes that links lead to are in the same collective and ready, and return those nodes.

        The result is empty if this node is left out, and None if another one has gone on without the collective.
        """
        membership = self.membership
        self._collective = name
        self._members = ()
        while self._collective and not membership.is_left_out:
            links = self._list_group_links()
            self._report_wait([link.neighbor for link in links if link.other.process._collective != name])
            part = self._find_part()
            if any(rank.is_alive and rank.is_further(self) for rank in part):
                self._collective = self._members = None
            elif all(rank.is_alive and rank._collective == name and is_ready(rank) for rank in part):
                for rank in part:
                    rank._collective = None
                    rank._members = tuple(sorted(each.number for each in part))
            else:
                yield from self.sleep(LOOK_S)
        self._collective = None
        membership.end_wait(is_complete=False)
        return self._members

    def _report_wait(self, late: list[int]) -> None:
        membership = self.membership
        wait = membership.activity.wait
        if wait is None or wait.neighbor not in late:
            membership.end_wait(is_complete=False)
            if late:
                membership.begin_wait(late[0], EVERY_EXCHANGE, self.network.transport.timeout_s)

    def _list_group_links(self) -> list[Link]:
        """Return the links to the neighbors that have taken part in the node's last round or segment."""
        links = (link for link in self.list_links() if not (link.is_broken or link.departure))
        return [link for link in links if self.node.algorithm.is_asynchronous or link.first_round < self.node.round]

    def _find_part(self) -> list["Trainer"]:
        part = [self]
        for rank in part:
            part += [link.other.process for link in rank._list_group_links() if link.other.process not in part]
        return part
