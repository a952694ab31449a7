"""A random rotation of blocks of 64 elements: random signs, and then Hadamard's matrix H, with H H = 64 I.

The signs are a hash of the step, the size of the parameter, and the element's offset in it. So they are the same on all
nodes and devices, new in each step, and independent of how parameters are grouped into buckets.
"""

import torch
from torch import Tensor

from decentral.primitives.bits import unpack_bits
from decentral.primitives.quantizer import BLOCK
from decentral.primitives.random_words import draw_words

SIGNS_PER_WORD = 32
STEP_STRIDE = 0x9E3779B1
"""Keeps the seeds of steps apart from those of sizes."""


def draw_signs(step: int | Tensor, size: int, first_block: int, blocks: int, device: torch.device) -> Tensor:
    """Return the signs of some blocks of a parameter with `size` elements, as `(blocks * 64,)` float32."""
    words_per_block = BLOCK // SIGNS_PER_WORD
    seed = draw_words(torch.as_tensor(step * STEP_STRIDE, device=device), size)
    offsets = torch.arange(first_block * words_per_block, (first_block + blocks) * words_per_block, device=device)
    bits = unpack_bits.definition(draw_words(offsets, seed).int().view(torch.uint8), 1, blocks * BLOCK)
    return bits.float().mul_(-2).add_(1)


def rotate(values: Tensor, signs: Tensor) -> Tensor:
    """Return H (signs * v) for each block v of `values: (blocks * 64,)`."""
    return _multiply_by_hadamard(values * signs, (3, 4, 5, 0, 1, 2))


def rotate_back(values: Tensor, signs: Tensor) -> Tensor:
    """Return signs * (H v), which is 64 times what `rotate` has taken."""
    return _multiply_by_hadamard(values, (0, 1, 2, 3, 4, 5)).mul_(signs)


def _multiply_by_hadamard(values: Tensor, powers: tuple[int, ...]) -> Tensor:
    """Add and subtract the elements at a distance of 2^power. Loops and kernels keep this order, and so the bits."""
    columns = values.view(-1, BLOCK).T.clone(memory_format=torch.contiguous_format)  # so that all runs are long
    spare = torch.empty_like(columns)
    for power in powers:
        low, high = columns.view(BLOCK >> (power + 1), 2, -1).unbind(1)
        sums, differences = spare.view(BLOCK >> (power + 1), 2, -1).unbind(1)
        torch.add(low, high, out=sums)
        torch.sub(low, high, out=differences)
        columns, spare = spare, columns
    return columns.T.reshape(-1)
