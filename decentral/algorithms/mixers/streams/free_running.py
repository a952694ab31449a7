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
from decentral.algorithms.mixers.streams.adaptation import MOST_IN_FLIGHT, WIDTHS, Adaptation
from decentral.algorithms.mixers.streams.allocation import VectorPool
from decentral.algorithms.mixers.streams.groups import Stream
from decentral.algorithms.mixers.streams.messages import Numbers, list_kinds, read_letters
from decentral.algorithms.mixers.streams.outer_momentum import OuterMomentum
from decentral.algorithms.mixers.streams.responder import StreamResponder
from decentral.algorithms.mixers.streams.state import StreamsState
from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode
from decentral.compression.block_levels import LEVELS
from decentral.interface.algorithm import OUTDATED_WEIGHT
from decentral.interface.guarantees import Guarantee
from decentral.interface.peer import Payload, Peer
from decentral.topology.topology import Topology


class _Plan(NamedTuple):
    """What never changes at a node."""

    streams: dict[int, Stream]
    parts: list[slice]
    window: int
    linked: set[int]
    spares: dict[int, set[int]]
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
    never_waits: ClassVar[bool] = True
    staleness_counts: ClassVar[str] = "a node's own steps while a fragment is in flight"

    def init(self, x: Tensor, peer: Peer) -> StreamsState:  # noqa: ARG002
        if x.is_cpu:
            self._load_loops(x.new_zeros(1, dtype=torch.promote_types(x.dtype, torch.float32)))
        return StreamsState([], {})

    def _load_loops(self, number: Tensor) -> None:
        """Compile or load them now: in a first exchange that would hold up the members, and use up the budget."""
        numbers = Numbers.encode(number, torch.empty(LEVELS[16].count_bytes(1), dtype=torch.uint8), 16)
        numbers.add_difference_(numbers.add_to_(number), numbers)
        if (momentum := OuterMomentum.start_at(number, self)) is not None:
            momentum.step(slice(0, 1), number, self, number.clone(), number.clone())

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
        node = StreamingNode(
            self, {**plan.streams}, plan.parts, plan.window, plan.linked, plan.spares, plan.pool, state, x, peer
        )
        budget = 1.0 if events.get("is_last") else self.budget  # no step is left from which messages could take time
        is_fixed = self.window is not None, self.fragment is not None
        return StreamResponder(node, plan.kinds, plan.depth, budget, *is_fixed, **events)

    @cached_property
    def _plan(self) -> Callable[[int, int], _Plan]:
        return cache(self._build_plan)

    def _build_plan(self, node: int, size: int) -> _Plan:
        own = {index: stream for index, stream in enumerate(self.streams) if node in stream.members}
        parts, shared = self.split_model(size), Counter(j for s in own.values() for j in s.members if j != node)
        window = self.window or (2 if len(parts) >= 8 * self.largest_group else 1)
        widths = {stream.bits for stream in self.streams}.union(WIDTHS if self.adapts else ())
        spares = {
            other: {j for stream in self.streams if other in stream.members for j in stream.members} & shared.keys()
            for other in (sum(link) - node for link in self.spares or () if node in link)
        }
        # A window each of requests, offers and replies; a probe, an echo, and the news of the last step.
        most = max(min(len(parts), MOST_IN_FLIGHT), window) if self.adapts and self.window is None else window
        depth = 3 * most * max(shared.values(), default=0) + 3 + 3 * self.adapts * (window + 2)
        kinds = list_kinds(parts[0].stop, widths, self.adapts)
        return _Plan(own, parts, window, {*shared, *spares}, spares, kinds, depth, VectorPool())

    def resume(self, state: StreamsState, peer: Peer) -> None:  # noqa: ARG002
        state.pace.is_done, state.pace.stepped_s = False, -inf
        for stream in state.streams.values():
            stream.tried.clear()
        for neighbor in state.pace.neighbors.values():
            neighbor.is_done, neighbor.round_trip_s = False, inf

    def come_back(self, state: StreamsState) -> None:
        state.drop_exchanges()

    def follow_jump(self, state: StreamsState) -> None:
        state.is_replaced = True  # for the responder, which may be at work in another thread

    def weigh_model(self, state: StreamsState) -> float:
        return OUTDATED_WEIGHT if state.is_outdated else 1.0

    def count_later_vectors(self, x: Tensor, peer: Peer) -> int:
        streams = self._plan(peer.node, len(x)).streams.values()
        outer = 2 if self.outer_lr != 1 else int(bool(self.outer_momentum))
        return outer + sum(stream.bits < 16 and len(stream.members) > 1 for stream in streams)

    def staleness(self, state: StreamsState) -> list[int]:
        return [*state.staleness]

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        if len(payload) == 1:
            return payload
        parts, decoded = self._plan(peer.node, len(x)).parts, []
        for head, packed in read_letters(payload)[0]:
            assert packed is not None
            if head.bits not in LEVELS or LEVELS[head.bits].count_bytes(parts[0].stop) != len(packed):
                raise ValueError(f"its {len(packed)} bytes are not {parts[0].stop} numbers of {head.bits} bits")
            if head.fragment >= len(parts):
                raise ValueError(f"it has fragment {head.fragment} of {len(parts)}")
            length = len(x[parts[head.fragment]])  # the last one may have fewer scales
            decoded.append(Numbers(head.bits, False, packed).add_to_(torch.zeros(length)))
        return tuple(decoded)

    def read_statistics(self, state: StreamsState, x: Tensor, peer: Peer) -> dict[str, int | float]:
        if not self.adapts:
            return {}
        plan, streams = self._plan(peer.node, len(x)), [*state.streams.values()]
        owning = [(each.adaptation, each) for each in streams if each.adaptation and len(each.present) > 1]
        own, stream = max(owning, key=lambda pair: pair[0].slowness / pair[0].bits, default=(None, None))
        own, length = own or Adaptation(plan.window), plan.parts[0].stop
        return {
            "streams": len(owning),
            "bits": own.bits,
            "fragment": own.bundle * length,
            "window": own.window // own.bundle,
            "pass_s": len(stream.queue) / own.exchanges_s if stream and own.exchanges_s else 0.0,
            "round_trip_s": state.pace.find_round_trip_s(stream.present) if stream else 0.0,
        }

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
