"""Device functions that convert between float32 and the bits of bfloat16.

Not every GPU has this rounding, and Triton's interpreter truncates instead, so it is done in integers.
"""

from decentral.primitives.kernels.launch import kernel, tl


@kernel
def to_bfloat16(values: tl.tensor) -> tl.tensor:
    """Return the bits of the nearest bfloat16, as int16. Ties go to the even one."""
    bits = values.to(tl.int32, bitcast=True)
    return tl.where(values == values, (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16, 0x7FC0).to(tl.int16)


@kernel
def from_bfloat16(patterns: tl.tensor) -> tl.tensor:
    """Return the float32 of the bits of a bfloat16."""
    return (patterns.to(tl.int32) << 16).to(tl.float32, bitcast=True)
