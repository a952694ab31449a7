"""A node's model as its streams see it, and what it does alike as an owner and as a member."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from zlib import crc32

import torch
from torch import Tensor

from decentral.algorithms.mixers.streams.adaptation import Adaptation
from decentral.algorithms.mixers.streams.allocation import VectorPool
from decentral.algorithms.mixers.streams.groups import Stream
from decentral.algorithms.mixers.streams.messages import Head, Letter, Numbers, bundle_letters
from decentral.algorithms.mixers.streams.outer_momentum import OuterMomentum
from decentral.algorithms.mixers.streams.pace import LEAST_PATIENCE
from decentral.algorithms.mixers.streams.state import Hold, Offer, StreamsState, StreamState
from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.compression.block_levels import LEVELS
from decentral.interface.effects import Outgoing
from decentral.interface.peer import Peer

PENDING_SHARE, PENDING_NUMBERS = 0.125, 1 << 21
"""Changes that wait for the end of a step take this share of the model and two windows, or as many numbers."""


@dataclass(slots=True)
class StreamingNode:
    """Everything that the protocol works on. Only `apply_pending_` writes to `x: (d,)`.

    Args:
        streams: those that the node is in, by index.
        parts: the fragments.
        window: exchanges that the node may own at a time, in each stream; more if that adapts.
        linked: the nodes to which it always has a link.
        spares: by the other end of each spare link, the nodes that share a stream with both.
        closing: streams that begin no more exchanges.
    """

    options: StreamMixer
    streams: dict[int, Stream]
    parts: Sequence[slice]
    window: int
    linked: Collection[int]
    spares: Mapping[int, Collection[int]]
    pool: VectorPool
    state: StreamsState
    x: Tensor
    peer: Peer
    now_s: float = 0.0
    closing: set[int] = field(default_factory=set)
    queued: list[tuple[int, Head, Numbers | None]] = field(default_factory=list)

    def set_up(self) -> None:
        """Start from the present model, which after a failure is not the one that `init` saw."""
        state, start = self.state, self.x.to(torch.promote_types(self.x.dtype, torch.float32))
        state.momentum = OuterMomentum.start_at(start, self.options)
        state.averaged_s = [-inf] * len(self.parts)
        # With the numbers of an earlier process of this node, other references would get the same tags.
        state.requests = crc32(repr(self.now_s).encode())
        for index, stream in self.streams.items():
            self.open_stream(index, stream, has_common_start=True)
        for member in self.linked:
            state.pace.meet(member, self.now_s, is_first=True)

    def open_stream(self, index: int, stream: Stream, *, has_common_start: bool) -> None:
        """Begin a stream; without a common start, each fragment first travels in 16 bits."""
        reference, tags = None, [0] * len(self.parts)
        if stream.bits < 16 and len(stream.members) > 1:
            reference = self.x.to(torch.promote_types(self.x.dtype, torch.float32), copy=True)
            own = crc32(repr((self.peer.node, self.now_s)).encode())
            tags = [crc32(reference[part].cpu().numpy().data) if has_common_start else own for part in self.parts]
        adaptation = Adaptation(self.window) if stream.adapts else None
        self.state.streams[index] = StreamState(reference, tags, [0.0] * len(self.parts), adaptation=adaptation)

    def follow_replacement(self) -> None:
        """Drop the changes and the momentum of a model that has been replaced, by a neighbor's or by loaded weights."""
        state = self.state
        if not state.is_replaced:
            return
        state.averaged_s, state.is_replaced = [self.now_s] * len(self.parts), False
        state.pending.clear()
        for offer in (*state.holds.values(), *state.overdue.values()):
            if isinstance(offer, Offer):
                offer.is_void = True
        if state.momentum is not None:
            state.momentum.rest_at(slice(None), self.x)

    def send(self, to: int, head: Head, numbers: Numbers | None = None) -> None:
        """Queue a letter, with the news of the node's pace."""
        pace = self.state.pace
        bits, is_relative = numbers[:2] if numbers else (0, False)
        head = head._replace(
            bits=bits, is_relative=is_relative, is_done=pace.is_done, active_s=pace.active_s, step_s=pace.own_step_s
        )
        self.queued.append((to, head, numbers))

    def take_outgoing(self) -> Outgoing:
        """Return the messages with the queued letters, and forget them."""
        letters: dict[int, list[Letter]] = {}
        for to, head, numbers in self.queued:
            letters.setdefault(to, []).append((head, numbers.packed if numbers else None))
        self.queued, bundles = [], self.options.adapts
        return [(to, payload) for to, own in letters.items() for payload in bundle_letters(own, bundles)]

    def is_absent(self, node: int) -> bool:
        """Whether a member is dead, or late."""
        neighbor = self.state.pace.neighbors.get(node)
        return neighbor is not None and (neighbor.is_dead or bool(neighbor.overdue))

    def has_room(self, stream: int, owner: int) -> bool:
        """Whether a change could wait for the end of the step; each owner's first can, lest others take all room."""
        return len(self.state.pending) * self.parts[0].stop < self.room or (stream, owner) not in self.state.sources

    @property
    def room(self) -> float:
        """How many numbers may change in one step."""
        size, length = int(self.parts[-1].stop), int(self.parts[0].stop)
        return max(PENDING_SHARE * size + 2 * self.window * length, PENDING_NUMBERS)

    def get_reference(self, head: Head) -> Tensor | None:
        """Return the node's reference `(n,)` for an exchange, if it is the owner's."""
        stream = self.state.streams[head.stream]
        if stream.reference is None or stream.tags[head.fragment] != head.tag:
            return None
        return stream.reference[self.parts[head.fragment]]

    def create_zeros(self, fragment: int) -> Tensor:
        """Return a vector `(n,)` for a sum or a change of a fragment."""
        return self._allocate(fragment).zero_()

    def _allocate(self, fragment: int) -> Tensor:
        part, x = self.parts[fragment], self.x
        return self.pool.allocate(part.stop - part.start, torch.promote_types(x.dtype, torch.float32), x.device)

    def encode(self, values: Tensor, request: Head, reference: Tensor | None, *, is_wide: bool = False) -> Numbers:
        """Encode a fragment as a request asks; in 16 bits if it `is_wide`, or has no reference."""
        bits = 16 if is_wide or reference is None else request.width
        packed = self.pool.allocate(LEVELS[bits].count_bytes(self.parts[0].stop), torch.uint8, values.device)
        return Numbers.encode(values, packed, bits, reference)

    def take_snapshot(self, fragment: int) -> tuple[Tensor, Tensor | None, bool]:
        """Return what the node offers `(n,)`, the outer step in that, and whether the fragment is out of date.

        The optimizer may be writing to the model meanwhile. That does no harm as long as each write leaves a model
        there: all changes follow from this copy.
        """
        state, part = self.state, self.parts[fragment]
        values, snapshot = self.x[part], self._allocate(fragment)
        if fragment in state.pending:  # without them, the same difference would be corrected again
            values = torch.add(values, state.pending[fragment], out=snapshot)
        if fragment in state.overdue and state.overdue[fragment].copies:  # two copies would add up
            state.overdue[fragment].is_void = True
        is_outdated = state.pace.is_outdated(state.averaged_s[fragment])
        if state.momentum is not None and not is_outdated:
            state.momentum.step(part, values, self.options, snapshot, leap := self._allocate(fragment))
            return snapshot, leap, False
        snapshot.copy_(values)
        if state.momentum is not None:
            state.momentum.rest_at(part, snapshot)
        return snapshot, None, is_outdated

    def add_change(self, hold: Hold, change: Tensor | None, leap: Tensor | None) -> None:
        """Keep for the end of the step what an exchange adds by averaging and by the outer step, `(n,)` each."""
        state, fragment = self.state, hold.request.fragment
        if change is not None:
            state.record_staleness(state.pace.steps - hold.steps)
            self.peer.meter.record_part(fragment, change, 1 - 1 / len(self.streams[hold.request.stream].members))
            state.averages += 1
            passes = (state.averages - state.averages_at_step) / (len(self.parts) * len(self.streams))
            state.catches_up |= passes > LEAST_PATIENCE or state.pace.is_outdated(state.averaged_s[fragment])
            self.mark_averaged(hold)
            if state.momentum is not None:
                stream, part = hold.request.stream, self.parts[fragment]
                state.momentum.follow(stream, part, change, self.options, has_stepped=leap is not None)
        state.sources[hold.request.stream, hold.owner] = None
        for term in (change, leap):
            if term is not None and state.pending.setdefault(fragment, term) is not term:
                state.pending[fragment].add_(term)

    def mark_averaged(self, hold: Hold) -> None:
        """Record that a fragment is as new as the exchange's beginning; the node may have been frozen since."""
        averaged_s, fragment = self.state.averaged_s, hold.request.fragment
        averaged_s[fragment] = max(averaged_s[fragment], hold.began_s)

    def apply_pending_(self) -> None:
        """Add the changes to the model."""
        for fragment, change in self.state.pending.items():
            self.x[self.parts[fragment]].add_(change)
        self.state.pending.clear()
        self.state.sources.clear()
