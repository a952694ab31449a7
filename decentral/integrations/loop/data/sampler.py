"""`EpochSampler`: the batches of a data set that all nodes can read."""

from collections.abc import Callable, Iterator, Sized
from numbers import Integral
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset, Sampler

from decentral.errors import ConfigError
from decentral.integrations.loop import job


class EpochSampler(Sampler[list[int]]):
    """A batch sampler that gives each sample to one rank per epoch, whatever the number and speed of the nodes.

    Each node works through its part of a common shuffle, and then takes over batches from slow and absent nodes. If a
    node fails, `optimizer.epoch` gives the others the batches that it had claimed; `optimizer.batches` skips those.

    Pass the sampler to a `DataLoader` as `batch_sampler`, and iterate with `optimizer.epoch` or `optimizer.batches`.
    Its length is the number of steps per epoch with the nodes that started the job.

    Args:
        data: the data set, which must be the same on all ranks; or a sampler that yields the same order on all ranks in
            each epoch.
        batch_size: samples per batch of one rank; the same on all ranks.
        shuffle: if `True`, reshuffle the data set in every epoch.
        seed: the seed of the shuffles; the same on all ranks.
        drop_last: if `True`, drop the last batch if it is incomplete.

    Raises:
        ConfigError: if `decentral.init` was not called, `data` cannot be indexed or yields no batch, or `batch_size` is
            not positive.

    Example:
        >>> loader = torch.utils.data.DataLoader(inputs, batch_sampler=decentral.EpochSampler(inputs, 4))
        >>> for batch in optimizer.epoch(loader, 0):
        ...     model(batch).sum().backward()
        ...     optimizer.step()
    """

    def __init__(
        self, data: Any, batch_size: int, *, shuffle: bool = True, seed: int = 0, drop_last: bool = False
    ) -> None:
        if isinstance(data, IterableDataset) or not isinstance(data, Sized):
            raise ConfigError(
                f"found a {type(data).__name__} for EpochSampler; required: a map-style data set with a length; for "
                "other data, give each node its own DataLoader without a sampler"
            )
        if not _is_positive(batch_size):
            raise ConfigError(f"found batch_size={batch_size!r}; required: a positive number of samples")
        self._data: Sized = data
        self._shuffle = shuffle
        self._seed = seed
        world = job.get_session().world
        self._rank = world.ranks.index
        self._ranks = world.ranks.size
        self._nodes = len(world.starting_nodes)
        self._drop_last = drop_last
        self._node_size = self._ranks * batch_size
        self.batch_count = self._divide(len(data), self._node_size)
        """The number of batches in an epoch, of all nodes together. The ranks of a node divide each of them."""
        if not self.batch_count:
            raise ConfigError(
                f"found {len(data)} samples for a node's batch of {self._node_size}; required: at least one batch"
            )
        self.claim: Callable[[], int | None] | None = None
        """Returns the number of this node's next batch, or None at the end of the epoch; set by the loop."""
        self._epoch = 0

    def _divide(self, count: int, size: int) -> int:
        return count // size if self._drop_last else -(-count // size)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch, which selects the shuffle. `optimizer.epoch` and `optimizer.batches` call this for you."""
        self._epoch = epoch

    def __len__(self) -> int:
        return max(self._divide(self.batch_count, self._nodes), 1)

    def __iter__(self) -> Iterator[list[int]]:
        if self.claim is None:
            raise ConfigError(
                "found a loop over a loader with an EpochSampler, whose batches depend on the other nodes; write "
                "`for batch in optimizer.epoch(loader, epoch)`, or take batches from optimizer.batches(loader)"
            )
        order = self._order_samples()
        for number in iter(self.claim, None):
            of_node = order[number * self._node_size :][: self._node_size]
            own = of_node[self._rank :: self._ranks]
            yield (own if len(own) else of_node[:1]).tolist()  # each rank of a node needs a sample

    def _order_samples(self) -> torch.Tensor:
        """Return the indices `(n,)` of the samples in this epoch's order."""
        data = self._data
        if isinstance(data, Sampler):
            if hasattr(data, "set_epoch"):
                data.set_epoch(self._epoch)
            return torch.from_numpy(np.fromiter(data, np.int64))
        if not self._shuffle:
            return torch.arange(len(data), device="cpu")
        generator = torch.Generator().manual_seed(self._seed + self._epoch)
        return torch.randperm(len(data), generator=generator, device="cpu")


def _is_positive(count: object) -> bool:
    return isinstance(count, Integral) and int(count) > 0
