"""Parts as a user would write them: some with a built-in twin, and some that break a law."""

from dataclasses import dataclass
from itertools import count
from typing import Any, ClassVar

import torch
from torch import Tensor

from decentral import Compressor, Guarantee, MessageMixer, UpdateRule


def halves(x: Tensor) -> tuple[Tensor, int]:
    """The twin of `bf16`."""
    return x.bfloat16().to(x.dtype), 16 * len(x)


class Halves:
    """The twin of `bf16`, in parts whose order would leave the second unaligned."""

    def encode(self, x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        first = x[:1].bfloat16().view(torch.uint8)
        return first[:1], x[1:].bfloat16(), first[1:]

    def decode(self, low: Tensor, rest: Tensor, high: Tensor, size: int) -> Tensor:
        return torch.cat([torch.cat([low, high]).view(torch.bfloat16), rest]).view(size)


def sample(x: Tensor, share: float = 0.5, unbiased: bool = False) -> tuple[Tensor, float]:
    kept = x * (torch.rand_like(x) < share)
    return kept / share if unbiased else kept, 32 * share * len(x)


def quantize(x: Tensor) -> tuple[Tensor, int]:
    """Contractive and unbiased, so that all methods take it."""
    unit = x.abs().max().clamp(min=1e-30) / 127
    return (x / unit + torch.rand_like(x)).floor().clamp(-127, 127) * unit, 8 * len(x) + 32


class Quantize:
    """The twin of `quantize`."""

    def encode(self, x: Tensor) -> tuple[Tensor, Tensor]:
        unit = x.abs().max().clamp(min=1e-30) / 127
        return (x / unit + torch.rand_like(x)).floor().clamp(-127, 127).to(torch.int8), unit

    def decode(self, codes: Tensor, unit: Tensor, size: int) -> Tensor:
        return codes * unit


def without_size(x: Tensor) -> Tensor:
    return x


def dividing_by_zero(x: Tensor) -> tuple[Tensor, int]:
    return (x / x.abs().max()).round() * x.abs().max(), len(x)


def without_spread(x: Tensor) -> tuple[Tensor, int]:
    return torch.where(x != 0, (x / x.std()).round() * x.std(), 0), len(x)


def overshooting(x: Tensor) -> tuple[Tensor, int]:
    return 3 * x, len(x)


def of_changing_size(x: Tensor) -> tuple[Tensor, int]:
    return x, 1 + int((x > 0).sum())


def counting(x: Tensor, calls: Any = count()) -> tuple[Tensor, int]:  # noqa: B008
    return x * (1 - 1e-3 * (next(calls) % 97)), len(x)


class RandomDecoding(Halves):
    def decode(self, *parts: Any) -> Tensor:
        return super().decode(*parts) * (1 - torch.rand(parts[-1]) / 10)


class Ragged:
    def encode(self, x: Tensor) -> Tensor:
        return x[x > 0]

    def decode(self, kept: Tensor, size: int) -> Tensor:
        return kept.new_zeros(size)


@dataclass(frozen=True)
class Boasting(Compressor):
    contraction: ClassVar[float] = 0.9

    def count_bytes(self, size: int) -> int:
        return 4 * size

    def pack(self, values: Tensor, key: Any = None) -> Tensor:
        return (values / 2).view(torch.uint8)

    def unpack(self, message: Tensor, size: int, key: Any = None) -> Tensor:
        return message.view(torch.float32)


@dataclass(frozen=True, kw_only=True)
class Damped(MessageMixer):
    """With a share of 1, the twin of `exact`."""

    guarantees: ClassVar[Guarantee] = Guarantee.ROUNDS | Guarantee.LINEAR | Guarantee.KEPT_MEAN

    share: float = 0.5

    def init(self, x: Tensor, peer: Any) -> Tensor:
        return x.clone()

    def encode(self, state: Tensor, x: Tensor, peer: Any) -> tuple[Tensor]:
        return (state.copy_(x),)

    def add_(self, state: Tensor, x: Tensor, received: Any, peer: Any, turn: int) -> None:
        x.add_(self.compute_change(state, x, [(peer.row(turn).weights[j], y) for j, (y,) in received.items()], peer))

    def compute_change(self, sent: Tensor, x: Tensor, others: list[tuple[float, Tensor]], peer: Any) -> Any:
        return self.share * sum(weight * (y - sent) for weight, y in others)


class Undecorated(Damped):
    scale: float = 0.5


class Untupled(Damped):
    def encode(self, state: Tensor, x: Tensor, peer: Any) -> Any:
        return state.copy_(x)


class Shrinking(Damped):
    def compute_change(self, sent: Tensor, *arguments: Any) -> Any:
        return super().compute_change(sent, *arguments) - sent / 2


class Lopsided(Damped):
    def compute_change(self, sent: Tensor, x: Tensor, others: Any, peer: Any) -> Any:
        return super().compute_change(sent, x, others, peer) * bool(peer.node)


class Clipping(Damped):
    def compute_change(self, sent: Tensor, x: Tensor, others: Any, peer: Any) -> Any:
        return sum(weight * (y - sent).clamp(-0.1, 0.1) for weight, y in others)


class Reading(Damped):
    def compute_change(self, sent: Tensor, x: Tensor, others: Any, peer: Any) -> Any:
        return super().compute_change(x, x, others, peer)


@dataclass(frozen=True, kw_only=True)
class HeavyBall(UpdateRule):
    """The twin of SGD with momentum."""

    replaces_optimizer: ClassVar[bool] = True

    beta: float = 0.9

    def init(self, x: Tensor, peer: Any) -> Tensor:
        return torch.zeros_like(x)

    def update_(self, state: Any, gradient: Tensor, peer: Any, mixes: bool) -> None:
        state.x.sub_(state.rule.mul_(self.beta).add_(gradient), alpha=state.local.lr)
