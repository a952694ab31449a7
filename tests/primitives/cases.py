"""The arguments with which each primitive's versions are compared. A new primitive needs a line in `CASES`."""

from collections.abc import Callable, Iterator
from typing import Any

import torch

from decentral.primitives.bits import count_packed_bytes, pack_bits, unpack_bits
from decentral.primitives.hops import decode_pieces_, encode_pieces_
from decentral.primitives.norms import measure_norms_
from decentral.primitives.sweep import sweep
from tests.primitives.compressor_cases import COMPRESSOR_CASES
from tests.primitives.sweep_cases import list_sweeps
from tests.primitives.tree_cases import list_decodings, list_encodings, list_measurements

Cases = Iterator[tuple[Any, ...]]
SIZES = (0, 1, 7, 64, 333)
WIDTHS = (1, 2, 3, 4, 7, 8, 11, 16, 32)


def draw_integers(size: int, dtype: torch.dtype) -> torch.Tensor:
    return torch.randint(-(2**40), 2**40, (size,), generator=torch.Generator().manual_seed(size)).to(dtype)


def list_packings() -> Cases:
    for size in SIZES:
        yield draw_integers(size, torch.int64) > 0, 1
        yield from ((draw_integers(size, torch.int64), bits) for bits in WIDTHS)


def list_unpackings() -> Cases:
    for size in SIZES:
        for bits in WIDTHS:
            yield draw_integers(count_packed_bytes(size, bits) + 2, torch.uint8)[1:], bits, size


CASES: dict[Any, Callable[[], Cases]] = {
    pack_bits: list_packings,
    unpack_bits: list_unpackings,
    measure_norms_: list_measurements,
    encode_pieces_: list_encodings,
    decode_pieces_: list_decodings,
    sweep: list_sweeps,
    **COMPRESSOR_CASES,
}
"""For each primitive, a function that yields the same new arguments in each call."""
