"""Checked reading of the parts that the messages of several compressors have; all raise MalformedMessageError."""

import numpy as np

from decentral.compression.compressor import Array, MalformedMessageError, Space


def read_numbers(part: Array, space: Space, what: str = "values") -> Array:
    """Return a view of finite numbers of the space's dtype."""
    numbers: Array = part.view(space.number_type)
    if not np.isfinite(numbers).all():
        raise MalformedMessageError(f"found {what} that are not finite; required: finite values")
    return numbers


def read_scales(part: Array, space: Space) -> Array:
    """Return numbers that are finite and not negative, which negative zero is."""
    scales: Array = part.copy().view(space.number_type)  # a copy is aligned
    if (wrong := ~np.isfinite(scales) | np.signbit(scales)).any():
        raise MalformedMessageError(f"found the scale {scales[wrong][0]}; required: finite and not negative")
    return scales


def check_padding(part: Array, bits: int, what: str) -> None:
    """Check that a part that uses so many bits, for codes that are each a `what`, ends with zeros."""
    if bits % 8 and part[-1] >> (bits % 8):
        raise MalformedMessageError(f"found bits after the last {what}; required: zeros")


def read_words(part: Array, bits: int, what: str) -> Array:
    """Return such a part as words of 64 bits."""
    check_padding(part, bits, what)
    words = np.zeros(-(-len(part) // 8), np.uint64)
    words.view(np.uint8)[: len(part)] = part
    return words
