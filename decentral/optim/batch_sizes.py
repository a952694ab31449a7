"""Batch sizes that grow with the noise of the gradients.

With g_k the gradients of n single samples, Q = sum_k ||g_k||^2 and S = ||sum_k g_k||^2, a rule asks for the size

    DiveBatch    delta n Q / S                              over an epoch
    norm test    ((Q - S / n) / (n - 1)) / (eta^2 S / n^2)  over one batch

This size is rounded up to a multiple of the initial size, so that a batch can be built from consecutive batches of any
loader. The size never decreases.

Chen, Wang, Sundaram, "DiveBatch", arXiv 2509.16173; "AdAdaGrad", arXiv 2402.11215. Equations and defaults are those of
public implementations, and were not checked against the papers.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from math import ceil, inf
from typing import Any

import torch
from torch import Tensor, nn

from decentral.interface.local_problem import LossFunction
from decentral.optim.sample_gradients import sum_sample_gradients


class BatchSizeController:
    """Base class of the batch size rules. By itself, it keeps the initial batch size.

    Args:
        batch_size: the initial size, which must equal the loader's batch size.
        max_size: the largest size; rounded down to a multiple of `batch_size`.

    Attributes:
        size: samples in the next batch.
        wanted: the size that the rule requests, which `step` applies.
    """

    def __init__(self, batch_size: int, max_size: int) -> None:
        if not (isinstance(batch_size, int) and 1 <= batch_size <= max_size):
            raise ValueError(
                f"found batch_size={batch_size}, max_size={max_size}; required: integers, 1 <= batch_size <= max_size"
            )
        self.first_size, self.max_size = batch_size, int(max_size) // batch_size * batch_size
        self.size = self.wanted = batch_size
        self._batches = 0  # observed so far
        self._count = 0  # samples in the sums
        self._sums: tuple[Tensor, Tensor] | None = None  # of gradients (d,) and of their squared norms ()

    def merge(self, batches: Iterable[Sequence[Tensor]]) -> Iterator[tuple[Tensor, ...]]:
        """Concatenate consecutive batches, each a tuple or list of tensors, into batches of the current size."""
        remaining = iter(batches)
        while parts := list(islice(remaining, self.size // self.first_size)):
            if not isinstance(parts[0], tuple | list):
                raise TypeError(f"found a batch of type {type(parts[0]).__name__}; required: a tuple of tensors")
            if len(parts[0][0]) > self.first_size:
                raise ValueError(f"found a batch of {len(parts[0][0])}; give the loader batch_size={self.first_size}")
            yield tuple(torch.cat(column) for column in zip(*parts, strict=True))

    def observe(self, model: nn.Module, loss: LossFunction, inputs: Tensor, targets: Tensor) -> None:
        """Update `wanted` from a batch; call it before the optimizer's step. The model and its `grad` are unchanged.

        Args:
            loss: computes the mean loss from `model(inputs)` and `targets`.

        Raises:
            ConfigError: `torch.func` cannot transform the model or the loss.
        """
        if not callable(loss):
            raise TypeError(f"found a {type(loss).__name__} as loss; required: the function, such as F.cross_entropy")
        self._batches += 1
        if self.wanted >= self.max_size or not self._is_measured(self._batches - 1):
            return
        total, squares = sum_sample_gradients(model, loss, inputs, targets)
        if self._sums is not None:
            total += self._sums[0].to(total.device)
            squares += self._sums[1].to(total.device)
        self._sums, self._count = (total, squares), self._count + len(inputs)
        if self._is_complete(self._count):
            asked = self._compute_size(self._count, squares.item(), total.square().sum().item())
            self.wanted = max(self.wanted, self._round_up(asked))
            self._sums, self._count = None, 0

    def step(self, at_least: int = 0) -> None:
        """Apply the `wanted` size, or a larger one, such as the result of `decentral.agree_on_batch_size`."""
        self.size = self.wanted = max(self.wanted, self._round_up(at_least))

    def state_dict(self) -> dict[str, Any]:
        """Return the sizes, and the sums of a measurement in progress."""
        state: dict[str, Any] = {"size": self.size, "wanted": self.wanted, "batches": self._batches}
        if self._sums is not None:
            state |= {"sums.count": self._count, "sums.gradients": self._sums[0], "sums.squares": self._sums[1]}
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load what `state_dict` returned."""
        self.size, self.wanted = self._round_up(int(state["size"])), self._round_up(int(state["wanted"]))
        self._batches, self._count = int(state["batches"]), int(state.get("sums.count", 0))
        self._sums = (state["sums.gradients"], state["sums.squares"]) if self._count else None

    def _round_up(self, size: float) -> int:
        return ceil(size / self.first_size) * self.first_size if size < self.max_size else self.max_size  # also NaN

    def _is_measured(self, batch: int) -> bool:  # noqa: ARG002
        return False

    def _is_complete(self, count: int) -> bool:
        raise NotImplementedError

    def _compute_size(self, n: int, q: float, s: float) -> float:
        raise NotImplementedError


class DiveBatch(BatchSizeController):
    """After each epoch, requests a batch size proportional to the gradient diversity of that epoch.

    Args:
        samples: number of samples in an epoch.
        delta: batch size as a fraction of an epoch, if all gradients are orthogonal.
    """

    def __init__(self, batch_size: int, max_size: int, *, samples: int, delta: float = 0.02) -> None:
        super().__init__(batch_size, max_size)
        if not (samples >= 1 and delta > 0):
            raise ValueError(f"found samples={samples}, delta={delta}; required: both positive")
        self.samples, self.delta = samples, delta

    def _is_measured(self, batch: int) -> bool:  # noqa: ARG002
        return True

    def _is_complete(self, count: int) -> bool:
        return count + self.first_size > self.samples  # loaders may skip a rest that fills no batch

    def _compute_size(self, n: int, q: float, s: float) -> float:
        return self.delta * n * q / s if s else inf


class NormTest(BatchSizeController):
    """Requests the batch size at which a gradient's noise is at most `eta` times its norm, as AdAdaGrad does.

    Args:
        eta: tolerated relative noise; a smaller value gives larger batches.
        every: the test runs once every `every` batches.
    """

    def __init__(self, batch_size: int, max_size: int, *, eta: float = 0.5, every: int = 1) -> None:
        super().__init__(batch_size, max_size)
        if not (eta > 0 and every >= 1):
            raise ValueError(f"found eta={eta}, every={every}; required: eta > 0 and every >= 1")
        self.eta, self.every = eta, every

    def _is_measured(self, batch: int) -> bool:
        return batch % self.every == 0

    def _is_complete(self, count: int) -> bool:
        return count > 1  # one sample has no variance

    def _compute_size(self, n: int, q: float, s: float) -> float:
        variance, allowed = (q - s / n) / (n - 1), self.eta * self.eta * s / n**2
        if variance <= 0:
            return 0.0
        return variance / allowed if allowed else inf
