"""Device functions of the rotation, with the bits of `rotation.py`. Each works on `(BLOCKS, 64)` elements."""

import decentral.primitives.rotation as definition
from decentral.primitives.kernels.launch import kernel, tl
from decentral.primitives.kernels.short_blocks import BLOCK
from decentral.primitives.kernels.tree_messages import BLOCKS, list_offsets

SIGNS_PER_WORD = tl.constexpr(definition.SIGNS_PER_WORD)
STEP_STRIDE = tl.constexpr(definition.STEP_STRIDE)


@kernel
def draw_signs(step: tl.tensor, size: tl.tensor, first_block: tl.tensor) -> tl.tensor:
    """Return the signs of the blocks from `first_block` on, of a parameter with `size` elements."""
    seed = _hash(step.to(tl.uint32) * STEP_STRIDE + size.to(tl.uint32))
    first_word = seed + (first_block * (BLOCK // SIGNS_PER_WORD)).to(tl.uint32)
    offsets = list_offsets().to(tl.uint32)
    bits = (_hash(first_word + offsets // SIGNS_PER_WORD) >> (offsets % SIGNS_PER_WORD)) & 1
    return tl.where(bits == 0, 1.0, -1.0)


@kernel
def rotate(values: tl.tensor, signs: tl.tensor) -> tl.tensor:
    """Return H (signs * v) for each block v."""
    return _mix(_mix(values * signs, 3, 6), 0, 3)


@kernel
def rotate_back(values: tl.tensor, signs: tl.tensor) -> tl.tensor:
    """Return signs * (H v) for each block v."""
    return _mix(values, 0, 6) * signs


@kernel
def _mix(values: tl.tensor, FIRST: tl.constexpr, STOP: tl.constexpr) -> tl.tensor:
    """Add and subtract the elements at a distance of 2^power, for some powers."""
    for power in tl.static_range(FIRST, STOP):
        pairs = tl.reshape(values, [BLOCKS, BLOCK >> (power + 1), 2, 1 << power])
        # A sum of the pair's bits exchanges them within a warp. `tl.split` would go through shared memory.
        bits = pairs.to(tl.uint32, bitcast=True)
        partners = (tl.sum(bits, 2, keep_dims=True) - bits).to(tl.float32, bitcast=True)
        is_low = tl.arange(0, 2)[None, None, :, None] == 0
        values = tl.reshape(tl.where(is_low, pairs + partners, partners - pairs), [BLOCKS, BLOCK])
    return values


@kernel
def _hash(words: tl.tensor) -> tl.tensor:
    """Apply the hash of `random_words.py` to uint32."""
    words = (words ^ (words >> 16)) * 0x7FEB352D
    words = (words ^ (words >> 15)) * 0x846CA68B
    return words ^ (words >> 16)
