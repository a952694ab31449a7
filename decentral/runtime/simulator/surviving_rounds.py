"""The simulator of gossip in rounds that goes on without nodes that crash, and takes them back later.

Rounds are simulated one after the other, but no node waits for the others to end a round: each node begins a round at
the virtual time at which it ended the last. Events at a node that has ended its round are put off until the next round.
The `Cluster` simulates crashes and links; this file answers the effects of the steps.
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
from decentral.runtime.drivers.driver import PENDING, GradientFunction, Step
from decentral.runtime.drivers.lockstep import DeadlockError, ExchangeId
from decentral.runtime.handover import Handover
from decentral.runtime.simulator.cluster import Cluster, Scenario
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.engine import EventSimulator
from decentral.runtime.simulator.event_queue import Phase
from decentral.runtime.simulator.packets import Packet
from decentral.runtime.simulator.watchdog import Waiting, describe_waiting
from decentral.runtime.survival.node import SurvivingNode
from decentral.runtime.survival.protocol.edges import Edge
from decentral.runtime.transport.deadlines import compute_grace_s
from decentral.runtime.transport.payload_checks import check_alike


class _PostedExchange(NamedTuple):
    """An exchange that a node has begun and not yet collected."""

    messages: ExchangeMessages
    exchange_id: ExchangeId
    edges: Mapping[int, Edge]  # by neighbor, the link when the exchange began; it does not go on over a new link


class SurvivingRoundSimulator(EventSimulator):
    """Simulator of gossip in rounds, whose nodes crash and rejoin at the outages of `time`.

    Experiments choose it for gossip with `transport.survive` and crashes. In each round, the training
    loop calls `bring_back` and then `advance`. Nodes that are down are left out of all measurements.
    """

    def __init__(self, gradients: Sequence[GradientFunction], time: VirtualTime, scenario: Scenario) -> None:
        self.cluster = Cluster(scenario, time, self._wake, self._stop_step)
        super().__init__(gradients, self.cluster.time, self.cluster.queue)
        self.lost_neighbors = self.cluster.lost
        self.bridges = self.cluster.bridges
        self.time_all_reduce = time.all_reduce_s
        self._round = -1
        self._timeout_s = scenario.transport.timeout_s + compute_grace_s(scenario.transport)
        self._exchange_counts: Counter[int] = Counter()  # exchanges that each node has begun in this round
        # By node. The key of an exchange is the ticket of its `Post`, or else its `Exchange` or `Mix` itself.
        self._posted: list[dict[Ticket | Effect[Any], _PostedExchange]] = [{} for _ in gradients]
        self._losses: dict[int, Tensor] = {}  # of the nodes that have ended this round
        self._snapshot_arrivals_s: dict[int, float] = {}  # of the nodes that rejoin before this round

    def pop_lost_neighbors(self, node: int) -> list[int]:
        return self.cluster.memberships[node].pop_lost_neighbors()

    def find_component(self, node: int) -> tuple[int, ...]:
        return self.cluster.memberships[node].find_component()

    @property
    def living_nodes(self) -> tuple[int, ...]:
        return tuple(node for node in self.hosted_nodes if node not in self.cluster.down)

    def gather(self, values: Mapping[int, list[float]], patience_s: float = 0.0) -> list[list[float]]:  # noqa: ARG002
        missing = [nan] * len(values[self.living_nodes[0]])
        return [missing if node in self.cluster.down else values[node] for node in self.hosted_nodes]

    @property
    def stepping_nodes(self) -> tuple[int, ...]:
        return self.living_nodes

    def restore_nodes(self, nodes: Mapping[int, SurvivingNode]) -> None:
        for number, content in self.bring_back(lambda neighbor: nodes[neighbor].hand_over().to_bytes()):
            nodes[number].take_over(Handover.from_bytes(content))

    def bring_back(self, take_snapshot: Callable[[int], bytes]) -> Iterator[tuple[int, bytes]]:
        """Yield each node that rejoins before the next round, with the neighbor's snapshot to continue from.

        Call this before every round: it also lets all living nodes replace their lost links.

        Args:
            take_snapshot: returns the serialized state of a living node.
        """
        cluster = self.cluster
        read_clock = self._time.now_s.__getitem__
        comebacks = []
        for comeback in cluster.bring_back(read_clock, self._round + 1):
            cluster.admit(comeback.node, self._round, inf)  # so that its membership is in the same round as the others'
            self._time.now_s[comeback.node] = comeback.at_s
            comebacks.append(comeback)
        for node in self.living_nodes:
            cluster.repair(node, read_clock)
        for node in self.living_nodes:
            cluster.admit(node, self._round + 1, inf)
        for node, neighbor, at_s in comebacks:
            snapshot = take_snapshot(neighbor)
            transfer = self._time.transfer(neighbor, node, len(snapshot), at_s)
            self.bytes_sent[neighbor] += len(snapshot) * transfer.tries
            self._snapshot_arrivals_s[node] = transfer.arrivals_s[0]
            yield node, snapshot

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        """Run one step of each living node; return the losses of the nodes that do not crash meanwhile.

        Raises:
            DeadlockError: a node can never go on.
            LostNeighborError: all nodes are down.
        """
        self._round = round
        self._exchange_counts = Counter()
        self._losses = {}
        for node in self.living_nodes:
            start_s = self._snapshot_arrivals_s.pop(node, self._time.now_s[node])
            self._start_step(node, steps[node], start_s)
        try:
            self._process_round()
        finally:
            for step in steps.values():
                step.close()
        if not self._losses:
            raise LostNeighborError(
                f"all nodes are down in round {round}, so none has a model to continue with; keep one node up in "
                "clock.crashes"
            )
        return self._losses

    def _process_round(self) -> None:
        postponed = []
        while self._steps:
            event = self.cluster.pop_event()
            if event is None:
                raise self._deadlock_error(sorted(self._steps))
            if event.node in self._losses:
                postponed.append(event)
            else:
                event.action(event.at_s)
        self._queue.put_back(postponed)

    def _start_step(self, node: int, step: Step, at_s: float) -> None:
        """Schedule the beginning of a node's step."""
        self._steps[node] = step
        self._queue.schedule(at_s, Phase.RESUME, node, partial(self._begin_step, node))

    def _begin_step(self, node: int, at_s: float) -> None:
        self.cluster.memberships[node].activity.set_stepping(True)
        self._resume(node, None, at_s)

    def _perform(self, node: int, effect: Effect[Any], at_s: float) -> object:
        if isinstance(effect, Computation):
            end_s = self._begin_computation(node, effect, at_s)
            self._queue.schedule(end_s, Phase.RESUME, node, partial(self._end_computation, node, effect))
            return PENDING
        answer = self._answer(node, effect, at_s)
        if answer is PENDING:
            self._waiting[node] = Waiting(effect, at_s)
        return answer

    def _end_computation(self, node: int, effect: Computation[Any], at_s: float) -> None:
        """Compute only when the computation's time is over, so that a node that crashes before draws no minibatch."""
        self._resume(node, effect.ask(self._gradients[node]), at_s)

    def _finish_step(self, node: int, loss: Tensor, at_s: float) -> None:  # noqa: ARG002
        del self._steps[node]
        self.cluster.memberships[node].activity.set_stepping(False)
        self._losses[node] = loss

    def _wake(self, node: int) -> None:
        """Schedule another try of the effect in which a node waits, since a message has arrived or a link closed."""
        if node in self._waiting and not isinstance(self._waiting[node].effect, Computation):
            wait = self._waiting.pop(node)
            self._queue.schedule(self._queue.now_s, Phase.POLL, node, partial(self._retry, node, wait))

    def _retry(self, node: int, wait: Waiting, at_s: float) -> None:
        """Try again to answer the effect in which a node waits."""
        answer = self._answer(node, wait.effect, at_s)
        if answer is PENDING:
            self._waiting[node] = wait
        else:
            self._resume(node, answer, at_s)

    def _stop_step(self, node: int) -> None:
        """Abandon a node's running step, and end the exchanges that it has begun with nothing received."""
        super()._stop_step(node)
        for key in self._posted[node]:
            if isinstance(key, Ticket):
                key.received = {}
        self._posted[node].clear()

    def finish_exchanges(self) -> None:
        """Put the payloads of each uncollected `Post`, arrived or in flight, into its ticket, so that it can be saved.

        No message is taken out of an inbox or a link. If the run goes on, `Collect` still waits for them as usual.
        """
        ends = self.cluster.network.ends
        for node, exchanges in enumerate(self._posted):
            for key, posted in exchanges.items():
                if not isinstance(key, Ticket):
                    continue
                in_flight = [packet for j in posted.messages.sources for packet in ends[node, j].expected.values()]
                packets = [*self.cluster.inboxes[node], *in_flight]
                key.received = {packet.sender: packet.payload for packet in packets if packet.tag == posted.exchange_id}

    def _answer(self, node: int, effect: Effect[Any], at_s: float) -> object:
        """Answer an effect that communicates, or return PENDING; then it is called again when the node is woken."""
        match effect:
            case Post():
                ticket = Ticket()
                self._post(node, ticket, effect.messages, at_s)
                return ticket
            case Collect(ticket=ticket):
                if ticket not in self._posted[node] and ticket.received is not None:  # from a checkpoint
                    return ticket.received
                received = self._collect(node, ticket)
            case Exchange() | Mix():
                self._post(node, effect, effect.messages, at_s)
                received = self._collect(node, effect)
            case _:
                raise TypeError(f"{type(self).__name__} does not support this {type(effect).__name__}")
        if received is None:
            return PENDING
        if isinstance(effect, Mix):
            lost = self.lost_neighbors[node]
            row = effect.row.without(lost) if lost else effect.row
            weighted_sum(row.weights, first_tensors(node, effect.x, received), out=effect.x)
            return None
        return received

    def _post(self, node: int, key: Ticket | Effect[Any], messages: ExchangeMessages, at_s: float) -> None:
        """Begin an exchange, unless an earlier try to answer the same effect has begun it."""
        if key in self._posted[node]:
            return
        membership = self.cluster.memberships[node]
        exchange_id = self._round, self._exchange_counts[node]
        self._exchange_counts[node] += 1
        self._posted[node][key] = _PostedExchange(messages, exchange_id, dict(membership.edges))
        membership.begin_exchange(exchange_id)
        self._send(node, messages.to, exchange_id, at_s)

    def _send(self, node: int, payloads: Mapping[int, Payload], tag: tuple[int, ...], at_s: float) -> None:
        for receiver, payload in payloads.items():
            packet = Packet(node, receiver, tag, tuple([tensor.clone() for tensor in payload]))
            self.bytes_sent[node] += self.cluster.network.send(packet, at_s)

    def _collect(self, node: int, key: Ticket | Effect[Any]) -> dict[int, Payload] | None:
        """End an exchange and return its payloads by sender; return None if the node has to wait for a neighbor.

        As on real ranks, this is the only place in which a node loses neighbors.
        """
        cluster = self.cluster
        messages, exchange_id, edges = self._posted[node][key]
        # A neighbor whose link is newer than the exchange takes no part in it, and is not waited for.
        relinked = {j for j, edge in cluster.memberships[node].edges.items() if edge is not edges.get(j)}
        arrived = {packet.sender: packet for packet in cluster.inboxes[node] if packet.tag == exchange_id}
        missing = [j for j in messages.sources if j not in arrived and j not in relinked]
        awaited = next((j for j in missing if not cluster.notice(node, j)), None)  # the first that is not lost
        self._report_wait(node, awaited, exchange_id)
        if awaited is not None:
            return None
        del self._posted[node][key]
        received = {}
        partners = {*messages.sources, *messages.to} - cluster.lost[node] - relinked
        for j in sorted(partners):
            if j in messages.sources:
                check_alike(arrived[j].payload, messages.like, j, node)
                if cluster.take(arrived[j]):
                    received[j] = arrived[j].payload
                    continue
            # The neighbor only receives, or its message was refused.
            if cluster.notice(node, j):
                cluster.drop_unread(node, j)
        return received

    def _report_wait(self, node: int, neighbor: int | None, exchange_id: ExchangeId) -> None:
        """Tell a node's membership for which neighbor the node now waits, if for any, so that the wait can time out."""
        membership = self.cluster.memberships[node]
        wait = membership.activity.wait
        if wait is None or wait.neighbor != neighbor:
            membership.end_wait(is_complete=False)
            if neighbor is not None:
                membership.begin_wait(neighbor, exchange_id, self._timeout_s)

    def _deadlock_error(self, nodes: Sequence[int]) -> DeadlockError:
        return DeadlockError(f"no node can continue: {describe_waiting(nodes, self._waiting, ())}")
