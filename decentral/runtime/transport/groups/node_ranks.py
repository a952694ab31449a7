"""Collectives of the ranks of one node, which train one model together. They never wait for another node.

All ranks of the node call the same methods in the same order. Small agreements go through CPU memory, and tensors over
their devices where a backend allows it. Most calls name their `place` in the program, such as "a step", so ranks that
have gone different ways get an error, and not each other's data.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol
from zlib import crc32

import torch
from torch import Tensor

from decentral.errors import ConfigError, LostNeighborError
from decentral.runtime.bitwise_equality import to_bytes
from decentral.runtime.transport.deadlines import extend_timeout_s
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.links import FOR_EVER_S, BrokenLinkError
from decentral.runtime.transport.media.process_group_links import close_group

MOST_NUMBERS = 3
"""The most numbers that one call of `agree` takes."""
_SAME_CALLS = "all ranks of a node must take the same steps, and make the same calls"


class NodeGroups(Protocol):
    """Builds process groups of some ranks of a node. Each group numbers its ranks from 0."""

    def build_host_group(self, among: tuple[int, ...]) -> WorldGroup:
        """Return a group for CPU memory."""

    def build_device_group(self, among: tuple[int, ...], device: torch.device) -> Any:
        """Return a backend of torch for a device's memory; None if the numbers must go through CPU memory."""


class NodeRanks:
    """One rank's connection to the other ranks of its node; by default the node has no others.

    Args:
        node: the node's number, for messages.
        members: the numbers of these ranks within the node.
        rank: the number of this rank within the node.
        groups: builds the process groups; None for a node with one rank.
        timeout_s: how long to wait for the others.

    Attributes:
        index: the position of this rank among the members.
        size: the number of members.
        before_failure: called if another rank is gone, before the error for that is raised.
    """

    def __init__(
        self,
        node: int = 0,
        members: tuple[int, ...] = (0,),
        rank: int = 0,
        groups: NodeGroups | None = None,
        timeout_s: float = FOR_EVER_S,
    ) -> None:
        self.index = members.index(rank)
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
        """Return the connection among some of the ranks, including this one. Only those ranks call this."""
        if members == self._members:
            return self
        if members not in self._selections:
            selection = NodeRanks(self._node, members, self._members[self.index], self._groups, self._timeout_s)
            selection.before_failure = self.before_failure
            self._selections[members] = selection
        return self._selections[members]

    def agree(self, place: str, *numbers: float) -> list[list[float]]:
        """Gather up to `MOST_NUMBERS` numbers from all ranks. Return for each number the list of its values by rank.

        Raises:
            ConfigError: another rank is at another place.
            LostNeighborError: another rank has ended, or does not come in time.
        """
        if self._host_group is None:
            return [[float(number)] for number in numbers]
        padding = [0.0] * (MOST_NUMBERS - len(numbers))
        row = torch.tensor([crc32(place.encode()), *numbers, *padding], dtype=torch.float64, device="cpu")
        with self._wait(place) as group:
            places, *columns = group.all_gather(row, self._timeout_s).T.tolist()
        if min(places) != max(places):
            raise self._explain_places(place)
        return list(columns[: len(numbers)])

    def max(self, place: str, number: float) -> float:
        """Return the largest of the ranks' numbers."""
        return number if self.size == 1 else max(self.agree(place, number)[0])

    def any(self, place: str, holds: bool) -> bool:
        """Return whether `holds` is true at any rank."""
        return bool(self.max(place, holds))

    def _explain_places(self, place: str) -> ConfigError:
        places = [name.decode() for name in self.gather_bytes("", place.encode())]
        other = next(index for index, name in enumerate(places) if name != places[0])
        return ConfigError(
            f"found rank {self._members[0]} of node {self._node} in {places[0]}, and its rank {self._members[other]} "
            f"in {places[other]}; {_SAME_CALLS}"
        )

    def gather_bytes(self, place: str, content: bytes) -> list[bytes]:
        """Return the bytes of each rank."""
        if self._host_group is None:
            return [content]
        (sizes,) = self.agree(place, len(content))
        padded = content.ljust(int(max(sizes)) + 1)  # `frombuffer` refuses an empty buffer
        row = torch.frombuffer(bytearray(padded), dtype=torch.uint8)
        with self._wait(place) as group:
            rows = group.all_gather(row, self._timeout_s)
        return [row[: int(size)].numpy().tobytes() for row, size in zip(rows, sizes, strict=True)]

    def broadcast_bytes(self, place: str, content: bytes) -> bytes:
        """Return the bytes of the first rank."""
        if self._host_group is None:
            return content
        (sizes,) = self.agree(place, len(content))
        size = int(sizes[0])
        memory = torch.frombuffer(bytearray(content[:size].ljust(size + 1)), dtype=torch.uint8)
        self.broadcast_(memory)
        return memory[:size].numpy().tobytes()

    @contextmanager
    def fail_together(self, place: str, *kinds: type[Exception]) -> Iterator[None]:
        """Return a context that raises at all ranks if its body raises one of the classes `kinds` at any rank.

        Each rank has links of its own, so one rank may be evicted, or fail to reach a neighbor, while the others do
        not. If ranks raise different classes, all of them raise the class that comes first in `kinds`.
        """
        if self.size == 1:
            yield
            return
        local_error: Exception | None = None
        try:
            yield
        except kinds as error:
            local_error = error
        no_error = len(kinds)
        local_kind = next((index for index, kind in enumerate(kinds) if isinstance(local_error, kind)), no_error)
        (kinds_by_rank,) = self.agree(place, local_kind)
        first_kind = int(min(kinds_by_rank))
        if first_kind == no_error:
            return
        texts = self.gather_bytes(place, str(local_error).encode())
        if local_error is not None and local_kind == first_kind:
            raise local_error
        raise kinds[first_kind](texts[kinds_by_rank.index(first_kind)].decode())

    def all_gather_(self, rows: Tensor) -> None:
        """Fill `rows: (size, n)` with the other ranks' rows. Each rank has written the row of its own `index`."""
        if (backend := self._find_device_group(rows.device)) is not None:
            backend.allgather([[*rows]], [rows[self.index]]).wait()
            return
        with self._wait("the gathering of its model") as group:
            timeout_s = extend_timeout_s(self._timeout_s, rows.nbytes)
            gathered = group.all_gather(rows[self.index].cpu(), timeout_s, rows if rows.is_cpu else None)
        if not rows.is_cpu:
            rows.copy_(gathered)

    def sum_(self, x: Tensor) -> None:
        """Replace a contiguous tensor by the sum over the ranks, with the same bits at all of them."""
        if (backend := self._find_device_group(x.device)) is not None:
            backend.allreduce([x]).wait()
            return
        on_host = x.cpu()
        with self._wait("a sum") as group:
            group.all_reduce(on_host.view(-1), extend_timeout_s(self._timeout_s, 2 * x.nbytes))
        if not x.is_cpu:
            x.copy_(on_host)

    def broadcast_(self, x: Tensor) -> None:
        """Overwrite a tensor with the first rank's."""
        if self._host_group is None or not x.numel():
            return
        content = to_bytes(x)
        with self._wait("a broadcast") as group:
            group.broadcast(content, extend_timeout_s(self._timeout_s, 2 * x.nbytes))
        if content.data_ptr() != x.data_ptr():
            x.copy_(content.view(x.dtype).view(x.shape))

    def _find_device_group(self, device: torch.device) -> Any:
        assert self._groups is not None
        if device not in self._device_groups:
            self._device_groups[device] = self._groups.build_device_group(self._members, device)
        return self._device_groups[device]

    @contextmanager
    def _wait(self, place: str) -> Iterator[WorldGroup]:
        """Yield the group for CPU memory, and turn its BrokenLinkError into a LostNeighborError that names `place`."""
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
        for group in self._device_groups.values():
            close_group(group, broken=False)
        self._device_groups.clear()
