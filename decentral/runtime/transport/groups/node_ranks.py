"""The ranks of one node, which train one model together. They agree in main memory, and move numbers on their devices.

Every method is a collective: all ranks of the node call it in the same order. It never waits for another node. Each
call names its `place` in the program, so ranks that have gone different ways get an error, and not each other's data.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol
from zlib import crc32

import torch
from torch import Tensor

from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.links import FOR_EVER_S, BrokenLinkError

MOST_NUMBERS = 3
"""Numbers in one agreement."""
_SAME_CALLS = "all ranks of a node must take the same steps, and make the same calls"


class NodeGroups(Protocol):
    """Connects some ranks of a node, which it numbers from 0."""

    def build_host_group(self, among: tuple[int, ...]) -> WorldGroup:
        """Return a group for main memory."""

    def build_device_group(self, among: tuple[int, ...], device: torch.device) -> Any:
        """Return a backend of torch for a device's memory; None if the numbers must go through main memory."""


class NodeRanks:
    """One rank's connection to the other ranks of its node; by default the node has no others.

    Args:
        node: its number, for messages.
        members: the numbers of these ranks within the node.
        own: the number of this rank.
        timeout_s: how long to wait for the others.

    Attributes:
        index: of this rank among the members.
        size: the number of members.
        before_failure: called if another rank is gone, before that is raised as an error.
    """

    def __init__(
        self,
        node: int = 0,
        members: tuple[int, ...] = (0,),
        own: int = 0,
        groups: NodeGroups | None = None,
        timeout_s: float = FOR_EVER_S,
    ) -> None:
        self.index = members.index(own)
        self.size = len(members)
        self.before_failure: Callable[[], None] = lambda: None
        self._node = node
        self._members = members
        self._groups = groups
        self._timeout_s = timeout_s
        self._host_group = None if groups is None or self.size == 1 else groups.build_host_group(members)
        self._device_groups: dict[torch.device, Any] = {}
        self._selections: dict[tuple[int, ...], NodeRanks] = {}

    @property
    def is_first(self) -> bool:
        """Whether this is the first of the ranks."""
        return self.index == 0

    def select(self, members: tuple[int, ...]) -> "NodeRanks":
        """Return the connection to some of the ranks, among which this one is; only those call this."""
        if members == self._members:
            return self
        if members not in self._selections:
            selection = NodeRanks(self._node, members, self._members[self.index], self._groups, self._timeout_s)
            selection.before_failure = self.before_failure
            self._selections[members] = selection
        return self._selections[members]

    def agree(self, place: str, *numbers: float) -> list[list[float]]:
        """Return for each of up to `MOST_NUMBERS` numbers its value at each rank.

        Raises:
            ConfigError: another rank is at another place.
            LostNeighborError: another rank has ended, or does not come in time.
        """
        if self._host_group is None:
            return [[float(number)] for number in numbers]
        padding = [0.0] * (MOST_NUMBERS - len(numbers))
        own = torch.tensor([crc32(place.encode()), *numbers, *padding], dtype=torch.float64, device="cpu")
        with self._wait(place) as group:
            places, *columns = group.all_gather(own, self._timeout_s).T.tolist()
        if min(places) != max(places):
            raise self._explain_places(place)
        return list(columns[: len(numbers)])

    def max(self, place: str, number: float) -> float:
        """Return the largest of the ranks' numbers."""
        return number if self.size == 1 else max(self.agree(place, number)[0])

    def any(self, place: str, holds: bool) -> bool:
        """Return whether something holds at any rank."""
        return bool(self.max(place, holds))

    def _explain_places(self, place: str) -> ConfigError:
        places = [each.decode() for each in self.gather_bytes("", place.encode())]
        other = next(index for index, each in enumerate(places) if each != places[0])
        return ConfigError(
            f"found rank {self._members[0]} of node {self._node} in {places[0]}, and its rank {self._members[other]} "
            f"in {places[other]}; {_SAME_CALLS}"
        )

    def gather_bytes(self, place: str, content: bytes) -> list[bytes]:
        """Return the bytes of each rank."""
        if self._host_group is None:
            return [content]
        (sizes,) = self.agree(place, len(content))
        own = torch.frombuffer(bytearray(content.ljust(int(max(sizes)) + 1)), dtype=torch.uint8)
        with self._wait(place) as group:
            rows = group.all_gather(own, self._timeout_s)
        return [row[: int(size)].numpy().tobytes() for row, size in zip(rows, sizes, strict=True)]

    def broadcast_bytes(self, place: str, content: bytes) -> bytes:
        """Return the bytes of the first rank."""
        if self._host_group is None:
            return content
        size = int(self.agree(place, len(content))[0][0])
        memory = torch.frombuffer(bytearray(content[:size].ljust(size + 1)), dtype=torch.uint8)
        self.broadcast_(memory)
        return memory[:size].numpy().tobytes()

    @contextmanager
    def fail_together(self, place: str, *kinds: type[Exception]) -> Iterator[None]:
        """Raise an error of one of these classes at all ranks, if the context raises it at any; earlier ones prevail.

        Each rank has links of its own, so one may be left out, or fail to reach a neighbor, and the others not.
        """
        if self.size == 1:
            yield
            return
        own: Exception | None = None
        try:
            yield
        except kinds as error:
            own = error
        own_kind = next((index for index, kind in enumerate(kinds) if isinstance(own, kind)), len(kinds))
        (found,) = self.agree(place, own_kind)
        if (first_kind := int(min(found))) == len(kinds):
            return
        text = self.gather_bytes(place, str(own).encode())[found.index(first_kind)].decode()
        raise own if own is not None and own_kind == first_kind else kinds[first_kind](text)

    def all_gather_(self, rows: Tensor) -> None:
        """Fill `rows: (size, n)`, of which each rank has its own, with those of the others."""
        if (backend := self._find_device_group(rows.device)) is not None:
            backend.allgather([[*rows]], [rows[self.index]]).wait()
            return
        with self._wait("the gathering of its model") as group:
            gathered = group.all_gather(rows[self.index].cpu(), self._timeout_s, rows if rows.is_cpu else None)
        if not rows.is_cpu:
            rows.copy_(gathered)

    def sum_(self, x: Tensor) -> None:
        """Replace a contiguous tensor by the sum over the ranks, with the same bits at all of them."""
        if (backend := self._find_device_group(x.device)) is not None:
            backend.allreduce([x]).wait()
            return
        on_host = x.cpu()
        with self._wait("a sum") as group:
            group.all_reduce(on_host.view(-1), self._timeout_s)
        if not x.is_cpu:
            x.copy_(on_host)

    def broadcast_(self, x: Tensor) -> None:
        """Replace a tensor by that of the first rank."""
        if self._host_group is None or not x.numel():
            return
        content = to_bytes(x)
        with self._wait("a broadcast") as group:
            group.broadcast(content, self._timeout_s)
        if content.data_ptr() != x.data_ptr():
            x.copy_(content.view(x.dtype).view(x.shape))

    def _find_device_group(self, device: torch.device) -> Any:
        assert self._groups is not None
        if device not in self._device_groups:
            self._device_groups[device] = self._groups.build_device_group(self._members, device)
        return self._device_groups[device]

    @contextmanager
    def _wait(self, place: str) -> Iterator[WorldGroup]:
        """Yield the group for main memory, and explain its errors."""
        assert self._host_group is not None
        try:
            yield self._host_group
        except BrokenLinkError as error:
            self.before_failure()
            raise LostNeighborError(
                f"rank {self._members[self.index]} of node {self._node} waited for the node's other ranks in {place}: "
                f"{error}; {_SAME_CALLS}"
            ) from error

    def close(self) -> None:
        """Close all groups."""
        for selection in self._selections.values():
            selection.close()
        if self._host_group is not None:
            self._host_group.close()
        self._device_groups.clear()
