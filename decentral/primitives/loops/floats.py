"""Conversions between float32, its bits and bfloat16, for other loops. numba has no type of 16 bits."""

from typing import Any

import numpy as np

from decentral.compiled import subroutine

BFLOAT16_NAN = 0x7FC0


@subroutine
def to_bits(value: Any) -> Any:
    """Return the bits of a float32 as int32."""
    return np.float32(value).view(np.int32)


@subroutine
def from_bits(bits: Any) -> Any:
    """Return the float32 that has the lowest 32 bits of an integer."""
    return np.int32(bits).view(np.float32)


@subroutine
def to_bfloat16(value: Any) -> Any:
    """Return the bits of the bfloat16 that is nearest to a float32, as uint16. Ties go to the even one."""
    bits = to_bits(value)
    if value != value:
        return np.uint16(BFLOAT16_NAN)
    return np.uint16(np.int32(bits + 0x7FFF + ((bits >> 16) & 1)) >> 16)


@subroutine
def from_bfloat16(bits: Any) -> Any:
    """Return the float32 of the bits of a bfloat16."""
    return from_bits(np.int32(bits) << 16)


@subroutine(forceinline=True)
def load_float(vector: Any, at: Any) -> Any:
    """Return an element of an array of float32, or of int16 with the bits of bfloat16, as float32."""
    stored = vector[np.uintp(at)]
    if isinstance(stored, np.int16):
        return from_bfloat16(stored)
    return np.float32(stored)


@subroutine(forceinline=True)
def store_float(vector: Any, at: Any, value: Any) -> None:
    """Write a float32 to an element of such an array."""
    if isinstance(vector[np.uintp(at)], np.int16):
        vector[np.uintp(at)] = to_bfloat16(value)
    else:
        vector[np.uintp(at)] = value
