"""`StreamingNode` has the data of one node of asynchronous streams, and the steps that owners and members share.

These steps take a snapshot, encode it, queue packets, and record the change that an exchange brings. They run in
whichever thread holds the driver's lock, and so use the shadow, a copy in CPU memory, in place of the model.
"""

from collections.abc import Collection, Mapping, Sequence
from ctypes import memset
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple
from zlib import crc32

import torch
from torch import Tensor

from decentral.algorithms.streaming.adaptation import Adaptation
from decentral.algorithms.streaming.allocation import VectorPool
from decentral.algorithms.streaming.costs import compute_pass_s, count_room
from decentral.algorithms.streaming.groups import Stream
from decentral.algorithms.streaming.messages import Head, Numbers, Packet, bundle_packets
from decentral.algorithms.streaming.pace import LEAST_PATIENCE
from decentral.algorithms.streaming.shadow import Shadow
from decentral.algorithms.streaming.state import Hold, StreamsState, StreamState
from decentral.algorithms.streaming.stream_options import StreamMixer
from decentral.compression.fused_pass import FusedPass, Vector
from decentral.compression.stream_codes import CODES, FULL_BITS
from decentral.interface.effects import FRAME_ROOM, Outgoing, lend_frame
from decentral.interface.huge_pages import create_zeros
from decentral.interface.peer import Peer

ARRIVAL_LOOK_S = 0.003
"""Seconds between two checks whether a GPU has delivered a snapshot for which an exchange waits."""


class Snapshot(NamedTuple):
    """A fragment as the node brings it into an exchange."""

    offer: Vector  # the snapshot plus the outer step
    outer_step: Tensor | None  # (n,) None if the node takes none
    is_outdated: bool  # whether the node has stood still since the last average; it then copies the others' mean


@dataclass(slots=True)
class StreamingNode:
    """One node's streams, state and queue of packets. It is built anew for each responder; only `state` lasts.

    Args:
        streams: the streams of which the node is a member, by index.
        parts: the slice of the model for each fragment.
        window: how many exchanges the node may own at a time in each stream; a stream that adapts may allow more.
        linked: the nodes to which this node always has a link.
        spares: for each node at the other end of a spare link, the nodes that share a stream with both ends.
        pool: memory for encoded fragments.
        now_s: the time of the event that is being handled.
        retry_s: when to try again an exchange that waits for a snapshot or for memory.
        closing: the indices of pairs that begin no more exchanges.
        queued: receiver, head and numbers of each packet that `pop_outgoing` has yet to return.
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
        """The number of the model's parameters; in virtual time, that of the real model for which it stands in."""
        return self.peer.processor.real_parameters or int(self.parts[-1].stop)

    @property
    def room(self) -> int:
        """How many fragments' snapshots and changes may take memory between two steps."""
        return count_room(len(self.parts), self.parameters)

    @property
    def least_pass_steps(self) -> float:
        """The steps that a pass in all of the node's streams takes if nothing but `room` limits it."""
        return len(self.streams) * len(self.parts) / self.room

    @property
    def has_one_group(self) -> bool:
        """Whether all nodes are in one stream, and this node has no pair beside it."""
        return len(self.options.streams) == len(self.state.streams) == 1

    def open_stream(self, index: int, stream: Stream, *, has_common_start: bool) -> None:
        """Create the node's state for a stream.

        Args:
            has_common_start: whether the members may have equal models now. Then the model is the first reference, and
                its checksums are the tags. Where tags differ between members, a fragment first travels in 16 bits.
        """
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
        """Queue a packet for the node `to`. Its head is filled in with this node's current pace."""
        pace = self.state.pace
        head = head._replace(
            bits=numbers.bits if numbers else 0,
            is_relative=numbers.is_relative if numbers else False,
            is_done=pace.is_done,
            active_s=pace.active_s,
            step_s=pace.own_step_s,
            is_held_back=pace.is_held_back,
        )
        self.queued.append((to, head, numbers))

    def pop_outgoing(self) -> Outgoing:
        """Empty the queue of packets, and return the messages that carry them, for the driver to send."""
        by_receiver: dict[int, list[Packet]] = {}
        for to, head, numbers in self.queued:
            by_receiver.setdefault(to, []).append((head, numbers.packed if numbers else None))
        self.queued = []
        bundles = self.options.adapts
        return [(to, payload) for to, packets in by_receiver.items() for payload in bundle_packets(packets, bundles)]

    def is_absent(self, node: int) -> bool:
        """Return whether a neighbor is dead, or has missed the deadline of a request or probe and not answered yet."""
        neighbor = self.state.pace.neighbors.get(node)
        return neighbor is not None and (neighbor.is_dead or bool(neighbor.overdue))

    def check_ready(self, stream: int, owner: int, fragment: int) -> bool:
        """Return whether the node can offer a fragment now. If not, ask for its snapshot and set `retry_s`.

        A fragment is ready if it has a snapshot, or if the node has taken its last step. Without a snapshot the node
        can offer what the shadow last knew. It does so if its next step is late, or if it has not stepped since that
        knowledge. This needs memory (`state.room`), except for each owner's first exchange after a step: otherwise
        some owners could take all of it.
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
        """Return the node's reference `(n,)` of a request's fragment; None if it has none, or not the owner's."""
        stream = self.state.streams[head.stream]
        if stream.reference is None or stream.tags[head.fragment] != head.tag:
            return None
        return stream.reference[self.parts[head.fragment]]

    def encode(
        self, fused: FusedPass, values: Vector, request: Head, reference: Tensor | None, *, is_wide: bool = False
    ) -> Numbers:
        """Add the encoding of `values - reference` to a pass. The result has its bytes once `fused` has run.

        The bits are those that `request` asks for; they are 16 if `is_wide` is set or `reference` is None.
        """
        bits = FULL_BITS if is_wide or reference is None else request.width
        nbytes = CODES[bits].count_bytes(self.parts[0].stop)
        memory = self.pool.allocate(FRAME_ROOM + nbytes + 7, torch.uint8)  # as `lend_frame` requires
        part = self.parts[request.fragment]
        # The last fragment may be shorter, and no message must show what its memory held before.
        used = FRAME_ROOM + CODES[bits].count_bytes(part.stop - part.start)
        memset(memory.data_ptr() + used, 0, memory.nbytes - used)
        packed = lend_frame(memory, nbytes)
        fused.encode(bits, packed, values, reference)
        return Numbers(bits, reference is not None, packed)

    def take_snapshot(self, fused: FusedPass, hold: Hold) -> Snapshot:
        """Take an exchange's fragment from the shadow, and add its outer step to the pass `fused`."""
        state = self.state
        shadow = self.shadow
        fragment = hold.request.fragment
        part = self.parts[fragment]
        if not shadow.has_snapshot(fragment):
            state.room -= 1
        values = shadow.take(fragment, state.pending)
        shadow.due.record_exchange(hold.request.stream, hold.owner, fragment)
        self._charge_exchange(hold.request)
        if fragment in state.overdue and state.overdue[fragment].copies:  # two copies would add up
            state.overdue[fragment].is_void = True
        is_outdated = state.pace.is_outdated(state.averaged_s[fragment])
        if state.momentum is not None and not is_outdated:
            offer = state.momentum.step(fused, part, values, self.options)  # overwrites `values` with the step
            return Snapshot(offer, outer_step=values, is_outdated=False)
        offer = fused.create_temporary()
        fused.scale(offer, values)
        fused.scale(shadow.base[part], values)
        if state.momentum is not None:
            state.momentum.stop(part)
        return Snapshot(offer, outer_step=None, is_outdated=is_outdated)

    def _charge_exchange(self, request: Head) -> None:
        """Let virtual time know what an exchange would cost at the model's real size."""
        parameters = self.peer.processor.real_parameters
        if parameters is None:
            return
        fragments = len(self.parts) if self.options.fragment else self.options.count_fragments(parameters)
        members = len(self.streams[request.stream].members)
        pass_s = compute_pass_s(parameters, fragments, members, request.width)
        self.peer.processor.owed_s += pass_s / len(self.parts)

    def add_change(self, fused: FusedPass, hold: Hold, change: Vector | None, outer_step: Tensor | None) -> None:
        """Run `fused`, and add an exchange's result to `state.pending`, which the model gets at the end of the step.

        Args:
            change: the change by averaging, a temporary of `fused`; None if nothing was averaged.
            outer_step: `(n,)`, or None if the node took no outer step. Its memory is reused.
        """
        state = self.state
        fragment = hold.request.fragment
        state.sources[hold.request.stream, hold.owner] = None
        if change is None and outer_step is None:
            fused.run()
            return
        total = self._add_to_shadow(fused, hold.request, change, outer_step)
        norm = fused.run()
        if fragment in state.pending:
            state.pending[fragment].add_(total)
        else:
            state.pending[fragment] = total
        if change is not None:
            share = 1 - 1 / len(self.streams[hold.request.stream].members)
            self.peer.meter.record_part_norm(fragment, norm, len(total), share)
            self._count_average(hold)

    def _add_to_shadow(
        self, fused: FusedPass, request: Head, change: Vector | None, outer_step: Tensor | None
    ) -> Tensor:
        """Add the change and the outer step to the shadow and the momentum; return the vector that gets their sum."""
        momentum = self.state.momentum
        part = self.parts[request.fragment]
        if change is None:  # only an outer step
            assert outer_step is not None
            if momentum is not None and momentum.velocity is None:
                offset = fused.create_temporary()
                fused.scale(offset, outer_step)
                self.shadow.add_offset_(fused, request.fragment, offset)
            return outer_step
        fused.measure_norm(change)
        if outer_step is None:
            total = self.shadow.allocate(request.fragment)
            fused.scale(total, change)
        else:
            total = outer_step
            fused.add_(total, change)
        if momentum is None:
            fused.add_(self.shadow.base[part], change)
            return total
        anchor_share = momentum.follow(
            fused,
            request.stream,
            part,
            change,
            self.options,
            has_stepped=outer_step is not None,
            is_shared=self.has_one_group,
        )
        if outer_step is not None and momentum.velocity is None:
            # Only here does the anchor, which is the shadow's base, get less than the total. The offset gets the rest.
            fused.scale(change, change, -anchor_share)
            fused.add_(change, total)
            self.shadow.add_offset_(fused, request.fragment, change)
        return total

    def _count_average(self, hold: Hold) -> None:
        """Count an average, and note if the model is about to move far: after many passes in one step, or a copy."""
        state = self.state
        state.record_staleness(state.pace.steps - hold.steps)
        state.averages += 1
        passes = (state.averages - state.averages_at_step) / (len(self.parts) * len(self.streams))
        state.catches_up |= passes > LEAST_PATIENCE or state.pace.is_outdated(state.averaged_s[hold.request.fragment])
        self.mark_averaged(hold)

    def mark_averaged(self, hold: Hold) -> None:
        """Record that a fragment was averaged when its exchange began. Not now: the node may have frozen since."""
        averaged_s = self.state.averaged_s
        fragment = hold.request.fragment
        averaged_s[fragment] = max(averaged_s[fragment], hold.began_s)
