"""Collectives over TCP links between all pairs, against the same operations in one process."""

from contextlib import closing

import pytest
import torch
from torch import Tensor

from decentral.runtime.launch.groups.link_groups import build_linked_group
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks

pytestmark = pytest.mark.timeout(60)

SIZES = 0, 1, 2, 1001


def draw(rank: int, size: int) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(rank))


@pytest.mark.parametrize("ranks", [1, 2, 4])
def test_all_get_the_same_bits_of_sums_gathers_and_broadcasts(ranks: int) -> None:
    def work(world: World) -> list[tuple[Tensor, Tensor, Tensor]]:
        results = []
        with closing(build_linked_group(world.build_connector(0), ranks)) as group:
            for size in SIZES:
                total, first = draw(world.rank, size), draw(world.rank, size).bfloat16()
                group.all_reduce(total, 20.0)
                group.broadcast(first, 20.0)
                results.append((total, first, group.all_gather(draw(world.rank, size), 20.0)))
        return results

    for results in on_ranks(ranks, work, wire="tcp"):
        for size, (total, first, rows) in zip(SIZES, results, strict=True):
            vectors = [draw(rank, size) for rank in range(ranks)]
            assert torch.equal(total, sum(vectors[1:], vectors[0]))
            assert torch.equal(first, vectors[0].bfloat16())
            assert torch.equal(rows, torch.stack(vectors))
