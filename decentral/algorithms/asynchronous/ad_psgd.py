"""AD-PSGD: nodes average with random neighbors, in pairs, while they compute; no node waits for another.

With eta the learning rate and g_i(.) node i's minibatch gradient, node i repeats:

    x~ = x_i; unless a request is unanswered, send x~ to a random neighbor j (or the one of its turn)
    x_i <- x_i - eta g_i(x~)
    for each message received:
        request x~_j of j                          d = (x~_j - x_i) / 2;   x_i <- x_i + d;   reply d
        the same, while node i's own is at j       x_i <- x_i + (x~_j - x~_i) / 2;           no reply
        reply d of j                               x_i <- x_i - d

`- eta g` stands for the step of the local optimizer. In the second case two requests cross. Both ends recognize this,
since messages between two nodes arrive in order, and apply the same change with opposite signs. So the sum of all
models and of the replies under way changes only by the nodes' steps, whatever the order of messages.

In the paper, a node that sends a request holds a lock while both average, and the graph must be bipartite to avoid
deadlocks. Here there are no locks: x_i changes while its request is under way, and the reply is a difference. So any
graph works, and if nothing changes meanwhile, both nodes end with the same model, as in the paper. A node reads its
messages after each gradient, so a slow node replies late, and the other sends no further request until then.

If all nodes are equally fast, messages take no time and a schedule pairs the nodes, all requests cross, and this is
D-SGD over these matchings in the order adapt-while-communicate, to the bit.

Staleness is that of requests: the number of the node's own steps until the reply. With `max_delay`, the node waits for
the reply after that many steps, and answers others meanwhile.

In time all neighbors of a node that stands still would wait for its reply, and stop averaging. So a request that takes
more than `max_slowdown` times the node's quickest one is given up, and the node asks others until the answer has come.
That late answer, and all of j's messages in the next `max_slowdown` steps, leave x_i as it is: node j alone moves, and
so catches up without putting node i back. Only then does the sum of all models change. Over a slow link, requests cross
late time and again; from the second time on, node i moves halfway to x~_j.

If a neighbor fails, a request to it is given up, which has changed nothing yet; replies under way are lost with it.

References: Lian, Zhang, Zhang and Liu 2018 (arXiv:1710.06952), Algorithm 1; Assran et al. 2019's code of it
(facebookresearch/stochastic_gradient_push) for the split into nodes that request and nodes that reply.
"""

from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousMethod, AsynchronousState
from decentral.interface.peer import SENDER_DIED, Message, Payload, Peer, weighted_sum
from decentral.seeding import build_turn_generator
from decentral.topology.stochastic_matrices import MatrixKind

REQUEST, REPLY = range(2)
"""Kinds of messages."""
NOBODY = -1


@dataclass(slots=True)
class PairState(AsynchronousState):
    offered: Tensor  # (d,) x~, as sent with the last request
    asked: int  # the neighbor j whose reply is missing, or NOBODY
    since: int  # the step in which the request was sent
    change: Tensor  # (d,) scratch
    mark: Tensor  # (1,) a byte that distinguishes a reply from a request
    overdue: dict[int, int] = field(default_factory=dict)  # by neighbor, `since` of a request that was given up
    late: dict[int, int] = field(default_factory=dict)  # by neighbor, the step of its late answer, until it catches up
    quickest: int = 0  # fewest steps that a request has taken, its first included; 0 before any answer

    def kinds(self) -> tuple[Payload, ...]:
        """Return a payload of each kind, for its shapes and dtypes."""
        return (self.x,), (self.x, self.mark)


@dataclass(frozen=True, kw_only=True)
class ADPSGD(AsynchronousMethod):
    """AD-PSGD (Lian et al. 2018): pairs average while they compute, on any graph, without locks or waiting.

    The topology's weights are not used; a schedule of matchings pairs the nodes by their own step counts.
    """

    mixing: ClassVar[MatrixKind] = "symmetric"
    survives: ClassVar[bool] = True
    uses_weights: ClassVar[bool] = False
    staleness_counts: ClassVar[str] = "a node's own steps until its request is answered"

    def init(self, x: Tensor, peer: Peer) -> PairState:
        return PairState(
            x=x,
            local=self.local.bind(x, peer.layout),
            staleness=[],
            came={},
            offered=torch.zeros_like(x),
            asked=NOBODY,
            since=0,
            change=torch.zeros_like(x),
            mark=torch.zeros(1, dtype=torch.uint8, device=x.device),
        )

    async def step(self, state: PairState, peer: Peer) -> Tensor:
        kinds = state.kinds()
        if state.asked != NOBODY and peer.round - state.since > self.slowdown_limit * max(state.quickest, 1):
            state.overdue[state.asked], state.asked = state.since, NOBODY
        if state.asked == NOBODY and (neighbors := [j for j in peer.row().to if j not in state.overdue]):
            # The text seeds the draw: another wording would change all runs.
            chosen = build_turn_generator(peer.seed, peer.round, f"whom node {peer.node} asks").integers(len(neighbors))
            state.asked, state.since = neighbors[int(chosen)], peer.round
            state.offered.copy_(state.x)
            await peer.send(state.asked, (state.offered,), kinds)
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        while (message := await peer.receive_if_any(kinds)) is not None:
            await self._handle_message(state, message, peer)
        while self._must_wait(state, peer):
            await self._handle_message(state, await peer.receive(kinds), peer)
        return loss

    async def serve(self, state: PairState, peer: Peer) -> Tensor:
        while True:
            await self._handle_message(state, await peer.receive(state.kinds()), peer)

    def forget(self, state: PairState, neighbor: int) -> None:
        state.overdue.pop(neighbor, None)
        state.late.pop(neighbor, None)
        if state.asked == neighbor:
            state.asked = NOBODY

    def _must_wait(self, state: PairState, peer: Peer) -> bool:
        return self.max_delay is not None and state.asked != NOBODY and peer.round - state.since >= self.max_delay

    async def _handle_message(self, state: PairState, message: Message, peer: Peer) -> None:
        sender, own = message.sender, peer.node
        if message.kind == SENDER_DIED:
            self.forget(state, sender)
            return
        if sender in state.overdue:
            self._take_late_answer(state, message, peer)
            return
        if peer.round - state.late.get(sender, peer.round) > self.slowdown_limit:
            del state.late[sender]
        moves = sender not in state.late
        if message.kind == REPLY:
            peer.meter.record([(-2, message.payload[0])])
            if moves:
                state.x.sub_(message.payload[0])
            self._finish_request(state, peer)
            return
        is_crossing = sender == state.asked
        mine = state.offered if is_crossing else state.x
        weighted_sum({own: -0.5, sender: 0.5}, {own: mine, sender: message.payload[0]}, out=state.change)
        peer.meter.record([(2, state.change)])
        if moves:
            state.x.add_(state.change)
        if is_crossing:
            self._finish_request(state, peer)
        else:
            await peer.send(sender, (state.change, state.mark), state.kinds())

    def _take_late_answer(self, state: PairState, message: Message, peer: Peer) -> None:
        if message.kind == REQUEST and message.sender in state.late:
            state.x.lerp_(message.payload[0], 0.5)
        state.late[message.sender] = peer.round
        self._record_answer(state, peer.round - state.overdue.pop(message.sender))

    def _finish_request(self, state: PairState, peer: Peer) -> None:
        self._record_answer(state, peer.round - state.since)
        state.asked = NOBODY

    def _record_answer(self, state: PairState, age: int) -> None:
        state.record_staleness(age)
        state.quickest = min(age + 1, state.quickest or age + 1)
