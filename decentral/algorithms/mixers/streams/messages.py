"""The messages of free-running streams: a short head, and in offers and replies the numbers of a fragment."""

from enum import IntEnum
from struct import Struct
from typing import NamedTuple, Self
from zlib import crc32

import torch
from torch import Tensor

from decentral.compression.block_levels import LEVELS
from decentral.interface.peer import Payload

_HEAD = Struct("<3B?IIIIfdfIIIf")
_TAG = Struct("<III")
HEAD_BYTES = _HEAD.size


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

    @classmethod
    def read(cls, tensor: Tensor) -> Self:
        return cls._make(_HEAD.unpack(tensor.numpy().data))

    def to_tensor(self) -> Tensor:
        return torch.frombuffer(bytearray(_HEAD.pack(*self)), dtype=torch.uint8)

    def carry(self, request: Self) -> Self:
        """Return this head with a request of the same stream, which so takes no message of its own."""
        return self._replace(
            next_fragment=request.fragment, next_number=request.number, next_tag=request.tag, next_turn_s=request.turn_s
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
    packed: Tensor  # (bytes,) uint8, on the model's device

    @classmethod
    def encode(cls, values: Tensor, packed: Tensor, bits: int, reference: Tensor | None = None) -> Self:
        """Encode `values: (n,)` minus the reference into `packed`, and fill the rest of that with zeros."""
        if LEVELS[bits].count_bytes(values.numel()) < packed.numel():
            packed.zero_()
        LEVELS[bits].encode(values, packed, reference)
        return cls(bits, reference is not None, packed)

    def add_to_(self, target: Tensor, factor: float = 1.0) -> Tensor:
        """Add a multiple of the decoded numbers to `target: (n,)`, and return that."""
        LEVELS[self.bits].add_(target, self.packed, factor)
        return target

    def add_difference_(self, target: Tensor, subtracted: Self, factor: float = 1.0) -> Tensor:
        """The same for the difference to other numbers; at 16 bits, what may be rounding alone counts as 0."""
        if self.bits != subtracted.bits:
            return self.add_to_(subtracted.add_to_(target, -factor), factor)
        LEVELS[self.bits].add_difference_(target, self.packed, subtracted.packed, factor)
        return target


def list_kinds(length: int, widths: set[int]) -> tuple[Payload, ...]:
    """Return an example of each payload, for fragments of `length` numbers in streams of these bits."""
    head = torch.empty(HEAD_BYTES, dtype=torch.uint8)
    sizes = sorted({LEVELS[bits].count_bytes(length) for bits in widths | {16}})
    return (head,), *((head, torch.empty(size, dtype=torch.uint8)) for size in sizes)
