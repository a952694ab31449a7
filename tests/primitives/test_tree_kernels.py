"""What the kernels of the tree all-reduce promise beyond the bits of their definitions."""

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch

from decentral.compression.trees.block_codes import TREE_CODES
from decentral.primitives.hops import decode_pieces_, encode_pieces_
from decentral.primitives.norms import measure_norms_
from decentral.primitives.pieces import Operands, Piece, PieceTable, Slot
from decentral.primitives.quantizer import BLOCK
from tests.primitives.tree_cases import CPU, MATRICES, NODES, build_bucket, draw_gradient
from tests.primitives.triton_interpreter import PLACE, interpreter  # noqa: F401

pytestmark = [
    pytest.mark.skipif(find_spec("triton") is None, reason="triton is not installed; pip install triton"),
    pytest.mark.filterwarnings("ignore:.* encountered in:RuntimeWarning"),  # numpy's, in the interpreter
]


def average(version: str, gradient: torch.Tensor, operands: Operands, table: PieceTable) -> None:
    getattr(measure_norms_, version)(gradient, operands.norms, table)
    getattr(encode_pieces_, version)(gradient, operands, table, 0, 0)
    getattr(encode_pieces_, version)(gradient, operands, table, 0, len(table.pieces))
    getattr(decode_pieces_, version)(gradient, operands, table)


@pytest.mark.skipif(PLACE == "cuda", reason="only main memory is mapped when it is first touched")
def test_offsets_have_64_bits(tmp_path: Path) -> None:
    """A parameter has over 2^31 elements, and another follows it. The file is empty but for the pages that are used."""
    rows, columns = 2**16 + 1, 2**15 + 3
    last_block = rows * columns // BLOCK
    large = Slot(0, rows, columns, 0)
    small = Slot(rows * columns, 7, 19, rows + 2 * columns)
    pieces = [Piece(*large, last_block - 2, 3, 2**27, 0, 0, 0), Piece(*small, 0, 3, 2**27 + 3, 0, 0, 0)]
    results = []
    for version in ("definition", "kernel"):
        gradient = torch.from_file(str(tmp_path / "gradient"), True, small.start + 7 * 19, dtype=torch.bfloat16)
        messages = torch.from_file(str(tmp_path / "messages"), True, (2**27 + 6) * 34, dtype=torch.uint8)
        generator = torch.Generator().manual_seed(0)
        gradient[-400:] = torch.randn(400, generator=generator)
        norms = torch.randint(120, 200, (small.norms + 200,), dtype=torch.uint8, generator=generator)
        operands = Operands(norms, messages, torch.empty(0), torch.zeros(2, dtype=torch.int32), 1)
        average(version, gradient, operands, PieceTable([small], pieces, TREE_CODES[4], NODES, CPU))
        results.append((gradient[-400:].clone(), messages[-300:].clone(), norms))
        messages[-300:] = 0
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_launches_do_not_depend_on_the_number_of_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    launches: list[Any] = []
    monkeypatch.setattr("decentral.primitives.kernels.task_table.launch", lambda *_, **__: launches.append(None))
    gradient, operands, table = build_bucket(MATRICES * 20, 4, draw_gradient(MATRICES * 20))
    average("kernel", gradient, operands, table)
    assert len(launches) == 4
    average("kernel", gradient[:0], operands, PieceTable([], [], table.code, NODES, CPU))
    assert len(launches) == 4
