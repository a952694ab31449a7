"""Streams that run as fast as their links allow, while the nodes compute; `streaming` has the equations.

Each fragment of a stream has an owner, which runs its exchanges, a window of them at a time:

    owner -> members    request
    member -> owner     offer of a snapshot; or it wishes to copy; or it declines
    owner -> members    reply with the mean

A node has a fragment in flight in one exchange at a time, besides one whose owner is late. So each exchange is a plain
average of some nodes, whatever the order or delay of messages. A request for a fragment in flight waits or is declined.

No exchange depends on an agreement. An owner goes on without members that take much longer than usual, and asks them
again once they have answered. Meanwhile it owns a share of their fragments. If two nodes own one, both are right.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, cached_property
from math import inf
from typing import Annotated, ClassVar, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.mixers.mixer import LOCAL_STEP
from decentral.algorithms.mixers.streams.allocation import VectorPool
from decentral.algorithms.mixers.streams.groups import Stream
from decentral.algorithms.mixers.streams.member import answer_requests, end_offer, take_reply
from decentral.algorithms.mixers.streams.messages import Act, Head, Numbers, list_kinds
from decentral.algorithms.mixers.streams.owner import begin_polls, end_poll, take_answer
from decentral.algorithms.mixers.streams.state import Hold, Offer, OwnerPoll, StreamsState, StreamState
from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode
from decentral.compression.block_levels import LEVELS
from decentral.interface.algorithm import OUTDATED_WEIGHT
from decentral.interface.effects import Outgoing
from decentral.interface.guarantees import Guarantee
from decentral.interface.peer import SENDER_DIED, Message, Payload, Peer
from decentral.topology.topology import Topology


@dataclass(slots=True)
class StreamResponder:
    """The `Responder` of a node; it keeps nothing but in the node's state."""

    node: StreamingNode
    kinds: tuple[Payload, ...]
    depth: int
    budget: float
    has_stepped: bool = False
    is_last: bool = False
    wake_s: float = inf

    def settle(self, now_s: float) -> Outgoing:
        node, pace = self.node, self.node.state.pace
        node.now_s = now_s
        if not node.state.streams:
            node.set_up()
        node.follow_replacement()
        follow_bridges(node)
        for number, neighbor in pace.neighbors.items():
            neighbor.is_dead = number in node.peer.lost
        node.apply_pending_()
        if self.has_stepped:
            pace.count_step(now_s)
            node.state.averages_at_step = node.state.averages
            for number in pace.begin_probes(now_s):
                node.send(number, Head(Act.PROBE))
        elif pace.stepped_s == -inf:
            node.state.rewind(now_s)
            pace.mark_active(now_s)
        if self.is_last:
            pace.is_done = True
            for number in sorted(pace.neighbors.keys() - node.peer.lost):
                node.send(number, Head(Act.NEWS))
        self._go_on()
        return node.take_outgoing()

    def respond(self, message: Message | None, now_s: float) -> Outgoing:
        node = self.node
        node.now_s = now_s
        node.follow_replacement()
        follow_bridges(node)
        if message is not None and message.sender in node.state.pace.neighbors:
            if message.kind == SENDER_DIED:
                forget_member(node, message.sender)
            else:
                head, request = Head.read(message.payload[0]).split()
                self._handle(message.sender, head, *message.payload[1:])
                if request is not None:
                    self._go_on()  # or the sender's requests could keep a fragment from the node's own for ever
                    self._handle(message.sender, request)
        self._go_on()
        return node.take_outgoing()

    def _handle(self, sender: int, head: Head, packed: Tensor | None = None) -> None:
        node, pace = self.node, self.node.state.pace
        pace.hear(sender, head, node.now_s)
        if head.act == Act.REQUEST:
            node.state.waiting.append(Hold(sender, head, node.now_s, pace.steps))
        elif head.act in (Act.REPLY, Act.NO_LEADER):
            take_reply(node, sender, head, packed)
        elif head.act == Act.PROBE:
            node.send(sender, Head(Act.ECHO))
        elif head.act == Act.ECHO:
            pace.end_probe(sender, node.now_s)
        elif head.act != Act.NEWS:
            take_answer(node, sender, head, packed)

    def _go_on(self) -> None:
        """Do all that can be done now, and find the time of the next deadline."""
        node, state = self.node, self.node.state
        for poll in [
            hold for hold in state.holds.values() if isinstance(hold, OwnerPoll) and hold.deadline_s <= node.now_s
        ]:
            end_poll(node, poll)
        self.wake_s = answer_requests(node) if state.waiting else inf
        for index in sorted(state.streams, key=self._find_turn_s):
            begin_polls(node, index)
        if state.pace.is_done:
            node.apply_pending_()
        self.wake_s = min(
            [self.wake_s, *(hold.deadline_s for hold in state.holds.values() if isinstance(hold, OwnerPoll))]
        )

    def _find_turn_s(self, index: int) -> float:
        stream = self.node.state.streams[index]
        return stream.turns_s[stream.queue[0]] if stream.queue else 0.0


def forget_member(node: StreamingNode, member: int) -> None:
    """End all exchanges with a neighbor that is gone."""
    state = node.state
    state.pace.meet(member, node.now_s)
    state.pace.neighbors[member].is_dead = True
    state.waiting = [request for request in state.waiting if request.owner != member]
    for holds in (state.holds, state.overdue):
        for fragment, hold in [*holds.items()]:
            if isinstance(hold, Offer) and hold.owner == member:
                del holds[fragment]
                end_offer(node, hold, None)
            elif isinstance(hold, OwnerPoll) and member in hold.awaited:
                hold.awaited.remove(member)
                if not hold.awaited:
                    end_poll(node, hold)


def follow_bridges(node: StreamingNode) -> None:
    """Keep a stream of 16 bits on each link around lost neighbors; its index follows from its two members."""
    state, me, nodes, first = node.state, node.peer.node, node.peer.nodes, len(node.options.streams)
    present = {first + min(me, other) * nodes + max(me, other) for other in [*node.peer.bridges]}
    for index in present.union(index for index in state.streams if index >= first):
        node.streams[index] = stream = Stream(divmod(index - first, nodes), 16)
        other = sum(stream.members) - me
        if index not in state.streams:
            state.streams[index] = StreamState(None, [0] * len(node.parts), [0.0] * len(node.parts))
            state.pace.meet(other, node.now_s)
        elif index not in present:
            forget_member(node, other)
            del state.streams[index], node.streams[index], state.pace.neighbors[other]


class _Plan(NamedTuple):
    """What never changes at a node."""

    streams: dict[int, Stream]
    parts: list[slice]
    window: int
    kinds: tuple[Payload, ...]
    depth: int
    pool: VectorPool


@dataclass(frozen=True, kw_only=True)
class PacingOptions:
    """Options of the mixer, and of `streaming`."""

    window: Annotated[int | None, Field(ge=1)] = None
    """Fragments that each owner has in flight in a stream: by default 2, or 1 if that were over a quarter of its own.
    Raise it if a round trip takes longer than sending one."""
    budget: Annotated[float, Field(gt=0, le=1)] = 0.1
    """Share of a processor core that a node's messages may take; it slows the streams on fast links."""


@dataclass(frozen=True, kw_only=True)
class Streams(PacingOptions, StreamMixer):
    """Groups of neighbors average the model fragment by fragment, each at the pace of its links, as in streaming."""

    guarantees: ClassVar[Guarantee] = Guarantee.SURVIVAL | Guarantee.KEPT_MEAN
    is_asynchronous: ClassVar[bool] = True
    staleness_counts: ClassVar[str] = "a node's own steps while a fragment is in flight"

    def init(self, x: Tensor, peer: Peer) -> StreamsState:  # noqa: ARG002
        return StreamsState([], {})

    async def start(self, state: StreamsState, x: Tensor, peer: Peer, turn: int) -> None:  # noqa: ARG002
        if state.pending or state.is_replaced or state.pace.stepped_s == -inf:
            await peer.respond(self.build_responder(state, x, peer))

    async def wait(self, state: StreamsState, x: Tensor, pending: None, peer: Peer, turn: int) -> bool:  # noqa: ARG002
        if not state.catches_up:
            return False
        state.catches_up = False
        # The changes come before the step, so that no update rule takes them for progress.
        await peer.respond(self.build_responder(state, x, peer))
        return True

    def has_jumped(self, pending: bool) -> bool:
        return pending

    async def apply_(self, state: StreamsState, x: Tensor, pending: bool, peer: Peer, turn: int) -> None:  # noqa: ARG002
        await peer.respond(self.build_responder(state, x, peer, has_stepped=turn != LOCAL_STEP))

    async def serve(self, state: StreamsState, x: Tensor, peer: Peer) -> None:
        await peer.respond(self.build_responder(state, x, peer, is_last=True))

    def build_responder(self, state: StreamsState, x: Tensor, peer: Peer, **events: bool) -> StreamResponder:
        """Return the responder of a node, which knows whether that `has_stepped`, or the step `is_last`."""
        plan = self._plan(peer.node, len(x))
        node = StreamingNode(self, {**plan.streams}, plan.parts, plan.window, plan.pool, state, x, peer)
        return StreamResponder(node, plan.kinds, plan.depth, self.budget, **events)

    @cached_property
    def _plan(self) -> Callable[[int, int], _Plan]:
        return cache(self._build_plan)

    def _build_plan(self, node: int, size: int) -> _Plan:
        own = {index: stream for index, stream in enumerate(self.streams) if node in stream.members}
        parts, shared = self.split_model(size), Counter(j for s in own.values() for j in s.members if j != node)
        window = self.window or (2 if len(parts) >= 8 * self.largest_group else 1)
        kinds = list_kinds(parts[0].stop, {stream.bits for stream in self.streams})
        # A window each of requests, offers and replies; a probe, an echo, and the news of the last step.
        return _Plan(own, parts, window, kinds, 3 * window * max(shared.values(), default=0) + 3, VectorPool())

    def resume(self, state: StreamsState, peer: Peer) -> None:  # noqa: ARG002
        state.pace.is_done, state.pace.stepped_s = False, -inf
        for stream in state.streams.values():
            stream.tried.clear()
        for neighbor in state.pace.neighbors.values():
            neighbor.is_done = False

    def follow_jump(self, state: StreamsState) -> None:
        state.is_replaced = True  # for the responder, which may be at work in another thread

    def weigh_model(self, state: StreamsState) -> float:
        return OUTDATED_WEIGHT if state.is_outdated else 1.0

    def staleness(self, state: StreamsState) -> list[int]:
        return [*state.staleness]

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        if len(payload) == 1:
            return payload
        bits, length = Head.read(payload[0]).bits, self._plan(peer.node, len(x)).parts[0].stop
        if bits not in LEVELS or LEVELS[bits].count_bytes(length) != len(payload[1]):
            raise ValueError(f"its {len(payload[1])} bytes are not {length} numbers of {bits} bits")
        return (Numbers(bits, False, payload[1]).add_to_(torch.zeros(length)),)

    def describe_traffic(self) -> str:
        return ": one pass over the model in each stream, which is the most; on slow links a pass takes many steps"

    def list_messages(self, x: Tensor, graph: Topology, node: int) -> list[tuple[float, Payload]]:  # noqa: ARG002
        streams, parts, *_ = self._plan(node, len(x))
        messages = []
        for stream in streams.values():
            share = len(parts) * (1 - 1 / len(stream.members))
            request, numbers, *_ = list_kinds(parts[0].stop, {stream.bits})
            messages += [(share, request), (2 * share, numbers)]
        return messages
