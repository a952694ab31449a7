"""A scheduler that follows the job's step."""

from threading import Lock

import pytest
import torch
from torch.optim.lr_scheduler import LinearLR

from decentral.integrations.loop.optimizers.schedulers import FollowedScheduler, LoopSchedulers, SchedulerBackup


def test_a_returned_scheduler_is_set_back_to_the_rates_of_its_neighbor() -> None:
    """If it were loaded before the optimizer, it would go back to the first rate with the neighbor's count."""
    schedulers = [LinearLR(torch.optim.SGD([torch.zeros(1)], 0.02), 1.0, 0.5, 600) for _ in range(2)]
    neighbor, returned = (FollowedScheduler(scheduler, 0, 0, SchedulerBackup(scheduler)) for scheduler in schedulers)
    neighbor.follow(39)
    returned.load_state_dict(neighbor.state_dict())
    returned.scheduler.optimizer.load_state_dict(neighbor.scheduler.optimizer.state_dict())
    returned.follow(39)
    returned.scheduler.step()  # by the loop, in a pass after which the job is still at its step
    returned.follow(39)
    returned.follow(600)
    assert returned.scheduler.get_last_lr() == [pytest.approx(0.01)]


def count_before_passes(scheduler: LinearLR, steps: list[int], *, may_jump: bool) -> list[int]:
    """Return the scheduler's count in each pass of a script that steps it, and has not given it to the loop."""
    schedulers = LoopSchedulers(None, [scheduler.optimizer], 0, may_jump=may_jump)
    counts = []
    for step in steps:
        schedulers.follow(step)
        counts.append(scheduler.last_epoch)
        scheduler.optimizer.step()
        scheduler.step()
        schedulers.see_pass()
    return counts


def test_with_rounds_a_scheduler_catches_up_after_two_passes_and_is_neither_copied_nor_set_back() -> None:
    scheduler = LinearLR(torch.optim.SGD([torch.zeros(1)], 0.02))
    vars(scheduler)["lock"] = Lock()  # which cannot be copied
    assert count_before_passes(scheduler, [0, 2, 5, 5], may_jump=False) == [0, 1, 5, 6]


def test_where_steps_jump_a_scheduler_goes_forward_and_back_after_one_pass() -> None:
    scheduler = LinearLR(torch.optim.SGD([torch.zeros(1)], 0.02))
    assert count_before_passes(scheduler, [0, 0, 2, 5, 5], may_jump=True) == [0, 0, 2, 5, 5]
