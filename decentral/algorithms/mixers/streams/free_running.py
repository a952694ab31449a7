"""Streams that run as fast as their links allow, while the nodes compute; `streaming` has the equations.

Each fragment of a stream has an owner, which runs its exchanges, a window of them at a time:

    owner -> members    request
    member -> owner     offer of a snapshot; or it wishes to copy; or it declines
    owner -> members    reply with the mean

A node has a fragment in flight in one exchange at a time, besides one whose owner is late. So each exchange is a plain
average of some nodes, whatever the order or delay of messages. A request for a fragment in flight waits or is declined.

No exchange depends on an agreement. An owner goes on without members that take much longer than usual, and asks them
again once they have answered. Meanwhile it owns a share of their fragments. If two nodes own one, both are right.

Threads do all this on a shadow of the model. Between two steps the model itself is the user's.
"""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, cached_property
from math import inf
from typing import Annotated, ClassVar, NamedTuple, NoReturn

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.mixers.mixer import LOCAL_STEP
from decentral.algorithms.mixers.streams.adaptation import MOST_IN_FLIGHT, OFFER_WIDTHS, WIDTHS
from decentral.algorithms.mixers.streams.allocation import VectorPool
from decentral.algorithms.mixers.streams.groups import Stream
from decentral.algorithms.mixers.streams.messages import HEAD_BYTES, list_kinds, read_letters
from decentral.algorithms.mixers.streams.prediction import count_host_vectors, predict_pass
from decentral.algorithms.mixers.streams.responder import Moment, StreamResponder
from decentral.algorithms.mixers.streams.state import StreamsState
from decentral.algorithms.mixers.streams.statistics import read_choices, read_pass_statistics
from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.algorithms.mixers.streams.streaming_node import StreamingNode
from decentral.compression.fusion.fused_pass import decode_message
from decentral.compression.stream_code_table import CODES
from decentral.interface.algorithm import OUTDATED_WEIGHT
from decentral.interface.guarantees import Guarantee
from decentral.interface.peer import Message, Payload, Peer
from decentral.interface.processor import PassConditions, PassPrediction
from decentral.topology.topology import Topology


def _have_no_row(turn: int) -> NoReturn:
    raise AssertionError(f"streams use no mixing matrix, but asked for that of turn {turn}")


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
    """Fragments that each owner has in flight in a stream: by default 2, or 1 if that were over a quarter of its own,
    or over an eighth with `bits: auto`. Raise it if a round trip takes longer than sending one."""
    budget: Annotated[float, Field(gt=0, le=1)] = 0.1
    """Share of the training's time that a node's messages may take from it, which slows the streams on fast links.
    Cores that the training leaves idle are free."""


@dataclass(frozen=True, kw_only=True)
class Streams(PacingOptions, StreamMixer):
    """Groups of neighbors average the model fragment by fragment, each at the pace of its links, as in streaming."""

    guarantees: ClassVar[Guarantee] = Guarantee.SURVIVAL | Guarantee.KEPT_MEAN
    is_asynchronous: ClassVar[bool] = True
    never_waits: ClassVar[bool] = True
    staleness_counts: ClassVar[str] = "a node's own steps while a fragment is in flight"

    def init(self, x: Tensor, peer: Peer) -> StreamsState:
        if peer.processor.is_concurrent:
            for bits in {width for stream in self.streams for width in (WIDTHS if stream.adapts else [stream.bits])}:
                self._rehearse(bits, x.dtype)
        return StreamsState([], {})

    def _rehearse(self, bits: int, dtype: torch.dtype) -> None:
        """Let two tiny models exchange a fragment, which compiles the kernels; later that would hold up the members."""
        mixer = replace(self, streams=(Stream.build((0, 1), bits),), spares=None, fragment=None, window=None)
        responders = {}
        messages = deque[tuple[int, int, Payload]]()
        for node in (0, 1):
            x = torch.zeros(2, dtype=dtype, device="cpu")
            peer = Peer(node, 2, _have_no_row)
            responders[node] = mixer.build_responder(StreamsState([], {}), x, peer, Moment.STEP)
            messages += [(node, to, payload) for to, payload in responders[node].settle(0.0)]
        while messages:
            sender, node, payload = messages.popleft()
            messages += [
                (node, to, answer) for to, answer in responders[node].respond(Message(sender, 0, payload), 0.0)
            ]

    async def start(self, state: StreamsState, x: Tensor, peer: Peer, turn: int) -> None:  # noqa: ARG002
        if state.is_replaced or state.shadow is None:
            await peer.respond(self.build_responder(state, x, peer, Moment.START))

    async def wait(self, state: StreamsState, x: Tensor, pending: None, peer: Peer, turn: int) -> bool:  # noqa: ARG002
        if not state.catches_up:
            return False
        state.catches_up = False
        # The changes come before the step, so that no update rule takes them for progress.
        await peer.respond(self.build_responder(state, x, peer, Moment.CATCH_UP))
        return True

    def has_jumped(self, pending: bool) -> bool:
        return pending

    async def apply_(self, state: StreamsState, x: Tensor, pending: bool, peer: Peer, turn: int) -> None:  # noqa: ARG002
        moment = Moment.LOCAL_STEP if turn == LOCAL_STEP else Moment.STEP
        await peer.respond(self.build_responder(state, x, peer, moment))

    async def serve(self, state: StreamsState, x: Tensor, peer: Peer) -> None:
        responder = self.build_responder(state, x, peer, Moment.END)
        await peer.respond(responder, flush=responder.flush)

    def build_responder(self, state: StreamsState, x: Tensor, peer: Peer, moment: Moment) -> StreamResponder:
        """Return the responder of a node, which is to settle now."""
        plan = self._plan(peer.node, len(x))
        budget = 1.0 if moment is Moment.END else self.budget  # no step is left from which messages could take time
        is_fixed = self.window is not None, self.fragment is not None
        return StreamResponder(self._build_node(state, x, peer), x, moment, plan.kinds, plan.depth, budget, *is_fixed)

    def _build_node(self, state: StreamsState, x: Tensor, peer: Peer) -> StreamingNode:
        plan = self._plan(peer.node, len(x))
        return StreamingNode(
            self, {**plan.streams}, plan.parts, plan.window, plan.linked, plan.spares, plan.pool, state, peer
        )

    @cached_property
    def _plan(self) -> Callable[[int, int], _Plan]:
        return cache(self._build_plan)

    def _build_plan(self, node: int, size: int) -> _Plan:
        own = self.find_streams(node)
        parts = self.split_model(size)
        shared = Counter(j for s in own.values() for j in s.members if j != node)
        window = self.choose_window(len(parts))
        widths = {stream.bits for stream in self.streams}.union(WIDTHS + OFFER_WIDTHS if self.adapts else ())
        spares = {
            other: {j for stream in self.streams if other in stream.members for j in stream.members} & shared.keys()
            for other in (sum(link) - node for link in self.spares or () if node in link)
        }
        # A window each of requests, offers and replies; a probe, a ping, their answers, and the news of the last step.
        most = max(min(len(parts), MOST_IN_FLIGHT), window) if self.adapts and self.window is None else window
        depth = 3 * most * max(shared.values(), default=0) + 5 + 3 * self.adapts * (window + 2)
        kinds = list_kinds(parts[0].stop, widths, self.adapts)
        return _Plan(own, parts, window, {*shared, *spares}, spares, kinds, depth, VectorPool())

    def choose_window(self, fragments: int) -> int:
        """Return how many exchanges an owner has in flight in a stream; one that adapts adds more for latency."""
        return self.window or (2 if fragments >= (16 if self.adapts else 8) * self.largest_group else 1)

    def resume(self, state: StreamsState, peer: Peer) -> None:  # noqa: ARG002
        state.pace.is_done = False
        state.pace.stepped_s = -inf
        state.shadow = None  # the model may have been written to; and a run goes on as one that was resumed does
        for stream in state.streams.values():
            stream.tried.clear()
        for neighbor in state.pace.neighbors.values():
            neighbor.is_done = False
            neighbor.round_trip_s = inf

    def come_back(self, state: StreamsState) -> None:
        state.drop_exchanges()

    def follow_jump(self, state: StreamsState) -> None:
        state.is_replaced = True  # the responder may be at work in another thread

    def weigh_model(self, state: StreamsState) -> float:
        return OUTDATED_WEIGHT if state.is_outdated else 1.0

    def count_later_vectors(self, x: Tensor, peer: Peer) -> float:
        return count_host_vectors(self, peer.node, len(x), self.choose_window(self.count_fragments(len(x))))

    def predict_pass(self, node: int, conditions: PassConditions) -> PassPrediction:
        window = self.choose_window(self.count_fragments(conditions.parameters))
        return predict_pass(self, node, conditions, window, fixes_window=self.window is not None)

    def staleness(self, state: StreamsState) -> list[int]:
        return [*state.staleness]

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        if len(payload) == 1:
            return payload
        parts = self._plan(peer.node, len(x)).parts
        decoded = []
        for head, packed in read_letters(payload)[0]:
            assert packed is not None
            if head.bits not in CODES or CODES[head.bits].count_bytes(parts[0].stop) != len(packed):
                raise ValueError(f"its {len(packed)} bytes are not {parts[0].stop} numbers of {head.bits} bits")
            if head.fragment >= len(parts):
                raise ValueError(f"it has fragment {head.fragment} of {len(parts)}")
            length = len(x[parts[head.fragment]])  # the last one may have fewer scales
            decoded.append(decode_message(head.bits, packed, length))
        return tuple(decoded)

    def read_statistics(self, state: StreamsState, x: Tensor, peer: Peer) -> dict[str, int | float]:
        node = self._build_node(state, x, peer)
        return read_pass_statistics(node) | (read_choices(node) if self.adapts else {})

    def describe_traffic(self) -> str:
        return ": one pass over the model in each stream, which is the most; on slow links a pass takes many steps"

    def list_messages(self, x: Tensor, graph: Topology, node: int) -> list[tuple[float, Payload]]:  # noqa: ARG002
        streams, parts, *_ = self._plan(node, len(x))
        messages = []
        for stream in streams.values():
            share = len(parts) * (1 - 1 / len(stream.members))
            request = (torch.empty(HEAD_BYTES, dtype=torch.uint8),)
            numbers = (*request, torch.empty(CODES[stream.bits].count_bytes(parts[0].stop), dtype=torch.uint8))
            messages += [(share, request), (2 * share, numbers)]
        return messages
