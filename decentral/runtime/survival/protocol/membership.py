"""Every decision of a node in a run that survives failures: a state machine over a clock and links, real or simulated.

A node gives up a neighbor whose link breaks, whose heartbeats end, or whose message it refuses, and tells it so. That
neighbor is then evicted, and tells its other neighbors. A node that lags leaves by itself, and begins no further
exchange. So both ends of each edge skip the same exchanges, and the mean of all models stays as it is.

A node that is evicted rejoins like a new process. It asks one neighbor for a link, and is granted a new
incarnation and a first round. Then it asks its other neighbors. `link_policy.py` has the rules for that.

An *incarnation* numbers a node's stays in the run; it rises with each return. A *notice* is a message between two
memberships (`notices.py`). A *rumor* is a notice that some node is gone or back, which is passed on through the graph.
A *bridge* is an extra link around missing nodes, under `transport.heal` (`bridges.py`).

Losing a neighbor has two stages. `give_up` closes the link at once, in any thread. The thread that steps adds the
neighbor to `lost` later, usually by `lose`, and only from then on does the method go on without it.

Nothing here waits. Ranks call it from several threads under one lock (`surviving_neighbors.py`), and the simulator
calls it from its events (`simulator/cluster.py`).

Neighbors accept nothing more under an old incarnation, so late messages do no harm. A *heartbeat* is the periodic
notice by which a node shows that it is alive.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Generic

import networkx as nx

from decentral.config import Transport
from decentral.runtime.survival.protocol.activity import Activity, compute_silence_s
from decentral.runtime.survival.protocol.bridges import Bridges
from decentral.runtime.survival.protocol.edge_table import E, EdgeTable
from decentral.runtime.survival.protocol.edges import LinkRecord, Listener
from decentral.runtime.survival.protocol.link_policy import LinkPolicy, list_neighbors
from decentral.runtime.survival.protocol.notices import (
    EVERY_EXCHANGE,
    NO_EXCHANGE,
    Departure,
    Expulsion,
    Failure,
    Heartbeat,
    LinkAnswer,
    LinkRequest,
    Notice,
    Proposal,
    Report,
    Rumor,
    Standing,
    describe_exclusion,
)
from decentral.runtime.survival.protocol.partitions import Census
from decentral.runtime.transport.links import NO_ANSWER
from decentral.runtime.transport.neighbors import ExchangeId
from decentral.runtime.transport.state_transfer import NEVER


class Membership(Generic[E]):
    """Which neighbors of one node take part, and whether the node itself does.

    The node counts as evicted until `start` is called, or until `take_answer` accepts its return to a running job.

    Args:
        graph: the directed graph of all nodes.
        clock: returns seconds.
        listener: is told of each decision.
        spare_rounds: as for `LinkPolicy`.
        bridge_weights: from `compute_bridge_weights`, if the graph is to heal.

    Attributes:
        edges: by neighbor, the last link that the node has used.
        quarantined: the neighbors with which the node never links again.
        round: the current round, which the caller sets; in an asynchronous run, the node's own step. This class uses it
            only in messages to the user, and begins new links by `policy.round`.
        keeps_state: whether the node, if it is evicted, rejoins with its own state.
        departure: the round in which the node was last evicted, and the reason.
        guide: the node in another part of the graph whose round this node is to take, if it has left for that.
        keeps_model: whether the node's model is to be mixed into the guide's part, and not replaced.
        tick_s: seconds between two calls of `tick`.
        on_proposal: called with each notice for the `RoundAgreement`.
        on_report: called with each notice for the `Views`.
    """

    def __init__(
        self,
        node: int,
        graph: nx.DiGraph,
        transport: Transport,
        clock: Callable[[], float],
        listener: Listener,
        spare_rounds: int = 1,
        bridge_weights: Sequence[float] = (),
    ) -> None:
        self.node = node
        self.neighbors = list_neighbors(graph, node)
        self._nodes = len(graph)
        self._transport = transport
        self._listener = listener
        self._silence_s = compute_silence_s(transport)
        self.tick_s = self._silence_s / 10
        self.activity = Activity(transport, clock)
        self.bridges = Bridges(node, graph, bridge_weights, clock)
        self._census = Census(graph, transport)
        self._table = EdgeTable[E](self.neighbors)
        self.policy = LinkPolicy(
            node, graph, self._table, self._census, self.bridges, self.activity.read_clock, spare_rounds
        )
        self.edges = self._table.current
        self.quarantined = self._table.quarantined
        self.incarnation = 0
        self.round = 0
        self.is_evicted = True
        self.keeps_state = False
        self.departure = (0, "")
        self.guide: int | None = None
        self.keeps_model = False
        self.on_proposal: Callable[[E, Proposal], None] = lambda *_: None
        self.on_report: Callable[[Report], None] = lambda _: None
        self._refusals: Counter[int] = Counter()  # by neighbor, its messages that this node has refused
        self._partition_check_at_s = inf

    def start(self, edges: Iterable[E]) -> None:
        """Take part from the beginning of the run, over the edges to the neighbors that do so too."""
        self._table.start(edges)
        # A neighbor may still be linking with others, so its silence counts only after the time allowed for that.
        for edge in self.edges.values():
            edge.heard_s = self.activity.read_clock() + self._transport.connect_timeout_s
        self.is_evicted = False

    def take_lead(self, resumed_step: int) -> None:
        """Take part without any link, with a checkpoint that is newer than the job. The other nodes then follow.

        The node must be evicted, and have dropped all its links.
        """
        self.incarnation += 1
        self.policy.standing = Standing(resumed_step)
        self._table.start([])
        self._take_part()

    def _take_part(self) -> None:
        self.is_evicted = False
        self.keeps_state = False
        self.keeps_model = False
        self.guide = None
        self.activity.begin_exchange(NO_EXCHANGE)
        self.note(self._census.build_rumor(self.node, is_gone=False))

    @property
    def lost(self) -> set[int]:
        """The neighbors that the node goes on without. Only calls from its own steps change this, never a notice."""
        return self._table.lost

    @lost.setter
    def lost(self, neighbors: set[int]) -> None:
        self._table.lost = neighbors

    @property
    def open_edges(self) -> list[E]:
        """The links that this node has not closed, including those whose first round has not come."""
        return self._table.open_edges

    @property
    def version(self) -> int:
        """The version of the latest rumor about this node."""
        return self._census.get_version(self.node)

    def pop_lost_neighbors(self) -> list[int]:
        """Return the neighbors lost since the last call, which the method is to forget before its next step."""
        return self._table.pop_newly_lost()

    def is_first(self) -> bool:
        """Whether this node has the lowest number among the nodes that it is connected with, as far as it has heard."""
        return self._census.is_first(self.node)

    def find_component(self) -> tuple[int, ...]:
        """Return this node and the nodes that train together with it, as far as it has heard."""
        return self._census.find_component(self.node)

    def list_living(self) -> dict[int, int]:
        """Return a number for the present stay of each node of the component; nothing if this node is evicted."""
        return {} if self.is_evicted else self._census.list_incarnations(self.node)

    def tick(self) -> None:
        """Send heartbeats, and give up the neighbors that are silent or too late. Call this every `tick_s`."""
        now_s = self.activity.read_clock()
        for edge in self.open_edges:
            is_silent = now_s - edge.heard_s >= self._silence_s
            is_late = self.activity.has_waited_too_long(edge.neighbor, edge.heartbeat, self._nodes)
            if is_silent or (is_late and edge is self.edges.get(edge.neighbor)):
                self.give_up(edge, NO_ANSWER)
            else:
                edge.send(self.activity.build_heartbeat(edge.neighbor))

    def receive(self, edge: E, notice: Notice | None) -> None:
        """Handle a neighbor's notice. None means that its notices have ended; its messages may still be unread."""
        if not edge.is_open:
            return
        edge.heard_s = inf if notice is None else self.activity.read_clock()
        match notice:
            case Heartbeat():
                edge.heartbeat = notice
                self.leave_if_lagging(notice.awaited, notice.waited_s)
                if self.policy.is_asynchronous and self.activity.stalls_beside(notice):
                    self.leave(self._describe_lag())
            case Expulsion():
                self._depart(notice.round, notice.reason, keeps_state=False)
            case Departure():
                edge.departure = notice
                if self.policy.is_asynchronous:  # no exchange has to end, and the neighbor may never close the link
                    self.give_up(edge, None)
                self._end_hopeless_wait()
            case Failure():
                edge.has_failed = True
                self._listener.on_failure(notice)
            case Rumor():
                self._spread(notice)
            case Proposal():
                self.on_proposal(edge, notice)
            case Report():
                self.on_report(notice)

    def begin_exchange(self, exchange: ExchangeId) -> None:
        """Record an exchange before anything of it is sent. A node that is evicted closes all its links instead."""
        if self.is_evicted:
            self.drop_all()
        else:
            self.activity.begin_exchange(exchange)

    def begin_wait(self, neighbor: int, exchange: ExchangeId, allowed_s: float) -> None:
        """Record that the node waits for a neighbor's part of an exchange. A wait in vain ends by closing the link."""
        self.activity.begin_wait(neighbor, exchange, allowed_s)
        self._end_hopeless_wait()

    def _end_hopeless_wait(self) -> None:
        """Give up the awaited neighbor if it has left before it began the awaited exchange."""
        if (wait := self.activity.wait) is not None:
            edge = self.edges[wait.neighbor]
            if edge.departure is not None and edge.departure.begun < wait.exchange:
                self.give_up(edge, None)

    def end_wait(self, is_complete: bool) -> None:
        """Record the end of the node's wait, and whether the neighbor's part has arrived."""
        if self.activity.wait is not None:
            if is_complete:
                self.edges[self.activity.wait.neighbor].exchanges += 1
            self.activity.end_wait()

    def give_up(self, edge: E, reason: str | None) -> None:
        """Close a link and leave its neighbor out, from any thread. `reason` is None if it has left by itself."""
        if not edge.is_open:
            return
        # A departure without a reason only closes a bridge (see `admit`); its sender still takes part.
        is_needless_bridge = edge.departure is not None and not edge.departure.reason
        if not self.is_evicted and not edge.has_failed and not is_needless_bridge:
            cause = edge.departure or Expulsion(self.round, str(reason))
            event = describe_exclusion(edge.neighbor, cause.round, cause.reason)
            self._listener.on_evicted(edge.neighbor, edge.incarnation, event)
            if reason is not None:
                edge.send(Expulsion(cause.round, cause.reason))
            # If a newer link to this neighbor is pending, it has rejoined already, and must not be reported as gone.
            is_back = self._table.pending.get(edge.neighbor, edge) is not edge
            if not is_back:
                self._spread(self._census.build_rumor(edge.neighbor, is_gone=True))
        self._table.close(edge)

    def lose(self, neighbor: int, reason: str) -> None:
        """Give up a neighbor whose link has failed, and add it to `lost`. Only the thread that steps calls this.

        Raises:
            LostNeighborError: the graph has fallen apart, and that ends the run.
        """
        if neighbor not in self.lost:
            self.give_up(self.edges[neighbor], reason)
            self._drop(neighbor)
            self._check_connected()

    def refuse(self, faults: Mapping[int, str], others: int = 0) -> None:
        """`lose` the neighbors that have sent something wrong, and quarantine those refused `max_refusals` times.

        If at least two messages are wrong, and more are wrong than right, this node takes the fault for its own and
        leaves. The refusals then do not count against the neighbors.

        Args:
            faults: by neighbor, what was wrong with its message.
            others: the number of neighbors whose messages were right in the same exchange.
        """
        if len(faults) > max(others, 1):  # then it is this node that is wrong
            self.leave("it rejected the messages of most neighbors")
        limit = self._transport.max_refusals
        for neighbor, fault in faults.items():
            if not self.is_evicted:
                self._refusals[neighbor] += 1
            count = self._refusals[neighbor]
            if count >= limit:
                self.quarantined.add(neighbor)
            self.lose(neighbor, f"node {self.node} rejected its message ({count} of at most {limit}): {fault}")

    def _drop(self, neighbor: int) -> None:
        """Add a neighbor to `lost` and close its link, without a notice to anybody."""
        if neighbor not in self.lost:
            self._table.mark_lost(neighbor)
            self.bridges.weights.pop(neighbor, None)
            edge = self.edges[neighbor]
            keeps_state = self.keeps_state or not self.is_evicted
            record = LinkRecord(self.node, self.incarnation, neighbor, edge.incarnation, edge.exchanges, keeps_state)
            self._listener.on_link_closed(record)
            self._table.close(edge)

    def drop_all(self) -> None:
        """Close all links, whose neighbors then go on without this node."""
        self.activity.end_wait()
        for neighbor in self.edges:
            self._drop(neighbor)
        for edge in self.open_edges:
            self._table.close(edge)

    def leave(self, reason: str, keeps_state: bool = False) -> None:
        """Tell the neighbors to go on without this node, unless it is evicted already.

        The links stay open, so that exchanges that have begun can end. The next `begin_exchange` closes them.
        """
        if not self.is_evicted:
            self._depart(self.round, reason, keeps_state)

    def leave_too(self, round: int, reason: str) -> None:
        """Leave because another rank of this node is evicted; the arguments are that rank's `departure`."""
        if not self.is_evicted:
            self._depart(round, reason, keeps_state=True)  # if the other rank needs a neighbor's state, all take one

    def leave_if_lagging(self, awaited: ExchangeId, waited_s: float) -> None:
        """Leave if a neighbor that has waited `waited_s` for an exchange is held up by this node's step."""
        if not self.policy.is_asynchronous:
            if self.activity.lags(awaited, waited_s):
                self.leave(self._describe_lag(), keeps_state=self._transport.late == "skip")
        elif awaited == EVERY_EXCHANGE and self.policy.is_admitting and self.activity.holds_up(waited_s):
            self.leave(self._describe_lag())

    def _describe_lag(self) -> str:
        return f"it lags, and its current step has taken {self.activity.busy_s:.1f} s so far"

    def _depart(self, round: int, reason: str, keeps_state: bool) -> None:
        """Mark this node as evicted, and tell its neighbors. If it is evicted already, only set `keeps_state`."""
        self.keeps_state = keeps_state
        if not self.is_evicted:
            self.is_evicted = True
            self.policy.is_admitting = False
            self.departure = round, reason
            self._listener.on_evicted(self.node, self.incarnation, describe_exclusion(self.node, round, reason))
            self.note(self._census.build_rumor(self.node, is_gone=True))
            for edge in self.open_edges:
                edge.send(Departure(round, reason, self.activity.begun))

    def note(self, rumor: Rumor) -> bool:
        """Record a rumor without passing it on, and return whether it is new."""
        if is_new := self._census.add(rumor):
            self._listener.on_rumor(rumor)
        return is_new

    def _spread(self, rumor: Rumor) -> None:
        """Pass a new rumor on to all neighbors; deny it instead if it is about this node, which takes part."""
        if not self._census.add(rumor):
            return
        if rumor.node == self.node and not self.is_evicted:  # the listener would take a false rumor for the node's end
            rumor = self._census.build_rumor(self.node, is_gone=False)
            self._census.add(rumor)
        self._listener.on_rumor(rumor)
        self._partition_check_at_s = self.activity.read_clock() + self._silence_s  # by then a false rumor is denied
        for edge in self.open_edges:
            edge.send(rumor)

    def _check_connected(self) -> None:
        self._partition_check_at_s = inf
        if not self.is_evicted and (partition := self._census.describe_partition()):
            self._listener.on_partition(partition.number, partition.event)

    def admit(self, round: int, rounds: float | None) -> list[E]:
        """Begin to use the new links that are due, and return them. Call this before each step; raises as `lose` does.

        This also closes the bridges that the node has too many of, and checks whether the graph has fallen apart if
        rumors have made that check due.

        Args:
            round: the round of that step; in an asynchronous run, the number of the segment.
            rounds: the number of rounds of the run; None in an asynchronous run.
        """
        self.policy.is_admitting = not self.is_evicted
        now_s = self.activity.read_clock()
        self.policy.begin_round(round, rounds, now_s)
        if now_s >= self._partition_check_at_s:
            self._check_connected()
        edges = self._use_due_edges(round)
        while len(self.bridges.weights) > self.bridges.count_room(self.lost):
            needless = self.policy.choose_needless_bridge()
            self.edges[needless].send(Departure(self.round, "", self.activity.begun))
            self._drop(needless)
        return edges

    def stop_admitting(self) -> list[E]:
        """Make no further link until the next `admit`. Begin to use the new links that are due, and return them."""
        self.policy.is_admitting = False
        return self._use_due_edges(self.policy.round)

    def _use_due_edges(self, round: int) -> list[E]:
        due = [edge for edge in self._table.pending.values() if edge.first_round <= round]
        for edge in due:
            if edge.neighbor in self.edges:  # the failure of the old link may not have been noticed yet
                self._drop(edge.neighbor)
            self._table.make_current(edge.neighbor)
            if edge.neighbor not in self.neighbors:
                self.bridges.use(edge.neighbor)
                self._listener.on_bridge(self.node, edge)
        return due

    def list_neighbors_to_ask(self) -> list[int]:
        """Return the nodes with which to try a link now: lost neighbors, and the ends of missing bridges."""
        return self.policy.list_neighbors_to_ask()

    def list_ways_back(self) -> list[int]:
        """Return the nodes that this node, while it is evicted, may ask for its first link."""
        guides = () if self.guide is None else (self.guide,)
        return sorted({*self.neighbors, *guides, *self.policy.find_wanted_bridges()} - self.quarantined)

    def note_call(self, other: int, is_answered: bool) -> None:
        """Record whether a call has reached a node. If the graph heals, spread the rumor that a silent one is gone."""
        self.bridges.note_call(other, is_answered)
        if not is_answered and self.bridges.count_room(self.lost) and self._table.lacks_link(other) and self.open_edges:
            self._spread(self._census.build_rumor(other, is_gone=True))

    def request_return(self, earliest_round: int) -> LinkRequest:
        """Return the request for this node's first link, once it is evicted and has dropped all its links."""
        self.incarnation += 1
        return LinkRequest(self.incarnation, earliest_round, is_return=True)

    def request_link(self, neighbor: int) -> LinkRequest | None:
        """Return the request for a further link, if one is still needed. Do not call `admit` before `take_answer`."""
        return self.policy.build_request(neighbor, self.incarnation)

    def answer_request(self, edge: E, request: LinkRequest) -> LinkAnswer:
        """Answer a request that has come over a new link. The caller closes the link if the answer is a refusal."""
        decision = self.policy.decide(edge.neighbor, request)
        if decision.rounds_to_skip is not None:
            self._follow(edge.neighbor, request.standing, decision.rounds_to_skip)
        if decision.first_round >= 0:
            self._add_edge(edge, decision.granted_incarnation, decision.first_round)
        resumed_step = self.policy.standing.resumed_step
        return LinkAnswer(self.incarnation, decision.first_round, decision.granted_incarnation, resumed_step)

    def _follow(self, guide: int, standing: Standing, rounds: int) -> None:
        """Leave, to rejoin through a node of another part that is so many rounds ahead."""
        self.guide = guide
        self.keeps_model = standing.resumed_step == self.policy.standing.resumed_step
        unit = "segments" if self.policy.is_asynchronous else "rounds"
        if not self.keeps_model:
            self.leave(f"it takes the state of node {guide}, which was resumed from step {standing.resumed_step}")
        elif rounds > 0:
            self.leave(f"it skips {rounds} {unit} to catch up with node {guide}")
        else:
            self.leave(f"it has trained in a minority partition, and goes back {-rounds} {unit} to join node {guide}")

    def take_answer(self, edge: E, request: LinkRequest, answer: LinkAnswer | None) -> bool:
        """Handle the answer to a request, which is None if the link broke. Return False if the caller must close it."""
        self.policy.note_answer(edge.neighbor)
        if answer is not None and answer.first_round == NEVER:
            self.quarantined.add(edge.neighbor)
        is_outdated = self.is_evicted != request.is_return  # the node has left or rejoined since it asked
        if answer is None or answer.first_round < 0 or is_outdated:
            return False
        if request.is_return:
            self.incarnation = answer.granted_incarnation
            self.policy.standing = Standing(answer.resumed_step)
            self.policy.note_return(answer.first_round)
            self._take_part()
        self._add_edge(edge, answer.incarnation, answer.first_round)
        return True

    def _add_edge(self, edge: E, incarnation: int, first_round: int) -> None:
        """Keep a link that both ends have agreed on, and tell its neighbor all rumors."""
        edge.incarnation = incarnation
        edge.first_round = first_round
        edge.heard_s = self.activity.read_clock()
        self._table.add_pending(edge)
        for rumor in self._census.rumors:
            edge.send(rumor)
