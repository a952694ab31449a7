"""The compiled kernels give the bits of torch's operations, which `test_block_levels` holds against the definition."""

import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.compression.fusion import cpu_pass
from decentral.compression.fusion.fused_pass import begin_pass
from decentral.compression.stream_code_table import CODES
from tests.compression.block_vectors import DTYPES, WIDTHS, draw
from tests.compression.fused_operations import draw_awkward, run_all_operations


def with_stride(vector: Tensor) -> Tensor:
    """Return the same numbers as a vector for which there are no kernels."""
    return torch.stack([vector, vector], 1)[:, 0]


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
