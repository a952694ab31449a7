"""A wrapped loop whose steps are smaller than the gaps of its dtype."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decentral.integrations.loop.session import Session
from tests.algorithms.laws.methods import NODES

GAP = 2.0**-7
"""Between two numbers near each of STARTS."""
STARTS = {torch.bfloat16: 1.5, torch.float16: 12.0}
SIZE = 1024


class Loop(NamedTuple):
    """A wrapped linear model, whose gradient is its input."""

    session: Session
    model: nn.Linear
    optimizer: torch.optim.Optimizer

    @classmethod
    def wrap(cls, session: Session, weights: Tensor, build: Callable[..., Any], **arguments: Any) -> "Loop":
        model = nn.Linear(len(weights), 1, bias=False, dtype=weights.dtype)
        model.weight.data.copy_(weights)
        return cls(session, model, session.wrap(model, build(model.parameters()), **arguments)[1])

    def train(self, steps: range, draw: Callable[..., Tensor]) -> Tensor:
        """Step with gradients that `draw` returns; return the weights."""
        for step in steps:
            generator = torch.Generator().manual_seed(NODES * step + self.session.world.rank)
            self.optimizer.zero_grad()
            self.model(draw(self.model.in_features, generator=generator).to(self.model.weight.dtype)).backward()
            self.optimizer.step()
        return self.model.weight.detach()[0].clone()


def draw_rare_steps(size: int, generator: torch.Generator) -> Tensor:
    """With the rate GAP, a node alone loses nothing of these; a third of one is lost in rounding."""
    return torch.rand(size, generator=generator) < 0.15
