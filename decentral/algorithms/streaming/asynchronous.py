"""Asynchronous streams: each stream averages the model as fast as its links allow, while the nodes compute.

See `streaming` for the equations. Each fragment of a stream has an owner, which runs the fragment's exchanges. `window`
is the number of exchanges that an owner has in flight at a time. An exchange has three messages:

    owner -> members    request
    member -> owner     a snapshot (the offer), a request to copy the others' mean, or a refusal
    owner -> members    reply with the mean

At each node, a fragment is in at most one exchange at a time, not counting an exchange whose owner is late. So each
exchange is an average of some nodes, whatever the order or delay of messages. A request for a fragment in flight
waits or is declined.

As a `mixer`, it takes plain means, so all steps have equal weight, and fast nodes count more than slow ones.

Nodes need not agree on who takes part. An owner continues without members that take much longer than usual, and
includes them again once they have answered. Until they answer, it takes over some of their fragments. If two nodes both
think that they own a fragment, both exchanges are valid averages.

The operator runs in the training thread, and hands a `StreamResponder` to the runtime after each step. Background
threads then run the exchanges on the shadow, a copy of the model in CPU memory. So they never touch the model itself,
and your code may read or write it between steps.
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
from decentral.algorithms.streaming.adaptation import MOST_IN_FLIGHT, OFFER_WIDTHS, WIDTHS
from decentral.algorithms.streaming.allocation import VectorPool
from decentral.algorithms.streaming.groups import Stream
from decentral.algorithms.streaming.messages import HEAD_BYTES, list_kinds, read_packets
from decentral.algorithms.streaming.prediction import count_host_vectors, predict_pass
from decentral.algorithms.streaming.responder import Moment, StreamResponder
from decentral.algorithms.streaming.state import StreamsState
from decentral.algorithms.streaming.statistics import read_choices, read_pass_statistics
from decentral.algorithms.streaming.stream_options import StreamMixer
from decentral.algorithms.streaming.streaming_node import StreamingNode
from decentral.compression.fused_pass import decode_message
from decentral.compression.stream_codes import CODES
from decentral.interface.algorithm import OUTDATED_WEIGHT
from decentral.interface.guarantees import Guarantee
from decentral.interface.peer import Message, Payload, Peer
from decentral.interface.processor import PassConditions, PassPrediction
from decentral.topology.topology import Topology


def _refuse_mixing_weights(turn: int) -> NoReturn:
    """Stand in for the mixing weights of a `Peer` in the rehearsal."""
    raise AssertionError(f"streams use no mixing matrix, but asked for that of turn {turn}")


class _Plan(NamedTuple):
    """What stays the same at a node during a run. `StreamingNode` and `Responder` describe the fields."""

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
    """Options that set the pace of asynchronous streams; the method `streaming` has them too."""

    window: Annotated[int | None, Field(ge=1)] = None
    """Number of fragments that a node has in flight as their owner, in an asynchronous stream. The default is 2, or 1
    if the owner has fewer than 8 fragments (fewer than 16 with `bits: auto`). Raise it if a network round trip takes
    longer than sending one fragment."""
    budget: Annotated[float, Field(gt=0, le=1)] = 0.1
    """Largest fraction of the training time that a node may lose to the CPU work of its asynchronous streams. They sync
    less often to stay within it. Work on idle cores does not count."""


@dataclass(frozen=True, kw_only=True)
class Streams(PacingOptions, StreamMixer):
    """Groups of neighbors average the model in fragments, each group as fast as its links allow, as in streaming."""

    guarantees: ClassVar[Guarantee] = Guarantee.SURVIVAL | Guarantee.KEPT_MEAN
    is_asynchronous: ClassVar[bool] = True
    never_waits: ClassVar[bool] = True
    staleness_counts: ClassVar[str] = "a node's own steps while a fragment is in flight"

    def init(self, x: Tensor, peer: Peer) -> StreamsState:
        if peer.processor.is_concurrent:
            widths = {bits for stream in self.streams for bits in (WIDTHS if stream.adapts else [stream.bits])}
            for bits in widths:
                self._rehearse(bits, x.dtype)
        return StreamsState([], {})

    def _rehearse(self, bits: int, dtype: torch.dtype) -> None:
        """Let two tiny models exchange a fragment, to compile the kernels now and not while members wait."""
        mixer = replace(self, streams=(Stream.build((0, 1), bits),), spares=None, fragment=None, window=None)
        responders = {}
        messages = deque[tuple[int, int, Payload]]()
        for node in (0, 1):
            x = torch.zeros(2, dtype=dtype, device="cpu")
            peer = Peer(node, 2, _refuse_mixing_weights)
            responders[node] = mixer.build_responder(StreamsState([], {}), x, peer, Moment.STEP)
            messages += [(node, to, payload) for to, payload in responders[node].settle(0.0)]
        while messages:
            sender, node, payload = messages.popleft()
            answers = responders[node].respond(Message(sender, 0, payload), 0.0)
            messages += [(node, to, answer) for to, answer in answers]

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
        """Return the responder that `peer.respond` hands to the driver, which calls its `settle` at once."""
        plan = self._plan(peer.node, len(x))
        budget = 1.0 if moment is Moment.END else self.budget  # no step is left from which messages could take time
        return StreamResponder(
            self._build_node(state, x, peer),
            x,
            moment,
            plan.kinds,
            plan.depth,
            budget,
            fixes_window=self.window is not None,
            fixes_fragment=self.fragment is not None,
        )

    def _build_node(self, state: StreamsState, x: Tensor, peer: Peer) -> StreamingNode:
        plan = self._plan(peer.node, len(x))
        return StreamingNode(
            self, {**plan.streams}, plan.parts, plan.window, plan.linked, plan.spares, plan.pool, state, peer
        )

    @cached_property
    def _plan(self) -> Callable[[int, int], _Plan]:
        """`_build_plan` with a cache; it takes a node and the size of the model."""
        return cache(self._build_plan)

    def _build_plan(self, node: int, size: int) -> _Plan:
        streams = self.find_streams(node)
        parts = self.split_model(size)
        window = self.choose_window(len(parts))
        # By neighbor, the number of streams that it shares with the node.
        shared = Counter(j for stream in streams.values() for j in stream.members if j != node)
        spares = {}
        for link in self.spares or ():
            if node in link:
                other = link[0] if link[1] == node else link[1]
                members = {j for stream in self.find_streams(other).values() for j in stream.members}
                spares[other] = members & shared.keys()
        widths = {stream.bits for stream in self.streams}
        if self.adapts:
            widths.update(WIDTHS, OFFER_WIDTHS)
        kinds = list_kinds(parts[0].stop, widths, self.adapts)
        depth = self._count_depth(len(parts), window, max(shared.values(), default=0))
        return _Plan(streams, parts, window, {*shared, *spares}, spares, kinds, depth, VectorPool())

    def _count_depth(self, fragments: int, window: int, shared_streams: int) -> int:
        """Return how many messages can be under way at once to a neighbor that shares so many streams with the node."""
        largest_window = window
        if self.adapts and self.window is None:
            largest_window = max(min(fragments, MOST_IN_FLIGHT), window)
        # A window each of requests, offers and replies; a probe, a ping, their answers, and the news of the last step.
        depth = 3 * largest_window * shared_streams + 5
        if self.adapts:  # a pair may open on the same link
            depth += 3 * (window + 2)
        return depth

    def choose_window(self, fragments: int) -> int:
        """Return how many exchanges an owner has under way in a stream. A stream that adapts may add more later."""
        if self.window:
            return self.window
        owned_for_two = 16 if self.adapts else 8
        return 2 if fragments >= owned_for_two * self.largest_group else 1

    def resume(self, state: StreamsState, peer: Peer) -> None:  # noqa: ARG002
        state.pace.is_done = False
        state.pace.stepped_s = -inf
        # The user may have written to the model. A new shadow also makes this run equal to one from a checkpoint.
        state.shadow = None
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
        for head, packed in read_packets(payload)[0]:
            assert packed is not None
            if head.bits not in CODES or CODES[head.bits].count_bytes(parts[0].stop) != len(packed):
                raise ValueError(f"its {len(packed)} bytes are not {parts[0].stop} elements of {head.bits} bits")
            if head.fragment >= len(parts):
                raise ValueError(f"it has fragment {head.fragment} of {len(parts)}")
            length = len(x[parts[head.fragment]])  # the last one may have fewer scales
            decoded.append(decode_message(head.bits, packed, length))
        return tuple(decoded)

    def read_statistics(self, state: StreamsState, x: Tensor, peer: Peer) -> dict[str, int | float]:
        node = self._build_node(state, x, peer)
        return read_pass_statistics(node) | (read_choices(node) if self.adapts else {})

    def describe_traffic(self) -> str:
        return (
            ": one sync of the whole model in each stream, which is the maximum; on slow links a sync takes many steps"
        )

    def list_messages(self, x: Tensor, graph: Topology, node: int) -> list[tuple[float, Payload]]:  # noqa: ARG002
        plan = self._plan(node, len(x))
        parts = plan.parts
        messages = []
        for stream in plan.streams.values():
            # In a pass the node sends this many each of requests, offers and replies.
            count = len(parts) * (1 - 1 / len(stream.members))
            request = (torch.empty(HEAD_BYTES, dtype=torch.uint8, device="cpu"),)
            size = CODES[stream.bits].count_bytes(parts[0].stop)
            numbers = (*request, torch.empty(size, dtype=torch.uint8, device="cpu"))
            messages += [(count, request), (2 * count, numbers)]
        return messages
