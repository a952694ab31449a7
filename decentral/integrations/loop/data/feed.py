"""Takes a node's batches from a loader, epoch by epoch, and keeps its position for checkpoints and restarts.

The data are *common* if the loader has an `EpochSampler`; the nodes then divide the batches as they go. Any other
loader has the node's *own* data, which stay with it. Its position is the number of batches that the node has used, and
so many are read and dropped after a resume.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from itertools import islice
from typing import Any, Protocol, runtime_checkable

from torch.utils.data import DistributedSampler

from decentral.errors import ConfigError
from decentral.integrations.loop.data.receipts import Receipts
from decentral.runtime.coordination.data_position import DataPosition, Spans, count_numbers, deal, join_spans
from decentral.runtime.coordination.rank import Coordination
from decentral.runtime.launch.world import World
from decentral.runtime.node import Node

UNKNOWN_LENGTH = 10**9
"""Stands for the number of batches that are left of a loader without a length."""
_CALL = "the next batch"


@runtime_checkable
class DividedSampler(Protocol):
    """What a feed needs of an `EpochSampler`."""

    batch_count: int
    claim: Callable[[], int | None] | None

    def set_epoch(self, epoch: int) -> None: ...


class Feed:
    """The batches of one wrapped optimizer. All ranks of a node make the same calls.

    Args:
        has_own_pace: whether nodes compute different numbers of gradients.
        node: its method is told whether all nodes are known to draw from one shuffled data set.
        receipts: if the method has them, a batch of common data counts as used only when its pass has finished.

    Attributes:
        has_loaded: whether the position stems from a checkpoint.
        first_step: a trainer's step at which this epoch has begun; it is only kept with the position.
        rereads: whether own data are read up to the position after a resume; otherwise they begin anew.
    """

    def __init__(
        self, world: World, coordination: Coordination, node: Node, receipts: Receipts | None, *, has_own_pace: bool
    ) -> None:
        self._world = world
        self._coordination = coordination
        self._node = node
        self._receipts = receipts
        self._has_own_pace = has_own_pace
        self._loader: Iterable[Any] | None = None
        self._sampler: DividedSampler | None = None
        self._batch_count = 0  # of an epoch of the common data to which the position refers; 0 for own data
        self._batches: Iterator[Any] | None = None  # of this epoch
        self._ahead = deque[Any]()  # of own data: the batch that `has_more` has read
        self._claimed = deque[int]()  # numbers that the loader has not asked for yet
        self._loading = deque[int]()  # numbers that the loader has got, and the loop has not
        self.has_loaded = False
        self.first_step = 0
        self.rereads = True

    @cached_property
    def position(self) -> DataPosition:
        """The position; made at the first use, so that a loop without a feed reads nothing from the store."""
        return self._coordination.open_data_position(shares_work=self._has_own_pace)

    @property
    def epoch(self) -> int:
        """The epoch that this node is in, from 0."""
        return self.position.own.epoch

    @property
    def is_common(self) -> bool:
        """Whether the nodes divide the batches of the loader as they go."""
        return self._sampler is not None

    def attach(self, loader: Iterable[Any]) -> None:
        """Take batches from this loader from now on; raise ConfigError if it is none."""
        if not isinstance(loader, Iterable) or isinstance(loader, Iterator):
            raise ConfigError(
                f"found a {type(loader).__name__} as the loader; required: an iterable that can be read in every "
                "epoch, such as a DataLoader"
            )
        if loader is self._loader:
            return
        if isinstance(getattr(loader, "sampler", None), DividedSampler) and getattr(loader, "batch_size", None):
            raise ConfigError("found an EpochSampler as `sampler`; write DataLoader(data, batch_sampler=sampler)")
        samplers = getattr(loader, "batch_sampler", None), getattr(loader, "sampler", None)
        splits = [sampler for sampler in samplers if isinstance(sampler, DistributedSampler)]
        if self._world.transport.vacant and any(split.num_replicas >= self._world.size for split in splits):
            raise ConfigError(
                "found a DistributedSampler in a job with empty slots, on whose samples no node would train; write "
                "DataLoader(data, batch_sampler=decentral.EpochSampler(data, batch_size))"
            )
        self._sampler = next((sampler for sampler in samplers if isinstance(sampler, DividedSampler)), None)
        self._loader = loader
        self._node.peer.has_same_data = self._sampler is not None or any(split.shuffle for split in splits)
        if self._receipts is not None and self.is_common:
            self._receipts.settle()
            self._receipts.position = self.position
        own = self.position.own
        if self._batches is not None or (self._batch_count and own.used):
            self.move_to(own.epoch, own.used_count, own.used, self._batch_count)
        self._batch_count = 0 if self._sampler is None else self._sampler.batch_count

    def move_to(self, epoch: int, used_count: int = 0, used: Iterable[Any] = (), batch_count: int = 0) -> None:
        """Go to the start of an epoch, or to a position within it.

        Args:
            used_count: how many batches this node has used.
            used: spans of the batches of common data that any node has used.
            batch_count: the number of batches to which `used` refers, if it may differ from the present number.
        """
        self._batch_count = batch_count if self._sampler is None else self._sampler.batch_count
        scale = self._batch_count / batch_count if batch_count else 1
        self.position.move_to(epoch, used_count, join_spans([round(a * scale), round(b * scale)] for a, b in used))
        self._drop_batches()

    def deal(self, used: Spans, parts: int) -> list[Spans]:
        """Divide the batches of common data that are not used into so many shares."""
        return deal(used, self._batch_count, parts)

    def take_share(self, share: Spans) -> None:
        """Go on with a share of `deal`, in place of the batches that this node has claimed."""
        self.position.take_share(share)
        self._drop_batches()

    def _drop_batches(self) -> None:
        self._batches = None
        for queue in (self._ahead, self._claimed, self._loading):
            queue.clear()
        if self._receipts is not None:
            self._receipts.forget()

    def _open(self) -> Iterator[Any]:
        """Return the iterator over this epoch's remaining batches, and begin it if there is none."""
        assert self._loader is not None
        if self._batches is None:
            loader = self._loader
            names = ("dataset", "sampler", "batch_sampler")
            for part in [loader] if hasattr(loader, "set_epoch") else [getattr(loader, name, None) for name in names]:
                if (set_epoch := getattr(part, "set_epoch", None)) is not None:
                    set_epoch(self.epoch)
            if self._sampler is not None:
                self._sampler.claim = self._claim
            skipped = self.position.own.used_count if self._sampler is None and self.rereads else 0
            self._batches = islice(loader, skipped, None)
        return self._batches

    def _claim(self) -> int | None:
        """Return the number of the next batch for the loader. A node's first rank claims it for all its ranks."""
        ranks = self._world.ranks
        if ranks.is_first and not self._claimed:
            self._claimed.extend(self.position.claim(self._batch_count))
        number = int(ranks.max(_CALL, self._claimed.popleft() if self._claimed else -1))
        if number < 0:
            return None
        self._loading.append(number)
        return number

    def has_more(self) -> bool:
        """Return whether this epoch has a batch left for this node. Another node may still take a common one."""
        if self._sampler is not None:
            holds_some = self._claimed or self._loading
            return self._world.ranks.any(_CALL, bool(holds_some)) or self.count_left() > 0
        if not self._ahead:
            self._ahead.extend(islice(self._open(), 1))
        return not self._world.ranks.any(_CALL, not self._ahead)

    def count_left(self) -> int:
        """Return at most how many batches this node can still use in this epoch."""
        if self._sampler is None:
            return max(self._count_own() - self.position.own.used_count, 1) if self.has_more() else 0
        left = 0
        if self._world.ranks.is_first:
            left = len(self._claimed) + len(self._loading) + self.position.count_unclaimed(self._batch_count)
        return int(self._world.ranks.max(_CALL, left))

    def _count_own(self) -> int:
        try:
            length = len(self._loader)  # type: ignore[arg-type]
        except TypeError:
            length = UNKNOWN_LENGTH
        return int(self._world.ranks.max(_CALL, length))

    def take(self, most: int = 1) -> list[Any]:
        """Return this node's next batches, and count them as used; fewer or none at the end of the epoch."""
        batches: list[Any] = []
        while len(batches) < most and self.has_more():
            if self._sampler is None:
                batches.append(self._ahead.popleft())
                self.position.use()
            elif found := [*islice(self._open(), 1)]:
                batches += found
                use = self.position.use if self._receipts is None else self._receipts.hold
                use(self._loading.popleft())
            else:
                self._batches = None  # a node that returns may free some batches
        return batches

    def iterate_endlessly(self) -> Iterator[Any]:
        """Yield batches, and go on to the next epoch whenever this one has none left for this node."""
        self.position.shares_work |= self._world.transport.survive  # no barrier deals out a failed node's share
        while True:
            while batches := self.take():
                yield batches[0]
            own = self.position.own
            if not (own.used_count or own.used or (self._sampler is not None and self.position.shares_work)):
                raise ConfigError(f"node {self._world.rank} has no batch in epoch {self.epoch}; give it more samples")
            self.move_to(self.epoch + 1)

    def count_used(self) -> int:
        """Publish this node's position, and return how many batches all nodes have used in this epoch."""
        if self._receipts is not None:
            self._receipts.settle()
        self.position.publish()
        self.position.read()
        return self.position.sum_used() if self._sampler is None else count_numbers(self.position.join_used())

    def state_dict(self) -> dict[str, Any] | None:
        """Return the position in plain numbers; None if no loader has been used."""
        if self._loader is None and not self.has_loaded:
            return None
        self.count_used()
        return {
            "epoch": self.epoch,
            "used_count": self.position.own.used_count,
            "used": [[*span] for span in self.position.join_used()],
            "batch_count": self._batch_count,
            "first_step": self.first_step,
        }

    def load_state_dict(self, state_dict: Mapping[str, Any], *, is_rollback: bool) -> None:
        """Go to a saved position, unless this process has just found a later one in the running job."""
        if is_rollback or not self.position.is_restored:
            self.move_to(*(state_dict[key] for key in ("epoch", "used_count", "used", "batch_count")))
            self.first_step = state_dict["first_step"]
            self.has_loaded = True
