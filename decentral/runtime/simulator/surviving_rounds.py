"""Rounds in virtual time that go on without nodes that fail: exchanges of gossip.

Rounds are simulated one after the other, but nodes do not wait for that: each begins a round at the time at which it
ended the last, and events at a node that has ended its round are put off until then.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf, nan
from typing import Any, NamedTuple

from torch import Tensor

from decentral.errors import LostNeighborError
from decentral.interface.peer import (
    Collect,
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
from decentral.runtime.drivers.driver import GradientFunction, Step
from decentral.runtime.simulator.cluster import Scenario
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.surviving import PENDING, SurvivingSimulator
from decentral.runtime.transport.payload_checks import check_alike


class _Posted(NamedTuple):
    messages: ExchangeMessages
    exchange_id: tuple[int, int]  # round, and number of the exchange in it


class SurvivingRoundSimulator(SurvivingSimulator):
    """Simulator of a method of rounds whose nodes fail and come back; it measures the living."""

    def __init__(self, gradients: Sequence[GradientFunction], time: VirtualTime, scenario: Scenario) -> None:
        super().__init__(gradients, time, scenario)
        self._round, self._tickets = -1, 0
        self._timeout_s = scenario.transport.timeout_s
        self._exchanges: Counter[int] = Counter()  # begun by each node in this round
        self._posted: list[dict[Ticket | Effect[Any], _Posted]] = [{} for _ in gradients]
        self._losses: dict[int, Tensor] = {}
        self._starts_s: dict[int, float] = {}  # when nodes that come back have their snapshots

    def read_clock(self) -> float:
        return self._time.elapsed_s

    @property
    def living_nodes(self) -> tuple[int, ...]:
        return tuple(node for node in self.hosted_nodes if node not in self.cluster.down)

    def gather(self, values: Mapping[int, list[float]], patience_s: float = 0.0) -> list[list[float]]:  # noqa: ARG002
        missing = [nan] * len(values[self.living_nodes[0]])
        return [missing if node in self.cluster.down else values[node] for node in self.hosted_nodes]

    def bring_back(self, take_snapshot: Callable[[int], bytes]) -> Iterator[tuple[int, bytes]]:
        """Yield each node that comes back before the next round, with the snapshot of a neighbor."""
        cluster, read_clock, returns = self.cluster, self._time.now_s.__getitem__, []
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
        self._round, self._exchanges, self._losses = round, Counter(), {}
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

    def _end_step(self, node: int, loss: Tensor, at_s: float) -> None:  # noqa: ARG002
        self._losses[node] = loss

    def _stop(self, node: int) -> None:
        super()._stop(node)
        self._posted[node].clear()

    def _answer(self, node: int, effect: Effect[Any], at_s: float) -> object:
        match effect:
            case Post(messages=messages):
                self._tickets += 1
                self._post(node, ticket := Ticket(self._tickets), messages, at_s)
                return ticket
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
                return super()._answer(node, effect, at_s)
        return PENDING if received is None else received

    def _post(self, node: int, key: Ticket | Effect[Any], messages: ExchangeMessages, at_s: float) -> None:
        """Begin an exchange, unless it has begun."""
        if key not in self._posted[node]:
            posted = self._posted[node][key] = _Posted(messages, (self._round, self._exchanges[node]))
            self._exchanges[node] += 1
            self.cluster.memberships[node].begin_exchange(posted.exchange_id)
            self._send(node, messages.to, posted.exchange_id, at_s)

    def _collect(self, node: int, key: Ticket | Effect[Any]) -> dict[int, Payload] | None:
        """End an exchange, or return None if it has to wait. As on ranks, only here does a node lose neighbors."""
        cluster, (messages, exchange_id) = self.cluster, self._posted[node][key]
        arrived = {packet.sender: packet for packet in cluster.inboxes[node] if packet.tag == exchange_id}
        if not self._has_all_arrived(node, [j for j in messages.sources if j not in arrived], exchange_id):
            return None
        del self._posted[node][key]
        received = {}
        for j in sorted({*messages.sources, *messages.to} - cluster.lost[node]):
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
