"""Minibatches of one node, by default sampled without replacement in epochs over its samples."""

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decentral.data.sample_loader import Pair
from decentral.data.stored_samples import CPU, StoredSamples
from decentral.seeding import build_generator, derive_seed


class Minibatches(Protocol):
    """Minibatches of one node. Batch k depends only on (seed, node, k), so setting `taken` resumes at any point."""

    taken: int
    """Number of batches that `next` has returned, over all epochs."""

    def integer_seed(self, purpose: str) -> int:
        """Derive a 63-bit seed for another random stream of this node."""

    def next(self) -> Pair:
        """Return the next batch: inputs `(b, ...)` and targets `(b, ...)`."""


class BatchOrder:
    """The samples of each minibatch.

    Each epoch is a new permutation of the samples, cut into batches of exactly `batch_size`; a smaller rest is skipped
    in that epoch. If `batch_size` is N or more, every batch is all samples in their own order, for the full gradient.

    Args:
        samples: number N of the node's samples.
        batch_size: samples per batch.
        seed: seed of the run.
        node: this node; nodes draw independently.
        device: where the indices are needed.
    """

    def __init__(self, samples: int, batch_size: int, seed: int, node: int, device: torch.device = CPU) -> None:
        assert samples > 0
        self._device = device
        self._samples = samples
        self._batch_size = min(batch_size, samples)
        self._seed = seed
        self._node = node
        self._epoch = -1
        self._drawn = np.empty(0, dtype=np.int64)  # the permutation of that epoch
        self._on_device: Tensor | None = None  # the same as a tensor, once one is needed; on the CPU a view

    @property
    def batch_size(self) -> int:
        """Samples in a batch."""
        return self._batch_size

    @property
    def per_epoch(self) -> int:
        """Batches in one epoch."""
        return self._samples // self._batch_size

    @property
    def is_full(self) -> bool:
        """Whether every batch is all samples."""
        return self._batch_size == self._samples

    def choose(self, number: int) -> Tensor:
        """Return the indices `(b,)` of a batch among the node's samples."""
        if self.is_full:
            return torch.arange(self._samples, device=self._device)
        epoch, positions = self._locate(number)
        return self._permutation(epoch)[positions]

    def choose_on_host(self, number: int) -> NDArray[np.int64]:
        """Return what `choose` does as an array, which takes a tenth of the time."""
        if self.is_full:
            return np.arange(self._samples)
        epoch, positions = self._locate(number)
        return self._draw_permutation(epoch)[positions]

    def _locate(self, number: int) -> tuple[int, slice]:
        """Return the epoch of a batch, and its positions in that epoch's permutation."""
        epoch, position = divmod(number, self.per_epoch)
        start = position * self._batch_size
        return epoch, slice(start, start + self._batch_size)

    def _draw_permutation(self, epoch: int) -> NDArray[np.int64]:
        if epoch != self._epoch:
            self._drawn = build_generator(self._seed, self._node, f"epoch {epoch}").permutation(self._samples)
            self._on_device = None
            self._epoch = epoch
        return self._drawn

    def _permutation(self, epoch: int) -> Tensor:
        drawn = self._draw_permutation(epoch)
        if self._on_device is None:
            self._on_device = torch.from_numpy(drawn).to(self._device)
        return self._on_device


class Batches:
    """Minibatches of samples in memory, in the order of BatchOrder.

    Args:
        inputs: `(N, ...)` samples of this node.
        targets: `(N, ...)` their targets.
        batch_size: samples per batch.
        seed: seed of the run.
        node: this node.
        order: another order than the default.

    Attributes:
        inputs, targets: the samples, which may be replaced by equal tensors, as `JointBatches` does.
        order: chooses the samples of each batch.
    """

    def __init__(
        self, inputs: Tensor, targets: Tensor, batch_size: int, seed: int, node: int, order: BatchOrder | None = None
    ) -> None:
        assert len(inputs) == len(targets), (len(inputs), len(targets))
        self.inputs = inputs
        self.targets = targets
        self.order = order or BatchOrder(len(inputs), batch_size, seed, node, inputs.device)
        self._seed = seed
        self._node = node
        self.taken = 0

    def integer_seed(self, purpose: str) -> int:
        return derive_seed(self._seed, self._node, purpose)

    def next(self) -> Pair:
        self.taken += 1
        return self.gather(self.taken - 1)

    def gather(self, number: int) -> Pair:
        """Return the batch of this number, without counting it as taken."""
        if self.order.is_full:
            return self.inputs, self.targets
        chosen = self.order.choose(number)
        return self.inputs.index_select(0, chosen), self.targets.index_select(0, chosen)

    def load_in_parts(self) -> Iterator[Pair]:
        """Yield all samples in their own order."""
        yield self.inputs, self.targets


class JointBatches:
    """The samples of all nodes in one tensor, from which one operation gathers a minibatch for each of many nodes.

    Args:
        batches: by node. Their own samples become views of that tensor.
    """

    def __init__(self, batches: Sequence[Batches]) -> None:
        self._orders = [own.order for own in batches]
        self._inputs = torch.cat([own.inputs for own in batches])
        self._targets = torch.cat([own.targets for own in batches])
        self._starts = np.cumsum([0, *(len(own.inputs) for own in batches)])
        for own, start, end in zip(batches, self._starts, self._starts[1:], strict=False):
            own.inputs = self._inputs[start:end]
            own.targets = self._targets[start:end]

    def get_batch_size(self, node: int) -> int:
        """Return the number of samples in a node's minibatches."""
        return self._orders[node].batch_size

    def gather(self, nodes: list[int], numbers: Sequence[int]) -> Pair:
        """Return inputs and targets `(n, b, ...)`: for each of n nodes of equal batch size, the batch of its number."""
        own = [self._orders[node].choose_on_host(number) for node, number in zip(nodes, numbers, strict=True)]
        rows = np.concatenate(own).reshape(len(nodes), -1) + self._starts[nodes, None]
        chosen = torch.from_numpy(rows.ravel()).to(self._inputs.device)
        inputs = self._inputs.index_select(0, chosen)
        targets = self._targets.index_select(0, chosen)
        return inputs.view(*rows.shape, *inputs.shape[1:]), targets.view(*rows.shape, *targets.shape[1:])


class StoredBatches:
    """Minibatches of stored samples, in the same order; workers load the following ones ahead.

    Args:
        samples: samples of this node.
        batch_size: samples per batch.
        seed: seed of the run.
        node: this node.
        order: another order than the default.
    """

    def __init__(
        self, samples: StoredSamples, batch_size: int, seed: int, node: int, order: BatchOrder | None = None
    ) -> None:
        self._samples, self._order = samples, order or BatchOrder(len(samples.indices), batch_size, seed, node)
        self._seed, self._node = seed, node
        self._requests: dict[int, Callable[[], Pair]] = {}
        self.taken = 0

    def integer_seed(self, purpose: str) -> int:
        return derive_seed(self._seed, self._node, purpose)

    def next(self) -> Pair:
        ahead = range(self.taken, self.taken + 1 + self._samples.loader.workers)
        self._requests = {number: self._requests.get(number) or self._request(number) for number in ahead}
        pair = self._requests.pop(self.taken)()
        self.taken += 1
        return pair

    def load_in_parts(self) -> Iterator[Pair]:
        """Yield all samples in their own order."""
        return self._samples.load_in_parts()

    def _request(self, number: int) -> Callable[[], Pair]:
        return self._samples.request(self._order.choose(number), self.integer_seed(f"batch {number}"))
