"""Weight decay under `streaming` is as strong as under DDP, although the optimizer steps at another rate."""

from math import log

import pytest
import torch
from torch import nn

from decentral.integrations.loop.session import Session
from tests.integrations.loop.every_method import in_sessions

pytestmark = pytest.mark.filterwarnings("ignore:the first optimizer.step")

STEPS = 30
DECAYS = (0.5, 0.1, 0.0)


def test_weights_without_gradient_shrink_by_the_decay_of_their_group() -> None:
    """AdamW's decay must not grow with the inner rate, to n^(1/3) times the user's: 1.44 times on three nodes."""

    def work(session: Session) -> None:
        model = nn.ParameterList(torch.ones(8) for _ in DECAYS)
        groups = [{"params": [weights], "weight_decay": decay} for weights, decay in zip(model, DECAYS, strict=True)]
        algorithm = {"name": "streaming", "outer_momentum": 0.5, "schedule": {"delay": 0}}
        optimizer = torch.optim.AdamW(groups, lr=0.01)
        _, optimizer = session.wrap(model, optimizer, algorithm=algorithm, topology="complete")
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
        rates = []
        for _ in range(STEPS):
            optimizer.begin_round()
            for weights in model:
                weights.grad = torch.zeros_like(weights)
            rates.append(scheduler.get_last_lr()[0])
            optimizer.step()
            scheduler.step()
        for weights, decay in zip(model, DECAYS, strict=True):
            expected = sum(log(1 - rate * decay) for rate in rates)
            assert log(weights[0].item()) == pytest.approx(expected, rel=0.1, abs=1e-4)
        assert tuple(group["weight_decay"] for group in optimizer.state_dict()["param_groups"]) == DECAYS

    in_sessions(work)
