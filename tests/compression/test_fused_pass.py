"""The compiled kernels give the bits of torch's operations, which `test_block_levels` holds against the definition."""

import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.compression.fusion import cpu_pass
from decentral.compression.fusion.fused_pass import FusedPass, begin_pass
from decentral.compression.stream_code_table import CODES
from tests.compression.test_block_levels import DTYPES, WIDTHS, draw

GUARD = 171


def with_stride(vector: Tensor) -> Tensor:
    """Return the same numbers as a vector for which there are no kernels."""
    return torch.stack([vector, vector], 1)[:, 0]


def draw_awkward(size: int, dtype: torch.dtype) -> Tensor:
    values = draw(size, dtype)
    values[256:512] = 0
    values[1024:1280] = 1e-37
    values[600:601], values[800:801], values[1500:1501] = torch.nan, -torch.inf, 3e38
    return values


def run_all_operations(
    fused: FusedPass, bits: int, values: Tensor, *, has_norm: bool = True
) -> tuple[list[Tensor], float]:
    """Return all memory that a pass with each kind of operation has touched, with its margins, and its norm."""
    size, length = len(values), CODES[bits].count_bytes(len(values))
    reference = draw(size + 1, values.dtype).to(values.device)[1:]
    guarded = draw(size + 2, values.dtype).to(values.device)
    target = guarded[1:-1]
    messages = values.new_full((3, length + 3), GUARD, dtype=torch.uint8)
    first, near = messages[:2, 1:]
    eight = values.new_zeros(CODES[8].count_bytes(size), dtype=torch.uint8)
    moved = fused.create_temporary()
    if has_norm:
        fused.measure_norm(reference)
    fused.encode(bits, first, values)
    fused.scale(moved, values, 1.0001)
    fused.add_(moved, reference, 1.0003)
    fused.encode(bits, near, moved, reference)
    fused.add_decoded_(target, bits, [first, near], 1 / 3)
    fused.add_differences_(target, bits, first, [near, first], -0.7)
    fused.encode(8, eight, target)
    fused.zero_(reference)
    norm = fused.run()
    return [guarded, reference, messages, eight], norm


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("bits", WIDTHS)
def test_kernels_give_the_bits_of_torch_and_write_nothing_else(bits: int, dtype: torch.dtype) -> None:
    for size in (3, 64, 333, 2048, 4099):
        values = draw_awkward(size, dtype)
        found, norm = run_all_operations(begin_pass(values), bits, values)
        expected, expected_norm = run_all_operations(begin_pass(with_stride(values)), bits, values)
        for one, other in zip(found, expected, strict=True):
            np.testing.assert_array_equal(one.numpy(), other.numpy())
        assert norm == pytest.approx(expected_norm, rel=1e-5)


def test_a_pass_may_encode_short_and_wide_blocks() -> None:
    """The mean magnitude of 1 bit is of the numbers that exist, which end in the third part of a wide block."""
    values = draw(400)
    messages = {bits: torch.zeros(CODES[bits].count_bytes(400), dtype=torch.uint8) for bits in (1, 16)}
    fused = begin_pass(values)
    for bits, message in messages.items():
        fused.encode(bits, message, values)
    fused.run()
    for bits, message in messages.items():
        assert torch.equal(message, CODES[bits].pack(values))


def test_several_threads_give_the_bits_of_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_pass, "LEAST_THREAD_NUMBERS", 256)
    values = draw(4099)
    (found, norm), (expected, expected_norm) = (run_all_operations(begin_pass(values, n), 4, values) for n in (3, 1))
    assert all(map(torch.equal, found, expected))
    assert norm == pytest.approx(expected_norm)


def test_torch_sees_that_a_vector_has_changed() -> None:
    """Parameters of 16 bits are rounded anew only if the model's version has risen."""
    x = torch.ones(8)
    version = x._version
    fused = begin_pass(x[:4])
    fused.zero_(x[:4])
    fused.run()
    assert x._version > version
