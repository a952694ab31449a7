"""The messages of free-running streams: a short head, and in offers and replies the numbers of a fragment."""

from collections import deque
from collections.abc import Iterator, Sequence
from enum import IntEnum
from itertools import islice
from struct import Struct
from typing import NamedTuple, Self
from zlib import crc32

import torch
from torch import Tensor

from decentral.compression.fusion.fused_pass import FusedPass, Vector
from decentral.compression.stream_code_table import CODES, FULL_BITS
from decentral.interface.peer import Payload

_HEAD = Struct("<3B?IIIIfdfIIIfB?")
_TAG = Struct("<III")
HEAD_BYTES = _HEAD.size
BUNDLES = (1, 2, 4)
"""How many heads a message may have; each has as many numbers."""


class Act(IntEnum):
    """What a message does. A request gets one of the next three; an offer or a wish to copy, one of the next two."""

    REQUEST = 0
    OFFER = 1
    COPY = 2  # the member has stood still, and takes the others' mean
    DECLINE = 3
    REPLY = 4  # without numbers: nothing was averaged
    NO_LEADER = 5  # all who took part wished to copy
    NEWS = 6  # only the sender's pace
    PROBE = 7  # of a silent neighbor, which echoes it at once
    ECHO = 8
    PING = 9  # the same, to measure the round trip
    PONG = 10
    SLOW = 11  # the receiver holds up the stream
    MOVE = 12  # the sender has left the stream for a pair with the node `number`; or is back, if that is its own


class Head(NamedTuple):
    act: int
    bits: int = 0  # of the numbers; 0 if there are none
    is_relative: int = False  # whether they are differences to the stream's reference
    is_done: bool = False  # whether the sender has taken its last step of the segment
    stream: int = 0
    fragment: int = 0
    number: int = 0  # of the exchange, as its owner counts
    tag: int = 0  # names the owner's reference of the fragment
    turn_s: float = 0.0  # when the fragment last had its turn in this stream, by the owner's clock
    active_s: float = 0.0  # that the sender has spent in steps
    step_s: float = 0.0  # duration of one
    next_fragment: int = 0  # these four are those of a request that rides along, unless its number is 0
    next_number: int = 0
    next_tag: int = 0
    next_turn_s: float = 0.0
    width: int = 0  # bits that the request asks for, also one that rides along
    is_held_back: bool = False  # whether the sender's processor allows it no more exchanges

    def carry(self, request: Self) -> Self:
        """Return this head with a request of the same stream, which so takes no message of its own."""
        return self._replace(
            next_fragment=request.fragment,
            next_number=request.number,
            next_tag=request.tag,
            next_turn_s=request.turn_s,
            width=request.width,
        )

    def split(self) -> tuple[Self, Self | None]:
        """Return this head without the request that it carries, and then that."""
        if not self.next_number:
            return self, None
        alone = self._replace(next_fragment=0, next_number=0, next_tag=0, next_turn_s=0.0)
        request = alone._replace(act=Act.REQUEST.value, bits=0, is_relative=False, fragment=self.next_fragment)
        return alone, request._replace(number=self.next_number, tag=self.next_tag, turn_s=self.next_turn_s)

    def derive_tag(self, owner: int) -> int:
        """Return the tag of the reference after this exchange."""
        return crc32(_TAG.pack(self.tag, owner, self.number))


class Numbers(NamedTuple):
    """An encoded fragment."""

    bits: int
    is_relative: bool
    packed: Tensor  # (bytes,) uint8


def add_differences_(fused: FusedPass, target: Vector, mean: Numbers, offers: Sequence[Numbers], factor: float) -> None:
    """Add `factor * (mean - offer)` to a vector for each offer; at 16 bits, what may be rounding alone counts as 0."""
    for bits, messages in group_by_bits(offers).items():
        if bits == mean.bits:
            fused.add_differences_(target, bits, mean.packed, messages, factor)
        else:
            fused.add_decoded_(target, bits, messages, -factor)
            fused.add_decoded_(target, mean.bits, [mean.packed], factor * len(messages))


def group_by_bits(numbers: Sequence[Numbers]) -> dict[int, list[Tensor]]:
    """Return the packed numbers of each width, the narrowest first."""
    widths = sorted({each.bits for each in numbers})
    return {bits: [each.packed for each in numbers if each.bits == bits] for bits in widths}


Letter = tuple[Head, Tensor | None]
"""A head, and the packed numbers that belong to it."""


def list_kinds(length: int, widths: set[int], bundles: bool = False) -> tuple[Payload, ...]:
    """Return an example of each payload, for fragments of `length` numbers in streams of these bits."""
    counts = BUNDLES if bundles else (1,)
    sizes = [(count, bits) for bits in sorted(widths | {FULL_BITS}) for count in counts if count <= _count_most(bits)]
    heads = {count: torch.empty(count * HEAD_BYTES, dtype=torch.uint8) for count in counts}
    packed = dict.fromkeys((count, count * CODES[bits].count_bytes(length)) for count, bits in sizes)
    return (
        *((each,) for each in heads.values()),
        *((heads[count], torch.empty(size, dtype=torch.uint8)) for count, size in packed),
    )


def _count_most(bits: int) -> int:
    return min(max(8 // (bits or 1), 1), BUNDLES[-1])


def bundle_letters(letters: Sequence[Letter], bundles: bool) -> Iterator[Payload]:
    """Yield the messages for the letters to one node, whose order stays.

    A request rides on a letter of its stream before it. With `bundles`, like letters in a row share a message.
    """
    left = deque(letters)
    while left:
        first = left[0][0]
        count = 1
        while bundles and 2 * count <= min(_count_most(first.bits), len(left)):
            if any(_sort(head) != _sort(first) for head, _ in islice(left, count, 2 * count)):
                break
            count *= 2
        taken = [left.popleft() for _ in range(count)]
        heads = [head for head, _ in taken]
        numbers = [packed for _, packed in taken if packed is not None]
        for place, head in enumerate(heads):
            if left and left[0][0].act == Act.REQUEST and left[0][0].stream == head.stream:
                heads[place] = head.carry(left.popleft()[0])
        written = torch.frombuffer(bytearray(b"".join(_HEAD.pack(*head) for head in heads)), dtype=torch.uint8)
        if first.bits:
            yield written, numbers[0] if count == 1 else torch.cat(numbers)
        else:
            yield (written,)


def _sort(head: Head) -> tuple[int, int, bool]:
    return head.bits, head.stream, head.act == Act.REQUEST


def read_letters(payload: Payload) -> tuple[list[Letter], list[Head]]:
    """Return the letters of a message, and the requests that ride on them, which come after all."""
    split = [Head._make(fields).split() for fields in _HEAD.iter_unpack(payload[0].numpy().data)]
    numbers: Sequence[Tensor | None] = payload[1:] if len(split) == 1 else [*payload[-1].chunk(len(split))]
    numbers = numbers if len(payload) > 1 else [None] * len(split)
    letters = [(head, packed) for (head, _), packed in zip(split, numbers, strict=True)]
    return letters, [request for _, request in split if request is not None]
