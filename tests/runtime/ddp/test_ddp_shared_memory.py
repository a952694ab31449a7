"""DDP's gradients over shared memory, from ranks as threads; `tests/cli/test_ddp_options.py` has real processes."""

from dataclasses import dataclass
from unittest.mock import patch

import pytest
import torch
from torch import Tensor

from decentral.runtime.ddp.ddp_shared_memory import GradientAverager
from decentral.runtime.drivers.driver import mean_of
from decentral.runtime.launch.world import World
from decentral.runtime.transport.links import BrokenLinkError
from tests.algorithms.contract.ranks import on_ranks

pytestmark = pytest.mark.timeout(60)

SIZES = (5, 300_000, 1)


@dataclass
class Bucket:
    """What a hook reads of DDP's bucket."""

    gradients: Tensor

    def buffer(self) -> Tensor:
        return self.gradients


def draw(rank: int) -> list[Tensor]:
    generator = torch.Generator().manual_seed(rank)
    return [torch.randn(size, generator=generator) for size in SIZES]


def build_averager(world: World, timeout_s: float = 20.0) -> GradientAverager:
    group = world.prepare_groups(0).build_gradient_group()
    assert group is not None
    return GradientAverager(group, world.size, timeout_s)


@pytest.mark.parametrize(("dtype", "tolerance"), [(None, 0.0), (torch.bfloat16, 3e-2), (torch.float16, 3e-3)])
def test_each_bucket_becomes_the_mean_of_all_ranks(dtype: torch.dtype | None, tolerance: float) -> None:
    def work(world: World) -> list[Tensor]:
        averager = build_averager(world)
        hook = averager.build_hook(dtype)
        futures = [hook(None, Bucket(gradients)) for gradients in draw(world.rank)]
        found = [future.wait() for future in futures]
        averager.close()
        return found

    means = [mean_of([*buckets]) for buckets in zip(*map(draw, range(3)), strict=True)]
    for found in on_ranks(3, work, wire="shared-memory"):
        for bucket, mean in zip(found, means, strict=True):
            torch.testing.assert_close(bucket, mean, rtol=0, atol=tolerance)


def test_a_lost_rank_fails_all_buckets_and_is_remembered() -> None:
    """DDP turns the error of a hook into a RuntimeError without a type, so the reason is kept beside it."""

    def work(world: World) -> BrokenLinkError | None:
        averager = build_averager(world)
        if world.rank == 0:
            averager.close()
            return None
        futures = [averager.build_hook()(None, Bucket(gradients)) for gradients in draw(world.rank)]
        for future in futures:
            with pytest.raises(RuntimeError, match="connection closed"):
                future.wait()
        averager.close()
        return averager.failure

    first, second = on_ranks(2, work, wire="shared-memory")
    assert first is None
    assert str(second) == "connection closed"


def test_over_gloo_ddp_averages_itself() -> None:
    assert on_ranks(2, lambda world: world.prepare_groups(0).build_gradient_group(), wire="gloo") == [None, None]


def test_any_error_of_the_thread_reaches_the_backward_pass() -> None:
    """Otherwise the rank would step with its own gradient."""

    def work(world: World) -> None:
        averager = build_averager(world)
        with patch.object(averager._group, "average", side_effect=MemoryError("no room")):
            future = averager.build_hook()(None, Bucket(torch.ones(3)))
            with pytest.raises(RuntimeError, match="MemoryError: no room"):
                future.wait()
        averager.close()

    on_ranks(2, work, wire="shared-memory")
