"""Exchanges of one node in one real process, over the links to its neighbors."""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from time import monotonic
from typing import NamedTuple

from torch import Tensor
from torch.autograd.graph import increment_version

from decentral.interface.peer import ExchangeMessages, Mix, Payload, Ticket, first_tensors, weighted_sum
from decentral.runtime import pieces
from decentral.runtime.transport.connect import LinkGroup
from decentral.runtime.transport.frames import FrameError, Header, payload_bytes, payload_views, signature
from decentral.runtime.transport.gpu.pinned_memory import PinnedMemory
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.links import BrokenLinkError, Finish, FramePool, Link, WrongSizeError
from decentral.runtime.transport.media.shared_memory import SharedFramePool
from decentral.runtime.transport.messaging.small_vectors import SmallVectorMix
from decentral.runtime.transport.neighbors import Neighbors, Operation
from decentral.runtime.transport.payload_checks import check_alike, check_untouched, copy_views, versions
from decentral.topology.mixing import Row

MAX_SMALL_MIXES = 64
"""Prepared gossip steps that a node keeps: one for each vector and each turn of a schedule."""


class _Outgoing(NamedTuple):
    """A frame that some links send, and its payload."""

    frame_pool: FramePool
    frame: Tensor
    payload: Payload
    versions: tuple[int, ...]


@dataclass(slots=True)
class _Posted:
    messages: ExchangeMessages
    stamp: Header
    sends_in_place: bool  # as in `Exchanges.post`
    is_in_main_memory: bool
    outgoing: list[_Outgoing] = field(default_factory=list)  # one for each payload and each frame pool
    unsent: tuple[tuple[int, ...], Payload] | None = None  # if there are no receivers: versions, and copies of views
    finishers: dict[int, Finish] = field(default_factory=dict)  # by neighbor
    links: dict[int, Link] = field(default_factory=dict)  # of those; an exchange does not outlive its link


class Exchanges:
    """All exchanges of one node.

    If the run survives failures, exchanges go on without the neighbors that have failed.

    Args:
        bytes_sent: the driver's count, by node.
    """

    def __init__(self, neighbors: Neighbors, bytes_sent: dict[int, int], watch: TransferWatch) -> None:
        self._neighbors = neighbors
        self.links = neighbors.links
        self._lost = neighbors.lost
        self._node = neighbors.run.node
        self._run = neighbors.run
        self._bytes_sent = bytes_sent
        self._watch = watch
        self._pinned_memory = PinnedMemory()
        self._sequence = 0  # exchanges begun in this round
        self._posted: dict[Ticket, _Posted] = {}
        self.is_used = False  # whether the run has had an exchange
        self._sent: list[_Outgoing] = []  # frames of this round's finished exchanges
        self._received_frames: list[tuple[Link, Tensor]] = []  # whose payloads the step may still read
        self._small_mixes: dict[tuple[object, ...], SmallVectorMix] = {}

    def begin_round(self) -> None:
        """Number the exchanges of a round from 0."""
        self._sequence = 0

    def end_round(self) -> None:
        """Release the round's frames, which must not be read any more."""
        self._release_frames(0, 0)

    def _release_frames(self, first_received: int, first_sent: int) -> None:
        for link, frame in self._received_frames[first_received:]:
            link.release(frame)
        for sent in self._sent[first_sent:]:
            sent.frame_pool.release(sent.frame)
        del self._received_frames[first_received:], self._sent[first_sent:]

    def post(self, messages: ExchangeMessages, overlapped: bool, sends_in_place: bool = False) -> Ticket:
        """Begin an exchange.

        Args:
            messages: payloads by receiver, and the nodes to receive from.
            overlapped: whether the node computes before it collects.
            sends_in_place: the payload is one vector, which gets other memory before it changes, so it may be sent in
                place.

        Raises:
            LostNeighborError: a neighbor is gone.
            RuntimeError: the payloads differ in shape or dtype, or the node has no link to another one.
        """
        ticket = Ticket()
        self.is_used = True
        for receiver, payload in messages.to.items():
            check_alike(payload, messages.like, self._node, receiver)
        is_in_main_memory = all([tensor.is_cpu for tensor in messages.like])  # noqa: C419  faster than a generator
        posted = _Posted(messages, self._build_header(messages.like), sends_in_place, is_in_main_memory)
        self._posted[ticket] = posted
        if not messages.to:
            posted.unsent = versions(messages.like), copy_views(messages.like)
        self._neighbors.begin_exchange((posted.stamp.round, posted.stamp.sequence))
        for link_group in self._neighbors.link_groups:
            self._begin(link_group, posted, overlapped)
        if unlinked := {*messages.to, *messages.sources} - posted.finishers.keys() - self._lost:
            raise RuntimeError(
                f"node {self._node} has no link to node {min(unlinked)}, which it sends to or receives from"
            )
        self._bytes_sent[self._node] += len(messages.to) * posted.stamp.frame_bytes
        self._sequence += 1
        return ticket

    def _begin(self, link_group: LinkGroup, posted: _Posted, overlapped: bool) -> None:
        """Begin an exchange on a group of links, in their order, on which some of them depend."""
        to = posted.messages.to
        sources = {*posted.messages.sources}
        size = posted.stamp.frame_bytes
        frames: dict[int, Tensor] = {}  # by payload
        for neighbor, link in link_group.links.items():
            payload = to.get(neighbor)
            if (payload is None and neighbor not in sources) or neighbor in self._lost:
                continue
            if payload is not None and id(payload) not in frames:
                frames[id(payload)] = self._write_frame(payload, link_group.frame_pool, posted)
            frame = None if payload is None else frames[id(payload)]
            began = monotonic()
            try:
                posted.links[neighbor] = link
                posted.finishers[neighbor] = link.start_exchange(frame, size if neighbor in sources else 0, overlapped)
            except BrokenLinkError as error:
                self._neighbors.lose(neighbor, str(error), Operation("Post", began, size))
            if link.last_transfer is not None:
                self._watch.add(link.last_transfer, f"node {neighbor}", posted.stamp.round, "Post", size, link.name)

    def _write_frame(self, payload: Payload, frame_pool: FramePool, posted: _Posted) -> Tensor:
        frame = frame_pool.find_frame(payload[0]) if posted.sends_in_place else None
        if frame is None:
            frame = frame_pool.acquire(posted.stamp.frame_bytes)
        posted.outgoing.append(_Outgoing(frame_pool, frame, payload, versions(payload)))
        if not posted.is_in_main_memory:
            self._pinned_memory.pin(frame, payload)
        frame_pool.write_frame(frame, posted.stamp, payload)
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
        like = posted.messages.like
        began = monotonic()
        deadline = began + self._run.allowed_s(posted.stamp.frame_bytes * len(posted.finishers))
        received = {}
        refused = {}
        for neighbor in sorted(j for j in posted.finishers.keys() - self._lost if posted.links[j] is self.links[j]):
            try:
                if (payload := self._wait_for_payload(neighbor, posted, (began, deadline))) is not None:
                    received[neighbor] = payload
            except (FrameError, WrongSizeError) as error:
                refused[neighbor] = str(error)
                if not self._run.survive:
                    break
            except BrokenLinkError as error:
                self._neighbors.lose(neighbor, str(error), Operation(kind, began, posted.stamp.frame_bytes))
        if refused:
            self._neighbors.refuse(refused, others=len(received))
        if posted.unsent is not None:
            before, copy = posted.unsent
            check_untouched(like, before, self._node, copy)
        for outgoing in posted.outgoing:
            if versions(outgoing.payload) != outgoing.versions:
                sent = payload_views(outgoing.frame, outgoing.payload)
                check_untouched(outgoing.payload, outgoing.versions, self._node, sent)
        del self._posted[ticket]
        self._sent += posted.outgoing
        return received

    def finish(self) -> None:
        """Collect all exchanges under way, and keep copies of the answers in their tickets; between rounds."""
        for ticket in [*self._posted]:
            received = self.collect(ticket, "Collect")
            ticket.received = {j: tuple(tensor.clone() for tensor in payload) for j, payload in received.items()}
        self.end_round()

    def mix(self, effect: Mix) -> None:
        """Exchange a vector and replace it by the weighted sum; raises what `post` and `collect` raise."""
        x = effect.x
        row = effect.row
        if x.nbytes > pieces.LARGE_BYTES and x.dim() == 1:
            self._mix_pieces(x, row)
            return
        if not self._posted and (small := self._find_small_mix(x, row)) is not None:
            small.run(self._sequence)
            self._bytes_sent[self._node] += small.bytes_sent
            self.is_used, self._sequence = True, self._sequence + 1
            return
        messages = ExchangeMessages.broadcast((x,), row.to, row.sources)
        ticket = self.post(messages, overlapped=False, sends_in_place=True)
        is_sent = bool(self._posted[ticket].outgoing)
        stamp = self._posted[ticket].stamp
        received = self.collect(ticket, "Mix")
        row = row.without(self._lost) if self._lost else row
        if not is_sent and not received and row.weights[self._node] == 1:
            return
        vectors = first_tensors(self._node, x, received)
        weights = row.weights
        # Neighbors may still read x in its shared frame, so the sum goes to another frame, which becomes x's memory.
        out = self._allocate_shared(x, stamp) if is_sent else None
        if out is None:
            weighted_sum(weights, vectors, out=x)
        else:
            x.set_(weighted_sum(weights, vectors, out=out))  # type: ignore[call-overload]

    def _mix_pieces(self, x: Tensor, row: Row) -> None:
        """Mix a few pieces at a time, and release their frames at once."""
        left = deque(x[piece].data for piece in pieces.split_large(x))
        posted = deque[tuple[Tensor, Ticket]]()
        kept = len(self._received_frames), len(self._sent)
        while left or posted:
            while left and len(posted) < pieces.PIECES_IN_FLIGHT:
                messages = ExchangeMessages.broadcast((left[0],), row.to, row.sources)
                posted.append((left.popleft(), self.post(messages, overlapped=False)))
            piece, ticket = posted.popleft()
            received = self.collect(ticket, "Mix")
            weights = (row.without(self._lost) if self._lost else row).weights
            weighted_sum(weights, first_tensors(self._node, piece, received), out=piece)
            self._release_frames(*kept)
        increment_version(x)  # each piece has a version of its own, so that none counts as changed while it travels

    def _find_small_mix(self, x: Tensor, row: Row) -> SmallVectorMix | None:
        # A prepared step keeps its tensor, whose id thus names no other one.
        key = id(x), x.data_ptr(), row.to, *row.weights.items()
        if (small := self._small_mixes.get(key)) is None and (small := SmallVectorMix.build(x, row, self._neighbors)):
            if len(self._small_mixes) == MAX_SMALL_MIXES:
                self._small_mixes.clear()
            self._small_mixes[key] = small
        return small

    def _allocate_shared(self, x: Tensor, stamp: Header) -> Tensor | None:
        """Return memory for a vector like `x: (d,)` that all neighbors can read in place; None if they cannot."""
        # A view must keep its memory, which is a part of another vector.
        if len(self._neighbors.link_groups) != 1 or not x.is_cpu or x._is_view():
            return None
        (link_group,) = self._neighbors.link_groups
        if not isinstance(link_group.frame_pool, SharedFramePool):
            return None
        return link_group.frame_pool.acquire_payload(stamp, (x,))[0]

    def _wait_for_payload(self, neighbor: int, posted: _Posted, period: tuple[float, float]) -> Payload | None:
        """Wait until a neighbor's part of an exchange is complete; return what it has sent, if anything."""
        link = self.links[neighbor]
        stamp = posted.stamp
        like = posted.messages.like
        frame = self._neighbors.wait(neighbor, posted.finishers[neighbor], (stamp.round, stamp.sequence), period)
        if frame is None:
            return None
        self._received_frames.append((link, frame))
        payload = link.read(frame, Header(stamp.run, stamp.epoch, neighbor, *stamp[3:]), like)
        self._neighbors.check_payload(payload, like)
        if posted.is_in_main_memory and frame.is_cpu:
            return payload
        self._pinned_memory.pin(frame, like)
        return self._pinned_memory.move_to_devices(payload, like)

    def synchronize(self) -> None:
        """Wait until all collected exchanges are complete and checked.

        Raises:
            LostNeighborError: a neighbor did not answer in time, or sent another message.
        """
        operation = Operation("evaluation", monotonic(), 0)
        for neighbor, link in self.links.items():
            try:
                link.synchronize(operation.began + self._run.timeout_s - monotonic())
            except BrokenLinkError as error:
                self._neighbors.lose(neighbor, str(error), operation)
            except FrameError as error:
                self._neighbors.refuse({neighbor: str(error)})

    def _build_header(self, payload: Payload) -> Header:
        nbytes = payload_bytes(payload)
        return Header(*self._run.id, self._node, self._neighbors.round, self._sequence, signature(payload), nbytes)

    def close(self) -> None:
        """Close the links and free the memory."""
        self._pinned_memory.close()
        self._neighbors.close()
        self._posted.clear()
        self._small_mixes.clear()
