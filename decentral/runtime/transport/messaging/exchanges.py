"""Exchanges of one node in a real process: the effects Exchange, Post, Collect and Mix.

In an exchange, the node sends payloads to some neighbors and receives from some, and all ends know this beforehand.
`post` starts it on each link, and `collect` waits for it. Everything here runs in the node's own thread.

A *frame* is a message's header followed by its *payload*, the bytes of its tensors. Starting an exchange on a link
returns the function that waits for that neighbor's frame.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from time import monotonic
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from decentral.interface.effects import PieceWork
from decentral.interface.peer import ExchangeMessages, Mix, Payload, Ticket, first_tensors, weighted_sum
from decentral.runtime import pieces
from decentral.runtime.transport.connect import LinkGroup
from decentral.runtime.transport.frames import FrameError, Header, payload_bytes, payload_views, signature
from decentral.runtime.transport.gpu.pinned_memory import PinnedMemory
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.links import LONG_FRAME_BYTES, BrokenLinkError, Finish, FramePool, Link, WrongSizeError
from decentral.runtime.transport.media.shared_memory import SharedFramePool
from decentral.runtime.transport.messaging.group_launches import GroupLaunches
from decentral.runtime.transport.messaging.small_vectors import SmallVectorMix
from decentral.runtime.transport.neighbors import Neighbors, Operation
from decentral.runtime.transport.payload_checks import check_alike, check_untouched, copy_views, versions
from decentral.topology.mixing import Row

MAX_SMALL_MIXES = 64
"""The most `SmallVectorMix` objects that a node keeps; it needs one for each vector and each turn of a schedule."""


class _Outgoing(NamedTuple):
    """A frame that one or more links send, and the payload that was written into it."""

    frame_pool: FramePool
    frame: Tensor
    payload: Payload
    versions: tuple[int, ...]  # of the payload's tensors when it was written


@dataclass(slots=True)
class _Posted:
    """An exchange that has begun and is not collected yet."""

    messages: ExchangeMessages
    header: Header  # of this node's frames; those of neighbors differ only in the sender
    may_skip_copy: bool  # as in `Exchanges.post`
    is_in_cpu_memory: bool
    outgoing: list[_Outgoing] = field(default_factory=list)  # one for each payload and each frame pool
    unsent: tuple[tuple[int, ...], Payload] | None = None  # without receivers: versions and copy for `check_untouched`
    frame_waits: dict[int, Finish] = field(default_factory=dict)  # by neighbor; each waits for that neighbor's frame
    links: dict[int, Link] = field(default_factory=dict)  # by neighbor; a link that is replaced since is not waited for

    @property
    def nbytes(self) -> int:
        """The most bytes that the exchange carries in one direction, over all its links."""
        return self.header.frame_bytes * len(self.frame_waits)


def _find_body(payload: Payload) -> Tensor | None:
    """Return a long payload as bytes, if it lies in CPU memory as it would in a frame; otherwise None."""
    first = payload[0]
    is_body = LONG_FRAME_BYTES <= first.nbytes == payload_bytes(payload) and first.is_cpu and first.is_contiguous()
    return first.detach().view(-1).view(torch.uint8) if is_body else None


class Exchanges:
    """All exchanges of one node.

    If the run survives failures, exchanges go on without the neighbors that have failed.

    Args:
        bytes_sent: the driver's count of bytes by node, to which this class adds.
        watch: keeps the deadlines of transfers on a GPU.
    """

    def __init__(self, neighbors: Neighbors, bytes_sent: dict[int, int], watch: TransferWatch) -> None:
        self._neighbors = neighbors
        self.links = neighbors.links
        self._lost = neighbors.lost
        self._node = neighbors.run.node
        self._run = neighbors.run
        self._bytes_sent = bytes_sent
        self._watch = watch
        self._launches = GroupLaunches(neighbors, watch)
        self._pinned_memory = PinnedMemory()
        self._sequence = 0  # exchanges begun in this round
        self._posted: dict[Ticket, _Posted] = {}
        self.is_used = False  # whether the run has had an exchange
        self._sent: list[_Outgoing] = []  # frames of this round's finished exchanges
        self._received_frames: list[tuple[Link, Tensor]] = []  # whose payloads the step may still read
        self._last_sources: set[Link] = set()  # of the last round in which the node received
        self._overlaps = False  # whether the node computes during its latest exchange
        self._small_mixes: dict[tuple[object, ...], SmallVectorMix] = {}

    def begin_round(self) -> None:
        """Number the exchanges of a round from 0."""
        self._sequence = 0

    def end_round(self) -> None:
        """Release the round's frames, which must not be read any more."""
        if self._launches.held:
            self._launches.launch()
        if self._overlaps and self._received_frames:
            self._pause_changing_sources()
        self._release_frames(0, 0)

    def _pause_changing_sources(self) -> None:
        """If neighbors take turns to send one long frame, let none of them send the next before this node asks for it.

        A neighbor that is ahead would take half of the line from the frame that this node waits for. That delays those
        who are late already, so nodes on a busy line would never fall into step again. Where several frames travel at
        once, receives stay posted ahead, since the request for one would queue behind the others.
        """
        received = self._received_frames
        sources = {link for link, _ in received}
        is_single = len(sources) == len(received) and not self._posted
        if is_single and sources != self._last_sources and all(len(frame) >= LONG_FRAME_BYTES for _, frame in received):
            for link, frame in received:
                link.release_and_pause(frame)
            received.clear()
        self._last_sources = sources

    def _release_frames(self, first_received: int, first_sent: int) -> None:
        """Release the round's received and sent frames from these indices on."""
        for link, frame in self._received_frames[first_received:]:
            link.release(frame)
        for sent in self._sent[first_sent:]:
            sent.frame_pool.release(sent.frame)
        del self._received_frames[first_received:], self._sent[first_sent:]

    def post(
        self, messages: ExchangeMessages, overlapped: bool, may_skip_copy: bool = False, has_more: bool = False
    ) -> Ticket:
        """Begin an exchange, and return the ticket for `collect`.

        Args:
            messages: payloads by receiver, and the nodes to receive from.
            overlapped: whether the node computes before it collects.
            may_skip_copy: whether to send the payload, one vector, without a copy if it lies in a frame of shared
                memory. Neighbors then read that frame, so the caller must not overwrite it.
            has_more: as in `Post`.

        Raises:
            LostNeighborError: a neighbor is gone.
            RuntimeError: the payloads differ in shape or dtype, or the node has no link to a receiver or source.
        """
        self._watch.limit_lead()
        ticket = Ticket()
        self.is_used = True
        self._overlaps = overlapped
        for receiver, payload in messages.to.items():
            check_alike(payload, messages.like, self._node, receiver)
        is_in_cpu_memory = all([tensor.is_cpu for tensor in messages.like])  # noqa: C419  faster than a generator
        posted = _Posted(messages, self._build_header(messages.like), may_skip_copy, is_in_cpu_memory)
        self._posted[ticket] = posted
        if not messages.to:
            posted.unsent = versions(messages.like), copy_views(messages.like)
        self._neighbors.begin_exchange((posted.header.round, posted.header.sequence))
        for link_group in self._neighbors.link_groups:
            self._begin(link_group, posted, overlapped)
        unlinked = {*messages.to, *messages.sources} - posted.frame_waits.keys() - self._lost
        if unlinked:
            raise RuntimeError(
                f"node {self._node} has no link to node {min(unlinked)}, which it sends to or receives from"
            )
        self._launch_nccl_group(ticket, overlapped, has_more)
        self._bytes_sent[self._node] += len(messages.to) * posted.header.counted_bytes
        self._sequence += 1
        return ticket

    def _begin(self, link_group: LinkGroup, posted: _Posted, overlapped: bool) -> None:
        """Begin an exchange on a group of links."""
        to = posted.messages.to
        sources = {*posted.messages.sources}
        size = posted.header.frame_bytes
        frames: dict[int, Tensor] = {}  # by the id of a payload, which is written once for all its receivers
        for neighbor, link in link_group.links.items():
            payload = to.get(neighbor)
            if (payload is None and neighbor not in sources) or neighbor in self._lost:
                continue
            incoming = size if neighbor in sources else 0
            posted.links[neighbor] = link
            began = monotonic()
            try:
                if payload is None:  # the node only receives from this neighbor
                    posted.frame_waits[neighbor] = link.start_exchange(None, incoming, overlapped)
                elif link.sends_parts and not overlapped and payload and (body := _find_body(payload)) is not None:
                    # A shortcut of MPI, which sends a long payload without a frame.
                    posted.frame_waits[neighbor] = link.start_exchange_of_parts(posted.header, body, incoming)
                else:  # the plain case
                    if id(payload) not in frames:
                        frames[id(payload)] = self._write_frame(payload, link_group.frame_pool, posted)
                    posted.frame_waits[neighbor] = link.start_exchange(frames[id(payload)], incoming, overlapped)
            except BrokenLinkError as error:
                self._neighbors.lose(neighbor, str(error), Operation("Post", began, size))

    def _launch_nccl_group(self, ticket: Ticket, overlapped: bool, has_more: bool) -> None:
        """Start the transfers that NCCL's links have queued, unless more will follow. Other links queue none."""
        has_transfers = bool(self._posted[ticket].frame_waits)
        if has_more and has_transfers:
            self._launches.held.add(ticket)
        elif not has_more and (overlapped or has_transfers):  # an empty `Exchange` only stands in for others' posts
            self._launches.launch()

    def _write_frame(self, payload: Payload, frame_pool: FramePool, posted: _Posted) -> Tensor:
        """Copy a payload to a new frame, and return that. Only `_mix_without_copy` may find it in a frame already."""
        frame = frame_pool.find_frame(payload[0]) if posted.may_skip_copy else None
        if frame is None:
            frame = frame_pool.acquire(posted.header.frame_bytes)
        posted.outgoing.append(_Outgoing(frame_pool, frame, payload, versions(payload)))
        if not posted.is_in_cpu_memory:
            self._pinned_memory.pin(frame, payload)
        frame_pool.write_frame(frame, posted.header, payload)  # only the header, if the payload lies there already
        return frame

    def collect(self, ticket: Ticket, kind: str) -> Mapping[int, Payload]:
        """Finish an exchange; return the received payloads by sender.

        Args:
            ticket: ticket that `post` returned.
            kind: name of the effect, for error messages.

        Raises:
            LostNeighborError: a neighbor is gone, did not answer in time, or sent another message.
            RuntimeError: a posted payload has changed since.
        """
        if ticket.received is not None:
            return ticket.received
        posted = self._posted[ticket]  # kept if a neighbor is lost: other frames may still be in flight
        if ticket in self._launches.held:
            self._launches.launch()
        began = monotonic()
        # All exchanges under way share the links and the uplink.
        deadline = began + self._run.allowed_s(sum(other.nbytes for other in self._posted.values()))
        received = {}
        refused = {}
        awaited = [j for j in posted.frame_waits.keys() - self._lost if posted.links[j] is self.links[j]]
        for neighbor in sorted(awaited):
            try:
                payload = self._wait_for_payload(neighbor, posted, (began, deadline))
                if payload is not None:
                    received[neighbor] = payload
            except (FrameError, WrongSizeError) as error:
                refused[neighbor] = str(error)
                if not self._run.survive:
                    break
            except BrokenLinkError as error:
                self._neighbors.lose(neighbor, str(error), Operation(kind, began, posted.header.frame_bytes))
        if refused:
            self._neighbors.refuse(refused, others=len(received))
        self._check_untouched(posted)
        del self._posted[ticket]
        self._sent += posted.outgoing
        return received

    def _check_untouched(self, posted: _Posted) -> None:
        """Raise RuntimeError if the node has changed a payload since it posted it."""
        if posted.unsent is not None:
            posted_versions, copy = posted.unsent
            check_untouched(posted.messages.like, posted_versions, self._node, copy)
        for outgoing in posted.outgoing:
            if versions(outgoing.payload) != outgoing.versions:
                sent = payload_views(outgoing.frame, outgoing.payload)
                check_untouched(outgoing.payload, outgoing.versions, self._node, sent)

    def finish(self) -> None:
        """Collect all exchanges under way, and keep copies of the answers in their tickets. Call it between rounds."""
        for ticket in [*self._posted]:
            received = self.collect(ticket, "Collect")
            ticket.received = {j: tuple(tensor.clone() for tensor in payload) for j, payload in received.items()}
        self.end_round()

    def mix(self, effect: Mix) -> None:
        """Exchange a vector and replace it by the weighted sum with the neighbors'; raises as `post` and `collect`."""
        x = effect.x
        row = effect.row
        if x.nbytes > pieces.LARGE_BYTES and x.dim() == 1:
            self._mix_pieces(x, row, effect.work)
            return
        small_mix = None if self._posted else self._find_small_mix(x, row)
        if small_mix is not None:
            small_mix.run(self._sequence)
            self._bytes_sent[self._node] += small_mix.bytes_sent
            self.is_used = True
            self._sequence += 1
            return
        messages = ExchangeMessages.broadcast((x,), row.to, row.sources)
        if self._find_shared_pool(x) is not None:
            self._mix_without_copy(x, row, messages)
            return
        ticket = self.post(messages, overlapped=False)  # the plain case
        received = self.collect(ticket, "Mix")
        self._sum_received(x, row, received, out=x)

    def _sum_received(self, x: Tensor, row: Row, received: Mapping[int, Payload], out: Tensor) -> None:
        """Write the weighted sum of `x: (d,)` and the neighbors' vectors to `out`, which may be `x`."""
        weights = row.without(self._lost).weights if self._lost else row.weights
        if out is x and not received and weights[self._node] == 1:  # the node is alone
            return
        weighted_sum(weights, first_tensors(self._node, x, received), out=out)

    def _mix_without_copy(self, x: Tensor, row: Row, messages: ExchangeMessages) -> None:
        """Mix over shared memory, and leave `x` in a frame, which the next call sends as it is."""
        ticket = self.post(messages, overlapped=False, may_skip_copy=True)
        posted = self._posted[ticket]  # `collect` removes it
        received = self.collect(ticket, "Mix")
        shared_pool = self._find_shared_pool(x) if posted.outgoing else None
        if shared_pool is None:  # no neighbor reads x
            self._sum_received(x, row, received, out=x)
            return
        # Neighbors may still read x's frame, so x moves to a new one with the sum.
        (out,) = shared_pool.acquire_payload(posted.header, (x,))
        self._sum_received(x, row, received, out=out)
        x.set_(out)  # type: ignore[call-overload]

    def _mix_pieces(self, x: Tensor, row: Row, work: PieceWork | None) -> None:
        """Mix a large vector a few pieces at a time, so that only those pieces need frames."""
        device_type = self._run.piece_device
        unsent = deque(pieces.split_large(x, device_type, pieces.count_joined(x.nbytes, device_type)))
        in_flight = deque[tuple[slice, Tensor, Ticket]]()
        first_received = len(self._received_frames)
        first_sent = len(self._sent)
        while unsent or in_flight:
            while unsent and len(in_flight) < pieces.PIECES_IN_FLIGHT:
                part = unsent.popleft()
                if work is not None:
                    work.write(part)
                piece = x[part].data
                messages = ExchangeMessages.broadcast((piece,), row.to, row.sources)
                in_flight.append((part, piece, self.post(messages, overlapped=False)))
            part, piece, ticket = in_flight.popleft()
            received = self.collect(ticket, "Mix")
            weights = (row.without(self._lost) if self._lost else row).weights
            vectors = first_tensors(self._node, piece, received)
            if work is None:
                weighted_sum(weights, vectors, out=piece)
            else:
                work.combine(part, weights, vectors)
            self._release_frames(first_received, first_sent)
        increment_version(x)  # each piece has a version of its own, so that none counts as changed while it travels

    def _find_small_mix(self, x: Tensor, row: Row) -> SmallVectorMix | None:
        """Return the cached fast path for this vector and row, or build it; None if it does not apply."""
        # A `SmallVectorMix` keeps its tensor alive, so no other tensor can get the same id.
        key = id(x), x.data_ptr(), row.to, *row.weights.items()
        if (cached := self._small_mixes.get(key)) is not None:
            return cached
        small_mix = SmallVectorMix.build(x, row, self._neighbors)
        if small_mix is not None:
            if len(self._small_mixes) == MAX_SMALL_MIXES:
                self._small_mixes.clear()
            self._small_mixes[key] = small_mix
        return small_mix

    def _find_shared_pool(self, x: Tensor) -> SharedFramePool | None:
        """Return the pool of shared memory if all neighbors read from there, and `x: (d,)` may move there."""
        # A view must keep its memory, which is a part of another vector.
        if len(self._neighbors.link_groups) != 1 or not x.is_cpu or x._is_view():
            return None
        (link_group,) = self._neighbors.link_groups
        return link_group.frame_pool if isinstance(link_group.frame_pool, SharedFramePool) else None

    def _wait_for_payload(self, neighbor: int, posted: _Posted, period: tuple[float, float]) -> Payload | None:
        """Wait until a neighbor's part of an exchange is complete; return what it has sent, if anything."""
        link = self.links[neighbor]
        header = posted.header
        like = posted.messages.like
        frame = self._neighbors.wait(neighbor, posted.frame_waits[neighbor], (header.round, header.sequence), period)
        if frame is None:
            return None
        self._received_frames.append((link, frame))
        expected = Header(header.run, header.epoch, neighbor, *header[3:])  # faster than `_replace(sender=neighbor)`
        payload = link.read(frame, expected, like)
        self._neighbors.check_payload(payload, like)
        if posted.is_in_cpu_memory and frame.is_cpu:
            return payload
        self._pinned_memory.pin(frame, like)
        return self._pinned_memory.move_to_devices(payload, like)

    def check_arrived_headers(self) -> None:
        """Check the headers that links on a GPU's stream have left for later; raises LostNeighborError."""
        for neighbor, link in self.links.items():
            try:
                link.check_arrived_headers()
            except FrameError as error:
                self._neighbors.refuse({neighbor: str(error)})

    def _build_header(self, payload: Payload) -> Header:
        return Header.of(self._run, self._neighbors.round, self._sequence, signature(payload), payload)

    def close(self) -> None:
        """Close the links and free the memory."""
        self._pinned_memory.close()
        self._neighbors.close()
        self._posted.clear()
        self._sent.clear()
        self._received_frames.clear()
        self._small_mixes.clear()
