"""Durations in virtual time: of gradients at their nodes, of messages on their links, and of all-reduces.

Every simulator with a clock asks `VirtualTime` when something ends. `experiment/preparation/simulator_setup.py`
builds it from an experiment's `clock:` section.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Any

import networkx as nx
from numpy.random import Generator

from decentral.config.networks import LinkTable
from decentral.interface.effects import Computation
from decentral.runtime.drivers.lockstep import DeadlockError
from decentral.runtime.simulator.all_reduces import compute_fastest_s, compute_ring_s
from decentral.runtime.simulator.event_log import EventLog, RecordedRun, Transfer
from decentral.runtime.simulator.graph_links import GraphLinks, compute_multicast_s, time_tree_sum
from decentral.runtime.simulator.lines import SimulatedLine
from decentral.runtime.simulator.outages import Outages, Slowdowns, compute_end_s, next_up_s
from decentral.runtime.simulator.saved_state import SimulatedLinkState, SimulatedNodeState
from decentral.runtime.simulator.sequence_numbers import SequenceNumbers
from decentral.topology.trees.network import TreeNetwork
from decentral.topology.trees.packing import Packing
from decentral.topology.trees.timing import compute_sum_s

_SHARED_PIECES = 32  # into which a message is cut that several nodes send


@dataclass(frozen=True)
class SimulatedLink:
    """One direction of a link.

    Attributes:
        latency_s: seconds from the departure of a byte to its arrival.
        bytes_s: rate in bytes per second.
        loss: share of messages, and of acknowledgments, that are lost.
        retransmit_s: seconds after which a message is sent again if it was not acknowledged.
    """

    latency_s: float = 0.0
    bytes_s: float = inf
    loss: float = 0.0
    retransmit_s: float = inf


@dataclass
class VirtualTime:
    """Virtual time of a run: how long everything takes, when links are busy, and what each node's clock shows.

    Args:
        gradient_s: seconds of a gradient, by node.
        link: returns the link from one node to another.
        factors: for nodes whose gradients vary in duration, the factor on `gradient_s` of each gradient in turn.
        slowdowns: by node, when it computes more slowly.
        outages: by node, when it is down. Its gradients and messages then wait until it is back.
        loss_generator: returns the generator that decides which messages of a link are lost.
        node_bytes_s: rate of each node's own connection, in each direction, which all its links share; it sends one
            message after the other, and receives one after the other.
        lines: each node's outgoing and incoming line, in place of `node_bytes_s`. A message occupies a line only for
            its bytes at the line's rate, so a message on a slow link holds up no others.
        fastest_all_reduce: whether an all-reduce uses the fastest of several algorithms, and not always a ring.
        buckets: in which an all-reduce of gradients is sent during the backward pass.
        log: receives the times of all gradients and messages.
        recorded: log of an earlier run, whose times replace all of the above.
        work: for nodes whose batches grow, returns how many times `gradient_s` a computation takes.
        real_parameters: size of the model for which the simulated one stands in, if there is one.
        work_factor: virtual seconds for each second of a core that a responder would take at that size.
        graph: where the graph is the network, carries all messages and collectives, in place of links and lines.

    Attributes:
        now_s: the clock of each node, which the simulator sets.
    """

    gradient_s: Sequence[float]
    link: Callable[[int, int], SimulatedLink]
    factors: Mapping[int, Iterator[float]] = field(default_factory=dict)
    slowdowns: Mapping[int, Sequence[Slowdowns]] = field(default_factory=dict)
    outages: Mapping[int, Sequence[Outages]] = field(default_factory=dict)
    loss_generator: Callable[[int, int], Generator] | None = None
    node_bytes_s: float = inf
    fastest_all_reduce: bool = False
    buckets: int = 20
    log: EventLog | None = None
    recorded: RecordedRun | None = None
    work: Mapping[int, Callable[[Computation[Any]], int]] = field(default_factory=dict)
    lines: dict[int, tuple[SimulatedLine, SimulatedLine]] = field(default_factory=dict)
    real_parameters: int | None = None
    work_factor: float = 0.0
    graph: GraphLinks | None = None
    now_s: list[float] = field(init=False)
    _free_s: dict[tuple[int, int], float] = field(default_factory=dict)  # when each link is free
    _up_s: dict[int, float] = field(default_factory=dict)  # when a node's connection can send the next message
    _down_s: dict[int, float] = field(default_factory=dict)  # when it has received the last message
    _loss_generators: dict[tuple[int, int], Generator] = field(default_factory=dict)
    _draw_counts: dict[tuple[int, int], int] = field(default_factory=dict)  # random numbers drawn for each link
    _message_counts: dict[tuple[int, int], int] = field(default_factory=dict)  # messages over each link
    _all_reduces_s: dict[tuple[int, ...], float] = field(default_factory=dict)  # by bytes and members
    _tree_sums_s: dict[tuple[Packing, int], float] = field(default_factory=dict)  # by trees and bytes
    _gradient_counts: list[int] = field(init=False)  # gradients begun by each node

    def __post_init__(self) -> None:
        self.now_s = [0.0] * len(self.gradient_s)
        self._gradient_counts = [0] * len(self.gradient_s)
        if self.recorded is not None:
            self.outages = self.recorded.outages
        # A node that is down computes nothing.
        self._standstills = {
            node: [Slowdowns(cause.intervals, inf) for cause in outages] for node, outages in self.outages.items()
        }

    @property
    def elapsed_s(self) -> float:
        """Time of the node that is furthest ahead."""
        return max(self.now_s)

    def log_event(self, event: str, node: int, at_s: float, **fields: Any) -> None:
        """Write an event at a node to the event log, if the run has a log."""
        if self.log is not None:
            self.log.write_event(event, node=node, at_s=at_s, **fields)

    def gradient_end_s(self, node: int, at_s: float, effect: Computation[Any] | None = None) -> float:
        """Return when a node's next gradient, which begins at `at_s`, is finished; infinite for never.

        Call this once for each gradient: it counts the gradient, draws its duration and writes it to the log.
        """
        number = self._gradient_counts[node]
        self._gradient_counts[node] += 1
        if self.recorded is not None:
            until_s = self.recorded.gradient_end_s(node, number, at_s)
        else:
            work_s = self.gradient_s[node]
            if effect is not None and node in self.work:
                work_s *= self.work[node](effect)
            if node in self.factors:
                work_s *= next(self.factors[node])
            slowdowns = [*self.slowdowns.get(node, ()), *self._standstills.get(node, ())]
            until_s = compute_end_s(at_s, work_s, slowdowns) if slowdowns else at_s + work_s
        if self.log is not None:
            self.log.write_gradient(node, number, at_s, until_s)
        return until_s

    def finite_gradient_end_s(self, node: int, at_s: float, effect: Computation[Any] | None = None) -> float:
        """Return `gradient_end_s` for a node that the other nodes cannot go on without.

        Raises:
            DeadlockError: the gradient is never finished.
        """
        until_s = self.gradient_end_s(node, at_s, effect)
        if until_s == inf:
            raise DeadlockError(f"node {node} stalls forever in a gradient computation that it began at {at_s:g} s")
        return until_s

    def free_s(self, sender: int, receiver: int) -> float:
        """Return when a link is free for the next message."""
        return self._free_s.get((sender, receiver), 0.0)

    def transfer(self, sender: int, receiver: int, nbytes: int, at_s: float, helpers: Sequence[int] = ()) -> Transfer:
        """Put a message on its link at `at_s`, behind the earlier messages there; log and return its times.

        Args:
            helpers: further nodes that send pieces of the message. The log has it as one message of `sender`.
        """
        edge = sender, receiver
        number = self._message_counts.get(edge, 0)
        self._message_counts[edge] = number + 1
        if self.recorded is not None:
            transfer = self.recorded.transfer(sender, receiver, number, at_s)
        elif helpers:
            transfer = self._compute_shared_transfer([sender, *helpers], receiver, nbytes, at_s)
        else:
            transfer = self._compute_transfer(edge, nbytes, max(at_s, self._free_s.get(edge, 0.0)))
        self._free_s[edge] = transfer.free_s
        if self.log is not None:
            self.log.write_message(sender, receiver, number, at_s, transfer)
        return transfer

    def _compute_shared_transfer(self, senders: list[int], receiver: int, nbytes: int, at_s: float) -> Transfer:
        """Send a message in pieces, each from the sender that can finish it first."""
        piece_bytes = ceil(nbytes / _SHARED_PIECES)
        edges = [(sender, receiver) for sender in senders]
        for edge in edges:
            self._free_s[edge] = max(at_s, self._free_s.get(edge, 0.0))
        arrival_s = at_s
        for _ in range(_SHARED_PIECES):
            edge = min(edges, key=lambda edge: self._free_s[edge] + piece_bytes / self._find_bytes_s(edge))
            piece = self._compute_transfer(edge, piece_bytes, self._free_s[edge])
            self._free_s[edge] = piece.free_s
            arrival_s = max(arrival_s, piece.arrivals_s[0])
        return Transfer((arrival_s,), self._free_s[edges[0]], 1)

    def _find_bytes_s(self, edge: tuple[int, int]) -> float:
        """Return the rate at which a node can send over a link, if nothing else uses its own connection."""
        sender, receiver = edge
        own_bytes_s = self.lines[sender][0].bytes_s if self.lines else self.node_bytes_s
        return min(self.link(sender, receiver).bytes_s, own_bytes_s)

    def _compute_transfer(self, edge: tuple[int, int], nbytes: int, at_s: float) -> Transfer:
        sender, receiver = edge
        link = self.link(sender, receiver)
        at_s = next_up_s(at_s, self.outages.get(sender, ()))
        if link.loss:
            return self._send_until_acknowledged(edge, link, nbytes, at_s)
        sent_s, arrival_s = self._carry(edge, link, nbytes, at_s)
        arrival_s = next_up_s(arrival_s, self.outages.get(receiver, ()))
        return Transfer((arrival_s,), sent_s, 1)

    def _carry(self, edge: tuple[int, int], link: SimulatedLink, nbytes: int, at_s: float) -> tuple[float, float]:
        """Return when the last byte of a message has left its sender, and when it has arrived."""
        if self.graph is not None:
            return self.graph.carry(*edge, nbytes, at_s)
        if not self.lines:
            sent_s = self._compute_departure_s(edge, link, nbytes, at_s)
            return sent_s, self._compute_arrival_s(edge, link, nbytes, sent_s)
        sender, receiver = edge
        outgoing, _ = self.lines[sender]
        _, incoming = self.lines[receiver]
        sent_s = max(outgoing.carry(nbytes, at_s), at_s + nbytes / link.bytes_s)
        # The message takes the receiver's line as late as possible. A busy line holds the sender back, as in TCP.
        needed_s = max(at_s, sent_s - nbytes / incoming.bytes_s) + link.latency_s
        arrival_s = incoming.carry(nbytes, needed_s)
        return max(sent_s, arrival_s - link.latency_s), arrival_s

    def _compute_departure_s(self, edge: tuple[int, int], link: SimulatedLink, nbytes: int, at_s: float) -> float:
        """Return when the last byte of a message leaves its sender, which first sends all earlier messages."""
        if self.node_bytes_s == inf:
            return at_s + nbytes / link.bytes_s
        sent_s = max(at_s, self._up_s.get(edge[0], 0.0)) + nbytes / min(link.bytes_s, self.node_bytes_s)
        self._up_s[edge[0]] = sent_s
        return sent_s

    def _compute_arrival_s(self, edge: tuple[int, int], link: SimulatedLink, nbytes: int, sent_s: float) -> float:
        """Return when a message has arrived; the receiver's connection first takes in all earlier messages."""
        arrival_s = sent_s + link.latency_s
        if self.node_bytes_s < inf:
            arrival_s = max(arrival_s, self._down_s.get(edge[1], 0.0) + nbytes / self.node_bytes_s)
            self._down_s[edge[1]] = arrival_s
        return arrival_s

    def _send_until_acknowledged(
        self, edge: tuple[int, int], link: SimulatedLink, nbytes: int, at_s: float
    ) -> Transfer:
        """Send a message by stop-and-wait: the link is occupied until the acknowledgment arrives."""
        sender, receiver = edge
        sender_outages = self.outages.get(sender, ())
        receiver_outages = self.outages.get(receiver, ())
        arrivals = []
        tries = 0
        while True:
            tries += 1
            sent_s, arrival_s = self._carry(edge, link, nbytes, at_s)
            if self._gets_through(edge, link, arrival_s, receiver_outages):
                arrivals.append(arrival_s)
                acknowledged_s = arrival_s + link.latency_s
                if self._gets_through(edge, link, acknowledged_s, sender_outages):
                    return Transfer(tuple(arrivals), acknowledged_s, tries)
            at_s = next_up_s(sent_s + link.retransmit_s, sender_outages)
            if at_s == inf or (receiver_outages and next_up_s(at_s, receiver_outages) == inf):  # an end stays down
                return Transfer(tuple(arrivals) or (inf,), inf, tries)

    def _gets_through(
        self, edge: tuple[int, int], link: SimulatedLink, at_s: float, outages: Sequence[Outages]
    ) -> bool:
        """Draw whether a message or acknowledgment is not lost, and finds the node with `outages` up at `at_s`."""
        return self._draw(edge) >= link.loss and next_up_s(at_s, outages) == at_s

    def _draw(self, edge: tuple[int, int]) -> float:
        """Draw the next number in [0, 1) from a link's generator of losses."""
        assert self.loss_generator is not None
        self._draw_counts[edge] = self._draw_counts.get(edge, 0) + 1
        if edge not in self._loss_generators:
            self._loss_generators[edge] = self.loss_generator(*edge)
        return self._loss_generators[edge].random()

    def capture_state(self, numbers: SequenceNumbers, down: Collection[int]) -> dict[int, SimulatedNodeState]:
        """Return the state of all nodes, for a checkpoint. Call this only when nothing is under way.

        Args:
            numbers: the sequence numbers of the links.
            down: the nodes that are down.
        """
        links: list[dict[int, SimulatedLinkState]] = [{} for _ in self._gradient_counts]
        for edge, sent in sorted(self._message_counts.items()):
            sender, receiver = edge
            links[sender][receiver] = SimulatedLinkState(
                sent=sent,
                numbers=numbers.count_sent(sender, receiver),
                free_s=self._free_s[edge],
                draws=self._draw_counts.get(edge, 0),
            )
        logged = 0 if self.log is None else self.log.length()
        return {
            node: SimulatedNodeState(
                gradients=gradients,
                links=links[node],
                up_s=self._up_s.get(node, 0.0),
                down_s=self._down_s.get(node, 0.0),
                is_down=node in down,
                logged=logged,
                lines=deepcopy(self.lines.get(node)),
                segments=deepcopy([*self.graph.lines.values()]) if self.graph is not None and node == 0 else None,
            )
            for node, gradients in enumerate(self._gradient_counts)
        }

    def restore_state(self, states: Mapping[int, SimulatedNodeState]) -> None:
        """Restore what `capture_state` has returned, and cut the event log back to its length at that time.

        Raises:
            ConfigError: the event log is shorter than it was.
        """
        # Random generators are not saved: new ones repeat the draws made so far.
        for node, state in states.items():
            while self._gradient_counts[node] < state.gradients:
                self._gradient_counts[node] += 1
                if self.recorded is None and node in self.factors:
                    next(self.factors[node])
            self._up_s[node] = state.up_s
            self._down_s[node] = state.down_s
            if state.lines is not None:
                self.lines[node] = deepcopy(state.lines)
            if state.segments is not None and self.graph is not None:
                self.graph.lines = dict(zip(self.graph.lines, deepcopy(state.segments), strict=True))
            for receiver, link in state.links.items():
                edge = node, receiver
                self._message_counts[edge] = link.sent
                self._free_s[edge] = link.free_s
                while self._draw_counts.get(edge, 0) < link.draws:
                    self._draw(edge)
        if self.log is not None and states:
            self.log.truncate(next(iter(states.values())).logged)

    def compute_message_s(self, sender: int, receiver: int, nbytes: float) -> float:
        """Return the seconds of a message that has its link and both nodes' lines to itself."""
        link = self.link(sender, receiver)
        line_rates = [self.node_bytes_s]
        if self.lines:
            line_rates = [self.lines[node][0].bytes_s for node in (sender, receiver)]
        return link.latency_s + nbytes / min(link.bytes_s, *line_rates)

    def all_reduce_s(self, members: Sequence[int], nbytes: int) -> float:
        """Return the seconds of an all-reduce that has the links to itself."""
        if self.graph is not None:
            return self.graph.plan_all_reduce(members, nbytes).seconds
        key = nbytes, *members
        if key not in self._all_reduces_s:
            compute_s = compute_fastest_s if self.fastest_all_reduce else compute_ring_s
            self._all_reduces_s[key] = compute_s(members, nbytes, self.compute_message_s)
        return self._all_reduces_s[key]

    def run_all_reduce(self, members: Sequence[int], nbytes: int, at_s: float) -> float:
        """Return the seconds of an all-reduce that begins at `at_s`. It shares a graph's edges with other traffic."""
        if self.graph is None:
            return self.all_reduce_s(members, nbytes)
        return self.graph.reserve_sum(self.graph.plan_all_reduce(members, nbytes), at_s)

    def all_gather_s(self, members: Sequence[int], nbytes: int) -> float:
        """Return the seconds of an all-gather of `nbytes` from each member that has the links to itself."""
        if self.graph is None:  # as long as the second half of an all-reduce, which spreads one part of each node
            return self.all_reduce_s(members, len(members) * nbytes) / 2
        return compute_multicast_s(self.graph.network, tuple(members), tuple(members), nbytes)

    def tree_sum_s(self, packing: Packing, nbytes: int) -> float:
        """Return the seconds of an all-reduce along packed trees that has the links to itself, hop by hop."""
        key = packing, nbytes
        if key not in self._tree_sums_s and self.graph is not None:
            self._tree_sums_s[key] = time_tree_sum(self.graph.network, packing, nbytes).seconds
        elif key not in self._tree_sums_s:
            table = self.tabulate_links()
            graph = nx.Graph({node: packing.list_neighbors(node) for node in range(len(self.gradient_s))})
            network = TreeNetwork.of_matrices(graph, table.rates, table.latencies)
            self._tree_sums_s[key] = compute_sum_s(packing, network, nbytes)
        return self._tree_sums_s[key]

    def tabulate_links(self) -> LinkTable:
        """Return the bandwidths and latencies of all links, and the bandwidths of the nodes' uplinks."""
        if self.graph is not None:
            return LinkTable(self.graph.network.rates.tolist(), self.graph.network.latencies.tolist(), is_graph=True)
        nodes = range(len(self.gradient_s))
        links = [[self.link(sender, receiver) for receiver in nodes] for sender in nodes]
        rates = [[8 * link.bytes_s for link in row] for row in links]
        for node in nodes:
            rates[node][node] = 8 * (self.lines[node][0].bytes_s if self.lines else self.node_bytes_s)
        return LinkTable(rates, [[link.latency_s for link in row] for row in links])
