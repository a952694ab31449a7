"""The codecs of the tree all-reduce. Each block of 64 elements is a message of its own, so any run of blocks is one."""

from typing import Literal

import torch
from torch import Tensor

from decentral.compression.codec import NO_KEY, Codec
from decentral.compression.random_key import RandomKey
from decentral.primitives.quantizer import BLOCK, Quantizer, cut_blocks, pack_short_scales, unpack_short_scales

WholeBits = Literal[1, 2, 4, 8, 16, 32]
FEWEST_BITS = 0.1
FACTOR_BITS = 4
"""Of an element of a factor; see `factors.py`."""


class UnbiasedLevels(Codec):
    """The block quantizer for rotated blocks. A block's bytes are its codes, and then its scale."""

    short_quantizer: Quantizer

    def __init__(self, bits: int) -> None:
        self.short_quantizer = Quantizer(bits, 2 ** (bits - 1) - 0.5, "unbiased", is_short=True)

    def count_bytes(self, size: int) -> int:
        return -(-size // BLOCK) * (BLOCK * self.short_quantizer.bits // 8 + 2)

    def pack(self, values: Tensor, key: RandomKey = NO_KEY) -> Tensor:  # noqa: ARG002
        levels, scales = self.short_quantizer.round_blocks(cut_blocks(values, BLOCK).view(-1), BLOCK)
        parts = (self.short_quantizer.pack_levels(levels), pack_short_scales(scales))
        return torch.cat([part.view(len(scales), -1) for part in parts], 1).view(-1)

    def unpack(self, message: Tensor, size: int, key: RandomKey = NO_KEY) -> Tensor:  # noqa: ARG002
        blocks = message.view(-1, self.count_bytes(BLOCK))
        levels = self.short_quantizer.unpack_levels(blocks[:, :-2].reshape(-1), len(blocks) * BLOCK)
        return levels.view(-1, BLOCK).mul_(unpack_short_scales(blocks[:, -2:])[:, None]).view(-1)[:size]


class Floats(Codec):
    """Sends each element as a floating-point number, in whole blocks."""

    def __init__(self, dtype: torch.dtype) -> None:
        self.dtype = dtype

    def count_bytes(self, size: int) -> int:
        return -(-size // BLOCK) * BLOCK * self.dtype.itemsize

    def pack(self, values: Tensor, key: RandomKey = NO_KEY) -> Tensor:  # noqa: ARG002
        return cut_blocks(values, BLOCK).to(self.dtype, copy=True).view(-1).view(torch.uint8)

    def unpack(self, message: Tensor, size: int, key: RandomKey = NO_KEY) -> Tensor:  # noqa: ARG002
        return message.view(self.dtype)[:size].to(torch.float32, copy=True)


TREE_CODES: dict[float, Codec] = {
    1: UnbiasedLevels(1),
    2: UnbiasedLevels(2),
    4: UnbiasedLevels(4),
    8: UnbiasedLevels(8),
    16: Floats(torch.bfloat16),
    32: Floats(torch.float32),
}
"""The codecs by their bits for each element."""


def has_code(bits: object) -> bool:
    """Return whether gradients can be sent in so many bits an element."""
    return isinstance(bits, int | float) and not isinstance(bits, bool) and (is_factorized(bits) or bits in TREE_CODES)


def is_factorized(bits: float) -> bool:
    """Return whether matrices are sent as low-rank factors in so many bits."""
    return FEWEST_BITS <= bits < 1


def is_rotated(bits: float) -> bool:
    """Return whether gradients are scaled by their norms and rotated before they are sent in so many bits."""
    return is_factorized(bits) or TREE_CODES[bits].short_quantizer is not None


def has_error_feedback(bits: float) -> bool:
    """Return whether a node keeps the error of its messages in so many bits, and adds it to later ones."""
    return bits < 4
