"""The arithmetic of the tree all-reduce: the compiled loops against the reference, and that against its equations."""

from collections.abc import Sequence

import numpy as np
import pytest
import torch
from scipy.linalg import hadamard

from decentral.compression.fusion.tree_codec import CompiledCodec
from decentral.compression.trees.block_codes import TREE_CODES, has_error_feedback, is_rotated
from decentral.compression.trees.codec import NORM_PADDING, Codec, Operands, Piece, Slot, TorchCodec
from decentral.compression.trees.norms import OUTLIER, Matrix, compute_scales, measure_norms
from decentral.compression.trees.rotation import draw_signs, multiply_by_hadamard

CPU = torch.device("cpu")
MATRICES = [Matrix(1, 1), Matrix(70, 1), Matrix(33, 10), Matrix(7, 300), Matrix(64, 64), Matrix(5, 1111)]
CHILDREN = 2
STEP = 5


def run_codec(kind: type[Codec], bits: int, gradient: torch.Tensor, last_nonfinite: int = -1) -> Operands:
    """Let a root with two children average the gradients of MATRICES, each of which travels in two pieces."""
    generator = torch.Generator().manual_seed(1)
    counts = [-(-matrix.size // 64) for matrix in MATRICES]
    blocks = sum(counts)
    slots = []
    pieces = []
    start = norms = message = 0
    for matrix, count in zip(MATRICES, counts, strict=True):
        slots.append(Slot(start, *matrix, norms))
        for first, stop in ((0, count // 2), (count // 2, count)):
            place = message + first
            pieces += [Piece(*slots[-1], first, stop - first, place, blocks + place, CHILDREN, blocks)] * (stop > first)
        start += matrix.size
        norms += matrix.norm_bytes
        message += count
    operands = Operands(
        gradient.clone(),
        torch.zeros(norms + NORM_PADDING, dtype=torch.uint8),
        TREE_CODES[bits].pack(torch.randn((1 + CHILDREN) * blocks * 64, generator=generator)),
        torch.randn(start * has_error_feedback(bits), generator=generator),
        torch.tensor([last_nonfinite, -1], dtype=torch.int32),
        STEP,
    )
    codec = kind(slots, pieces, bits, 3, CPU)
    if is_rotated(bits):
        codec.measure(operands)
    codec.encode(operands, 0, 3)
    codec.encode(operands, 3, len(pieces))
    codec.decode(operands)
    return operands


def draw_gradient() -> torch.Tensor:
    """Return gradients of very different sizes, among them zeros."""
    generator = torch.Generator().manual_seed(0)
    parts = []
    for rows, columns in MATRICES:
        part = torch.randn(rows, columns, generator=generator) * torch.rand(columns, generator=generator) ** 8
        part[1::3] *= 1e-30
        part[2::5] = 0
        parts.append(part.view(-1))
    return torch.cat(parts)


@pytest.mark.parametrize("bits", TREE_CODES)
def test_the_compiled_loops_have_the_bits_of_the_reference(bits: int) -> None:
    for last_nonfinite in (-1, STEP - 1):
        found, expected = (
            run_codec(kind, bits, draw_gradient(), last_nonfinite) for kind in (CompiledCodec, TorchCodec)
        )
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
        assert found.gradient.isfinite().all()


@pytest.mark.parametrize("bits", TREE_CODES)
@pytest.mark.parametrize("kind", [CompiledCodec, TorchCodec])
def test_a_nonfinite_element_stays_so_and_spares_other_parameters(kind: type[Codec], bits: int) -> None:
    clean = run_codec(kind, bits, draw_gradient())
    for value in (torch.nan, -torch.inf):
        gradient = draw_gradient()
        gradient[100] = value  # in the third matrix
        found = run_codec(kind, bits, gradient)
        assert not found.gradient[100].isfinite()
        assert torch.equal(found.gradient[401:], clean.gradient[401:])
        assert found.nonfinite.tolist() == [-1, STEP if has_error_feedback(bits) else -1]


def test_the_rotation_is_hadamards_matrix_after_fair_signs() -> None:
    values = torch.randn(3 * 64, generator=torch.Generator().manual_seed(0))
    expected = values.view(3, 64).double().numpy() @ hadamard(64)
    np.testing.assert_allclose(multiply_by_hadamard(values).view(3, 64), expected, atol=1e-5)
    signs = torch.stack([draw_signs(step, 640, 0, 10, CPU) for step in range(1, 400)])
    assert set(signs.unique().tolist()) == {-1, 1}
    assert signs.mean(0).abs().max() < 0.2  # four standard deviations
    assert (torch.corrcoef(signs.T) - torch.eye(640)).abs().max() < 0.27
    assert torch.equal(draw_signs(7, 640, 3, 2, CPU), signs[6, 192:320])


@pytest.mark.parametrize(("bits", "error"), [(1, np.pi / 2 - 1), (2, 0.1188 / (1 - 0.1188)), (4, 0.0115), (8, 5e-5)])
def test_the_levels_keep_the_projection_and_lose_what_theory_says(bits: int, error: float) -> None:
    """The errors are those of the best even levels for normal numbers (Max 1960), once scaled to be unbiased."""
    code = TREE_CODES[bits]
    for size in (1.0, 1e-30, 1e30):
        values = size * torch.randn(2000, 64, generator=torch.Generator().manual_seed(0))
        message = code.pack(values.view(-1))
        assert len(message) == code.count_bytes(values.numel()) == 2000 * (8 * bits + 2)
        decoded = code.unpack(message, values.numel()).view(-1, 64).double()
        squares = values.double().square().sum(1)
        torch.testing.assert_close((decoded * values).sum(1), squares, rtol=2**-8, atol=0)
        assert 0.7 * error < (decoded - values).square().sum() / squares.sum() < 1.02 * error
    assert not code.unpack(code.pack(torch.zeros(64)), 64).any()


def find_scales(gradients: Sequence[torch.Tensor]) -> torch.Tensor:
    codes = torch.stack([measure_norms(gradient) for gradient in gradients]).amax(0)
    matrix = Matrix(*gradients[0].shape)
    return compute_scales(codes, matrix, 0, matrix.size).view(*matrix)


def test_no_element_is_far_above_its_scale_and_no_scale_above_its_row_or_column() -> None:
    """Scales that are a product of norms alone blow up an entry that is alone in a small row and a small column."""
    generator = torch.Generator().manual_seed(0)
    for density in (1.0, 0.2, 0.01):
        gradients = torch.randn(3, 40, 50, generator=generator) * (torch.rand(3, 40, 50, generator=generator) < density)
        gradients *= (8 * torch.randn(3, 40, 1, generator=generator)).exp()
        gradients[:, 3] = gradients[:, :, 5] = 0
        gradients[:, 7] = gradients[:, :, 9] = 0
        gradients[0, 3, 5] = 1e-12
        scales = find_scales(list(gradients))
        magnitudes = gradients.abs().amax(0)
        assert (magnitudes <= OUTLIER * scales).all()
        assert (scales <= magnitudes.amax(0)).all()
        assert (scales <= 3 * gradients.abs().sum(2).amax(0)[:, None]).all()


@pytest.mark.parametrize(
    ("shape", "matrix"),
    [
        ((), (1, 1)),
        ((0, 5), (0, 1)),
        ((1, 1, 768), (768, 1)),
        ((1, 197, 768), (197, 768)),
        ((64, 32, 3, 3), (64, 288)),
        ((2, 512, 256), (1024, 256)),
    ],
)
def test_a_tensor_is_the_matrix_with_the_fewest_norms(shape: tuple[int, ...], matrix: tuple[int, int]) -> None:
    assert Matrix.of_shape(shape) == Matrix.of_parameter(torch.empty(shape)) == matrix


def test_the_rows_of_a_transposed_parameter_are_those_in_memory() -> None:
    assert Matrix.of_parameter(torch.empty(3, 70).T) == (3, 70)
