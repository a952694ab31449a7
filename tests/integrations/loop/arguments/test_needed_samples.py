"""A training loop gives gradients of minibatches, and `wrap` refuses methods that need more."""

from dataclasses import dataclass
from typing import Any

import pytest
from torch import Tensor
from torch.optim import SGD

from decentral.errors import ConfigError
from decentral.integrations.loop.arguments import trials
from decentral.integrations.loop.session import Session
from decentral.interface import Algorithm, Peer, State
from decentral.runtime.planning import method_trial
from tests.integrations.loop.features import mlp, ordinary


@dataclass(frozen=True, kw_only=True)
class Undeclared(Algorithm):
    start: int = 1

    @property
    def allows_extra_gossip(self) -> bool:
        return True

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        if peer.round >= self.start:
            _, gradient = await peer.full_gradient(state.x)
        state.local.step(gradient)
        return loss


OWN, CONTROL = {"name": f"{__name__}:Undeclared"}, {"name": "consensus-control", "target": 0.1, "relative": True}


def wrap(session: Session, algorithm: Any) -> Any:
    model = mlp()
    return session.wrap(model, SGD(model.parameters(), lr=0.01), algorithm=algorithm)


@pytest.mark.parametrize(
    ("algorithm", "told"),
    [
        ("lead-lsvrg", "LEADLSVRG"),
        (Undeclared, "Undeclared awaits FullGradient, so it"),
        (CONTROL | {"of": OWN}, "Undeclared awaits FullGradient, so it"),
    ],
)
def test_it_is_refused_at_once(session: Session, algorithm: Any, told: str) -> None:
    with pytest.raises(
        ConfigError, match=f"^algorithm: {told} needs access to the samples, .* from an experiment file"
    ):
        wrap(session, algorithm)


def test_also_if_the_model_is_too_large_for_a_trial(session: Session, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (trials, method_trial):
        monkeypatch.setattr(module, "MAX_NUMBERS", 1)
    with pytest.raises(ConfigError, match="awaits FullGradient"):
        wrap(session, Undeclared)


def test_what_comes_after_the_trial_is_refused_in_its_step(session: Session) -> None:
    model, optimizer = wrap(session, OWN | {"start": 3})
    with pytest.raises(ConfigError, match="awaits FullGradient"):
        ordinary(model, optimizer)
