"""Run all fused operations of streams on awkward vectors."""

import torch
from torch import Tensor

from decentral.algorithms.updates.quasi_global_momentum import _take_mean
from decentral.compression.fused_pass import FusedPass, begin_pass
from decentral.compression.stream_codes import CODES
from tests.compression.block_vectors import draw

GUARD = 171


def draw_awkward(size: int, dtype: torch.dtype) -> Tensor:
    values = draw(size, dtype)
    values[256:512] = 0
    values[1024:1280] = 1e-37
    values[600:601], values[800:801], values[1500:1501] = torch.nan, -torch.inf, 3e38
    return values


def run_owner_pass(total: Tensor, bits: int, mean: Tensor, offers: list[Tensor]) -> None:
    """Run the operations with which the owner of a fragment averages its members' offers."""
    fused = begin_pass(total)
    fused.add_decoded_(total, bits, offers)
    fused.scale(total, total, 1 / (1 + len(offers)))
    fused.encode(bits, mean, total)
    fused.zero_(total)
    fused.add_differences_(total, bits, mean, offers, -1.0)
    fused.run()


def mix_with_neighbors_(x: Tensor, neighbors: list[Tensor]) -> None:
    """Replace x by the mean with its neighbors' vectors, as the quasi-global momentum does."""
    vectors = dict(enumerate([x, *neighbors]))
    fused = begin_pass(x)
    _take_mean(fused, dict.fromkeys(vectors, 1 / len(vectors)), vectors, out=x)
    fused.run()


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
