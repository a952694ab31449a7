"""Which writes of a loop are resets, and what the shadow of streams makes of them."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from decentral.algorithms.streaming.shadow import Shadow
from decentral.integrations.loop.watch.reset_watch import SAMPLED_NUMBERS, ResetWatch
from decentral.interface.peer import Block
from decentral.interface.processor import Processor
from decentral.interface.resets import ResetLog, ResetPhase
from decentral.interface.weight_sample import WeightSample

LAYOUT = (Block("written", (64, 64), 0), Block("other", (8,), 4096))
BOUNDS = (0, 4096, 4104)
IN_EVERY_STEP: dict[str, Callable[[Tensor], object]] = {
    "nothing": lambda _: None,
    "clamp": lambda weights: weights.clamp_(-0.5, 0.5),
    "mask": lambda weights: weights.triu_(),
    "decay": lambda weights: weights.mul_(0.99),
    "noise": lambda weights: weights.add_(torch.randn_like(weights), alpha=0.01),
    "normalization": lambda weights: weights.div_(weights.norm(dim=1, keepdim=True) / 8),
}


@pytest.mark.parametrize("kind", IN_EVERY_STEP)
def test_a_write_in_every_step_is_no_reset_and_hides_none(kind: str) -> None:
    torch.manual_seed(0)
    x = torch.randn(BOUNDS[-1])
    log = ResetLog(BOUNDS)
    watch = ResetWatch(x, LAYOUT, [x.dtype] * 2)
    found = []
    for round in range(20):
        IN_EVERY_STEP[kind](LAYOUT[0].of(x))
        if round == 10:
            LAYOUT[0].of(x)[3].normal_()
        if (is_reset := watch.check(ResetPhase.BEFORE_STEP)) is not None:
            log.record(is_reset, ResetPhase.BEFORE_STEP.of(round))
        x.add_(torch.randn_like(x), alpha=0.01)
        watch.take_sample()
        if round > 2 and log.find_in_period(round, 1).touches(slice(0, 4096)):
            found.append(round)
    assert found[0] == 10
    assert found[-1] <= 11  # in which the new row is clamped or masked
    assert not log.find(range(20)).touches(slice(4096, 4104))


def test_the_sample_has_every_row_and_column_of_a_matrix_that_has_few_enough() -> None:
    sample = WeightSample([(5,), (1024, 700)], SAMPLED_NUMBERS, torch.device("cpu"))
    positions = sample.take_by_tensor(torch.arange(-5, 1024 * 700))[1].numpy()
    assert set(positions // 700) == set(range(1024))
    assert set(positions % 700) == set(range(700))


def test_the_host_reads_no_number_of_another_device() -> None:
    """Reading one from the meta device raises an error."""
    x = torch.zeros(BOUNDS[-1], device="meta")
    log = ResetLog(BOUNDS, x.device)
    watch = ResetWatch(x, LAYOUT, [x.dtype] * 2)
    watch.take_sample()
    log.record(watch.check(ResetPhase.BEFORE_STEP), ResetPhase.BEFORE_STEP.of(0))
    assert log.times is not None
    log.find(range(1)).move_(x.clone(), x, x.clone())
    log.find_overlapped(0).zero_(x)


def test_a_reset_moves_the_base_with_the_first_snapshot_that_has_it_and_keeps_the_momentum() -> None:
    x = torch.ones(8)
    log = ResetLog((0, 4, 8))
    shadow = Shadow(x, x - 0.25, [slice(0, 8)], Processor())
    shadow.read_model(x, {}, log, 0)
    x[:4] = 0
    log.record(torch.tensor([True, False]), ResetPhase.BEFORE_ROUND.of(0))
    for round, progress in enumerate(([0.25] * 4 + [2.25] * 4, [2.25] * 4 + [4.25] * 4)):
        shadow.read_resets(log, round)
        shadow.end_step_(x.add_(2), {}, [0], renews=True)
        assert (shadow.take(0, {}) - shadow.base).tolist() == pytest.approx(progress, abs=0.01)
