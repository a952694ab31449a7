"""Data sets that can only be read in their order, such as streams larger than a disk.

All nodes read the same order, and node i of n keeps the samples i, i + n, i + 2n, ... for its minibatches.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, islice
from typing import Any

import torch

from decentral.config.user_code import describe_error
from decentral.data.sample_loader import GlobalGenerators, Pair, collate_pairs, split_sample
from decentral.data.sample_types import SampleTypes
from decentral.errors import ConfigError
from decentral.seeding import derive_seed

Sample = tuple[Any, Any]
READ_AT_ONCE = 32


@dataclass(frozen=True, eq=False)
class SampleStream:
    """An iterable data set, which is read anew in each epoch.

    Attributes:
        dataset: its samples are (input, target).
        name: name of the data, for errors.
        types: types that training needs.
    """

    dataset: Any
    name: str
    types: SampleTypes

    def read(self, seed: int, epoch: int) -> Iterator[Sample]:
        """Yield the samples of an epoch.

        The data set may shuffle and transform them with the global generators: these depend on seed and epoch alone, so
        that all nodes get the same order.

        Raises:
            ConfigError: the data set fails.
        """
        generators = GlobalGenerators(derive_seed(seed, -1, f"stream, epoch {epoch}"))
        iterator: Iterator[Any] | None = None
        while True:
            with generators:  # entering it takes as long as reading some samples
                try:
                    iterator = iter(self.dataset) if iterator is None else iterator
                    samples = [split_sample(sample) for sample in islice(iterator, READ_AT_ONCE)]
                except Exception as error:
                    raise ConfigError(f"{self.name}: a sample cannot be read: {describe_error(error)}") from error
            if not samples:
                return
            yield from samples

    def build_pair(self, samples: list[Sample]) -> Pair:
        """Stack samples to inputs `(b, ...)` and targets `(b, ...)`."""
        return self.types.convert(collate_pairs(samples, self.name))


class StreamBatches:
    """Minibatches of one node from a stream. Setting `taken` reads the stream again up to there.

    A rest that fills no batch is skipped at the end of an epoch, unless the epoch has no other.

    Args:
        stream: the samples of all nodes.
        share: position of this node among those that share the stream, and their number.
        batch_size: samples per batch.
        seed: seed of the run.
        node: this node.
        device: where batches are put.
    """

    def __init__(
        self, stream: SampleStream, share: tuple[int, int], batch_size: int, seed: int, node: int, device: torch.device
    ) -> None:
        self._stream, self._share, self._batch_size, self._device = stream, share, batch_size, device
        self._seed, self._node = seed, node
        self._batches, self._read = self._cut_batches(), 0
        self.taken = 0

    def integer_seed(self, purpose: str) -> int:
        return derive_seed(self._seed, self._node, purpose)

    def next(self) -> Pair:
        if self._read > self.taken:
            self._batches, self._read = self._cut_batches(), 0
        samples = next(islice(self._batches, self.taken - self._read, None))
        self.taken += 1
        self._read = self.taken
        inputs, targets = self._stream.build_pair(samples)
        return inputs.to(self._device), targets.to(self._device)

    def _cut_batches(self) -> Iterator[list[Sample]]:
        """Yield the batches of all epochs."""
        position, nodes = self._share
        for epoch in count():
            samples = islice(self._stream.read(self._seed, epoch), position, None, nodes)
            if not (first := list(islice(samples, self._batch_size))):
                raise ConfigError(f"{self._stream.name}: an epoch has no sample for each of {nodes} nodes")
            yield first
            while len(batch := list(islice(samples, self._batch_size))) == self._batch_size:
                yield batch
