"""Rounds in virtual time that go on without nodes that fail: exchanges of gossip.

Rounds are simulated one after the other, but nodes do not wait for that: each begins a round at the time at which it
ended the last, and events at a node that has ended its round are put off until then.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from math import inf, nan
from typing import Any, NamedTuple

from torch import Tensor

from decentral.errors import LostNeighborError
from decentral.interface.peer import (
    Collect,
    Computation,
    Effect,
    Exchange,
    ExchangeMessages,
    Mix,
    Payload,
    Post,
    Ticket,
    first_tensors,
    weighted_sum,
)
from decentral.runtime.drivers.driver import FinishedStep, GradientFunction, Simulator, Step, advance_step
from decentral.runtime.drivers.lockstep import DeadlockError
from decentral.runtime.simulator.cluster import Cluster, Scenario
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import Event, Phase
from decentral.runtime.simulator.packets import Packet
from decentral.runtime.simulator.watchdog import describe_waiting
from decentral.runtime.transport.payload_checks import check_alike
from decentral.runtime.transport.survival.edges import Edge

PENDING = object()
"""In place of the answer to an effect that has to wait for a neighbor."""


class _Posted(NamedTuple):
    messages: ExchangeMessages
    exchange_id: tuple[int, int]  # round, and number of the exchange in it
    edges: Mapping[int, Edge]  # over which it began; an exchange does not outlive its link


class SurvivingRoundSimulator(Simulator):
    """Simulator of a method of rounds whose nodes crash at the outages of `time` and return; it measures the living."""

    def __init__(self, gradients: Sequence[GradientFunction], time: VirtualTime, scenario: Scenario) -> None:
        super().__init__(gradients)
        self._observer = scenario.observer
        self._steps: dict[int, Step] = {}  # that are running
        self._waiting: dict[int, tuple[Effect[Any], float]] = {}  # what for, and since when
        self.cluster = Cluster(scenario, time, self._wake, self._stop)
        self.lost_neighbors = self.cluster.lost
        self.bridges = self.cluster.bridges
        self._time = self.cluster.time
        self._queue = self.cluster.queue
        self.time_all_reduce = time.all_reduce_s
        self._round = -1
        self._timeout_s = scenario.transport.timeout_s
        self._exchanges: Counter[int] = Counter()  # begun by each node in this round
        self._posted: list[dict[Ticket | Effect[Any], _Posted]] = [{} for _ in gradients]
        self._losses: dict[int, Tensor] = {}
        self._starts_s: dict[int, float] = {}  # when nodes that come back have their snapshots

    def read_clock(self) -> float:
        return self._time.elapsed_s

    def take_losses(self, node: int) -> list[int]:
        return self.cluster.memberships[node].pop_lost_neighbors()

    def find_cohort(self, node: int) -> tuple[int, ...]:
        return self.cluster.memberships[node].find_cohort()

    @property
    def living_nodes(self) -> tuple[int, ...]:
        return tuple(node for node in self.hosted_nodes if node not in self.cluster.down)

    def gather(self, values: Mapping[int, list[float]], patience_s: float = 0.0) -> list[list[float]]:  # noqa: ARG002
        missing = [nan] * len(values[self.living_nodes[0]])
        return [missing if node in self.cluster.down else values[node] for node in self.hosted_nodes]

    def bring_back(self, take_snapshot: Callable[[int], bytes]) -> Iterator[tuple[int, bytes]]:
        """Yield each node that comes back before the next round, with the snapshot of a neighbor."""
        cluster = self.cluster
        read_clock = self._time.now_s.__getitem__
        returns = []
        for node, neighbor, at_s in cluster.bring_back(read_clock, self._round + 1):
            cluster.admit(node, self._round, inf)  # so that it is where the others are
            self._time.now_s[node] = at_s
            returns.append((node, neighbor, at_s))
        for node in self.living_nodes:
            cluster.repair(node, read_clock)
        for node in self.living_nodes:
            cluster.admit(node, self._round + 1, inf)
        for node, neighbor, at_s in returns:
            snapshot = take_snapshot(neighbor)
            found = self._time.transfer(neighbor, node, len(snapshot), at_s)
            self.bytes_sent[neighbor] += len(snapshot) * found.tries
            self._starts_s[node] = found.arrivals_s[0]
            yield node, snapshot

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        """Run one step of each living node; return the losses of those that live to its end.

        Raises:
            DeadlockError: a node can never go on.
            LostNeighborError: all nodes are down.
        """
        self._round = round
        self._exchanges = Counter()
        self._losses = {}
        for node in self.living_nodes:
            self._start_step(node, steps[node], self._starts_s.pop(node, self._time.now_s[node]))
        try:
            self._process_round()
        finally:
            for step in steps.values():
                step.close()
        if not self._losses:
            raise LostNeighborError(
                f"all nodes are down in round {round}, so none has a model to go on with; let one stay up in "
                "clock.crashes"
            )
        return self._losses

    def _process_round(self) -> None:
        later = []
        while self._steps:
            if (event := self.cluster.pop_event()) is None:
                raise self._deadlock_error(sorted(self._steps))
            if event.node in self._losses:
                later.append(event)
            else:
                self._process(event)
        self._queue.put_back(later)

    def _process(self, event: Event) -> None:
        event.action(event.at_s)
        self._observer.on_event(event.at_s)

    def _start_step(self, node: int, step: Step, at_s: float) -> None:
        self._steps[node] = step
        self._queue.schedule(at_s, Phase.RESUME, node, partial(self._begin_step, node))

    def _begin_step(self, node: int, at_s: float) -> None:
        self.cluster.memberships[node].activity.set_stepping(True)
        self._resume(node, None, at_s)

    def _resume(self, node: int, answer: object, at_s: float) -> None:
        while not isinstance(effect := advance_step(self._steps[node], answer), FinishedStep):
            if isinstance(effect, Computation):
                if (until_s := self._time.gradient_end_s(node, at_s, effect)) == inf:
                    self._waiting[node] = effect, at_s
                self._queue.schedule(until_s, Phase.RESUME, node, partial(self._end_gradient, node, effect))
                return
            if (answer := self._answer(node, effect, at_s)) is PENDING:
                self._waiting[node] = effect, at_s
                return
        del self._steps[node]
        self.cluster.memberships[node].activity.set_stepping(False)
        self._time.now_s[node] = at_s
        self._observer.on_step(node)
        self._end_step(node, effect.loss, at_s)

    def _end_gradient(self, node: int, effect: Computation[Any], at_s: float) -> None:
        self._resume(node, effect.ask(self._gradients[node]), at_s)

    def _end_step(self, node: int, loss: Tensor, at_s: float) -> None:  # noqa: ARG002
        self._losses[node] = loss

    def _wake(self, node: int) -> None:
        if node in self._waiting and not isinstance(self._waiting[node][0], Computation):
            ask = partial(self._ask_again, node, *self._waiting.pop(node))
            self._queue.schedule(self._queue.now_s, Phase.POLL, node, ask)

    def _ask_again(self, node: int, effect: Effect[Any], since_s: float, at_s: float) -> None:
        if (answer := self._answer(node, effect, at_s)) is PENDING:
            self._waiting[node] = effect, since_s
        else:
            self._resume(node, answer, at_s)

    def _stop(self, node: int) -> None:
        self._waiting.pop(node, None)
        if node in self._steps:
            self._steps.pop(node).close()
        for key in self._posted[node]:
            if isinstance(key, Ticket):
                key.received = {}
        self._posted[node].clear()

    def finish_exchanges(self) -> None:
        ends = self.cluster.network.ends
        for node, exchanges in enumerate(self._posted):
            for key, (messages, exchange_id, _) in exchanges.items():
                travelling = (packet for j in messages.sources for packet in ends[node, j].expected.values())
                packets = (*self.cluster.inboxes[node], *travelling)
                if isinstance(key, Ticket):
                    key.received = {packet.sender: packet.payload for packet in packets if packet.tag == exchange_id}

    def _answer(self, node: int, effect: Effect[Any], at_s: float) -> object:
        """Answer an effect, or return PENDING: then this is called again when something has happened at the node."""
        match effect:
            case Post(messages=messages):
                self._post(node, ticket := Ticket(), messages, at_s)
                return ticket
            case Collect(ticket=key) if key not in self._posted[node] and key.received is not None:  # of a checkpoint
                return key.received
            case Collect(ticket=key):
                received = self._collect(node, key)
            case Exchange(messages=messages):
                self._post(node, effect, messages, at_s)
                received = self._collect(node, effect)
            case Mix(x=x, row=row):
                self._post(node, effect, effect.messages, at_s)
                if (received := self._collect(node, effect)) is not None:
                    row = row.without(lost) if (lost := self.lost_neighbors[node]) else row
                    weighted_sum(row.weights, first_tensors(node, x, received), out=x)
                    return None
            case _:
                raise TypeError(f"{type(self).__name__} does not answer this {type(effect).__name__}")
        return PENDING if received is None else received

    def _post(self, node: int, key: Ticket | Effect[Any], messages: ExchangeMessages, at_s: float) -> None:
        """Begin an exchange, unless it has begun."""
        if key not in self._posted[node]:
            edges = dict(self.cluster.memberships[node].edges)
            posted = self._posted[node][key] = _Posted(messages, (self._round, self._exchanges[node]), edges)
            self._exchanges[node] += 1
            self.cluster.memberships[node].begin_exchange(posted.exchange_id)
            self._send(node, messages.to, posted.exchange_id, at_s)

    def _send(self, node: int, payloads: Mapping[int, Payload], tag: tuple[int, ...], at_s: float) -> None:
        for receiver, payload in payloads.items():
            packet = Packet(node, receiver, tag, tuple([tensor.clone() for tensor in payload]))
            self.bytes_sent[node] += self.cluster.network.send(packet, at_s)

    def _collect(self, node: int, key: Ticket | Effect[Any]) -> dict[int, Payload] | None:
        """End an exchange, or return None if it has to wait. As on ranks, only here does a node lose neighbors."""
        cluster = self.cluster
        (messages, exchange_id, edges) = self._posted[node][key]
        replaced = {j for j, edge in cluster.memberships[node].edges.items() if edge is not edges.get(j)}
        arrived = {packet.sender: packet for packet in cluster.inboxes[node] if packet.tag == exchange_id}
        missing = [j for j in messages.sources if j not in arrived and j not in replaced]
        if not self._has_all_arrived(node, missing, exchange_id):
            return None
        del self._posted[node][key]
        received = {}
        for j in sorted({*messages.sources, *messages.to} - cluster.lost[node] - replaced):
            if j in messages.sources:
                check_alike(arrived[j].payload, messages.like, j, node)
            if j in messages.sources and cluster.take(arrived[j], messages.to.get(j, messages.like)):
                received[j] = arrived[j].payload
            elif cluster.notice(node, j):
                cluster.drop_unread(node, j)
        return received

    def _has_all_arrived(self, node: int, missing: Sequence[int], exchange_id: tuple[int, int]) -> bool:
        """Tell a node's membership for whom it waits; return True if all that are missing are lost."""
        membership = self.cluster.memberships[node]
        awaited = next((j for j in missing if not self.cluster.notice(node, j)), None)
        if membership.activity.wait is None or membership.activity.wait.neighbor != awaited:
            membership.end_wait(is_complete=False)
            if awaited is not None:
                membership.begin_wait(awaited, exchange_id, self._timeout_s)
        return awaited is None

    def _deadlock_error(self, nodes: Sequence[int]) -> DeadlockError:
        return DeadlockError(f"no node can go on: {describe_waiting(nodes, self._waiting, ())}")

    def close(self) -> None:
        for node in self.hosted_nodes:
            self._stop(node)
        self._queue.clear()
