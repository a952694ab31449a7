"""The GPU's codec of the tree all-reduce has the bits of the reference. Without a GPU, Triton's interpreter runs it."""

from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import networkx as nx
import pytest
import torch
from torch import Tensor

from decentral.compression.block_levels import BLOCK
from decentral.compression.trees.block_codes import TREE_CODES, has_error_feedback, is_rotated
from decentral.compression.trees.bucket import BucketRoutes
from decentral.compression.trees.codec import NORM_PADDING, Codec, Operands, Piece, Slot, TorchCodec
from decentral.compression.trees.header import view_count
from decentral.compression.trees.norms import Matrix
from decentral.topology.trees.routes import Routes
from tests.primitives.triton_interpreter import PLACE, interpreter  # noqa: F401

pytestmark = [
    pytest.mark.skipif(find_spec("triton") is None, reason="triton is not installed; pip install triton"),
    pytest.mark.filterwarnings("ignore:.* encountered in:RuntimeWarning"),  # numpy's, in the interpreter
]

CPU = torch.device("cpu")
NODES = 3
MATRICES = [Matrix(37, 19), Matrix(1, 1), Matrix(0, 1), Matrix(3, 1301), Matrix(131, 1), Matrix(70, 3)]
DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]


def build_codecs(matrices: Sequence[Matrix], bits: int) -> tuple[BucketRoutes, Codec, Codec]:
    """Return the routes of a node of the complete graph, its reference, and its codec of kernels."""
    routes = BucketRoutes(matrices, Routes.of_graph(nx.complete_graph(NODES)).packing, 1, bits)
    pieces = [piece for hop in routes.hops for chunk in hop.sums for piece in routes.list_pieces(chunk)]
    return routes, TorchCodec(routes.slots, pieces, bits, NODES, CPU), build_kernels(routes.slots, pieces, bits)


def build_kernels(slots: Sequence[Slot], pieces: Sequence[Piece], bits: int) -> Codec:
    from decentral.compression.kernels.tree_codec import TritonCodec

    return TritonCodec(slots, pieces, bits, NODES, torch.device(PLACE))


def draw_gradient(matrices: Sequence[Matrix], seed: int) -> Tensor:
    """Return rows and columns of very different sizes, of which the second of each is zero."""
    generator = torch.Generator().manual_seed(seed)
    parts = []
    for rows, columns in matrices:
        row_sizes = torch.randn(rows, 1, generator=generator).mul(2).exp()
        column_sizes = torch.randn(columns, generator=generator).mul(2).exp()
        part = torch.randn(rows, columns, generator=generator) * row_sizes * column_sizes * 1e-3
        part[1:2] = 0
        part[:, 1:2] = 0
        parts.append(part.view(-1))
    return torch.cat(parts)


def draw_operands(routes: BucketRoutes, gradient: Tensor, step: int = 1) -> Operands:
    """Return operands whose inbox has messages, and whose errors are partly beyond the bound of their feedback."""
    generator = torch.Generator().manual_seed(step)
    messages = TREE_CODES[routes.bits].pack(torch.randn(routes.block_buffer * BLOCK, generator=generator))
    errors = torch.randn(len(gradient) * has_error_feedback(routes.bits), generator=generator) * 0.01
    norms = torch.full((routes.sizes[0] + NORM_PADDING,), 0xFF, dtype=torch.uint8)
    view_count(norms).fill_(step - 1)
    return Operands(gradient, norms, messages, errors, torch.full((2,), -1, dtype=torch.int32), step)


def copy_operands(operands: Operands) -> Operands:
    return Operands(*(tensor.to(PLACE, copy=True) for tensor in operands[:-1]), operands.step)


def assert_equal(found: Operands, expected: Operands, bits: int) -> None:
    """Assert equal bytes of codes, and equal numbers; a NaN may have any bits."""
    dtype = getattr(TREE_CODES[bits], "dtype", torch.uint8)
    found, expected = (side._replace(messages=side.messages.view(dtype))._asdict() for side in (found, expected))
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True, check_device=False)


def compare_average(reference: Codec, kernels: Codec, operands: Operands) -> None:
    """Encode and decode with the reference's norms, and assert that both codecs leave the same after each."""
    if is_rotated(reference.bits):
        reference.measure(operands)
    found = copy_operands(operands)
    middle = len(reference.pieces) // 2
    for first, stop in ((middle, len(reference.pieces)), (middle, middle), (0, middle)):
        reference.encode(operands, first, stop)
        kernels.encode(found, first, stop)
        assert_equal(found, operands, reference.bits)
    reference.decode(operands)
    kernels.decode(found)
    assert_equal(found, operands, reference.bits)


@pytest.mark.parametrize("bits", TREE_CODES)
def test_messages_errors_and_means_have_the_bits_of_the_reference(bits: int) -> None:
    routes, reference, kernels = build_codecs(MATRICES, bits)
    compare_average(reference, kernels, draw_operands(routes, draw_gradient(MATRICES, bits), step=100_001))


@pytest.mark.parametrize("dtype", DTYPES[1:], ids=str)
@pytest.mark.parametrize("bits", [2, 32])
def test_gradients_are_read_and_written_in_their_dtype(bits: int, dtype: torch.dtype) -> None:
    routes, reference, kernels = build_codecs(MATRICES[:2], bits)
    gradient = draw_gradient(MATRICES[:2], 0).double().div(3).to(dtype)
    gradient[-1] = torch.nan
    compare_average(reference, kernels, draw_operands(routes, gradient))


@pytest.mark.parametrize("factor", [0.0, 1e-38, 1e37])
@pytest.mark.parametrize("bits", [2, 4])
def test_gradients_at_the_ends_of_float32_have_the_bits_of_the_reference(bits: int, factor: float) -> None:
    routes, reference, kernels = build_codecs(MATRICES[:1], bits)
    operands = draw_operands(routes, draw_gradient(MATRICES[:1], 0) * factor)
    operands.messages.zero_()
    compare_average(reference, kernels, operands)


@pytest.mark.parametrize("value", [torch.nan, -torch.inf])
@pytest.mark.parametrize("bits", [1, 2, 4, 16])
def test_a_nonfinite_gradient_reaches_the_mean_and_harms_no_later_step(bits: int, value: float) -> None:
    routes, reference, kernels = build_codecs(MATRICES[:1], bits)
    operands = draw_operands(routes, draw_gradient(MATRICES[:1], 0), step=5)
    operands.gradient[100] = value
    compare_average(reference, kernels, operands)
    assert not operands.gradient.isfinite().all()
    assert operands.nonfinite.tolist() == [-1, 5 if has_error_feedback(bits) else -1]
    later = draw_operands(routes, draw_gradient(MATRICES[:1], 1), step=6)
    later = later._replace(errors=operands.errors, nonfinite=operands.nonfinite)
    compare_average(reference, kernels, later)
    assert later.gradient.isfinite().all()
    assert later.errors.isfinite().all()


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_norms_are_those_of_the_reference(dtype: torch.dtype) -> None:
    """The sums have another order, but none of these lies at the boundary between two codes."""
    matrices = [*MATRICES, Matrix(1100, 2), Matrix(9, 256), Matrix(130, 16), Matrix(5, 17)]
    routes, reference, kernels = build_codecs(matrices, 4)
    operands = draw_operands(routes, draw_gradient(matrices, 0).to(dtype))
    operands.gradient[[-1, -20]] = torch.tensor([torch.nan, torch.inf], dtype=dtype)
    found = copy_operands(operands)
    reference.measure(operands)
    kernels.measure(found)
    assert_equal(found, operands, 4)


@pytest.mark.skipif(PLACE == "cuda", reason="only main memory is mapped when it is first touched")
def test_offsets_have_64_bits(tmp_path: Path) -> None:
    """A parameter has over 2^31 elements, and another follows it. The file is empty but for the pages that are used."""
    rows, columns = 2**16 + 1, 2**15 + 3
    last_block = rows * columns // BLOCK
    large = Slot(0, rows, columns, 0)
    small = Slot(rows * columns, 7, 19, rows + 2 * columns)
    pieces = [Piece(*large, last_block - 2, 3, 2**27, 0, 0, 0), Piece(*small, 0, 3, 2**27 + 3, 0, 0, 0)]
    results = []
    for codec in (TorchCodec([small], pieces, 4, NODES, CPU), build_kernels([small], pieces, 4)):
        gradient = torch.from_file(str(tmp_path / "gradient"), True, small.start + 7 * 19, dtype=torch.bfloat16)
        messages = torch.from_file(str(tmp_path / "messages"), True, (2**27 + 6) * 34, dtype=torch.uint8)
        generator = torch.Generator().manual_seed(0)
        gradient[-400:] = torch.randn(400, generator=generator)
        norms = torch.randint(120, 200, (small.norms + 200,), dtype=torch.uint8, generator=generator)
        operands = Operands(gradient, norms, messages, torch.empty(0), torch.zeros(2, dtype=torch.int32), 1)
        codec.measure(operands)
        codec.encode(operands, 0, 2)
        codec.decode(operands)
        results.append((gradient[-400:].clone(), messages[-300:].clone(), norms))
        messages[-300:] = 0
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_launches_do_not_depend_on_the_number_of_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    launches: list[Any] = []
    monkeypatch.setattr("decentral.primitives.kernels.task_table.launch", lambda *_, **__: launches.append(None))
    for matrices, expected in ((MATRICES * 20, 4), ([Matrix(0, 1)], 0)):
        routes, _, kernels = build_codecs(matrices, 4)
        operands = Operands(torch.empty(0), *[torch.empty(routes.sizes[1], dtype=torch.uint8)] * 4, 1)
        launches.clear()
        kernels.measure(operands)
        kernels.encode(operands, 0, 0)
        kernels.encode(operands, 0, len(kernels.pieces))
        kernels.decode(operands)
        assert len(launches) == expected
