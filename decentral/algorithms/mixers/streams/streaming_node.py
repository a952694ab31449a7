"""What a node of free-running streams does alike as an owner and as a member. It sees the model through its shadow."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple
from zlib import crc32

import torch
from torch import Tensor

from decentral.algorithms.mixers.streams.adaptation import Adaptation
from decentral.algorithms.mixers.streams.allocation import VectorPool, create_zeros
from decentral.algorithms.mixers.streams.costs import compute_pass_s, count_room
from decentral.algorithms.mixers.streams.groups import Stream
from decentral.algorithms.mixers.streams.messages import Head, Letter, Numbers, bundle_letters
from decentral.algorithms.mixers.streams.pace import LEAST_PATIENCE
from decentral.algorithms.mixers.streams.shadow import Shadow
from decentral.algorithms.mixers.streams.state import Hold, StreamsState, StreamState
from decentral.algorithms.mixers.streams.stream_options import StreamMixer
from decentral.compression.fusion.fused_pass import FusedPass, Vector
from decentral.compression.stream_code_table import CODES, FULL_BITS
from decentral.interface.effects import FRAME_ROOM, Outgoing, lend_frame
from decentral.interface.peer import Peer

ARRIVAL_LOOK_S = 0.003
"""Seconds after which an exchange that waits for a GPU's snapshot looks again."""


class Snapshot(NamedTuple):
    """A fragment as the node brings it into an exchange."""

    offer: Vector  # the snapshot plus the outer step
    leap: Tensor | None  # (n,) that step
    is_outdated: bool  # after a standstill, so that the node copies the others' mean


@dataclass(slots=True)
class StreamingNode:
    """Everything that the protocol works on.

    Args:
        streams: those that the node is in, by index.
        parts: the fragments.
        window: exchanges that the node may own at a time, in each stream; more if that adapts.
        linked: the nodes to which it always has a link.
        spares: by the other end of each spare link, the nodes that share a stream with both.
        pool: for messages.
        retry_s: when an exchange that waits for a snapshot, or for room, is to be tried again.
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
    peer: Peer
    now_s: float = 0.0
    retry_s: float = inf
    closing: set[int] = field(default_factory=set)
    queued: list[tuple[int, Head, Numbers | None]] = field(default_factory=list)

    @property
    def shadow(self) -> Shadow:
        """The node's shadow, which exists from the first `settle` of a segment on."""
        assert self.state.shadow is not None
        return self.state.shadow

    @property
    def parameters(self) -> int:
        """Size of the model, or of the one for which it stands in."""
        return self.peer.processor.real_parameters or int(self.parts[-1].stop)

    @property
    def room(self) -> int:
        """Fragments for whose snapshots and changes there is memory, from one step to the next."""
        return count_room(len(self.parts), self.parameters)

    @property
    def least_pass_steps(self) -> float:
        """Steps of a pass in each stream, if only that memory limits it."""
        return len(self.streams) * len(self.parts) / self.room

    @property
    def has_one_group(self) -> bool:
        """Whether all nodes are in one stream, and this node has no pair beside it."""
        return len(self.options.streams) == len(self.state.streams) == 1

    def open_stream(self, index: int, stream: Stream, *, has_common_start: bool) -> None:
        """Begin a stream; without a common start, each fragment first travels in 16 bits."""
        reference = None
        tags = [0] * len(self.parts)
        if stream.has_reference:
            reference = create_zeros(len(self.shadow.base), self.shadow.base.dtype)
            if has_common_start:
                reference.copy_(self.shadow.base)
                tags = [crc32(reference[part].numpy().data) for part in self.parts]
            else:
                tags = [crc32(repr((self.peer.node, self.now_s)).encode())] * len(self.parts)
        adaptation = Adaptation(self.window) if stream.adapts else None
        self.state.streams[index] = StreamState(reference, tags, [0.0] * len(self.parts), adaptation=adaptation)

    def send(self, to: int, head: Head, numbers: Numbers | None = None) -> None:
        """Queue a letter, with the news of the node's pace."""
        pace = self.state.pace
        bits, is_relative = numbers[:2] if numbers else (0, False)
        head = head._replace(
            bits=bits,
            is_relative=is_relative,
            is_done=pace.is_done,
            active_s=pace.active_s,
            step_s=pace.own_step_s,
            is_held_back=pace.is_held_back,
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

    def check_ready(self, stream: int, owner: int, fragment: int) -> bool:
        """Return whether the node can bring a fragment into an exchange now; if not, prepare for a later try.

        It waits for a snapshot of its last step, unless its next step is late. Without one it needs room, but each
        owner's first exchange has that, lest others take all.
        """
        state = self.state
        shadow = self.shadow
        if state.is_replaced:
            return False
        if shadow.has_snapshot(fragment) or state.pace.is_done:
            return True
        is_late = self.now_s >= state.pace.outrun_s
        has_room = state.room > 0 or (stream, owner) not in state.sources
        if has_room and (is_late or not shadow.is_behind(fragment)):
            return True
        if not is_late:
            shadow.due.missed[fragment] = None
            look_s = self.now_s + ARRIVAL_LOOK_S if shadow.is_under_way(fragment) else inf
            self.retry_s = min(self.retry_s, state.pace.outrun_s, look_s)
        return False

    def get_reference(self, head: Head) -> Tensor | None:
        """Return the node's reference `(n,)` for an exchange, if it is the owner's."""
        stream = self.state.streams[head.stream]
        if stream.reference is None or stream.tags[head.fragment] != head.tag:
            return None
        return stream.reference[self.parts[head.fragment]]

    def encode(
        self, fused: FusedPass, values: Vector, request: Head, reference: Tensor | None, *, is_wide: bool = False
    ) -> Numbers:
        """Encode a fragment as a request asks; in 16 bits if it `is_wide`, or has no reference."""
        bits = FULL_BITS if is_wide or reference is None else request.width
        nbytes = CODES[bits].count_bytes(self.parts[0].stop)
        memory = self.pool.allocate(FRAME_ROOM + nbytes + 7, torch.uint8)
        part = self.parts[request.fragment]
        # The last fragment may be shorter, and no message must show what its memory held before.
        memory.numpy()[FRAME_ROOM + CODES[bits].count_bytes(part.stop - part.start) :] = 0
        packed = lend_frame(memory, nbytes)
        fused.encode(bits, packed, values, reference)
        return Numbers(bits, reference is not None, packed)

    def take_snapshot(self, fused: FusedPass, hold: Hold) -> Snapshot:
        """Take the fragment of an exchange from the shadow, and take its outer step."""
        state = self.state
        shadow = self.shadow
        fragment = hold.request.fragment
        part = self.parts[fragment]
        state.room -= not shadow.has_snapshot(fragment)
        values = shadow.take(fragment, state.pending)
        shadow.due.record_exchange(hold.request.stream, hold.owner, fragment)
        self._charge_exchange(hold.request)
        if fragment in state.overdue and state.overdue[fragment].copies:  # two copies would add up
            state.overdue[fragment].is_void = True
        is_outdated = state.pace.is_outdated(state.averaged_s[fragment])
        if state.momentum is not None and not is_outdated:
            return Snapshot(state.momentum.step(fused, part, values, self.options), values, False)
        offer = fused.create_temporary()
        fused.scale(offer, values)
        fused.scale(shadow.base[part], values)
        if state.momentum is not None:
            state.momentum.stop(part)
        return Snapshot(offer, None, is_outdated)

    def _charge_exchange(self, request: Head) -> None:
        """Let virtual time know what an exchange would cost at the model's real size."""
        if (parameters := self.peer.processor.real_parameters) is not None:
            fragments = len(self.parts) if self.options.fragment else self.options.count_fragments(parameters)
            members = len(self.streams[request.stream].members)
            self.peer.processor.owed_s += compute_pass_s(parameters, fragments, members, request.width) / len(
                self.parts
            )

    def add_change(self, fused: FusedPass, hold: Hold, change: Vector | None, leap: Tensor | None) -> None:
        """End the pass of an exchange, and keep for the end of the step what it adds to the model.

        Args:
            change: by averaging, a temporary.
            leap: `(n,)`, the outer step.
        """
        state = self.state
        fragment = hold.request.fragment
        state.sources[hold.request.stream, hold.owner] = None
        if change is None and leap is None:
            fused.run()
            return
        total = self._add_to_shadow(fused, hold.request, change, leap)
        norm = fused.run()
        if state.pending.setdefault(fragment, total) is not total:
            state.pending[fragment].add_(total)
        if change is not None:
            share = 1 - 1 / len(self.streams[hold.request.stream].members)
            self.peer.meter.record_part_norm(fragment, norm, len(total), share)
            self._count_average(hold)

    def _add_to_shadow(self, fused: FusedPass, request: Head, change: Vector | None, leap: Tensor | None) -> Tensor:
        """Add the change and the outer step to the shadow and the momentum; return the vector that gets their sum."""
        momentum = self.state.momentum
        part = self.parts[request.fragment]
        if change is None:  # only an outer step
            assert leap is not None
            if momentum is not None and momentum.velocity is None:
                offset = fused.create_temporary()
                fused.scale(offset, leap)
                self.shadow.add_offset_(fused, request.fragment, offset)
            return leap
        fused.measure_norm(change)
        if leap is None:
            total = self.shadow.allocate(request.fragment)
            fused.scale(total, change)
        else:
            total = leap
            fused.add_(total, change)
        if momentum is None:
            fused.add_(self.shadow.base[part], change)
            return total
        share = momentum.follow(
            fused,
            request.stream,
            part,
            change,
            self.options,
            has_stepped=leap is not None,
            is_shared=self.has_one_group,
        )
        if leap is not None and momentum.velocity is None:  # otherwise the anchor has got all
            fused.scale(change, change, -share)
            fused.add_(change, total)
            self.shadow.add_offset_(fused, request.fragment, change)
        return total

    def _count_average(self, hold: Hold) -> None:
        state = self.state
        state.record_staleness(state.pace.steps - hold.steps)
        state.averages += 1
        passes = (state.averages - state.averages_at_step) / (len(self.parts) * len(self.streams))
        state.catches_up |= passes > LEAST_PATIENCE or state.pace.is_outdated(state.averaged_s[hold.request.fragment])
        self.mark_averaged(hold)

    def mark_averaged(self, hold: Hold) -> None:
        """Record that a fragment is as new as the exchange's beginning; the node may have been frozen since."""
        averaged_s = self.state.averaged_s
        fragment = hold.request.fragment
        averaged_s[fragment] = max(averaged_s[fragment], hold.began_s)
