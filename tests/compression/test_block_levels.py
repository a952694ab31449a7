"""The quantizer of streams, against an independent version in numpy."""

import numpy as np
import pytest
import torch

from decentral.compression.fused_pass import begin_pass, decode_message
from decentral.compression.stream_codes import CODES
from tests.compression.block_vectors import DTYPES, WIDTHS, draw
from tests.compression.reference import round_by_blocks


def encode(bits: int, values: torch.Tensor, reference: torch.Tensor | None = None) -> torch.Tensor:
    length = CODES[bits].count_bytes(len(values))
    out = torch.full((length + 4,), 171, dtype=torch.uint8)
    fused = begin_pass(values)
    fused.encode(bits, out[1:], values, reference)  # at an odd address
    fused.run()
    assert out[0] == 171
    assert (out[length + 1 :] == 171).all()
    return out[1 : length + 1]


def round_trip(bits: int, values: torch.Tensor) -> torch.Tensor:
    return decode_message(bits, encode(bits, values), len(values))


@pytest.mark.parametrize("dtype", DTYPES)
def test_decoded_numbers_are_those_of_the_definition(dtype):
    for bits in WIDTHS:
        for size in (0, 1, 7, 64, 333, 4099):
            values, reference, target = draw(size, dtype), draw(size + 1, dtype)[1:], draw(size + 2, dtype)[2:]
            expected = target.numpy() - 0.3 * round_by_blocks((values - reference).numpy(), bits)
            fused = begin_pass(target)
            fused.add_decoded_(target, bits, [encode(bits, values, reference)], -0.3)
            fused.run()
            np.testing.assert_array_equal(target.numpy(), expected)


def test_every_block_contracts():
    spike, lopsided = torch.eye(64)[5], torch.cat([torch.ones(1), torch.full((63,), -0.99)])
    blocks = torch.cat([spike, -spike + 1e-3, lopsided, torch.ones(64), draw(640) ** 3, draw(64) * 1e-20]).view(-1, 64)
    for bits in WIDTHS:
        for block in blocks:
            assert (round_trip(bits, block) - block).double().norm() < 0.995 * block.double().norm()


def test_zeros_stay_zeros_and_what_is_not_finite_shows():
    for bits in WIDTHS:
        assert not round_trip(bits, torch.zeros(300)).any()
        for number in (torch.nan, torch.inf, -torch.inf):
            values = draw(600)
            values[300] = number
            decoded = round_trip(bits, values)
            assert decoded[300].isnan()
            assert decoded[:256].isfinite().all()


def test_equal_numbers_beside_others_do_not_differ_at_16_bits():
    one, difference = draw(256), torch.zeros(256)
    other = torch.cat([one[:100] * 1.7, one[100:]])
    fused = begin_pass(difference)
    fused.add_differences_(difference, 16, encode(16, other), [encode(16, one)])
    fused.run()
    assert not difference[100:].any()
    torch.testing.assert_close(difference, other - one, rtol=0, atol=2e-4 * other.abs().max().item())


def test_scales_add_little():
    assert [CODES[bits].count_bytes(1024) for bits in WIDTHS] == [2056, 1056, 544, 288, 160]
