"""`ReduceLROnPlateau` takes the metric that is chosen for its optimizer, and works as before for any other."""

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from decentral.patches.plateau_metric import register_metric_choice, remove_metric_choice


class Choice:
    def choose(self, metric: float, earlier_steps: int) -> float:
        return metric - 10 * earlier_steps


def test_only_the_schedulers_of_a_registered_optimizer_get_another_metric() -> None:
    chosen, other = (ReduceLROnPlateau(torch.optim.SGD([torch.zeros(1)], 0.1)) for _ in range(2))
    choice = Choice()
    register_metric_choice(chosen.optimizer, choice.choose)
    for scheduler in (chosen, other) * 2:
        scheduler.step(metrics=1.0)
    assert (chosen.best, other.best) == (-9, 1)
    assert chosen.state_dict().keys() == other.state_dict().keys()
    remove_metric_choice(chosen.optimizer)
    chosen.step(0.0)
    assert chosen.best == -9
