"""The quantizer of streams, against an independent version in numpy."""

import numpy as np
import pytest
import torch

from decentral.compression.block_levels import BlockLevels
from tests.compression.block_vectors import DTYPES, WIDTHS, draw
from tests.compression.reference import round_by_blocks


def encode(levels: BlockLevels, values: torch.Tensor, reference: torch.Tensor | None = None) -> torch.Tensor:
    length = levels.count_bytes(len(values))
    out = torch.full((length + 4,), 171, dtype=torch.uint8)
    levels.encode(values, out[1:], reference)  # at an odd address
    assert out[0] == 171
    assert (out[length + 1 :] == 171).all()
    return out[1 : length + 1]


def round_trip(bits: int, values: torch.Tensor) -> torch.Tensor:
    decoded = torch.zeros_like(values)
    BlockLevels(bits).add_(decoded, encode(BlockLevels(bits), values))
    return decoded


@pytest.mark.parametrize("dtype", DTYPES)
def test_decoded_numbers_are_those_of_the_definition(dtype):
    for bits in WIDTHS:
        for size in (0, 1, 7, 64, 333, 4099):
            values, reference, target = draw(size, dtype), draw(size + 1, dtype)[1:], draw(size + 2, dtype)[2:]
            expected = target.numpy() - 0.3 * round_by_blocks((values - reference).numpy(), bits)
            BlockLevels(bits).add_(target, encode(BlockLevels(bits), values, reference), -0.3)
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
    levels, one, difference = BlockLevels(16), draw(256), torch.zeros(256)
    other = torch.cat([one[:100] * 1.7, one[100:]])
    levels.add_difference_(difference, encode(levels, other), encode(levels, one))
    assert not difference[100:].any()
    torch.testing.assert_close(difference, other - one, rtol=0, atol=2e-4 * other.abs().max().item())


def test_scales_add_little():
    assert [BlockLevels(bits).count_bytes(1024) for bits in WIDTHS] == [2056, 1056, 544, 288, 160]
