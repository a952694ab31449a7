"""A random rotation of blocks of 64 elements: random signs, and then Hadamard's matrix H, with H H = 64 I.

The signs are a hash of the step, the size of the parameter, and the element's offset in it. So they are the same on all
nodes and devices, new in each step, and independent of how parameters are grouped into buckets.
"""

import torch
from torch import Tensor

from decentral.compression.block_levels import BLOCK

SIGNS_PER_WORD = 32
MIXING = ((16, 0x7FEB352D), (15, 0x846CA68B), (16, 1))
"""The rounds of the hash of 32 bits: `x = (x ^ x >> shift) * factor`."""
STEP_STRIDE = 0x9E3779B1
"""Keeps the seeds of steps apart from those of sizes."""
_WORD = 0xFFFFFFFF


def draw_signs(step: int | Tensor, size: int, first_block: int, blocks: int, device: torch.device) -> Tensor:
    """Return the signs of some blocks of a parameter with `size` elements, as `(blocks * 64,)` float32."""
    words_per_block = BLOCK // SIGNS_PER_WORD
    seed = _hash(torch.as_tensor(step * STEP_STRIDE + size, device=device))
    offsets = torch.arange(first_block * words_per_block, (first_block + blocks) * words_per_block, device=device)
    words = _hash(seed + offsets)
    bits = (words[:, None] >> torch.arange(SIGNS_PER_WORD, device=device)) & 1
    return (1 - 2 * bits).view(-1).float()


def multiply_by_hadamard(values: Tensor) -> Tensor:
    """Multiply each block of `values: (blocks * 64,)` by H, in an order that gives the same bits on every device."""
    for power in range(BLOCK.bit_length() - 1):
        low, high = values.view(-1, 2, 1 << power).unbind(1)
        values = torch.stack([low + high, low - high], 1)
    return values.view(-1)


def _hash(words: Tensor) -> Tensor:
    words = words & _WORD
    for shift, factor in MIXING:
        words = ((words ^ (words >> shift)) * factor) & _WORD
    return words
