"""Tells a method which parameters were reset, so that its anchors and momenta do not take that for progress.

A *reset* is a write to a parameter, or to a part of it, that is no step: a new initialization, say, or a pruning. The
old values are gone by then, since a node has no spare copy of its model. So a method moves the anchor of the whole
parameter to the model, and the steps since the last outer step count once, as the reset does.

On an accelerator the log stays on the device, and the host never waits to learn what is in it.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Self

import torch
from torch import Tensor

from decentral.primitives.flagged_copy import iterate_spans

NEVER = -1
"""The time of the last reset of a parameter that has had none."""


class ResetPhase(IntEnum):
    """When in a round a reset happens."""

    BEFORE_ROUND = 0
    BEFORE_STEP = 1  # the round has begun, and may have sent the model

    def of(self, round: int) -> int:
        """Return the time of this phase in a round."""
        return len(ResetPhase) * round + self.value


def is_on_host(tensor: Tensor) -> bool:
    """Return whether the host can read a tensor without waiting for a device."""
    return tensor.is_cpu


@dataclass(frozen=True, slots=True)
class Resets:
    """Some of a model's p parameters. Vectors `(n,)` are the model's numbers from `start` on.

    Args:
        bounds: where each parameter begins in the model, and where the last one ends.
        flags: `(p,)`, whether each parameter was reset; None if none was.
    """

    bounds: Sequence[int]
    flags: Tensor | None

    def touches(self, part: slice) -> bool:
        """Return whether a part of the model may have been reset; the answer is exact if the flags are on the host."""
        return any(self._iterate_spans(part.start, part.stop))

    def move_(self, anchor: Tensor, x: Tensor, *followers: Tensor, start: int = 0) -> None:
        """Set `anchor` to `x` in the parameters that were reset, and shift each follower as far."""
        for span, flag in self._iterate_spans(start, start + len(x)):
            for follower in followers:
                follower[span].add_(torch.where(flag, x[span] - anchor[span], 0))
            torch.where(flag, x[span], anchor[span], out=anchor[span])

    def zero_(self, change: Tensor) -> Tensor:
        """Set `change: (d,)` to 0 in the parameters that were reset, and return it."""
        for span, flag in self._iterate_spans(0, len(change)):
            change[span].masked_fill_(flag, 0)
        return change

    def _iterate_spans(self, start: int, stop: int) -> Iterator[tuple[slice, Tensor]]:
        """Yield the slice, counted from `start`, and the flag `()` of each parameter that may have been reset."""
        flags = self.flags
        if flags is None:
            return
        is_reset = flags.tolist() if is_on_host(flags) else None
        for index, span in iterate_spans(self.bounds, start, stop):
            if is_reset is None or is_reset[index]:
                yield span, flags[index]


@dataclass(frozen=True, slots=True)
class PeriodicPruning:
    """The prunings that a rule of sparsity makes within steps of the local optimizer."""

    is_pruned: Sequence[bool]  # for each parameter
    every: int  # steps from one pruning to the next
    start: int = 0  # the round of the rule's first step

    def is_reset_in(self, rounds: range) -> bool:
        """Return whether the rounds between two outer steps have a pruning that counts as a reset.

        Prunings that come before every outer step do not. They take back some of its progress, as a clamp does.
        """
        return len(rounds) < self.every and any((round + 1 - self.start) % self.every == 0 for round in rounds)


@dataclass(slots=True)
class ResetLog:
    """When each of a model's p parameters was last reset. Rounds are counted as by `peer.round`.

    Args:
        bounds: where each parameter begins in the model, and where the last one ends.
        device: of the model.
        times: `(p,)`, by `ResetPhase.of`; None until something is recorded. It is replaced, and never written to.
        may_differ: whether other nodes may have other resets, as in a user's loop.
        pruning: further resets, which are known in advance.
    """

    bounds: Sequence[int] = (0,)
    device: torch.device | str = "cpu"
    times: Tensor | None = None
    may_differ: bool = False
    pruning: PeriodicPruning | None = None

    def record(self, flags: Tensor, time: int) -> None:
        """Record a reset of the parameters whose `flags: (p,)` are set."""
        self.times = torch.where(flags, time, NEVER if self.times is None else self.times)

    def find(self, rounds: range, phase: ResetPhase = ResetPhase.BEFORE_ROUND) -> Resets:
        """Return the parameters that were reset since an outer step.

        Args:
            rounds: those whose local steps the node has taken since.
            phase: of the first of them, from which on resets count.
        """
        flags = None if self.times is None else self.times >= phase.of(rounds.start)
        if self.pruning is not None and self.pruning.is_reset_in(rounds):
            pruned = torch.tensor(self.pruning.is_pruned, device="cpu").to(self.device, non_blocking=True)
            flags = pruned if flags is None else flags | pruned
        return Resets(self.bounds, flags)

    def find_in_period(self, round: int, every: int) -> Resets:
        """Return the parameters that were reset in the `every` rounds that end with this one."""
        return self.find(range(round + 1 - every, round + 1))

    def find_overlapped(self, round: int) -> Resets:
        """Return the parameters that were reset in this round, between its first messages and its step.

        Neighbors' models of that round are older than the reset, and mixing with them would undo it.
        """
        return Resets(self.bounds, None if self.times is None else self.times == ResetPhase.BEFORE_STEP.of(round))

    def copy_to_host(self, *, non_blocking: bool = False) -> Self:
        """Return a copy in CPU memory. With `non_blocking`, it is valid once the GPU has done its present work."""
        times = None if self.times is None else self.times.to("cpu", non_blocking=non_blocking)
        return replace(self, device="cpu", times=times)
