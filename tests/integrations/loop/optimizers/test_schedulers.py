"""A scheduler that follows the job's step."""

import pytest
import torch
from torch.optim.lr_scheduler import LinearLR

from decentral.integrations.loop.optimizers.schedulers import FollowedScheduler


def test_a_returned_scheduler_is_set_back_to_the_rates_of_its_neighbor() -> None:
    """It was loaded before the optimizer, and so went back to the first rate with the neighbor's count."""
    neighbor, returned = (
        FollowedScheduler(LinearLR(torch.optim.SGD([torch.zeros(1)], 0.02), 1.0, 0.5, 600), 0, True) for _ in range(2)
    )
    neighbor.follow(39)
    returned.load_state_dict(neighbor.state_dict())
    returned.scheduler.optimizer.load_state_dict(neighbor.scheduler.optimizer.state_dict())
    returned.follow(39)
    returned.scheduler.step()  # by the loop, in a pass after which the job is still at its step
    returned.follow(39)
    returned.follow(600)
    assert returned.scheduler.get_last_lr() == [pytest.approx(0.01)]
