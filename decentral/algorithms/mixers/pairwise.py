"""The gossip operator of `ad-psgd`: a node sends a request to one neighbor at a time, and the neighbor replies.

See `ad-psgd` for the protocol.
"""

from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import Arrivals
from decentral.algorithms.mixers.asynchronous_mixer import AsynchronousMixer
from decentral.algorithms.mixers.mixer import LOCAL_STEP
from decentral.algorithms.sixteen_bits import widen
from decentral.interface.guarantees import Guarantee
from decentral.interface.peer import SENDER_DIED, Message, Payload, Peer, weighted_sum
from decentral.seeding import build_turn_generator
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology

REQUEST, REPLY = range(2)
"""Kinds of messages."""
NOBODY = -1
PREDICTED_TURNS = 200  # of a schedule, over which requests are averaged


@dataclass(slots=True)
class PairState(Arrivals):
    offered: Tensor  # (d,) x~, as sent with the last request
    asked: int  # the neighbor j whose reply is missing, or NOBODY
    since: int  # the step in which the request was sent
    mark: Tensor  # (1,) a byte that distinguishes a reply from a request
    overdue: dict[int, int] = field(default_factory=dict)  # by neighbor, `since` of a request that was given up
    late: dict[int, int] = field(default_factory=dict)  # by neighbor, the step of its late answer, until it catches up
    quickest: int = 0  # fewest steps that a request has taken, its first included; 0 before any answer
    is_replaced: bool = False  # whether the model is, and has not been stepped from yet

    dropped_fields: ClassVar[tuple[str, ...]] = ("change",)  # scratch, which stored states may have

    def kinds(self) -> tuple[Payload, ...]:
        """Return a payload of each kind, for its shapes and dtypes."""
        return (self.offered,), (self.offered, self.mark)


@dataclass(frozen=True, kw_only=True)
class Pairwise(AsynchronousMixer):
    """Pairs average while they compute, on any graph, without locks or waiting, as in ad-psgd.

    The topology's weights are not used; a graph schedule of matchings pairs the nodes by their local step counts.
    """

    guarantees: ClassVar[Guarantee] = AsynchronousMixer.guarantees | Guarantee.KEPT_MEAN
    published: ClassVar[tuple[str, ...]] = ("mixer",)
    mixing: ClassVar[MatrixKind] = "symmetric"
    uses_weights: ClassVar[bool] = False
    staleness_counts: ClassVar[str] = "a node's own steps until its request is answered"

    def init(self, x: Tensor, peer: Peer) -> PairState:  # noqa: ARG002
        offered = self.round(torch.zeros_like(x))
        return PairState([], {}, offered, NOBODY, 0, torch.zeros(1, dtype=torch.uint8, device=x.device))

    async def start(self, state: PairState, x: Tensor, peer: Peer, turn: int) -> None:
        state.is_replaced = False
        if state.asked != NOBODY and peer.round - state.since > self.slowdown_limit * max(state.quickest, 1):
            state.overdue[state.asked] = state.since
            state.asked = NOBODY
        if turn == LOCAL_STEP or state.asked != NOBODY:
            return
        if neighbors := [j for j in peer.row(turn).to if j not in state.overdue]:
            # The text seeds the draw: another wording would change all runs.
            chosen = build_turn_generator(peer.seed, peer.round, f"whom node {peer.node} asks").integers(len(neighbors))
            state.asked = neighbors[int(chosen)]
            state.since = peer.round
            state.offered.copy_(x)
            await peer.send(state.asked, (state.offered,), state.kinds())

    async def apply_(self, state: PairState, x: Tensor, pending: None, peer: Peer, turn: int) -> None:  # noqa: ARG002
        kinds = state.kinds()
        while (message := await peer.receive_if_any(kinds)) is not None:
            await self._handle_message(state, x, message, peer)
        while self._must_wait(state, peer):
            await self._handle_message(state, x, await peer.receive(kinds), peer)

    async def serve(self, state: PairState, x: Tensor, peer: Peer) -> None:
        while True:
            await self._handle_message(state, x, await peer.receive(state.kinds()), peer)

    def forget(self, state: PairState, neighbor: int) -> None:
        state.overdue.pop(neighbor, None)
        state.late.pop(neighbor, None)
        if state.asked == neighbor:
            state.asked = NOBODY

    def follow_jump(self, state: PairState) -> None:
        state.is_replaced = True

    def describe_traffic(self) -> str:
        return (
            ": one request, and a reply to each received request; fewer if replies take longer than a step, as those "
            "of slow nodes do, and half as many in a simulation whose nodes are exactly in step"
        )

    def list_messages(self, x: Tensor, graph: Topology, node: int) -> list[tuple[float, Payload]]:
        """Count requests and replies; a node asks one of its k neighbors per step."""
        turns = min(graph.schedule.period or PREDICTED_TURNS, PREDICTED_TURNS)
        rows = [graph.row(node, turn) for turn in range(turns)]
        requests = sum(1 for row in rows if row.to)
        replies = sum(1 / len(graph.row(j, turn).to) for turn, row in enumerate(rows) for j in row.sources)
        request, reply = self.init(x, Peer(node, graph.nodes, rows.__getitem__)).kinds()
        return [(requests / turns, request), (replies / turns, reply)]

    def _must_wait(self, state: PairState, peer: Peer) -> bool:
        return self.max_delay is not None and state.asked != NOBODY and peer.round - state.since >= self.max_delay

    async def _handle_message(self, state: PairState, x: Tensor, message: Message, peer: Peer) -> None:
        sender = message.sender
        own = peer.node
        if message.kind == SENDER_DIED:
            self.forget(state, sender)
            return
        if sender in state.overdue:
            self._take_late_answer(state, x, message, peer)
            return
        if peer.round - state.late.get(sender, peer.round) > self.slowdown_limit:
            del state.late[sender]
        moves = sender not in state.late
        if message.kind == REPLY:
            peer.meter.record([(-2, message.payload[0])])
            if moves:
                x.sub_(message.payload[0])
            self._finish_request(state, peer)
            return
        is_crossing = sender == state.asked
        mine = state.offered if is_crossing else self.round(x)
        if state.is_replaced and not is_crossing:  # the node may hold these weights only for a while
            mine = message.payload[0]
        change = state.offered if is_crossing else peer.processor.allocate_message(sender, state.kinds()[REPLY])
        weighted_sum({own: -0.5, sender: 0.5}, {own: mine, sender: message.payload[0]}, out=change)
        peer.meter.record([(2, change)])
        if moves:
            x.add_(change)
        if is_crossing:
            self._finish_request(state, peer)
        else:
            await peer.send(sender, (change, state.mark), state.kinds())

    def _take_late_answer(self, state: PairState, x: Tensor, message: Message, peer: Peer) -> None:
        if message.kind == REQUEST and message.sender in state.late:
            x.lerp_(widen(message.payload[0], x), 0.5)
        state.late[message.sender] = peer.round
        self._record_answer(state, peer.round - state.overdue.pop(message.sender))

    def _finish_request(self, state: PairState, peer: Peer) -> None:
        self._record_answer(state, peer.round - state.since)
        state.asked = NOBODY

    def _record_answer(self, state: PairState, age: int) -> None:
        state.record_staleness(age)
        state.quickest = min(age + 1, state.quickest or age + 1)
