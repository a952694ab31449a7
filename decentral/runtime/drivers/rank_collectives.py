"""Collective operations of one rank, for `RankDriver`: the effects AllReduce and Gather, and sums for measurement."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic, perf_counter
from typing import TypeVar

import torch
from rich.filesize import decimal
from torch import Tensor

from decentral.errors import ExcludedNodeError, LostBarrierError, LostNeighborError
from decentral.interface.peer import AllReduce, Payload
from decentral.runtime.drivers.driver import all_reduce_bytes, gather_bytes, resolve_members
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.groups.collectives import ProcessGroup, WorldGroup
from decentral.runtime.transport.groups.gather import Gathers
from decentral.runtime.transport.groups.graph_group import SkippedOperationError
from decentral.runtime.transport.link_errors import ExcludedRankError
from decentral.runtime.transport.links import BrokenLinkError
from decentral.runtime.transport.media.process_group_links import StreamGroup

T = TypeVar("T")

BuildGroup = Callable[[tuple[int, ...]], ProcessGroup]
"""Returns the process group of some nodes, when they first need it."""


class RankCollectives:
    """The process groups of one rank. All operations raise LostNeighborError if a rank does not take part.

    Args:
        bytes_sent: the driver's count of bytes by node, to which this class adds.

    Attributes:
        transports: names of the groups that the method has used.
        connecting_s: seconds spent on connecting groups, which do not count as time of a round.
    """

    def __init__(
        self,
        run: RunInfo,
        world_group: WorldGroup,
        build_group: BuildGroup,
        bytes_sent: dict[int, int],
        watch: TransferWatch,
    ) -> None:
        self._run = run
        self._node = run.node
        self._all = tuple(range(run.nodes))
        self._world_group = world_group
        self._build_group = build_group
        self._bytes_sent = bytes_sent
        self._watch = watch
        self._gathers = Gathers(run)
        self._groups: dict[tuple[int, ...], ProcessGroup] = {}
        self._sum_buffers: dict[int, Tensor] = {}  # by the number of an AllReduce within its round
        self._round = 0
        self._all_reduce_count = 0  # in this round
        self.transports: set[str] = set()
        self.connecting_s = 0.0

    def begin_round(self, round: int) -> None:
        """Begin a round; the answers of the previous round must not be read any more."""
        self._round = round
        self._all_reduce_count = 0
        self._gathers.begin_round(round)

    def all_reduce(self, effect: AllReduce) -> Tensor:
        """Answer `AllReduce`."""
        members = resolve_members(effect, self._node, self._run.nodes)
        group = self._get_group(members)
        self.transports.add(group.name)
        out = self._take_sum_buffer(effect.x, group)
        self._bytes_sent[self._node] += all_reduce_bytes(effect.x, len(members))
        # A `SteppingGroup` raises these if this node has missed the operation. The node then takes this step alone.
        with suppress(ExcludedNodeError, LostBarrierError):
            self.run("AllReduce", effect.x.nbytes, partial(group.average, effect.x, out, len(members)), members)
        self._watch_transfer("AllReduce", effect.x.nbytes, members)
        return out.to(effect.x.device)

    def _get_group(self, members: tuple[int, ...]) -> ProcessGroup:
        """Return the process group of some nodes, and connect it at its first use."""
        if members not in self._groups:
            began = perf_counter()
            group = self._build_group(members)
            self._groups[members] = group
            self.run("connect", 0, lambda _: group.connect(), members)
            self.connecting_s += perf_counter() - began
        return self._groups[members]

    def _take_sum_buffer(self, x: Tensor, group: ProcessGroup) -> Tensor:
        """Return memory for the result of the round's next AllReduce; each round reuses the memory of the last."""
        device = torch.device(_choose_device(x, group))
        number = self._all_reduce_count
        self._all_reduce_count += 1
        buffer = self._sum_buffers.get(number)
        if buffer is None or (buffer.shape, buffer.dtype, buffer.device) != (x.shape, x.dtype, device):
            self._sum_buffers[number] = torch.empty_like(x, device=device)
        return self._sum_buffers[number]

    def gather_payloads(self, payload: Payload) -> dict[int, Payload]:
        """Answer `Gather`: by NCCL if each rank has a GPU of its own, else over the group of all ranks."""
        members = None if self._run.survive else self._all
        group = self._world_group if members is None else self._get_group(members)
        assert isinstance(group, StreamGroup | WorldGroup)

        def perform(frame: Tensor, out: Tensor) -> None:
            self.run("Gather", out.nbytes, partial(group.all_gather, frame, out=out), members)
            self._watch_transfer("Gather", out.nbytes, members)

        self._bytes_sent[self._node] += gather_bytes(payload, self._run.nodes)
        answer = self._gathers.perform(payload, perform, group.stream if isinstance(group, StreamGroup) else None)
        self.transports.add(group.name)
        return answer

    def sum(self, x: Tensor) -> Tensor:
        """Return the sum of `x: (d,)` over all living ranks."""
        # By NCCL if each rank has a GPU of its own.
        is_on_devices = not x.is_cpu and self._run.piece_device != "cpu"
        members = self._all if is_on_devices and not self._run.survive else None
        group = self._world_group if members is None else self._get_group(members)
        out = torch.empty_like(x, device=_choose_device(x, group)).copy_(x)
        self.run("evaluation", x.nbytes, partial(group.sum_over_all_links, out), members)
        self._watch_transfer("evaluation", x.nbytes, members)
        return out

    def gather(self, row: Tensor, patience_s: float = 0.0, kind: str = "evaluation") -> Tensor:
        """Return the `row: (k,)` of every rank, as `(ranks, k)`; wait `patience_s` longer than usual for the others."""
        return self.run(kind, row.nbytes, lambda timeout_s: self._world_group.all_gather(row, timeout_s + patience_s))

    def broadcast(self, x: Tensor, patience_s: float) -> None:
        """Overwrite `x` with the first rank's `x`; wait `patience_s` longer than usual for it."""
        buffer = x.to(_choose_device(x, self._world_group))  # x itself if the group can send from its memory
        self.run("start", x.nbytes, lambda timeout_s: self._world_group.broadcast(buffer, timeout_s + patience_s))
        if buffer is not x:
            x.copy_(buffer)

    def check_headers(self) -> None:
        """Check the headers of the gathers on a GPU's stream, once the watch has waited for them."""
        self._gathers.check_headers(self._run.timeout_s)

    def _watch_transfer(self, kind: str, nbytes: int, members: tuple[int, ...] | None) -> None:
        """Let the watch keep the deadline of the operation that has just begun, if it runs on a GPU's stream."""
        if members is None:
            return
        group = self._groups[members]
        if (transfer := group.last_transfer) is not None:
            self._watch.add(transfer, self._describe(members), self._round, kind, 2 * nbytes, group.name)

    def _describe(self, members: tuple[int, ...] | None) -> str:
        return "all nodes" if members is None or members == self._all else f"nodes {', '.join(map(str, members))}"

    def run(self, kind: str, nbytes: int, perform: Callable[[float], T], members: tuple[int, ...] | None = None) -> T:
        """Perform an operation within the timeout, and name the nodes and the round if it fails.

        Args:
            kind: the operation's name in error messages.
            nbytes: the size of the result; a large operation gets more time.
            perform: performs the operation, given a timeout in seconds.
            members: the nodes of the operation's group; None for the group of all ranks that measures.
        """
        group = self._world_group if members is None else self._groups[members]
        if group.last_transfer is not None:  # so that the host is at most one operation ahead of the GPU
            self._watch.wait(group.last_transfer)
        began = monotonic()
        try:
            return perform(self._run.allowed_s(2 * nbytes))  # an all-reduce sends and receives each byte about twice
        except ExcludedRankError as error:
            raise ExcludedNodeError(f"{error} (node {self._node}, round {self._round})") from error
        except BrokenLinkError as error:
            if isinstance(error, SkippedOperationError) and self._run.survive:
                raise LostBarrierError(
                    f"node {self._node} skips a measurement in round {self._round}: {error}"
                ) from error
            whom = self._describe(members)
            raise LostNeighborError(
                f"node {self._node} waited {monotonic() - began:.1f} s for {whom} in round {self._round}: {error} "
                f"({kind}, {decimal(nbytes)}, {group.name})"
            ) from error

    def close(self) -> None:
        """Close the connections of all groups, and free the memory of the results."""
        for group in [*self._groups.values(), self._world_group]:
            group.close()
        self._sum_buffers.clear()
        self._gathers = Gathers(self._run)


def _choose_device(x: Tensor, group: ProcessGroup) -> torch.device | str:
    """Return the device on which a process group reduces `x`."""
    return x.device if x.device.type == group.device_type else group.device_type
