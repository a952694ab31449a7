"""The codecs that streams can send. A new one needs a subclass of `Codec` and a line in `CODES`.

Streams send the difference between a fragment and its last mean, and what a codec loses is part of the next difference.
So the error must be smaller than the vector itself, |unpack(pack(v)) - v| < |v|, and zeros must stay zeros. An element
that is not finite must decode to one that is not finite, so that receivers can notice it. Fragments differ in length,
and more elements must not take fewer bytes.
"""

import torch
from torch import Tensor

from decentral.compression.codec import NO_KEY, Codec
from decentral.compression.random_key import RandomKey
from decentral.primitives.bits import count_packed_bytes
from decentral.primitives.quantizer import Quantizer, cut_blocks, pack_short_scales, unpack_short_scales
from decentral.primitives.sweep import QUANTIZERS


class BlockLevels(Codec):
    """The block quantizer with short scales. A message has the scales of all blocks, and then the codes."""

    short_quantizer: Quantizer

    def __init__(self, quantizer: Quantizer) -> None:
        self.short_quantizer = quantizer

    def count_bytes(self, size: int) -> int:
        return self.short_quantizer.count_scale_bytes(size) + count_packed_bytes(size, self.short_quantizer.bits)

    def pack(self, values: Tensor, key: RandomKey = NO_KEY) -> Tensor:  # noqa: ARG002
        quantizer = self.short_quantizer
        levels, scales = quantizer.round_blocks(values, quantizer.short_block)
        return torch.cat([pack_short_scales(scales), quantizer.pack_levels(levels)])

    def unpack(self, message: Tensor, size: int, key: RandomKey = NO_KEY) -> Tensor:  # noqa: ARG002
        quantizer = self.short_quantizer
        scale_bytes = quantizer.count_scale_bytes(size)
        levels = cut_blocks(quantizer.unpack_levels(message[scale_bytes:], size), quantizer.short_block)
        return (levels * unpack_short_scales(message[:scale_bytes])[:, None]).view(-1)[:size]


CODES: dict[int, Codec] = {
    16: BlockLevels(QUANTIZERS[16]),
    8: BlockLevels(QUANTIZERS[8]),
    4: BlockLevels(QUANTIZERS[4]),
    2: BlockLevels(QUANTIZERS[2]),
    1: BlockLevels(QUANTIZERS[1]),
}
"""The codecs by their key, a number from 1 to 255. Users give the key as the option `bits`, and messages carry it.

A key is the bits that the codec takes for an element, or a free number near that. The length of a message always comes
from `count_bytes`. Under `bits: auto`, streams choose among 1, 2, 4 and 8 alone.
"""
FULL_BITS = 16
"""The key of the codec that carries a fragment's elements themselves. All other streams send differences."""
