"""Packed bits are the digits of one long integer."""

import pytest
import torch

from decentral.primitives.bits import pack_bits, unpack_bits
from tests.primitives.cases import WIDTHS, draw_integers


@pytest.mark.parametrize("bits", WIDTHS)
def test_codes_are_the_digits_of_a_little_endian_integer(bits: int) -> None:
    codes = draw_integers(21, torch.int64)
    digits = [code % 2**bits for code in codes.tolist()]
    number = sum(digit << (bits * place) for place, digit in enumerate(digits))
    packed = pack_bits.definition(codes, bits)
    assert bytes(packed.tolist()) == number.to_bytes(-(-21 * bits // 8), "little")
    assert unpack_bits.definition(packed, bits, 21).tolist() == digits
