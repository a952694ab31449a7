"""Mistakes of a method's author that show only in another run: unsaved state, and random numbers without a seed."""

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousMethod, AsynchronousState
from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from tests.runtime.planning.trials import Right, tried


@dataclass
class WithMomentum(State):
    momentum: Tensor = field(default_factory=lambda: torch.zeros(6))


@dataclass(frozen=True, kw_only=True)
class Momentum(Algorithm):
    """Right: what it remembers is in its State."""

    def init(self, x: Tensor, peer: Peer) -> WithMomentum:
        return WithMomentum(x=x, local=self.local.bind(x, peer.layout))

    async def step(self, state: WithMomentum, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.momentum.mul_(0.9).add_(gradient)
        state.local.step(state.momentum.clone())
        await peer.mix_(state.x)
        return loss


@dataclass(frozen=True, kw_only=True)
class SharedMomentum(Algorithm):
    momentum: ClassVar[Tensor] = torch.zeros(6)

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        self.momentum.mul_(0.9).add_(gradient)
        state.local.step(self.momentum.clone())
        return loss


MOMENTA: dict[int, Tensor] = {}


@dataclass(frozen=True, kw_only=True)
class MomentumInAGlobal(Algorithm):
    """Each node has its own, begun anew in each run: only a run that goes on from a checkpoint is another one."""

    def init(self, x: Tensor, peer: Peer) -> State:
        MOMENTA[peer.node] = torch.zeros_like(x)
        return super().init(x, peer)

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(MOMENTA[peer.node].mul_(0.9).add_(gradient).clone())
        return loss


@dataclass(frozen=True, kw_only=True)
class NoiseOfTorch(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient + torch.randn(6))
        return loss


@dataclass(frozen=True, kw_only=True)
class ChanceOfNumPy(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient * float(np.random.rand()))
        return loss


@dataclass(frozen=True, kw_only=True)
class SameNoiseEachRound(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient + torch.randn(6, generator=peer.generator("noise")))
        return loss


@dataclass(frozen=True, kw_only=True)
class NoiseOfTheRound(Algorithm):
    """Right."""

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient + torch.randn(6, generator=peer.generator(f"noise {peer.round}")))
        return loss


@dataclass
class WithFunction(State):
    scale: Any = None


@dataclass(frozen=True, kw_only=True)
class KeepsAFunction(Algorithm):
    def init(self, x: Tensor, peer: Peer) -> WithFunction:
        return WithFunction(x=x, local=self.local.bind(x, peer.layout))

    async def step(self, state: WithFunction, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.scale = lambda x: 2 * x
        state.local.step(gradient)
        return loss


@dataclass(frozen=True, kw_only=True)
class Misspells(Right):
    replace_optimizer = True


@dataclass(frozen=True, kw_only=True)
class HasOptionsOfItsOwn(Right):
    """Right, although some are called nearly as a hook is."""

    shared: bool = True

    async def step_twice(self, state: State, peer: Peer) -> None: ...


@dataclass(frozen=True, kw_only=True)
class NoSuchMatrix(Right):
    mixing = "doubly_stochastic"  # type: ignore[assignment]


@dataclass(frozen=True, kw_only=True)
class SharesNoWeight(Right):
    def weighted_model(self, state: State, peer: Peer) -> Any:
        return state.x


@dataclass(frozen=True, kw_only=True)
class Walks(TokenMethod):
    async def visit(self, state: Any, token: Token, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(token.x)
        token.x.sub_(gradient, alpha=state.local.lr)
        return loss


@dataclass(frozen=True, kw_only=True)
class WalksInVain(TokenMethod):
    async def visit(self, state: Any, token: Token, peer: Peer) -> Tensor:
        _, gradient = await peer.gradient(token.x)
        token.vectors = [token.x - 0.1 * gradient]
        return gradient


@dataclass(frozen=True, kw_only=True)
class Pushes(AsynchronousMethod):
    def init(self, x: Tensor, peer: Peer) -> AsynchronousState:
        return AsynchronousState(x=x, local=self.local.bind(x, peer.layout), staleness=[], came={})

    async def step(self, state: AsynchronousState, peer: Peer) -> Tensor:
        await peer.push((state.x,))
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        arrivals: Mapping[int, Any] = await peer.poll((state.x,))
        for arrival in arrivals.values():
            state.x.lerp_(arrival.payload[0], 0.1)
        return loss


@dataclass(frozen=True, kw_only=True)
class PushesACopy(Pushes):
    async def step(self, state: AsynchronousState, peer: Peer) -> Tensor:
        x = state.x.clone()
        await peer.push((x,))
        loss, gradient = await peer.gradient(x)
        state.x = x - 0.1 * gradient
        return loss


@pytest.mark.parametrize("method", [Momentum, NoiseOfTheRound, HasOptionsOfItsOwn, Walks, Pushes])
def test_right_methods_pass_without_a_word(method: type[Algorithm]) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        tried(method)


@pytest.mark.parametrize(
    ("method", "message"),
    [
        (SharedMomentum, r"SharedMomentum keeps something outside of its State"),
        (MomentumInAGlobal, r"MomentumInAGlobal keeps something outside of its State"),
        (NoiseOfTorch, r"NoiseOfTorch draws from a global random generator.*peer\.generator"),
        (ChanceOfNumPy, r"ChanceOfNumPy draws from a global random generator"),
        (SameNoiseEachRound, r"peer\.generator\('noise'\) in several rounds.*the same random numbers"),
        (Misspells, r"Misspells defines replace_optimizer.*did you mean 'replaces_optimizer'"),
    ],
)
def test_what_may_be_a_mistake_is_warned_of(method: type[Algorithm], message: str) -> None:
    with pytest.warns(UserWarning, match=message):
        tried(method)


def test_what_no_checkpoint_can_hold_is_returned() -> None:
    assert str(tried(KeepsAFunction)).startswith(
        "KeepsAFunction: a checkpoint cannot hold state.scale, of type function"
    )


@pytest.mark.parametrize(
    ("method", "message"),
    [
        (NoSuchMatrix, r"NoSuchMatrix\.mixing is 'doubly_stochastic'; required: .*'doubly-stochastic'"),
        (SharesNoWeight, r"SharesNoWeight\.weighted_model returned"),
        (WalksInVain, r"WalksInVain\.visit returned"),
        (PushesACopy, r"PushesACopy gives state\.x a new tensor"),
    ],
)
def test_a_mistake_is_refused(method: type[Algorithm], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        tried(method)
