"""A process group whose collectives take as long as on an emulated network.

A collective runs at the machine's speed. Each rank then sleeps until it would have ended on the network, counted from
when the last rank joined. Only where the graph is the network do frames at the same time slow an all-reduce down.

Under `transport.emulate`, `process_groups.py` builds this group around the one over shared memory or gloo.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from time import monotonic, sleep

import torch
from torch import Tensor

from decentral.runtime.emulation.paced_links import Pacer
from decentral.runtime.transport.frames import read_counted_bytes
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.links import NO_ANSWER, BrokenLinkError


class PacedGroup(WorldGroup):
    """Process group that wraps another, and delays the end of each collective.

    Args:
        group: performs the collectives. One that it does more slowly than the emulated network would ends late.
        members: the nodes of the group.
        pacer: computes the time of a message on the emulated network.
    """

    is_paced = True

    def __init__(self, group: WorldGroup, members: Sequence[int], pacer: Pacer) -> None:
        self.name = f"{group.name}, emulated"
        self._group = group
        self._members = members
        self._pacer = pacer

    def connect(self) -> None:
        self._group.connect()

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        with self._take_at_least(self._pacer.reserve_sum(self._members, x.nbytes), timeout_s):
            self._group.all_reduce(x, timeout_s)

    def sum_over_all_links(self, x: Tensor, timeout_s: float) -> None:
        seconds = self._pacer.reserve_sum(self._members, x.nbytes, is_spread=True)
        with self._take_at_least(seconds, timeout_s):
            self._group.sum_over_all_links(x, timeout_s)

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        seconds = self._pacer.compute_gather_s(self._members, read_counted_bytes(own))
        with self._take_at_least(seconds, timeout_s):
            return self._group.all_gather(own, timeout_s, out)

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        seconds = self._pacer.compute_broadcast_s(self._members, x.nbytes)
        with self._take_at_least(seconds, timeout_s):
            self._group.broadcast(x, timeout_s)

    @contextmanager
    def _take_at_least(self, seconds: float, timeout_s: float) -> Iterator[None]:
        """Leave the context no earlier than `seconds` after the last member has entered it.

        The members first gather their times of ending, by a collective that is not delayed. These times can be compared
        because all ranks run on one machine, and read the same monotonic clock.

        Raises:
            BrokenLinkError: the delay would end more than `timeout_s` after entering. This is raised after that time.
        """
        began_s = monotonic()
        deadline_s = began_s + timeout_s
        own_end_s = torch.tensor([began_s + seconds], dtype=torch.float64, device="cpu")
        end_s = float(self._group.all_gather(own_end_s, timeout_s).max())
        yield
        sleep(max(min(end_s, deadline_s) - monotonic(), 0.0))
        if end_s > deadline_s:
            raise BrokenLinkError(NO_ANSWER)

    def close(self) -> None:
        self._group.close()
