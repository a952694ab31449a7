"""A gloo group whose operations end when gloo's algorithms would, on the network, after the last rank has come.

An operation has the lines to itself: frames on links at the same time do not slow it.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from time import monotonic, sleep
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.emulation.paced_links import PacedLink, Pacer
from decentral.runtime.simulator.all_reduces import compute_ring_s, compute_spread_s
from decentral.runtime.transport.groups.collectives import GlooGroup, WorldGroup
from decentral.runtime.transport.links import NO_ANSWER, BrokenLinkError


class PacedGroup(WorldGroup):
    """The group of some nodes; `make` returns gloo's."""

    name = PacedLink.name

    def __init__(self, make: Callable[[], Any], members: Sequence[int], pacer: Pacer) -> None:
        self._group = GlooGroup(make, len(members))
        self._members = members
        self._pacer = pacer

    def connect(self) -> None:
        self._group.connect()

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        with self._last(self._compute_ring_s(x.nbytes), timeout_s):
            self._group.all_reduce(x, timeout_s)

    def sum_over_all_links(self, x: Tensor, timeout_s: float) -> None:
        with self._last(compute_spread_s(self._members, x.nbytes, self._pacer.compute_message_s), timeout_s):
            self._group.sum_over_all_links(x, timeout_s)

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        with self._last(self._compute_ring_s(own.nbytes * len(self._members)) / 2, timeout_s):
            return self._group.all_gather(own, timeout_s, out)

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        members = self._members
        seconds = 0.0
        for distance in (1 << power for power in range((len(members) - 1).bit_length())):  # a binomial tree
            pairs = zip(members[:distance], members[distance:], strict=False)
            seconds += max(self._pacer.compute_message_s(i, j, x.nbytes) for i, j in pairs)
        with self._last(seconds, timeout_s):
            self._group.broadcast(x, timeout_s)

    def _compute_ring_s(self, nbytes: int) -> float:
        return compute_ring_s(self._members, nbytes, self._pacer.compute_message_s)

    @contextmanager
    def _last(self, seconds: float, timeout_s: float) -> Iterator[None]:
        began_s = monotonic()
        end_s = float(self._group.all_gather(torch.tensor([began_s + seconds], dtype=torch.float64), timeout_s).max())
        yield
        sleep(max(min(end_s, began_s + timeout_s) - monotonic(), 0.0))
        if end_s > began_s + timeout_s:
            raise BrokenLinkError(NO_ANSWER)

    def close(self) -> None:
        self._group.close()
