"""The arguments of the primitives that take all parameters of a bucket in one call, and so in one launch on a GPU."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from decentral.primitives.quantizer import BLOCK, Code

COUNT_BYTES = 4
CACHED_ELEMENTS = 1 << 17
"""Elements that a definition takes at a time in CPU memory, so that its temporaries stay in the cache."""


class Slot(NamedTuple):
    """Where one parameter lies in a bucket."""

    start: int  # its first element in the bucket's gradient
    rows: int
    columns: int
    norms: int  # its first byte in the bucket's norms


class Piece(NamedTuple):
    """Consecutive blocks of one parameter that travel together. The first four fields are the parameter's `Slot`."""

    start: int
    rows: int
    columns: int
    norms: int
    first: int  # block of the parameter
    blocks: int
    message: int  # block of the messages, at which the node's own message begins, and later the root's
    inbox: int  # the same for the message of the first child
    children: int
    stride: int  # blocks from one child's message to that of the next


class PieceTable:
    """What a node does with a bucket in each step. Several threads and streams may use it at once.

    Args:
        slots: the bucket's parameters, without empty ones.
        pieces: cover each block of these parameters once.
        code: of the messages: an unbiased short quantizer, with each block's scale after its codes; or floats.
        nodes: by which the sum is divided.
        device: of the operands.
    """

    def __init__(
        self, slots: Sequence[Slot], pieces: Sequence[Piece], code: Code, nodes: int, device: torch.device
    ) -> None:
        self.slots = slots
        self.pieces = pieces
        self.code = code
        self.nodes = nodes
        self.device = device
        self.block_bytes = code.count_bytes(BLOCK)
        self.bits = 8 * self.block_bytes // BLOCK  # a scale adds less than one bit to an element
        self.is_rotated = code.short_quantizer is not None
        self.size = max((slot.start + slot.rows * slot.columns for slot in slots), default=0)
        self.slot_fields = np.array(slots, np.int64).reshape(-1, len(Slot._fields))
        self.piece_fields = np.array(pieces, np.int64).reshape(-1, len(Piece._fields))
        self.uploads: dict[str, Any] = {}  # the tables that kernels have put on the device


class Operands(NamedTuple):
    """The memory beside one bucket's gradient in one step, all on its device.

    Attributes:
        norms: uint8. It begins with the count of `view_count`, which seeds the signs.
        messages: uint8, whole blocks.
        errors: `(d,)` float32; empty without error feedback.
        nonfinite: `(2,)` int32, the latest even and the latest odd step whose mean was not finite. The errors of such
            a step count as zeros in the next. They are on the device, so that the host need not wait for them.
        step: counts this node's averages of the whole gradient, from 1.
    """

    norms: Tensor
    messages: Tensor
    errors: Tensor
    nonfinite: Tensor
    step: int

    @property
    def has_feedback(self) -> bool:
        return len(self.errors) > 0


def view_count(norms: Tensor) -> Tensor:
    """Return the number of earlier averages within a bucket's norms, as `(1,)` int32."""
    return norms[:COUNT_BYTES].view(torch.int32)
