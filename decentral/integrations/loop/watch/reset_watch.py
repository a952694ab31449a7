"""Finds the parameters that a user's loop resets, by a sample of each; `interface/resets.py` says what follows.

Versions of tensors would miss a write through `data`, and cannot tell a reset from a clamp. So the sample is taken
whenever the model passes between the method and the loop. A write is a reset, unless it is a part of the step:

    it takes back some of the last step, as a clamp or a mask does
    it is small beside that step, or a mere rounding
    the two steps before had writes of about its size, as with noise, decay or a normalization by hand

Such writes must reach an outer momentum, which would otherwise get nothing in any step.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from decentral.interface import resets
from decentral.interface.peer import Layout
from decentral.interface.resets import ResetPhase
from decentral.interface.weight_sample import WeightSample

SAMPLED_NUMBERS = 1024
"""How many numbers of each parameter are watched, at most. The sample misses a write to a random hundredth of a
parameter once in 30,000 times, and to a thousandth once in three."""
LEAST_STEPS = 0.5
"""A reset moves some number by more than this many mean steps of its parameter."""
LEAST_GROWTH = 4
"""A reset is more than this many times as large as the writes that come in every step."""


class NoWatch:
    """Stands for the watch of a model whose method need not know of resets."""

    def take_sample(self) -> None:
        """Remember the model as the method leaves it to the loop."""

    def check(self, phase: ResetPhase) -> Tensor | None:  # noqa: ARG002
        """Return which parameters `(p,)` were reset since `take_sample`; None if none can have been."""
        return None

    def preview(self) -> Tensor | None:
        """Return what `check` would find before a round, and change nothing: the loop may put its weights back."""
        return None

    @contextmanager
    def ignore_changes(self) -> Iterator[None]:
        """Take the changes within the context for the method's. Earlier writes are left to the next `check`."""
        yield


class ResetWatch(NoWatch):
    """Compares samples `(p, k)` of the p parameters in the model `x: (d,)`. `NoWatch` documents the methods.

    Args:
        dtypes: of the parameters, which may hold a rounding of `x`.
        count_renewals: returns how often the method's state was renewed. A new state takes the next model as it comes.
        has_rounds: whether the method has rounds; then the version of `x` shows what it writes before its gradient.
    """

    def __init__(
        self,
        x: Tensor,
        layout: Layout,
        dtypes: Sequence[torch.dtype],
        count_renewals: Callable[[], int] = lambda: 0,
        has_rounds: bool = False,
    ) -> None:
        self._x = x
        self._has_rounds = has_rounds
        self._count_renewals = count_renewals
        self._renewals = count_renewals()
        self._watched = WeightSample([block.shape for block in layout], SAMPLED_NUMBERS, x.device)
        self._roundings = x.new_tensor([[torch.finfo(dtype).eps] for dtype in dtypes])  # (p, 1), relative
        self._no_writes = x.new_zeros(len(layout))
        self._before_step: Tensor | None = None  # the sample from which the last step began
        self._left: Tensor | None = None  # the sample that the method has left to the loop
        self._writes: dict[ResetPhase, tuple[Tensor, Tensor]] = {}  # (p,) the largest writes of the last two steps
        self._at_begin: tuple[int, Tensor] | None = None  # the version of x when the round began, and its sample

    def take_sample(self) -> None:
        self._forget_if_renewed()
        version, sample = self._at_begin or (None, None)
        self._at_begin = None
        # Only the method has run since the round began. Most do not write x before their gradient.
        self._left = sample if version == self._x._version else self._sample()

    def check(self, phase: ResetPhase) -> Tensor | None:
        self._forget_if_renewed()
        now = self._sample()
        is_reset = None
        if self._left is None or (resets.is_on_host(now) and torch.equal(now, self._left)):
            self._writes.pop(phase, None)
        else:
            is_reset = self._find_resets(self._left, now, phase)
            self._writes[phase] = self._get_writes(phase)[1], (now - self._left).abs_().amax(1)
        if phase is ResetPhase.BEFORE_STEP:
            self._before_step = now
        elif self._has_rounds:
            self._at_begin = self._x._version, now
        return is_reset

    def preview(self) -> Tensor | None:
        self._forget_if_renewed()
        return None if self._left is None else self._find_resets(self._left, self._sample(), ResetPhase.BEFORE_ROUND)

    def _forget_if_renewed(self) -> None:
        if (renewals := self._count_renewals()) != self._renewals:
            self._renewals = renewals
            self._before_step = None
            self._left = None

    @contextmanager
    def ignore_changes(self) -> Iterator[None]:
        self._forget_if_renewed()
        before_step = self._before_step
        left = self._left
        entered = self._sample()
        yield
        now = self._sample()
        self._before_step = None if before_step is None else before_step - entered + now
        self._left = None if left is None else left - entered + now

    def _sample(self) -> Tensor:
        return self._watched.take_by_tensor(self._x)

    def _get_writes(self, phase: ResetPhase) -> tuple[Tensor, Tensor]:
        return self._writes.get(phase, (self._no_writes, self._no_writes))

    def _find_resets(self, left: Tensor, now: Tensor, phase: ResetPhase) -> Tensor:
        """Return for each parameter `(p,)` whether the way from the sample `left` to the sample `now` is a reset."""
        before = left if self._before_step is None else self._before_step
        low = torch.minimum(before, left)
        high = torch.maximum(before, left)
        beyond_step = now.clamp(low, high).sub_(now).abs_().addcmul_(now.abs(), self._roundings, value=-1)
        mean_step = high.sub_(low).mean(1)
        usual_write = torch.minimum(*self._get_writes(phase))
        return beyond_step.amax(1) > torch.maximum(LEAST_STEPS * mean_step, LEAST_GROWTH * usual_write)
