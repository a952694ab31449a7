"""The arithmetic of the tree all-reduce: its definitions against their equations."""

from collections.abc import Sequence

import numpy as np
import pytest
import torch
from scipy.linalg import hadamard

from decentral.compression.trees.block_codes import TREE_CODES, has_error_feedback
from decentral.compression.trees.matrix import Matrix
from decentral.primitives import hops, norms
from decentral.primitives.norms import OUTLIER, compute_scales, measure_norms
from decentral.primitives.pieces import Operands, PieceTable
from decentral.primitives.rotation import draw_signs, rotate, rotate_back
from tests.primitives.tree_cases import CPU, MATRICES, STEP, build_bucket, draw_gradient


def average(gradient: torch.Tensor, operands: Operands, table: PieceTable) -> torch.Tensor:
    hops.encode_pieces_.definition(gradient, operands, table, 0, len(table.pieces))
    hops.decode_pieces_.definition(gradient, operands, table)
    return gradient


@pytest.mark.parametrize("bits", TREE_CODES)
def test_a_nonfinite_element_stays_so_and_spares_other_parameters_and_later_steps(bits: int) -> None:
    matrices = MATRICES[:4]
    clean = average(*build_bucket(matrices, bits, draw_gradient(matrices)))
    assert clean.isfinite().all()
    for value in (torch.nan, -torch.inf):
        gradient = draw_gradient(matrices).index_fill_(0, torch.tensor(100), value)
        _, operands, table = build_bucket(matrices, bits, gradient)
        average(gradient, operands, table)
        assert not gradient[100].isfinite()
        assert torch.equal(gradient[matrices[0].size :], clean[matrices[0].size :])
        assert operands.nonfinite.tolist() == [-1, STEP if has_error_feedback(bits) else -1]
        gradient, later, _ = build_bucket(matrices, bits, draw_gradient(matrices, 1), STEP + 1)
        average(gradient, later._replace(errors=operands.errors, nonfinite=operands.nonfinite), table)
        assert gradient.isfinite().all()
        assert operands.errors.isfinite().all()


def test_the_parts_that_fit_the_cache_change_no_bit(monkeypatch: pytest.MonkeyPatch) -> None:
    whole = average(*build_bucket(MATRICES, 2, draw_gradient(MATRICES)))
    for module in (hops, norms):
        monkeypatch.setattr(module, "CACHED_ELEMENTS", 7 * 64)
    assert torch.equal(average(*build_bucket(MATRICES, 2, draw_gradient(MATRICES))), whole)


def test_the_rotation_is_hadamards_matrix_after_fair_signs() -> None:
    values = torch.randn(640, generator=torch.Generator().manual_seed(0))
    signs = torch.stack([draw_signs(step, 640, 0, 10, CPU) for step in range(1, 400)])
    rotated = rotate(values, signs[0])
    expected = (values * signs[0]).view(-1, 64).double().numpy() @ hadamard(64)
    np.testing.assert_allclose(rotated.view(-1, 64), expected, atol=1e-5)
    torch.testing.assert_close(rotate_back(rotated, signs[0]) / 64, values)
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
    return compute_scales(codes, *matrix, 0, matrix.size).view(*matrix)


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
