"""The interfaces of process groups, and their form over gloo.

Collectives serve centralized methods, measurements between rounds, and methods that average in small groups. The steps
of decentralized methods never involve all ranks at once.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from datetime import timedelta
from functools import reduce
from time import monotonic
from typing import Any

import torch
from torch import Tensor
from torch.distributed.distributed_c10d import AllgatherOptions, AllreduceOptions, BroadcastOptions  # type: ignore[attr-defined]
from torch.nn.functional import pad

from decentral.runtime.transport.gpu.transfer_watch import Transfer
from decentral.runtime.transport.link_errors import LinkErrors

_TERM_TAG = 1
_SUM_TAG = 2


class ProcessGroup(ABC):
    """Ranks that sum vectors; all of them perform the operations in the same order.

    All operations raise BrokenLinkError if another rank is gone or does not take part within `timeout_s` seconds.
    """

    name: str
    device_type: str = "cpu"
    """Type of the device whose memory the group sums."""
    is_paced: bool = False
    """Whether its collectives take as long as on an emulated network."""
    last_transfer: Transfer | None = None
    """The transfer of the latest operation, if the group performs operations on a stream."""

    def connect(self) -> None:  # noqa: B027  some backends are connected from the start
        """Connect to the other ranks, which the first operation would do otherwise."""

    @abstractmethod
    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        """Replace `x: (d,)` by the sum over these ranks; the backend chooses the order of summation."""

    def sum_over_all_links(self, x: Tensor, timeout_s: float) -> None:
        """Do `all_reduce` in a way for rare sums: it may take more memory, to be quick even with distant hosts."""
        self.all_reduce(x, timeout_s)

    def average(self, x: Tensor, out: Tensor, ranks: int, timeout_s: float) -> None:
        """Write the mean of `x: (d,)` over these ranks, whose number is `ranks`, into `out`."""
        out.copy_(x)
        self.all_reduce(out, timeout_s)
        out.div_(ranks)

    @abstractmethod
    def close(self) -> None:
        """Close the connections."""


class WorldGroup(ProcessGroup):
    """A process group that can also gather and broadcast, as measurements and the start of a run need."""

    members: tuple[int, ...] | None = None  # ranks that took part in the last operation; None if it is always all

    def spare_lines(self, ranks: Collection[int]) -> None:
        """Let some ranks pass on as little as possible from now on, if the group can. All ranks give the same."""

    @abstractmethod
    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        """Return the `(k,)` numbers of each of these ranks, in order of ranks: `(ranks, k)`.

        Args:
            own: this rank's numbers, in CPU memory. All ranks have equally many, of the same dtype.
            out: contiguous memory for the result; allocated by default.
        """

    @abstractmethod
    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        """Overwrite `x` with the `x` of the first of these ranks."""

    def begin_round(self, round: int) -> None:
        """Record that a round begins, for groups that number their operations within each round."""

    def skip_round(self, round: int) -> None:
        """Take no part in the remaining operations of a round, which the other ranks then do without this one."""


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
        """Sum in two steps: each rank gets one part of `x` from all ranks, and sends the sum of that part to all.

        A ring would send the whole vector over the slowest link.
        """
        padded = pad(x.view(-1), (0, -x.numel() % self._size))
        parts = padded.view(self._size, padded.numel() // self._size)
        received = torch.empty_like(parts)
        deadline = monotonic() + timeout_s
        self.connect()
        group = self._group
        rank = self._group.rank()
        others = [(rank + distance) % self._size for distance in range(1, self._size)]

        def wait(transfers: list[Any]) -> None:
            for transfer in transfers:
                transfer.wait(timedelta(seconds=max(deadline - monotonic(), 0.001)))

        # All receives are posted first. In gloo's own all-to-all, their announcements queue behind data, so that the
        # two directions of a link take turns.
        with LinkErrors():
            terms = [group.recv([received[other]], other, _TERM_TAG) for other in others]
            # A sum overwrites the part that is sent for it, but cannot arrive before that part has left.
            sums = [group.recv([parts[other]], other, _SUM_TAG) for other in others]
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
        timeout = timedelta(seconds=timeout_s)
        options.timeout = timeout  # an operation that outlasts the wait for it would delay `close`
        self.connect()
        with LinkErrors():
            begin(self._group, options).wait(timeout)

    def close(self) -> None:
        self._group = None


class SelectedGroup(WorldGroup):
    """A group that calls `select` for its backend when it is first used. All its ranks must select the same."""

    def __init__(self, select: Callable[[], WorldGroup], name: str) -> None:
        self.name = name  # for error messages, until the backend is selected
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
