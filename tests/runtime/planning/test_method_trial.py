"""Mistakes that the author of a method can make, each of which would train nothing, or something else, in silence."""

import gc
import warnings
from dataclasses import dataclass, field
from typing import Any

import pytest
import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer
from tests.runtime.planning.trials import Right, tried


@dataclass(frozen=True, kw_only=True)
class Replaces(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.x = state.x - 0.1 * gradient
        await peer.mix_(state.x)
        return loss


@dataclass(frozen=True, kw_only=True)
class Forgets(Algorithm):
    async def step(self, state: State, peer: Peer) -> Any:
        _, gradient = await peer.gradient(state.x)
        state.local.step(gradient)


@dataclass(frozen=True, kw_only=True)
class ReturnsEach(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        _, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        return gradient


@dataclass(frozen=True, kw_only=True)
class DoesNotAwait(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        peer.mix_(state.x)  # type: ignore[unused-coroutine]
        return loss


@dataclass(frozen=True, kw_only=True)
class IsNotAsync(Algorithm):
    def step(self, state: State, peer: Peer) -> Any:
        return state.x.sum()


@dataclass
class Momentum(State):
    last: Tensor = field(default_factory=lambda: torch.zeros(6))


@dataclass(frozen=True, kw_only=True)
class KeepsTheGradient(Algorithm):
    def init(self, x: Tensor, peer: Peer) -> Momentum:
        return Momentum(x=x, local=self.local.bind(x, peer.layout))

    async def step(self, state: Momentum, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient + 0.9 * state.last)
        state.last = gradient
        return loss


@dataclass(frozen=True, kw_only=True)
class TrainsACopy(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        x = state.x
        loss, gradient = await peer.gradient(x)
        x = x - state.local.lr * gradient
        await peer.mix_(x)
        return loss


@dataclass(frozen=True, kw_only=True)
class ThrowsTheMeanAway(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        await peer.mix(state.x)
        return loss


@dataclass(frozen=True, kw_only=True)
class TakesTheRateAlone(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.x.sub_(gradient, alpha=state.local.lr)
        return loss


@dataclass(frozen=True, kw_only=True)
class HasItsOwnRate(Algorithm):
    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.x.sub_(gradient, alpha=0.1)
        return loss


def test_a_right_method_passes_without_a_word() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        tried(Right)
        tried(Right, momentum=0.9)
        tried(HasItsOwnRate, is_optimizer_given=False)


def test_a_method_is_not_blamed_for_a_coroutine_that_other_code_has_left() -> None:
    async def forget() -> None: ...

    garbage: list[object] = [forget()]
    garbage.append(garbage)
    left = [garbage]
    del garbage

    class Collects(Right):
        async def step(self, state: State, peer: Peer) -> Tensor:
            if left:
                left.clear()
                gc.collect()
            return await super().step(state, peer)

    tried(Collects)
    assert not left


@pytest.mark.parametrize(
    ("method", "message"),
    [
        (Replaces, r"Replaces gives state\.x a new tensor.*in place"),
        (Forgets, r"Forgets\.step returned None; it must return the minibatch loss"),
        (ReturnsEach, r"ReturnsEach\.step returned a tensor of shape \(6,\)"),
        (
            DoesNotAwait,
            r"DoesNotAwait failed: test_method_trial\.py:\d+: .*'Peer\.mix_' was never awaited; write `await`",
        ),
        (IsNotAsync, r"IsNotAsync\.step must be `async def`"),
        (KeepsTheGradient, r"KeepsTheGradient keeps a gradient.*clone\(\)"),
    ],
)
def test_a_mistake_is_refused(method: type[Algorithm], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        tried(method)


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        (TrainsACopy, {}, r"did not change the model in 3 rounds"),
        (ThrowsTheMeanAway, {}, r"line \d+: the result of peer\.mix\(\.\.\.\) is not used.*`mix_` changes x in place"),
        (TakesTheRateAlone, {"momentum": 0.9}, r"uses only the learning rate of the optimizer, and not momentum=0\.9"),
        (HasItsOwnRate, {}, r"does not use the chosen optimizer"),
    ],
)
def test_what_may_be_a_mistake_is_warned_of(method: type[Algorithm], options: dict[str, Any], message: str) -> None:
    with pytest.warns(UserWarning, match=message):
        tried(method, **options)
