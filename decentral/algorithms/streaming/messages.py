"""The format of the messages of asynchronous streams.

A packet is a head of fixed size, and in offers and replies also the encoded numbers of a fragment. A message carries
one packet, or under `bits: auto` a bundle of two or four. Its payload is a tensor with the heads, followed by a tensor
with the numbers if there are any.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from ctypes import string_at
from enum import IntEnum
from itertools import islice
from struct import Struct
from typing import NamedTuple, Self
from zlib import crc32

import torch
from torch import Tensor

from decentral.compression.fused_pass import FusedPass, Vector
from decentral.compression.stream_codes import CODES, FULL_BITS
from decentral.interface.peer import Payload

_HEAD = Struct("<3B?IIIIfdfIIIfB?")  # the fields of `Head`, in their order
_TAG = Struct("<III")
HEAD_BYTES = _HEAD.size
BUNDLES = (1, 2, 4)
"""How many packets a message may carry. All packets of one message have equally many bytes."""


class Act(IntEnum):
    """The kind of a packet."""

    REQUEST = 0  # the owner asks a member for a fragment

    # A member's answers to REQUEST:
    OFFER = 1  # here is the member's snapshot
    COPY = 2  # the member is out of date, so it sends no numbers and wants the others' mean
    DECLINE = 3  # the member takes no part in this exchange

    # The owner's answers to OFFER and COPY:
    REPLY = 4  # here is the mean; if the packet has no numbers, nothing was averaged
    NO_LEADER = 5  # there is no mean, since all who took part asked to copy

    # Packets outside of exchanges:
    NEWS = 6  # tells only the sender's pace
    PROBE = 7  # asks a silent neighbor for a sign of life
    ECHO = 8  # answers PROBE at once
    PING = 9  # measures the round trip
    PONG = 10  # answers PING at once
    SLOW = 11  # tells the receiver that it holds up the stream
    MOVE = 12  # the sender has left the group for a pair with the node `number`; its own number says that it is back


class Head(NamedTuple):
    """The part that every packet has. An answer is a copy of its request's head, with some fields replaced."""

    act: int
    bits: int = 0  # the code of the packet's numbers; 0 if there are none
    is_relative: int = False  # whether the numbers are differences to the stream's reference
    is_done: bool = False  # whether the sender has taken its last step of the segment
    stream: int = 0
    fragment: int = 0
    number: int = 0  # of the exchange, as its owner counts
    tag: int = 0  # names the owner's reference of the fragment
    turn_s: float = 0.0  # when the fragment was last exchanged in this stream, by the owner's clock
    active_s: float = 0.0  # the time that the sender has spent in steps
    step_s: float = 0.0  # the usual duration of the sender's step
    # A head can carry a further request in these four fields. It carries none if `next_number` is 0.
    next_fragment: int = 0
    next_number: int = 0
    next_tag: int = 0
    next_turn_s: float = 0.0
    width: int = 0  # the bits in which the request, or the carried request, wants the offers
    is_held_back: bool = False  # whether the sender's processor allows it no more exchanges

    def carry(self, request: Self) -> Self:
        """Return this head with `request`, of the same stream, added to it. That saves the request a message."""
        return self._replace(
            next_fragment=request.fragment,
            next_number=request.number,
            next_tag=request.tag,
            next_turn_s=request.turn_s,
            width=request.width,
        )

    def split(self) -> tuple[Self, Self | None]:
        """Undo `carry`: return this head alone, and the request that it carries, or None."""
        if not self.next_number:
            return self, None
        alone = self._replace(next_fragment=0, next_number=0, next_tag=0, next_turn_s=0.0)
        request = alone._replace(act=Act.REQUEST.value, bits=0, is_relative=False, fragment=self.next_fragment)
        return alone, request._replace(number=self.next_number, tag=self.next_tag, turn_s=self.next_turn_s)

    def derive_tag(self, owner: int) -> int:
        """Return the tag that the fragment's reference has after this exchange; all members compute the same."""
        return crc32(_TAG.pack(self.tag, owner, self.number))


class Numbers(NamedTuple):
    """An encoded fragment."""

    bits: int  # the key of the code
    is_relative: bool  # whether the stream's reference was subtracted before encoding
    packed: Tensor  # (bytes,) uint8


def add_differences_(fused: FusedPass, target: Vector, mean: Numbers, offers: Sequence[Numbers], factor: float) -> None:
    """Add `factor * (mean - offer)` to `target` for each offer. At 16 bits, mere rounding errors count as 0."""
    for bits, messages in group_by_bits(offers).items():
        if bits == mean.bits:
            fused.add_differences_(target, bits, mean.packed, messages, factor)
        else:
            fused.add_decoded_(target, bits, messages, -factor)
            fused.add_decoded_(target, mean.bits, [mean.packed], factor * len(messages))


def group_by_bits(numbers: Sequence[Numbers]) -> dict[int, list[Tensor]]:
    """Return the packed tensors of some encoded fragments by their bits, in ascending order of bits."""
    widths = sorted({encoded.bits for encoded in numbers})
    return {bits: [encoded.packed for encoded in numbers if encoded.bits == bits] for bits in widths}


Packet = tuple[Head, Tensor | None]
"""A head, and the packed numbers that belong to it, if any."""


def list_kinds(length: int, widths: set[int], bundles: bool = False) -> tuple[Payload, ...]:
    """Return an empty payload of each shape that a message can have. The transport accepts only these shapes.

    Args:
        length: numbers in a fragment.
        widths: the bits that the streams use; 16 is always added.
        bundles: whether a message may carry several packets.
    """
    counts = BUNDLES if bundles else (1,)
    heads = {count: torch.empty(count * HEAD_BYTES, dtype=torch.uint8, device="cpu") for count in counts}
    shapes = dict.fromkeys(  # packets, and bytes of their numbers; two codes may give the same shape
        (count, count * CODES[bits].count_bytes(length))
        for bits in sorted(widths | {FULL_BITS})
        for count in counts
        if count <= _find_largest_bundle(bits)
    )
    without_numbers = [(head_bytes,) for head_bytes in heads.values()]
    with_numbers = [(heads[count], torch.empty(size, dtype=torch.uint8, device="cpu")) for count, size in shapes]
    return (*without_numbers, *with_numbers)


def _find_largest_bundle(bits: int) -> int:
    """Return how many packets may share a message: as many as take the room of one fragment at 8 bits."""
    return min(max(8 // (bits or 1), 1), BUNDLES[-1])


def bundle_packets(packets: Sequence[Packet], bundles: bool) -> Iterator[Payload]:
    """Yield the payloads that take some packets to one node, in their order.

    A request is carried by the packet before it, if both are of the same stream. With `bundles`, consecutive packets
    of the same stream and bits share a message.
    """
    unsent = deque(packets)
    while unsent:
        count = _count_bundled(unsent) if bundles else 1
        bundle = [unsent.popleft() for _ in range(count)]
        heads = [head for head, _ in bundle]
        numbers = [packed for _, packed in bundle if packed is not None]
        for position, head in enumerate(heads):
            if not unsent:
                break
            following, _ = unsent[0]
            if following.act == Act.REQUEST and following.stream == head.stream:
                heads[position] = head.carry(following)
                unsent.popleft()
        head_bytes = torch.frombuffer(bytearray(b"".join(_HEAD.pack(*head) for head in heads)), dtype=torch.uint8)
        if heads[0].bits:
            yield head_bytes, numbers[0] if count == 1 else torch.cat(numbers)
        else:
            yield (head_bytes,)


def _count_bundled(packets: deque[Packet]) -> int:
    """Return how many of the first packets can share a message: 1, 2 or 4."""
    first, _ = packets[0]
    limit = min(_find_largest_bundle(first.bits), len(packets))
    count = 1
    while 2 * count <= limit and all(_can_bundle(first, head) for head, _ in islice(packets, count, 2 * count)):
        count *= 2
    return count


def _can_bundle(head: Head, other: Head) -> bool:
    if head.bits != other.bits or head.stream != other.stream:
        return False
    return (head.act == Act.REQUEST) == (other.act == Act.REQUEST)


def read_packets(payload: Payload) -> tuple[list[Packet], list[Head]]:
    """Return the packets of a message, and the requests that their heads carry. Handle the requests last."""
    head_bytes = string_at(payload[0].data_ptr(), payload[0].nbytes)  # `numpy` is slow in a thread just woken
    split_heads = [Head._make(fields).split() for fields in _HEAD.iter_unpack(head_bytes)]
    numbers: Sequence[Tensor | None]
    if len(payload) == 1:
        numbers = [None] * len(split_heads)
    elif len(split_heads) == 1:
        numbers = payload[1:]
    else:
        numbers = payload[-1].chunk(len(split_heads))
    packets = [(head, packed) for (head, _), packed in zip(split_heads, numbers, strict=True)]
    return packets, [request for _, request in split_heads if request is not None]
