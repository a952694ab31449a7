"""What a pass promises beyond the bits of `sweep`."""

import pytest
import torch

from decentral.compression.fused_pass import begin_pass
from decentral.primitives.loops import sweep
from tests.compression.block_vectors import draw
from tests.compression.fused_operations import run_all_operations


@pytest.fixture(autouse=True)
def _loaded_loop() -> None:
    sweep.LOADERS[torch.float32].load()


def test_a_vector_with_gaps_is_left_to_the_definition() -> None:
    memory = torch.ones(8)
    fused = begin_pass(memory[::2])
    fused.measure_norm(memory[::2])
    fused.scale(memory[::2], memory[::2], 3.0)
    assert fused.run() == 2
    assert memory.tolist() == [3, 1] * 4


def test_several_threads_give_the_bits_of_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweep, "LEAST_THREAD_ELEMENTS", 256)
    values = draw(4099)
    (found, norm), (expected, expected_norm) = (run_all_operations(begin_pass(values, n), 4, values) for n in (3, 1))
    assert all(map(torch.equal, found, expected))
    assert norm == expected_norm


def test_torch_sees_that_a_vector_has_changed() -> None:
    """Parameters of 16 bits are rounded anew only if the model's version has risen."""
    x = torch.ones(8)
    version = x._version
    fused = begin_pass(x[:4])
    fused.zero_(x[:4])
    fused.run()
    assert x._version > version
