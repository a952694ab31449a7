"""Collective operations of all ranks, or of some: for centralized methods, measurement between rounds, and groups.

Decentralized methods never involve all ranks at once.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from datetime import timedelta
from functools import reduce
from time import monotonic
from typing import Any

import torch
from torch import Tensor
from torch.distributed.distributed_c10d import AllgatherOptions, AllreduceOptions, BroadcastOptions  # type: ignore[attr-defined]
from torch.nn.functional import pad

from decentral.runtime.transport.gpu.transfer_watch import Transfer
from decentral.runtime.transport.media.gloo import LinkErrors

_TERM_TAG = 1
_SUM_TAG = 2


class ProcessGroup(ABC):
    """Ranks that sum vectors; all of them perform the operations in the same order.

    All operations raise BrokenLinkError if another rank is gone or does not take part within `timeout_s` seconds.
    """

    name: str
    device_type: str = "cpu"
    """Type of the device whose memory the group sums."""
    last_transfer: Transfer | None = None
    """That of the latest operation, if the group performs operations on a stream."""

    def connect(self) -> None:  # noqa: B027  some backends are connected from the start
        """Connect to the other ranks, which the first operation would do otherwise."""

    @abstractmethod
    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        """Replace `x: (d,)` by the sum over these ranks; the backend chooses the order of summation."""

    def sum_over_all_links(self, x: Tensor, timeout_s: float) -> None:
        """Do a rare all-reduce, which may take more memory to be quick also if some hosts are far apart."""
        self.all_reduce(x, timeout_s)

    def average(self, x: Tensor, out: Tensor, ranks: int, timeout_s: float) -> None:
        """Write the mean of `x: (d,)` over these ranks, whose number is `ranks`, into `out`."""
        out.copy_(x)
        self.all_reduce(out, timeout_s)
        out.div_(ranks)

    def synchronize(self, timeout_s: float) -> None:  # noqa: B027  most backends leave nothing under way
        """Wait until all sums are complete, if the backend computes them in the background."""

    @abstractmethod
    def close(self) -> None:
        """Close the connections."""


class WorldGroup(ProcessGroup):
    """Process group that also serves measurement and the start of a run."""

    members: tuple[int, ...] | None = None  # ranks that took part in the last operation; None if it is always all

    @abstractmethod
    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        """Return the `(k,)` numbers of each of these ranks, in order of ranks: `(ranks, k)`.

        Args:
            own: numbers in main memory; as many, of the same dtype, at each rank.
            out: contiguous memory for the result; allocated by default.
        """

    @abstractmethod
    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        """Replace `x` by that of the first of these ranks."""

    def begin_round(self, round: int) -> None:
        """Begin a round of the run."""

    def skip_round(self, round: int) -> None:
        """Take no part in what the others do together after a round."""


class GlooGroup(WorldGroup):
    """Gloo group of `size` ranks, made when it is first needed, since it connects every rank to every other."""

    name = "gloo"

    def __init__(self, make: Callable[[], Any], size: int) -> None:
        self._make = make
        self._size = size
        self._group: Any = None

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        self._perform(AllreduceOptions(), timeout_s, lambda group, options: group.allreduce([x], options))

    def sum_over_all_links(self, x: Tensor, timeout_s: float) -> None:
        """Each rank gets one part from all, and returns its sum to all; a ring would send all over the slowest link."""
        parts = pad(x.view(-1), (0, -x.numel() % self._size)).view(self._size, -(-x.numel() // self._size))
        received = torch.empty_like(parts)
        deadline = monotonic() + timeout_s
        self.connect()
        group = self._group
        rank = self._group.rank()
        others = [(rank + distance) % self._size for distance in range(1, self._size)]

        def wait(transfers: list[Any]) -> None:
            for transfer in transfers:
                transfer.wait(timedelta(seconds=max(deadline - monotonic(), 0.001)))

        # All receives first. In gloo's all-to-all their notices queue behind data, and the two directions take turns.
        with LinkErrors():
            terms = [group.recv([received[other]], other, _TERM_TAG) for other in others]
            sums = [group.recv([parts[other]], other, _SUM_TAG) for other in others]  # comes after that part has left
            wait([*terms, *(group.send([parts[other]], other, _TERM_TAG) for other in others)])
            received[rank] = parts[rank]
            parts[rank] = reduce(Tensor.add_, received)
            wait([*sums, *(group.send([parts[rank]], other, _SUM_TAG) for other in others)])
        x.view(-1).copy_(parts.view(-1)[: x.numel()])

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        rows = own.new_empty((self._size, *own.shape)) if out is None else out
        self._perform(AllgatherOptions(), timeout_s, lambda group, options: group.allgather([[*rows]], [own], options))
        return rows

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        self._perform(BroadcastOptions(), timeout_s, lambda group, options: group.broadcast([x], options))

    def connect(self) -> None:
        with LinkErrors():
            self._group = self._group or self._make()

    def _perform(self, options: Any, timeout_s: float, begin: Callable[[Any, Any], Any]) -> None:
        # The operation itself needs the timeout, too: one that outlasts the wait would delay `close`.
        options.timeout = timeout = timedelta(seconds=timeout_s)
        self.connect()
        with LinkErrors():
            begin(self._group, options).wait(timeout)

    def close(self) -> None:
        self._group = None


class SelectedGroup(WorldGroup):
    """Group whose backend is selected when it connects, by all of its ranks alike."""

    def __init__(self, select: Callable[[], WorldGroup], name: str) -> None:
        self.name = name  # until then, for error messages
        self.select = select
        self._group: WorldGroup | None = None

    def connect(self) -> None:
        self._connected()

    def _connected(self) -> WorldGroup:
        if self._group is None:
            self._group = self.select()
            self._group.connect()
            self.name = self._group.name
        return self._group

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        self._connected().all_reduce(x, timeout_s)

    def sum_over_all_links(self, x: Tensor, timeout_s: float) -> None:
        self._connected().sum_over_all_links(x, timeout_s)

    def average(self, x: Tensor, out: Tensor, ranks: int, timeout_s: float) -> None:
        self._connected().average(x, out, ranks, timeout_s)

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        return self._connected().all_gather(own, timeout_s, out)

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        self._connected().broadcast(x, timeout_s)

    def close(self) -> None:
        if self._group is not None:
            self._group.close()
        self._group = None
